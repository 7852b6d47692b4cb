//! Checks whether a node is close to its open file limit or could exceed the machine's memory.

use meridian_terminal::human;

use super::super::facts::{ClusterFacts, NodeFacts};
use super::super::finding::{Check, Finding, Verdict, threshold_verdict};

/// Share of the open file limit at which the check warns.
const OPEN_FILES_WARNING_PERCENT: u64 = 80;
const OPEN_FILES_PROBLEM_PERCENT: u64 = 95;
const MANUAL: &str = "docs/operate/sizing.md#memory-and-open-files";

pub fn check_open_files(facts: &ClusterFacts) -> Vec<Finding> {
    let check_node = |node: &NodeFacts| {
        let condition = node.condition()?;
        let (open, limit) = (condition.open_files?, condition.most_open_files?);
        let percent = open.saturating_mul(100) / limit.max(1);
        let message = format!("{} of {} allowed files are open", human::count(open), human::count(limit));
        let finding = Finding::new(
            Check::OpenFiles,
            threshold_verdict(percent, OPEN_FILES_WARNING_PERCENT, OPEN_FILES_PROBLEM_PERCENT),
            message,
        );
        let finding = finding.at_node(&node.info.region, node.info.id);
        let finding = finding.with_measurement(
            open as f64,
            limit as f64 * OPEN_FILES_WARNING_PERCENT as f64 / 100.0,
            "files",
        );
        Some(finding.with_advice("Increase LimitNOFILE= in the node's systemd unit", MANUAL))
    };
    facts.nodes.iter().filter_map(check_node).collect()
}

pub fn check_memory(facts: &ClusterFacts) -> Vec<Finding> {
    let check_node = |node: &NodeFacts| {
        let condition = node.condition()?;
        let (max_usage, available) = (condition.memory_bound_bytes?, condition.memory_bytes?);
        let verdict = if max_usage > available { Verdict::Warning } else { Verdict::Ok };
        let message = format!(
            "the configured limits allow the node to use up to {} of memory; {} is available",
            human::bytes(max_usage),
            human::bytes(available)
        );
        let finding = Finding::new(Check::Memory, verdict, message).at_node(&node.info.region, node.info.id);
        let finding = finding.with_measurement(max_usage as f64, available as f64, "bytes");
        Some(finding.with_advice(
            "Lower limits.connections and related limits, or the node may run out of memory under load",
            MANUAL,
        ))
    };
    facts.nodes.iter().filter_map(check_node).collect()
}
