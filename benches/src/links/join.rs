//! Measures how fast a joining region copies existing events, compared with a region that catches up after an outage.
//! Also measures the effect on publish latency in the source region.
//!
//! Each case has its own cluster, in which one destination node copies a backlog from one source node. Meanwhile, the
//! source receives a fixed-rate load. The destination would normally have its own machine, so it gets only idle CPU
//! time. Each case runs twice: with the destination's data on the source's disk, and in memory.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_sdk::{Event, PublisherOptions};
use tokio::process::Command;
use tokio::time::{interval, sleep};

use super::{DESTINATION_REGION_INDEX, expect_meridian_cluster, wait_until_stored};
use crate::cluster::Cluster;
use crate::error::{BenchError, wrap_io_error};
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::latency::{Latencies, LatencyQuantiles};
use crate::measure::BenchRunner;
use crate::meridian::MeridianCluster;
use crate::plan::{SecurityMode, SystemUnderTest, TargetBound, Topology, VALUE_BYTES};
use crate::results::median;
use crate::site::{self, RegionSite};
use crate::text::{format_count, format_ms};

const BACKLOG_STREAM: &str = "backlog";
const FIXED_RATE_STREAM: &str = "paced";
const BACKLOG_EVENTS: u64 = 1_000_000;
const REPETITIONS: u64 = 3;
const PUBLISHED_EVENTS_PER_SEC: u32 = 1_000;
/// How long the baseline ack latency is measured, once the new region has caught up.
const BASELINE_MEASUREMENT_PERIOD: Duration = Duration::from_secs(4);
const TMPFS_PATH: &str = "/dev/shm";
/// Free memory that the destination node needs to store the backlog and its spare volume files in tmpfs.
const MIN_FREE_MEMORY_BYTES: u64 = 4 << 30;

/// Storage medium of the destination node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DestinationStorage {
    SharedDisk,
    Memory,
}

/// A directory in memory, which is removed on drop.
pub struct TmpfsDir(PathBuf);

impl TmpfsDir {
    /// Returns whether there is enough free memory for the destination node's data.
    pub fn has_room() -> bool {
        rustix::fs::statvfs(TMPFS_PATH)
            .is_ok_and(|stats| stats.f_bavail * stats.f_frsize >= MIN_FREE_MEMORY_BYTES)
    }

