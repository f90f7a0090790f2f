# Disk growth alert test for `promtool test rules`. Evaluated once a minute to keep the test fast.
rule_files: [madkv.rules.yml]
evaluation_interval: 1m
tests:
  - name: a new node is filled for a minute, which is no trend, and another one for hours
    interval: 1m
    input_series:
      - series: madkv_store_bytes{job="madkv", instance="new:1"}
        values: _x360 0+1000000000x10
      - series: madkv_store_bytes{job="madkv", instance="old:1"}
        values: 0+10000000x370
      - series: madkv_store_bytes{job="madkv", instance="full:1"}
        values: _x360 95000000000x10
    alert_rule_test:
      - eval_time: 365m
        alertname: MadKVDiskFills
        exp_alerts:
          - exp_labels: {job: madkv, instance: "old:1"}
            exp_annotations:
              summary: "The disk of old:1 is nearly full, or will be full in a week at the growth rate of the last six hours."
          - exp_labels: {job: madkv, instance: "full:1"}
            exp_annotations:
              summary: "The disk of full:1 is nearly full, or will be full in a week at the growth rate of the last six hours."
