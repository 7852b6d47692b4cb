//! Defines the workloads, sizes and time budgets with which Meridian's Kafka listener is compared with Kafka.

use std::time::Duration;

use super::test_server::TestServer;
use super::turns::{self, AckLatency, Throughput, median};
use crate::error::BenchError;
use crate::figures::{Figure, WorkloadScale};
use crate::kafka::{Mode, PerfTests};
use crate::limits::SyncRate;
use crate::plan::VALUE_BYTES;
use crate::text::{format_count, format_mib, format_ms};

/// Seconds measured in each repetition of a full-speed load.
const MAX_RATE_SECS: f64 = 2.0;
/// Seconds measured in each repetition of a fixed-rate load.
const PACED_SECS: f64 = 3.0;
/// Fixed-rate loads (events per second, batching, label) that both servers sustain easily. The first measures single
/// requests; the second is typical of applications.
const PACED_LOADS: [(u64, Mode, &str); 2] =
    [(1_000, Mode::Single, "each in a request of its own"), (20_000, Mode::Batched, "as it batches them")];
/// Number of events in each run of Kafka's performance tools.
const TOOL_EVENTS: u64 = 400_000;

// Each time budget covers all repetitions of one comparison. With start-up and warm-up they total about six minutes.
const LIBRDKAFKA_TIME_BUDGET: Duration = Duration::from_secs(45);
const LATENCY_TIME_BUDGET: Duration = Duration::from_secs(30);
const TOOLS_TIME_BUDGET: Duration = Duration::from_secs(150);

/// Compares two warmed-up servers.
pub struct Comparisons<'a> {
    /// Meridian first, then Kafka.
    pub servers: [TestServer<'a>; 2],
    pub scale: WorkloadScale,
}

impl Comparisons<'_> {
    /// Measures librdkafka's produce and consume rates, and compares the produce rate with large raw disk writes.
    pub async fn compare_throughput(&self, disk: &SyncRate) -> Result<Vec<Figure>, BenchError> {
        let turn = async |server: &TestServer<'_>| {
            let (produced, consumed) =
                server.produce_and_consume(Mode::Batched, None, self.scale.duration(MAX_RATE_SECS)).await?;
            Ok((Throughput::new(produced.rate, produced.events, &produced.usage), consumed))
        };
        let results = turns::alternate(&self.servers, LIBRDKAFKA_TIME_BUDGET, turn).await?;
        let bytes_per_sec = median(&results[0], |(produced, _)| produced.events_per_sec) * VALUE_BYTES as f64;
        Ok(vec![
            turns::throughput_figure("events that librdkafka produces a second", &results, |turn| turn.0),
            Figure {
                label: "the same, beside what the disk writes and syncs".to_owned(),
                measured_text: format!("{} MiB", format_mib(bytes_per_sec)),
                baseline_text: format!("{} MiB", format_mib(disk.rate)),
                checked_value: bytes_per_sec / disk.rate,
                bound: None,
            },
            turns::throughput_figure("events that librdkafka consumes a second", &results, |turn| turn.1),
        ])
    }

    /// Measures latency from an event's due time to its ack, and compares single events with small raw disk writes.
    pub async fn compare_latency(&self, disk: &SyncRate) -> Result<Vec<Figure>, BenchError> {
        let mut figures = Vec::new();
        for (rate, mode, batching) in PACED_LOADS {
            let turn = async |server: &TestServer<'_>| {
                let (produced, _) =
                    server.produce_and_consume(mode, Some(rate), self.scale.duration(PACED_SECS)).await?;
                let ack = produced.ack.ok_or_else(|| BenchError::other("no event was acknowledged"))?;
                Ok(AckLatency { p50_micros: ack.p50, p99_micros: ack.p99, invalid_reason: produced.invalid })
            };
            let results = turns::alternate(&self.servers, LATENCY_TIME_BUDGET, turn).await?;
            let label = format!(
                "p99 of a produce by librdkafka at {} events a second, {batching}",
                format_count(rate)
            );
            figures.push(turns::latency_figure(&label, &results));
            if mode == Mode::Single {
                let p99 = median(&results[0], |latency| latency.p99_micros as f64);
                figures.push(Figure {
                    label: format!("the same, beside a write of {} KiB and its sync", disk.bytes >> 10),
                    measured_text: format!("{} ms", format_ms(p99 as u64)),
                    baseline_text: format!(
                        "{} ms (p50 {})",
                        format_ms(disk.took.p99),
                        format_ms(disk.took.p50)
                    ),
                    checked_value: p99 / disk.took.p99.max(1) as f64,
                    bound: None,
                });
            }
        }
        Ok(figures)
    }

    /// Measures the event rates that Kafka's own performance tools report.
    pub async fn compare_perf_tools(&self, tools: &PerfTests) -> Result<Vec<Figure>, BenchError> {
        let events = self.scale.count(TOOL_EVENTS);
        let turn = async |server: &TestServer<'_>| {
            let (address, topic) = (server.broker.address, server.new_topic().await?);
            let produced = server.with_usage(tools.produce(address, &topic, events)).await?;
            server.verify_and_sync(&topic, events).await?;
            let consumed = server.with_usage(tools.consume(address, &topic, events)).await?;
            Ok([produced, consumed].map(|(rate, usage)| Throughput::new(rate, events, &usage)))
        };
        let results = turns::alternate(&self.servers, TOOLS_TIME_BUDGET, turn).await?;
        Ok(vec![
            turns::throughput_figure("events a second by kafka-producer-perf-test", &results, |turn| turn[0]),
            turns::throughput_figure("events a second by kafka-consumer-perf-test", &results, |turn| turn[1]),
        ])
    }
}
