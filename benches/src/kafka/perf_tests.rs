//! Runs `kafka-producer-perf-test` and `kafka-consumer-perf-test` with their defaults and parses the rates they print.
//!
//! A rate is accepted only if the tool handled exactly the requested number of events.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tokio::time::timeout;

use super::server::{JVM_START_STOP_TIMEOUT, JvmProcess};
use super::settings::{PERF_TOOL_JVM_OPTIONS, jvm_args};
use crate::error::{BenchError, wrap_io_error};
use crate::plan::VALUE_BYTES;
use crate::site::RegionSite;

/// The first `1 / WARM_UP_DIVISOR` of the events is a warm-up for the JVM's JIT compiler, and is excluded from the
/// producer's rate.
const WARM_UP_SHARE_DENOMINATOR: u64 = 4;

/// Runs Kafka's performance tools.
pub struct KafkaPerfTools {
    site: RegionSite,
    jars_dir: PathBuf,
    dir: PathBuf,
}

impl KafkaPerfTools {
    /// Creates a runner for Kafka's performance tools. `dir` must contain the `settings::LOG4J_CONFIG_FILE` file.
    pub(super) fn new(site: &RegionSite, jars: &Path, dir: &Path) -> Self {
        Self { site: site.clone(), jars_dir: jars.to_owned(), dir: dir.to_owned() }
    }

    /// Produces `events` events at full speed and returns the events per second.
    ///
    /// # Errors
    /// Fails with the tool's output if not all events were acknowledged.
    pub async fn produce(&self, broker: SocketAddr, topic: &str, events: u64) -> Result<f64, BenchError> {
        let extra_args = format!(
            "--record-size {VALUE_BYTES} --throughput -1 --warmup-records {}",
            events / WARM_UP_SHARE_DENOMINATOR
        );
        self.run("ProducerPerformance", (broker, topic, events), &extra_args, parse_producer_rate).await
    }

    /// Consumes `events` events in a new group and returns the events per second, excluding the time to join.
    ///
    /// # Errors
    /// Fails with the tool's output if the event count differs.
    pub async fn consume(&self, broker: SocketAddr, topic: &str, events: u64) -> Result<f64, BenchError> {
        self.run(
            "ConsumerPerformance",
            (broker, topic, events),
            &format!("--group {topic}"),
            parse_consumer_rate,
        )
        .await
    }

    async fn run(
        &self,
        tool_class: &'static str,
        (broker, topic, events): (SocketAddr, &str, u64),
        extra_args: &str,
        parse_rate: fn(&str, u64) -> Option<f64>,
    ) -> Result<f64, BenchError> {
        let log_path = self.dir.join(format!("{tool_class}.log"));
        let mut command = self.site.command("java", &log_path)?;
        command.args(jvm_args(
            &PERF_TOOL_JVM_OPTIONS,
            &self.dir,
            &self.jars_dir,
            &format!("org.apache.kafka.tools.{tool_class}"),
        ));
        command.args(
            format!("--bootstrap-server {broker} --topic {topic} --num-records {events} {extra_args}")
                .split(' '),
        );
        let child = command.spawn().map_err(wrap_io_error("start java; is a Java 25 or later installed?"))?;
        let mut tool = JvmProcess { name: tool_class.to_owned(), child, log_path };
        let wait_result = timeout(JVM_START_STOP_TIMEOUT, tool.child.wait()).await;
        let succeeded = matches!(wait_result, Ok(Ok(status)) if status.success());
        let output = std::fs::read_to_string(&tool.log_path)
            .map_err(wrap_io_error("read the output of Kafka's tool"))?;
        parse_rate(&output, events).filter(|_| succeeded).ok_or_else(|| {
            BenchError::other(format!(
                "{tool_class} did not handle {events} events at {broker}; output:\n{}",
                tool.log_tail()
            ))
        })
    }
}

/// Parses the records per second from the producer tool's output. The first summary line covers the whole run. A second
/// one excludes the warm-up, and is used if present.
///
/// Returns `None` unless the first summary covers all `events`.
fn parse_producer_rate(output: &str, events: u64) -> Option<f64> {
    let mut summaries = output.lines().filter(|line| line.ends_with(" ms 99.9th."));
    let total_summary =
        summaries.next().filter(|line| line.starts_with(&format!("{events} records sent, ")))?;
    let (_, rate_text) = summaries.next_back().unwrap_or(total_summary).split_once(" records sent, ")?;
    rate_text.split_once(" records/sec")?.0.parse().ok()
}

/// Parses the rate in events per second (column `fetch.nMsg.sec`) from the output of Kafka's consumer performance tool.
/// Uses the line whose consumed count (column `data.consumed.in.nMsg`) equals `events`.
fn parse_consumer_rate(output: &str, events: u64) -> Option<f64> {
    output.lines().find_map(|line| match line.split(", ").collect::<Vec<_>>()[..] {
        [_, _, _, _, consumed_count, _, _, _, _, rate] if consumed_count.parse() == Ok(events) => {
            rate.parse().ok()
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn producer_rate_excludes_warm_up_and_requires_all_events() {
        let latency_text =
            "1.00 ms avg latency, 9.00 ms max latency, 1 ms 50th, 2 ms 95th, 3 ms 99th, 9 ms 99.9th.";
        let progress_line =
            "400 records sent, 10.0 records/sec (0.01 MB/sec), 1.0 ms avg latency, 9.0 ms max latency.";
        let total_summary = format!(
            "{progress_line}\n400 records sent, 20.500000 records/sec (0.02 MB/sec), {latency_text}\n"
        );
        let both_summaries = format!(
            "{total_summary}300 steady state records sent, 30.250000 records/sec (0.03 MB/sec), {latency_text}\n"
        );
        assert_eq!(
            (parse_producer_rate(&total_summary, 400), parse_producer_rate(&both_summaries, 400)),
            (Some(20.5), Some(30.25))
        );
        assert_eq!(
            [
                parse_producer_rate(&both_summaries, 401),
                parse_producer_rate(&both_summaries, 300),
                parse_producer_rate(progress_line, 400)
            ],
            [None; 3]
        );
    }

    #[test]
    fn consumer_rate_excludes_join_and_requires_all_events() {
        let output = "start.time, end.time, data.consumed.in.MB, MB.sec, data.consumed.in.nMsg, nMsg.sec, \
                    rebalance.time.ms, fetch.time.ms, fetch.MB.sec, fetch.nMsg.sec\n\
                    2026-01-01 00:00:00:000, 2026-01-01 00:00:02:000, 0.3906, 0.1953, 400, 200.0000, 1500, 500, 0.7813, 800.0000\n";
        assert_eq!(
            [400, 399, 401].map(|events| parse_consumer_rate(output, events)),
            [Some(800.0), None, None]
        );
    }
}
