//! Reads events that are only in the bucket.

use std::time::Duration;

use meridian_sdk::types::Partition;
use meridian_sdk::types::settings::{LocalRetention, Setting as _};
use meridian_sdk::v1::KeptLane;
use meridian_sdk::{Client, ClientOptions, Event, PublisherOptions};
use tokio::time::sleep;

use super::store::{CONCURRENT_DOWNLOADS, LINK_DESCRIPTION, LOW_PRIORITY_RUNTIME, SeaweedStore};
use super::{
    BYTES_PER_MIB, SMALL_VALUE_BYTES, STREAM, ratio, restart_node, start_node, stream_settings, time_read,
    wait_for,
};
use crate::cluster::Cluster;
use crate::error::{BenchError, wrap_io_error};
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::latency::Latencies;
use crate::measure::BenchRunner;
use crate::meridian::MeridianCluster;
use crate::pace::EventGenerator;
use crate::plan::{BenchTimings, PublishLoad, TargetBound, VALUE_BYTES};

const COLD_GIB: f64 = 1.0;
/// The default cache size. It scales with the stream, which is read repeatedly and must not fit.
const CACHE_GIB: f64 = 1.0 / 16.0;
const LIVE_STREAM: &str = "live";
const PUBLISHED_EVENTS_PER_SEC: u64 = 2_000;
/// Whether each turn has a cold reader. In this order, a steady drift affects both sides equally.
const TURNS: [bool; 8] = [false, true, true, false, true, false, false, true];
const PARTITIONS: u32 = 200;
const EVENTS_PER_PARTITION: u64 = 2_000;
/// Several retention checks.
const EVICTION_TIME: Duration = Duration::from_secs(5);
const DOWNLOADED_BYTES_METRIC: &str = "meridian_tier_transferred_bytes_total{operation=\"get\"}";

pub async fn measure_rate_and_latency(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut store = SeaweedStore::start(bench.cluster_dir.join("store")).await?;
    let link = store.start_link().map_err(wrap_io_error("start the link to the store"))?;
    let events = (scale.scale_gib_to_bytes(COLD_GIB) / VALUE_BYTES as u64).max(1000);
    let mut cluster = Cluster::Meridian(start_node(bench, &store.node_settings(store.address)).await?);
    for stream in [STREAM, LIVE_STREAM] {
        cluster.create_stream(stream).await?;
    }
    bench.fill_stream(&cluster, STREAM, events).await?;
    let stored_bytes: u64 =
        Box::pin(evict(cluster.as_meridian()?)).await?.iter().map(|lane| lane.bytes).sum();
    let mut figures = Vec::new();
    for (network, address) in [("loopback", store.address), (LINK_DESCRIPTION, link)] {
        let cache_bytes = scale.scale_gib_to_bytes(CACHE_GIB);
        cluster.as_meridian()?.first_node().spec.extra_config_toml =
            format!("{}cache_bytes = '{cache_bytes}B'\n", store.node_settings(address));
        // Both sides count their best attempt.
        let (mut cold_rate, mut store_rate) = (0.0_f64, 0.0_f64);
        for concurrency in CONCURRENT_DOWNLOADS {
            Box::pin(restart_node(bench, cluster.as_meridian()?)).await?;
            bench.wait_until_idle(&cluster).await?;
            store_rate = store_rate.max(Box::pin(store.download_rate(address, concurrency)).await?);
            let (seconds, _) =
                Box::pin(read_cold(cluster.as_meridian()?, None, events, stored_bytes)).await?;
            cold_rate = cold_rate.max(stored_bytes as f64 / seconds);
        }
        let label = format!("a cold read, compared with downloading its objects ({network})");
        let rates = [cold_rate, store_rate].map(|rate| rate / BYTES_PER_MIB);
        figures.push(ratio(&label, rates, "MiB/s", TargetBound::AtLeast(0.7)));
        let label = format!("p99 of an acknowledgement during a cold read ({network})");
        let latencies = Box::pin(measure_publish_p99(bench, scale, &mut cluster, events)).await?;
        figures.push(ratio(&label, latencies, "ms", TargetBound::AtMost(1.2)));
    }
    cluster.shutdown().await?;
    store.shutdown().await?;
    Ok(figures)
}

