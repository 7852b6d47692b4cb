//! Measures the time from SIGKILL of Meridian's home, or of Kafka's leader, until writes are acknowledged again.
//!
//! The producers connect before the signal and publish right after it, so the time includes their retries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use meridian_sdk::{Event, PublisherOptions};
use nix::sys::signal::Signal;
use tokio::time::{sleep, timeout};

use super::{STREAM, TRIALS, has_failed_over, reuse_or_start_kafka, start_surviving_cluster, verify_home};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::ack_tracker::AckTracker;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::kafka::{BatchingMode, StretchedCluster};
use crate::latency::Latencies;
use crate::measure::BenchRunner;
use crate::meridian::{MeridianCluster, idle_stream_name};
use crate::ordered::{FailoverClients, WAIT_BEFORE_HOME_FAILURE, slowest_failover};
use crate::plan::{KafkaTuning, TargetBound};
use crate::text::format_count;

/// The stream that is created last. It is measured in addition to [`STREAM`], which is created first.
const LAST_STREAM: &str = "last";
const PUBLISH_CONCURRENCY: usize = 128;

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    streams: u64,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut seconds = Vec::new();
    for _ in 0..scale.scale_count(TRIALS) {
        seconds.push(Box::pin(run_trial(bench, streams)).await?.as_secs_f64());
    }
    let noun = if streams == 1 { "stream" } else { "streams" };
    let label = format!("Meridian, {} {noun}: longest time until writes resume", format_count(streams));
    Ok(vec![slowest_failover(label, seconds, Some(TargetBound::AtMost(5.0)))])
}

async fn run_trial(bench: &BenchRunner<'_>, streams: u64) -> Result<Duration, BenchError> {
    let cluster = start_surviving_cluster(bench).await?;
    let mut measured_streams = vec![STREAM];
    if let Some(idle_streams) = streams.checked_sub(2) {
        Box::pin(cluster.create_idle_streams(idle_streams, None)).await?;
        Box::pin(cluster.create_stream(LAST_STREAM)).await?;
        measured_streams.push(LAST_STREAM);
        // Write to every stream, because an empty one has no lane for the failover to cut.
        futures::stream::iter(0..idle_streams)
            .map(|number| publish_one_event(&cluster, idle_stream_name(number)))
            .buffer_unordered(PUBLISH_CONCURRENCY)
            .try_collect::<()>()
            .await?;
    }
    let mut clients =
        try_join_all(measured_streams.into_iter().map(|stream| FailoverClients::connect(&cluster, stream)))
            .await?;
    try_join_all(clients.iter_mut().map(|clients| clients.measure_delivery_time("before"))).await?;
    sleep(WAIT_BEFORE_HOME_FAILURE).await;
    verify_home(&cluster).await?;

    cluster.all_nodes()[0].signal(Signal::SIGKILL)?;
    let times =
        try_join_all(clients.iter_mut().map(|clients| clients.measure_delivery_time("after"))).await?;
    if !has_failed_over(&cluster).await? {
        return Err(BenchError::other("writes resumed without a failover"));
    }
    drop(clients);
    cluster.all_nodes().iter().try_for_each(|node| node.signal(Signal::SIGKILL))?;
    cluster.shutdown().await?;
    Ok(times.iter().map(|time| time.until_acknowledged).max().unwrap_or_default())
}

async fn publish_one_event(cluster: &MeridianCluster, stream: String) -> Result<(), BenchError> {
    let publisher = cluster.regions()[0].client.publisher(&stream, PublisherOptions::default()).await?;
    publisher.send(Event::new(Bytes::from_static(b"one"))).await?.await?;
    Ok(())
}

/// The first trial uses the `running` cluster, if there is one.
pub async fn measure_kafka(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    mut running: Option<StretchedCluster>,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut seconds = Vec::new();
    for _ in 0..scale.scale_count(TRIALS) {
        let mut cluster = reuse_or_start_kafka(bench, running.take()).await?;
        let time = timeout(DEFAULT_STEP_TIMEOUT, Box::pin(run_kafka_trial(bench, &mut cluster)))
            .await
            .map_err(|_| BenchError::other("Kafka did not acknowledge an event in time"))??;
        seconds.push(time.as_secs_f64());
        cluster.remove().await?;
    }
    Ok(vec![slowest_failover("Kafka, 1 topic: longest time until writes resume".to_owned(), seconds, None)])
}

async fn run_kafka_trial(
    bench: &BenchRunner<'_>,
    cluster: &mut StretchedCluster,
) -> Result<Duration, BenchError> {
    cluster.create_topic(STREAM).await?;
    // The tracker starts without permits, so acquiring one waits for an acknowledgement or a failure.
    let tracker = Arc::new(AckTracker::new(bench.timings, Some(0)));
    let mut publisher = cluster
        .broker_client
        .connect_publisher(STREAM, KafkaTuning::Latency, BatchingMode::Batched, Arc::clone(&tracker))
        .await?;
    publisher.send(Bytes::from_static(b"key"), Bytes::from_static(b"before"), Duration::ZERO).await?;
    tracker.acquire_in_flight_permit().await;
    sleep(WAIT_BEFORE_HOME_FAILURE).await;
    cluster.verify_topic(STREAM, 1).await?;

    cluster.kill_leader()?;
    let killed_at = Instant::now();
    publisher.send(Bytes::from_static(b"key"), Bytes::from_static(b"after"), Duration::ZERO).await?;
    tracker.acquire_in_flight_permit().await;
    let time = killed_at.elapsed();
    tracker.finish(Latencies::new(), Duration::ZERO)?;
    Ok(time)
}
