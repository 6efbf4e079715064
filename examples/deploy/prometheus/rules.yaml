# Alerts for raftdoc. The scrape job for the nodes must be named `raftdoc`.
groups:
  - name: raftdoc
    rules:
      - alert: RaftdocNodeDown
        expr: up{job="raftdoc"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            Read the end of its log. Exit codes 65, 74 and 78 need a person; docs/operate/recovery.md explains them.
            If it runs, ask `raftdoc diagnostics health --secret-file FILE`: it may be cut off, or its disk may be full.

      # Every group should have a leader on one of the nodes. In a cluster with users, nodes without a majority reject
      # the scraper after `access_grace_ms`, so the alert must keep firing without their metrics. A node that is full or
      # partitioned still counts dropped databases. Such a node leads no group, so only the counts of leaders are used.
      - alert: RaftdocGroupWithoutLeader
        expr: |
          sum by (job) (raftdoc_groups_led) < max by (job) (raftdoc_cluster_groups and raftdoc_groups_led > 0)
          or sum by (job) (raftdoc_groups_led) == 0
          or max by (job) (up{job="raftdoc"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A database has no leader and takes no writes, or Prometheus cannot read the metrics of its leader
          description: "`raftdoc status --secret-file FILE` names it. Start the missing nodes: a majority has to be there."

      # A full node may also reject the scraper. Its last value counts as long as it is still a target.
      - alert: RaftdocDiskFull
        expr: last_over_time(raftdoc_disk_full[7d]) == 1 and on (job, instance) up
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is full, and it refuses writes
          description: Enlarge the volume, or delete documents or databases.

      # RaftdocSlowDisk sees only completed writes.
      - alert: RaftdocDiskHangs
        expr: last_over_time(raftdoc_disk_hung[7d]) == 1 and on (job, instance) up
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} hangs, and the node stores nothing new
          description: Look at its volume, and at the log of its kernel.

      - alert: RaftdocLoopLag
        expr: histogram_quantile(0.999, sum by (job, instance, le) (rate(raftdoc_loop_lag_seconds_bucket[5m]))) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded: its loop is {{ $value | humanizeDuration }} late"
          description: Look for a busy machine, or for heavy requests; see docs/operate/monitoring.md.

      - alert: RaftdocSlowDisk
        expr: rate(raftdoc_log_fsync_seconds_total[5m]) / rate(raftdoc_log_fsync_total[5m]) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} waits {{ $value | humanizeDuration }} for each write to its disk"
          description: Every write of a client waits for the disks of a majority.

      - alert: RaftdocBehind
        expr: raftdoc_apply_lag_entries > 1000
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} log entries behind, and not ready"
          description: Its processor, disk or network is too slow, its disk is full, or it waits for a snapshot.

      - alert: RaftdocPeerUnreachable
        expr: raftdoc_peer_connected == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no connection with {{ $labels.peer }}"
          description: If both run, look at the network between them, and at the log of both.

      - alert: RaftdocPeerSilent
        expr: raftdoc_peers_silent > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} gets no answer from a connected peer"
          description: That node hangs, or a tunnel or proxy passes nothing on. `raftdoc diagnostics health` names it.

      - alert: RaftdocPeerRelayed
        expr: raftdoc_peers_relayed > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches a peer only through a third node"
          description: Their link is cut or very slow. `raftdoc diagnostics health` names it.

      - alert: RaftdocClockWrong
        expr: abs(raftdoc_wall_clock_skew_seconds) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} differs from the others by {{ $value | humanizeDuration }}
          description: From 10 s on this node avoids leading. Look at its time service.

      - alert: RaftdocCertificateExpires
        expr: raftdoc_certificate_days_left < 21
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A certificate of {{ $labels.instance }} expires in {{ $value | printf "%.0f" }} days
          description: Replace the files. The node takes them without a restart; see "Renewing certificates" in docs/operate/security.md.

      - alert: RaftdocCertificateRefused
        expr: raftdoc_certificate_files_refused > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its new certificates, and keeps the old ones"
          description: Its log says why.

      - alert: RaftdocBackgroundWorkFails
        expr: increase(raftdoc_background_failures_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Background work fails on {{ $labels.instance }}"
          description: "`raftdoc diagnostics health` names the database. It is a bug: the log of the node has the traceback."

      # An operation's counter first appears with its first error, and `increase` does not count that one.
      - alert: RaftdocInternalErrors
        expr: |
          sum by (job, instance, operation) (
            increase(raftdoc_http_requests_total{status="500"}[10m]) > 0
            or (raftdoc_http_requests_total{status="500"} unless raftdoc_http_requests_total{status="500"} offset 10m)
          )
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} failed in {{ $labels.operation }}"
          description: This is a bug. The log has the cause under the request id of the answer. Please report it.

      - alert: RaftdocOverloaded
        expr: rate(raftdoc_requests_rejected_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects requests: it gets more than it can serve"
          description: "`raftdoc diagnostics health` names the databases and operations."

      - alert: RaftdocConnectionsRefused
        expr: increase(raftdoc_http_connections_refused_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses connections: it has as many as it may"
          description: Have clients keep and share their connections, or raise `http_connections_max`.

      - alert: RaftdocKeysNearlyFull
        expr: raftdoc_idempotency_kept_bytes > 6 * 2^30
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has little room for idempotency keys that are not UUIDv7"
          description: At 8 GiB such writes are refused. Use UUIDv7 keys, or shorten `idempotency_retention_ms`.

      - alert: RaftdocExpiryLags
        expr: raftdoc_expiry_lag_seconds > 600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not keep up with deleting expired documents"
          description: "`raftdoc diagnostics health` names the database. If the lag keeps rising, the disk will fill."

      # Each node judges the whole cluster. The lowest count is used, because a partitioned node has an outdated view.
      - alert: RaftdocRegionLossWouldStop
        expr: min by (job) (raftdoc_cluster_groups_exposed and raftdoc_groups_led > 0) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The loss of one region or zone would stop {{ $value }} groups that could survive it"
          description: "`raftdoc diagnostics health` names the databases. Start the missing nodes, or rebalance."

      - alert: RaftdocPlacementUnmet
        expr: min by (job) (raftdoc_cluster_groups_unplaceable and raftdoc_groups_led > 0) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The placement of {{ $value }} groups cannot be met"
          description: "`raftdoc diagnostics health` says why. Add nodes, undo a drain, or change the placement."

      - alert: RaftdocLeadersAway
        expr: sum by (job) (raftdoc_groups_led_away) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} groups are led from outside their `leader_region`"
          description: Clients in that region wait longer. Check that its nodes run and have caught up.

      # Ignore a node that leads no group while others do: it may have missed the end of a schedule. While no node
      # responds, a firing alert continues, but no new one starts, because its schedule may have ended.
      - alert: RaftdocBackupLate
        expr: |
          time() - max without (instance) (
            raftdoc_backup_until_seconds
              unless on (job, instance) (raftdoc_groups_led == 0 and on (job) raftdoc_groups_led > 0)
            or last_over_time(raftdoc_backup_until_seconds[7d])
              and on (job, database) ALERTS{alertname="RaftdocBackupLate"}
              and on (job) max by (job) (up) == 0
          ) > 900
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The backups of {{ $labels.database }} are {{ $value | humanizeDuration }} behind"
          description: >-
            `GET /v1/backups` says why. So much would be lost with the cluster.
            If `every` of the schedule is longer than 15 minutes, raise the bound.

      - alert: RaftdocBackupNotVerified
        expr: |
          time() - max without (instance) (
            raftdoc_backup_verified_until_seconds
              unless on (job, instance) (raftdoc_groups_led == 0 and on (job) raftdoc_groups_led > 0)
          ) > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "No backup of {{ $labels.database }} was verified for {{ $value | humanizeDuration }}"
          description: "`GET /v1/backups` says why. If you verify less often than daily, raise the bound."
