//! Measures a node's background CPU use with 100,000 streams, each with one event and a week of retention.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use meridian_sdk::v1::{Event, PublishRequest, StreamRef};
use tokio::time::sleep;

use super::{Figure, Part, world};
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::measure::Bench;
use crate::meridian::{connect, idle};
use crate::plan::Bound;
use crate::usage::Snapshot;

const STREAMS: u64 = 100_000;
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
const AT_ONCE: usize = 64;

pub async fn measure(bench: &Bench<'_>, part: Part) -> Result<Vec<Figure>, BenchError> {
    let mut cluster = Cluster::Meridian(world(bench, part).await?);
    bench.settle(&cluster).await?;
    let without = cores(&cluster, part).await?;
    let streams = part.count(STREAMS);
    let world = cluster.meridian()?;
    world.create_many(streams, Some(WEEK)).await?;
    let client = connect(&world.regions()[0]).await?;
    let publishing = futures::stream::iter(0..streams).map(|number| {
        let mut client = client.clone();
        let stream = Some(StreamRef { tenant: "default".to_owned(), stream: idle(number) });
        let event = Event { value: Some(Bytes::from_static(b"one")), ..Event::default() };
        let request = PublishRequest { stream, events: vec![event], ..PublishRequest::default() };
        async move { client.publish(request).await.map(drop) }
    });
    publishing.buffer_unordered(AT_ONCE).try_for_each(|()| async { Ok(()) }).await?;
    bench.settle(&cluster).await?;
    let with = cores(&cluster, part).await?;
    cluster.end().await?;
    Ok(vec![Figure {
        what: format!("cores in the background, {streams} streams with retention; beside none"),
        ours: format!("{:.2} %", with * 100.0),
        beside: format!("{:.2} %", without * 100.0),
        value: with,
        bound: Some(Bound::AtMost(0.02)),
    }])
}

async fn cores(cluster: &Cluster, part: Part) -> Result<f64, BenchError> {
    let before = Snapshot::take(&cluster.nodes())?;
    sleep(part.time(60.0)).await;
    let usage = before.usage(&cluster.nodes())?;
    Ok(usage.servers() / usage.took.as_secs_f64())
}
