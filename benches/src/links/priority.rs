//! Measures the replication lag of a high-priority stream while another stream's backlog saturates the link. The
//! bottleneck is first the link's bandwidth limit, and then a slow network.

use std::time::Duration;

use meridian_sdk::v1::{LinkUpdate, StreamPriority, StreamSettings};

use super::{
    expect_meridian_cluster, mirrored_bytes_per_sec_during, set_link_paused, start_behind_proxy, update_link,
};
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::measure::BenchRunner;
use crate::plan::{BenchTimings, PARTITIONS_PER_STREAM, PublishLoad, TargetBound, Topology, VALUE_BYTES};
use crate::text::{format_mib, format_ms};

const BACKLOG_STREAM: &str = "backlog";
/// One high-priority stream for each of the two measurements, because a reader must start on an empty stream.
const URGENT_STREAMS: [&str; 2] = ["urgent-1", "urgent-2"];
const ROUND_TRIP_MS: u64 = 80;
const LINK_CAPACITY_BYTES_PER_SEC: u64 = 20 << 20;
const URGENT_EVENTS_PER_SEC: u64 = 200;
const WARM_UP_PERIOD: Duration = Duration::from_secs(3);

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let measured_period = scale.scaled_duration(15.0);
    let timings = BenchTimings { warm_up_period: WARM_UP_PERIOD, measured_period, ..bench.timings };
    let bench = &BenchRunner { timings, ..*bench };
    let settings = format!("\n[wan]\nus-eu = \"{ROUND_TRIP_MS}ms\"\n");
    let (cluster, proxy) = start_behind_proxy(bench, &["us", "eu"], &settings).await?;
    let nodes = expect_meridian_cluster(&cluster);
    nodes.create_stream(BACKLOG_STREAM).await?;
    for stream in URGENT_STREAMS {
        let (partitions, priority) = (PARTITIONS_PER_STREAM, StreamPriority::High.into());
        nodes
            .create_stream_with_settings(
                stream,
                StreamSettings { partitions, priority, ..Default::default() },
            )
            .await?;
    }
    set_link_paused(nodes, true).await?;
    // Add the bytes that are mirrored during both measurements, so that a full backlog still remains at their end.
    let mirrored_bytes = 2 * LINK_CAPACITY_BYTES_PER_SEC * ((WARM_UP_PERIOD + measured_period).as_secs() + 2);
    let events = (scale.scale_gib_to_bytes(1.0) + mirrored_bytes) / VALUE_BYTES as u64;
    bench.fill_stream(&cluster, BACKLOG_STREAM, events).await?;

    let limit = Some(LINK_CAPACITY_BYTES_PER_SEC);
    update_link(nodes, LinkUpdate { max_bytes_per_second: limit, paused: Some(false), ..Default::default() })
        .await?;
    let mut figures = measure_lag(bench, &cluster, URGENT_STREAMS[0], "bandwidth limit").await?;
    proxy.set_bandwidth_limit(limit);
    update_link(nodes, LinkUpdate { remove_limit: true, ..Default::default() }).await?;
    figures.extend(measure_lag(bench, &cluster, URGENT_STREAMS[1], "slow network").await?);

    proxy.set_bandwidth_limit(None);
    cluster.verify_convergence(BACKLOG_STREAM, events).await?;
    cluster.shutdown().await?;
    Ok(figures)
}

/// Publishes to `stream` and reads it in the destination region. Reports the lag, and the backlog's mirroring rate
/// meanwhile.
async fn measure_lag(
    bench: &BenchRunner<'_>,
    cluster: &Cluster,
    stream: &str,
    bottleneck: &str,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let load = PublishLoad::at_fixed_rate(URGENT_EVENTS_PER_SEC);
    let publish = Box::pin(bench.measure_publish(cluster, Topology::TwoRegions, load, (stream, 0)));
    let (backlog_rate, outcome) =
        mirrored_bytes_per_sec_during(expect_meridian_cluster(cluster), BACKLOG_STREAM, publish).await?;
    let lag = outcome?.delivery_latency.ok_or_else(|| BenchError::other("no event was read"))?;
    Ok(vec![
        BenchMeasurement {
            label: format!(
                "{bottleneck}: p99 lag of a high-priority stream; the round trip; the excess in ms"
            ),
            measured_text: format!(
                "{} ms (p50: {} ms)",
                format_ms(lag.p99_micros),
                format_ms(lag.p50_micros)
            ),
            baseline_text: format!("{ROUND_TRIP_MS} ms"),
            value_checked_against_target: lag.p99_micros as f64 / 1000.0 - ROUND_TRIP_MS as f64,
            target_bound: Some(TargetBound::AtMost(100.0)),
        },
        BenchMeasurement {
            label: format!("{bottleneck}: the backlog's rate meanwhile; the link's capacity"),
            measured_text: format!("{} MiB/s", format_mib(backlog_rate)),
            baseline_text: format!("{} MiB/s", format_mib(LINK_CAPACITY_BYTES_PER_SEC as f64)),
            value_checked_against_target: backlog_rate / LINK_CAPACITY_BYTES_PER_SEC as f64,
            target_bound: Some(TargetBound::AtLeast(0.8)),
        },
    ])
}
