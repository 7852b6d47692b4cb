//! Measures the rate and peak memory of `backup create` and `backup restore`. Each reads from and writes to one disk.

use std::path::Path;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::{BenchMeasurement, WorkloadScale, start_cluster};
use crate::cluster::Cluster;
use crate::disk_baseline::{evict_from_page_cache, measure_writes, sync_file_system};
use crate::error::{BenchError, wrap_io_error};
use crate::measure::BenchRunner;
use crate::plan::{DiskWriteMode, TargetBound, VALUE_BYTES};
use crate::site::RegionSite;
use crate::text::format_mib;
use crate::usage::peak_resident_bytes;

const STREAM: &str = "original";
const RESTORED_STREAM: &str = "restored";
const STORED_GIB: f64 = 1.0;
/// Large enough that syncs do not limit the baseline.
const BASELINE_BLOCK_BYTES: usize = 16 << 20;
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut cluster = Cluster::Meridian(start_cluster(bench, scale).await?);
    cluster.create_stream(STREAM).await?;
    let events = (scale.scale_gib_to_bytes(STORED_GIB) / VALUE_BYTES as u64).max(1);
    bench.fill_stream(&cluster, STREAM, events).await?;
    let bytes = (events * VALUE_BYTES as u64) as f64;
    let node = cluster.as_meridian()?.first_node();
    let (endpoint, volume) = (node.spec.client_url(), node.data_dir().join("volume"));
    let (location, baseline_dir) = (bench.cluster_dir.join("backup"), bench.cluster_dir.join("baseline"));
    let restore_flags = format!("--stream {STREAM} --as {RESTORED_STREAM} --keep-offsets");

    let mut figures = Vec::new();
    for (name, flags, source) in [("create", "", &volume), ("restore", restore_flags.as_str(), &location)] {
        bench.wait_until_idle(&cluster).await?;
        let duration = bench.timings.disk_measurement_duration;
        let disk =
            measure_writes(&baseline_dir, BASELINE_BLOCK_BYTES, DiskWriteMode::Append, duration).await?;
        evict_from_page_cache(source).map_err(wrap_io_error("empty the page cache"))?;
        sync_file_system(bench.cluster_dir).await?;
        let started = Instant::now();
        let args = format!("backup {name} --endpoint {endpoint} {flags} --");
        let peak_bytes = run_command(bench, &args, &location).await? as f64;
        sync_file_system(bench.cluster_dir).await?;
        let rate = bytes / started.elapsed().as_secs_f64();
        figures.push(BenchMeasurement {
            label: format!("`backup {name}`, compared with the disk's sequential writes"),
            measured_text: format!("{} MiB/s", format_mib(rate)),
            baseline_text: format!("{} MiB/s", format_mib(disk.value_bytes_per_sec)),
            value_checked_against_target: rate / disk.value_bytes_per_sec,
            target_bound: Some(TargetBound::AtLeast(0.5)),
        });
        figures.push(BenchMeasurement {
            label: format!("peak memory of `backup {name}`, compared with the stream's size"),
            measured_text: format!("{} MiB", format_mib(peak_bytes)),
            baseline_text: format!("{} MiB", format_mib(bytes)),
            value_checked_against_target: peak_bytes / bytes,
            target_bound: None,
        });
    }
    cluster.verify_event_count(RESTORED_STREAM, events).await?;
    cluster.shutdown().await?;
    Ok(figures)
}

/// Runs `meridian ARGS LOCATION`, and returns its peak resident memory in bytes.
async fn run_command(bench: &BenchRunner<'_>, args: &str, location: &Path) -> Result<u64, BenchError> {
    let log_path = bench.cluster_dir.join("command.log");
    let mut command = RegionSite::on_loopback("us").command(bench.binaries.meridian_path(), &log_path)?;
    command.args(args.split_whitespace()).arg(location);
    let mut process = command.spawn().map_err(wrap_io_error("start `meridian backup`"))?;
    let mut peak_bytes = 0;
    let status = loop {
        if let Ok(status) = timeout(MEMORY_POLL_INTERVAL, process.wait()).await {
            break status.map_err(wrap_io_error("wait for `meridian backup`"))?;
        }
        peak_bytes = process.id().and_then(|pid| peak_resident_bytes(pid).ok()).unwrap_or(peak_bytes);
    };
    if !status.success() {
        let output = std::fs::read_to_string(log_path).unwrap_or_default();
        return Err(BenchError::other(format!("`meridian {args}` failed; output:\n{output}")));
    }
    Ok(peak_bytes)
}
