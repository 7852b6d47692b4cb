//! Writes ten times the retention size to a volume and measures its final size, write amplification and throughput.

use std::time::{Duration, Instant};

use meridian_sdk::v1::StreamSettings;
use tokio::time::sleep;

use super::{Figure, Part, REUSED, volume_bytes, world};
use crate::PATIENCE;
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::files;
use crate::measure::Bench;
use crate::plan::{Bound, PARTITIONS, Publish, Shape, VALUE_BYTES};
use crate::text::mib;
use crate::usage::written_to_disk;

const STREAM: &str = "turned-over";
const LIVE_GIB: f64 = 1.0;
const TURNS: u64 = 10;
const BATCH: usize = 1_000_000;
/// Time for which a released file stays on disk for readers.
const GRACE: Duration = Duration::from_secs(10);

pub async fn measure(bench: &Bench<'_>, part: Part) -> Result<Vec<Figure>, BenchError> {
    let disk = files::append(bench.dir, 1 << 20, bench.spans.limit).await?;
    let mut cluster = Cluster::Meridian(world(bench, part).await?);
    let live = part.bytes(LIVE_GIB);
    let settings = StreamSettings {
        partitions: PARTITIONS,
        retention_bytes: Some(live / u64::from(PARTITIONS)),
        ..StreamSettings::default()
    };
    cluster.meridian()?.regions()[0].client.admin().create_stream(STREAM, settings).await?;
    let node = cluster.meridian()?.first().watched();
    let before = written_to_disk(node.pid)?;
    let events = TURNS * live / VALUE_BYTES as u64;
    let load = Publish { most: Some(events), ..Publish::max(Shape::Batches(BATCH), None) };
    let published = bench.send(&cluster, STREAM, load, bench.spans).await?;
    let bytes = (published.total * VALUE_BYTES as u64) as f64;
    let rate = bytes / published.last_ack.as_secs_f64();

    // Wait until the volume has not shrunk for three retention checks and their grace periods.
    let world = cluster.meridian()?;
    let (quiet, begun) = ((part.time(10.0) + GRACE) * 3, Instant::now());
    let (mut held, mut since) = (u64::MAX, Instant::now());
    while since.elapsed() < quiet && begun.elapsed() < 10 * PATIENCE {
        sleep(quiet / 30).await;
        let now = volume_bytes(&world.first().data())?;
        if now < held {
            (held, since) = (now, Instant::now());
        }
    }
    let held = volume_bytes(&world.first().data())?;
    let written = (written_to_disk(node.pid)? - before) as f64;
    let lanes = world.regions()[0].client.admin().list_lanes(STREAM).await?;
    let live: u64 = lanes.iter().map(|lane| lane.bytes).sum();
    let reused = world.first().metric(REUSED).await?;
    cluster.end().await?;

    let figure = |what: &str, ours: f64, beside: f64, bound| Figure {
        what: what.to_owned(),
        ours: format!("{} MiB", mib(ours)),
        beside: format!("{} MiB", mib(beside)),
        value: ours / beside.max(1.0),
        bound: Some(bound),
    };
    let to_the_disk =
        format!("published a second, beside what the disk writes and syncs; {reused} files reused");
    Ok(vec![
        figure("volume, beside its live bytes", held as f64, live as f64, Bound::AtMost(1.3)),
        figure("written, beside what was published", written, bytes, Bound::AtMost(2.0)),
        figure(&to_the_disk, rate, disk.bytes, Bound::AtLeast(0.6)),
    ])
}
