//! The soak test: runs a steady load with faults for a long time, and checks that resource use and latency stay flat.
//!
//! Two metered single-node regions store a stream with size-based retention, a tiered stream and a compacted stream.
//! The first region's process lives for the whole run, so that a leak shows. The second is killed repeatedly, and is the
//! origin of the tiered and the compacted stream, so that the kills test its acknowledgements.

mod faults;
mod load;
mod series;

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_sdk::types::settings::{LocalRetention, Setting as _};
use meridian_sdk::v1::StreamSettings;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use self::faults::FaultInjector;
use self::load::{COMPACTED, RETAINED, ReceivedEventTracker, TIERED};
use self::series::SampleSeries;
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::{BenchError, wrap_io_error};
use crate::figures::{BenchMeasurement, BenchSuite};
use crate::history::stream_settings;
use crate::latency::Latencies;
use crate::links::Proxy;
use crate::meridian::{MeridianCluster, NodeSpec, create_directory_bucket};
use crate::plan::{PARTITIONS_PER_STREAM, SecurityMode, Topology};
use crate::site::loopback_sites;
use crate::text::format_count;
use crate::usage::resident_bytes;

const BYTES_PER_MIB: f64 = 1_048_576.0;
const RETENTION_BYTES: u64 = 256 << 20;
/// The run is aborted if the nodes and their buckets together use more disk space.
const MAX_DISK_BYTES: u64 = 5_000_000_000;
/// Frequent checks let even the shortest run compact, upload, evict and expire events.
const STORAGE_SETTINGS: &str = "[storage]\nretention_check_every = '2s'\n";
const TIERED_RETENTION_MS: u64 = 90_000;
const TIERED_LABELS: [(&str, &str); 1] = [(LocalRetention::LABEL, "5000")];
const COMPACTED_LABELS: [(&str, &str); 2] =
    [("kafka.cleanup.policy", "compact"), ("kafka.max.compaction.lag.ms", "5000")];
const METERING_WINDOW: Duration = Duration::from_secs(60);
/// How long each of a group's two members stays in the group before it leaves and rejoins.
const MEMBER_REJOIN_INTERVALS: [Duration; 2] = [Duration::from_secs(47), Duration::from_secs(73)];
const SAMPLE_COUNT: u32 = 180;
/// Most samples must be free of faults, so that the median latency is that of a healthy cluster.
const MIN_SAMPLES_PER_FAULT: u32 = 3;
/// Log compaction and uploads pause during a fault, and need this long between two.
const MIN_FAULT_INTERVAL: Duration = Duration::from_secs(15);
/// Shorter runs do not reach the retention limits, and longer ones need over 500 MB to track the events.
const ALLOWED_DURATION_MINUTES: std::ops::RangeInclusive<f64> = 2.0..=720.0;
/// Shorter runs are still warming up in their second fifth, so growth does not fail them.
const MIN_MINUTES_TO_CHECK_GROWTH: f64 = 10.0;

type ClientTasks = JoinSet<Result<(), BenchError>>;

