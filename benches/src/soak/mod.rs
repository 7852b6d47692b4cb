//! The soak test: runs a steady load for a long time, and checks that resource use and latency stay flat.
//!
//! Two metered single-node regions store a stream with size-based retention. One publisher writes to the first region.
//! Each region has a consumer group whose members keep leaving and rejoining. Both groups must receive every event.

mod load;
mod series;

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use self::load::{EVENTS_PER_SEC, ReceivedEventTracker, STREAM};
use self::series::SampleSeries;
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::{BenchError, wrap_io_error};
use crate::figures::{BenchMeasurement, BenchSuite};
use crate::latency::Latencies;
use crate::meridian::MeridianCluster;
use crate::plan::{SecurityMode, Topology};
use crate::site::loopback_sites;
use crate::text::format_count;
use crate::usage::resident_bytes;

const BYTES_PER_MIB: f64 = 1_048_576.0;
const RETENTION_BYTES: u64 = 256 << 20;
/// The run is aborted if the nodes together use more disk space.
const MAX_DISK_BYTES: u64 = 4_000_000_000;
const METERING_WINDOW: Duration = Duration::from_secs(60);
/// How long each of a group's two members stays in the group before it leaves and rejoins.
const MEMBER_REJOIN_INTERVALS: [Duration; 2] = [Duration::from_secs(47), Duration::from_secs(73)];
const SAMPLE_COUNT: u32 = 180;
/// Shorter runs do not reach the retention limit, and longer ones need over 400 MB to track the events.
const ALLOWED_DURATION_MINUTES: std::ops::RangeInclusive<f64> = 2.0..=720.0;

type ClientTasks = JoinSet<Result<(), BenchError>>;

/// Runs the soak test in the new directory `dir`, writes its chart to `chart_path`, and returns a Markdown table.
///
/// # Errors
/// Fails if an event is lost or a node misbehaves.
pub async fn measure(minutes: f64, dir: PathBuf, chart_path: &Path) -> Result<String, BenchError> {
    if !ALLOWED_DURATION_MINUTES.contains(&minutes) {
        let (min, max) = ALLOWED_DURATION_MINUTES.into_inner();
        return Err(BenchError::other(format!(
            "invalid value {minutes} for --soak: expected {min} to {max} minutes"
        )));
    }
    let mut figures = BenchSuite::new(1.0, &[], &[], &[], dir).await?;
    let (bench, topology) = (figures.bench_runner(), Topology::TwoRegions);
    let (binary, sites) = (bench.binaries.meridian_path(), loopback_sites(topology));
    let mut cluster =
        MeridianCluster::start(binary, SecurityMode::Off, topology, &sites, bench.cluster_dir.into()).await?;
    cluster.set_retention_bytes(RETENTION_BYTES);
    cluster.create_stream(STREAM).await?;
    cluster.regions()[0].client.admin().start_metering(METERING_WINDOW).await?;

    let duration = Duration::from_secs_f64(minutes * 60.0);
    let (events, latencies) = (duration.as_secs() * EVENTS_PER_SEC, Arc::new(Mutex::new(Latencies::new())));
    let (mut clients, mut groups) = (ClientTasks::new(), Vec::new());
    for region in cluster.regions() {
        let receipts = Arc::new(Mutex::new(ReceivedEventTracker::new(events)));
        for membership in MEMBER_REJOIN_INTERVALS {
            let group = format!("soak-{}", region.name);
            clients.spawn(load::consume(region.client.clone(), group, membership, receipts.clone()));
        }
        groups.push((region.name, receipts));
    }
    clients.spawn(load::publish(cluster.regions()[0].client.clone(), events, latencies.clone()));

    let all_series = sample_cluster_metrics(&cluster, duration, &latencies, &mut clients).await?;
    std::fs::write(chart_path, series::draw_chart(&all_series, minutes)?)
        .map_err(wrap_io_error(format!("write {}", chart_path.display())))?;
    eprintln!("chart written to {}", chart_path.display());
    figures.add(all_series.iter().flat_map(SampleSeries::compare_late_and_early_medians).collect());
    for (region, receipts) in groups {
        wait_until_received(region, &receipts, &mut clients).await?;
        let repeated_count = receipts.lock().redelivered_count;
        figures.add(vec![BenchMeasurement {
            label: format!("Events that the group in {region} received, compared with those published"),
            measured_text: format!("all, and {} again after rebalances", format_count(repeated_count)),
            baseline_text: format_count(events),
            value_checked_against_target: 1.0,
            target_bound: None,
        }]);
    }
    clients.shutdown().await;
    cluster.verify_convergence(STREAM, events).await?;
    cluster.shutdown().await?;
    Ok(figures.finish())
}

