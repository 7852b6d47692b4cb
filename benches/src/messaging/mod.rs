//! Measures the cost of idempotency keys, filters and delivery times on one node.

mod filter;
mod idempotency;
mod jobs;
mod load;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::time::timeout_at;

use crate::error::BenchError;
use crate::figures::{BenchMeasurement, BenchSuite};
use crate::measure::BenchRunner;
use crate::plan::{JetStreamSyncMode, SystemUnderTest};
use crate::server::{BuildProfile, CURRENT_BUILD_PROFILE};

/// The benchmarks in the order in which they run, and the seconds that the earlier ones must leave for each.
const RESERVED_SECS_BY_BENCHMARK: [(&str, u64); 7] = [
    ("lateness", 10),
    ("filter", 25),
    ("idempotency", 50),
    ("burst", 45),
    ("job-memory", 65),
    ("ordered-job-memory", 130),
    ("key-memory", 70),
];
const SUITE_TIME_LIMIT: Duration = Duration::from_secs(900);

/// Runs the benchmarks in `selected_names` (all if empty) in a new directory and returns a Markdown table.
///
/// A failed benchmark keeps its directory and does not stop the others. The error then includes the table.
pub async fn measure(scale: f64, selected_names: &[String], dir: PathBuf) -> Result<String, BenchError> {
    if CURRENT_BUILD_PROFILE == BuildProfile::Dev {
        eprintln!(
            "warning: the clients of a development build are too slow to measure a server: use --release"
        );
    }
    let needs_jetstream =
        selected_names.is_empty() || selected_names.iter().any(|name| name == "idempotency");
    let peer = needs_jetstream.then_some(SystemUnderTest::JetStream(JetStreamSyncMode::Periodic));
    let known_names = RESERVED_SECS_BY_BENCHMARK.map(|(name, _)| name);
    let mut figures =
        BenchSuite::new(scale, selected_names, &known_names, peer.as_slice(), dir.clone()).await?;
    let (names, suite_started_at) = (figures.selected_names.clone(), Instant::now());
    for (index, &name) in names.iter().enumerate() {
        eprintln!("{name}, after {} s", suite_started_at.elapsed().as_secs());
        let deadline = suite_started_at + SUITE_TIME_LIMIT - reserved_time(&names[index + 1..]);
        let (cluster_dir, scale, mut results) =
            (dir.join(name), figures.scale, Vec::<BenchMeasurement>::new());
        let bench = BenchRunner { cluster_dir: &cluster_dir, ..figures.bench_runner() };
        let run = async {
            match name {
                "lateness" => Box::pin(jobs::measure_lateness(&bench, scale, &mut results)).await,
                "filter" => Box::pin(filter::measure(&bench, scale, &mut results)).await,
                "idempotency" => Box::pin(idempotency::measure_rate(&bench, scale, &mut results)).await,
                "burst" => Box::pin(jobs::measure_burst(&bench, scale, &mut results)).await,
                "job-memory" => Box::pin(jobs::measure_memory(&bench, scale, deadline, &mut results)).await,
                "ordered-job-memory" => {
                    Box::pin(jobs::measure_ordered_memory(&bench, scale, deadline, &mut results)).await
                }
                _ => Box::pin(idempotency::measure_memory(&bench, scale, deadline, &mut results)).await,
            }
        };
        let outcome = timeout_at(deadline.into(), run).await.unwrap_or_else(|_| {
            Err(BenchError::other(format!("{name} exceeded its time limit: run it alone with --only {name}")))
        });
        figures.add(results);
        figures.record_outcome(name, outcome);
    }
    figures.finish_or_fail()
}

fn reserved_time(names: &[&str]) -> Duration {
    let reservations = RESERVED_SECS_BY_BENCHMARK.iter().filter(|(name, _)| names.contains(name));
    Duration::from_secs(reservations.map(|(_, secs)| secs).sum())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jetstream;

    /// Runs a benchmark at a thousandth of its size. It fails by itself if an event is lost, duplicated or early.
    async fn assert_reports(name: &str, expected_labels: &[&str]) {
        let dir = tempfile::tempdir().unwrap();
        let table = Box::pin(measure(0.001, &[name.to_owned()], dir.path().join("data"))).await.unwrap();
        for label in expected_labels {
            assert!(table.contains(label), "no {label:?} in\n{table}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn compares_idempotency_keys_with_jetstream() {
        if jetstream::tests::binary_or_skip("compares_idempotency_keys_with_jetstream").is_some() {
            assert_reports("idempotency", &["JetStream with `Nats-Msg-Id`", "without keys"]).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn measures_memory_of_keys() {
        assert_reports("key-memory", &["10,000 idempotency keys"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn measures_filters() {
        assert_reports("filter", &["1,024 B", "100 B"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn measures_lateness() {
        assert_reports("lateness", &["with 0 other jobs"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn measures_memory_of_waiting_jobs() {
        assert_reports("job-memory", &["10,000 waiting jobs", "with 10,000 other jobs"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn measures_memory_of_ordered_jobs() {
        assert_reports("ordered-job-memory", &["(ordered, 1,000 keys)", "(ordered, distinct keys)"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn measures_jobs_that_are_due_at_once() {
        assert_reports("burst", &["1,000 jobs that are due at once"]).await;
    }
}
