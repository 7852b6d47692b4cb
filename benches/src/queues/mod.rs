//! Measures the events per second that workers receive and acknowledge from a work queue on one node, compared with
//! JetStream and Kafka.
//!
//! A duplicate delivery fails the run.

mod workers;

use std::path::PathBuf;
use std::time::Duration;

use self::workers::QueueWorkers;
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, BenchSuite};
use crate::measure::BenchRunner;
use crate::plan::{
    JetStreamSyncMode, KafkaFlushPolicy, KafkaTuning, SecurityMode, SystemUnderTest, TargetBound, Topology,
};
use crate::round::{MAX_EVENTS_PER_RECEIVE, WORKER_COUNT};
use crate::site;
use crate::text::format_count;
use crate::warm::WarmUpProgress;

const MERIDIAN_BENCHMARK_NAME: &str = "meridian";
const BENCHMARK_NAMES: [&str; 3] = [MERIDIAN_BENCHMARK_NAME, "jetstream", "kafka"];
/// The JetStream and Kafka queues that Meridian's work queue is compared with. Each is run with guarantees that match
/// Meridian's, and in its fastest configuration.
static COMPETITORS: [Competitor; 4] = [
    Competitor {
        name: "jetstream",
        label: "JetStream's work queue, synced",
        system: SystemUnderTest::JetStream(JetStreamSyncMode::Always),
        events_per_repetition: 10_000,
    },
    Competitor {
        name: "jetstream",
        label: "JetStream's work queue",
        system: SystemUnderTest::JetStream(JetStreamSyncMode::Periodic),
        events_per_repetition: 50_000,
    },
    Competitor {
        name: "kafka",
        label: "Kafka's share group, synced",
        system: SystemUnderTest::Kafka(KafkaFlushPolicy::EachMessage, KafkaTuning::Latency),
        events_per_repetition: EVENTS_PER_REPETITION,
    },
    Competitor {
        name: "kafka",
        label: "Kafka's share group, synced, which hands out whole batches",
        system: SystemUnderTest::Kafka(KafkaFlushPolicy::EachMessage, KafkaTuning::Throughput),
        events_per_repetition: EVENTS_PER_REPETITION,
    },
];

const STREAM: &str = "jobs";
/// Number of events in the backlog that the workers drain in one benchmark round.
const EVENTS_PER_REPETITION: u64 = 100_000;
/// Number of rounds measured after the warm-up.
const MEASURED_REPETITIONS: u32 = 3;

struct Competitor {
    name: &'static str,
    label: &'static str,
    system: SystemUnderTest,
    /// Events per round, enough for a few seconds of work.
    events_per_repetition: u64,
}

/// Runs the benchmarks named in `only` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a server misbehaves.
pub async fn measure(scale: f64, only: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let is_selected =
        |competitor: &&Competitor| only.is_empty() || only.iter().any(|name| name == competitor.name);
    let systems: Vec<SystemUnderTest> =
        COMPETITORS.iter().filter(is_selected).map(|competitor| competitor.system).collect();
    let mut figures = BenchSuite::new(scale, only, &BENCHMARK_NAMES, &systems, dir).await?;
    let scale = figures.scale;
    eprintln!("{MERIDIAN_BENCHMARK_NAME}");
    let meridian_rate = Box::pin(measure_queue_throughput(
        &figures.bench_runner(),
        SystemUnderTest::Meridian(SecurityMode::Off),
        scale.scale_count(EVENTS_PER_REPETITION),
    ))
    .await?;
    for name in figures.selected_names.clone() {
        if name == MERIDIAN_BENCHMARK_NAME {
            figures.add(vec![meridian_throughput_measurement(meridian_rate)]);
        }
        for competitor in COMPETITORS.iter().filter(|competitor| competitor.name == name) {
            eprintln!("{}", competitor.system.name());
            let competitor_rate = Box::pin(measure_queue_throughput(
                &figures.bench_runner(),
                competitor.system,
                scale.scale_count(competitor.events_per_repetition),
            ))
            .await?;
            figures.add(vec![competitor_comparison(meridian_rate, competitor, competitor_rate)]);
        }
    }
    Ok(figures.finish())
}

/// Returns the events per second at which workers receive and acknowledge a backlog.
async fn measure_queue_throughput(
    bench: &BenchRunner<'_>,
    system: SystemUnderTest,
    events: u64,
) -> Result<f64, BenchError> {
    let sites = site::loopback_sites(Topology::SingleNode);
    let dir = bench.cluster_dir.to_path_buf();
    let cluster = Cluster::start(system, Topology::SingleNode, &sites, bench.binaries, dir).await?;
    let mut workers = QueueWorkers::join(&cluster, &sites[0], bench.binaries, STREAM).await?;
    let mut warm_up = WarmUpProgress::default();
    loop {
        bench.fill_stream(&cluster, STREAM, events).await?;
        let elapsed = workers.measure_processing_time(events).await?;
        if warm_up.record_and_check_finished(events as f64 / elapsed.as_secs_f64()) {
            break;
        }
    }
    let mut elapsed = Duration::ZERO;
    for _ in 0..MEASURED_REPETITIONS {
        bench.fill_stream(&cluster, STREAM, events).await?;
        elapsed += workers.measure_processing_time(events).await?;
    }
    workers.shutdown().await?;
    cluster.shutdown().await?;
    Ok(f64::from(MEASURED_REPETITIONS) * events as f64 / elapsed.as_secs_f64())
}

fn meridian_throughput_measurement(meridian_rate: f64) -> BenchMeasurement {
    BenchMeasurement {
        label: format!(
            "events taken and acknowledged a second, by {WORKER_COUNT} workers, up to {MAX_EVENTS_PER_RECEIVE} at a time"
        ),
        measured_text: format_count(meridian_rate.round() as u64),
        baseline_text: "–".to_owned(),
        value_checked_against_target: meridian_rate,
        target_bound: Some(TargetBound::AtLeast(20_000.0)),
    }
}

fn competitor_comparison(
    meridian_rate: f64,
    competitor: &Competitor,
    competitor_rate: f64,
) -> BenchMeasurement {
    BenchMeasurement {
        label: format!("the same, compared with {}", competitor.label),
        measured_text: format_count(meridian_rate.round() as u64),
        baseline_text: format_count(competitor_rate.round() as u64),
        value_checked_against_target: meridian_rate / competitor_rate,
        target_bound: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn benchmark_names_list_meridian_and_all_competitors() {
        let mut names = vec![MERIDIAN_BENCHMARK_NAME];
        names.extend(COMPETITORS.iter().map(|competitor| competitor.name));
        names.dedup();
        assert_eq!(names, BENCHMARK_NAMES);
    }

    #[test]
    fn compares_with_peer_by_ratio() {
        let figure = competitor_comparison(30_000.0, &COMPETITORS[0], 10_000.0);
        assert_eq!((figure.measured_text.as_str(), figure.baseline_text.as_str()), ("30,000", "10,000"));
        assert!((figure.value_checked_against_target - 3.0).abs() < 1e-9 && figure.target_bound.is_none());
        assert!(
            meridian_throughput_measurement(19_999.0)
                .target_bound
                .is_some_and(|bound| !bound.is_met(19_999.0))
        );
    }
}
