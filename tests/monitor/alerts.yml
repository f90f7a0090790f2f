# Alert tests for `promtool test rules`: two clusters with a group s0 each, scraped by one Prometheus.
# test_alerts.py also runs them with labels on the targets.
rule_files: [madkv.rules.yml]
evaluation_interval: 5s
tests:
  - name: the group s0 of one cluster loses its leader, that of the other one has one
    interval: 5s
    input_series:
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="0"}
        values: 1 1 1 0x37
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="a:2", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="1"}
        values: 0x40
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="b:1", madkv_cluster="bbbb", madkv_group="s0", madkv_replica="0"}
        values: 1x40
    alert_rule_test:
      - eval_time: 10s
        alertname: MadKVNoLeader
      - eval_time: 25s
        alertname: MadKVNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, madkv_cluster: aaaa, madkv_group: s0}
            exp_annotations: {summary: "Group s0 has no leader. Its keys can be neither read nor written."}

  - name: the same where each cluster has its scrape job, and both use one address
    interval: 5s
    input_series:
      - series: madkv_labelled_raft_has_leader{job="madkv-a", instance="n:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="0"}
        values: 0x40
      - series: madkv_labelled_raft_has_leader{job="madkv-b", instance="n:1", madkv_cluster="bbbb", madkv_group="s0", madkv_replica="0"}
        values: 1x40
      - series: up{job="madkv-a", instance="n:1"}
        values: 0x40
    alert_rule_test:
      - eval_time: 10s
        alertname: MadKVNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, madkv_cluster: aaaa, madkv_group: s0}
            exp_annotations: {summary: "Group s0 has no leader. Its keys can be neither read nor written."}
      - eval_time: 30s
        alertname: MadKVNodeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: madkv-a, instance: "n:1"}
            exp_annotations:
              summary: "n:1 is down. If another replica fails, its group may lose quorum."

  - name: a replica is persistently behind
    interval: 5s
    input_series:
      - series: madkv_labelled_raft_peer_lag_entries{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="1"}
        values: 8649x40
      - series: madkv_labelled_raft_peer_lag_entries{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="2"}
        values: 20x40
    alert_rule_test:
      - eval_time: 60s
        alertname: MadKVReplicaBehind
        exp_alerts:
          - exp_labels: {severity: warning, madkv_cluster: aaaa, madkv_group: s0, madkv_replica: "1"}
            exp_annotations:
              summary: "s0.1 is persistently 8649 entries behind its leader. Its disk or network is slow, or it needs a snapshot."

  - name: a voter is behind by few long entries, and so is a standby
    interval: 5s
    input_series:
      - series: madkv_raft_is_behind{job="madkv", instance="voter:1"}
        values: 0x20
      - series: madkv_raft_is_voter{job="madkv", instance="voter:1"}
        values: 1x20
      - series: madkv_colocated_raft_is_behind{job="madkv", instance="voter:1", group="s1"}
        values: 1x20
      - series: madkv_colocated_raft_is_voter{job="madkv", instance="voter:1", group="s1"}
        values: 1x20
      - series: madkv_raft_is_behind{job="madkv", instance="standby:1"}
        values: 1x20
      - series: madkv_raft_is_voter{job="madkv", instance="standby:1"}
        values: 0x20
    alert_rule_test:
      - eval_time: 60s
        alertname: MadKVNoSpare
        exp_alerts:
          - exp_labels: {severity: critical, job: madkv, instance: "voter:1", group: s1}
            exp_annotations:
              summary: "voter:1 cannot acknowledge new writes yet. If another replica fails, they may block."

  - name: a dead machine has left service discovery, and another one is only cut off
    interval: 5s
    input_series:
      - series: madkv_labelled_peer_connected{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="1"}
        values: 0x30
      - series: madkv_labelled_peer_connected{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="2"}
        values: 0x30
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="a:2", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="1"}
        values: 1x30
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="b:3", madkv_cluster="bbbb", madkv_group="s0", madkv_replica="2"}
        values: 1x30
    alert_rule_test:
      - eval_time: 2m
        alertname: MadKVPeerMissing
        exp_alerts:
          - exp_labels: {severity: critical, madkv_cluster: aaaa, madkv_replica: "2"}
            exp_annotations: {summary: "Neither its peers nor Prometheus reach machine or replica 2: see `madkv status`."}

  - name: a transaction across partitions does not end
    interval: 5s
    input_series:
      - series: madkv_transactions_oldest_seconds{job="madkv", instance="a:1"}
        values: 0 3 8 13 0
    alert_rule_test:
      - eval_time: 10s
        alertname: MadKVTransactionOpen
      - eval_time: 15s
        alertname: MadKVTransactionOpen
        exp_alerts:
          - exp_labels: {severity: critical, job: madkv, instance: "a:1"}
            exp_annotations:
              summary: "a:1 cannot resolve a transaction, because another partition is unavailable. Its keys may be locked."

  - name: a partition nears its limit of keys with a TTL; one alert for all its replicas, and none below level 4
    interval: 5s
    input_series:
      - series: madkv_labelled_expiring_keys{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="0"}
        values: 799 800 0
      - series: madkv_labelled_expiring_keys{job="madkv", instance="a:2", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="1"}
        values: 799 800 0
      - series: madkv_labelled_expiring_keys{job="madkv", instance="b:1", madkv_cluster="bbbb", madkv_group="s0", madkv_replica="0"}
        values: 0x3
      - series: madkv_labelled_expiring_keys{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s1", madkv_replica="0"}
        values: 0 0 950
      - series: madkv_labelled_expiring_keys_max{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="0"}
        values: 1000x3
      - series: madkv_labelled_expiring_keys_max{job="madkv", instance="a:2", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="1"}
        values: 1000x3
      - series: madkv_labelled_expiring_keys_max{job="madkv", instance="b:1", madkv_cluster="bbbb", madkv_group="s0", madkv_replica="0"}
        values: 0x3
      - series: madkv_labelled_expiring_keys_max{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s1", madkv_replica="0"}
        values: 1000x3
    alert_rule_test:
      - eval_time: 0s
        alertname: MadKVExpiringKeysNearLimit
      - eval_time: 5s
        alertname: MadKVExpiringKeysNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, madkv_cluster: aaaa, madkv_group: s0}
            exp_annotations:
              summary: "s0 is at 80% of its limit of keys with a TTL. At the limit, no further key can get one."
      - eval_time: 10s
        alertname: MadKVExpiringKeysNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, madkv_cluster: aaaa, madkv_group: s1}
            exp_annotations:
              summary: "s1 is at 95% of its limit of keys with a TTL. At the limit, no further key can get one."

  - name: a standby has no vote by design, unlike a voter on a new disk or a node of an older version
    interval: 1m
    input_series:
      - series: madkv_raft_is_voter{job="madkv", instance="standby:1"}
        values: 0x12
      - series: madkv_raft_is_standby{job="madkv", instance="standby:1"}
        values: 1x12
      - series: madkv_colocated_raft_is_voter{job="madkv", instance="standby:1", group="m"}
        values: 0x12
      - series: madkv_colocated_raft_is_standby{job="madkv", instance="standby:1", group="m"}
        values: 1x12
      - series: madkv_colocated_raft_is_voter{job="madkv", instance="standby:1", group="s1"}
        values: 0x12
      - series: madkv_colocated_raft_is_standby{job="madkv", instance="standby:1", group="s1"}
        values: 0x12
      - series: madkv_raft_is_voter{job="madkv", instance="voter:1"}
        values: 1 0x11
      - series: madkv_raft_is_standby{job="madkv", instance="voter:1"}
        values: 0x12
      - series: madkv_raft_is_voter{job="madkv", instance="older:1"}
        values: 0x12
    alert_rule_test:
      - eval_time: 12m
        alertname: MadKVNoVote
        exp_alerts:
          - exp_labels: {severity: warning, job: madkv, instance: "standby:1", group: s1}
            exp_annotations: {summary: "standby:1 is still catching up on its new disk."}
          - exp_labels: {severity: warning, job: madkv, instance: "voter:1"}
            exp_annotations: {summary: "voter:1 is still catching up on its new disk."}
          - exp_labels: {severity: warning, job: madkv, instance: "older:1"}
            exp_annotations: {summary: "older:1 is still catching up on its new disk."}

  - name: the managers on machines have no leader, while partition 0 has one
    interval: 5s
    input_series:
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="0"}
        values: 1x10
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="m", madkv_replica="0"}
        values: 0x10
    alert_rule_test:
      - eval_time: 20s
        alertname: MadKVNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, madkv_cluster: aaaa, madkv_group: m}
            exp_annotations: {summary: "Group m has no leader. Its keys can be neither read nor written."}

  - name: a disk has room for a snapshot of either partition, but not of both
    interval: 5s
    input_series:
      - series: madkv_snapshot_growth_bytes{job="madkv", instance="a:1"}
        values: 300 300
      - series: madkv_colocated_snapshot_growth_bytes{job="madkv", instance="a:1", group="s1"}
        values: 300 300
      - series: madkv_disk_free_bytes{job="madkv", instance="a:1"}
        values: 600 500
      - series: madkv_colocated_disk_free_bytes{job="madkv", instance="a:1", group="s1"}
        values: 600 500
    alert_rule_test:
      - eval_time: 0s
        alertname: MadKVNoRoomForSnapshot
      - eval_time: 5s
        alertname: MadKVNoRoomForSnapshot
        exp_alerts:
          - exp_labels: {severity: warning, job: madkv, instance: "a:1"}
            exp_annotations: {summary: "a:1 would have no room to catch up by snapshot after an outage. Free space on its disk, or enlarge it."}

  - name: disks run low, and then a partition refuses writes
    interval: 5s
    input_series:
      - series: madkv_disk_space_low{job="madkv", instance="a:1"}
        values: 0 1x4
      - series: madkv_colocated_disk_space_low{job="madkv", instance="a:1", group="s1"}
        values: 0 1x4
      - series: madkv_disk_space_low{job="madkv", instance="b:1"}
        values: 0x5
      - series: madkv_refuses_writes{job="madkv", instance="a:1"}
        values: 0 0 1 1 0 0
      - series: madkv_colocated_refuses_writes{job="madkv", instance="a:1", group="s1"}
        values: 0 0 0 1 0 0
    alert_rule_test:
      - eval_time: 5s
        alertname: MadKVDiskSpaceLow
        exp_alerts:
          - exp_labels: {severity: warning, job: madkv, instance: "a:1"}
            exp_annotations: {summary: "a:1 is running out of disk space. Delete keys, or enlarge the disk."}
          - exp_labels: {severity: warning, job: madkv, instance: "a:1", group: s1}
            exp_annotations: {summary: "a:1 is running out of disk space. Delete keys, or enlarge the disk."}
      - eval_time: 15s
        alertname: MadKVOutOfDisk
        exp_alerts:
          - exp_labels: {severity: critical, job: madkv, instance: "a:1"}
            exp_annotations: {summary: "The group of a:1 refuses writes for lack of disk space."}
          - exp_labels: {severity: critical, job: madkv, instance: "a:1", group: s1}
            exp_annotations: {summary: "The group of a:1 refuses writes for lack of disk space."}
      - eval_time: 20s
        alertname: MadKVOutOfDisk

  - name: one damaged replica is rebuilt within five minutes, and another is not
    interval: 1m
    input_series:
      - series: madkv_damaged{job="madkv", instance="a:1"}
        values: 1x4 0x6
      - series: madkv_colocated_damaged{job="madkv", instance="a:1", group="s1"}
        values: 1x11
    alert_rule_test:
      - eval_time: 4m
        alertname: MadKVReplicaDamaged
      - eval_time: 11m
        alertname: MadKVReplicaDamaged
        exp_alerts:
          - exp_labels: {severity: critical, job: madkv, instance: "a:1", group: s1}
            exp_annotations: {summary: "The data of a:1 is still damaged. See `madkv status` for why it has not been rebuilt."}

  - name: a rebuild, a bad disk and copies that disagree are reported at once
    interval: 5s
    input_series:
      - series: madkv_colocated_rebuilt{job="madkv", instance="a:1", group="s1"}
        values: 0 1
      - series: madkv_colocated_bad_disk{job="madkv", instance="a:1", group="s1"}
        values: 0 1
      - series: madkv_colocated_copies_disagree{job="madkv", instance="a:1", group="s1"}
        values: 0 1
    alert_rule_test:
      - eval_time: 5s
        alertname: MadKVReplicaRebuilt
        exp_alerts:
          - exp_labels: {severity: warning, job: madkv, instance: "a:1", group: s1}
            exp_annotations: {summary: "A damaged replica on a:1 was rebuilt within the last day. Check that machine's disk."}
      - eval_time: 5s
        alertname: MadKVBadDisk
        exp_alerts:
          - exp_labels: {severity: critical, job: madkv, instance: "a:1", group: s1}
            exp_annotations: {summary: "The data of a:1 was damaged twice within a day, and is not rebuilt again. Replace that machine."}
      - eval_time: 5s
        alertname: MadKVCopiesDisagree
        exp_alerts:
          - exp_labels: {severity: critical, job: madkv, instance: "a:1", group: s1}
            exp_annotations: {summary: "The copies of a partition on a:1 differ, and no majority agrees. See `madkv status`."}

  - name: a replica waits for disk space
    interval: 5s
    input_series:
      - series: madkv_waits_for_space{job="madkv", instance="a:1"}
        values: 0x2
      - series: madkv_colocated_waits_for_space{job="madkv", instance="a:1", group="s1"}
        values: 0 1 0
    alert_rule_test:
      - eval_time: 5s
        alertname: MadKVReplicaWaitsForSpace
        exp_alerts:
          - exp_labels: {severity: critical, job: madkv, instance: "a:1", group: s1}
            exp_annotations: {summary: "a:1 cannot follow its group, which may not survive another failure. Free space on its disk."}
      - eval_time: 10s
        alertname: MadKVReplicaWaitsForSpace

  - name: a program's certificate expires soon, unless the program reconnects with a new one
    interval: 1m
    input_series:
      - series: madkv_colocated_program_certificates_due{job="madkv", instance="a:1", group="s1"}
        values: 0 1x10
      - series: madkv_program_certificates_due{job="madkv", instance="b:1"}
        values: 0 1 0x9
    alert_rule_test:
      - eval_time: 2m
        alertname: MadKVProgramCertificateExpires
      - eval_time: 7m
        alertname: MadKVProgramCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: madkv, instance: "a:1", group: s1}
            exp_annotations: {summary: "The certificate of a program that uses a:1 expires soon. `madkv status` names the program."}

  - name: one alert for a machine that cannot connect to a running one, and none for a peer that is down or restarts
    interval: 5s
    input_series:
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="b:1", madkv_cluster="aaaa", madkv_group="m", madkv_replica="2"}
        values: 1x20
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="b:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="2"}
        values: 1x20
      - series: madkv_labelled_peer_connected{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="2"}
        values: 0x10 1x9
      - series: madkv_labelled_peer_connected{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="m", madkv_replica="2"}
        values: 0x10 1x9
      # Machine 0 is down, but another store has a machine with that number.
      - series: madkv_labelled_peer_connected{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="0"}
        values: 0x20
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="c:1", madkv_cluster="bbbb", madkv_group="s0", madkv_replica="0"}
        values: 1x20
      # Machine 3 starts after a long time, and is connected a moment later.
      - series: madkv_labelled_peer_connected{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="3"}
        values: 0x8 1x11
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="d:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="3"}
        values: _x8 1x12
    alert_rule_test:
      - eval_time: 25s
        alertname: MadKVLinkDown
      - eval_time: 40s
        alertname: MadKVLinkDown
        exp_alerts:
          - exp_labels: {severity: critical, job: madkv, instance: "a:1", madkv_cluster: aaaa, madkv_replica: "2"}
            exp_annotations:
              summary: "a:1 cannot connect to machine or replica 2, which is running. One more failure may stop the store: see `madkv status`."
      - eval_time: 60s
        alertname: MadKVLinkDown

  - name: a separate daemon cannot connect to a server, and a manager is down
    interval: 5s
    input_series:
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="0"}
        values: 0x20
      - series: madkv_labelled_peer_connected{job="madkv", instance="b:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="0"}
        values: 0x20
      - series: madkv_labelled_peer_connected{job="madkv", instance="b:2", madkv_cluster="aaaa", madkv_group="m", madkv_replica="0"}
        values: 0x20
    alert_rule_test:
      - eval_time: 40s
        alertname: MadKVLinkDown
        exp_alerts:
          - exp_labels: {severity: critical, job: madkv, instance: "b:1", madkv_cluster: aaaa, madkv_replica: "0"}
            exp_annotations:
              summary: "b:1 cannot connect to machine or replica 0, which is running. One more failure may stop the store: see `madkv status`."

  - name: during an upgrade, the leader still runs a version without the labelled metrics
    interval: 5s
    input_series:
      - series: madkv_raft_is_leader{job="madkv", instance="old:1"}
        values: 1x10
      - series: madkv_raft_is_leader{job="madkv", instance="a:1"}
        values: 0x10
      - series: madkv_labelled_raft_has_leader{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="1"}
        values: 1x10
    alert_rule_test:
      - eval_time: 40s
        alertname: MadKVNoLeader

  - name: a lost disk is not replaced
    interval: 5s
    input_series:
      - series: madkv_labelled_disks{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="m", madkv_replica="0", madkv_state="vacant"}
        values: 1x20
      - series: madkv_labelled_disks{job="madkv", instance="b:1", madkv_cluster="bbbb", madkv_group="m", madkv_replica="0", madkv_state="vacant"}
        values: 0x20
      - series: madkv_labelled_disks{job="madkv", instance="b:1", madkv_cluster="bbbb", madkv_group="m", madkv_replica="0", madkv_state="registered"}
        values: 6x20
    alert_rule_test:
      - eval_time: 55s
        alertname: MadKVDiskGivenUp
      - eval_time: 65s
        alertname: MadKVDiskGivenUp
        exp_alerts:
          - exp_labels: {severity: critical, madkv_cluster: aaaa}
            exp_annotations: {summary: "A disk was declared lost, and its node has not yet been restarted on an empty directory."}

  - name: one replica of a machine has a stalled disk, is cut off, and has seen many leaders; a certificate is due
    interval: 5s
    input_series:
      - series: madkv_disk_stalled_seconds{job="madkv", instance="a:1"}
        values: 0x10
      - series: madkv_colocated_disk_stalled_seconds{job="madkv", instance="a:1", group="s1"}
        values: 0+5x10
      - series: madkv_raft_has_leader{job="madkv", instance="a:1"}
        values: 1x10
      - series: madkv_colocated_raft_has_leader{job="madkv", instance="a:1", group="s1"}
        values: 0x10
      - series: madkv_raft_leader_changes_total{job="madkv", instance="a:1"}
        values: 1x10
      - series: madkv_colocated_raft_leader_changes_total{job="madkv", instance="a:1", group="s1"}
        values: 1+1x10
      - series: madkv_certificate_due_timestamp_seconds{job="madkv", instance="a:1"}
        values: 20x10
    alert_rule_test:
      - eval_time: 40s
        alertname: MadKVDiskStalled
        exp_alerts:
          - exp_labels: {severity: critical, job: madkv, instance: "a:1", group: s1}
            exp_annotations: {summary: "The disk of a:1 has stalled. The node can neither lead nor follow."}
      - eval_time: 40s
        alertname: MadKVReplicaCutOff
        exp_alerts:
          - exp_labels: {severity: critical, job: madkv, instance: "a:1", group: s1}
            exp_annotations: {summary: "a:1 has no contact with a leader."}
      - eval_time: 40s
        alertname: MadKVLeaderChanges
        exp_alerts:
          - exp_labels: {severity: warning, job: madkv, instance: "a:1", group: s1}
            exp_annotations: {summary: "The group of a:1 changes leader frequently: overload, a slow disk or a bad network."}
      - eval_time: 15s
        alertname: MadKVCertificateExpires
      - eval_time: 40s
        alertname: MadKVCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: madkv, instance: "a:1"}
            exp_annotations: {summary: "The certificate of a:1 expires soon. Peers and clients will then reject it."}

  - name: syncs and puts are slow on one machine, while gets are fast
    interval: 5s
    input_series:
      - series: madkv_sync_seconds_bucket{job="madkv", instance="a:1", le="0.01"}
        values: 0x10
      - series: madkv_sync_seconds_bucket{job="madkv", instance="a:1", le="1.0"}
        values: 0+10x10
      - series: madkv_sync_seconds_bucket{job="madkv", instance="a:1", le="+Inf"}
        values: 0+10x10
      - series: madkv_colocated_call_seconds_bucket{job="madkv", instance="a:1", group="s1", call="put", le="0.01"}
        values: 0x10
      - series: madkv_colocated_call_seconds_bucket{job="madkv", instance="a:1", group="s1", call="put", le="1.0"}
        values: 0+10x10
      - series: madkv_colocated_call_seconds_bucket{job="madkv", instance="a:1", group="s1", call="put", le="+Inf"}
        values: 0+10x10
      - series: madkv_colocated_call_seconds_bucket{job="madkv", instance="a:1", group="s1", call="get", le="0.01"}
        values: 0+10x10
      - series: madkv_colocated_call_seconds_bucket{job="madkv", instance="a:1", group="s1", call="get", le="1.0"}
        values: 0+10x10
      - series: madkv_colocated_call_seconds_bucket{job="madkv", instance="a:1", group="s1", call="get", le="+Inf"}
        values: 0+10x10
      - series: madkv_call_seconds_bucket{job="madkv", instance="b:1", call="put", le="0.01"}
        values: 0+10x10
      - series: madkv_call_seconds_bucket{job="madkv", instance="b:1", call="put", le="1.0"}
        values: 0+10x10
      - series: madkv_call_seconds_bucket{job="madkv", instance="b:1", call="put", le="+Inf"}
        values: 0+10x10
    alert_rule_test:
      - eval_time: 40s
        alertname: MadKVDiskSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: madkv, instance: "a:1"}
            exp_annotations: {summary: "The disk of a:1 is slow. Each write waits for it."}
      - eval_time: 40s
        alertname: MadKVCallsSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: madkv, instance: "a:1", call: put}
            exp_annotations: {summary: "The server-side p99 latency of put on a:1 exceeds 500 ms."}

  - name: calls fail with Busy, with an internal error, and with an error that is normal
    interval: 5s
    input_series:
      - series: madkv_call_errors_total{job="madkv", instance="a:1", error="Busy"}
        values: 0+100x10
      - series: madkv_call_errors_total{job="madkv", instance="a:1", error="NotLeader"}
        values: 0+100x10
      - series: madkv_colocated_call_errors_total{job="madkv", instance="a:1", group="s1", error="InternalError"}
        values: 0 1x9
    alert_rule_test:
      - eval_time: 40s
        alertname: MadKVCallsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: madkv, instance: "a:1", error: Busy}
            exp_annotations: {summary: "a:1 is overloaded and is rejecting requests."}
      - eval_time: 40s
        alertname: MadKVBug
        exp_alerts:
          - exp_labels: {severity: warning, job: madkv, instance: "a:1", group: s1, error: InternalError}
            exp_annotations: {summary: "a:1 had an internal error. Its log has a traceback."}
