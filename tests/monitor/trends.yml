# Disk growth alert test for `promtool test rules`. Evaluated once a minute to keep the test fast.
rule_files: [madkv.rules.yml]
evaluation_interval: 1m
tests:
  - name: a new node is filled for a minute, which is no trend, and another one for hours; a machine's partitions share its disk
    interval: 1m
    input_series:
      - series: madkv_store_bytes{job="madkv", instance="new:1"}
        values: _x360 0+1000000000x10
      - series: madkv_store_bytes{job="madkv", instance="old:1"}
        values: 0+5000000x370
      - series: madkv_colocated_store_bytes{job="madkv", instance="old:1", group="s1"}
        values: 0+5000000x370
      - series: madkv_store_bytes{job="madkv", instance="full:1"}
        values: _x360 45000000000x10
      - series: madkv_colocated_store_bytes{job="madkv", instance="full:1", group="s1"}
        values: _x360 50000000000x10
    alert_rule_test:
      - eval_time: 365m
        alertname: MadKVDiskFills
        exp_alerts:
          - exp_labels: {severity: warning, job: madkv, instance: "old:1"}
            exp_annotations:
              summary: "The disk of old:1 is nearly full, or will be full in a week at the growth rate of the last six hours."
          - exp_labels: {severity: warning, job: madkv, instance: "full:1"}
            exp_annotations:
              summary: "The disk of full:1 is nearly full, or will be full in a week at the growth rate of the last six hours."

  - name: a backup is old unless any server of its cluster knows a recent one, and one cluster has none
    interval: 2m
    input_series:
      - series: madkv_labelled_last_backup_timestamp_seconds{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s0", madkv_replica="0"}
        values: 600x800
      - series: madkv_labelled_last_backup_timestamp_seconds{job="madkv", instance="a:1", madkv_cluster="aaaa", madkv_group="s1", madkv_replica="0"}
        values: 600x800
      - series: madkv_labelled_last_backup_timestamp_seconds{job="madkv", instance="b:1", madkv_cluster="bbbb", madkv_group="s0", madkv_replica="0"}
        values: 600x800
      - series: madkv_labelled_last_backup_timestamp_seconds{job="madkv", instance="b:2", madkv_cluster="bbbb", madkv_group="s0", madkv_replica="1"}
        values: 600x400 48000x399
      - series: madkv_labelled_last_backup_timestamp_seconds{job="madkv", instance="c:1", madkv_cluster="cccc", madkv_group="s0", madkv_replica="0"}
        values: 0x800
    alert_rule_test:
      - eval_time: 25h
        alertname: MadKVBackupOld
      - eval_time: 25h
        alertname: MadKVNoBackup
      - eval_time: 26h30m
        alertname: MadKVBackupOld
        exp_alerts:
          - exp_labels: {severity: warning, madkv_cluster: aaaa}
            exp_annotations: {summary: "The last backup succeeded 1d 2h 20m 0s ago. See the log of the job that runs `madkv backup`."}
      - eval_time: 26h30m
        alertname: MadKVNoBackup
        exp_alerts:
          - exp_labels: {severity: warning, madkv_cluster: cccc}
            exp_annotations: {summary: "The store has never been backed up. Schedule `madkv backup`."}

  - name: the voters stay crowded in a zone
    interval: 1m
    input_series:
      - series: madkv_labelled_zone_risk_groups{job="madkv", instance="a:1", madkv_cluster="c", madkv_group="m", madkv_replica="0"}
        values: 0 2x35
    alert_rule_test:
      - eval_time: 30m
        alertname: MadKVZoneRisk
      - eval_time: 32m
        alertname: MadKVZoneRisk
        exp_alerts:
          - exp_labels: {severity: warning, madkv_cluster: c}
            exp_annotations: {summary: "The failure of one zone may stop the store. `madkv status` says what to do."}
