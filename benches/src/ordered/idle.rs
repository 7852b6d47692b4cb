//! Measures the cost of idle ordered streams: CPU time, disk writes and link traffic. The baseline is the same number
//! of ordinary streams. One event is published to each stream and read before the measurement.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use meridian_sdk::{ConsumerOptions, Event, Item, PublisherOptions, StartFrom};
use tokio::time::{sleep, timeout};

use super::{StreamKind, node_specs, start_cluster};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::links::Proxy;
use crate::measure::BenchRunner;
use crate::meridian::{MeridianCluster, idle_stream_name};
use crate::plan::TargetBound;
use crate::text::format_count;
use crate::usage::{CpuSnapshot, disk_bytes_written, print_phase_for_profiler};

const STREAM_COUNT: u64 = 1_000;
const PUBLISH_CONCURRENCY: usize = 64;
/// Time between the last event and the measurement. It is not scaled, because a node stops an idle ordered stream's
/// sequencer task only after 15 s.
const IDLE_WAIT_BEFORE_MEASURING: Duration = Duration::from_secs(20);
/// Length of the measurement before scaling. It covers one retention pass over the ordered streams' order records.
const MEASURED_SECS: f64 = 30.0;

/// The resource use of all nodes together.
struct IdleResourceUsage {
    cpu_percent_of_one_core: f64,
    disk_bytes_per_sec: f64,
    link_bytes_per_sec: f64,
}

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let (streams, duration) = (scale.scale_count(STREAM_COUNT), scale.scaled_duration(MEASURED_SECS));
    let ordinary =
        Box::pin(measure_idle_resource_usage(bench, StreamKind::Ordinary, streams, duration)).await?;
    let ordered =
        Box::pin(measure_idle_resource_usage(bench, StreamKind::Ordered, streams, duration)).await?;
    let subject = format!("{} idle ordered streams; ordinary streams", format_count(streams));
    let bytes_figure = |name: &str, measured: f64, baseline: f64| BenchMeasurement {
        label: format!("{name} of {subject}; the excess per stream"),
        measured_text: format!("{} B/s", format_count(measured as u64)),
        baseline_text: format!("{} B/s", format_count(baseline as u64)),
        value_checked_against_target: (measured - baseline) / streams as f64,
        target_bound: Some(TargetBound::AtMost(1.0)),
    };
    Ok(vec![
        BenchMeasurement {
            label: format!("CPU use of {subject}; the excess in % of a core"),
            measured_text: format!("{:.2} %", ordered.cpu_percent_of_one_core),
            baseline_text: format!("{:.2} %", ordinary.cpu_percent_of_one_core),
            value_checked_against_target: ordered.cpu_percent_of_one_core - ordinary.cpu_percent_of_one_core,
            target_bound: Some(TargetBound::AtMost(1.0)),
        },
        bytes_figure("disk writes", ordered.disk_bytes_per_sec, ordinary.disk_bytes_per_sec),
        bytes_figure("link traffic", ordered.link_bytes_per_sec, ordinary.link_bytes_per_sec),
    ])
}

async fn measure_idle_resource_usage(
    bench: &BenchRunner<'_>,
    kind: StreamKind,
    streams: u64,
    duration: Duration,
) -> Result<IdleResourceUsage, BenchError> {
    let (mut specs, mut proxies) = (node_specs()?, Vec::new());
    for spec in &mut specs {
        let proxy = Proxy::start(spec.peer_address()).await?;
        spec.peer_proxy_address = Some(proxy.address);
        proxies.push(proxy);
    }
    let cluster = start_cluster(bench, &specs, &[kind]).await?;
    cluster.create_idle_streams_with_settings(streams, kind.settings()).await?;
    futures::stream::iter(0..streams)
        .map(|number| publish_and_read_one_event(&cluster, idle_stream_name(number)))
        .buffer_unordered(PUBLISH_CONCURRENCY)
        .try_collect::<()>()
        .await?;
    sleep(IDLE_WAIT_BEFORE_MEASURING).await;

    let nodes = cluster.node_processes();
    let disk_bytes = || nodes.iter().map(|node| disk_bytes_written(node.pid)).sum::<Result<u64, _>>();
    let link_bytes =
        || proxies.iter().map(|proxy| proxy.bytes_from_node() + proxy.bytes_to_node()).sum::<u64>();
    print_phase_for_profiler(kind.name(), &nodes);
    let (cpu_before, disk_before, link_before) = (CpuSnapshot::capture(&nodes)?, disk_bytes()?, link_bytes());
    sleep(duration).await;
    let usage = cpu_before.usage_until_now(&nodes)?;
    let seconds = usage.elapsed.as_secs_f64();
    let cost = IdleResourceUsage {
        cpu_percent_of_one_core: usage.server_cpu_secs() / seconds * 100.0,
        disk_bytes_per_sec: (disk_bytes()? - disk_before) as f64 / seconds,
        link_bytes_per_sec: (link_bytes() - link_before) as f64 / seconds,
    };
    print_phase_for_profiler("end", &[]);
    cluster.shutdown().await?;
    Ok(cost)
}

/// Publishes one event in the second region, and reads it in the third.
async fn publish_and_read_one_event(cluster: &MeridianCluster, stream: String) -> Result<(), BenchError> {
    let publisher = cluster.regions()[1].client.publisher(&stream, PublisherOptions::default()).await?;
    publisher.send(Event::new(Bytes::from_static(b"one"))).await?.await?;
    let options = ConsumerOptions { from: StartFrom::Start, ..ConsumerOptions::default() };
    let mut consumer = cluster.regions()[2].client.consumer(&stream, options)?;
    let read = async {
        while !matches!(consumer.next().await?, Item::Event(_)) {}
        Ok::<_, BenchError>(())
    };
    timeout(DEFAULT_STEP_TIMEOUT, Box::pin(read))
        .await
        .map_err(|_| BenchError::other(format!("the event of stream {stream} was not delivered in time")))?
}
