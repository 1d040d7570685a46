groups:
  - name: postseal
    rules:
      - alert: PostsealDown
        expr: up{job="postseal"} == 0 or absent(up{job="postseal"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot reach postseal. Read the service's log.

      - alert: PostsealUnavailable
        expr: rate(postseal_unavailable_total{cause="fault"}[2m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Requests fail as unavailable, and devices retry. See `why` of `refused` in the log, and check the database and its disk.

      # Anyone can reach a limit, even without a credential, so this rule must not page.
      - alert: PostsealLimitsReached
        expr: rate(postseal_unavailable_total{cause="excess"}[5m]) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Callers send more at once than the limits allow. See `why`, `tenant` and `peer` of `refused` in the log.

      - alert: PostsealWrongCell
        expr: rate(postseal_unavailable_total{cause="fenced"}[5m]) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: Callers of a paused or moved tenant reach this cell. Run `postseal tenant list`, and point a moved tenant's host name at its new cell.

      - alert: PostsealDatabaseUnreadable
        expr: time() - postseal_backlog_read_timestamp_seconds > 120
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: A backlog query fails or times out. See `backlog_not_read` in the log, and check the database.

      - alert: PostsealWorkerWithoutConnection
        expr: rate(postseal_pool_timeouts_total{pool="worker"}[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The worker gets no database connection, so its pushes wait. See `database_failed` in the log.

      - alert: PostsealFailoverUnsafe
        expr: postseal_failover_unsafe == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A failover can lose acknowledged events. See failover_unsafe in the log.

      - alert: PostsealNotAccepting
        expr: postseal_accepting == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Ingest has stopped, because of low disk space, a missing synchronous standby or another durability problem. See /readyz.

      - alert: PostsealRestarting
        expr: changes(postseal_process_start_time_seconds[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: Processes keep restarting. Read the service's log.

      - alert: PostsealCommitErrors
        expr: increase(postseal_commit_errors_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A commit hit an internal error. Look for group_failed in the log.

      - alert: PostsealCommitsSlow
        expr: histogram_quantile(0.99, rate(postseal_commit_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Commits take over 0.5 s. Check the database's disk and standbys.

      - alert: PostsealOverloaded
        expr: postseal_queue_entries > 5000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Envelopes arrive faster than they are committed. Check the database's load.

      - alert: PostsealAuthenticationFailures
        expr: rate(postseal_refusals_total{reason=~"unauthenticated|peer_rate_limited"}[5m]) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Clients use guessed or expired credentials. Look for refused in the log.

      - alert: PostsealInvalidSignatures
        expr: increase(postseal_refusals_total{reason="signature_invalid"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A device has a wrong key, or its credential was stolen. Run `postseal audit list TENANT --reason signature_invalid` with the `tenant` of `refused` in the log.

      - alert: PostsealSigningUnavailable
        expr: increase(postseal_refusals_total{reason="signing_unavailable"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A tenant's signing key is missing or unusable here. Look for refused, not_signed or signing_key_not_used in the log.

      # A failing sweep tries again after 10 s, or within two minutes if its queries time out and its pause is long.
      - alert: PostsealSweepFailing
        expr: rate(postseal_sweep_failures_total[3m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Deleting expired payloads fails. Look for sweep_failed in the log.

  # Every server reports these gauges for the whole database, so the rules drop the instance.
  - name: postseal-backlog
    rules:
      - alert: PostsealDeliveriesOverdue
        expr: max without (instance) (postseal_overdue_seconds) > 300
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Due deliveries or webhooks are waiting. Start or add workers, and end long transactions. A slow receiver has a high `pending` in `postseal destination list`.

      - alert: PostsealDestinationFailing
        expr: max without (instance) (postseal_failing_destinations) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Deliveries fail. Run `postseal destination list --state failing`. If all destinations fail, check the workers' network, DNS and `egress_proxy`.

      - alert: PostsealIntentsOverdue
        expr: max without (instance) (postseal_intent_age_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Intents are not being signed. Run `postseal intent list`.

      - alert: PostsealDeadLetters
        expr: max without (instance) (postseal_dead_letters) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Deliveries have failed permanently. Run `postseal dead-letter list`, then dismiss rejected commands and redrive the rest.

      - alert: PostsealSubscriptionBehind
        expr: max without (instance) (postseal_subscription_lag_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A subscription is an hour behind. Run `postseal feed lag TENANT` for each tenant in `postseal tenant list`, then start its reader or delete it.

      - alert: PostsealWebhookFailing
        expr: max without (instance) (postseal_failing_webhooks) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Events do not reach a webhook. Run `postseal webhook list TENANT` for each tenant in `postseal tenant list`, and repair the receiver.

      - alert: PostsealStreamGaps
        expr: max without (instance) (postseal_streams_with_gaps) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Consumers wait for missing events. Run `postseal recover --dry-run` to list the streams.

      - alert: PostsealSweepBehind
        expr: max without (instance) (postseal_expired_payload_age_seconds) > 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Expired payloads are not being deleted. Check that a sweep runs, and see `postseal sweep --dry-run`.

      - alert: PostsealTenantPaused
        expr: max without (instance) (postseal_tenant_pause_seconds) > 900
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A move or deletion keeps a tenant paused. Run `postseal tenant list`. If `tenant move` or `tenant delete` is no longer running, repeat it.

  # These rules need the node exporter and postseal-backup.service. Remove the group if you use neither.
  - name: postseal-host
    rules:
      - alert: PostsealBackupMissing
        expr: absent(time() - node_textfile_mtime_seconds{file=~".*postseal-backup.prom"} < 26 * 3600)
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: No backup succeeded in 26 hours, or the node exporter is down. Read the log of postseal-backup.

      - alert: PostsealDiskLow
        expr: node_filesystem_avail_bytes{job="postseal-host",fstype=~"ext4|xfs|btrfs|zfs"} / node_filesystem_size_bytes < 0.15
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: A disk has less than 15% free, and PostgreSQL stops on a full disk. Free some space.
