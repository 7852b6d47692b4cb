//! Defines the workloads, sizes and time budgets with which Meridian's Kafka listener is compared with Kafka.

use std::time::Duration;

use super::side::Side;
use super::turns::{self, Rate, Wait, median};
use crate::error::BenchError;
use crate::figures::{Figure, Part};
use crate::kafka::{Mode, PerfTests};
use crate::limits::SyncRate;
use crate::plan::VALUE_BYTES;
use crate::text::{count, mib, ms};

/// Measured seconds of a turn at full speed.
const FLAT_OUT: f64 = 2.0;
/// Measured seconds of a turn at a fixed rate.
const PACED: f64 = 3.0;
/// Event rates that both servers sustain easily. The first measures the p99 of a request; the second, what most
/// applications see.
const PACES: [(u64, Mode, &str); 2] =
    [(1_000, Mode::Single, "each in a request of its own"), (20_000, Mode::Batched, "as it batches them")];
/// Events per turn of Kafka's performance tools.
const TOOL_EVENTS: u64 = 400_000;

// Each budget covers all turns of a figure. With start-up and warm-up they total about six minutes.
const LIBRDKAFKA_WITHIN: Duration = Duration::from_secs(45);
const PACE_WITHIN: Duration = Duration::from_secs(30);
const TOOLS_WITHIN: Duration = Duration::from_secs(150);

/// Compares two warmed-up servers.
pub struct Contests<'a> {
    /// Meridian first, then Kafka.
    pub sides: [Side<'a>; 2],
    pub part: Part,
}

impl Contests<'_> {
    /// Measures librdkafka's produce and consume rates, and compares the produce rate with large raw disk writes.
    pub async fn librdkafka(&self, disk: &SyncRate) -> Result<Vec<Figure>, BenchError> {
        let turn = async |side: &Side<'_>| {
            let (produced, consumed) = side.round_trip(Mode::Batched, None, self.part.time(FLAT_OUT)).await?;
            Ok((Rate::new(produced.rate, produced.events, &produced.usage), consumed))
        };
        let came = turns::take(&self.sides, LIBRDKAFKA_WITHIN, turn).await?;
        let bytes = median(&came[0], |(produced, _)| produced.events) * VALUE_BYTES as f64;
        Ok(vec![
            turns::rates("events that librdkafka produces a second", &came, |turn| turn.0),
            Figure {
                what: "the same, beside what the disk writes and syncs".to_owned(),
                ours: format!("{} MiB", mib(bytes)),
                beside: format!("{} MiB", mib(disk.rate)),
                value: bytes / disk.rate,
                bound: None,
            },
            turns::rates("events that librdkafka consumes a second", &came, |turn| turn.1),
        ])
    }

    /// Measures latency from an event's due time to its ack, and compares single events with small raw disk writes.
    pub async fn latency(&self, disk: &SyncRate) -> Result<Vec<Figure>, BenchError> {
        let mut figures = Vec::new();
        for (rate, mode, how) in PACES {
            let turn = async |side: &Side<'_>| {
                let (produced, _) = side.round_trip(mode, Some(rate), self.part.time(PACED)).await?;
                let ack = produced.ack.ok_or_else(|| BenchError::wrong("no event was acknowledged"))?;
                Ok(Wait { p50: ack.p50, p99: ack.p99, invalid: produced.invalid })
            };
            let came = turns::take(&self.sides, PACE_WITHIN, turn).await?;
            let what = format!("p99 of a produce by librdkafka at {} events a second, {how}", count(rate));
            figures.push(turns::waits(&what, &came));
            if mode == Mode::Single {
                let p99 = median(&came[0], |wait| wait.p99 as f64);
                figures.push(Figure {
                    what: format!("the same, beside a write of {} KiB and its sync", disk.bytes >> 10),
                    ours: format!("{} ms", ms(p99 as u64)),
                    beside: format!("{} ms (p50 {})", ms(disk.took.p99), ms(disk.took.p50)),
                    value: p99 / disk.took.p99.max(1) as f64,
                    bound: None,
                });
            }
        }
        Ok(figures)
    }

    /// Measures the event rates that Kafka's own performance tools report.
    pub async fn tools(&self, tools: &PerfTests) -> Result<Vec<Figure>, BenchError> {
        let events = self.part.count(TOOL_EVENTS);
        let turn = async |side: &Side<'_>| {
            let (address, topic) = (side.broker.address, side.new_topic().await?);
            let produced = side.watch(tools.produce(address, &topic, events)).await?;
            side.end_load(&topic, events).await?;
            let consumed = side.watch(tools.consume(address, &topic, events)).await?;
            Ok([produced, consumed].map(|(rate, usage)| Rate::new(rate, events, &usage)))
        };
        let came = turns::take(&self.sides, TOOLS_WITHIN, turn).await?;
        Ok(vec![
            turns::rates("events a second by kafka-producer-perf-test", &came, |turn| turn[0]),
            turns::rates("events a second by kafka-consumer-perf-test", &came, |turn| turn[1]),
        ])
    }
}
