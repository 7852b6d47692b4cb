//! Compares the mirroring throughput of Meridian and JetStream while retention deletes old events. Runs the
//! `mirror-batched` benchmark on each system in turn, with the same retention. Both Meridian regions write to recycled
//! volume files: files that retention has emptied for reuse.
//!
//! A node keeps recycled files only while it continues to fill files, and deletes them seconds after it stops. The
//! benchmark therefore publishes at full speed, then publishes slowly until enough recycled files are available. The
//! measured load then writes to those recycled files.

use std::path::Path;
use std::time::{Duration, Instant};

use super::{BenchMeasurement, REUSED_FILES_METRIC, WorkloadScale};
use crate::cluster::Cluster;
use crate::disk_baseline;
use crate::error::{BenchError, wrap_io_error};
use crate::measure::BenchRunner;
use crate::plan::{
    BenchTimings, Benchmark, BenchmarkCase, DiskWriteMode, Metric, PublishLoad, SecurityMode,
    SystemUnderTest, Topology, VALUE_BYTES, Workload,
};
use crate::results::median;
use crate::rows;
use crate::site;
use crate::text::{format_count, format_mib};

const BENCHMARK_NAME: &str = "mirror-batched";
const STREAM: &str = "turned-over";
const MERIDIAN_SYSTEM: SystemUnderTest = SystemUnderTest::Meridian(SecurityMode::Off);
/// Bytes of the stream that each region retains.
const RETENTION_BYTES: u64 = 512 << 20;
/// The default of `storage.file_bytes`.
const VOLUME_FILE_BYTES: f64 = (64 << 20) as f64;
/// Minimum time to publish at full speed, so that each system's retention deletes data as fast as it arrives. A node
/// recycles at most as many volume files as it recently filled, so a shorter time may leave too few.
const MIN_FULL_SPEED_LOAD_DURATION: Duration = Duration::from_secs(32);
/// A low event rate that still keeps a node's recycled files from being deleted. It fills a volume file every three
/// seconds, and a node deletes its recycled files if it fills no file for five seconds.
const LOW_RATE_EVENTS_PER_SEC: u64 = 20_000;
/// How long to wait for volume files to be recycled. Recycling usually happens within 30 seconds, but a busy node
/// checks only once a minute.
const FILE_RECYCLE_TIMEOUT: Duration = Duration::from_secs(90);
const MAX_FILE_RECYCLING_ATTEMPTS: usize = 3;

/// The result of one run of a benchmark case.
struct CaseMeasurement {
    events_per_sec: f64,
    /// Number of volume files started during the load, summed over both regions.
    new_volume_file_count: u64,
    /// Number of new volume files that reused a recycled file.
    reused_volume_file_count: u64,
}

/// File counts of a node's volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct VolumeFileStats {
    /// Sequence number of the active file, which rises by one per file.
    active_file_seq: u64,
    /// Files that are recycled but not yet reused.
    files_awaiting_reuse: u64,
    /// Files reused since the node started.
    files_reused: u64,
}

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    // Always use the short timings, so that the results are comparable with those of `make bench`.
    let bench = &BenchRunner { timings: BenchTimings::STANDARD, ..*bench };
    let benchmark = mirror_throughput_benchmark()?;
    let (mut disk_rates, mut turns) = (Vec::new(), Vec::new());
    for turn in 1..=scale.scale_count(bench.timings.repetitions as u64) {
        disk_rates.push(
            disk_baseline::measure_writes(
                bench.cluster_dir,
                1 << 20,
                DiskWriteMode::Overwrite,
                bench.timings.disk_measurement_duration,
            )
            .await?
            .value_bytes_per_sec,
        );
        for case in &benchmark.cases {
            let result = Box::pin(measure_case(bench, case)).await?;
            eprintln!(
                "  {turn} {}: {} events/s",
                case.name,
                format_count(result.events_per_sec.round() as u64)
            );
            turns.push((case.name.as_str(), result));
        }
    }
    let median_rate_of = |name: &str| {
        let rates = turns.iter().filter(|(case, _)| *case == name).map(|(_, turn)| turn.events_per_sec);
        median(rates.collect()).unwrap_or_default()
    };
    let started_file_count: u64 = turns.iter().map(|(_, turn)| turn.new_volume_file_count).sum();
    let files_reused: u64 = turns.iter().map(|(_, turn)| turn.reused_volume_file_count).sum();
    let mut figures = Vec::new();
    for figure in &benchmark.targets {
        let baseline_case = figure.baseline_case.unwrap_or_default();
        let (meridian_rate, baseline) =
            (median_rate_of(figure.evaluated_case), median_rate_of(baseline_case));
        figures.push(BenchMeasurement {
            label: format!(
                "{BENCHMARK_NAME}, events a second, {files_reused} of {started_file_count} files used again; compared with {baseline_case}"
            ),
            measured_text: format_count(meridian_rate.round() as u64),
            baseline_text: format_count(baseline.round() as u64),
            value_checked_against_target: meridian_rate / baseline,
            target_bound: figure.bound,
        });
    }
    let stored_bytes_per_sec = 2.0 * median_rate_of(MERIDIAN_SYSTEM.name()) * VALUE_BYTES as f64;
    let disk = median(disk_rates).unwrap_or_default();
    figures.push(BenchMeasurement {
        label: "what both regions stored of that a second, compared with what the disk writes and syncs"
            .to_owned(),
        measured_text: format!("{} MiB", format_mib(stored_bytes_per_sec)),
        baseline_text: format!("{} MiB", format_mib(disk)),
        value_checked_against_target: stored_bytes_per_sec / disk,
        target_bound: None,
    });
    Ok(figures)
}

