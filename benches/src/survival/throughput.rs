//! Compares the throughput of a tenant with `--survive region` with that of an asynchronously mirrored home stream.

use super::load::{LoadOutcome, ProducerLoad};
use super::{TRIALS, start_asynchronous_cluster, start_surviving_cluster};
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::kafka::StretchedCluster;
use crate::measure::BenchRunner;
use crate::plan::{BatchMode, KafkaTuning, PublishLoad, TargetBound};
use crate::results::median;
use crate::text::format_number;

struct ThroughputCase {
    name: &'static str,
    producers: u64,
    events_per_producer: u64,
    target_bound: Option<TargetBound>,
}

/// A producer has five batches of 256 KiB in flight for each of four partitions. At a round trip of 80 ms, that limits
/// one producer to 62.5 MiB/s, and 16 producers to 1,000 MiB/s.
const CASES: [ThroughputCase; 2] = [
    ThroughputCase {
        name: "16 producers",
        producers: 16,
        events_per_producer: 75_000,
        target_bound: Some(TargetBound::AtLeast(0.8)),
    },
    ThroughputCase { name: "1 producer", producers: 1, events_per_producer: 150_000, target_bound: None },
];

impl ThroughputCase {
    fn load(&self, bench: &BenchRunner<'_>, scale: WorkloadScale) -> ProducerLoad {
        let max_events = Some(scale.scale_count(self.events_per_producer));
        let load_per_producer =
            PublishLoad { max_events, ..PublishLoad::at_full_speed(BatchMode::Batched, None) };
        ProducerLoad { producers: self.producers, load_per_producer, timings: bench.timings }
    }
}

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut figures = Vec::new();
    for case in CASES {
        let (load, mut asynchronous, mut surviving) = (case.load(bench, scale), Vec::new(), Vec::new());
        for _ in 0..scale.scale_count(TRIALS) {
            asynchronous.push(Box::pin(load.run(start_asynchronous_cluster(bench).await?)).await?);
            surviving.push(Box::pin(load.run(start_surviving_cluster(bench).await?)).await?);
        }
        let compare = |label: &str, rate: fn(&LoadOutcome) -> f64, target_bound| {
            let ratios =
                surviving.iter().zip(&asynchronous).map(|(trial, baseline)| rate(trial) / rate(baseline));
            BenchMeasurement {
                label: format!("Meridian, {}: events/s {label}; an asynchronous home stream", case.name),
                measured_text: format_number(median_rate(&surviving, rate)),
                baseline_text: format_number(median_rate(&asynchronous, rate)),
                value_checked_against_target: median(ratios.collect()).unwrap_or(f64::NAN),
                target_bound,
            }
        };
        figures.push(compare("acknowledged", LoadOutcome::acknowledged_per_sec, case.target_bound));
        figures.push(compare("stored in all regions", LoadOutcome::replicated_per_sec, None));
    }
    Ok(figures)
}

pub async fn measure_kafka(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    cluster: &StretchedCluster,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let run_trials = async |name: &str, load: ProducerLoad| {
        let mut trials = Vec::new();
        for trial in 0..scale.scale_count(TRIALS) {
            let topic = format!("{name}-{}-{trial}", load.producers);
            trials.push(Box::pin(load.run_on_kafka(cluster, &topic, KafkaTuning::Throughput)).await?);
        }
        Ok::<_, BenchError>(trials)
    };
    run_trials("warm-up", CASES[0].load(bench, scale)).await?;
    let mut figures = Vec::new();
    for case in CASES {
        let trials = run_trials("throughput", case.load(bench, scale)).await?;
        let rate = median_rate(&trials, LoadOutcome::acknowledged_per_sec);
        figures.push(BenchMeasurement {
            label: format!("Kafka, {}: events/s acknowledged", case.name),
            measured_text: format_number(rate),
            baseline_text: "–".to_owned(),
            value_checked_against_target: rate,
            target_bound: None,
        });
    }
    Ok(figures)
}

fn median_rate(trials: &[LoadOutcome], rate: fn(&LoadOutcome) -> f64) -> f64 {
    median(trials.iter().map(rate).collect()).unwrap_or(f64::NAN)
}
