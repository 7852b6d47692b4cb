//! One of the two servers under a client's load. Each load has a topic of its own, and is no figure unless that holds exactly what was acknowledged.

use std::cell::Cell;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::turns::Rate;
use crate::cluster::{Reader, Sender};
use crate::error::{BenchError, io};
use crate::kafka::{Broker, Mode};
use crate::measure::outcome;
use crate::pace::Clock;
use crate::plan::{Place, Publish, Shape, Spans, Tuned};
use crate::record::Outcome;
use crate::tally::Tally;
use crate::usage::{Snapshot, Usage, Watched};
use crate::warm::WarmUp;
use crate::{load, read};

/// Of each load, before anything is counted: librdkafka may take half of it to get its producer's number.
const UNCOUNTED: Duration = Duration::from_secs(1);
/// What is warmed with: every kind of request that is measured. Kafka's own producer makes batches of 16 KiB.
const WARMING: [Mode; 3] = [Mode::Single, Mode::Batches(16 << 10), Mode::Batched];
/// What is counted of each of these.
const WARMING_COUNTED: Duration = Duration::from_millis(250);

/// A server that speaks Kafka's protocol.
pub struct Side<'a> {
    /// Meridian or Kafka.
    pub name: &'static str,
    /// As its clients see it.
    pub broker: &'a Broker,
    /// Its process.
    pub nodes: Vec<Watched>,
    /// On the disk that it writes to.
    dir: &'a Path,
    topics: Cell<u32>,
}

impl<'a> Side<'a> {
    /// One without topics.
    pub fn new(name: &'static str, broker: &'a Broker, nodes: Vec<Watched>, dir: &'a Path) -> Self {
        Self { name, broker, nodes, dir, topics: Cell::new(0) }
    }

    /// Creates a topic. None is removed: that is work, which would be done in somebody's turn.
    pub async fn new_topic(&self) -> Result<String, BenchError> {
        let topic = format!("load-{}", self.topics.replace(self.topics.get() + 1));
        self.broker.create(&topic).await?;
        Ok(topic)
    }

    /// Produces and consumes until it becomes no faster, or has been at it for so long.
    pub async fn warm_up(&self, most: Duration) -> Result<(), BenchError> {
        let (begun, mut warm_up) = (Instant::now(), WarmUp::default());
        loop {
            let mut rates = Vec::new();
            for mode in WARMING {
                let (produced, consumed) = self.round_trip(mode, None, WARMING_COUNTED).await?;
                rates.extend([produced.rate, consumed.events]);
            }
            // The geometric mean: in a sum the single events would not show.
            let rate = rates.iter().product::<f64>().powf(1.0 / rates.len() as f64);
            eprintln!(
                "  {} after {:.0} s: {rate:.0} events a second",
                self.name,
                begun.elapsed().as_secs_f64()
            );
            if warm_up.is_over(rate) || begun.elapsed() >= most {
                return Ok(());
            }
        }
    }

    /// Has librdkafka produce for a time, at a rate or as fast as it goes, and then consume each of these events once.
    ///
    /// # Errors
    /// One is refused, lost or doubled.
    pub async fn round_trip(
        &self,
        mode: Mode,
        pace: Option<u64>,
        counted: Duration,
    ) -> Result<(Outcome, Rate), BenchError> {
        let topic = self.new_topic().await?;
        let spans = Spans { warm: UNCOUNTED, counted, ..Spans::QUICK };
        // The shape is the publisher's own here.
        let load = Publish { pace, ..Publish::max(Shape::Batched, None) };
        let tally = Arc::new(Tally::new(spans, None));
        let publisher = self.broker.publisher(&topic, Tuned::Throughput, mode, Arc::clone(&tally)).await?;
        let (published, usage) =
            self.watch(load::publish(Sender::Kafka(publisher), load, spans, tally)).await?;
        self.end_load(&topic, published.total).await?;
        let consumed = self.consume(&topic, published.total).await?;
        Ok((outcome(&spans, Place::Alone, load, &published, None, usage), consumed))
    }

    /// From the first event to the last: until then the client waits for timers of its own.
    async fn consume(&self, topic: &str, events: u64) -> Result<Rate, BenchError> {
        let ((_start, clock), (_publish, total)) =
            (watch::channel(Some(Clock::start())), watch::channel(Some(events)));
        // It fetches as much at a time as it does by default.
        let reader = Reader::Kafka(self.broker.reader(topic, Tuned::Latency)?);
        let (read, usage) = self.watch(read::read(reader, Duration::MAX, clock, total)).await?;
        Ok(Rate::new(events as f64 / read.last.saturating_sub(read.first).as_secs_f64(), events, &usage))
    }

    /// Does something, and says what the server used meanwhile.
    pub async fn watch<T>(
        &self,
        work: impl Future<Output = Result<T, BenchError>>,
    ) -> Result<(T, Usage), BenchError> {
        let before = Snapshot::take(&self.nodes)?;
        let done = work.await?;
        Ok((done, before.usage(&self.nodes)?))
    }

    /// Checks that a topic holds so many events. Then has the page cache written out, or what Kafka has left there would go to the disk beside the
    /// node's syncs.
    ///
    /// # Errors
    /// It holds more or fewer.
    pub async fn end_load(&self, topic: &str, events: u64) -> Result<(), BenchError> {
        let stored = self.broker.stored(topic).await?;
        if stored != events {
            return Err(BenchError::wrong(format!(
                "topic {topic}: {events} acknowledged, and {} holds {stored}",
                self.name
            )));
        }
        let dir = File::open(self.dir).map_err(io("open the servers' folder"))?;
        let synced = spawn_blocking(move || rustix::fs::syncfs(dir)).await?;
        synced.map_err(|error| io("write out the page cache")(error.into()))
    }
}
