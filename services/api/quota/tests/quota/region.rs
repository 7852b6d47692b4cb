//! Simulates a region's nodes sharing a rate limit. They report at different times, and reports are delayed or lost.

use std::time::Duration;

use meridian_quota::{
    NodeRateShare, QUOTA_DEBT_REPORT_INTERVAL, QUOTA_DEBT_REPORT_TTL, RateCounter, RateRefillClock,
};
use proptest::prelude::*;

const LIMIT_PER_SECOND: u64 = 1_000_000;
const SIMULATED_SECONDS: u64 = 40;
const STEP_MS: u64 = 5;

#[derive(Clone, Debug)]
struct Scenario {
    /// The time of each node's first report, in milliseconds.
    first_report_ms: Vec<u64>,
    /// Network delay of a report.
    report_delay_ms: u64,
    /// One in this many reports is lost.
    lose_one_report_in: u64,
    batch_size: u64,
}

fn scenario_strategy() -> impl Strategy<Value = Scenario> {
    let first_report_ms = prop::collection::vec((0..40u64).prop_map(|phase| phase * STEP_MS), 2..6);
    (first_report_ms, 0..60u64, 7..50u64, prop_oneof![100..2000u64, 2000..100_000u64]).prop_map(
        |(first_report_ms, report_delay_ms, lose_one_report_in, batch_size)| Scenario {
            first_report_ms,
            report_delay_ms,
            lose_one_report_in,
            batch_size,
        },
    )
}

struct SimulatedNode {
    rate: RateCounter,
    clock: RateRefillClock,
    /// Each peer's last reported debt (the quota units that it has consumed ahead of its rate), and when the report
    /// arrived.
    peer_reports: Vec<Option<(f64, Duration)>>,
    /// Units that the node's clients are ready to send.
    offered_units: f64,
}

#[derive(Debug)]
struct SimulationResult {
    /// Admitted units, by node and second.
    admitted_units: Vec<Vec<u64>>,
    throttled_batches: u64,
}

impl SimulationResult {
    /// Returns the units admitted by all nodes during `seconds`, as a fraction of the limit.
    fn utilisation(&self, seconds: std::ops::Range<usize>) -> f64 {
        let admitted_units: u64 = self.admitted_units.iter().flat_map(|node| &node[seconds.clone()]).sum();
        admitted_units as f64 / (LIMIT_PER_SECOND * seconds.len() as u64) as f64
    }
}

/// Runs a scenario. `offered_load(node, second)` returns the node's load as a multiple of the rate limit.
/// `is_dead(node, second)` returns whether the node is down.
fn simulate(
    scenario: &Scenario,
    offered_load: impl Fn(usize, u64) -> f64,
    is_dead: impl Fn(usize, u64) -> bool,
) -> SimulationResult {
    let node_count = scenario.first_report_ms.len();
    let clock = RateRefillClock::new(
        NodeRateShare::from_debts(LIMIT_PER_SECOND, 0.0, &[], node_count),
        Duration::ZERO,
    );
    let new_node = |_| SimulatedNode {
        rate: RateCounter::default(),
        clock,
        peer_reports: vec![None; node_count],
        offered_units: 0.0,
    };
    let mut nodes: Vec<SimulatedNode> = (0..node_count).map(new_node).collect();
    let mut simulation_result = SimulationResult {
        admitted_units: vec![vec![0; SIMULATED_SECONDS as usize]; node_count],
        throttled_batches: 0,
    };
    let (mut in_flight, mut reports_sent) = (Vec::<(u64, usize, usize, f64)>::new(), 0);
    for millis in (0..SIMULATED_SECONDS * 1000).step_by(STEP_MS as usize) {
        let (now, second) = (Duration::from_millis(millis), millis / 1000);
        for (_, from, to, debt) in in_flight.extract_if(.., |report| report.0 <= millis) {
            nodes[to].peer_reports[from] = Some((debt, now));
        }
        for (index, node) in nodes.iter_mut().enumerate().filter(|(index, _)| !is_dead(*index, second)) {
            if millis % QUOTA_DEBT_REPORT_INTERVAL.as_millis() as u64 == scenario.first_report_ms[index] {
                let debt = node.clock.units_not_yet_refilled(node.rate.snapshot(), now);
                let fresh_reports = node
                    .peer_reports
                    .iter()
                    .flatten()
                    .filter(|(_, received_at)| now - *received_at < QUOTA_DEBT_REPORT_TTL);
                let peer_debts: Vec<f64> = fresh_reports.map(|(debt, _)| *debt).collect();
                node.clock = node.clock.with_share(
                    NodeRateShare::from_debts(LIMIT_PER_SECOND, debt, &peer_debts, node_count),
                    now,
                );
                for to in (0..node_count).filter(|to| *to != index) {
                    reports_sent += 1;
                    if reports_sent % scenario.lose_one_report_in != 0 {
                        in_flight.push((millis + scenario.report_delay_ms, index, to, debt));
                    }
                }
            }
            node.offered_units += offered_load(index, second) * (LIMIT_PER_SECOND * STEP_MS) as f64 / 1000.0;
            while node.offered_units >= scenario.batch_size as f64 {
                node.offered_units -= scenario.batch_size as f64;
                if node.clock.check_rate(node.rate.snapshot(), now).is_some() {
                    simulation_result.throttled_batches += 1;
                    continue;
                }
                node.rate.consume(&node.clock, now, scenario.batch_size);
                simulation_result.admitted_units[index][second as usize] += scenario.batch_size;
            }
        }
    }
    simulation_result
}

