# Prometheus alert rules. docs/operate/runbook.md gives the meaning, impact, diagnosis and remedy for each alert.
# Adjust these thresholds: MeridianWouldLose (RPO, 30 seconds), MeridianCertificateEnds (7 days), MeridianConsumersBehind (30 minutes).
groups:
  - name: meridian
    rules:
      - alert: MeridianWouldLose
        # RPO: events may exist in only one region for at most 30 seconds. Never fires in a single-region cluster, which has no links.
        expr: max by (region) (meridian_at_risk_seconds) > 30 and on () meridian_link_live
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Data at risk in region {{ $labels.region }} exceeds the RPO: events from the last {{ $value | humanizeDuration }} are not mirrored to any other region"
          runbook_url: docs/operate/runbook.md#meridianwouldlose

      - alert: MeridianLossUnknown
        expr: >
          sum by (region) (meridian_at_risk_unknown_shards) > 0
          or count by (region) (meridian_at_risk_events > 0 unless meridian_at_risk_seconds)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Data at risk (RPO) in region {{ $labels.region }} is unknown"
          runbook_url: docs/operate/runbook.md#meridianlossunknown

      - alert: MeridianRegionOutOfReach
        expr: count by (source) (meridian_link_backlog_known == 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Region {{ $labels.source }} is unreachable from {{ $value }} node(s) in other regions"
          runbook_url: docs/operate/runbook.md#meridianregionoutofreach

      - alert: MeridianFallsBehind
        # A link counts as catching up if its lag falls by more than 0.1 seconds per second.
        expr: >
          meridian_link_backlog_seconds > 60 and deriv(meridian_link_backlog_seconds[10m]) > -0.1
          unless (meridian_link_paused == 1 or meridian_link_throttled == 1)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Replication lag from region {{ $labels.source }} to {{ $labels.instance }} is {{ $value | humanizeDuration }} and is not decreasing"
          runbook_url: docs/operate/runbook.md#meridianfallsbehind

      - alert: MeridianLinkStalls
        # Excludes unreachable regions, which MeridianRegionOutOfReach covers.
        expr: (meridian_link_live == 0 or rate(meridian_link_stalled_seconds_total[5m]) > 0.5) unless meridian_link_backlog_known == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replication from region {{ $labels.source }} to {{ $labels.instance }} has stalled"
          runbook_url: docs/operate/runbook.md#meridianlinkstalls

      - alert: MeridianLinkPaused
        # A state that an operator chose, not a fault.
        expr: max by (source, region) (meridian_link_paused * on (job, instance) group_left (region) meridian_node_info) == 1
        labels: {severity: info}
        annotations:
          summary: "The link from region {{ $labels.source }} to region {{ $labels.region }} is paused"
          runbook_url: docs/operate/runbook.md#meridianlinkpaused

      - alert: MeridianLinkThrottled
        expr: >
          max by (source, region) (
            (meridian_link_backlog_seconds > 60 and meridian_link_throttled == 1)
            * on (job, instance) group_left (region) meridian_node_info
          )
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "The link from region {{ $labels.source }} to region {{ $labels.region }} is at its bandwidth limit, and is {{ $value | humanizeDuration }} behind"
          runbook_url: docs/operate/runbook.md#meridianlinkthrottled

      - alert: MeridianCopiesDiffer
        # The delay gives automatic repair time to fix damaged data.
        expr: meridian_link_faulted_shards > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has stopped mirroring {{ $value }} diverged or damaged shard(s) of region {{ $labels.source }}"
          runbook_url: docs/operate/runbook.md#meridiancopiesdiffer

      - alert: MeridianShardWithoutLeader
        # An isolated node sees no leaders at all, so use the lowest count in the region.
        expr: min by (region) (meridian_leaderless_shards * on (job, instance) group_left (region) meridian_node_info) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shard(s) in region {{ $labels.region }} have no leader and cannot accept events"
          runbook_url: docs/operate/runbook.md#meridianshardwithoutleader

      - alert: MeridianGroupWithoutLeader
        expr: meridian_raft_leader_known == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} sees no leader of Raft group {{ $labels.group }}"
          runbook_url: docs/operate/runbook.md#meridiangroupwithoutleader

      - alert: MeridianNodeDown
        expr: up{job="meridian"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          runbook_url: docs/operate/runbook.md#meridiannodedown

      - alert: MeridianNodeRestarts
        expr: changes(process_start_time_seconds{job="meridian"}[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes"
          runbook_url: docs/operate/runbook.md#meridiannoderestarts

      - alert: MeridianDiskFills
        # Seconds until the disk is full, for disks whose free space is decreasing.
        expr: meridian_disk_free_bytes / -(deriv(meridian_disk_free_bytes[1h]) < 0) < 4 * 3600
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full in {{ $value | humanizeDuration }} at the rate of the last hour"
          runbook_url: docs/operate/runbook.md#meridiandiskfills

      - alert: MeridianDiskFull
        expr: meridian_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, so the node cannot store new events"
          runbook_url: docs/operate/runbook.md#meridiandiskfull

      - alert: MeridianHoldsTooMuch
        expr: meridian_held_bytes > 0.8 * meridian_held_limit_bytes
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} retains {{ $value | humanize1024 }}B for regions that have not mirrored it, over 80% of storage.held_for_regions"
          runbook_url: docs/operate/runbook.md#meridianholdstoomuch

      - alert: MeridianEventsMissed
        # Fires only if the count has risen in the last day.
        expr: >
          max by (region) (meridian_gap_events) > 0
          unless max by (region) (meridian_gap_events) <= max by (region) (meridian_gap_events offset 1d)
        labels: {severity: critical}
        annotations:
          summary: "Region {{ $labels.region }} is missing {{ $value }} events that it could not recover from another region"
          runbook_url: docs/operate/runbook.md#meridianeventsmissed

      - alert: MeridianTransactionStalled
        expr: sum by (source) (meridian_stalled_transactions) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} open transaction(s) of unreachable region {{ $labels.source }} are blocking consumers in other regions"
          runbook_url: docs/operate/runbook.md#meridiantransactionstalled

      - alert: MeridianOrderStalled
        expr: meridian_stalled_ordered_streams > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Readers of {{ $value }} ordered stream(s) receive no new events in the region of {{ $labels.instance }}"
          runbook_url: docs/operate/runbook.md#meridianorderstalled

      - alert: MeridianSkippedTransactionCommitted
        expr: sum by (source) (meridian_skipped_committed_transactions) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} skipped transaction(s) of region {{ $labels.source }} were committed: consumers may have missed their events"
          runbook_url: docs/operate/runbook.md#meridianskippedtransactioncommitted

      - alert: MeridianCommitsExcluded
        expr: meridian_excluded_commits > 0
        labels: {severity: critical}
        annotations:
          summary: "A forced move excluded {{ $value }} committed transaction(s); the log of {{ $labels.instance }} names their streams"
          runbook_url: docs/operate/runbook.md#meridiancommitsexcluded

      - alert: MeridianTenantOutOfSync
        expr: max by (tenant) (meridian_tenant_out_of_sync) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Tenant {{ $labels.tenant }} cannot fail over, so it would not survive the loss of its home region"
          runbook_url: docs/operate/runbook.md#meridiantenantoutofsync

      - alert: MeridianCompactionPaused
        # last_over_time bridges a change of the coordinator.
        expr: max by (stream) (last_over_time(meridian_log_compaction_paused[2m])) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Log compaction of stream {{ $labels.stream }} has been paused for an hour"
          runbook_url: docs/operate/runbook.md#meridiancompactionpaused

      - alert: MeridianCompactionFailing
        expr: meridian_log_compaction_failing_streams > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot compact {{ $value }} stream(s)"
          runbook_url: docs/operate/runbook.md#meridiancompactionfailing

      - alert: MeridianErasureOverdue
        expr: max by (stream) (meridian_log_compaction_overdue_seconds) > 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Log compaction of stream {{ $labels.stream }} is {{ $value | humanizeDuration }} overdue, so the values of deleted keys may still be stored"
          runbook_url: docs/operate/runbook.md#meridianerasureoverdue

      - alert: MeridianDiskErasureOverdue
        # A node starts to rewrite a file when the limit is reached, so allow an hour for that.
        expr: meridian_volume_dead_age_seconds - meridian_volume_dead_age_limit_seconds > 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Deleted events are still on the disk of {{ $labels.instance }}, {{ $value | humanizeDuration }} after the deadline"
          runbook_url: docs/operate/runbook.md#meridiandiskerasureoverdue

      - alert: MeridianExpiryDelayed
        expr: meridian_retention_events_ahead_seconds + meridian_retention_clock_lag_seconds > 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Events expire {{ $value | humanizeDuration }} late on {{ $labels.instance }}"
          runbook_url: docs/operate/runbook.md#meridianexpirydelayed

      - alert: MeridianBucketUnusable
        expr: meridian_tier_store_usable == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot use its region's bucket"
          runbook_url: docs/operate/runbook.md#meridianbucketunusable

      - alert: MeridianBucketErrors
        expr: >
          sum by (instance) (rate(meridian_tier_request_errors_total{reason!="not_found"}[5m]))
          / sum by (instance) (rate(meridian_tier_requests_total[5m])) > 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests from {{ $labels.instance }} to its bucket fail"
          runbook_url: docs/operate/runbook.md#meridianbucketerrors

      - alert: MeridianUploadsBehind
        expr: meridian_tier_upload_lag_seconds > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Uploads of stream {{ $labels.stream }} from {{ $labels.instance }} are {{ $value | humanizeDuration }} overdue"
          runbook_url: docs/operate/runbook.md#meridianuploadsbehind

      - alert: MeridianTieringFailing
        expr: meridian_tier_failing_streams > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The tiering task {{ $labels.reason }} of stream {{ $labels.stream }} keeps failing on {{ $labels.instance }}"
          runbook_url: docs/operate/runbook.md#meridiantieringfailing

      - alert: MeridianObjectDamaged
        expr: meridian_tier_damaged_objects > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot repair {{ $value }} lost or damaged object(s) of stream {{ $labels.stream }}"
          runbook_url: docs/operate/runbook.md#meridianobjectdamaged

      - alert: MeridianTierDiverged
        expr: increase(meridian_tier_diverged_lanes_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} replaced tiered events in the last hour, after a disk rollback or a mirror repair"
          runbook_url: docs/operate/runbook.md#meridiantierdiverged

      - alert: MeridianBucketErasureOverdue
        expr: meridian_tier_erasure_overdue_seconds > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Deleted events of stream {{ $labels.stream }} are still in the bucket of {{ $labels.instance }}, {{ $value | humanizeDuration }} after the deadline"
          runbook_url: docs/operate/runbook.md#meridianbucketerasureoverdue

      - alert: MeridianKeyRotationStuck
        expr: meridian_tier_old_keys > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A rotation of tenant keys in the region of {{ $labels.instance }} has not finished within an hour"
          runbook_url: docs/operate/runbook.md#meridiankeyrotationstuck

      - alert: MeridianDropsEarly
        expr: increase(meridian_dropped_early_events_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} deleted {{ $value | humanize }} events before their retention expired in the last hour, because its disk is full"
          runbook_url: docs/operate/runbook.md#meridiandropsearly

      - alert: MeridianDataDamaged
        # Most damage is repaired within seconds.
        expr: meridian_quarantined_frames > 0 or meridian_damaged_shards > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has damaged data and cannot find an intact replica to repair it from"
          runbook_url: docs/operate/runbook.md#meridiandatadamaged

      - alert: MeridianScrubOverdue
        expr: meridian_scrub_age_seconds > 2 * meridian_scrub_interval_seconds
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not checked all its stored data for {{ $value | humanizeDuration }}"
          runbook_url: docs/operate/runbook.md#meridianscruboverdue

      - alert: MeridianDiskDamagesData
        # Three or more changes. A restart resets the counter, which also counts as a change.
        expr: changes(meridian_frame_repairs_total[7d]) > 2
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has damaged data repeatedly in the last week"
          runbook_url: docs/operate/runbook.md#meridiandiskdamagesdata

      - alert: MeridianCertificateEnds
        expr: meridian_certificate_expires_seconds < 7 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "A certificate of {{ $labels.instance }} ({{ $labels.listener }}, {{ $labels.certificate }}) expires in {{ $value | humanizeDuration }}"
          runbook_url: docs/operate/runbook.md#meridiancertificateends

      - alert: MeridianCertificateRefused
        # Clears after a successful reload.
        expr: increase(meridian_tls_failed_reloads_total[1h]) > 0 unless increase(meridian_tls_reloads_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} failed to load its new certificate ({{ $labels.listener }}) and is still using the old one"
          runbook_url: docs/operate/runbook.md#meridiancertificaterefused

      - alert: MeridianHandshakesRefused
        expr: increase(meridian_tls_refused_handshakes_total[10m]) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejected {{ $value | humanize }} TLS handshakes in 10 minutes ({{ $labels.listener }})"
          runbook_url: docs/operate/runbook.md#meridianhandshakesrefused

      - alert: MeridianConnectionsRefused
        expr: increase(meridian_refused_connections_total[10m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached limits.connections and is rejecting new client connections"
          runbook_url: docs/operate/runbook.md#meridianconnectionsrefused

      - alert: MeridianAddressUnreached
        expr: max by (node, listener) (meridian_unreached_addresses) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} is running but is unreachable at its advertised address ({{ $labels.listener }})"
          runbook_url: docs/operate/runbook.md#meridianaddressunreached

      - alert: MeridianStrayEvents
        expr: max by (region) (meridian_stray_events * on (job, instance) group_left (region) meridian_node_info) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Region {{ $labels.region }} accepted {{ $value }} events for streams that were already deleted"
          runbook_url: docs/operate/runbook.md#meridianstrayevents

      - alert: MeridianConsumersBehind
        # A group counts as catching up if its lag falls by more than 0.1 seconds per second.
        # To exclude groups that run on a schedule, add a matcher such as {group!~"nightly.*"}.
        expr: >
          max by (region, stream, group) (
            (meridian_group_lag_seconds > 1800 unless deriv(meridian_group_lag_seconds[10m]) < -0.1)
            * on (job, instance) group_left (region) meridian_node_info)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Consumer lag of group {{ $labels.group }} on stream {{ $labels.stream }} in region {{ $labels.region }} is {{ $value | humanizeDuration }} and is not decreasing"
          runbook_url: docs/operate/runbook.md#meridianconsumersbehind

      - alert: MeridianFilterFails
        expr: increase(meridian_filter_failed_events_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Filters on {{ $labels.instance }} cannot be evaluated on some events, which are therefore not delivered"
          runbook_url: docs/operate/runbook.md#meridianfilterfails
      - alert: MeridianQueueLostEvents
        # The count persists until the queue is reset, so fire only for an hour after it rises.
        # Aggregated by region, because the queue's coordinator can move to another node.
        expr: >
          max by (region, stream, group) (meridian_queue_lost_events * on (job, instance) group_left (region) meridian_node_info) > 0
          unless
          max by (region, stream, group) (meridian_queue_lost_events * on (job, instance) group_left (region) meridian_node_info)
            <= max by (region, stream, group) (
              meridian_queue_lost_events offset 1h * on (job, instance) group_left (region) meridian_node_info offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.group }} on stream {{ $labels.stream }} in region {{ $labels.region }} has lost up to {{ $value }} unprocessed events"
          runbook_url: docs/operate/runbook.md#meridianqueuelostevents

      - alert: MeridianUsageDiffers
        # Every region checks the same ledger, and the node that runs the check can change.
        expr: max by (check) (meridian_usage_differences) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Usage reconciliation ({{ $labels.check }}) found {{ $value }} unexplained difference(s)"
          runbook_url: docs/operate/runbook.md#meridianusagediffers

      - alert: MeridianUsageNotSealed
        # A window normally waits at most five minutes for missing usage reports.
        expr: max by (region) (meridian_usage_unsealed_seconds * on (job, instance) group_left (region) meridian_node_info) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Region {{ $labels.region }} has not sealed a usage window that ended {{ $value | humanizeDuration }} ago"
          runbook_url: docs/operate/runbook.md#meridianusagenotsealed

      - alert: MeridianUsageReportsWait
        expr: meridian_usage_reports_waiting > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write {{ $value }} pending usage report(s) to system/usage"
          runbook_url: docs/operate/runbook.md#meridianusagereportswait

      - alert: MeridianUsageWithoutPrice
        expr: max(meridian_usage_unpriced_organisations) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} organisation(s) have usage this month that their rate card does not cover"
          runbook_url: docs/operate/runbook.md#meridianusagewithoutprice

      - alert: MeridianBudgetReached
        # The threshold is a label, so each threshold raises a new alert. last_over_time bridges a failover of the reporting node.
        expr: >
          count_values by (organisation, budget) ("threshold",
            round(100 * max by (organisation, budget) (last_over_time(meridian_budget_reached_ratio[10m]))) > 0)
        labels: {severity: warning}
        annotations:
          summary: "Organisation {{ $labels.organisation }} has spent {{ $labels.threshold }}% of budget {{ $labels.budget }} this month"
          runbook_url: docs/operate/runbook.md#meridianbudgetreached

      - alert: MeridianQuotaSlows
        # To exclude clients that are meant to run at their limit, add a matcher such as {subject!~"service:etl"}.
        expr: >
          sum by (region, subject, quota) (
            (rate(meridian_quota_limited_total[5m]) > 0 or rate(meridian_quota_waited_seconds_total[5m]) > 0)
            * on (job, instance) group_left (region) meridian_node_info)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} has been throttled or rejected by its {{ $labels.quota }} quota in region {{ $labels.region }} for 30 minutes"
          runbook_url: docs/operate/runbook.md#meridianquotaslows

      - alert: MeridianQuotaNearlyUsedUp
        expr: max by (subject, quota) (meridian_quota_used_ratio{quota=~"stored_bytes|mirrored_bytes"}) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} has used {{ $value | humanizePercentage }} of its {{ $labels.quota }} quota; publishing fails at the limit"
          runbook_url: docs/operate/runbook.md#meridianquotanearlyusedup
