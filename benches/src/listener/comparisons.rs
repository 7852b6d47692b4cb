//! Defines the workloads, sizes and time budgets with which Meridian's Kafka listener is compared with Kafka.

use std::time::Duration;

use super::test_server::TestServer;
use super::turns::{self, AckLatency, Throughput, median};
use crate::error::BenchError;
use crate::figures::{Figure, WorkloadScale};
use crate::kafka::{BatchingMode, KafkaPerfTools};
use crate::limits::SyncRate;
use crate::plan::VALUE_BYTES;
use crate::text::{format_count, format_mib, format_ms};

/// Seconds measured in each repetition of a full-speed load.
const FULL_SPEED_LOAD_SECS: f64 = 2.0;
/// Seconds measured in each repetition of a fixed-rate load.
const FIXED_RATE_SECS: f64 = 3.0;
/// Fixed-rate loads that both Meridian and Kafka sustain easily, as (events per second, batching mode, label). The
/// first load sends each event in its own request; the second is typical of applications.
const PACED_LOADS: [(u64, BatchingMode, &str); 2] = [
    (1_000, BatchingMode::Single, "each in a request of its own"),
    (20_000, BatchingMode::Batched, "as it batches them"),
];
/// Number of events in each run of Kafka's performance tools.
const PERF_TOOL_EVENT_COUNT: u64 = 400_000;

// Each time budget covers all repetitions of one comparison. The budgets, start-up and warm-up together take about six
// minutes.
const LIBRDKAFKA_TIME_BUDGET: Duration = Duration::from_secs(45);
const LATENCY_TIME_BUDGET: Duration = Duration::from_secs(30);
const KAFKA_TOOLS_TIME_BUDGET: Duration = Duration::from_secs(150);

/// Benchmarks that compare a Meridian server with a Kafka server, after both have warmed up.
pub struct Comparisons<'a> {
    /// Meridian first, then Kafka.
    pub servers: [TestServer<'a>; 2],
    pub scale: WorkloadScale,
}

impl Comparisons<'_> {
    /// Measures librdkafka's produce and consume rates, and compares the produce rate with large raw disk writes.
    pub async fn compare_throughput(&self, disk: &SyncRate) -> Result<Vec<Figure>, BenchError> {
        let run_turn = async |server: &TestServer<'_>| {
            let (produced, consumed) = server
                .produce_and_consume(
                    BatchingMode::Batched,
                    None,
                    self.scale.scaled_duration(FULL_SPEED_LOAD_SECS),
                )
                .await?;
            Ok((Throughput::new(produced.rate, produced.events, &produced.usage), consumed))
        };
        let results = turns::run_alternating_turns(&self.servers, LIBRDKAFKA_TIME_BUDGET, run_turn).await?;
        let bytes_per_sec = median(&results[0], |(produced, _)| produced.events_per_sec) * VALUE_BYTES as f64;
        Ok(vec![
            turns::throughput_figure("events that librdkafka produces a second", &results, |turn| turn.0),
            Figure {
                label: "the same, beside what the disk writes and syncs".to_owned(),
                measured_text: format!("{} MiB", format_mib(bytes_per_sec)),
                baseline_text: format!("{} MiB", format_mib(disk.rate)),
                checked_value: bytes_per_sec / disk.rate,
                target_bound: None,
            },
            turns::throughput_figure("events that librdkafka consumes a second", &results, |turn| turn.1),
        ])
    }

    /// Measures the latency from an event's scheduled send time to its ack. Also compares the latency of unbatched
    /// events with that of small raw disk writes.
    pub async fn compare_latency(&self, disk: &SyncRate) -> Result<Vec<Figure>, BenchError> {
        let mut figures = Vec::new();
        for (rate, mode, batching) in PACED_LOADS {
            let run_turn = async |server: &TestServer<'_>| {
                let (produced, _) = server
                    .produce_and_consume(mode, Some(rate), self.scale.scaled_duration(FIXED_RATE_SECS))
                    .await?;
                let ack_quantiles =
                    produced.ack.ok_or_else(|| BenchError::other("no event was acknowledged"))?;
                Ok(AckLatency {
                    p50_micros: ack_quantiles.p50,
                    p99_micros: ack_quantiles.p99,
                    invalid_reason: produced.invalid,
                })
            };
            let results = turns::run_alternating_turns(&self.servers, LATENCY_TIME_BUDGET, run_turn).await?;
            let label = format!(
                "p99 of a produce by librdkafka at {} events a second, {batching}",
                format_count(rate)
            );
            figures.push(turns::latency_comparison_figure(&label, &results));
            if mode == BatchingMode::Single {
                let p99_micros = median(&results[0], |latency| latency.p99_micros as f64);
                figures.push(Figure {
                    label: format!("the same, beside a write of {} KiB and its sync", disk.bytes >> 10),
                    measured_text: format!("{} ms", format_ms(p99_micros as u64)),
                    baseline_text: format!(
                        "{} ms (p50 {})",
                        format_ms(disk.took.p99),
                        format_ms(disk.took.p50)
                    ),
                    checked_value: p99_micros / disk.took.p99.max(1) as f64,
                    target_bound: None,
                });
            }
        }
        Ok(figures)
    }

    /// Measures the event rates that Kafka's own performance tools report.
    pub async fn compare_perf_tools(&self, tools: &KafkaPerfTools) -> Result<Vec<Figure>, BenchError> {
        let events = self.scale.scale_count(PERF_TOOL_EVENT_COUNT);
        let run_turn = async |server: &TestServer<'_>| {
            let (address, topic) = (server.broker.address, server.new_topic().await?);
            let produce_rate_and_usage =
                server.run_measuring_resource_usage(tools.produce(address, &topic, events)).await?;
            server.verify_and_sync(&topic, events).await?;
            let consume_rate_and_usage =
                server.run_measuring_resource_usage(tools.consume(address, &topic, events)).await?;
            Ok([produce_rate_and_usage, consume_rate_and_usage]
                .map(|(rate, usage)| Throughput::new(rate, events, &usage)))
        };
        let results = turns::run_alternating_turns(&self.servers, KAFKA_TOOLS_TIME_BUDGET, run_turn).await?;
        Ok(vec![
            turns::throughput_figure("events a second by kafka-producer-perf-test", &results, |turn| turn[0]),
            turns::throughput_figure("events a second by kafka-consumer-perf-test", &results, |turn| turn[1]),
        ])
    }
}
