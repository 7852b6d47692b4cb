//! Compares a node's publish rate with and without metering. Each event is its own batch, because metering has a
//! per-batch cost.

use std::time::Duration;

use super::{Figure, Scale, median, run_order, start_cluster, turn_timings};
use crate::error::BenchError;
use crate::measure::Bench;
use crate::plan::{BatchMode, Bound, PublishLoad, Topology, WINDOW};
use crate::text::count;
use crate::usage::CpuSnapshot;

const STREAM: &str = "orders";
const TURNS: u64 = 12;
/// Events are small, because otherwise the disk would fill up and hide the CPU cost.
const VALUE_BYTES: usize = 100;
/// Length of a metering window. It is short so that nodes report usage and seal windows during the measurement.
const USAGE_WINDOW: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Default)]
struct TurnResult {
    rate: f64,
    /// Node CPU time per event, in microseconds.
    cpu_micros: f64,
}

pub async fn measure(bench: &Bench<'_>, scale: Scale) -> Result<Vec<Figure>, BenchError> {
    let mut metered = start_cluster(bench, Topology::SingleNode, "metered").await?;
    metered.meridian()?.regions()[0].client.admin().start_metering(USAGE_WINDOW).await?;
    let clusters = [metered, start_cluster(bench, Topology::SingleNode, "plain").await?];
    let load =
        PublishLoad { value_bytes: VALUE_BYTES, ..PublishLoad::max_rate(BatchMode::Single, Some(WINDOW)) };
    let timings = turn_timings(bench, scale, 0.3, 2.5);
    for cluster in &clusters {
        cluster.create_stream(STREAM).await?;
        bench.send(cluster, STREAM, load, timings).await?;
    }
    let mut turns = Vec::new();
    for number in 0..scale.count(TURNS) {
        let mut pair = [TurnResult::default(); 2];
        for index in run_order(number) {
            let nodes = clusters[index].nodes();
            let before = CpuSnapshot::take(&nodes)?;
            let published = bench.send(&clusters[index], STREAM, load, timings).await?;
            let cpu_micros = before.usage(&nodes)?.server_cpu_secs() * 1e6 / published.total.max(1) as f64;
            pair[index] =
                TurnResult { rate: published.measured as f64 / timings.measured.as_secs_f64(), cpu_micros };
        }
        turns.push(pair);
    }
    for cluster in clusters {
        cluster.shutdown().await?;
    }
    let median_of = |value: fn(&[TurnResult; 2]) -> f64| median(turns.iter().map(value));
    Ok(vec![
        Figure {
            label: "events a second with metering, each in a batch of its own; beside a node without"
                .to_owned(),
            ours: count(median_of(|pair| pair[0].rate) as u64),
            baseline: count(median_of(|pair| pair[1].rate) as u64),
            value: median_of(|pair| pair[0].rate / pair[1].rate),
            bound: Some(Bound::AtLeast(0.99)),
        },
        Figure {
            label: "the node's CPU time for such an event".to_owned(),
            ours: format!("{:.2} µs", median_of(|pair| pair[0].cpu_micros)),
            baseline: format!("{:.2} µs", median_of(|pair| pair[1].cpu_micros)),
            value: median_of(|pair| pair[0].cpu_micros / pair[1].cpu_micros),
            bound: None,
        },
    ])
}
