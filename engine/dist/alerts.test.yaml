rule_files: [alerts.yaml]
evaluation_interval: 15s
tests:
  - name: a node that recovers within 30 seconds raises no alert
    interval: 15s
    input_series:
      - {series: 'gridkv_cluster_serving{instance="a"}', values: "1 0 1 1 0 0 0 0 0"}
    alert_rule_test:
      - {eval_time: 45s, alertname: GridKVNotServing}
      - eval_time: 120s
        alertname: GridKVNotServing
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: "a cannot serve all keys at quorum"
              description: "Run gridkv status --admin a for the cause."
  - name: a dead member raises an alert after a minute
    interval: 15s
    input_series:
      - {series: 'gridkv_cluster_members_dead{instance="a"}', values: "0 1x8"}
    alert_rule_test:
      - {eval_time: 60s, alertname: GridKVMemberDead}
      - eval_time: 90s
        alertname: GridKVMemberDead
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: "1 members are unreachable from a"}
  - name: slow writes raise an alert that includes their latency
    interval: 1m
    input_series:
      - {series: 'gridkv_request_seconds_bucket{instance="a",family="write",le="0.1"}', values: "0+0x20"}
      - {series: 'gridkv_request_seconds_bucket{instance="a",family="write",le="0.25"}', values: "0+100x20"}
      - {series: 'gridkv_request_seconds_bucket{instance="a",family="write",le="+Inf"}', values: "0+100x20"}
      - {series: 'gridkv_request_seconds_bucket{instance="a",family="read",le="+Inf"}', values: "0+100x20"}
    alert_rule_test:
      - eval_time: 15m
        alertname: GridKVSlowWrites
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: "p99 write latency is 248.5ms on a"}
