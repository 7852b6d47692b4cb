//! Measures how scrubbing affects ack latency. One node takes turns with and without it, and restarts before each turn.

use std::time::Instant;

use super::{BenchMeasurement, WorkloadScale, start_cluster};
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::measure::BenchRunner;
use crate::plan::{BenchTimings, PublishLoad, TargetBound, VALUE_BYTES};
use crate::text::{format_mib, format_quantiles};

const STREAM: &str = "scrubbed";
const STORED_GIB: f64 = 0.25;
const PUBLISHED_EVENTS_PER_SEC: u64 = 2_000;
/// Whether each turn scrubs. In this order, a steady drift of the disk's speed affects both sides equally.
const TURNS: [bool; 8] = [false, true, true, false, true, false, false, true];
pub const SCRUBBED_BYTES_METRIC: &str = "meridian_scrubbed_bytes_total";

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    // The turns replace the storage settings, so the node starts with the unscaled ones.
    let mut cluster = Cluster::Meridian(start_cluster(bench, WorkloadScale(1.0)).await?);
    cluster.create_stream(STREAM).await?;
    let events = (scale.scale_gib_to_bytes(STORED_GIB) / VALUE_BYTES as u64).max(1);
    bench.fill_stream(&cluster, STREAM, events).await?;
    bench.wait_until_idle(&cluster).await?;
    let load = PublishLoad { reader_count: 0, ..PublishLoad::at_fixed_rate(PUBLISHED_EVENTS_PER_SEC) };
    let timings = BenchTimings {
        warm_up_period: scale.scaled_duration(2.0),
        measured_period: scale.scaled_duration(6.0),
        ..bench.timings
    };
    let (mut baseline, mut scrubbing, mut lowest_rate) = (Latencies::new(), Latencies::new(), f64::INFINITY);
    for scrubs in TURNS {
        let setting = if scrubs { "scrub_every = '1s'" } else { "scrub_bytes_per_second = '0B'" };
        let node = cluster.as_meridian()?.first_node();
        node.restart_with_settings(bench.binaries.meridian_path(), &format!("\n[storage]\n{setting}\n"))
            .await?;
        // Waits until the node accepts publishes again.
        bench.fill_stream(&cluster, STREAM, 1).await?;
        let before = cluster.as_meridian()?.metric_sum(SCRUBBED_BYTES_METRIC).await?;
        let started = Instant::now();
        let published = bench.send_load(&cluster, STREAM, load, timings).await?;
        let bytes = cluster.as_meridian()?.metric_sum(SCRUBBED_BYTES_METRIC).await? - before;
        if scrubs != (bytes > 0.0) {
            return Err(BenchError::other(format!("the scrub read {bytes} bytes in a turn with {setting}")));
        }
        if scrubs {
            lowest_rate = lowest_rate.min(bytes / started.elapsed().as_secs_f64());
            scrubbing.merge(&published.ack_latency);
        } else {
            baseline.merge(&published.ack_latency);
        }
    }
    cluster.shutdown().await?;

    let quantiles = baseline.quantiles().zip(scrubbing.quantiles());
    let (baseline, scrubbing) = quantiles.ok_or_else(|| BenchError::other("nothing was acknowledged"))?;
    Ok(vec![BenchMeasurement {
        label: format!(
            "p99 of an acknowledgement while scrubbing at least {} MiB/s",
            format_mib(lowest_rate)
        ),
        measured_text: format!("{} ms", format_quantiles(&scrubbing)),
        baseline_text: format!("{} ms", format_quantiles(&baseline)),
        value_checked_against_target: scrubbing.p99_micros as f64 / baseline.p99_micros.max(1) as f64,
        target_bound: Some(TargetBound::AtMost(1.1)),
    }])
}
