//! Checks whether a node is close to its open file limit or could exceed the machine's memory.

use meridian_terminal::human;

use super::super::facts::{Facts, NodeFacts};
use super::super::finding::{Check, Finding, Verdict, above};

/// Share of the open file limit at which the check warns.
const OPEN: u64 = 80;
const TOO_MANY_OPEN: u64 = 95;
const MANUAL: &str = "docs/operate/sizing.md#memory-and-open-files";

pub fn judge_files(facts: &Facts) -> Vec<Finding> {
    let judge = |node: &NodeFacts| {
        let condition = node.condition()?;
        let (open, most) = (condition.open_files?, condition.most_open_files?);
        let percent = open.saturating_mul(100) / most.max(1);
        let found = format!("{} of {} allowed files are open", human::count(open), human::count(most));
        let finding = Finding::new(Check::OpenFiles, above(percent, OPEN, TOO_MANY_OPEN), found);
        let finding = finding.at(&node.row.region, node.row.id);
        let finding = finding.measured(open as f64, most as f64 * OPEN as f64 / 100.0, "files");
        Some(finding.advise("Increase LimitNOFILE= in the node's systemd unit", MANUAL))
    };
    facts.nodes.iter().filter_map(judge).collect()
}

pub fn judge_memory(facts: &Facts) -> Vec<Finding> {
    let judge = |node: &NodeFacts| {
        let condition = node.condition()?;
        let (bound, there) = (condition.memory_bound_bytes?, condition.memory_bytes?);
        let verdict = if bound > there { Verdict::Warning } else { Verdict::Ok };
        let found = format!(
            "the configured limits allow the node to use up to {} of memory; {} is available",
            human::bytes(bound),
            human::bytes(there)
        );
        let finding = Finding::new(Check::Memory, verdict, found).at(&node.row.region, node.row.id);
        let finding = finding.measured(bound as f64, there as f64, "bytes");
        Some(finding.advise(
            "Lower limits.connections and related limits, or the node may run out of memory under load",
            MANUAL,
        ))
    };
    facts.nodes.iter().filter_map(judge).collect()
}
