//! Compares ack latency with 10,000 idle groups and 100,000 idle streams against ten of each.

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_sdk::{GroupOptions, StartFrom};

use super::members::Members;
use super::{Figure, Part, cluster};
use crate::error::BenchError;
use crate::measure::Bench;
use crate::meridian::idle;
use crate::plan::{Bound, Place, Publish};
use crate::tally::Published;
use crate::text::{count, quantiles};

const PACED: &str = "paced";
const GROUP: &str = "workers";
const STREAMS: u64 = 100_000;
const GROUPS: u64 = 10_000;
/// Streams that exist in both measurements, each with an active group. Events are published to one of them.
const FEW: u64 = 10;
const RATE: u64 = 2_000;
const WARMING: u64 = 100_000;
const AT_ONCE: usize = 64;

pub async fn measure(bench: &Bench<'_>, part: Part) -> Result<Vec<Figure>, BenchError> {
    let mut cluster = cluster(bench, Place::Alone).await?;
    let region = &cluster.meridian()?.regions()[0];
    let (client, endpoint) = (region.client.clone(), region.endpoint.clone());
    let mut members = Members::default();
    for number in 0..FEW {
        let stream = if number == 0 { PACED.to_owned() } else { format!("few-{number}") };
        cluster.create(&stream).await?;
        members.join(&endpoint, (&stream, GROUP), GroupOptions::default()).await?;
    }
    bench.fill(&cluster, PACED, part.count(WARMING)).await?;
    bench.settle(&cluster).await?;
    let load = Publish { readers: 0, ..Publish::paced(RATE) };
    let few = bench.send(&cluster, PACED, load, bench.spans).await?;

    let streams = part.count(STREAMS);
    cluster.meridian()?.create_many(streams, None).await?;
    let groups = part.count(GROUPS).min(streams);
    let creating = futures::stream::iter(0..groups).map(|number| {
        let admin = client.admin();
        async move { admin.create_group(&idle(number), GROUP, StartFrom::Start, None).await }
    });
    creating.buffer_unordered(AT_ONCE).try_for_each(|_| async { Ok(()) }).await?;
    bench.settle(&cluster).await?;
    let many = bench.send(&cluster, PACED, load, bench.spans).await?;
    members.stop();
    members.left().await?;
    cluster.end().await?;

    let times = |published: &Published| {
        published.ack.quantiles().ok_or_else(|| BenchError::wrong("nothing was acknowledged"))
    };
    let (few, many) = (times(&few)?, times(&many)?);
    Ok(vec![Figure {
        what: format!(
            "p99 of an acknowledgement with {} groups and {} streams more; beside ten of each",
            count(groups),
            count(streams)
        ),
        ours: format!("{} ms", quantiles(&many)),
        beside: format!("{} ms", quantiles(&few)),
        value: many.p99 as f64 / few.p99.max(1) as f64,
        bound: Some(Bound::AtMost(1.2)),
    }])
}
