//! Compares a node's publish rate with and without metering. Each event is its own batch, because metering has a
//! per-batch cost.

use std::time::Duration;

use super::{Figure, WorkloadScale, median, run_order, start_cluster, turn_timings};
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::plan::{BatchMode, Bound, MAX_IN_FLIGHT_EVENTS, PublishLoad, Topology};
use crate::text::format_count;
use crate::usage::CpuSnapshot;

const STREAM: &str = "orders";
const REPETITIONS: u64 = 12;
/// Events are small, because otherwise the disk would fill up and hide the CPU cost.
const VALUE_BYTES: usize = 100;
/// Length of a metering window. It is short so that nodes report usage and seal windows during the measurement.
const USAGE_WINDOW: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Default)]
struct TurnResult {
    events_per_sec: f64,
    /// Node CPU time per event, in microseconds.
    cpu_micros_per_event: f64,
}

pub async fn measure(bench: &BenchRunner<'_>, scale: WorkloadScale) -> Result<Vec<Figure>, BenchError> {
    let mut metered_cluster = start_cluster(bench, Topology::SingleNode, "metered").await?;
    metered_cluster.meridian()?.regions()[0].client.admin().start_metering(USAGE_WINDOW).await?;
    let clusters = [metered_cluster, start_cluster(bench, Topology::SingleNode, "plain").await?];
    let load = PublishLoad {
        value_bytes: VALUE_BYTES,
        ..PublishLoad::max_rate(BatchMode::Single, Some(MAX_IN_FLIGHT_EVENTS))
    };
    let timings = turn_timings(bench, scale, 0.3, 2.5);
    for cluster in &clusters {
        cluster.create_stream(STREAM).await?;
        bench.send_load(cluster, STREAM, load, timings).await?;
    }
    let mut result_pairs = Vec::new();
    for turn in 0..scale.count(REPETITIONS) {
        let mut pair = [TurnResult::default(); 2];
        for variant in run_order(turn) {
            let nodes = clusters[variant].nodes();
            let cpu_before = CpuSnapshot::take(&nodes)?;
            let publish_stats = bench.send_load(&clusters[variant], STREAM, load, timings).await?;
            let cpu_micros_per_event =
                cpu_before.usage(&nodes)?.server_cpu_secs() * 1e6 / publish_stats.total_acked.max(1) as f64;
            pair[variant] = TurnResult {
                events_per_sec: publish_stats.measured_acks as f64 / timings.measured_period.as_secs_f64(),
                cpu_micros_per_event,
            };
        }
        result_pairs.push(pair);
    }
    for cluster in clusters {
        cluster.shutdown().await?;
    }
    let median_of = |value: fn(&[TurnResult; 2]) -> f64| median(result_pairs.iter().map(value));
    Ok(vec![
        Figure {
            label: "events a second with metering, each in a batch of its own; beside a node without"
                .to_owned(),
            measured_text: format_count(median_of(|pair| pair[0].events_per_sec) as u64),
            baseline_text: format_count(median_of(|pair| pair[1].events_per_sec) as u64),
            checked_value: median_of(|pair| pair[0].events_per_sec / pair[1].events_per_sec),
            bound: Some(Bound::AtLeast(0.99)),
        },
        Figure {
            label: "the node's CPU time for such an event".to_owned(),
            measured_text: format!("{:.2} µs", median_of(|pair| pair[0].cpu_micros_per_event)),
            baseline_text: format!("{:.2} µs", median_of(|pair| pair[1].cpu_micros_per_event)),
            checked_value: median_of(|pair| pair[0].cpu_micros_per_event / pair[1].cpu_micros_per_event),
            bound: None,
        },
    ])
}
