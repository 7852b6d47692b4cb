//! Compares ack latency while a deleted stream's files are being settled (compacted) with the same load just before.

use std::time::Instant;

use tokio::time::sleep;

use super::{Figure, WorkloadScale, start_cluster};
use crate::DEFAULT_TIMEOUT;
use crate::ack_tracker::PublishStats;
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::plan::{Bound, PublishLoad, VALUE_BYTES};
use crate::text::format_quantiles;

const RETAINED_STREAM: &str = "kept";
const DELETED_STREAM: &str = "deleted";
const PACED_STREAM: &str = "paced";
/// Size of each of the retained and deleted streams.
const STORED_GIB: f64 = 4.0;
/// The two streams are filled alternately, so that every file holds much of both.
const INTERLEAVED_FILLS: u64 = 256;
const EVENTS_PER_SEC: u64 = 2_000;
const DEAD_BYTES_METRIC: &str = "meridian_volume_dead_bytes";
/// Settling is finished when less than one file's worth of dead bytes remains.
const DONE_THRESHOLD_BYTES: f64 = 64e6;
const SETTLED_FILES_METRIC: &str = "meridian_settled_files_total";

pub async fn measure(bench: &BenchRunner<'_>, scale: WorkloadScale) -> Result<Vec<Figure>, BenchError> {
    let mut cluster = Cluster::Meridian(start_cluster(bench, scale).await?);
    for stream in [RETAINED_STREAM, DELETED_STREAM, PACED_STREAM] {
        cluster.create_stream(stream).await?;
    }
    let events = scale.bytes(STORED_GIB) / VALUE_BYTES as u64;
    let fills = scale.count(INTERLEAVED_FILLS);
    for _ in 0..fills {
        for stream in [RETAINED_STREAM, DELETED_STREAM] {
            bench.fill(&cluster, stream, (events / fills).max(1)).await?;
        }
    }
    bench.wait_until_idle(&cluster).await?;
    let load = PublishLoad { reader_count: 0, ..PublishLoad::paced(EVENTS_PER_SEC) };
    let baseline_acks = bench.send_load(&cluster, PACED_STREAM, load, bench.timings).await?;

    let meridian = cluster.meridian()?;
    meridian.regions()[0].client.admin().delete_stream(DELETED_STREAM).await?;
    let started = Instant::now();
    while meridian.first_node().metric(SETTLED_FILES_METRIC).await? < 1.0 {
        if started.elapsed() > DEFAULT_TIMEOUT {
            return Err(BenchError::other("a deleted stream's files are not settled"));
        }
        sleep(scale.duration(1.0) / 10).await;
    }
    let settled_before = meridian.first_node().metric(SETTLED_FILES_METRIC).await?;
    let settling_acks = bench.send_load(&cluster, PACED_STREAM, load, bench.timings).await?;
    let meridian = cluster.meridian()?;
    let settled_files = meridian.first_node().metric(SETTLED_FILES_METRIC).await? - settled_before;
    let dead_bytes = meridian.first_node().metric(DEAD_BYTES_METRIC).await?;
    cluster.shutdown().await?;

    let ack_quantiles = |published: &PublishStats| {
        published.ack_latency.quantiles().ok_or_else(|| BenchError::other("nothing was acknowledged"))
    };
    let (baseline_acks, settling_acks) = (ack_quantiles(&baseline_acks)?, ack_quantiles(&settling_acks)?);
    // If few dead bytes remain, settling finished before the load did.
    let note =
        if dead_bytes > DONE_THRESHOLD_BYTES { "to its end" } else { "NOT to its end: take larger sizes" };
    Ok(vec![Figure {
        label: format!("p99 of an acknowledgement while {settled_files} files are settled, {note}"),
        measured_text: format!("{} ms", format_quantiles(&settling_acks)),
        baseline_text: format!("{} ms", format_quantiles(&baseline_acks)),
        checked_value: settling_acks.p99 as f64 / baseline_acks.p99.max(1) as f64,
        bound: Some(Bound::AtMost(1.2)),
    }])
}