    /// Creates the directory, and a symbolic link to it in place of the destination node's directory.
    pub fn create_and_symlink_into(cluster_dir: &Path) -> std::io::Result<Self> {
        let path = Path::new(TMPFS_PATH).join(format!("meridian-bench-{}", std::process::id()));
        std::fs::create_dir(&path)?;
        let dir = Self(path);
        std::fs::create_dir_all(cluster_dir)?;
        std::os::unix::fs::symlink(
            &dir.0,
            cluster_dir.join(format!("node-{}", DESTINATION_REGION_INDEX + 1)),
        )?;
        Ok(dir)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TmpfsDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// The results of one region join trial.
struct RegionJoinTrialResult {
    catch_up_events_per_sec: f64,
    join_events_per_sec: f64,
    baseline_ack_p99_micros: f64,
    catch_up_ack_p99_micros: f64,
    join_ack_p99_micros: f64,
}

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut figures = measure_with_storage(bench, scale, DestinationStorage::SharedDisk).await?;
    if TmpfsDir::has_room() {
        figures.extend(measure_with_storage(bench, scale, DestinationStorage::Memory).await?);
    } else {
        eprintln!("  skipped with the destination in memory: {TMPFS_PATH} has too little free space");
    }
    Ok(figures)
}

async fn measure_with_storage(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    storage: DestinationStorage,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let label = |text: &str| match storage {
        DestinationStorage::SharedDisk => format!("one disk: {text}"),
        DestinationStorage::Memory => format!("destination in memory: {text}"),
    };
    let mut trials = Vec::new();
    for _ in 0..scale.scale_count(REPETITIONS) {
        trials.push(Box::pin(run_trial(bench, scale.scale_count(BACKLOG_EVENTS), storage)).await?);
    }
    let median_of = |value: fn(&RegionJoinTrialResult) -> f64| {
        median(trials.iter().map(value).collect()).unwrap_or(f64::NAN)
    };
    let median_ms =
        |value: fn(&RegionJoinTrialResult) -> f64| format!("{} ms", format_ms(median_of(value) as u64));
    Ok(vec![
        BenchMeasurement {
            label: label("events/s that a joining region copies; a region that was down"),
            measured_text: format_count(median_of(|trial| trial.join_events_per_sec) as u64),
            baseline_text: format_count(median_of(|trial| trial.catch_up_events_per_sec) as u64),
            value_checked_against_target: median_of(|trial| {
                trial.join_events_per_sec / trial.catch_up_events_per_sec
            }),
            target_bound: Some(TargetBound::AtLeast(0.8)),
        },
        BenchMeasurement {
            label: label("ack p99 at the source during the join; after the join"),
            measured_text: median_ms(|trial| trial.join_ack_p99_micros),
            baseline_text: median_ms(|trial| trial.baseline_ack_p99_micros),
            value_checked_against_target: median_of(|trial| {
                trial.join_ack_p99_micros / trial.baseline_ack_p99_micros
            }),
            target_bound: Some(TargetBound::AtMost(1.5)),
        },
        BenchMeasurement {
            label: label("ack p99 at the source during the join; while a region that was down catches up"),
            measured_text: median_ms(|trial| trial.join_ack_p99_micros),
            baseline_text: median_ms(|trial| trial.catch_up_ack_p99_micros),
            value_checked_against_target: median_of(|trial| {
                trial.join_ack_p99_micros / trial.catch_up_ack_p99_micros
            }),
            target_bound: None,
        },
    ])
}

async fn run_trial(
    bench: &BenchRunner<'_>,
    events: u64,
    storage: DestinationStorage,
) -> Result<RegionJoinTrialResult, BenchError> {
    let (memory_dir, cluster) = start_cluster(bench, Topology::TwoRegions, storage).await?;
    cluster.pause_mirroring()?;
    bench.fill_stream(&cluster, BACKLOG_STREAM, events).await?;
    expect_meridian_cluster(&cluster).resume_second_region()?;
    let (catch_up_events_per_sec, catch_up_ack_p99_micros) =
        measure_catch_up(expect_meridian_cluster(&cluster), events).await?;
    cluster.verify_convergence(BACKLOG_STREAM, events).await?;
    cluster.shutdown().await?;
    drop(memory_dir);

    let (_memory_dir, mut cluster) = start_cluster(bench, Topology::SingleNode, storage).await?;
    bench.fill_stream(&cluster, BACKLOG_STREAM, events).await?;
    cluster.as_meridian()?.add_region(bench.binaries.meridian_path(), &RegionSite::on_loopback("eu")).await?;
    let (join_events_per_sec, join_ack_p99_micros) =
        measure_catch_up(expect_meridian_cluster(&cluster), events).await?;
    cluster.verify_convergence(BACKLOG_STREAM, events).await?;
    let (baseline_ack_p99_micros, ()) =
        ack_p99_during(expect_meridian_cluster(&cluster), sleep(BASELINE_MEASUREMENT_PERIOD)).await?;
    cluster.shutdown().await?;
    Ok(RegionJoinTrialResult {
        catch_up_events_per_sec,
        join_events_per_sec,
        baseline_ack_p99_micros,
        catch_up_ack_p99_micros,
        join_ack_p99_micros,
    })
}

async fn start_cluster(
    bench: &BenchRunner<'_>,
    topology: Topology,
    storage: DestinationStorage,
) -> Result<(Option<TmpfsDir>, Cluster), BenchError> {
    let memory_dir =
        (storage == DestinationStorage::Memory).then(|| TmpfsDir::create_and_symlink_into(bench.cluster_dir));
    let memory_dir = memory_dir.transpose().map_err(wrap_io_error("create a node's directory in memory"))?;
    let (system, dir) = (SystemUnderTest::Meridian(SecurityMode::Off), bench.cluster_dir.to_path_buf());
    let cluster =
        Cluster::start(system, topology, &site::loopback_sites(topology), bench.binaries, dir).await?;
    cluster.create_stream(BACKLOG_STREAM).await?;
    cluster.create_stream(FIXED_RATE_STREAM).await?;
    Ok((memory_dir, cluster))
}

/// Lets a process run only on cores that no other process wants. A nice value is not enough, because the process would
/// still keep its core until the scheduler's next tick.
pub async fn set_idle_scheduling_policy(pid: u32) -> Result<(), BenchError> {
    let mut command = Command::new("chrt");
    command.args(["--all-tasks", "--idle", "--pid", "0", &pid.to_string()]);
    // Retry, because `chrt` fails if one of the process's threads has just ended.
    for _ in 0..3 {
        if command.status().await.map_err(wrap_io_error("run chrt"))?.success() {
            return Ok(());
        }
    }
    Err(BenchError::other(format!("chrt cannot change the scheduling policy of process {pid}")))
}

/// Returns the events per second at which `eu` copies the backlog, and the source's p99 ack latency during the copy.
async fn measure_catch_up(cluster: &MeridianCluster, events: u64) -> Result<(f64, f64), BenchError> {
    set_idle_scheduling_policy(cluster.node_processes()[DESTINATION_REGION_INDEX].pid).await?;
    let start_count = wait_until_stored(cluster, DESTINATION_REGION_INDEX, BACKLOG_STREAM, 1).await?;
    let started = Instant::now();
    if start_count > events / 2 {
        return Err(BenchError::other("the backlog was copied too quickly to measure; raise the scale"));
    }
    let catch_up = async {
        wait_until_stored(cluster, DESTINATION_REGION_INDEX, BACKLOG_STREAM, events)
            .await
            .map(|_| started.elapsed())
    };
    let (p99, elapsed) = ack_p99_during(cluster, catch_up).await?;
    Ok(((events - start_count) as f64 / elapsed?.as_secs_f64(), p99))
}

/// Publishes at a fixed rate in the first region while `work` runs. Returns the ack p99 and the result of `work`.
async fn ack_p99_during<T>(
    cluster: &MeridianCluster,
    work: impl Future<Output = T>,
) -> Result<(f64, T), BenchError> {
    let (quantiles, result) =
        Box::pin(ack_latencies_during(cluster, FIXED_RATE_STREAM, PUBLISHED_EVENTS_PER_SEC, work)).await?;
    Ok((quantiles.p99_micros.max(1) as f64, result))
}

/// Publishes to `stream` in the first region while `work` runs. Returns the ack latencies and the result of `work`.
pub async fn ack_latencies_during<T>(
    cluster: &MeridianCluster,
    stream: &str,
    events_per_sec: u32,
    work: impl Future<Output = T>,
) -> Result<(LatencyQuantiles, T), BenchError> {
    let publisher = cluster.regions()[0].client.publisher(stream, PublisherOptions::default()).await?;
    let value = Bytes::from(vec![7; VALUE_BYTES]);
    // The first event opens the connection, so it is not measured.
    publisher.send(Event::new(value.clone())).await?.await?;
    let mut ticker = interval(Duration::from_secs(1) / events_per_sec);
    let (mut work, mut deliveries) = (Box::pin(work), Vec::new());
    let result = loop {
        tokio::select! {
            result = &mut work => break result,
            _ = ticker.tick() => deliveries.push(publisher.send(Event::new(value.clone())).await?),
        }
    };
    let mut latencies = Latencies::new();
    for delivery in deliveries {
        latencies.record(delivery.await?.latency);
    }
    let quantiles = latencies.quantiles().ok_or_else(|| BenchError::other("nothing was acknowledged"))?;
    Ok((quantiles, result))
}
