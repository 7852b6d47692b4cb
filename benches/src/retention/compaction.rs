//! Measures how compaction affects ack latency. The same load runs just before a stream is deleted, and again while the
//! files that held the stream are compacted.

use std::time::Instant;

use tokio::time::sleep;

use super::{BenchMeasurement, WorkloadScale, start_cluster};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::ack_tracker::PublishStats;
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::meridian::MeridianCluster;
use crate::plan::{PublishLoad, TargetBound, VALUE_BYTES};
use crate::text::format_quantiles;

pub const RETAINED_STREAM: &str = "kept";
const DELETED_STREAM: &str = "deleted";
const FIXED_RATE_STREAM: &str = "paced";
/// The amount of data, in GiB, written to each of two streams: the one that is retained and the one that is deleted.
const GIB_PER_STREAM: f64 = 4.0;
/// Number of times that each of the two streams is written to. The writes alternate, so that every volume file holds
/// data of both streams.
const INTERLEAVED_WRITES_PER_STREAM: u64 = 256;
const PUBLISHED_EVENTS_PER_SEC: u64 = 2_000;
const DEAD_BYTES_METRIC: &str = "meridian_volume_dead_bytes";
/// Compaction counts as finished when fewer dead bytes than this remain. The value is about the size of one volume
/// file.
const MAX_DEAD_BYTES_AFTER_COMPACTION: f64 = 64e6;
pub const COMPACTED_FILES_METRIC: &str = "meridian_settled_files_total";

/// Creates the retained and the deleted stream, and writes these GiB to them, so that they share every volume file.
pub async fn fill_interleaved_streams(
    bench: &BenchRunner<'_>,
    cluster: &Cluster,
    scale: WorkloadScale,
    [retained_gib, deleted_gib]: [f64; 2],
) -> Result<(), BenchError> {
    let streams = [(RETAINED_STREAM, retained_gib), (DELETED_STREAM, deleted_gib)];
    for (stream, _) in streams {
        cluster.create_stream(stream).await?;
    }
    let fill_count = scale.scale_count(INTERLEAVED_WRITES_PER_STREAM);
    for _ in 0..fill_count {
        for (stream, gib) in streams {
            let events = scale.scale_gib_to_bytes(gib) / VALUE_BYTES as u64;
            bench.fill_stream(cluster, stream, (events / fill_count).max(1)).await?;
        }
    }
    Ok(())
}

/// Deletes one of the interleaved streams, and waits until the node has compacted a volume file.
pub async fn start_reclaiming(cluster: &MeridianCluster, scale: WorkloadScale) -> Result<(), BenchError> {
    let files_before = cluster.metric_sum(COMPACTED_FILES_METRIC).await?;
    cluster.regions()[0].client.admin().delete_stream(DELETED_STREAM).await?;
    let started = Instant::now();
    while cluster.metric_sum(COMPACTED_FILES_METRIC).await? <= files_before {
        if started.elapsed() > DEFAULT_STEP_TIMEOUT {
            return Err(BenchError::other("a deleted stream's files are not settled"));
        }
        sleep(scale.scaled_duration(1.0) / 10).await;
    }
    Ok(())
}

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut cluster = Cluster::Meridian(start_cluster(bench, scale).await?);
    cluster.create_stream(FIXED_RATE_STREAM).await?;
    Box::pin(fill_interleaved_streams(bench, &cluster, scale, [GIB_PER_STREAM; 2])).await?;
    bench.wait_until_idle(&cluster).await?;
    let load = PublishLoad { reader_count: 0, ..PublishLoad::at_fixed_rate(PUBLISHED_EVENTS_PER_SEC) };
    let baseline_acks = bench.send_load(&cluster, FIXED_RATE_STREAM, load, bench.timings).await?;

    let meridian_cluster = cluster.as_meridian()?;
    Box::pin(start_reclaiming(meridian_cluster, scale)).await?;
    let settled_files_before = meridian_cluster.first_node().fetch_metric(COMPACTED_FILES_METRIC).await?;
    let acks_while_settling = bench.send_load(&cluster, FIXED_RATE_STREAM, load, bench.timings).await?;
    let meridian_cluster = cluster.as_meridian()?;
    let compacted_files =
        meridian_cluster.first_node().fetch_metric(COMPACTED_FILES_METRIC).await? - settled_files_before;
    let dead_bytes = meridian_cluster.first_node().fetch_metric(DEAD_BYTES_METRIC).await?;
    cluster.shutdown().await?;

    let compute_ack_quantiles = |published: &PublishStats| {
        published.ack_latency.quantiles().ok_or_else(|| BenchError::other("nothing was acknowledged"))
    };
    let (baseline_acks, acks_while_settling) =
        (compute_ack_quantiles(&baseline_acks)?, compute_ack_quantiles(&acks_while_settling)?);
    // If few dead bytes remain, compaction finished before the load did, so part of the load ran without compaction.
    let coverage_note = if dead_bytes > MAX_DEAD_BYTES_AFTER_COMPACTION {
        "to its end"
    } else {
        "NOT to its end: take larger sizes"
    };
    Ok(vec![BenchMeasurement {
        label: format!(
            "p99 of an acknowledgement while {compacted_files} files are settled, {coverage_note}"
        ),
        measured_text: format!("{} ms", format_quantiles(&acks_while_settling)),
        baseline_text: format!("{} ms", format_quantiles(&baseline_acks)),
        value_checked_against_target: acks_while_settling.p99_micros as f64
            / baseline_acks.p99_micros.max(1) as f64,
        target_bound: Some(TargetBound::AtMost(1.2)),
    }])
}