/// Runs the soak test in the new directory `dir`, writes its chart to `chart_path`, and returns a Markdown table.
///
/// # Errors
/// Fails if an event is lost or repeated, resource use grows, or a fault or a kind of background work did not happen.
pub async fn measure(minutes: f64, dir: PathBuf, chart_path: &Path) -> Result<String, BenchError> {
    if !ALLOWED_DURATION_MINUTES.contains(&minutes) {
        let (min, max) = ALLOWED_DURATION_MINUTES.into_inner();
        return Err(BenchError::other(format!(
            "invalid value {minutes} for --soak: expected {min} to {max} minutes"
        )));
    }
    let mut figures = BenchSuite::new(1.0, &[], &[], &[], dir).await?;
    let bench = figures.bench_runner();
    let (binary, cluster_dir) =
        (bench.binaries.meridian_path().to_path_buf(), bench.cluster_dir.to_path_buf());
    let (mut cluster, proxies) = Box::pin(start_cluster(&binary, &cluster_dir)).await?;
    let mut faults = FaultInjector::new(binary, proxies);

    let duration = Duration::from_secs_f64(minutes * 60.0);
    let [events, tiered_events, compacted_events] =
        [RETAINED, TIERED, COMPACTED].map(|load| load.event_count(duration));
    let (mut clients, mut consumers) = (ClientTasks::new(), Vec::new());
    for region in cluster.regions() {
        let [receipts, tiered_receipts] =
            [events, tiered_events].map(|count| Arc::new(Mutex::new(ReceivedEventTracker::new(count))));
        for membership in MEMBER_REJOIN_INTERVALS {
            let group = format!("soak-{}", region.name);
            clients.spawn(load::consume(region.client.clone(), group, membership, receipts.clone()));
        }
        clients.spawn(load::consume_tiered(region.client.clone(), tiered_receipts.clone()));
        consumers.push((format!("the group in {}", region.name), events, receipts));
        consumers.push((
            format!("the tiered stream's consumer in {}", region.name),
            tiered_events,
            tiered_receipts,
        ));
    }
    let [latencies, unreported_latencies] = [(); 2].map(|()| Arc::new(Mutex::new(Latencies::new())));
    clients.spawn(load::publish(cluster.regions()[0].client.clone(), RETAINED, events, latencies.clone()));
    for (stream_load, count) in [(TIERED, tiered_events), (COMPACTED, compacted_events)] {
        let client = cluster.regions()[faults::KILLED_NODE_INDEX].client.clone();
        clients.spawn(load::publish(client, stream_load, count, unreported_latencies.clone()));
    }

    let sampling =
        sample_with_faults(&mut cluster, &cluster_dir, &mut faults, duration, &latencies, &mut clients);
    let all_series = Box::pin(sampling).await?;
    std::fs::write(chart_path, series::draw_chart(&all_series, minutes)?)
        .map_err(wrap_io_error(format!("write {}", chart_path.display())))?;
    eprintln!("chart written to {}", chart_path.display());
    let [resource_series @ .., ack_p99] = &all_series;
    let growth: Vec<_> =
        resource_series.iter().flat_map(SampleSeries::compare_late_and_early_medians).collect();
    if minutes >= MIN_MINUTES_TO_CHECK_GROWTH {
        figures.record_outcome("the check for growth", check_targets(&growth));
    }
    figures.add(growth);
    figures.add(ack_p99.compare_late_and_early_medians());
    for (consumer, published_count, receipts) in consumers {
        wait_until_received(&consumer, &receipts, &mut clients).await?;
        let repeated_count = receipts.lock().redelivered_count;
        figures.add(vec![BenchMeasurement {
            label: format!("Events that {consumer} received, compared with those published"),
            measured_text: format!("all, and {} again", format_count(repeated_count)),
            baseline_text: format_count(published_count),
            value_checked_against_target: 1.0,
            target_bound: None,
        }]);
    }
    // Every event was received, so a stream with the right number of offsets has stored none twice.
    cluster.verify_convergence(RETAINED.stream, events).await?;
    cluster.verify_event_count(TIERED.stream, tiered_events).await?;
    figures.add(Box::pin(verify_compacted_stream(&cluster, compacted_events)).await?);
    check_no_client_failed(&mut clients)?;
    clients.shutdown().await;
    let activity = faults.count_activity(&cluster).await?;
    figures.record_outcome("the check for faults and background work", check_targets(&activity));
    figures.add(activity);
    // A shutdown removes the data and logs, which a failed run must keep.
    let report = figures.finish_or_fail()?;
    cluster.shutdown().await?;
    Ok(report)
}

fn bucket_dir(cluster_dir: &Path, region: &str) -> PathBuf {
    cluster_dir.join(format!("bucket-{region}"))
}

/// Starts the cluster with its streams, and returns it with the proxies that carry all traffic between its nodes.
async fn start_cluster(binary: &Path, dir: &Path) -> Result<(MeridianCluster, Vec<Proxy>), BenchError> {
    let (mut specs, mut proxies) = (Vec::new(), Vec::new());
    for (id, site) in (1..).zip(loopback_sites(Topology::TwoRegions)) {
        let mut spec = NodeSpec::new(&site, id, SecurityMode::Off)?;
        let proxy = Proxy::start(spec.peer_address()).await?;
        let tiering_settings = create_directory_bucket(&bucket_dir(dir, site.region))?;
        spec.extra_config_toml = format!("{STORAGE_SETTINGS}{tiering_settings}");
        spec.peer_proxy_address = Some(proxy.address);
        specs.push(spec);
        proxies.push(proxy);
    }
    let mut cluster = MeridianCluster::start_nodes(binary, SecurityMode::Off, &specs, dir.into()).await?;
    cluster.set_retention_bytes(RETENTION_BYTES);
    cluster.create_stream(RETAINED.stream).await?;
    let tiered = StreamSettings {
        retention_ms: Some(TIERED_RETENTION_MS),
        ..stream_settings(PARTITIONS_PER_STREAM, &TIERED_LABELS)
    };
    cluster.create_stream_with_settings(TIERED.stream, tiered).await?;
    let compacted = stream_settings(PARTITIONS_PER_STREAM, &COMPACTED_LABELS);
    cluster.create_stream_with_settings(COMPACTED.stream, compacted).await?;
    cluster.regions()[0].client.admin().start_metering(METERING_WINDOW).await?;
    Ok((cluster, proxies))
}

