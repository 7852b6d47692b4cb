//! Measures how ack latency rises while one node does every kind of background work at once.
//!
//! The bucket and the joining region would normally have their own machines, so they keep their data in memory.
//! That region gets only idle CPU time, and copies one stream. The others are restricted to the source region, because
//! their compaction and moves would wait for it, and because the baseline has no live mirror.

use std::time::{Duration, Instant};

use meridian_sdk::types::settings::{LocalRetention, Setting as _};
use meridian_sdk::v1::stream_move::State as MoveState;
use meridian_sdk::v1::{StreamRegions, StreamSettings};
use meridian_sdk::{Client, Event, PublisherOptions};
use tokio::time::sleep;

use super::compaction::{
    COMPACTED_FILES_METRIC, RETAINED_STREAM, fill_interleaved_streams, start_reclaiming,
};
use super::scrub::SCRUBBED_BYTES_METRIC;
use super::{BenchMeasurement, WorkloadScale};
use crate::cluster::Cluster;
use crate::error::{BenchError, wrap_io_error};
use crate::latency::LatencyQuantiles;
use crate::links::{TmpfsDir, ack_latencies_during, set_idle_scheduling_policy};
use crate::measure::BenchRunner;
use crate::meridian::{MeridianCluster, create_directory_bucket};
use crate::pace::EventGenerator;
use crate::plan::{PARTITIONS_PER_STREAM, SecurityMode, TargetBound, Topology, VALUE_BYTES};
use crate::site::RegionSite;
use crate::text::{format_mib, format_quantiles};

const SOURCE_REGION: &str = "us";
const FIXED_RATE_STREAM: &str = "paced";
const TIERED_STREAM: &str = "tiered";
const MOVED_STREAM: &str = "moved";
/// A node reports the removed bytes once per stream, so several streams show its progress.
const COMPACTED_STREAMS: [&str; 8] =
    ["table-1", "table-2", "table-3", "table-4", "table-5", "table-6", "table-7", "table-8"];
/// GiB of the stream that the new region copies, and of the deleted stream that shared its volume files.
const RETAINED_AND_DELETED_GIB: [f64; 2] = [1.0, 0.5];
const TIERED_GIB: f64 = 0.5;
const MOVED_GIB: f64 = 0.25;
const KEYS_PER_COMPACTED_STREAM: u64 = 40_000;
/// The smallest size, because a node counts only whole reclaimed files, and can take half a minute for a default one.
const VOLUME_FILE_BYTES: u64 = 16 << 20;
const TARGET_SHARD_COUNT: u32 = 32;
const COMPACTING_LABELS: [(&str, &str); 2] =
    [("kafka.cleanup.policy", "compact"), ("kafka.max.compaction.lag.ms", "1000")];
/// One day, so that the node uploads events but evicts none.
const TIERING_LABELS: [(&str, &str); 1] = [(LocalRetention::LABEL, "86400000")];
const PUBLISHED_EVENTS_PER_SEC: u32 = 2_000;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const BASELINE_PERIOD: Duration = Duration::from_secs(20);
/// A move reports its progress every 5 s, and reclaiming can wait 6 s between passes.
const MIN_WINDOW: Duration = Duration::from_secs(10);
const MAX_WINDOW: Duration = Duration::from_secs(60);
/// Work counts as finished at this share of its backlog, because the last tiered events may wait for a full segment.
const FINISHED_SHARE: f64 = 0.9;

/// What is counted for each kind of work. Every [`PerKind`] has this order.
const WORK_LABELS: PerKind<&str> = [
    "volume files reclaimed",
    "data scrubbed",
    "events removed by log compaction",
    "segments uploaded",
    "events copied by the joining region",
    "events copied by the stream move",
];

type PerKind<T> = [T; 6];

/// The progress of one kind of work since the start of a measured window.
#[derive(Clone, Copy, Default)]
struct WorkProgress {
    bytes: f64,
    last_advanced_after: Duration,
}