/// Samples the nodes and the acknowledgement latency for `duration`.
async fn sample_cluster_metrics(
    cluster: &MeridianCluster,
    duration: Duration,
    latencies: &Mutex<Latencies>,
    clients: &mut ClientTasks,
) -> Result<[SampleSeries; 4], BenchError> {
    let mut memory = SampleSeries::new("Resident memory in MiB", 1.2);
    let mut open_files = SampleSeries::new("Open files", 1.2);
    let mut disk = SampleSeries::new("Disk space in MiB", 1.2);
    let mut ack_p99 = SampleSeries::new("Acknowledgement p99 in ms", 1.5);
    let (started, interval) = (Instant::now(), duration / SAMPLE_COUNT);
    for number in 1..=SAMPLE_COUNT {
        sleep_until(started + interval * number).await;
        check_no_client_failed(clients)?;
        let quantiles = std::mem::replace(&mut *latencies.lock(), Latencies::new()).quantiles();
        // If nothing was acknowledged, the publisher has waited for at least the whole interval.
        let p99 = quantiles.map_or(interval, |quantiles| Duration::from_micros(quantiles.p99_micros));
        ack_p99.push("publisher", p99.as_secs_f64() * 1e3);
        let mut total_disk_bytes = 0;
        for node in cluster.all_nodes() {
            let (process, node_disk_bytes) = (node.node_process(), allocated_disk_bytes(&node.data_dir()));
            let descriptors = std::fs::read_dir(format!("/proc/{}/fd", process.pid))
                .map_err(wrap_io_error(format!("list the open files of node {}", process.name)))?;
            memory.push(&process.name, resident_bytes(process.pid)? as f64 / BYTES_PER_MIB);
            open_files.push(&process.name, descriptors.count() as f64);
            disk.push(&process.name, node_disk_bytes as f64 / BYTES_PER_MIB);
            total_disk_bytes += node_disk_bytes;
        }
        if total_disk_bytes > MAX_DISK_BYTES {
            return Err(BenchError::other(format!(
                "retention is not freeing disk space: the nodes use {total_disk_bytes} bytes"
            )));
        }
        if number.is_multiple_of(SAMPLE_COUNT / 10) {
            eprintln!("soak: {} % done", 100 * number / SAMPLE_COUNT);
        }
    }
    Ok([memory, open_files, disk, ack_p99])
}

/// Returns the error of a client that has failed.
fn check_no_client_failed(clients: &mut ClientTasks) -> Result<(), BenchError> {
    while let Some(result) = clients.try_join_next() {
        result??;
    }
    Ok(())
}

async fn wait_until_received(
    region: &str,
    receipts: &Mutex<ReceivedEventTracker>,
    clients: &mut ClientTasks,
) -> Result<(), BenchError> {
    let deadline = Instant::now() + DEFAULT_STEP_TIMEOUT;
    loop {
        check_no_client_failed(clients)?;
        let missing_count = receipts.lock().missing_count;
        if missing_count == 0 {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(BenchError::other(format!(
                "the group in {region} never received {missing_count} events"
            )));
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the disk space allocated to the files under `dir`. Skips files that are deleted during the scan.
fn allocated_disk_bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let entry_bytes = |entry: std::fs::DirEntry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { allocated_disk_bytes(&entry.path()) } else { metadata.blocks() * 512 })
    };
    entries.filter_map(entry_bytes).sum()
}
