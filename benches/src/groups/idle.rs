//! Compares ack latency with 10,000 idle groups and 100,000 idle streams against ten of each.

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_sdk::{GroupOptions, StartFrom};

use super::members::Members;
use super::{Figure, Scale, start_cluster};
use crate::ack_tracker::PublishStats;
use crate::error::BenchError;
use crate::measure::Bench;
use crate::meridian::idle_stream_name;
use crate::plan::{Bound, PublishLoad, Topology};
use crate::text::{count, quantiles};

const PACED_STREAM: &str = "paced";
const GROUP: &str = "workers";
const STREAMS: u64 = 100_000;
const GROUPS: u64 = 10_000;
/// Streams that exist in both measurements, each with an active group. Events are published to one of them.
const BASELINE_STREAMS: u64 = 10;
const RATE: u64 = 2_000;
const WARM_UP_EVENTS: u64 = 100_000;
const CONCURRENCY: usize = 64;

pub async fn measure(bench: &Bench<'_>, scale: Scale) -> Result<Vec<Figure>, BenchError> {
    let mut cluster = start_cluster(bench, Topology::SingleNode).await?;
    let region = &cluster.meridian()?.regions()[0];
    let (client, endpoint) = (region.client.clone(), region.endpoint.clone());
    let mut members = Members::default();
    for number in 0..BASELINE_STREAMS {
        let stream = if number == 0 { PACED_STREAM.to_owned() } else { format!("few-{number}") };
        cluster.create_stream(&stream).await?;
        members.join(&endpoint, (&stream, GROUP), GroupOptions::default()).await?;
    }
    bench.fill(&cluster, PACED_STREAM, scale.count(WARM_UP_EVENTS)).await?;
    bench.wait_until_idle(&cluster).await?;
    let load = PublishLoad { readers: 0, ..PublishLoad::paced(RATE) };
    let few = bench.send(&cluster, PACED_STREAM, load, bench.timings).await?;

    let streams = scale.count(STREAMS);
    cluster.meridian()?.create_idle_streams(streams, None).await?;
    let groups = scale.count(GROUPS).min(streams);
    let creating = futures::stream::iter(0..groups).map(|number| {
        let admin = client.admin();
        async move { admin.create_group(&idle_stream_name(number), GROUP, StartFrom::Start, None).await }
    });
    creating.buffer_unordered(CONCURRENCY).try_for_each(|_| async { Ok(()) }).await?;
    bench.wait_until_idle(&cluster).await?;
    let many = bench.send(&cluster, PACED_STREAM, load, bench.timings).await?;
    members.stop();
    members.wait_until_left().await?;
    cluster.shutdown().await?;

    let ack_quantiles = |published: &PublishStats| {
        published.ack.quantiles().ok_or_else(|| BenchError::other("nothing was acknowledged"))
    };
    let (few, many) = (ack_quantiles(&few)?, ack_quantiles(&many)?);
    Ok(vec![Figure {
        label: format!(
            "p99 of an acknowledgement with {} groups and {} streams more; beside ten of each",
            count(groups),
            count(streams)
        ),
        ours: format!("{} ms", quantiles(&many)),
        baseline: format!("{} ms", quantiles(&few)),
        value: many.p99 as f64 / few.p99.max(1) as f64,
        bound: Some(Bound::AtMost(1.2)),
    }])
}
