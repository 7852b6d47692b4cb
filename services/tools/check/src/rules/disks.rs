//! Checks disk sync latency, free space, data integrity and overdue deletions.

use std::time::Duration;

use meridian_terminal::human;

use super::super::facts::{ClusterDiagnostics, NodeDiagnostics};
use super::super::finding::{Check, Finding, Verdict, verdict_from_thresholds};
use super::tiering::gauge_values;

/// The p99 fsync latency at which the check warns. It is low because every publish waits for an fsync.
const FSYNC_WARNING_LATENCY: Duration = Duration::from_millis(10);
const FSYNC_PROBLEM_LATENCY: Duration = Duration::from_millis(100);
/// Disk usage at which the check warns.
const DISK_USED_WARNING_PERCENT: u64 = 80;
const DISK_USED_PROBLEM_PERCENT: u64 = 95;
/// The check warns if a disk is estimated to be full within this time.
const TIME_TO_FULL_DISK_WARNING_THRESHOLD: Duration = Duration::from_secs(3 * 24 * 3600);
const TIME_TO_FULL_DISK_PROBLEM_THRESHOLD: Duration = Duration::from_secs(4 * 3600);
/// Time allowed for rewriting a file after `storage.dropped_leaves_within`, as in the alert.
const ERASURE_GRACE_PERIOD: Duration = Duration::from_secs(3600);
/// The check warns if events expire later than this, as the alert does.
const EXPIRY_DELAY_WARNING_THRESHOLD: Duration = Duration::from_secs(3600);

pub fn check_fsync_latency(facts: &ClusterDiagnostics) -> Vec<Finding> {
    facts.nodes.iter().filter_map(check_node_fsync_latency).collect()
}

fn check_node_fsync_latency(node: &NodeDiagnostics) -> Option<Finding> {
    let condition = node.process_and_machine_state()?;
    let new_finding = |verdict, message| {
        let finding = Finding::new(Check::DiskSync, verdict, message)
            .at_node(&node.topology_entry.region, node.topology_entry.id);
        finding.with_advice("Use a dedicated local SSD", "docs/operate/configuration.md#recommended-settings")
    };
    let Some(syncs) = &condition.disk_syncs else {
        return Some(new_finding(Verdict::Warning, "disk sync latency could not be measured".to_owned()));
    };
    let [median, p99] = [syncs.median_us, syncs.p99_us].map(Duration::from_micros);
    let message = format!(
        "disk sync latency is {} at the median and {} at p99; p99 should be below {}",
        human::format_duration(median),
        human::format_duration(p99),
        human::format_duration(FSYNC_WARNING_LATENCY),
    );
    let finding =
        new_finding(verdict_from_thresholds(p99, FSYNC_WARNING_LATENCY, FSYNC_PROBLEM_LATENCY), message);
    Some(finding.with_measurement(p99.as_secs_f64(), FSYNC_WARNING_LATENCY.as_secs_f64(), "seconds"))
}

pub fn check_disk_space(facts: &ClusterDiagnostics) -> Vec<Finding> {
    facts.nodes.iter().filter_map(check_node_disk_space).collect()
}

fn check_node_disk_space(node: &NodeDiagnostics) -> Option<Finding> {
    let disk_usage = node.report()?.response.usage.as_ref().filter(|disk_usage| disk_usage.disk_bytes > 0)?;
    let used_percent = 100 - disk_usage.disk_free_bytes.saturating_mul(100) / disk_usage.disk_bytes;
    let time_to_full = disk_usage.full_in_ms.map(Duration::from_millis);
    let forecast_verdict = match time_to_full {
        Some(remaining) if remaining < TIME_TO_FULL_DISK_PROBLEM_THRESHOLD => Verdict::Problem,
        Some(remaining) if remaining < TIME_TO_FULL_DISK_WARNING_THRESHOLD => Verdict::Warning,
        _ => Verdict::Ok,
    };
    let mut message =
        format!("disk is {used_percent}% full (capacity {})", human::format_bytes(disk_usage.disk_bytes));
    if let Some(remaining) = time_to_full {
        message +=
            &format!("; at the current rate it will be full in {}", human::format_approx_duration(remaining));
    }
    let finding = Finding::new(
        Check::DiskSpace,
        verdict_from_thresholds(used_percent, DISK_USED_WARNING_PERCENT, DISK_USED_PROBLEM_PERCENT)
            .max(forecast_verdict),
        message,
    );
    let finding = finding.at_node(&node.topology_entry.region, node.topology_entry.id).with_measurement(
        used_percent as f64,
        DISK_USED_WARNING_PERCENT as f64,
        "percent",
    );
    Some(finding.with_advice(
        "Enlarge the disk; stored data is not affected",
        "docs/operate/failures.md#a-disk-is-full",
    ))
}

