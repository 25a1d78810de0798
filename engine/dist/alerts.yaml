# Prometheus alerting rules. Test them with: promtool test rules alerts.test.yaml
groups:
  - name: gridkv
    rules:
      - alert: GridKVNotServing
        expr: gridkv_cluster_serving == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot serve all keys at quorum"
          description: "Run gridkv status --admin {{ $labels.instance }} for the cause."
      - alert: GridKVCoreStopped
        expr: gridkv_cores_stopped > 0
        labels: {severity: critical}
        annotations:
          summary: "a core of {{ $labels.instance }} has stopped after a panic: restart the node"
      - alert: GridKVLogFailed
        expr: gridkv_wal_failed_shards > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes for some keys: a disk write failed"
      - alert: GridKVDiskFull
        expr: gridkv_wal_full_shards > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes: its disk is full"
      - alert: GridKVDiskHung
        expr: gridkv_wal_pending_seconds > 10
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.instance }} has not responded for {{ $value | humanizeDuration }}"
      - alert: GridKVMemberDead
        expr: gridkv_cluster_members_dead > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} members are unreachable from {{ $labels.instance }}"
      - alert: GridKVDamagedRecords
        expr: increase(gridkv_wal_corruptions_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found damaged records: run gridkv check to list them"
      - alert: GridKVUploadFails
        expr: gridkv_snapshot_upload_failing > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "snapshots of {{ $labels.instance }} fail to upload or are damaged: see its log for the cause"
      - alert: GridKVSlowWrites
        expr: |
          histogram_quantile(0.99, sum by (instance, le) (rate(gridkv_request_seconds_bucket{family="write"}[5m])))
            > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 write latency is {{ $value | humanizeDuration }} on {{ $labels.instance }}"
      - alert: GridKVClockSkew
        expr: gridkv_cluster_clock_skew_ms > 250
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "clocks differ by {{ $value }} ms: beyond max_clock_drift a node rejects writes"
      - alert: GridKVCertificateEnds
        expr: gridkv_tls_certificate_end_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "the TLS certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
