//! Checks tiered storage, from the catalog's summary and the gauges that the alerts use. A cluster that does not use
//! it gets no findings. No finding names a stream, because support bundles include them.

use std::collections::BTreeSet;

use meridian_sdk::v1::RegionBucket;
use meridian_terminal::human;
use meridian_types::{counted, listed};

use super::super::facts::{ClusterDiagnostics, NodeReport};
use super::super::finding::Verdict::{self, Problem, Warning};
use super::super::finding::{Check, Finding};

const MANUAL: &str = "docs/operate/tiered-storage.md";
const MAX_PENDING_MS: u64 = 3_600_000;
const MAX_UPLOAD_LAG_SECONDS: u64 = 900;

/// Each gauge that has a series per stream, with its highest normal value and the meaning of a higher one.
const STREAM_GAUGES: [(&str, u64, Verdict, &str); 4] = [
    ("meridian_tier_damaged_objects", 0, Problem, "objects are lost or damaged"),
    ("meridian_tier_erasure_overdue_seconds", 0, Problem, "erasure from the bucket is overdue"),
    ("meridian_tier_failing_streams", 0, Warning, "tiering fails"),
    ("meridian_tier_upload_lag_seconds", MAX_UPLOAD_LAG_SECONDS, Warning, "uploads are overdue"),
];

pub fn check_tiering(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let mut findings = Vec::new();
    for bucket in &facts.buckets.regions {
        let (region, has_bucket) = (&bucket.region, !bucket.store_id.is_empty());
        let mut faults = check_bucket(bucket, facts.buckets.now_ms);
        for node in facts.nodes_in_service(region) {
            let of_node = node.report().into_iter().flat_map(|report| check_node(report, has_bucket));
            faults.extend(of_node.map(|finding| finding.at_node(region, node.topology_entry.id)));
        }
        if has_bucket {
            let keys = if bucket.master_key_ids.is_empty() {
                "none".to_owned()
            } else {
                listed(&bucket.master_key_ids)
            };
            let message = format!(
                "the bucket holds {}; master keys in use: {keys}",
                human::format_bytes(bucket.object_bytes)
            );
            findings.push(Finding::new(Check::Tiering, Verdict::Ok, message).in_region(region));
        }
        findings.extend(faults.into_iter().map(|finding| finding.in_region(region)));
    }
    findings
}

fn fault(verdict: Verdict, message: impl Into<String>, advice: &str) -> Finding {
    Finding::new(Check::Tiering, verdict, message).with_advice(advice, MANUAL)
}

fn check_bucket(bucket: &RegionBucket, now_ms: u64) -> Vec<Finding> {
    let mut findings = Vec::new();
    if bucket.store_id.is_empty() && bucket.tiered_streams > 0 {
        let message = format!(
            "no bucket is in use, so the disks hold all events of {}",
            counted(bucket.tiered_streams, "tiered stream")
        );
        findings.push(fault(
            Warning,
            message,
            "Add [tiering] to node.toml on the region's nodes, or shorten its retention",
        ));
    }
    for (task, since_ms) in
        [("a key rotation", bucket.rotating_since_ms), ("a stream's erasure", bucket.erasing_since_ms)]
    {
        if since_ms.is_some_and(|since_ms| now_ms.saturating_sub(since_ms) > MAX_PENDING_MS) {
            let message = format!("{task} has been pending for over an hour");
            findings.push(fault(
                Warning,
                message,
                "Look for bucket errors in the logs of the region's nodes",
            ));
        }
    }
    if bucket.failing_fills > 0 {
        let message = format!("the last fill of {} failed", counted(bucket.failing_fills, "stream"));
        findings.push(fault(
            Warning,
            message,
            "`meridian stream list --json` shows the cause. Correct it, and fill again",
        ));
    }
    findings
}

fn check_node(report: &NodeReport, region_has_bucket: bool) -> Vec<Finding> {
    let (metrics, mut findings) = (&report.response.metrics, Vec::new());
    if region_has_bucket && report.settings.as_ref().is_some_and(|settings| settings.tiering.url.is_none()) {
        let message = "node.toml names no bucket, although the region uses one";
        findings.push(fault(
            Problem,
            message,
            "Copy [tiering] and the key file from another node of the region",
        ));
    } else if let Some(condition) = &report.response.condition
        && !condition.bucket_fault.is_empty()
    {
        let message = format!("the bucket is unusable: {}", condition.bucket_fault);
        findings.push(fault(
            Problem,
            message,
            "Correct the cause. Restart the node if you change node.toml or the key file",
        ));
    }
    for (gauge, limit, verdict, meaning) in STREAM_GAUGES {
        let series = gauge_values(metrics, gauge).filter(|(_, value)| *value > limit);
        let streams = series.map(|(stream, _)| stream).collect::<BTreeSet<_>>().len();
        if streams > 0 {
            let advice = format!("The metric {gauge} names the streams, and the node's log gives the cause");
            findings.push(fault(verdict, format!("{meaning} for {}", counted(streams, "stream")), &advice));
        }
    }
    findings
}

/// Returns the first label and the value of each series of an integer gauge in OpenMetrics text.
pub(super) fn gauge_values<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
    metrics.lines().filter_map(move |line| {
        let (labels, value) =
            line.strip_prefix(name).filter(|rest| rest.starts_with([' ', '{']))?.rsplit_once(' ')?;
        Some((labels.split(',').next()?, value.parse().ok()?))
    })
}
