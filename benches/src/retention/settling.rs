//! Compares ack latency while a deleted stream's files are being settled (compacted) with the same load just before.

use std::time::Instant;

use tokio::time::sleep;

use super::{Figure, Part, world};
use crate::PATIENCE;
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::measure::Bench;
use crate::plan::{Bound, Publish, VALUE_BYTES};
use crate::tally::Published;
use crate::text::quantiles;

const KEPT: &str = "kept";
const DELETED: &str = "deleted";
const PACED: &str = "paced";
/// Size of each of the retained and deleted streams.
const STORED_GIB: f64 = 4.0;
/// The two streams are filled alternately, so that every file holds much of both.
const TURNS: u64 = 256;
const RATE: u64 = 2_000;
const DEAD: &str = "meridian_volume_dead_bytes";
/// Settling is finished when less than one file's worth of dead bytes remains.
const DONE: f64 = 64e6;
const SETTLED: &str = "meridian_settled_files_total";

pub async fn measure(bench: &Bench<'_>, part: Part) -> Result<Vec<Figure>, BenchError> {
    let mut cluster = Cluster::Meridian(world(bench, part).await?);
    for stream in [KEPT, DELETED, PACED] {
        cluster.create(stream).await?;
    }
    let events = part.bytes(STORED_GIB) / VALUE_BYTES as u64;
    let turns = part.count(TURNS);
    for _ in 0..turns {
        for stream in [KEPT, DELETED] {
            bench.fill(&cluster, stream, (events / turns).max(1)).await?;
        }
    }
    bench.settle(&cluster).await?;
    let load = Publish { readers: 0, ..Publish::paced(RATE) };
    let before = bench.send(&cluster, PACED, load, bench.spans).await?;

    let world = cluster.meridian()?;
    world.regions()[0].client.admin().delete_stream(DELETED).await?;
    let begun = Instant::now();
    while world.first().metric(SETTLED).await? < 1.0 {
        if begun.elapsed() > PATIENCE {
            return Err(BenchError::wrong("a deleted stream's files are not settled"));
        }
        sleep(part.time(1.0) / 10).await;
    }
    let first = world.first().metric(SETTLED).await?;
    let meanwhile = bench.send(&cluster, PACED, load, bench.spans).await?;
    let world = cluster.meridian()?;
    let settled = world.first().metric(SETTLED).await? - first;
    let left = world.first().metric(DEAD).await?;
    cluster.end().await?;

    let times = |published: &Published| {
        published.ack.quantiles().ok_or_else(|| BenchError::wrong("nothing was acknowledged"))
    };
    let (before, meanwhile) = (times(&before)?, times(&meanwhile)?);
    // If few dead bytes remain, settling finished before the load did.
    let note = if left > DONE { "to its end" } else { "NOT to its end: take larger sizes" };
    Ok(vec![Figure {
        what: format!("p99 of an acknowledgement while {settled} files are settled, {note}"),
        ours: format!("{} ms", quantiles(&meanwhile)),
        beside: format!("{} ms", quantiles(&before)),
        value: meanwhile.p99 as f64 / before.p99.max(1) as f64,
        bound: Some(Bound::AtMost(1.2)),
    }])
}
