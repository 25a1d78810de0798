# The delays and the corner cases of the rules. tests/blackbox/operations/monitoring.py raises each alert with a real fault.
rule_files: [alerts.yaml]
evaluation_interval: 15s
tests:
  - name: a node that recovers within two minutes raises no alert
    interval: 1m
    input_series:
      - {series: 'gridkv_health{instance="a"}', values: "0 2 2 0 2 2 2"}
    alert_rule_test:
      - {eval_time: 165s, alertname: GridKVNotServing}
      - eval_time: 6m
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
  - name: only a job without any live node is critical
    interval: 1m
    input_series:
      - {series: 'up{job="gridkv-shop",instance="a"}', values: "0 0 0"}
      - {series: 'up{job="gridkv-shop",instance="b"}', values: "1 1 1"}
      - {series: 'up{job="gridkv-cache",instance="c"}', values: "0 0 0"}
      - {series: 'up{job="web",instance="d"}', values: "0 0 0"}
    alert_rule_test:
      - eval_time: 2m
        alertname: GridKVDown
        exp_alerts:
          - exp_labels: {severity: critical, job: gridkv-cache}
            exp_annotations: {summary: "no node of gridkv-cache responds"}
  - name: targets that service discovery has dropped raise an alert
    interval: 1m
    input_series:
      - {series: 'up{job="gridkv",instance="a"}', values: "1 stale"}
    alert_rule_test:
      - eval_time: 3m
        alertname: GridKVDown
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: 'no job named like "gridkv" has a target'}
  - name: first uses, a failover, a restart and a migration are not repeated elections
    interval: 1m
    input_series:
      - {series: 'gridkv_cluster_elections_won_total{instance="first uses"}', values: "0+100x30"}
      - {series: 'gridkv_cluster_led_slots{instance="first uses"}', values: "0+100x30"}
      - {series: 'gridkv_cluster_elections_won_total{instance="failovers"}', values: "5000x4 7500x4 10000x20"}
      - {series: 'gridkv_cluster_led_slots{instance="failovers"}', values: "5000x4 7500 5000x3 7500 5000x19"}
      - {series: 'gridkv_cluster_elections_won_total{instance="restart"}', values: "5000x4 0 5000x24"}
      - {series: 'gridkv_cluster_led_slots{instance="restart"}', values: "5000x4 0 5000x24"}
      - {series: 'gridkv_cluster_elections_won_total{instance="migration"}', values: "0+100x30"}
      - {series: 'gridkv_cluster_led_slots{instance="migration"}', values: "5000x30"}
      - {series: 'gridkv_cluster_migrating_slots{instance="migration"}', values: "4000-100x30"}
      # One queue changes its leader every minute, and all other slots keep theirs.
      - {series: 'gridkv_cluster_elections_won_total{instance="a"}', values: "5000+1x30"}
      - {series: 'gridkv_cluster_led_slots{instance="a"}', values: "5000x30"}
    alert_rule_test:
      - eval_time: 22m
        alertname: GridKVRepeatedElections
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: "a keeps being elected again: look for a stalling member or a lossy network"}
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
  - name: damage that is in the first sample raises an alert for an hour
    interval: 1m
    input_series:
      - {series: 'gridkv_wal_corruptions_total{instance="a"}', values: "1x70"}
      - {series: 'gridkv_uptime_seconds{instance="a"}', values: "5+60x70"}
    alert_rule_test:
      - eval_time: 1m
        alertname: GridKVDamagedRecords
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: "a found damaged records: run gridkv check to list them"}
      - {eval_time: 70m, alertname: GridKVDamagedRecords}
  - name: a backup is stale after two intervals, also if there has never been one
    interval: 1m
    input_series:
      - {series: 'gridkv_snapshot_interval_seconds{instance="never"}', values: "600x60"}
      - {series: 'gridkv_backup_timestamp_seconds{instance="never"}', values: "0x60"}
      - {series: 'gridkv_uptime_seconds{instance="never"}', values: "0+60x60"}
      - {series: 'gridkv_snapshot_interval_seconds{instance="restarted"}', values: "600x60"}
      - {series: 'gridkv_backup_timestamp_seconds{instance="restarted"}', values: "60x60"}
      - {series: 'gridkv_uptime_seconds{instance="restarted"}', values: "0+60x29 0+60x30"}
      - {series: 'gridkv_snapshot_interval_seconds{instance="recent"}', values: "600x60"}
      - {series: 'gridkv_backup_timestamp_seconds{instance="recent"}', values: "1+60x60"}
      - {series: 'gridkv_uptime_seconds{instance="recent"}', values: "0+60x60"}
      - {series: 'gridkv_snapshot_interval_seconds{instance="no schedule"}', values: "0x60"}
      - {series: 'gridkv_backup_timestamp_seconds{instance="no schedule"}', values: "0x60"}
      - {series: 'gridkv_uptime_seconds{instance="no schedule"}', values: "0+60x60"}
    alert_rule_test:
      - {eval_time: 34m, alertname: GridKVBackupStale}
      - eval_time: 40m
        alertname: GridKVBackupStale
        exp_alerts:
          - exp_labels: {severity: warning, instance: never}
            exp_annotations: {summary: "never has had no complete backup for 40m 0s"}
          - exp_labels: {severity: warning, instance: restarted}
            exp_annotations: {summary: "restarted has had no complete backup for 39m 0s"}