/// Samples the nodes' resource use and, as the last series, the acknowledgement latency. Injects faults between samples.
async fn sample_with_faults(
    cluster: &mut MeridianCluster,
    cluster_dir: &Path,
    faults: &mut FaultInjector,
    duration: Duration,
    latencies: &Mutex<Latencies>,
    clients: &mut ClientTasks,
) -> Result<[SampleSeries; 5], BenchError> {
    let mut memory = SampleSeries::new("Resident memory in MiB", 1.2);
    let mut open_files = SampleSeries::new("Open files", 1.2);
    let mut disk = SampleSeries::new("Disk space in MiB", 1.2);
    let mut bucket = SampleSeries::new("Bucket size in MiB", 1.2);
    let mut ack_p99 = SampleSeries::new("Acknowledgement p99 in ms", 1.5);
    let (started, interval) = (Instant::now(), duration / SAMPLE_COUNT);
    let samples_per_fault =
        (MIN_FAULT_INTERVAL.div_duration_f64(interval).ceil() as u32).max(MIN_SAMPLES_PER_FAULT);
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
            let bucket_bytes = allocated_disk_bytes(&bucket_dir(cluster_dir, node.spec.site.region));
            let descriptors = std::fs::read_dir(format!("/proc/{}/fd", process.pid))
                .map_err(wrap_io_error(format!("list the open files of node {}", process.name)))?;
            memory.push(&process.name, resident_bytes(process.pid)? as f64 / BYTES_PER_MIB);
            open_files.push(&process.name, descriptors.count() as f64);
            disk.push(&process.name, node_disk_bytes as f64 / BYTES_PER_MIB);
            bucket.push(&process.name, bucket_bytes as f64 / BYTES_PER_MIB);
            total_disk_bytes += node_disk_bytes + bucket_bytes;
        }
        if total_disk_bytes > MAX_DISK_BYTES {
            return Err(BenchError::other(format!(
                "retention is not freeing disk space: the nodes and buckets use {total_disk_bytes} bytes"
            )));
        }
        if number.is_multiple_of(SAMPLE_COUNT / 10) {
            eprintln!("soak: {} % done", 100 * number / SAMPLE_COUNT);
        }
        if number.is_multiple_of(samples_per_fault) {
            Box::pin(faults.inject_next(cluster)).await?;
        }
    }
    Ok([memory, open_files, disk, bucket, ack_p99])
}

/// Checks that every region has received all `events` of the compacted stream, and has each key's latest value.
async fn verify_compacted_stream(
    cluster: &MeridianCluster,
    events: u64,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    cluster.verify_event_count(COMPACTED.stream, events).await?;
    let mut figures = Vec::new();
    for region in cluster.regions() {
        let indexes = Box::pin(load::read_compacted(&region.client)).await?;
        load::check_latest_values(&indexes, events).map_err(|fault| {
            BenchError::other(format!("the compacted stream is wrong in {}: {fault}", region.name))
        })?;
        figures.push(BenchMeasurement {
            label: format!(
                "Events left in the compacted stream in {}, compared with those published",
                region.name
            ),
            measured_text: format!("{}, with every latest value", format_count(indexes.len() as u64)),
            baseline_text: format_count(events),
            value_checked_against_target: indexes.len() as f64 / events as f64,
            target_bound: None,
        });
    }
    Ok(figures)
}

/// Fails with the labels of the figures that miss their targets.
fn check_targets(figures: &[BenchMeasurement]) -> Result<(), BenchError> {
    let missed: Vec<&str> =
        figures.iter().filter(|figure| figure.misses_target()).map(|figure| figure.label.as_str()).collect();
    if missed.is_empty() {
        return Ok(());
    }
    Err(BenchError::other(format!("missed targets: {}", missed.join("; "))))
}

/// Returns the error of a client that has failed.
fn check_no_client_failed(clients: &mut ClientTasks) -> Result<(), BenchError> {
    while let Some(result) = clients.try_join_next() {
        result??;
    }
    Ok(())
}

async fn wait_until_received(
    consumer: &str,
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
            return Err(BenchError::other(format!("{consumer} never received {missing_count} events")));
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
