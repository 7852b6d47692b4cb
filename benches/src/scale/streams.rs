//! Measures a node's memory, restart time and acknowledgement latency with a million streams of one event each.

use std::time::Instant;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use meridian_sdk::v1::{Event, PublishRequest, StreamRef};

use super::{EVENTS_PER_SECOND, STREAM, publish_for, start_cluster};
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::measure::BenchRunner;
use crate::meridian::{MeridianCluster, connect_event_client, idle_stream_name};
use crate::ordered::require_latency_quantiles;
use crate::plan::TargetBound;
use crate::text::format_count;
use crate::usage::peak_resident_bytes;

const STREAM_COUNT: u64 = 1_000_000;
const PUBLISH_CONCURRENCY: usize = 64;

struct NodeFigures {
    peak_memory_gib: f64,
    restart_secs: f64,
    ack_p99_ms: f64,
}

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let (mut cluster, count) = (start_cluster(bench, &["us"]).await?, scale.scale_count(STREAM_COUNT));
    cluster.create_stream(STREAM).await?;
    let one = Box::pin(measure_node(bench, &mut cluster, scale)).await?;
    cluster.create_idle_streams(count, None).await?;
    publish_to_idle_streams(&cluster, count).await?;
    let many = Box::pin(measure_node(bench, &mut cluster, scale)).await?;
    cluster.verify_event_count(&idle_stream_name(count - 1), 1).await?;
    cluster.shutdown().await?;
    let rows = [
        ("peak memory", "GiB", many.peak_memory_gib, one.peak_memory_gib, 1.0, 1.5),
        ("restart after SIGKILL", "s", many.restart_secs, one.restart_secs, 1.0, 15.0),
        ("acknowledgement p99", "ms", many.ack_p99_ms, one.ack_p99_ms, one.ack_p99_ms, 1.2),
    ];
    let figures = rows.map(|(name, unit, measured, baseline, divisor, limit)| BenchMeasurement {
        label: format!("{name} with {} streams; with one", format_count(count)),
        measured_text: format!("{measured:.2} {unit}"),
        baseline_text: format!("{baseline:.2} {unit}"),
        value_checked_against_target: measured / divisor,
        target_bound: Some(TargetBound::AtMost(limit)),
    });
    Ok(figures.into())
}

pub async fn publish_to_idle_streams(cluster: &MeridianCluster, count: u64) -> Result<(), BenchError> {
    let client = connect_event_client(&cluster.regions()[0]).await?;
    let publishes = futures::stream::iter(0..count).map(|number| {
        let mut client = client.clone();
        let stream = Some(StreamRef { tenant: "default".to_owned(), stream: idle_stream_name(number) });
        let event = Event { value: Some(Bytes::from_static(b"one")), ..Event::default() };
        let request = PublishRequest { stream, events: vec![event], ..PublishRequest::default() };
        async move { client.publish(request).await.map(drop) }
    });
    Ok(publishes.buffer_unordered(PUBLISH_CONCURRENCY).try_collect::<()>().await?)
}

async fn measure_node(
    bench: &BenchRunner<'_>,
    cluster: &mut MeridianCluster,
    scale: WorkloadScale,
) -> Result<NodeFigures, BenchError> {
    let latencies =
        publish_for(&cluster.regions()[0].client, EVENTS_PER_SECOND, scale.scaled_duration(60.0)).await?;
    let node = cluster.first_node();
    let peak_before_restart = peak_resident_bytes(node.node_process().pid)?;
    node.kill().await?;
    let started_at = Instant::now();
    node.restart(bench.binaries.meridian_path())?;
    node.wait_until_ready().await?;
    Ok(NodeFigures {
        restart_secs: started_at.elapsed().as_secs_f64(),
        peak_memory_gib: peak_resident_bytes(node.node_process().pid)?.max(peak_before_restart) as f64
            / f64::from(1u32 << 30),
        ack_p99_ms: require_latency_quantiles(&latencies)?.p99_micros as f64 / 1_000.0,
    })
}
