//! Measures start-up on a full volume, with and without rebuilding the index, against one sequential file read.

use std::time::Instant;

use tokio::time::sleep;

use super::{Figure, Part, volume_bytes, world};
use crate::PATIENCE;
use crate::cluster::Cluster;
use crate::error::{BenchError, io};
use crate::files::{self, forget_cached};
use crate::measure::Bench;
use crate::plan::{Bound, VALUE_BYTES};
use crate::text::mib;

const STREAM: &str = "stored";
const STORED_GIB: f64 = 10.0;
/// File size that is enough to measure the disk's read speed.
const READ_GIB: f64 = 2.0;

pub async fn measure(bench: &Bench<'_>, part: Part) -> Result<Vec<Figure>, BenchError> {
    let disk = files::read_once(bench.dir, part.bytes(READ_GIB).max(1 << 20)).await?;
    let mut cluster = Cluster::Meridian(world(bench, part).await?);
    cluster.create(STREAM).await?;
    let events = part.bytes(STORED_GIB) / VALUE_BYTES as u64;
    bench.fill(&cluster, STREAM, events).await?;
    bench.settle(&cluster).await?;
    let world = cluster.meridian()?;
    let held = volume_bytes(&world.first().data())? as f64;
    let mut seconds = [0.0; 2];
    for (is_index_gone, seconds) in [false, true].into_iter().zip(&mut seconds) {
        world.first().kill().await?;
        if is_index_gone {
            let index = world.first().data().join("index");
            std::fs::remove_dir_all(index).map_err(io("remove the index"))?;
        }
        tokio::task::spawn_blocking(forget_cached).await?;
        let begun = Instant::now();
        world.first().start_again(bench.tools.meridian())?;
        world.first().until_ready_within(10 * PATIENCE).await?;
        // The node serves events while it is still replaying, so wait until it has all of them.
        while world.stored(0, STREAM).await? < events {
            if begun.elapsed() > 10 * PATIENCE {
                return Err(BenchError::wrong("events are gone after a start"));
            }
            sleep(std::time::Duration::from_millis(5)).await;
        }
        *seconds = begun.elapsed().as_secs_f64();
    }
    cluster.end().await?;
    let [start, anew] = seconds;
    let a_second = |bytes: f64| format!("{} MiB/s", mib(bytes));
    Ok(vec![
        Figure {
            what: format!("start with {} MiB, beside reading all of it", mib(held)),
            ours: format!("{start:.2} s"),
            beside: format!("{:.2} s", held / disk.bytes),
            value: start / (held / disk.bytes),
            bound: None,
        },
        Figure {
            what: "start without an index, beside a file that is read once".to_owned(),
            ours: a_second(held / anew),
            beside: a_second(disk.bytes),
            value: held / anew / disk.bytes,
            bound: Some(Bound::AtLeast(0.5)),
        },
    ])
}