/// Returns the milliseconds with and without a cold reader.
async fn measure_publish_p99(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    cluster: &mut Cluster,
    events: u64,
) -> Result<[f64; 2], BenchError> {
    let endpoint = cluster.as_meridian()?.regions()[0].endpoint.clone();
    let load = PublishLoad { reader_count: 0, ..PublishLoad::at_fixed_rate(PUBLISHED_EVENTS_PER_SEC) };
    let timings = BenchTimings { measured_period: scale.scaled_duration(4.0), ..BenchTimings::STANDARD };
    let (mut with_reader, mut alone) = (Latencies::new(), Latencies::new());
    for has_reader in TURNS {
        let mut readers = tokio::task::JoinSet::new();
        if has_reader {
            readers.spawn_on(read_repeatedly(endpoint.clone(), events), LOW_PRIORITY_RUNTIME.handle());
        }
        let published = bench.send_load(cluster, LIVE_STREAM, load, timings).await?;
        if let Some(result) = readers.try_join_next() {
            result??;
        }
        let latencies = if has_reader { &mut with_reader } else { &mut alone };
        latencies.merge(&published.ack_latency);
    }
    let p99_ms = |latencies: Latencies| match latencies.quantiles() {
        Some(quantiles) => Ok(quantiles.p99_micros as f64 / 1000.0),
        None => Err(BenchError::other("nothing was acknowledged")),
    };
    Ok([p99_ms(with_reader)?, p99_ms(alone)?])
}

/// Has its own connection, so that its events do not queue ahead of the publisher's acknowledgements.
async fn read_repeatedly(endpoint: String, events: u64) -> Result<(), BenchError> {
    let client = Client::connect(vec![endpoint], ClientOptions::default())?;
    loop {
        time_read(&client, None, events).await?;
    }
}

pub async fn measure_one_partition(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let store = SeaweedStore::start(bench.cluster_dir.join("store")).await?;
    let mut cluster = start_node(bench, &store.node_settings(store.address)).await?;
    cluster.create_stream_with_settings(STREAM, stream_settings(PARTITIONS, &[])).await?;
    let publisher = cluster.regions()[0].client.publisher(STREAM, PublisherOptions::default()).await?;
    let (events, values) = (scale.scale_count(EVENTS_PER_PARTITION), EventGenerator::new(SMALL_VALUE_BYTES));
    // Each batch has one event, and the partitions alternate in the volume.
    for index in 0..events {
        for partition in (0..PARTITIONS).map(Partition) {
            let event = Event::new(values.value_without_header(index));
            drop(publisher.send(Event { partition: Some(partition), ..event }).await?);
        }
        publisher.flush().await?;
    }
    drop(publisher);
    let lanes = Box::pin(evict(&cluster)).await?;
    Box::pin(restart_node(bench, &mut cluster)).await?;
    let stored_bytes = lanes.iter().map(|lane| lane.bytes).sum::<u64>() / u64::from(PARTITIONS);
    let (_, downloaded_bytes) =
        read_cold(&cluster, Some(Partition(PARTITIONS / 2)), events, stored_bytes).await?;
    cluster.shutdown().await?;
    store.shutdown().await?;
    let label = format!("bytes downloaded to read one of {PARTITIONS} partitions, compared with its size");
    let sizes = [downloaded_bytes, stored_bytes as f64].map(|bytes| bytes / 1024.0);
    Ok(vec![ratio(&label, sizes, "KiB", TargetBound::AtMost(2.0))])
}

/// Makes the full stream tiered, so that its segments have the default size. Returns its lanes from before the eviction.
async fn evict(cluster: &MeridianCluster) -> Result<Vec<KeptLane>, BenchError> {
    let admin = cluster.regions()[0].client.admin();
    let lanes = admin.retention(STREAM, None).await?.lanes;
    cluster.add_labels(STREAM, &[(LocalRetention::LABEL, "1")]).await?;
    let is_uploaded = |lane: &KeptLane| lane.tiered.as_ref().map_or(0, |tiered| tiered.next) == lane.next;
    wait_for("the upload", async || Ok(admin.retention(STREAM, None).await?.lanes.iter().all(is_uploaded)))
        .await?;
    sleep(EVICTION_TIME).await;
    // The store does not sync its files, and their writeback would delay the node's own syncs.
    tokio::task::spawn_blocking(rustix::fs::sync).await?;
    Ok(lanes)
}

/// Returns the read's seconds, and the bytes that the node has downloaded since it started, including the manifest.
async fn read_cold(
    cluster: &MeridianCluster,
    partition: Option<Partition>,
    events: u64,
    stored_bytes: u64,
) -> Result<(f64, f64), BenchError> {
    // A killed node repeats its latest evictions.
    sleep(EVICTION_TIME).await;
    let seconds = time_read(&cluster.regions()[0].client, partition, events).await?;
    let cold_bytes = cluster.metric_sum("meridian_tier_read_bytes_total").await?;
    if cold_bytes < 0.99 * stored_bytes as f64 {
        return Err(BenchError::other(format!(
            "only {cold_bytes} of {stored_bytes} bytes were read from segments"
        )));
    }
    Ok((seconds, cluster.metric_sum(DOWNLOADED_BYTES_METRIC).await?))
}
