//! Measures the time from publishing to ordered delivery for each pair of regions, and compares the acknowledgement
//! latency with that of an ordinary stream.

use super::load::{self, LoadOutcome, MultiRegionLoad};
use super::{REGIONS, ROUND_TRIP_MS, StreamKind};
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::latency::{Latencies, LatencyQuantiles};
use crate::measure::BenchRunner;
use crate::plan::{PublishLoad, TargetBound};
use crate::text::format_ms;

const EVENTS_PER_SEC_PER_REGION: u64 = 500;
const MAX_DELIVERY_LATENCY_IN_ROUND_TRIPS: f64 = 2.5;

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let duration = bench.timings.warm_up_period + scale.scaled_duration(10.0);
    let load = MultiRegionLoad {
        publish_load: PublishLoad::at_fixed_rate(EVENTS_PER_SEC_PER_REGION),
        events_per_region: (EVENTS_PER_SEC_PER_REGION as f64 * duration.as_secs_f64()) as u64,
        reading_regions: &[0, 1, 2],
    };
    let ordinary = Box::pin(load::run(bench, StreamKind::Ordinary, &load)).await?;
    let ordered = Box::pin(load::run(bench, StreamKind::Ordered, &load)).await?;

    let label = format!("delivery p50 of all pairs: ordered; ordinary; in round trips of {ROUND_TRIP_MS} ms");
    let mut figures = vec![delivery_latency_comparison(
        label,
        &merge_delivery_latencies(&ordered),
        &merge_delivery_latencies(&ordinary),
    )?];
    for (publisher, from) in REGIONS.iter().enumerate() {
        for (reader, to) in REGIONS.iter().enumerate() {
            figures.push(delivery_latency_comparison(
                format!("delivery p50, published in {from} and read in {to}"),
                &ordered.delivery_latencies[reader][publisher],
                &ordinary.delivery_latencies[reader][publisher],
            )?);
        }
    }
    let label = "ack p50: an ordered stream; an ordinary stream".to_owned();
    let (acks, baseline_acks) = (
        require_latency_quantiles(&ordered.ack_latencies)?,
        require_latency_quantiles(&ordinary.ack_latencies)?,
    );
    figures.push(BenchMeasurement {
        label,
        measured_text: format_latency(&acks),
        baseline_text: format_latency(&baseline_acks),
        value_checked_against_target: acks.p50_micros as f64 / baseline_acks.p50_micros.max(1) as f64,
        target_bound: None,
    });
    Ok(figures)
}

fn merge_delivery_latencies(outcome: &LoadOutcome) -> Latencies {
    let mut all = Latencies::new();
    outcome.delivery_latencies.iter().flatten().for_each(|latencies| all.merge(latencies));
    all
}

fn delivery_latency_comparison(
    label: String,
    ordered: &Latencies,
    ordinary: &Latencies,
) -> Result<BenchMeasurement, BenchError> {
    let ordered = require_latency_quantiles(ordered)?;
    Ok(BenchMeasurement {
        label,
        measured_text: format_latency(&ordered),
        baseline_text: format_latency(&require_latency_quantiles(ordinary)?),
        value_checked_against_target: ordered.p50_micros as f64 / 1000.0 / ROUND_TRIP_MS as f64,
        target_bound: Some(TargetBound::AtMost(MAX_DELIVERY_LATENCY_IN_ROUND_TRIPS)),
    })
}

pub fn require_latency_quantiles(latencies: &Latencies) -> Result<LatencyQuantiles, BenchError> {
    latencies.quantiles().ok_or_else(|| BenchError::other("no event was published after the warm-up"))
}

pub fn format_latency(quantiles: &LatencyQuantiles) -> String {
    format!("{} ms (p99: {} ms)", format_ms(quantiles.p50_micros), format_ms(quantiles.p99_micros))
}
