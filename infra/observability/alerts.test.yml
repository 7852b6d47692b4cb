# Checks that each alert fires on time and not earlier. Run with `promtool test rules alerts.test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: healthy cluster
    interval: 1m
    input_series:
      - {series: 'up{job="meridian",instance="us-1"}', values: '1+0x240'}
      - {series: 'meridian_at_risk_seconds{region="us",job="meridian",instance="us-1"}', values: '0.3+0x240'}
      - {series: 'meridian_at_risk_events{region="us",job="meridian",instance="us-1"}', values: '400+0x240'}
      - {series: 'meridian_at_risk_unknown_shards{region="us",job="meridian",instance="us-1"}', values: '0+0x240'}
      - {series: 'meridian_link_backlog_known{source="eu",job="meridian",instance="us-1"}', values: '1+0x240'}
      - {series: 'meridian_link_backlog_seconds{source="eu",job="meridian",instance="us-1"}', values: '0.2+0x240'}
      - {series: 'meridian_link_live{source="eu",job="meridian",instance="us-1"}', values: '1+0x240'}
      - {series: 'meridian_disk_free_bytes{job="meridian",instance="us-1"}', values: '900000000000-1000000x240'}
      - {series: 'meridian_certificate_expires_seconds{listener="peer",certificate="own",job="meridian",instance="us-1"}', values: '2592000-60x240'}
      - {series: 'meridian_frame_repairs_total{job="meridian",instance="us-1"}', values: '0+0x100 2+0x100'}
      - {series: 'meridian_group_lag_seconds{stream="orders",group="billing",job="meridian",instance="us-1"}', values: '5+0x240'}
      - {series: 'meridian_node_info{region="us",node="1",job="meridian",instance="us-1"}', values: '1+0x240'}
      - {series: 'meridian_usage_differences{check="gateways",job="meridian",instance="us-1"}', values: '0+0x240'}
      - {series: 'meridian_usage_unsealed_seconds{job="meridian",instance="us-1"}', values: '10+0x240'}
      - {series: 'meridian_usage_reports_waiting{job="meridian",instance="us-1"}', values: '0+0x240'}
      - {series: 'meridian_usage_unpriced_organisations{job="meridian",instance="us-1"}', values: '0+0x240'}
      - {series: 'meridian_budget_reached_ratio{organisation="acme",budget="web",job="meridian",instance="us-1"}', values: '0+0x240'}
      - {series: 'meridian_quota_limited_total{subject="tenant:shop",quota="connections",job="meridian",instance="us-1"}', values: '7+0x240'}
      - {series: 'meridian_quota_used_ratio{subject="tenant:shop",quota="stored_bytes",job="meridian",instance="us-1"}', values: '0.5+0x240'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 4h, exp_samples: []}

  - name: MeridianWouldLose
    interval: 1m
    input_series:
      - {series: 'meridian_at_risk_seconds{region="us",instance="us-1"}', values: '30+0x5 31+0x5'}
      - {series: 'meridian_link_live{source="eu",instance="us-1"}', values: '1+0x10'}
    promql_expr_test:
      - {expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 6m, exp_samples: []}
      - {expr: *firing, eval_time: 7m, exp_samples: [{labels: '{alertname="MeridianWouldLose"}', value: 1}]}

  - name: MeridianWouldLose in a cluster of one region
    interval: 1m
    input_series:
      - {series: 'meridian_at_risk_seconds{region="us",instance="us-1"}', values: '0+60x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 30m, exp_samples: []}

  - name: MeridianLossUnknown
    interval: 1m
    input_series:
      - {series: 'meridian_at_risk_unknown_shards{region="us",instance="us-1"}', values: '1+0x10'}
      # Events at risk whose age is unknown.
      - {series: 'meridian_at_risk_events{region="eu",instance="eu-1"}', values: '7+0x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="MeridianLossUnknown"}', value: 2}]}

  - name: MeridianRegionOutOfReach
    interval: 1m
    input_series:
      - {series: 'meridian_link_backlog_known{source="eu",instance="us-1"}', values: '1+0x5 0+0x10'}
      - {series: 'meridian_link_backlog_known{source="eu",instance="ap-1"}', values: '1+0x5 0+0x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 7m, exp_samples: []}
      - {expr: *firing, eval_time: 8m, exp_samples: [{labels: '{alertname="MeridianRegionOutOfReach"}', value: 1}]}

  - name: MeridianFallsBehind
    interval: 1m
    input_series:
      - {series: 'meridian_link_backlog_seconds{source="eu",instance="us-1"}', values: '0+60x20'}
      # This one is catching up.
      - {series: 'meridian_link_backlog_seconds{source="ap",instance="us-1"}', values: '7200-120x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 11m, exp_samples: []}
      - {expr: *firing, eval_time: 12m, exp_samples: [{labels: '{alertname="MeridianFallsBehind"}', value: 1}]}

  - name: MeridianLinkStalls
    interval: 1m
    input_series:
      - {series: 'meridian_link_live{source="ap",instance="us-1"}', values: '1+0x1 0+0x10'}
      - {series: 'meridian_link_stalled_seconds_total{source="eu",instance="us-1"}', values: '0+0x1 50+50x10'}
      # The lag is unknown because the origin region is unreachable.
      - {series: 'meridian_link_live{source="sa",instance="us-1"}', values: '0+0x11'}
      - {series: 'meridian_link_backlog_known{source="sa",instance="us-1"}', values: '0+0x11'}
    promql_expr_test:
      - {expr: &stalls 'count by (alertname) (ALERTS{alertstate="firing", alertname="MeridianLinkStalls"})', eval_time: 6m, exp_samples: []}
      - {expr: *stalls, eval_time: 11m, exp_samples: [{labels: '{alertname="MeridianLinkStalls"}', value: 2}]}

  - name: paused and throttled links are states, not faults
    interval: 1m
    input_series:
      - {series: 'meridian_node_info{region="us",node="1",job="meridian",instance="us-1"}', values: '1+0x20'}
      - {series: 'meridian_link_backlog_seconds{source="eu",job="meridian",instance="us-1"}', values: '0+60x20'}
      - {series: 'meridian_link_paused{source="eu",job="meridian",instance="us-1"}', values: '1+0x20'}
      - {series: 'meridian_link_backlog_seconds{source="ap",job="meridian",instance="us-1"}', values: '0+60x20'}
      - {series: 'meridian_link_throttled{source="ap",job="meridian",instance="us-1"}', values: '1+0x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 11m, exp_samples: [{labels: '{alertname="MeridianLinkPaused"}', value: 1}]}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MeridianLinkPaused"}', value: 1}
          - {labels: '{alertname="MeridianLinkThrottled"}', value: 1}

  - name: MeridianCopiesDiffer
    interval: 1m
    input_series:
      - {series: 'meridian_link_faulted_shards{source="eu",instance="us-1"}', values: '2+0x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="MeridianCopiesDiffer"}', value: 1}]}

  - name: MeridianShardWithoutLeader
    interval: 1m
    input_series:
      - {series: 'meridian_leaderless_shards{job="meridian",instance="us-1"}', values: '3+0x10'}
      - {series: 'meridian_leaderless_shards{job="meridian",instance="us-2"}', values: '3+0x10'}
      - {series: 'meridian_node_info{region="us",node="1",job="meridian",instance="us-1"}', values: '1+0x10'}
      - {series: 'meridian_node_info{region="us",node="2",job="meridian",instance="us-2"}', values: '1+0x10'}
      # One of the two nodes is isolated.
      - {series: 'meridian_leaderless_shards{job="meridian",instance="eu-1"}', values: '0+0x10'}
      - {series: 'meridian_leaderless_shards{job="meridian",instance="eu-2"}', values: '16+0x10'}
      - {series: 'meridian_node_info{region="eu",node="3",job="meridian",instance="eu-1"}', values: '1+0x10'}
      - {series: 'meridian_node_info{region="eu",node="4",job="meridian",instance="eu-2"}', values: '1+0x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - {expr: *firing, eval_time: 1m, exp_samples: [{labels: '{alertname="MeridianShardWithoutLeader"}', value: 1}]}

  - name: MeridianGroupWithoutLeader
    interval: 1m
    input_series:
      - {series: 'meridian_raft_leader_known{group="placement",instance="us-1"}', values: '0+0x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - {expr: *firing, eval_time: 1m, exp_samples: [{labels: '{alertname="MeridianGroupWithoutLeader"}', value: 1}]}

  - name: MeridianNodeDown
    interval: 1m
    input_series:
      - {series: 'up{job="meridian",instance="us-1"}', values: '0+0x10'}
      - {series: 'up{job="another",instance="x"}', values: '0+0x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="MeridianNodeDown"}', value: 1}]}

  - name: MeridianNodeRestarts
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="meridian",instance="us-1"}', values: '100 100 200 300 300 400'}
      - {series: 'process_start_time_seconds{job="another",instance="x"}', values: '100 200 300 400 500 600'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="MeridianNodeRestarts"}', value: 1}]}

  - name: MeridianDiskFills
    interval: 1m
    input_series:
      # Filling at 10 MB and 1 MB per minute: full in 100 and 1,000 minutes.
      - {series: 'meridian_disk_free_bytes{instance="us-1"}', values: '1000000000-10000000x20'}
      - {series: 'meridian_disk_free_bytes{instance="eu-1"}', values: '1000000000-1000000x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 11m, exp_samples: [{labels: '{alertname="MeridianDiskFills"}', value: 1}]}

  - name: MeridianDiskFull
    interval: 1m
    input_series:
      - {series: 'meridian_disk_full{instance="us-1"}', values: '1+0x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - {expr: *firing, eval_time: 1m, exp_samples: [{labels: '{alertname="MeridianDiskFull"}', value: 1}]}

  - name: MeridianHoldsTooMuch
    interval: 1m
    input_series:
      - {series: 'meridian_held_bytes{job="meridian",instance="us-1"}', values: '700+20x20'}
      - {series: 'meridian_held_limit_bytes{job="meridian",instance="us-1"}', values: '1000+0x20'}
      # A node whose limit is 0.
      - {series: 'meridian_held_bytes{job="meridian",instance="eu-1"}', values: '0+0x20'}
      - {series: 'meridian_held_limit_bytes{job="meridian",instance="eu-1"}', values: '0+0x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 11m, exp_samples: [{labels: '{alertname="MeridianHoldsTooMuch"}', value: 1}]}

  - name: MeridianEventsMissed
    interval: 1m
    input_series:
      - {series: 'meridian_gap_events{region="eu",job="meridian",instance="eu-1"}', values: '0+0x5 500+0x10'}
      - {series: 'meridian_gap_events{region="us",job="meridian",instance="us-1"}', values: '0+0x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: []}
      - {expr: *firing, eval_time: 6m, exp_samples: [{labels: '{alertname="MeridianEventsMissed"}', value: 1}]}

  - name: MeridianTransactionStalled
    interval: 1m
    input_series:
      # The shard's leader changes after two minutes.
      - {series: 'meridian_stalled_transactions{source="us",instance="eu-1"}', values: '0 1 1 0 0 0'}
      - {series: 'meridian_stalled_transactions{source="us",instance="eu-2"}', values: '0 0 0 1 1 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - {expr: *firing, eval_time: 3m, exp_samples: [{labels: '{alertname="MeridianTransactionStalled"}', value: 1}]}
      - {expr: *firing, eval_time: 5m, exp_samples: []}

  - name: MeridianOrderStalled
    interval: 1m
    input_series:
      - {series: 'meridian_stalled_ordered_streams{instance="eu-1"}', values: '0 1 1 1 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - {expr: *firing, eval_time: 3m, exp_samples: [{labels: '{alertname="MeridianOrderStalled"}', value: 1}]}
      - {expr: *firing, eval_time: 4m, exp_samples: []}

  - name: MeridianSkippedTransactionCommitted
    interval: 1m
    input_series:
      - {series: 'meridian_skipped_committed_transactions{source="us",instance="eu-1"}', values: '0 0 1 1'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="MeridianSkippedTransactionCommitted"}', value: 1}]}

  - name: MeridianCommitsExcluded
    interval: 1m
    input_series:
      - {series: 'meridian_excluded_commits{instance="eu-1"}', values: '0 0 3 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="MeridianCommitsExcluded"}', value: 1}]}
      - {expr: *firing, eval_time: 3m, exp_samples: []}

  - name: MeridianTenantOutOfSync
    interval: 1m
    input_series:
      - {series: 'meridian_tenant_out_of_sync{tenant="shop",instance="us-1"}', values: '0 1 1 0'}
      # A node that is cut off does not learn of the change.
      - {series: 'meridian_tenant_out_of_sync{tenant="shop",instance="eu-1"}', values: '0 0 0 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="MeridianTenantOutOfSync"}', value: 1}]}
      - {expr: *firing, eval_time: 3m, exp_samples: []}

  - name: MeridianCompactionPaused
    interval: 1m
    input_series:
      - {series: 'meridian_log_compaction_paused{stream="users",reason="unreachable_region",instance="us-1"}', values: '1+0x30 stale'}
      - {series: 'meridian_log_compaction_paused{stream="users",reason="replication_lag",instance="us-2"}', values: '_x32 1+0x30 stale'}
      - {series: 'meridian_log_compaction_paused{stream="prices",reason="backup",instance="us-1"}', values: '1+0x20 stale'}
    promql_expr_test:
      - {expr: *firing, eval_time: 59m, exp_samples: []}
      - {expr: *firing, eval_time: 60m, exp_samples: [{labels: '{alertname="MeridianCompactionPaused"}', value: 1}]}
      - {expr: *firing, eval_time: 66m, exp_samples: []}

  - name: MeridianCompactionFailing
    interval: 1m
    input_series:
      - {series: 'meridian_log_compaction_failing_streams{instance="us-1"}', values: '0 2+0x31 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 30m, exp_samples: []}
      - {expr: *firing, eval_time: 31m, exp_samples: [{labels: '{alertname="MeridianCompactionFailing"}', value: 1}]}
      - {expr: *firing, eval_time: 33m, exp_samples: []}

  - name: MeridianErasureOverdue
    interval: 1m
    input_series:
      - {series: 'meridian_log_compaction_overdue_seconds{stream="users",instance="us-1"}', values: '3600+60x20 stale'}
      - {series: 'meridian_log_compaction_overdue_seconds{stream="prices",instance="us-1"}', values: '20+0x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 16m, exp_samples: [{labels: '{alertname="MeridianErasureOverdue"}', value: 1}]}
      - {expr: *firing, eval_time: 21m, exp_samples: []}

  - name: MeridianDiskErasureOverdue
    interval: 1m
    input_series:
      - {series: 'meridian_volume_dead_age_seconds{instance="us-1"}', values: '90000+60x20 0'}
      - {series: 'meridian_volume_dead_age_limit_seconds{instance="us-1"}', values: '86400+0x21'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 16m, exp_samples: [{labels: '{alertname="MeridianDiskErasureOverdue"}', value: 1}]}
      - {expr: *firing, eval_time: 21m, exp_samples: []}

  - name: MeridianExpiryDelayed by a clock that was ahead
    interval: 1m
    input_series:
      - {series: 'meridian_retention_events_ahead_seconds{instance="us-1"}', values: '600 10800-60x19 0'}
      - {series: 'meridian_retention_clock_lag_seconds{instance="us-1"}', values: '10+0x21'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 16m, exp_samples: [{labels: '{alertname="MeridianExpiryDelayed"}', value: 1}]}
      - {expr: *firing, eval_time: 21m, exp_samples: []}

  - name: MeridianExpiryDelayed by a long downtime
    interval: 1m
    input_series:
      - {series: 'meridian_retention_events_ahead_seconds{instance="us-1"}', values: '0+0x21'}
      - {series: 'meridian_retention_clock_lag_seconds{instance="us-1"}', values: '10 172800+0x19 10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 16m, exp_samples: [{labels: '{alertname="MeridianExpiryDelayed"}', value: 1}]}
      - {expr: *firing, eval_time: 21m, exp_samples: []}

  - name: MeridianBucketUnusable
    interval: 1m
    input_series:
      - {series: 'meridian_tier_store_usable{instance="us-1"}', values: '1 0+0x9 1'}
      - {series: 'meridian_tier_store_usable{instance="us-2"}', values: '1+0x11'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: []}
      - {expr: *firing, eval_time: 6m, exp_samples: [{labels: '{alertname="MeridianBucketUnusable"}', value: 1}]}
      - {expr: *firing, eval_time: 11m, exp_samples: []}

  - name: MeridianBucketErrors
    interval: 1m
    input_series:
      - {series: 'meridian_tier_requests_total{operation="get",instance="us-1"}', values: '0+100x30'}
      - {series: 'meridian_tier_request_errors_total{operation="get",reason="throttled",instance="us-1"}', values: '0+10x20 200+0x9'}
      - {series: 'meridian_tier_request_errors_total{operation="get",reason="not_found",instance="us-1"}', values: '0+50x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 16m, exp_samples: [{labels: '{alertname="MeridianBucketErrors"}', value: 1}]}
      - {expr: *firing, eval_time: 26m, exp_samples: []}

  - name: MeridianUploadsBehind
    interval: 1m
    input_series:
      - {series: 'meridian_tier_upload_lag_seconds{stream="orders",instance="us-1"}', values: '900+60x10 stale'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: []}
      - {expr: *firing, eval_time: 6m, exp_samples: [{labels: '{alertname="MeridianUploadsBehind"}', value: 1}]}
      - {expr: *firing, eval_time: 11m, exp_samples: []}

  - name: MeridianTieringFailing
    interval: 1m
    input_series:
      - {series: 'meridian_tier_failing_streams{stream="orders",reason="healing",instance="us-1"}', values: '1+0x35 stale'}
    promql_expr_test:
      - {expr: *firing, eval_time: 29m, exp_samples: []}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="MeridianTieringFailing"}', value: 1}]}
      - {expr: *firing, eval_time: 36m, exp_samples: []}

  - name: MeridianObjectDamaged
    interval: 1m
    input_series:
      - {series: 'meridian_tier_damaged_objects{stream="orders",instance="us-1"}', values: '2+0x10 stale'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="MeridianObjectDamaged"}', value: 1}]}
      - {expr: *firing, eval_time: 11m, exp_samples: []}

  - name: MeridianTierDiverged
    interval: 1m
    input_series:
      - {series: 'meridian_tier_diverged_lanes_total{instance="us-1"}', values: '0+0x4 1+0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="MeridianTierDiverged"}', value: 1}]}
      - {expr: *firing, eval_time: 66m, exp_samples: []}

  - name: MeridianBucketErasureOverdue
    interval: 1m
    input_series:
      - {series: 'meridian_tier_erasure_overdue_seconds{stream="users",instance="us-1"}', values: '0+60x20 stale'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 16m, exp_samples: [{labels: '{alertname="MeridianBucketErasureOverdue"}', value: 1}]}
      - {expr: *firing, eval_time: 21m, exp_samples: []}

  - name: MeridianKeyRotationStuck
    interval: 1m
    input_series:
      - {series: 'meridian_tier_old_keys{instance="us-1"}', values: '1+0x65 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 59m, exp_samples: []}
      - {expr: *firing, eval_time: 60m, exp_samples: [{labels: '{alertname="MeridianKeyRotationStuck"}', value: 1}]}
      - {expr: *firing, eval_time: 66m, exp_samples: []}

  - name: MeridianDropsEarly
    interval: 1m
    input_series:
      - {series: 'meridian_dropped_early_events_total{instance="us-1"}', values: '0 0 0 700 900 900'}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - {expr: *firing, eval_time: 3m, exp_samples: [{labels: '{alertname="MeridianDropsEarly"}', value: 1}]}

  - name: MeridianDataDamaged
    interval: 1m
    input_series:
      - {series: 'meridian_quarantined_frames{instance="us-1"}', values: '2+0x20'}
      - {series: 'meridian_damaged_shards{instance="eu-1"}', values: '1+0x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="MeridianDataDamaged"}', value: 2}]}

  - name: MeridianScrubOverdue
    interval: 1m
    input_series:
      - {series: 'meridian_scrub_age_seconds{instance="us-1"}', values: '7200+60x20'}
      - {series: 'meridian_scrub_interval_seconds{instance="us-1"}', values: '3600+0x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 11m, exp_samples: [{labels: '{alertname="MeridianScrubOverdue"}', value: 1}]}

  - name: MeridianDiskDamagesData
    interval: 1m
    input_series:
      - {series: 'meridian_frame_repairs_total{instance="us-1"}', values: '0 3 3 5 5 9 9'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="MeridianDiskDamagesData"}', value: 1}]}

  - name: MeridianCertificateEnds
    interval: 1m
    input_series:
      - {series: 'meridian_certificate_expires_seconds{listener="peer",certificate="own",instance="us-1"}', values: '604860-60x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 11m, exp_samples: []}
      - {expr: *firing, eval_time: 12m, exp_samples: [{labels: '{alertname="MeridianCertificateEnds"}', value: 1}]}

  - name: MeridianCertificateRefused
    interval: 1m
    input_series:
      - {series: 'meridian_tls_failed_reloads_total{listener="peer",instance="us-1"}', values: '0 0 1 1 1 1'}
      - {series: 'meridian_tls_reloads_total{listener="peer",instance="us-1"}', values: '0 0 0 0 1 1'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="MeridianCertificateRefused"}', value: 1}]}
      - {expr: *firing, eval_time: 5m, exp_samples: []}

  - name: MeridianHandshakesRefused
    interval: 1m
    input_series:
      - {series: 'meridian_tls_refused_handshakes_total{listener="peer",instance="us-1"}', values: '0+2x40'}
      - {series: 'meridian_tls_refused_handshakes_total{listener="client",instance="us-1"}', values: '0 1 1 1 2+0x40'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="MeridianHandshakesRefused"}', value: 1}]}

  - name: MeridianConnectionsRefused
    interval: 1m
    input_series:
      - {series: 'meridian_refused_connections_total{instance="us-1"}', values: '0+1x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 11m, exp_samples: [{labels: '{alertname="MeridianConnectionsRefused"}', value: 1}]}

  - name: MeridianAddressUnreached
    interval: 1m
    input_series:
      - {series: 'meridian_unreached_addresses{node="2",listener="client",instance="us-1"}', values: '1+0x10'}
      - {series: 'meridian_unreached_addresses{node="2",listener="client",instance="ap-1"}', values: '1+0x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="MeridianAddressUnreached"}', value: 1}]}

  - name: MeridianStrayEvents
    interval: 1m
    input_series:
      - {series: 'meridian_stray_events{job="meridian",instance="eu-1"}', values: '5+0x10'}
      - {series: 'meridian_node_info{region="eu",node="2",job="meridian",instance="eu-1"}', values: '1+0x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="MeridianStrayEvents"}', value: 1}]}

  - name: MeridianConsumersBehind
    interval: 1m
    input_series:
      # The group makes no progress, and then its coordinator moves to another node.
      - {series: 'meridian_group_lag_seconds{stream="orders",group="billing",job="meridian",instance="us-1"}', values: '0+60x35 _x60'}
      - {series: 'meridian_group_lag_seconds{stream="orders",group="billing",job="meridian",instance="us-2"}', values: '_x36 2160+60x60'}
      # This one is catching up.
      - {series: 'meridian_group_lag_seconds{stream="orders",group="mails",job="meridian",instance="us-1"}', values: '0 7200-60x60'}
      - {series: 'meridian_node_info{region="us",node="1",job="meridian",instance="us-1"}', values: '1+0x100'}
      - {series: 'meridian_node_info{region="us",node="2",job="meridian",instance="us-2"}', values: '1+0x100'}
    promql_expr_test:
      - {expr: *firing, eval_time: 40m, exp_samples: []}
      - {expr: *firing, eval_time: 41m, exp_samples: [{labels: '{alertname="MeridianConsumersBehind"}', value: 1}]}

  - name: MeridianQueueLostEvents
    interval: 1m
    input_series:
      - {series: 'meridian_queue_lost_events{stream="orders",group="mails",job="meridian",instance="us-1"}', values: '0+0x9 7+0x90'}
      - {series: 'meridian_node_info{region="us",node="1",job="meridian",instance="us-1"}', values: '1+0x100'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="MeridianQueueLostEvents"}', value: 1}]}
      - {expr: *firing, eval_time: 75m, exp_samples: []}

  - name: MeridianUsageDiffers
    interval: 1m
    input_series:
      # Another node takes over sealing windows partway through.
      - {series: 'meridian_usage_differences{check="gateways",instance="us-1"}', values: '0 0 1 1 1 stale'}
      - {series: 'meridian_usage_differences{check="gateways",instance="us-2"}', values: '_x5 1+0x5'}
      - {series: 'meridian_usage_differences{check="regions",instance="us-2"}', values: '_x5 0+0x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 6m, exp_samples: []}
      - {expr: *firing, eval_time: 7m, exp_samples: [{labels: '{alertname="MeridianUsageDiffers"}', value: 1}]}

  - name: MeridianUsageNotSealed
    interval: 1m
    input_series:
      - {series: 'meridian_usage_unsealed_seconds{job="meridian",instance="us-1"}', values: '0+60x20'}
      - {series: 'meridian_node_info{region="us",node="1",job="meridian",instance="us-1"}', values: '1+0x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 16m, exp_samples: [{labels: '{alertname="MeridianUsageNotSealed"}', value: 1}]}

  - name: MeridianUsageReportsWait
    interval: 1m
    input_series:
      # A short delay during an election, then a lasting failure.
      - {series: 'meridian_usage_reports_waiting{instance="us-1"}', values: '1 0 1+6x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 6m, exp_samples: []}
      - {expr: *firing, eval_time: 7m, exp_samples: [{labels: '{alertname="MeridianUsageReportsWait"}', value: 1}]}

  - name: MeridianUsageWithoutPrice
    interval: 1m
    input_series:
      - {series: 'meridian_usage_unpriced_organisations{instance="us-1"}', values: '0 2+0x20'}
      - {series: 'meridian_usage_unpriced_organisations{instance="eu-1"}', values: '0 2+0x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 16m, exp_samples: [{labels: '{alertname="MeridianUsageWithoutPrice"}', value: 1}]}

  - name: MeridianBudgetReached
    interval: 1m
    input_series:
      # No node reports the budget for a few minutes. Then the next threshold is reached, and then a new month starts.
      - {series: 'meridian_budget_reached_ratio{organisation="acme",budget="web",instance="us-1"}', values: '0 0 0.57 0.57 stale'}
      - {series: 'meridian_budget_reached_ratio{organisation="acme",budget="web",instance="us-2"}', values: '_x8 0.57 1+0x10 0+0x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="MeridianBudgetReached"}', value: 1}]}
      - {expr: &threshold 'count by (threshold) (ALERTS)', eval_time: 7m, exp_samples: [{labels: '{threshold="57"}', value: 1}]}
      - {expr: *threshold, eval_time: 9m, exp_samples: [{labels: '{threshold="100"}', value: 1}]}
      - {expr: *firing, eval_time: 20m, exp_samples: []}

  - name: MeridianFilterFails
    interval: 1m
    input_series:
      - {series: 'meridian_filter_failed_events_total{job="meridian",instance="us-1"}', values: '0+0x4 3+0x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="MeridianFilterFails"}', value: 1}]}
      - {expr: *firing, eval_time: 16m, exp_samples: []}

  - name: MeridianQuotaSlows
    interval: 1m
    input_series:
      - {series: 'meridian_quota_limited_total{subject="tenant:shop",quota="ingress_bytes_per_second",job="meridian",instance="us-1"}', values: '0+50x40'}
      - {series: 'meridian_quota_waited_seconds_total{subject="tenant:shop",quota="ingress_bytes_per_second",job="meridian",instance="us-1"}', values: '0+20x40'}
      # A burst of ten minutes.
      - {series: 'meridian_quota_limited_total{subject="service:etl",quota="requests_per_second",job="meridian",instance="us-1"}', values: '0+50x10 500+0x30'}
      - {series: 'meridian_node_info{region="us",node="1",job="meridian",instance="us-1"}', values: '1+0x40'}
    promql_expr_test:
      - {expr: *firing, eval_time: 30m, exp_samples: []}
      - {expr: *firing, eval_time: 31m, exp_samples: [{labels: '{alertname="MeridianQuotaSlows"}', value: 1}]}

  - name: MeridianQuotaNearlyUsedUp
    interval: 1m
    input_series:
      - {series: 'meridian_quota_used_ratio{subject="tenant:shop",quota="stored_bytes",instance="us-1"}', values: '0.9 0.91+0x10'}
      - {series: 'meridian_quota_used_ratio{subject="tenant:shop",quota="stored_bytes",instance="eu-1"}', values: '0.9 0.91+0x10'}
      - {series: 'meridian_quota_used_ratio{subject="tenant:lab",quota="mirrored_bytes",instance="us-1"}', values: '0.5+0x5 0.95+0x10'}
      - {series: 'meridian_quota_used_ratio{subject="tenant:lab",quota="connections",instance="us-1"}', values: '1+0x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: []}
      - {expr: *firing, eval_time: 6m, exp_samples: [{labels: '{alertname="MeridianQuotaNearlyUsedUp"}', value: 1}]}
      - {expr: *firing, eval_time: 11m, exp_samples: [{labels: '{alertname="MeridianQuotaNearlyUsedUp"}', value: 2}]}
