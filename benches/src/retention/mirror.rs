//! Runs the `mirror-batched` row with both regions writing to recycled files, in alternation with JetStream at the same
//! retention.
//!
//! A node reuses recycled files only while it keeps filling files, and deletes them seconds after that stops. So a
//! period at full speed is followed by a slow load until enough recycled files are waiting, and the measured load then
//! writes to those.

use std::path::Path;
use std::time::{Duration, Instant};

use super::{Figure, REUSED_FILES_METRIC, WorkloadScale};
use crate::cluster::Cluster;
use crate::disk_baseline;
use crate::error::{BenchError, io};
use crate::measure::BenchRunner;
use crate::plan::{
    Benchmark, Case, Metric, PublishLoad, Security, System, Timings, Topology, VALUE_BYTES, Workload,
};
use crate::results::median;
use crate::rows;
use crate::site;
use crate::text::{format_count, format_mib};

const BENCHMARK_NAME: &str = "mirror-batched";
const STREAM: &str = "turned-over";
const MERIDIAN: System = System::Meridian(Security::Off);
/// Bytes of the stream that each region retains.
const RETENTION_BYTES: u64 = 512 << 20;
/// The default of `storage.file_bytes`.
const VOLUME_FILE_BYTES: f64 = (64 << 20) as f64;
/// Long enough for every system to discard as much as it ingests. A node recycles at most as many files as it recently
/// filled, so a shorter period may leave too few.
const FULL_SPEED_DURATION: Duration = Duration::from_secs(32);
/// An event rate that fills a volume file every three seconds, because a node deletes its recycled files after five
/// seconds without filling one.
const SLOW_EVENTS_PER_SEC: u64 = 20_000;
/// Files are usually recycled within 30 seconds, but a busy node checks only once a minute.
const RECYCLE_TIMEOUT: Duration = Duration::from_secs(90);
const MAX_ATTEMPTS: usize = 3;

/// The result of one case in one turn.
struct TurnResult {
    events_per_sec: f64,
    /// Number of files that both regions started writing during the load.
    files_started: u64,
    /// Number of started files that were recycled ones.
    files_reused: u64,
}

/// File counts of a node's volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct VolumeFiles {
    /// Sequence number of the active file, which rises by one per file.
    active_file_seq: u64,
    /// Files that are recycled but not yet reused.
    files_awaiting_reuse: u64,
    /// Files reused since the node started.
    files_reused: u64,
}

pub async fn measure(bench: &BenchRunner<'_>, scale: WorkloadScale) -> Result<Vec<Figure>, BenchError> {
    // Use the same timings as `make bench`.
    let bench = &BenchRunner { timings: Timings::SHORT, ..*bench };
    let row = rate_benchmark()?;
    let (mut disk_rates, mut turns) = (Vec::new(), Vec::new());
    for turn in 1..=scale.count(bench.timings.repetitions as u64) {
        disk_rates
            .push(disk_baseline::measure_appends(bench.dir, 1 << 20, bench.timings.limit_probe).await?.bytes);
        for case in &row.cases {
            let result = Box::pin(measure_case(bench, case)).await?;
            eprintln!(
                "  {turn} {}: {} events/s",
                case.name,
                format_count(result.events_per_sec.round() as u64)
            );
            turns.push((case.name.as_str(), result));
        }
    }
    let median_rate = |name: &str| {
        let rates = turns.iter().filter(|(case, _)| *case == name).map(|(_, turn)| turn.events_per_sec);
        median(rates.collect()).unwrap_or_default()
    };
    let files_started: u64 = turns.iter().map(|(_, turn)| turn.files_started).sum();
    let reused: u64 = turns.iter().map(|(_, turn)| turn.files_reused).sum();
    let mut figures = Vec::new();
    for figure in &row.targets {
        let baseline_case = figure.baseline_case.unwrap_or_default();
        let (meridian_rate, baseline) = (median_rate(figure.subject_case), median_rate(baseline_case));
        figures.push(Figure {
            label: format!(
                "{BENCHMARK_NAME}, events a second, {reused} of {files_started} files used again; beside {baseline_case}"
            ),
            measured_text: format_count(meridian_rate.round() as u64),
            baseline_text: format_count(baseline.round() as u64),
            checked_value: meridian_rate / baseline,
            bound: Some(figure.bound),
        });
    }
    let stored_bytes_per_sec = 2.0 * median_rate(MERIDIAN.name()) * VALUE_BYTES as f64;
    let disk = median(disk_rates).unwrap_or_default();
    figures.push(Figure {
        label: "what both regions stored of that a second, beside what the disk writes and syncs".to_owned(),
        measured_text: format!("{} MiB", format_mib(stored_bytes_per_sec)),
        baseline_text: format!("{} MiB", format_mib(disk)),
        checked_value: stored_bytes_per_sec / disk,
        bound: None,
    });
    Ok(figures)
}

/// Returns the row, reduced to the event rates of Meridian and JetStream.
fn rate_benchmark() -> Result<Benchmark, BenchError> {
    let row = rows::all_benchmarks().into_iter().find(|row| row.name == BENCHMARK_NAME);
    let mut row = row.ok_or_else(|| BenchError::other(format!("there is no row {BENCHMARK_NAME}")))?;
    row.retain(|case| case.system == MERIDIAN || matches!(case.system, System::JetStream(_)));
    row.targets.retain(|figure| figure.metric == Metric::EventRate);
    Ok(row)
}

