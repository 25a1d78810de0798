# Prometheus alerting rules. Test them with: promtool test rules alerts.test.yaml
#
# Scrape each cluster or standalone node as a job of its own, with "gridkv" in its name.
# "critical" means that requests fail, or that a node has stopped doing its part. A rolling restart raises no such alert.
groups:
  - name: gridkv-availability
    rules:
      - alert: GridKVDown
        expr: max by (job) (up{job=~".*gridkv.*"}) == 0 or absent(up{job=~".*gridkv.*"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ with $labels.job }}no node of {{ . }} responds{{ else }}no job named like "gridkv" has a target{{ end }}'
      - alert: GridKVNodeDown
        expr: up{job=~".*gridkv.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not respond"
      - alert: GridKVRestarts
        expr: resets(gridkv_uptime_seconds[30m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times: see its log for the cause"
      - alert: GridKVMemberDead
        expr: gridkv_cluster_members_dead > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} members are unreachable from {{ $labels.instance }}"
      - alert: GridKVSlotsUnavailable
        expr: gridkv_cluster_unavailable_slots > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} of 16384 slots have no quorum, as seen from {{ $labels.instance }}"
      # The next two follow the verdict of `gridkv status`, and so cover the causes that have no alert of their own.
      - alert: GridKVNotServing
        expr: gridkv_health == 2
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot serve all keys at quorum"
          description: "Run gridkv status --admin {{ $labels.instance }} for the cause."
      - alert: GridKVDegraded
        expr: gridkv_health == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is degraded"
          description: "Run gridkv status --admin {{ $labels.instance }} for the cause."
      # The first use of a slot needs an election too, but adds a led slot. One failover leaves the window before the
      # alert fires. A migration needs elections for as long as it lasts.
      - alert: GridKVRepeatedElections
        expr: |
          increase(gridkv_cluster_elections_won_total[5m]) - clamp_min(delta(gridkv_cluster_led_slots[5m]), 0) > 2
            unless gridkv_cluster_migrating_slots > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps being elected again: look for a stalling member or a lossy network"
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

  - name: gridkv-requests
    rules:
      - alert: GridKVUnknownOutcomes
        expr: rate(gridkv_error_replies_total{code="UNKNOWN"}[5m]) > 0.1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} writes per second end with UNKNOWN on {{ $labels.instance }}"
      - alert: GridKVNoQuorum
        expr: rate(gridkv_error_replies_total{code="NOQUORUM"}[5m]) > 0.1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} requests per second fail with NOQUORUM on {{ $labels.instance }}"
      - alert: GridKVSlowWrites
        expr: |
          histogram_quantile(0.99, sum without (family) (rate(gridkv_request_seconds_bucket{family="write"}[5m])))
            > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 write latency is {{ $value | humanizeDuration }} on {{ $labels.instance }}"

  - name: gridkv-storage
    rules:
      # A cache that evicts keys at its limit does not count as full.
      - alert: GridKVMemoryFull
        expr: gridkv_memory_full_shards > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes: it has reached max_memory"
      - alert: GridKVDiskSpaceLow
        expr: gridkv_disk_free_bytes / gridkv_disk_total_bytes < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free"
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
      - alert: GridKVLogFailed
        expr: gridkv_wal_failed_shards > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes for some keys: a disk write failed"
      # Damage that is found at startup is already counted in the first sample, so the counter never increases.
      - alert: GridKVDamagedRecords
        expr: |
          increase(gridkv_wal_corruptions_total[1h]) > 0
            or gridkv_wal_corruptions_total > 0 and gridkv_uptime_seconds < 3600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found damaged records: run gridkv check to list them"

  - name: gridkv-backups
    rules:
      - alert: GridKVSnapshotFails
        expr: gridkv_snapshot_failing > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the last snapshot of {{ $labels.instance }} has failed: see its log for the cause"
      - alert: GridKVUploadFails
        expr: gridkv_snapshot_upload_failing > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "snapshots of {{ $labels.instance }} fail to upload or are damaged: see its log for the cause"
      # A node that has no backup yet is given two intervals from its start.
      - alert: GridKVBackupStale
        expr: |
          (time() - (gridkv_backup_timestamp_seconds > 0) or gridkv_uptime_seconds)
            > 2 * (gridkv_snapshot_interval_seconds > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had no complete backup for {{ $value | humanizeDuration }}"
