//! Reads events that are only in the bucket.

use std::time::Duration;

use meridian_sdk::types::Partition;
use meridian_sdk::types::settings::{LocalRetention, Setting as _};
use meridian_sdk::v1::KeptLane;
use meridian_sdk::{Event, PublisherOptions};
use tokio::time::sleep;

use super::store::SeaweedStore;
use super::{
    BYTES_PER_MIB, SMALL_VALUE_BYTES, STREAM, ratio, restart_node, start_node, stream_settings, time_read,
    wait_for,
};
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::latency::Latencies;
use crate::measure::BenchRunner;
use crate::meridian::MeridianCluster;
use crate::pace::EventGenerator;
use crate::plan::{BenchTimings, PublishLoad, TargetBound, VALUE_BYTES};

const COLD_GIB: f64 = 2.0;
const LIVE_STREAM: &str = "live";
const PUBLISHED_EVENTS_PER_SEC: u64 = 2_000;
/// Whether each turn has a cold reader. In this order, a steady drift affects both sides equally.
const TURNS: [bool; 4] = [false, true, true, false];
const PARTITIONS: u32 = 200;
const EVENTS_PER_PARTITION: u64 = 2_000;
/// Several retention checks.
const EVICTION_TIME: Duration = Duration::from_secs(5);
const DOWNLOADED_BYTES_METRIC: &str = "meridian_tier_transferred_bytes_total{operation=\"get\"}";

pub async fn measure_rate_and_latency(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let store = SeaweedStore::start(bench.cluster_dir.join("store")).await?;
    let events = (scale.scale_gib_to_bytes(COLD_GIB) / VALUE_BYTES as u64).max(1000);
    // The stream must not fit into the cache, because it is read repeatedly.
    let settings = format!("{}cache_bytes = '{}B'\n", store.node_settings(), events * VALUE_BYTES as u64 / 8);
    let mut cluster = Cluster::Meridian(start_node(bench, &settings).await?);
    for stream in [STREAM, LIVE_STREAM] {
        cluster.create_stream(stream).await?;
    }
    bench.fill_stream(&cluster, STREAM, events).await?;
    let stored_bytes =
        Box::pin(evict(bench, cluster.as_meridian()?)).await?.iter().map(|lane| lane.bytes).sum();
    bench.wait_until_idle(&cluster).await?;
    let store_rate = store.best_download_rate().await?;
    let (seconds, _) = read_cold(cluster.as_meridian()?, None, events, stored_bytes).await?;

    let client = cluster.as_meridian()?.regions()[0].client.clone();
    let load = PublishLoad { reader_count: 0, ..PublishLoad::at_fixed_rate(PUBLISHED_EVENTS_PER_SEC) };
    let timings = BenchTimings { measured_period: scale.scaled_duration(10.0), ..bench.timings };
    let (mut with_reader, mut alone) = (Latencies::new(), Latencies::new());
    for has_reader in TURNS {
        // The reader has its own task, so that it does not delay the publisher.
        let mut readers = tokio::task::JoinSet::new();
        if has_reader {
            let client = client.clone();
            readers.spawn(async move {
                loop {
                    if let Err(error) = time_read(&client, None, events).await {
                        return error;
                    }
                }
            });
        }
        let published = bench.send_load(&cluster, LIVE_STREAM, load, timings).await?;
        if let Some(error) = readers.try_join_next() {
            return Err(error?);
        }
        let latencies = if has_reader { &mut with_reader } else { &mut alone };
        latencies.merge(&published.ack_latency);
    }
    cluster.shutdown().await?;
    store.shutdown().await?;

    let p99_ms = |latencies: Latencies| match latencies.quantiles() {
        Some(quantiles) => Ok(quantiles.p99_micros as f64 / 1000.0),
        None => Err(BenchError::other("nothing was acknowledged")),
    };
    let rates = [stored_bytes as f64 / seconds, store_rate].map(|rate| rate / BYTES_PER_MIB);
    Ok(vec![
        ratio(
            "a cold read, compared with downloading its objects",
            rates,
            "MiB/s",
            TargetBound::AtLeast(0.7),
        ),
        ratio(
            "p99 of an acknowledgement during a cold read",
            [p99_ms(with_reader)?, p99_ms(alone)?],
            "ms",
            TargetBound::AtMost(1.2),
        ),
    ])
}

pub async fn measure_one_partition(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let store = SeaweedStore::start(bench.cluster_dir.join("store")).await?;
    let mut cluster = start_node(bench, &store.node_settings()).await?;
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
    let lanes = Box::pin(evict(bench, &mut cluster)).await?;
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
async fn evict(bench: &BenchRunner<'_>, cluster: &mut MeridianCluster) -> Result<Vec<KeptLane>, BenchError> {
    let admin = cluster.regions()[0].client.admin();
    let (lanes, stream) = (admin.retention(STREAM, None).await?.lanes, admin.get_stream(STREAM).await?);
    let mut settings = stream.settings.unwrap_or_default();
    settings.labels.insert(LocalRetention::LABEL.into(), "1".into());
    admin.update_stream(STREAM, settings, stream.version).await?;
    let is_uploaded = |lane: &KeptLane| lane.tiered.as_ref().map_or(0, |tiered| tiered.next) == lane.next;
    wait_for("the upload", async || Ok(admin.retention(STREAM, None).await?.lanes.iter().all(is_uploaded)))
        .await?;
    sleep(EVICTION_TIME).await;
    restart_node(bench, cluster).await?;
    sleep(EVICTION_TIME).await;
    Ok(lanes)
}

/// Returns the read's seconds, and the bytes that the node has downloaded since it started, including the manifest.
async fn read_cold(
    cluster: &MeridianCluster,
    partition: Option<Partition>,
    events: u64,
    stored_bytes: u64,
) -> Result<(f64, f64), BenchError> {
    let seconds = time_read(&cluster.regions()[0].client, partition, events).await?;
    let cold_bytes = cluster.metric_sum("meridian_tier_read_bytes_total").await?;
    if cold_bytes < 0.99 * stored_bytes as f64 {
        return Err(BenchError::other(format!(
            "only {cold_bytes} of {stored_bytes} bytes were read from segments"
        )));
    }
    Ok((seconds, cluster.metric_sum(DOWNLOADED_BYTES_METRIC).await?))
}
