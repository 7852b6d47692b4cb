//! Checks clock skew by comparing each node's clock with the median clock.

use std::time::Duration;

use meridian_terminal::human;

use super::super::facts::{ClockReading, Facts, NodeFacts};
use super::super::finding::{Check, Finding, above};

/// Skew at which the check warns. Event timestamps and ages are wrong by this much.
const APART: Duration = Duration::from_secs(1);
/// Skew that also affects when certificates and API keys become valid and expire.
const FAR_APART: Duration = Duration::from_secs(60);

pub fn judge(facts: &Facts) -> Vec<Finding> {
    let mut clocks: Vec<(&NodeFacts, ClockReading)> =
        facts.nodes.iter().filter_map(|node| Some((node, node.told()?.clock?))).collect();
    clocks.sort_by_key(|(node, clock)| (clock.ahead_ms, node.row.id));
    let Some((middle, standard)) = clocks.get(clocks.len().saturating_sub(1) / 2).copied() else {
        return Vec::new();
    };
    let others = clocks.iter().filter(|(node, _)| node.row.id != middle.row.id);
    others.map(|(node, clock)| compare(facts, node, *clock, middle, standard)).collect()
}

fn compare(
    facts: &Facts,
    node: &NodeFacts,
    clock: ClockReading,
    middle: &NodeFacts,
    standard: ClockReading,
) -> Finding {
    let ahead = clock.ahead_ms.saturating_sub(standard.ahead_ms);
    let unsure = clock.unsure_ms.saturating_add(standard.unsure_ms);
    let apart = Duration::from_millis(ahead.unsigned_abs());
    // Do not count skew that network delay could explain.
    let at_least = apart.saturating_sub(Duration::from_millis(unsure));
    let found = format!(
        "clock is {} {} node {} (uncertainty {})",
        human::time(apart),
        if ahead < 0 { "behind" } else { "ahead of" },
        facts.names.both(middle.row.id),
        human::time(Duration::from_millis(unsure)),
    );
    Finding::new(Check::Clocks, above(at_least, APART, FAR_APART), found)
        .at(&node.row.region, node.row.id)
        .measured(at_least.as_secs_f64(), APART.as_secs_f64(), "seconds")
        .advise(
            "Synchronise the clocks of all machines with chrony or systemd-timesyncd",
            "docs/operate/monitoring.md#production-readiness",
        )
}