async fn measure_case(bench: &BenchRunner<'_>, case: &Case) -> Result<TurnResult, BenchError> {
    let Workload::Publish(load) = case.workload else {
        return Err(BenchError::other(format!("{} of {BENCHMARK_NAME} publishes nothing", case.name)));
    };
    let mut cluster = bench.start(case, &site::loopback(case.topology)).await?;
    cluster.set_retention_bytes(RETENTION_BYTES)?;
    cluster.create_stream(STREAM).await?;
    cluster.start_mirroring(STREAM).await?;
    let total_events = fill_recycle_pool(bench, &cluster, case.topology, load).await?;
    let files_before = scan_volumes(&cluster).await?;
    let outcome = bench.measure_publish(&cluster, case.topology, load, (STREAM, total_events)).await?;
    let files_after = scan_volumes(&cluster).await?;
    cluster.verify(STREAM, total_events + outcome.events).await?;
    cluster.shutdown().await?;
    let mut turn = TurnResult { events_per_sec: outcome.sustained_rate(), files_started: 0, files_reused: 0 };
    for (files_before, files_after) in files_before.iter().zip(&files_after) {
        let reused = files_after.files_reused.saturating_sub(files_before.files_reused);
        if reused == 0 {
            return Err(BenchError::other("a region wrote to no file that had been emptied before"));
        }
        turn.files_started += files_after.active_file_seq - files_before.active_file_seq;
        turn.files_reused += reused;
    }
    Ok(turn)
}

/// Publishes until the system is warm, retention is in a steady state and each Meridian region has enough recycled
/// files. Returns the stream's total event count.
async fn fill_recycle_pool(
    bench: &BenchRunner<'_>,
    cluster: &Cluster,
    topology: Topology,
    load: PublishLoad,
) -> Result<u64, BenchError> {
    let (mut total_events, mut volume_files) = (0, Vec::new());
    for _ in 0..MAX_ATTEMPTS {
        let started = Instant::now();
        let (warmed_events, rate) =
            bench.publish_until_warm(cluster, topology, load, (STREAM, total_events)).await?;
        total_events = warmed_events;
        while started.elapsed() < FULL_SPEED_DURATION {
            total_events += bench.send_burst(cluster, topology, load, (STREAM, total_events)).await?;
        }
        if !matches!(cluster, Cluster::Meridian(_)) {
            bench.wait_until_idle(cluster).await?;
            return Ok(total_events);
        }
        // Enough files for the whole load plus one second.
        let seconds = (bench.timings.warm_up + bench.timings.measured_period).as_secs_f64() + 1.0;
        let files_needed = (rate * VALUE_BYTES as f64 * seconds / VOLUME_FILE_BYTES).ceil() as u64;
        let (slow_load, started) =
            (PublishLoad { target_rate: Some(SLOW_EVENTS_PER_SEC), ..load }, Instant::now());
        while started.elapsed() < RECYCLE_TIMEOUT {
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
async fn scan_volumes(cluster: &Cluster) -> Result<Vec<VolumeFiles>, BenchError> {
    let Cluster::Meridian(meridian) = cluster else { return Ok(Vec::new()) };
    let mut volumes = Vec::new();
    for node in meridian.all_nodes() {
        let recycled = node.metric(REUSED_FILES_METRIC).await? as u64;
        volumes.push(VolumeFiles::scan(&node.data_dir().join("volume"), recycled)?);
    }
    Ok(volumes)
}

impl VolumeFiles {
    /// `recycled` is the total number of recycled files, both reused and waiting.
    fn scan(dir: &Path, recycled: u64) -> Result<Self, BenchError> {
        let (mut active_file_seq, mut files_awaiting_reuse) = (0_u64, 0);
        for entry in std::fs::read_dir(dir).map_err(io("read the volume's directory"))? {
            let name = entry.map_err(io("read the volume's directory"))?.file_name();
            let name = name.to_string_lossy();
            let number = name.strip_prefix("volume-").and_then(|name| name.strip_suffix(".rounds"));
            active_file_seq = active_file_seq
                .max(number.and_then(|number| u64::from_str_radix(number, 16).ok()).unwrap_or(0));
            files_awaiting_reuse += u64::from(name.ends_with("-used"));
        }
        Ok(Self {
            active_file_seq,
            files_awaiting_reuse,
            files_reused: recycled.saturating_sub(files_awaiting_reuse),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Bound;

    #[test]
    fn row_keeps_only_jetstream_rate_targets() {
        let row = rate_benchmark().unwrap();
        let baseline_case: Vec<_> =
            row.targets.iter().map(|figure| (figure.baseline_case, figure.bound)).collect();
        let sixfold_target = |name| (Some(name), Bound::AtLeast(6.0));
        assert_eq!(baseline_case, ["jetstream-lazy", "jetstream-lazy-batched"].map(sixfold_target));
        assert_eq!((row.cases.len(), row.cases[0].system), (3, MERIDIAN));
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
        let files = VolumeFiles::scan(dir.path(), 5).unwrap();
        assert_eq!(files, VolumeFiles { active_file_seq: 16, files_awaiting_reuse: 1, files_reused: 4 });
    }
}
