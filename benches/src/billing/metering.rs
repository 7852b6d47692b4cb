//! Compares a node's publish rate with and without metering. Each event is its own batch, because metering has a
//! per-batch cost.

use std::time::Duration;

use super::{Figure, Part, cluster, median, order, turn};
use crate::error::BenchError;
use crate::measure::Bench;
use crate::plan::{Bound, Place, Publish, Shape, WINDOW};
use crate::text::count;
use crate::usage::Snapshot;

const STREAM: &str = "orders";
const TURNS: u64 = 12;
/// Events are small, because otherwise the disk would fill up and hide the CPU cost.
const VALUE_BYTES: usize = 100;
/// Kept short so that usage reports and seals happen during the measurement.
const USAGE_WINDOW: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Default)]
struct Turn {
    rate: f64,
    /// Node CPU time per event, in microseconds.
    micros: f64,
}

pub async fn measure(bench: &Bench<'_>, part: Part) -> Result<Vec<Figure>, BenchError> {
    let mut metered = cluster(bench, Place::Alone, "metered").await?;
    metered.meridian()?.regions()[0].client.admin().start_metering(USAGE_WINDOW).await?;
    let clusters = [metered, cluster(bench, Place::Alone, "plain").await?];
    let load = Publish { size: VALUE_BYTES, ..Publish::max(Shape::Single, Some(WINDOW)) };
    let spans = turn(bench, part, 0.3, 2.5);
    for cluster in &clusters {
        cluster.create(STREAM).await?;
        bench.send(cluster, STREAM, load, spans).await?;
    }
    let mut turns = Vec::new();
    for number in 0..part.count(TURNS) {
        let mut both = [Turn::default(); 2];
        for at in order(number) {
            let nodes = clusters[at].nodes();
            let before = Snapshot::take(&nodes)?;
            let published = bench.send(&clusters[at], STREAM, load, spans).await?;
            let micros = before.usage(&nodes)?.servers() * 1e6 / published.total.max(1) as f64;
            both[at] = Turn { rate: published.counted as f64 / spans.counted.as_secs_f64(), micros };
        }
        turns.push(both);
    }
    for cluster in clusters {
        cluster.end().await?;
    }
    let of = |value: fn(&[Turn; 2]) -> f64| median(turns.iter().map(value));
    Ok(vec![
        Figure {
            what: "events a second with metering, each in a batch of its own; beside a node without"
                .to_owned(),
            ours: count(of(|both| both[0].rate) as u64),
            beside: count(of(|both| both[1].rate) as u64),
            value: of(|both| both[0].rate / both[1].rate),
            bound: Some(Bound::AtLeast(0.99)),
        },
        Figure {
            what: "the node's CPU time for such an event".to_owned(),
            ours: format!("{:.2} µs", of(|both| both[0].micros)),
            beside: format!("{:.2} µs", of(|both| both[1].micros)),
            value: of(|both| both[0].micros / both[1].micros),
            bound: None,
        },
    ])
}