/// The results of one measured window.
struct Window {
    acks: LatencyQuantiles,
    duration: Duration,
    work: PerKind<WorkProgress>,
}

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    if !TmpfsDir::has_room() {
        return Err(BenchError::other("the joining region does not fit in memory: free 4 GiB in /dev/shm"));
    }
    let memory_dir = TmpfsDir::create_and_symlink_into(bench.cluster_dir)
        .map_err(wrap_io_error("create a node's directory in memory"))?;
    let binary = bench.binaries.meridian_path();
    let tiering_settings = create_directory_bucket(&memory_dir.path().join("bucket"))?;
    // Frequent checks start all kinds of work at nearly the same time.
    let [idle_settings, scrubbing_settings] = ["scrub_bytes_per_second = '0B'", "scrub_every = '1s'"].map(|scrub| {
        format!("{tiering_settings}[storage]\nfile_bytes = '{VOLUME_FILE_BYTES}B'\nretention_check_every = '1s'\n{scrub}\n")
    });
    let (sites, dir) = ([RegionSite::on_loopback(SOURCE_REGION)], bench.cluster_dir.to_path_buf());
    let start = MeridianCluster::start_with_settings(
        binary,
        SecurityMode::Off,
        Topology::SingleNode,
        &sites,
        dir,
        &idle_settings,
    );
    let mut cluster = Cluster::Meridian(Box::pin(start).await?);
    let backlog_bytes = Box::pin(fill_streams(bench, &mut cluster, scale)).await?;

    // Scrubbing needs a restart, so the baseline follows one too.
    Box::pin(restart_and_warm_up(bench, &mut cluster, &idle_settings)).await?;
    bench.wait_until_idle(&cluster).await?;
    let baseline = Box::pin(measure_window(cluster.as_meridian()?, None)).await?;

    Box::pin(restart_and_warm_up(bench, &mut cluster, &scrubbing_settings)).await?;
    let nodes = cluster.as_meridian()?;
    Box::pin(start_reclaiming(nodes, scale)).await?;
    Box::pin(nodes.add_region(binary, &RegionSite::on_loopback("eu"))).await?;
    set_idle_scheduling_policy(nodes.node_processes()[1].pid).await?;
    let busy = Box::pin(measure_window(nodes, Some(backlog_bytes))).await?;
    cluster.shutdown().await?;
    compare(&busy, &baseline)
}

/// Creates and fills the streams. Returns the bytes that each kind of work has to process, or infinity if unknown.
async fn fill_streams(
    bench: &BenchRunner<'_>,
    cluster: &mut Cluster,
    scale: WorkloadScale,
) -> Result<PerKind<f64>, BenchError> {
    let regions = Some(StreamRegions { names: vec![SOURCE_REGION.into()] });
    let restricted =
        StreamSettings { partitions: PARTITIONS_PER_STREAM, regions, ..StreamSettings::default() };
    for stream in [FIXED_RATE_STREAM, TIERED_STREAM, MOVED_STREAM].into_iter().chain(COMPACTED_STREAMS) {
        cluster.as_meridian()?.create_stream_with_settings(stream, restricted.clone()).await?;
    }
    Box::pin(fill_interleaved_streams(bench, cluster, scale, RETAINED_AND_DELETED_GIB)).await?;
    for (stream, gib) in [(TIERED_STREAM, TIERED_GIB), (MOVED_STREAM, MOVED_GIB)] {
        let events = (scale.scale_gib_to_bytes(gib) / VALUE_BYTES as u64).max(1);
        bench.fill_stream(cluster, stream, events).await?;
    }
    let client = &cluster.as_meridian()?.regions()[0].client;
    let (keys, values) = (scale.scale_count(KEYS_PER_COMPACTED_STREAM), EventGenerator::new(VALUE_BYTES));
    for stream in COMPACTED_STREAMS {
        let publisher = client.publisher(stream, PublisherOptions::default()).await?;
        // Every second key has two values, so compaction must rewrite the batches.
        for key in (0..keys).chain((0..keys).step_by(2)) {
            drop(
                publisher
                    .send(Event::new(values.value_without_header(key)).with_key(key.to_string()))
                    .await?,
            );
        }
        publisher.flush().await?;
    }
    let superseded_bytes = keys.div_ceil(2) as f64 * (COMPACTED_STREAMS.len() * VALUE_BYTES) as f64;
    let tiered_bytes = stored_bytes(client, TIERED_STREAM).await?;
    let retained_bytes = stored_bytes(client, RETAINED_STREAM).await?;
    let moved_bytes = stored_bytes(client, MOVED_STREAM).await?;
    Ok([f64::INFINITY, f64::INFINITY, superseded_bytes, tiered_bytes, retained_bytes, moved_bytes])
}

