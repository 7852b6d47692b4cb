//! What the same clients get of the node and of Kafka: the loads, their sizes, and how long each may take.

use std::time::Duration;

use super::side::Side;
use super::turns::{self, Rate, Wait, median};
use crate::error::BenchError;
use crate::figures::{Figure, Part};
use crate::kafka::{Mode, PerfTests};
use crate::limits::SyncRate;
use crate::plan::VALUE_BYTES;
use crate::text::{count, mib, ms};

/// Seconds that count of a turn as fast as it goes.
const FLAT_OUT: f64 = 2.0;
/// The same at a fixed rate.
const PACED: f64 = 3.0;
/// Events a second that both hold with ease. In the first the p99 is that of a request, in the second what most programs see.
const PACES: [(u64, Mode, &str); 2] =
    [(1_000, Mode::Single, "each in a request of its own"), (20_000, Mode::Batched, "as it batches them")];
/// Of each turn of Kafka's tools.
const TOOL_EVENTS: u64 = 400_000;

// For all turns of a figure. With the starts and the warm-up they come to some six minutes.
const LIBRDKAFKA_WITHIN: Duration = Duration::from_secs(45);
const PACE_WITHIN: Duration = Duration::from_secs(30);
const TOOLS_WITHIN: Duration = Duration::from_secs(150);

/// Both servers, warm.
pub struct Contests<'a> {
    /// Ours, and Kafka.
    pub sides: [Side<'a>; 2],
    /// At which sizes.
    pub part: Part,
}

impl Contests<'_> {
    /// Events that librdkafka produces a second, and consumes; and the former beside the disk's large writes.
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

    /// From when an event is due to its acknowledgement; that of single events also beside the disk's small writes.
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

    /// Events a second, as Kafka's own tools print them.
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
