//! The node, the bulk load and the memory comparison that these benchmarks share.

use std::time::Instant;

use meridian_sdk::{Event, PublisherOptions};

use crate::error::BenchError;
use crate::figures::BenchMeasurement;
use crate::measure::BenchRunner;
use crate::meridian::MeridianCluster;
use crate::plan::TargetBound;
use crate::scale::start_cluster;
use crate::text::format_mib;
use crate::usage::peak_resident_bytes;

pub const STREAM: &str = "measured";
/// Value size of the loads with millions of events.
pub const SMALL_VALUE_BYTES: usize = 100;
pub const MAX_ADDED_MEMORY: TargetBound = TargetBound::AtMost(100.0);
const EVENTS_PER_CLOCK_CHECK: u64 = 10_000;

/// Starts one node that has an empty [`STREAM`].
pub async fn start_node(bench: &BenchRunner<'_>) -> Result<MeridianCluster, BenchError> {
    let cluster = Box::pin(start_cluster(bench, &["us"])).await?;
    cluster.create_stream(STREAM).await?;
    Ok(cluster)
}

/// Publishes `count` events at full speed, or fewer if `stop_at` passes. Checks that each is stored once, and returns
/// their number.
pub async fn publish_events(
    cluster: &MeridianCluster,
    count: u64,
    stop_at: Option<Instant>,
    event_at: impl Fn(u64) -> Event,
) -> Result<u64, BenchError> {
    let stored_before = cluster.stored_event_count(0, STREAM).await?;
    let publisher = cluster.regions()[0].client.publisher(STREAM, PublisherOptions::default()).await?;
    let mut sent = 0_u64;
    while sent < count {
        // `flush` reports a failed event.
        drop(publisher.send(event_at(sent)).await?);
        sent += 1;
        if sent.is_multiple_of(EVENTS_PER_CLOCK_CHECK) && stop_at.is_some_and(|time| Instant::now() > time) {
            break;
        }
    }
    publisher.flush().await?;
    cluster.verify_event_count(STREAM, stored_before + sent).await?;
    Ok(sent)
}

/// Returns the time at which `fraction` of the time until `deadline` has passed.
pub fn part_way_to(deadline: Instant, fraction: f64) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now).mul_f64(fraction)
}

pub fn peak_memory_bytes(cluster: &MeridianCluster) -> Result<f64, BenchError> {
    Ok(peak_resident_bytes(cluster.node_processes()[0].pid)? as f64)
}

/// Compares two peaks of memory. The checked value is their difference in MiB.
pub fn added_memory(
    label: String,
    bytes: f64,
    baseline_bytes: f64,
    target_bound: Option<TargetBound>,
) -> BenchMeasurement {
    BenchMeasurement {
        label,
        measured_text: format!("{} MiB", format_mib(bytes)),
        baseline_text: format!("{} MiB", format_mib(baseline_bytes)),
        value_checked_against_target: (bytes - baseline_bytes) / f64::from(1 << 20),
        target_bound,
    }
}
