# Prometheus alert rules. StreamcastDown expects the scrape job to be named `streamcast`.

groups:
  - name: streamcast
    rules:
      - alert: StreamcastDown
        expr: up{job="streamcast"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The broker cannot be scraped."
      - alert: StreamcastRefusingForSpace
        expr: streamcast_stream_refused_for_space == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk is low, and publishers of {{ $labels.stream }} are refused. Free space."
      - alert: StreamcastCommitsFailing
        expr: increase(streamcast_failed_commits_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The disk is full or failing. Publishers receive commit_failed."
      - alert: StreamcastCommitsStalled
        expr: streamcast_queued_bytes > 0 and rate(streamcast_commits_total[3m]) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Rows are queued but nothing commits. Check the disk for a hanging fsync."
      - alert: StreamcastStreamOutOfService
        expr: streamcast_failed_streams > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A stream is out of service. The streams command and the log give the reason."
      - alert: StreamcastViewFailed
        expr: streamcast_view_failed == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The view {{ $labels.stream }} has stopped, and holds back the retention of its sources. The show command gives the reason."
      - alert: StreamcastTableFailing
        expr: streamcast_stream_table_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Rows of {{ $labels.stream }} cannot be moved to its table. The log gives the cause."
      - alert: StreamcastTableBehind
        expr: streamcast_stream_unpublished_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The table of {{ $labels.stream }} is falling behind. Check the object store."
      - alert: StreamcastSlowSubscribersDropped
        expr: increase(streamcast_connections_closed_total{cause="too_slow"}[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Slow subscribers were disconnected. The log names them."
      - alert: StreamcastShardSaturated
        expr: rate(streamcast_thread_running_seconds_total{thread=~"shard-.*"}[5m]) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The core of {{ $labels.thread }} is saturated. Add cores."
      - alert: StreamcastConnectionsNearLimit
        expr: sum without (shard) (streamcast_connections) + streamcast_http_connections > 0.9 * streamcast_max_connections
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Over 90% of max_connections are in use."
      - alert: StreamcastQuotaExceeded
        expr: rate(streamcast_quota_exceeded_total[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Clients keep reaching the quota on {{ $labels.quota }}."
      - alert: StreamcastMemoryBudgetExhausted
        expr: increase(streamcast_memory_refusals_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The memory budget for {{ $labels.consumer }} is exhausted. Raise max_memory_bytes or lower the quotas."
      - alert: StreamcastReloadFailed
        expr: streamcast_reload_unfinished == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A reload failed. The previous policy or certificate is still in force."
      - alert: StreamcastCertificateExpiring
        expr: (streamcast_tls_certificate_expiry_timestamp_seconds > 0) - time() < 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The served TLS certificate expires within a week."
      - alert: StreamcastClockStepped
        expr: streamcast_clock_ahead_seconds > 0
        labels: {severity: critical}
        annotations:
          summary: "The system clock stepped forward. Correct it within 15 minutes, or retention will follow it."
      - alert: StreamcastPurgeOverdue
        expr: streamcast_unpurged_seconds > 7200
        labels: {severity: warning}
        annotations:
          summary: "Erased rows are still in storage."
      - alert: StreamcastReplicationLagging
        expr: streamcast_replication_lag_seconds > 30
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "This node is more than 30 seconds behind in replication."
      - alert: StreamcastRelayLagging
        expr: streamcast_relay_lag_seconds > 30
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "This relay is more than 30 seconds behind the origin of a stream."
