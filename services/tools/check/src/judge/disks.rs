//! Checks disk sync latency, free space and data integrity.

use std::time::Duration;

use meridian_terminal::human;

use super::super::facts::{Facts, NodeFacts};
use super::super::finding::{Check, Finding, Verdict, above};

/// The p99 sync latency at which the check warns. Every publish waits for a sync.
const SYNC: Duration = Duration::from_millis(10);
const SLOW_SYNC: Duration = Duration::from_millis(100);
/// Disk usage at which the check warns.
const USED: u64 = 80;
const FULL: u64 = 95;
/// The check warns if a disk is estimated to be full within this time.
const SOON: Duration = Duration::from_secs(3 * 24 * 3600);
const AT_ONCE: Duration = Duration::from_secs(4 * 3600);

pub fn judge_syncs(facts: &Facts) -> Vec<Finding> {
    facts.nodes.iter().filter_map(syncs).collect()
}

fn syncs(node: &NodeFacts) -> Option<Finding> {
    let condition = node.condition()?;
    let finding = |verdict, found| {
        let finding = Finding::new(Check::DiskSync, verdict, found).at(&node.row.region, node.row.id);
        finding.advise("Use a dedicated local SSD", "docs/operate/configuration.md#recommended-settings")
    };
    let Some(syncs) = &condition.disk_syncs else {
        return Some(finding(Verdict::Warning, "disk sync latency could not be measured".to_owned()));
    };
    let [median, slow] = [syncs.median_us, syncs.p99_us].map(Duration::from_micros);
    let found = format!(
        "disk sync latency is {} at the median and {} at p99; p99 should be below {}",
        human::time(median),
        human::time(slow),
        human::time(SYNC),
    );
    let finding = finding(above(slow, SYNC, SLOW_SYNC), found);
    Some(finding.measured(slow.as_secs_f64(), SYNC.as_secs_f64(), "seconds"))
}

pub fn judge_space(facts: &Facts) -> Vec<Finding> {
    facts.nodes.iter().filter_map(space).collect()
}

fn space(node: &NodeFacts) -> Option<Finding> {
    let usage = node.told()?.answer.usage.as_ref().filter(|usage| usage.disk_bytes > 0)?;
    let used = 100 - usage.disk_free_bytes.saturating_mul(100) / usage.disk_bytes;
    let full_in = usage.full_in_ms.map(Duration::from_millis);
    let soon = match full_in {
        Some(left) if left < AT_ONCE => Verdict::Problem,
        Some(left) if left < SOON => Verdict::Warning,
        _ => Verdict::Ok,
    };
    let mut found = format!("disk is {used}% full (capacity {})", human::bytes(usage.disk_bytes));
    if let Some(left) = full_in {
        found += &format!("; at the current rate it will be full in {}", human::about(left));
    }
    let finding = Finding::new(Check::DiskSpace, above(used, USED, FULL).max(soon), found);
    let finding = finding.at(&node.row.region, node.row.id).measured(used as f64, USED as f64, "percent");
    Some(
        finding.advise(
            "Enlarge the disk; stored data is not affected",
            "docs/operate/failures.md#a-disk-is-full",
        ),
    )
}

pub fn judge_data(facts: &Facts) -> Vec<Finding> {
    let judge = |node: &NodeFacts| {
        let damaged = node.condition()?.quarantined_frames;
        let (verdict, found) = match damaged {
            0 => (Verdict::Ok, "no known damage to stored data".to_owned()),
            _ => (
                Verdict::Problem,
                format!("{} damaged and not yet repaired", human::counted(damaged, "frame")),
            ),
        };
        let finding = Finding::new(Check::Data, verdict, found).at(&node.row.region, node.row.id);
        let finding = finding.measured(damaged as f64, 1.0, "frames");
        Some(finding.advise(
            "Start any nodes that are down; they may have intact replicas",
            "docs/operate/failures.md#data-is-damaged",
        ))
    };
    facts.nodes.iter().filter_map(judge).collect()
}
