//! Checks clock skew by comparing each node's clock with the median clock.

use std::time::Duration;

use meridian_terminal::human;

use super::super::facts::{ClockReading, ClusterDiagnostics, NodeDiagnostics};
use super::super::finding::{Check, Finding, verdict_from_thresholds};

/// Clock skew at which the check warns, because event timestamps and ages are wrong by the same amount.
const CLOCK_SKEW_WARNING_THRESHOLD: Duration = Duration::from_secs(1);
/// Clock skew at which the check reports a problem. A skew this large shifts the times at which certificates and API
/// keys become valid and expire.
const CLOCK_SKEW_PROBLEM_THRESHOLD: Duration = Duration::from_secs(60);

pub fn check_clocks(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let mut clocks: Vec<(&NodeDiagnostics, ClockReading)> =
        facts.nodes.iter().filter_map(|node| Some((node, node.report()?.clock_reading?))).collect();
    clocks.sort_by_key(|(node, clock)| (clock.node_clock_offset_ms, node.topology_entry.id));
    let Some((median_node, median_clock)) = clocks.get(clocks.len().saturating_sub(1) / 2).copied() else {
        return Vec::new();
    };
    let other_clocks =
        clocks.iter().filter(|(node, _)| node.topology_entry.id != median_node.topology_entry.id);
    other_clocks
        .map(|(node, clock)| compare_with_median_clock(facts, node, *clock, median_node, median_clock))
        .collect()
}

fn compare_with_median_clock(
    facts: &ClusterDiagnostics,
    node: &NodeDiagnostics,
    clock: ClockReading,
    median_node: &NodeDiagnostics,
    median_clock: ClockReading,
) -> Finding {
    let clock_offset_ms = clock.node_clock_offset_ms.saturating_sub(median_clock.node_clock_offset_ms);
    let uncertainty_ms = clock.uncertainty_ms.saturating_add(median_clock.uncertainty_ms);
    let skew = Duration::from_millis(clock_offset_ms.unsigned_abs());
    // Do not count skew that network delay could explain.
    let min_skew = skew.saturating_sub(Duration::from_millis(uncertainty_ms));
    let message = format!(
        "clock is {} {} node {} (uncertainty {})",
        human::format_duration(skew),
        if clock_offset_ms < 0 { "behind" } else { "ahead of" },
        facts.node_names.format_node(median_node.topology_entry.id),
        human::format_duration(Duration::from_millis(uncertainty_ms)),
    );
    Finding::new(
        Check::Clocks,
        verdict_from_thresholds(min_skew, CLOCK_SKEW_WARNING_THRESHOLD, CLOCK_SKEW_PROBLEM_THRESHOLD),
        message,
    )
    .at_node(&node.topology_entry.region, node.topology_entry.id)
    .with_measurement(min_skew.as_secs_f64(), CLOCK_SKEW_WARNING_THRESHOLD.as_secs_f64(), "seconds")
    .with_advice(
        "Synchronise the clocks of all machines with chrony or systemd-timesyncd",
        "docs/operate/monitoring.md#production-readiness",
    )
}
