//! Compares the throughput of an ordered stream with that of an ordinary stream, from publishers in all regions to one
//! reader.

use super::StreamKind;
use super::load::{self, LoadOutcome, MultiRegionLoad};
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::measure::BenchRunner;
use crate::plan::{BatchMode, PublishLoad, TargetBound};
use crate::results::median;
use crate::text::format_number;

const EVENTS_PER_REGION: u64 = 300_000;
const TRIALS: u64 = 3;
/// Index of the reading region, `eu`, which is not the stream's home.
const READING_REGION_INDEX: usize = 1;

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let load = MultiRegionLoad {
        publish_load: PublishLoad::at_full_speed(BatchMode::Batched, None),
        events_per_region: scale.scale_count(EVENTS_PER_REGION),
        reading_regions: &[READING_REGION_INDEX],
    };
    let (mut ordinary, mut ordered) = (Vec::new(), Vec::new());
    for _ in 0..scale.scale_count(TRIALS) {
        ordinary.push(Box::pin(load::run(bench, StreamKind::Ordinary, &load)).await?);
        ordered.push(Box::pin(load::run(bench, StreamKind::Ordered, &load)).await?);
    }
    let compare = |label: &str, value: fn(&LoadOutcome) -> f64, target_bound| {
        let median_text = |trials: &[LoadOutcome]| {
            format_number(median(trials.iter().map(value).collect()).unwrap_or(f64::NAN))
        };
        let ratios = ordered.iter().zip(&ordinary).map(|(trial, baseline)| value(trial) / value(baseline));
        BenchMeasurement {
            label: format!("{label}: an ordered stream; an ordinary stream"),
            measured_text: median_text(&ordered),
            baseline_text: median_text(&ordinary),
            value_checked_against_target: median(ratios.collect()).unwrap_or(f64::NAN),
            target_bound,
        }
    };
    Ok(vec![
        compare(
            "events/s from three regions to a reader",
            |trial| trial.events_per_sec,
            Some(TargetBound::AtLeast(0.8)),
        ),
        compare("server CPU time per event in µs", |trial| trial.server_cpu_secs_per_event * 1e6, None),
    ])
}