/// Returns the benchmark `BENCHMARK_NAME` with only its Meridian and JetStream cases and its event rate targets.
fn mirror_throughput_benchmark() -> Result<Benchmark, BenchError> {
    let benchmark = rows::all_benchmarks().into_iter().find(|benchmark| benchmark.name == BENCHMARK_NAME);
    let mut benchmark =
        benchmark.ok_or_else(|| BenchError::other(format!("there is no row {BENCHMARK_NAME}")))?;
    benchmark.retain_cases(|case| {
        case.name == MERIDIAN_SYSTEM.name() || matches!(case.system, SystemUnderTest::JetStream(_))
    });
    benchmark.targets.retain(|figure| figure.metric == Metric::EventRate);
    Ok(benchmark)
}

async fn measure_case(bench: &BenchRunner<'_>, case: &BenchmarkCase) -> Result<CaseMeasurement, BenchError> {
    let Workload::Publish(load) = case.workload else {
        return Err(BenchError::other(format!("{} of {BENCHMARK_NAME} publishes nothing", case.name)));
    };
    let (sites, dir) = (site::loopback_sites(case.topology), bench.cluster_dir.to_path_buf());
    let mut cluster = Cluster::start(case.system, case.topology, &sites, bench.binaries, dir).await?;
    cluster.set_retention_bytes(RETENTION_BYTES);
    cluster.create_stream(STREAM).await?;
    cluster.start_mirroring(STREAM).await?;
    let total_events = publish_until_files_recycled(bench, &cluster, case.topology, load).await?;
    let files_before = scan_volumes(&cluster).await?;
    let outcome = bench.measure_publish(&cluster, case.topology, load, (STREAM, total_events)).await?;
    let files_after = scan_volumes(&cluster).await?;
    cluster.verify_convergence(STREAM, total_events + outcome.total_events).await?;
    cluster.shutdown().await?;
    let mut turn_result = CaseMeasurement {
        events_per_sec: outcome.sustained_events_per_sec(),
        new_volume_file_count: 0,
        reused_volume_file_count: 0,
    };
    for (before, after) in files_before.iter().zip(&files_after) {
        let reused_file_count = after.files_reused.saturating_sub(before.files_reused);
        if reused_file_count == 0 {
            return Err(BenchError::other("a region wrote to no file that had been emptied before"));
        }
        turn_result.new_volume_file_count += after.active_file_seq - before.active_file_seq;
        turn_result.reused_volume_file_count += reused_file_count;
    }
    Ok(turn_result)
}