async fn stored_bytes(client: &Client, stream: &str) -> Result<f64, BenchError> {
    let lanes = Box::pin(client.admin().list_lanes(stream)).await?;
    Ok(lanes.iter().map(|lane| lane.bytes).sum::<u64>() as f64)
}

async fn restart_and_warm_up(
    bench: &BenchRunner<'_>,
    cluster: &mut Cluster,
    settings: &str,
) -> Result<(), BenchError> {
    let nodes = cluster.as_meridian()?;
    nodes.first_node().restart_with_settings(bench.binaries.meridian_path(), settings).await?;
    let warm_up = sleep(bench.timings.warm_up_period);
    ack_latencies_during(nodes, FIXED_RATE_STREAM, PUBLISHED_EVENTS_PER_SEC, warm_up).await.map(drop)
}

/// Publishes at the fixed rate, and follows the background work. With `backlog_bytes`, it also starts log compaction,
/// the uploads and the move. The baseline has none, but takes the same samples, so that their cost cancels out.
async fn measure_window(
    cluster: &MeridianCluster,
    backlog_bytes: Option<PerKind<f64>>,
) -> Result<Window, BenchError> {
    let start_bytes = Box::pin(sample_work(cluster, 0.0)).await?;
    let follow_work = Box::pin(async {
        let (started, mut work) = (Instant::now(), [WorkProgress::default(); WORK_LABELS.len()]);
        if backlog_bytes.is_some() {
            Box::pin(start_stream_work(cluster)).await?;
        }
        let moved_bytes = backlog_bytes.map_or(0.0, |[.., moved_bytes]| moved_bytes);
        loop {
            sleep(SAMPLE_INTERVAL).await;
            let bytes = Box::pin(sample_work(cluster, moved_bytes)).await?;
            let elapsed = started.elapsed();
            for ((progress, now), start) in work.iter_mut().zip(bytes).zip(start_bytes) {
                if now - start > progress.bytes {
                    *progress = WorkProgress { bytes: now - start, last_advanced_after: elapsed };
                }
            }
            let is_over = match backlog_bytes {
                Some(backlog_bytes) => is_window_over(elapsed, &work, bytes, backlog_bytes),
                None => elapsed >= BASELINE_PERIOD,
            };
            if is_over {
                return Ok::<_, BenchError>((elapsed, work));
            }
        }
    });
    let (acks, result) =
        ack_latencies_during(cluster, FIXED_RATE_STREAM, PUBLISHED_EVENTS_PER_SEC, follow_work).await?;
    let (duration, work) = result?;
    Ok(Window { acks, duration, work })
}

async fn start_stream_work(cluster: &MeridianCluster) -> Result<(), BenchError> {
    cluster.regions()[0].client.admin().move_stream(MOVED_STREAM, TARGET_SHARD_COUNT).await?;
    for stream in COMPACTED_STREAMS {
        cluster.add_labels(stream, &COMPACTING_LABELS).await?;
    }
    cluster.add_labels(TIERED_STREAM, &TIERING_LABELS).await
}

