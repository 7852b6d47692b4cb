# Checks the alerts whose tests span a day. promtool evaluates every rule at every step, so these tests take steps of an hour.
rule_files: [alerts.yml]
evaluation_interval: 1h
tests:
  - name: MeridianEventsMissed stops firing after a day, although the gap is still listed
    interval: 1h
    input_series:
      - {series: 'meridian_gap_events{region="eu",job="meridian",instance="eu-1"}', values: '0 500+0x25'}
      - {series: 'meridian_gap_events{region="us",job="meridian",instance="us-1"}', values: '0+0x26'}
    promql_expr_test:
      - expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 24h
        exp_samples: [{labels: '{alertname="MeridianEventsMissed"}', value: 1}]
      - {expr: *firing, eval_time: 25h, exp_samples: []}
