//! Measures whether idle consumer groups and streams slow down publishing. Compares the ack latency of a node with
//! 10,000 groups and 100,000 streams against a node with ten of each.

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_sdk::{GroupOptions, StartFrom};

use super::members::RunningGroupMembers;
use super::{BenchMeasurement, WorkloadScale, start_cluster};
use crate::ack_tracker::PublishStats;
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::meridian::idle_stream_name;
use crate::plan::{PublishLoad, TargetBound, Topology};
use crate::text::{format_count, format_quantiles};

const FIXED_RATE_STREAM: &str = "paced";
const GROUP: &str = "workers";
const IDLE_STREAM_COUNT: u64 = 100_000;
const IDLE_GROUP_COUNT: u64 = 10_000;
/// The number of streams in the baseline measurement, each with an active group. These streams remain for the second
/// measurement, and events are published to only one of them.
const BASELINE_STREAM_COUNT: u64 = 10;
const EVENTS_PER_SEC: u64 = 2_000;
const WARM_UP_EVENTS: u64 = 100_000;
const CREATE_CONCURRENCY: usize = 64;

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut cluster = start_cluster(bench, Topology::SingleNode).await?;
    let region = &cluster.as_meridian()?.regions()[0];
    let (client, endpoint) = (region.client.clone(), region.endpoint.clone());
    let mut members = RunningGroupMembers::default();
    for number in 0..BASELINE_STREAM_COUNT {
        let stream = if number == 0 { FIXED_RATE_STREAM.to_owned() } else { format!("few-{number}") };
        cluster.create_stream(&stream).await?;
        members.join(&endpoint, (&stream, GROUP), GroupOptions::default()).await?;
    }
    bench.fill_stream(&cluster, FIXED_RATE_STREAM, scale.scale_count(WARM_UP_EVENTS)).await?;
    bench.wait_until_idle(&cluster).await?;
    let load = PublishLoad { reader_count: 0, ..PublishLoad::at_fixed_rate(EVENTS_PER_SEC) };
    let baseline_acks = bench.send_load(&cluster, FIXED_RATE_STREAM, load, bench.timings).await?;

    let streams = scale.scale_count(IDLE_STREAM_COUNT);
    cluster.as_meridian()?.create_idle_streams(streams, None).await?;
    let group_count = scale.scale_count(IDLE_GROUP_COUNT).min(streams);
    let create_requests = futures::stream::iter(0..group_count).map(|number| {
        let admin = client.admin();
        async move { admin.create_group(&idle_stream_name(number), GROUP, StartFrom::Start, None).await }
    });
    create_requests.buffer_unordered(CREATE_CONCURRENCY).try_for_each(|_| async { Ok(()) }).await?;
    bench.wait_until_idle(&cluster).await?;
    let acks_with_idle_groups = bench.send_load(&cluster, FIXED_RATE_STREAM, load, bench.timings).await?;
    members.stop();
    members.wait_until_all_left().await?;
    cluster.shutdown().await?;

    let ack_quantiles = |publish_stats: &PublishStats| {
        publish_stats.ack_latency.quantiles().ok_or_else(|| BenchError::other("nothing was acknowledged"))
    };
    let (baseline_acks, acks_with_idle_groups) =
        (ack_quantiles(&baseline_acks)?, ack_quantiles(&acks_with_idle_groups)?);
    Ok(vec![BenchMeasurement {
        label: format!(
            "p99 of an acknowledgement with {} groups and {} streams more; compared with ten of each",
            format_count(group_count),
            format_count(streams)
        ),
        measured_text: format!("{} ms", format_quantiles(&acks_with_idle_groups)),
        baseline_text: format!("{} ms", format_quantiles(&baseline_acks)),
        value_checked_against_target: acks_with_idle_groups.p99_micros as f64
            / baseline_acks.p99_micros.max(1) as f64,
        target_bound: Some(TargetBound::AtMost(1.2)),
    }])
}
