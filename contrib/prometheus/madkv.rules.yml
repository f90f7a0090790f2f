# Alerts for a MadKV cluster. In prometheus.yml: rule_files: [madkv.rules.yml]
# The metrics are described in docs/monitoring.md. The names of the scrape jobs have to begin with `madkv`.
# Rules for a whole group or cluster use the id of the cluster in madkv_info. Its label is `exported_cluster` if your
# targets have a label `cluster` of their own.
groups:
  - name: madkv
    interval: 5s # Prometheus's default is a minute, by which each alert would be late
    rules:
      - alert: MadKVNodeDown
        expr: up{job=~"madkv.*"} == 0
        for: 30s
        annotations:
          summary: "{{ $labels.instance }} does not answer. If another replica of its group fails, the group may stop."
      - alert: MadKVReplicaCutOff
        expr: madkv_raft_has_leader == 0
        for: 10s
        annotations:
          summary: "{{ $labels.instance }} does not hear a leader of its group."
      - alert: MadKVNoLeader
        expr: max by (cluster, exported_cluster, group) (madkv_raft_is_leader * on (job, instance) group_left (cluster, exported_cluster, group) madkv_info) == 0
        for: 5s
        annotations:
          summary: "Group {{ $labels.group }} has no leader. Its keys can be neither read nor written."
      - alert: MadKVLeaderChanges
        expr: increase(madkv_raft_leader_changes_total[10m]) > 6
        annotations:
          summary: "The group of {{ $labels.instance }} changes its leader again and again: overload, a slow disk or a bad network."
      - alert: MadKVReplicaBehind
        expr: max by (cluster, exported_cluster, group, replica) (madkv_raft_peer_lag_entries * on (job, instance) group_left (cluster, exported_cluster, group) madkv_info) > 1000
        for: 1m
        annotations:
          summary: "{{ $labels.group }}.{{ $labels.replica }} stays {{ $value }} entries behind its leader. Its disk or network is slow, or it needs a snapshot."
      - alert: MadKVNoVote
        expr: madkv_raft_is_voter == 0
        for: 10m
        annotations:
          summary: "{{ $labels.instance }} does not finish catching up on its new disk."
      - alert: MadKVDiskGivenUp
        expr: max by (cluster, exported_cluster) (madkv_disks{state="vacant"} * on (job, instance) group_left (cluster, exported_cluster) madkv_info) > 0
        annotations:
          summary: "A disk was given up, and its node has not been started on an empty directory yet."
      - alert: MadKVDiskSlow
        expr: histogram_quantile(0.99, rate(madkv_sync_seconds_bucket[5m])) > 0.1
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow. Each write waits for it."
      - alert: MadKVDiskStalled
        expr: madkv_disk_stalled_seconds > 1
        annotations:
          summary: "The disk of {{ $labels.instance }} does nothing. The node can neither lead nor follow."
      - alert: MadKVDiskFills
        expr: predict_linear(madkv_store_bytes[6h], 86400 * 7) > 100e9 and present_over_time(madkv_store_bytes[1h] offset 5h) or madkv_store_bytes > 90e9 # the size of your disks, and nine tenths of it
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, or will be full in a week if its data grows as in the last six hours."
      - alert: MadKVCallsSlow
        expr: histogram_quantile(0.99, sum by (cluster, exported_cluster, le, call) (rate(madkv_call_seconds_bucket[5m]) * on (job, instance) group_left (cluster, exported_cluster) madkv_info)) > 0.5
        annotations:
          summary: "One {{ $labels.call }} in a hundred takes over half a second, without the network."
      - alert: MadKVCallsRefused
        expr: rate(madkv_call_errors_total{error="Busy"}[5m]) > 1
        annotations:
          summary: "{{ $labels.instance }} refuses calls, because it has more of them than it can answer."
      - alert: MadKVTransactionOpen
        expr: madkv_transactions_oldest_seconds >= 10
        annotations:
          summary: "{{ $labels.instance }} cannot end a transaction, because another partition does not answer. Its keys may be locked."
      - alert: MadKVBug
        expr: increase(madkv_call_errors_total{error="InternalError"}[1h]) > 0
        annotations:
          summary: "{{ $labels.instance }} failed in a way that was not foreseen. Its log has a traceback."
      - alert: MadKVCertificateExpires
        expr: time() > madkv_certificate_due_timestamp_seconds
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires soon. Afterwards no other node and no client accepts it."