fn no_node_is_dead(_: usize, _: u64) -> bool {
    false
}

/// Asserts that throughput is within 10% of the limit, over the whole run and over any ten seconds after the initial
/// burst.
fn assert_near_limit(simulation_result: &SimulationResult) -> Result<(), TestCaseError> {
    let total_seconds = SIMULATED_SECONDS as usize;
    for seconds in
        (4..=total_seconds - 10).map(|from| from..from + 10).chain(std::iter::once(0..total_seconds))
    {
        let utilisation = simulation_result.utilisation(seconds.clone());
        prop_assert!((0.9..=1.1).contains(&utilisation), "{utilisation} of the limit in seconds {seconds:?}");
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn single_loaded_node_gets_whole_limit(scenario in scenario_strategy()) {
        assert_near_limit(&simulate(&scenario, |node, _| if node == 0 { 10.0 } else { 0.0 }, no_node_is_dead))?;
    }

    #[test]
    fn saturated_nodes_get_equal_shares(scenario in scenario_strategy()) {
        let simulation_result = simulate(&scenario, |node, _| 2.0 + 4.0 * node as f64, no_node_is_dead);
        assert_near_limit(&simulation_result)?;
        let equal_share = (LIMIT_PER_SECOND * SIMULATED_SECONDS) as f64 / scenario.first_report_ms.len() as f64;
        for node in &simulation_result.admitted_units {
            prop_assert!(node.iter().sum::<u64>() as f64 > 0.85 * equal_share, "{simulation_result:?}");
        }
    }

    #[test]
    fn enforces_limit_when_load_moves(scenario in scenario_strategy(), dwell_seconds in 1..8u64) {
        let node_count = scenario.first_report_ms.len() as u64;
        assert_near_limit(&simulate(&scenario, |node, second| if second / dwell_seconds % node_count == node as u64 { 10.0 } else { 0.0 }, no_node_is_dead))?;
    }

    #[test]
    fn small_demand_is_met_and_unused_quota_is_redistributed(scenario in scenario_strategy()) {
        let simulation_result = simulate(&scenario, |node, _| if node == 0 { 10.0 } else { 0.08 }, no_node_is_dead);
        assert_near_limit(&simulation_result)?;
        let offered_units = 0.08 * (LIMIT_PER_SECOND * SIMULATED_SECONDS) as f64;
        prop_assert!(simulation_result.admitted_units[1].iter().sum::<u64>() as f64 > 0.95 * offered_units);
    }

    #[test]
    fn never_throttles_below_limit(scenario in scenario_strategy(), dwell_seconds in 3..8u64) {
        let node_count = scenario.first_report_ms.len() as u64;
        let moving_load_result = simulate(&scenario, |node, second| if second / dwell_seconds % node_count == node as u64 { 0.8 } else { 0.0 }, no_node_is_dead);
        let single_node_result = simulate(&scenario, |node, _| if node == 0 { 0.95 } else { 0.0 }, no_node_is_dead);
        let even_load_result = simulate(&scenario, |_, _| 0.9 / node_count as f64, no_node_is_dead);
        prop_assert_eq!((moving_load_result.throttled_batches, single_node_result.throttled_batches, even_load_result.throttled_batches), (0, 0, 0));
    }

    #[test]
    fn redistributes_share_of_dead_node(scenario in scenario_strategy()) {
        let simulation_result = simulate(&scenario, |_, _| 10.0, |node, second| node == 0 && second >= 20);
        for seconds in [4..20, 22..40] {
            let utilisation = simulation_result.utilisation(seconds);
            prop_assert!((0.9..=1.1).contains(&utilisation), "{utilisation}");
        }
    }
}