pub fn check_data_integrity(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let check_node = |node: &NodeDiagnostics| {
        let condition = node.process_and_machine_state()?;
        let damaged_frame_count = condition.quarantined_frames;
        let mut advice = (
            "Start any nodes that are down; they may have intact replicas. If a shard still has no leader, run \
             `meridian shard restore REGION --dry-run`",
            "docs/operate/failures.md#data-is-damaged",
        );
        let format_age = |age_ms| human::format_approx_duration(Duration::from_millis(age_ms));
        let (verdict, message) = match damaged_frame_count {
            0 if condition.damaged_files > 0 => {
                let files = human::format_count_with_noun(condition.damaged_files, "volume file");
                (Verdict::Warning, format!("{files} damaged and not yet replaced"))
            }
            0 => match &condition.scrub {
                Some(scrub) if scrub.age_ms / 2 > scrub.interval_ms => {
                    advice = ("Raise storage.scrub_bytes_per_second", "docs/operate/disks.md#settings");
                    (Verdict::Warning, format!("no full scrub for {}", format_age(scrub.age_ms)))
                }
                Some(scrub) if scrub.completed => (
                    Verdict::Ok,
                    format!("no known damage to stored data; scrubbed {} ago", format_age(scrub.age_ms)),
                ),
                _ => (Verdict::Ok, "no known damage to stored data".to_owned()),
            },
            _ => (
                Verdict::Problem,
                format!(
                    "{} damaged and not yet repaired",
                    human::format_count_with_noun(damaged_frame_count, "frame")
                ),
            ),
        };
        let finding = Finding::new(Check::Data, verdict, message)
            .at_node(&node.topology_entry.region, node.topology_entry.id);
        let finding = finding.with_measurement(damaged_frame_count as f64, 1.0, "frames");
        Some(finding.with_advice(advice.0, advice.1))
    };
    facts.nodes.iter().filter_map(check_node).collect()
}

/// Warns about nodes whose files still hold deleted events after `storage.dropped_leaves_within`.
pub fn check_erasure(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let check_node = |node: &NodeDiagnostics| {
        let delay = erasure_delay(&node.report()?.response.metrics)?;
        let message = format!(
            "deleted events are still on disk {} after storage.dropped_leaves_within",
            human::format_approx_duration(delay)
        );
        let finding = Finding::new(Check::Data, Verdict::Warning, message)
            .at_node(&node.topology_entry.region, node.topology_entry.id);
        Some(finding.with_advice(
            "Look for a shard without a majority, damaged data, a full disk or a wrong clock",
            "docs/operate/runbook.md#meridiandiskerasureoverdue",
        ))
    };
    facts.nodes.iter().filter_map(check_node).collect()
}

/// Returns how late a node is in removing deleted data, if that exceeds the grace period.
fn erasure_delay(metrics: &str) -> Option<Duration> {
    let (_, age) = gauge_values(metrics, "meridian_volume_dead_age_seconds").next()?;
    let (_, limit) = gauge_values(metrics, "meridian_volume_dead_age_limit_seconds").next()?;
    let delay = Duration::from_secs(age.saturating_sub(limit));
    (delay > ERASURE_GRACE_PERIOD).then_some(delay)
}

/// Warns about nodes on which a clock error or a long downtime delays the expiry of events.
pub fn check_expiry(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let check_node = |node: &NodeDiagnostics| {
        let finding = late_expiry_finding(&node.report()?.response.metrics)?;
        Some(finding.at_node(&node.topology_entry.region, node.topology_entry.id))
    };
    facts.nodes.iter().filter_map(check_node).collect()
}

/// Returns a warning that names the larger cause of a node's expiry delay, if the delay exceeds the threshold.
fn late_expiry_finding(metrics: &str) -> Option<Finding> {
    let (_, ahead_seconds) = gauge_values(metrics, "meridian_retention_events_ahead_seconds").next()?;
    let (_, lag_seconds) = gauge_values(metrics, "meridian_retention_clock_lag_seconds").next()?;
    let delay = Duration::from_secs(ahead_seconds.saturating_add(lag_seconds));
    if delay <= EXPIRY_DELAY_WARNING_THRESHOLD {
        return None;
    }
    let (cause, advice) = if ahead_seconds > lag_seconds {
        (
            "their receive times are ahead of the node's clock",
            "Correct any wrong clock. To delete the events on time, run `meridian stream trim` with a cursor",
        )
    } else {
        (
            "retention is behind the node's clock",
            "Correct the clock if it is wrong. After a clock jump or a long downtime, retention catches up \
             within a day",
        )
    };
    let message = format!("events expire {} late, because {cause}", human::format_approx_duration(delay));
    let finding = Finding::new(Check::Data, Verdict::Warning, message);
    Some(finding.with_advice(advice, "docs/operate/runbook.md#meridianexpirydelayed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn erasure_is_overdue_an_hour_after_the_limit() {
        let delay_at = |age: u64| {
            erasure_delay(&format!(
                "meridian_volume_dead_age_seconds {age}\nmeridian_volume_dead_age_limit_seconds 60\n"
            ))
        };
        assert_eq!([0, 3660, 3661].map(delay_at), [None, None, Some(Duration::from_secs(3601))]);
        assert_eq!(erasure_delay(""), None, "an older node has no such gauges");
    }

    #[test]
    fn expiry_delay_of_over_an_hour_is_reported_with_its_larger_cause() {
        let message_at = |(ahead, lag): (u64, u64)| {
            let metrics = format!(
                "meridian_retention_events_ahead_seconds {ahead}\nmeridian_retention_clock_lag_seconds {lag}\n"
            );
            late_expiry_finding(&metrics).map(|finding| finding.description)
        };
        assert_eq!([(0, 10), (600, 10), (3590, 10)].map(message_at), [None, None, None]);
        assert_eq!(
            message_at((3591, 10)).unwrap(),
            "events expire 60 min late, because their receive times are ahead of the node's clock"
        );
        assert_eq!(
            message_at((0, 3 * 86_400)).unwrap(),
            "events expire 3 d late, because retention is behind the node's clock"
        );
        assert_eq!(late_expiry_finding(""), None, "an older node has no such gauges");
    }
}
