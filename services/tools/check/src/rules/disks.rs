//! Checks disk sync latency, free space and data integrity.

use std::time::Duration;

use meridian_terminal::human;

use super::super::facts::{ClusterFacts, NodeFacts};
use super::super::finding::{Check, Finding, Verdict, threshold_verdict};

/// The p99 fsync latency at which the check warns. It is low because every publish waits for an fsync.
const SYNC_WARNING: Duration = Duration::from_millis(10);
const SYNC_PROBLEM: Duration = Duration::from_millis(100);
/// Disk usage at which the check warns.
const USED_WARNING_PERCENT: u64 = 80;
const USED_PROBLEM_PERCENT: u64 = 95;
/// The check warns if a disk is estimated to be full within this time.
const TIME_TO_FULL_WARNING: Duration = Duration::from_secs(3 * 24 * 3600);
const TIME_TO_FULL_PROBLEM: Duration = Duration::from_secs(4 * 3600);

pub fn check_sync_latency(facts: &ClusterFacts) -> Vec<Finding> {
    facts.nodes.iter().filter_map(node_sync_latency).collect()
}

fn node_sync_latency(node: &NodeFacts) -> Option<Finding> {
    let condition = node.condition()?;
    let finding = |verdict, message| {
        let finding =
            Finding::new(Check::DiskSync, verdict, message).at_node(&node.info.region, node.info.id);
        finding.with_advice("Use a dedicated local SSD", "docs/operate/configuration.md#recommended-settings")
    };
    let Some(syncs) = &condition.disk_syncs else {
        return Some(finding(Verdict::Warning, "disk sync latency could not be measured".to_owned()));
    };
    let [median, p99] = [syncs.median_us, syncs.p99_us].map(Duration::from_micros);
    let message = format!(
        "disk sync latency is {} at the median and {} at p99; p99 should be below {}",
        human::time(median),
        human::time(p99),
        human::time(SYNC_WARNING),
    );
    let finding = finding(threshold_verdict(p99, SYNC_WARNING, SYNC_PROBLEM), message);
    Some(finding.with_measurement(p99.as_secs_f64(), SYNC_WARNING.as_secs_f64(), "seconds"))
}

pub fn check_space(facts: &ClusterFacts) -> Vec<Finding> {
    facts.nodes.iter().filter_map(node_space).collect()
}

fn node_space(node: &NodeFacts) -> Option<Finding> {
    let usage = node.report()?.response.usage.as_ref().filter(|usage| usage.disk_bytes > 0)?;
    let used_percent = 100 - usage.disk_free_bytes.saturating_mul(100) / usage.disk_bytes;
    let full_in = usage.full_in_ms.map(Duration::from_millis);
    let forecast_verdict = match full_in {
        Some(remaining) if remaining < TIME_TO_FULL_PROBLEM => Verdict::Problem,
        Some(remaining) if remaining < TIME_TO_FULL_WARNING => Verdict::Warning,
        _ => Verdict::Ok,
    };
    let mut message = format!("disk is {used_percent}% full (capacity {})", human::bytes(usage.disk_bytes));
    if let Some(remaining) = full_in {
        message += &format!("; at the current rate it will be full in {}", human::approx_time(remaining));
    }
    let finding = Finding::new(
        Check::DiskSpace,
        threshold_verdict(used_percent, USED_WARNING_PERCENT, USED_PROBLEM_PERCENT).max(forecast_verdict),
        message,
    );
    let finding = finding.at_node(&node.info.region, node.info.id).with_measurement(
        used_percent as f64,
        USED_WARNING_PERCENT as f64,
        "percent",
    );
    Some(finding.with_advice(
        "Enlarge the disk; stored data is not affected",
        "docs/operate/failures.md#a-disk-is-full",
    ))
}

pub fn check_data(facts: &ClusterFacts) -> Vec<Finding> {
    let check_node = |node: &NodeFacts| {
        let damaged = node.condition()?.quarantined_frames;
        let (verdict, message) = match damaged {
            0 => (Verdict::Ok, "no known damage to stored data".to_owned()),
            _ => (
                Verdict::Problem,
                format!("{} damaged and not yet repaired", human::pluralise(damaged, "frame")),
            ),
        };
        let finding = Finding::new(Check::Data, verdict, message).at_node(&node.info.region, node.info.id);
        let finding = finding.with_measurement(damaged as f64, 1.0, "frames");
        Some(finding.with_advice(
            "Start any nodes that are down; they may have intact replicas",
            "docs/operate/failures.md#data-is-damaged",
        ))
    };
    facts.nodes.iter().filter_map(check_node).collect()
}