/// Publishes until the cluster is warm, retention is in a steady state and each Meridian region has enough recycled
/// volume files for the load. Returns the stream's total event count.
async fn publish_until_files_recycled(
    bench: &BenchRunner<'_>,
    cluster: &Cluster,
    topology: Topology,
    load: PublishLoad,
) -> Result<u64, BenchError> {
    let (mut total_events, mut volume_files) = (0, Vec::new());
    for _ in 0..MAX_FILE_RECYCLING_ATTEMPTS {
        let started = Instant::now();
        let (warmed_events, rate) =
            bench.publish_until_warm(cluster, topology, load, (STREAM, total_events)).await?;
        total_events = warmed_events;
        while started.elapsed() < MIN_FULL_SPEED_LOAD_DURATION {
            total_events += bench.send_burst(cluster, topology, load, (STREAM, total_events)).await?;
        }
        if !matches!(cluster, Cluster::Meridian(_)) {
            bench.wait_until_idle(cluster).await?;
            return Ok(total_events);
        }
        // Compute how many recycled files are needed to store the events of the whole load, with a margin of one
        // second.
        let load_duration_secs =
            (bench.timings.warm_up_period + bench.timings.measured_period).as_secs_f64() + 1.0;
        let files_needed = (rate * VALUE_BYTES as f64 * load_duration_secs / VOLUME_FILE_BYTES).ceil() as u64;
        let (slow_load, started) =
            (PublishLoad { target_events_per_sec: Some(LOW_RATE_EVENTS_PER_SEC), ..load }, Instant::now());
        while started.elapsed() < FILE_RECYCLE_TIMEOUT {
            total_events += bench.send_burst(cluster, topology, slow_load, (STREAM, total_events)).await?;
            volume_files = scan_volumes(cluster).await?;
            if volume_files.iter().all(|files| files.files_awaiting_reuse >= files_needed) {
                return Ok(total_events);
            }
        }
    }
    Err(BenchError::other(format!("too few files wait to be used again: {volume_files:?}")))
}

/// Returns the file counts of each Meridian node, or nothing for other systems.
async fn scan_volumes(cluster: &Cluster) -> Result<Vec<VolumeFileStats>, BenchError> {
    let Cluster::Meridian(meridian) = cluster else { return Ok(Vec::new()) };
    let mut volumes = Vec::new();
    for node in meridian.all_nodes() {
        let recycled_file_count = node.fetch_metric(REUSED_FILES_METRIC).await? as u64;
        volumes.push(VolumeFileStats::scan(&node.data_dir().join("volume"), recycled_file_count)?);
    }
    Ok(volumes)
}

impl VolumeFileStats {
    /// Counts the volume's files in `dir`. `recycled_file_count` is the total number of recycled files, both those
    /// already reused and those awaiting reuse.
    fn scan(dir: &Path, recycled_file_count: u64) -> Result<Self, BenchError> {
        let (mut active_file_seq, mut files_awaiting_reuse) = (0_u64, 0);
        for entry in std::fs::read_dir(dir).map_err(wrap_io_error("read the volume's directory"))? {
            let name = entry.map_err(wrap_io_error("read the volume's directory"))?.file_name();
            let name = name.to_string_lossy();
            let number = name.strip_prefix("volume-").and_then(|name| name.strip_suffix(".rounds"));
            active_file_seq = active_file_seq
                .max(number.and_then(|number| u64::from_str_radix(number, 16).ok()).unwrap_or(0));
            files_awaiting_reuse += u64::from(name.ends_with("-used"));
        }
        Ok(Self {
            active_file_seq,
            files_awaiting_reuse,
            files_reused: recycled_file_count.saturating_sub(files_awaiting_reuse),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::TargetBound;

    #[test]
    fn rate_benchmark_targets_only_jetstream_baselines() {
        let row = mirror_throughput_benchmark().unwrap();
        let baselines_and_bounds: Vec<_> =
            row.targets.iter().map(|figure| (figure.baseline_case, figure.bound)).collect();
        let expected = [
            (Some("jetstream-lazy"), Some(TargetBound::AtLeast(7.0))),
            (Some("jetstream-lazy-batched"), None),
        ];
        assert_eq!(baselines_and_bounds, expected);
        assert_eq!((row.cases.len(), row.cases[0].system), (3, MERIDIAN_SYSTEM));
    }

    #[test]
    fn counts_waiting_and_reused_files() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["volume-000000000000000f.rounds", "volume-0000000000000010.rounds", "volume.meta"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        for name in ["stock-0000000007", "stock-0000000008-used", "stock-0000000009.part"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        let files = VolumeFileStats::scan(dir.path(), 5).unwrap();
        assert_eq!(files, VolumeFileStats { active_file_seq: 16, files_awaiting_reuse: 1, files_reused: 4 });
    }
}
