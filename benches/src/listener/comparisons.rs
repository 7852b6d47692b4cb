//! Defines the workloads, sizes and time budgets with which Meridian's Kafka listener is compared with Kafka.

use std::time::Duration;

use super::test_server::TestServer;
use super::turns::{self, AckLatency, Throughput, median};
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::kafka::{BatchingMode, KafkaPerfTools};
use crate::latency::LatencyQuantiles;
use crate::text::{format_count, format_ms};

/// Seconds measured in each repetition of a fixed-rate load.
const FIXED_RATE_LOAD_SECS: f64 = 3.0;
/// Fixed-rate loads that both Meridian and Kafka sustain easily, as (events per second, batching mode, label). The
/// first load sends each event in its own request; the second is typical of applications.
const FIXED_RATE_LOADS: [(u64, BatchingMode, &str); 2] = [
    (1_000, BatchingMode::OneEventPerRequest, "each in a request of its own"),
    (20_000, BatchingMode::Batched, "as it batches them"),
];
/// Number of events in each run of Kafka's performance tools.
const PERF_TOOL_EVENT_COUNT: u64 = 400_000;

// Each time budget covers all repetitions of one comparison. The budgets, start-up and warm-up together take about five
// minutes.
const LATENCY_BENCHMARK_TIME_BUDGET: Duration = Duration::from_secs(30);
const PERF_TOOL_TIME_BUDGET: Duration = Duration::from_secs(150);

/// Benchmarks that compare a Meridian server with a Kafka server, after both have warmed up.
pub struct KafkaComparison<'a> {
    /// Meridian first, then Kafka.
    pub meridian_and_kafka_servers: [TestServer<'a>; 2],
    pub scale: WorkloadScale,
}

impl KafkaComparison<'_> {
    /// Measures the latency from an event's scheduled send time to its ack. Also compares the latency of unbatched
    /// events with `disk`, the latency of a synced 4 KiB write.
    pub async fn compare_latency(
        &self,
        disk: &LatencyQuantiles,
    ) -> Result<Vec<BenchMeasurement>, BenchError> {
        let mut figures = Vec::new();
        for (rate, mode, batching) in FIXED_RATE_LOADS {
            let run_turn = async |server: &TestServer<'_>| {
                let (produced, _) = server
                    .produce_and_consume(mode, Some(rate), self.scale.scaled_duration(FIXED_RATE_LOAD_SECS))
                    .await?;
                let ack_quantiles =
                    produced.ack_latency.ok_or_else(|| BenchError::other("no event was acknowledged"))?;
                Ok(AckLatency {
                    p50_micros: ack_quantiles.p50_micros,
                    p99_micros: ack_quantiles.p99_micros,
                    invalid_reason: produced.invalid_reason,
                })
            };
            let results = turns::run_alternating_trials(
                &self.meridian_and_kafka_servers,
                LATENCY_BENCHMARK_TIME_BUDGET,
                run_turn,
            )
            .await?;
            let label = format!(
                "p99 of a produce by librdkafka at {} events a second, {batching}",
                format_count(rate)
            );
            figures.push(turns::latency_comparison(&label, &results));
            if mode == BatchingMode::OneEventPerRequest {
                let p99_micros = median(&results[0], |latency| latency.p99_micros as f64);
                figures.push(BenchMeasurement {
                    label: "the same, compared with a write of 4 KiB and its sync".to_owned(),
                    measured_text: format!("{} ms", format_ms(p99_micros as u64)),
                    baseline_text: format!(
                        "{} ms (p50 {})",
                        format_ms(disk.p99_micros),
                        format_ms(disk.p50_micros)
                    ),
                    value_checked_against_target: p99_micros / disk.p99_micros.max(1) as f64,
                    target_bound: None,
                });
            }
        }
        Ok(figures)
    }

    /// Measures the event rates that Kafka's own performance tools report.
    pub async fn compare_perf_tools(
        &self,
        tools: &KafkaPerfTools,
    ) -> Result<Vec<BenchMeasurement>, BenchError> {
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
        let results =
            turns::run_alternating_trials(&self.meridian_and_kafka_servers, PERF_TOOL_TIME_BUDGET, run_turn)
                .await?;
        Ok(vec![
            turns::throughput_comparison("events a second by kafka-producer-perf-test", &results, |turn| {
                turn[0]
            }),
            turns::throughput_comparison("events a second by kafka-consumer-perf-test", &results, |turn| {
                turn[1]
            }),
        ])
    }
}