/// Returns the bytes that each kind of work has processed so far. A move that is not copying counts as `moved_bytes`.
async fn sample_work(cluster: &MeridianCluster, moved_bytes: f64) -> Result<PerKind<f64>, BenchError> {
    let metrics = [
        COMPACTED_FILES_METRIC,
        SCRUBBED_BYTES_METRIC,
        "meridian_log_compaction_removed_bytes_total",
        "meridian_tier_uploaded_bytes_total",
    ];
    let [reclaimed_files, scrubbed, compacted, uploaded] =
        cluster.all_nodes()[0].fetch_metrics(metrics).await?;
    let joined = match cluster.regions().get(1) {
        Some(region) => stored_bytes(&region.client, RETAINED_STREAM).await?,
        None => 0.0,
    };
    let stream = cluster.regions()[0].client.admin().get_stream(MOVED_STREAM).await?;
    let moved = match stream.shard_move {
        Some(current) if current.state() != MoveState::CleaningUp => current.copied_bytes as f64,
        _ => moved_bytes,
    };
    Ok([reclaimed_files * VOLUME_FILE_BYTES as f64, scrubbed, compacted, uploaded, joined, moved])
}

/// The window ends soon after the first kind of work does, so that a quiet tail does not lower the p99.
fn is_window_over(
    elapsed: Duration,
    work: &PerKind<WorkProgress>,
    bytes: PerKind<f64>,
    backlog_bytes: PerKind<f64>,
) -> bool {
    let have_all_advanced = work.iter().all(|progress| progress.bytes > 0.0);
    let has_one_finished =
        bytes.into_iter().zip(backlog_bytes).any(|(done, backlog)| done >= FINISHED_SHARE * backlog);
    elapsed >= MAX_WINDOW || (elapsed >= MIN_WINDOW && have_all_advanced && has_one_finished)
}

/// # Errors
/// Fails if a kind of work did nothing in the `busy` window.
fn compare(busy: &Window, baseline: &Window) -> Result<Vec<BenchMeasurement>, BenchError> {
    let seconds = busy.duration.as_secs_f64();
    let mut figures = vec![BenchMeasurement {
        label: format!("p99 of an acknowledgement during {seconds:.0} s of all background work"),
        measured_text: format!("{} ms", format_quantiles(&busy.acks)),
        baseline_text: format!("{} ms", format_quantiles(&baseline.acks)),
        value_checked_against_target: busy.acks.p99_micros as f64 / baseline.acks.p99_micros.max(1) as f64,
        target_bound: Some(TargetBound::AtMost(1.5)),
    }];
    for ((label, progress), baseline) in WORK_LABELS.into_iter().zip(busy.work).zip(baseline.work) {
        if progress.bytes <= 0.0 {
            return Err(BenchError::other(format!(
                "no {label} in {seconds:.0} s: that work is starved, or ended before the window at this scale"
            )));
        }
        figures.push(BenchMeasurement {
            label: format!("{label}; share of the window until its last progress"),
            measured_text: format!(
                "{} MiB, {} MiB/s",
                format_mib(progress.bytes),
                format_mib(progress.bytes / seconds)
            ),
            baseline_text: format!("{} MiB", format_mib(baseline.bytes)),
            value_checked_against_target: progress.last_advanced_after.as_secs_f64() / seconds,
            target_bound: None,
        });
    }
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_does_nothing_extends_the_window_and_fails_it() {
        let work = [WorkProgress { bytes: 1.0, last_advanced_after: MIN_WINDOW }; 6];
        let mut starved = work;
        starved[3] = WorkProgress::default();
        assert!(is_window_over(MIN_WINDOW, &work, [1.0; 6], [1.0; 6]));
        assert!(!is_window_over(MIN_WINDOW, &work, [1.0; 6], [2.0; 6]));
        assert!(!is_window_over(MIN_WINDOW, &starved, [1.0; 6], [1.0; 6]));
        assert!(is_window_over(MAX_WINDOW, &starved, [1.0; 6], [2.0; 6]));

        let window = |work| Window { acks: LatencyQuantiles::default(), duration: MIN_WINDOW, work };
        assert_eq!(compare(&window(work), &window(starved)).unwrap().len(), 7);
        let error = compare(&window(starved), &window(work)).unwrap_err().to_string();
        assert!(error.contains("no segments uploaded"), "{error}");
    }
}
