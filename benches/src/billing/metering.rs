//! Compares a node's publish rate with and without metering. Each event is its own batch, because metering has a
//! per-batch cost.

use std::time::Duration;

use super::{
    BenchMeasurement, WorkloadScale, alternating_run_order, median, repetition_timings, start_cluster,
};
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::plan::{BatchMode, MAX_IN_FLIGHT_EVENTS, PublishLoad, TargetBound, Topology};
use crate::text::format_count;
use crate::usage::CpuSnapshot;

const STREAM: &str = "orders";
const REPETITIONS: u64 = 12;
/// The size of each event's value. It is small, because with large events the disk would fill up and hide the CPU cost
/// of metering.
const VALUE_BYTES: usize = 100;
/// Length of a metering window. It is short so that nodes report usage and seal windows during the measurement.
const USAGE_WINDOW: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Default)]
struct RepetitionResult {
    events_per_sec: f64,
    /// Node CPU time per event, in microseconds.
    cpu_micros_per_event: f64,
}

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut metered_cluster = start_cluster(bench, Topology::SingleNode, "metered").await?;
    metered_cluster.as_meridian()?.regions()[0].client.admin().start_metering(USAGE_WINDOW).await?;
    let clusters = [metered_cluster, start_cluster(bench, Topology::SingleNode, "plain").await?];
    let load = PublishLoad {
        value_bytes: VALUE_BYTES,
        ..PublishLoad::at_full_speed(BatchMode::OneEventPerMessage, Some(MAX_IN_FLIGHT_EVENTS))
    };
    let timings = repetition_timings(bench, scale, 0.3, 2.5);
    for cluster in &clusters {
        cluster.create_stream(STREAM).await?;
        bench.send_load(cluster, STREAM, load, timings).await?;
    }
    let mut turn_result_pairs = Vec::new();
    for turn in 0..scale.scale_count(REPETITIONS) {
        let mut variant_results = [RepetitionResult::default(); 2];
        for variant in alternating_run_order(turn) {
            let nodes = clusters[variant].node_processes();
            let cpu_before = CpuSnapshot::capture(&nodes)?;
            let publish_stats = bench.send_load(&clusters[variant], STREAM, load, timings).await?;
            let cpu_micros_per_event = cpu_before.usage_until_now(&nodes)?.server_cpu_secs() * 1e6
                / publish_stats.total_ack_count.max(1) as f64;
            variant_results[variant] = RepetitionResult {
                events_per_sec: publish_stats.acks_in_measured_period as f64
                    / timings.measured_period.as_secs_f64(),
                cpu_micros_per_event,
            };
        }
        turn_result_pairs.push(variant_results);
    }
    for cluster in clusters {
        cluster.shutdown().await?;
    }
    let median_of = |value: fn(&[RepetitionResult; 2]) -> f64| median(turn_result_pairs.iter().map(value));
    Ok(vec![
        BenchMeasurement {
            label: "events a second with metering, each in a batch of its own; compared with a node without"
                .to_owned(),
            measured_text: format_count(median_of(|variant_results| variant_results[0].events_per_sec) as u64),
            baseline_text: format_count(median_of(|variant_results| variant_results[1].events_per_sec) as u64),
            value_checked_against_target: median_of(|variant_results| {
                variant_results[0].events_per_sec / variant_results[1].events_per_sec
            }),
            target_bound: Some(TargetBound::AtLeast(0.99)),
        },
        BenchMeasurement {
            label: "the node's CPU time for such an event".to_owned(),
            measured_text: format!(
                "{:.2} µs",
                median_of(|variant_results| variant_results[0].cpu_micros_per_event)
            ),
            baseline_text: format!(
                "{:.2} µs",
                median_of(|variant_results| variant_results[1].cpu_micros_per_event)
            ),
            value_checked_against_target: median_of(|variant_results| {
                variant_results[0].cpu_micros_per_event / variant_results[1].cpu_micros_per_event
            }),
            target_bound: None,
        },
    ])
}
