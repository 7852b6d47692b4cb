//! Checks whether a node is close to its open file limit or could exceed the machine's memory.

use meridian_terminal::human;

use super::super::facts::{ClusterDiagnostics, NodeDiagnostics};
use super::super::finding::{Check, Finding, Verdict, verdict_from_thresholds};

/// Share of the open file limit at which the check warns.
const OPEN_FILES_WARNING_PERCENT: u64 = 80;
const OPEN_FILES_PROBLEM_PERCENT: u64 = 95;
const SIZING_MANUAL_LINK: &str = "docs/operate/sizing.md#memory-and-open-files";

pub fn check_open_files(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let check_node = |node: &NodeDiagnostics| {
        let runtime_status = node.process_and_machine_state()?;
        let (open_files, open_file_limit) = (runtime_status.open_files?, runtime_status.most_open_files?);
        let used_percent = open_files.saturating_mul(100) / open_file_limit.max(1);
        let message = format!(
            "{} files are open; the limit is {}",
            human::format_count(open_files),
            human::format_count(open_file_limit)
        );
        let finding = Finding::new(
            Check::OpenFiles,
            verdict_from_thresholds(used_percent, OPEN_FILES_WARNING_PERCENT, OPEN_FILES_PROBLEM_PERCENT),
            message,
        );
        let finding = finding.at_node(&node.topology_entry.region, node.topology_entry.id);
        let finding = finding.with_measurement(
            open_files as f64,
            open_file_limit as f64 * OPEN_FILES_WARNING_PERCENT as f64 / 100.0,
            "files",
        );
        Some(finding.with_advice("Increase LimitNOFILE= in the node's systemd unit", SIZING_MANUAL_LINK))
    };
    facts.nodes.iter().filter_map(check_node).collect()
}

pub fn check_memory(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let check_node = |node: &NodeDiagnostics| {
        let runtime_status = node.process_and_machine_state()?;
        let (max_usage_bytes, available_bytes) =
            (runtime_status.memory_bound_bytes?, runtime_status.memory_bytes?);
        let verdict = if max_usage_bytes > available_bytes { Verdict::Warning } else { Verdict::Ok };
        let message = format!(
            "with its configured limits, the node may use up to {} of memory; {} is available",
            human::format_bytes(max_usage_bytes),
            human::format_bytes(available_bytes)
        );
        let finding = Finding::new(Check::Memory, verdict, message)
            .at_node(&node.topology_entry.region, node.topology_entry.id);
        let finding = finding.with_measurement(max_usage_bytes as f64, available_bytes as f64, "bytes");
        Some(finding.with_advice(
            "Lower limits.connections and related limits. Otherwise the node may run out of memory under load",
            SIZING_MANUAL_LINK,
        ))
    };
    facts.nodes.iter().filter_map(check_node).collect()
}
