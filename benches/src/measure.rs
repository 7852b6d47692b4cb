//! Runs one benchmark case, from starting the servers to verifying that the regions agree.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::PATIENCE;
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::load;
use crate::plan::{Before, Case, Place, Publish, Shape, Spans, VALUE_BYTES, WINDOW, Work};
use crate::read::{self, Read};
use crate::record::Outcome;
use crate::site::Site;
use crate::tally::{Published, Tally};
use crate::tools::Tools;
use crate::usage::{Snapshot, Usage, forget_peaks};
use crate::wan::Wan;
use crate::warm::{self, WarmUp};

/// A result is invalid if the sender's p99 delay exceeds this.
const LATE_P99_MICROS: u64 = 5_000;
/// A result is invalid if the sender achieved less than this fraction of the target rate.
const LEAST_HELD: f64 = 0.99;
/// CPU steal, in cores, from which the host is named as the cause of a late sender.
const STOLEN: f64 = 0.05;
/// The stream that receives the measured load.
const STREAM: &str = "measured";
const WARMING: &str = "warming";
/// The stream that holds preloaded data.
const OTHER: &str = "before";
const LOOK: Duration = Duration::from_millis(5);
/// Servers are idle if they use less than `IDLE_CPU_FRACTION` of a core for this long.
const QUIET: Duration = Duration::from_secs(2);
const QUIET_PART: f64 = 0.05;

/// The binaries, timings and directory with which cases are run.
#[derive(Debug)]
pub struct Bench<'a> {
    /// The binaries.
    pub tools: &'a Tools,
    pub spans: Spans,
    /// Data directory, which must not exist yet.
    pub dir: &'a Path,
}

impl Bench<'_> {
    /// Measures a case.
    ///
    /// # Errors
    /// Fails if the case produced no usable result.
    pub async fn measure(&self, case: &Case) -> Result<Outcome, BenchError> {
        let outcome = match case.place {
            Place::Wan(line) => tokio::task::block_in_place(|| {
                let wan = Wan::make(line)?;
                wan.run(|| self.measure_at(case, &wan.sites))
            }),
            Place::Alone | Place::Trio | Place::Two => {
                self.measure_at(case, &crate::site::loopback(case.place)).await
            }
        };
        // Remove any data that a failed case left behind.
        let _ = std::fs::remove_dir_all(self.dir);
        outcome
    }

    async fn measure_at(&self, case: &Case, sites: &[Site]) -> Result<Outcome, BenchError> {
        match case.work {
            Work::Append(bytes) => crate::files::append(self.dir, bytes, self.spans.counted).await,
            Work::ReadFile(bytes) => crate::files::read_once(self.dir, bytes).await,
            Work::CopyFile(bytes) => crate::files::copy(self.dir, bytes).await,
            Work::Recover(bytes) => crate::recovery::recover(self, bytes).await,
            Work::CatchUp(events) => {
                let cluster = self.start(case, sites).await?;
                let outcome = self.catch_up(&cluster, events).await?;
                cluster.end().await?;
                Ok(outcome)
            }
            Work::Publish(load) => {
                let cluster = self.start(case, sites).await?;
                let warmed = self.warm_up(&cluster, case.place, load).await?;
                self.prepare(&cluster, load.before).await?;
                cluster.create(STREAM).await?;
                if case.place.mirrors() {
                    cluster.mirror(STREAM).await?;
                }
                let outcome = self.publish(&cluster, case.place, load, (STREAM, 0)).await?;
                cluster.verify(STREAM, outcome.events).await?;
                let way = cluster.way();
                cluster.end().await?;
                Ok(Outcome { warmed: Some(warmed.as_secs_f64()), way, ..outcome })
            }
        }
    }

    /// Starts a case's servers.
    ///
    /// # Errors
    /// Fails if a server does not start.
    pub async fn start(&self, case: &Case, sites: &[Site]) -> Result<Cluster, BenchError> {
        Cluster::start(case.system, case.place, sites, self.tools, self.dir.to_path_buf()).await
    }

    /// Runs the load at full speed on a separate stream until the rate stops rising. Returns how long that took.
    async fn warm_up(&self, cluster: &Cluster, place: Place, load: Publish) -> Result<Duration, BenchError> {
        cluster.create(WARMING).await?;
        if place.mirrors() {
            cluster.mirror(WARMING).await?;
        }
        // Some clients and servers cannot cope with unbounded single-event messages.
        let bound = matches!(load.shape, Shape::Single | Shape::Call).then_some(WINDOW);
        let load = Publish { pace: None, readers: 0, window: load.window.or(bound), most: None, ..load };
        let begun = Instant::now();
        self.until_warm(cluster, place, load, (WARMING, 0)).await?;
        let took = begun.elapsed();
        self.settle(cluster).await?;
        forget_peaks(&cluster.nodes())?;
        Ok(took)
    }

    /// Repeats the load until the rate stops rising. Returns the stream's total event count and the last rate in events
    /// per second.
    ///
    /// # Errors
    /// Fails if events are not acknowledged or not mirrored.
    pub async fn until_warm(
        &self,
        cluster: &Cluster,
        place: Place,
        load: Publish,
        (stream, mut had): (&str, u64),
    ) -> Result<(u64, f64), BenchError> {
        let mut warm_up = WarmUp::default();
        loop {
            let begun = Instant::now();
            let sent = self.send_some(cluster, place, load, (stream, had)).await?;
            had += sent;
            let rate = sent as f64 / begun.elapsed().as_secs_f64();
            if warm_up.is_over(rate) {
                return Ok((had, rate));
            }
        }
    }

    /// Publishes the load for a few seconds and waits until it is mirrored. Returns the number of events sent.
    ///
    /// # Errors
    /// See [`Bench::publish_until_warm`].
    pub async fn send_some(
        &self,
        cluster: &Cluster,
        place: Place,
        load: Publish,
        (stream, had): (&str, u64),
    ) -> Result<u64, BenchError> {
        let spans = Spans { warm: Duration::ZERO, counted: warm::EACH, ..self.spans };
        let sent = self.send(cluster, stream, load, spans).await?.total;
        if place.mirrors() {
            self.until_mirrored(cluster, stream, had + sent).await?;
        }
        Ok(sent)
    }

    /// Creates the streams or data that must exist before the load starts.
    async fn prepare(&self, cluster: &Cluster, before: Before) -> Result<(), BenchError> {
        match before {
            Before::Nothing => return Ok(()),
            Before::Streams(streams) => {
                let Cluster::Meridian(world) = cluster else {
                    return Err(BenchError::wrong("only Meridian is measured beside idle streams"));
                };
                world.create_many(streams, None).await?;
            }
            Before::Bytes(bytes) => {
                cluster.create(OTHER).await?;
                self.fill(cluster, OTHER, bytes / VALUE_BYTES as u64).await?;
            }
        }
        self.settle(cluster).await
    }

    /// Waits until the servers have finished their background work, so that it is not measured.
    ///
    /// # Errors
    /// Fails if a server has exited.
    pub async fn settle(&self, cluster: &Cluster) -> Result<(), BenchError> {
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE {
            let before = Snapshot::take(&cluster.nodes())?;
            sleep(QUIET).await;
            if before.usage(&cluster.nodes())?.servers() < QUIET.as_secs_f64() * QUIET_PART {
                break;
            }
        }
        Ok(())
    }

    /// Publishes `events` events at full speed.
    pub async fn fill(&self, cluster: &Cluster, stream: &str, events: u64) -> Result<(), BenchError> {
        let load = match cluster {
            // JetStream rejects messages once about ten thousand are pending.
            Cluster::JetStream(_) => Publish::max(Shape::Single, Some(WINDOW)),
            Cluster::Meridian(_) | Cluster::Kafka(_) => Publish::max(Shape::Batched, None),
        };
        let load = Publish { most: Some(events), ..load };
        let published = self.send(cluster, stream, load, self.spans).await?;
        if published.total == events {
            return Ok(());
        }
        Err(BenchError::wrong(format!("{} events of {events} were published", published.total)))
    }

    /// Publishes a load and waits for its acks.
    ///
    /// # Errors
    /// Fails if an ack is missing.
    pub async fn send(
        &self,
        cluster: &Cluster,
        stream: &str,
        load: Publish,
        spans: Spans,
    ) -> Result<Published, BenchError> {
        let tally = Arc::new(Tally::new(spans, load.window));
        let sender = cluster.sender(stream, load.shape, Arc::clone(&tally)).await?;
        load::publish(sender, load, spans, tally).await
    }

    /// Publishes the measured load to a stream that already has `prior_events` events, and waits until everything is
    /// read and mirrored.
    ///
    /// # Errors
    /// Fails if an event is lost or duplicated.
    pub async fn publish(
        &self,
        cluster: &Cluster,
        place: Place,
        load: Publish,
        (stream, had): (&str, u64),
    ) -> Result<Outcome, BenchError> {
        let (start, started) = watch::channel(None);
        let (publish, published_all) = watch::channel(None);
        let mut readers: Vec<JoinHandle<Result<Read, BenchError>>> = Vec::new();
        let runtime = read::runtime_for(load.readers > 1)?;
        for _ in 0..load.readers {
            // Connect on the readers' runtime, because a connection is driven by the runtime that created it.
            let begin = cluster.reader(place.regions().len() - 1, stream);
            let reader = tokio::task::block_in_place(|| runtime.block_on(begin))?;
            let reading = read::read(reader, self.spans.warm, started.clone(), published_all.clone());
            readers.push(runtime.spawn(reading));
        }
        let nodes = cluster.nodes();
        let tally = Arc::new(Tally::new(self.spans, load.window));
        let sender = cluster.sender(stream, load.shape, Arc::clone(&tally)).await?;
        let before = Snapshot::take(&nodes)?;
        let _ = start.send(Some(tally.clock()));
        let published = load::publish(sender, load, self.spans, Arc::clone(&tally)).await?;
        let _ = publish.send(Some(published.total));
        let mut read: Option<Read> = None;
        for reader in readers {
            let one = timeout(PATIENCE, reader).await;
            let one =
                one.map_err(|_| BenchError::wrong("the stream was not read to its end in time"))???;
            read = Some(match read {
                Some(all) => Read::and(all, &one),
                None => one,
            });
        }
        let mirrored = if place.mirrors() {
            self.until_mirrored(cluster, stream, had + published.total).await?;
            Some(published.total as f64 / tally.clock().now().as_secs_f64())
        } else {
            None
        };
        let usage = before.usage(&nodes)?;
        let outcome = outcome(&self.spans, place, load, &published, read.as_ref(), usage);
        Ok(Outcome { mirrored, ..outcome })
    }

    /// Builds a backlog while mirroring is paused, then measures how fast the second region catches up.
    async fn catch_up(&self, cluster: &Cluster, events: u64) -> Result<Outcome, BenchError> {
        cluster.create(STREAM).await?;
        cluster.hold()?;
        self.fill(cluster, STREAM, events).await?;
        let nodes = cluster.nodes();
        let before = Snapshot::take(&nodes)?;
        let begun = Instant::now();
        let had = cluster.let_go(STREAM).await?;
        self.until_mirrored(cluster, STREAM, events).await?;
        let seconds = begun.elapsed().as_secs_f64();
        let usage = before.usage(&nodes)?;
        cluster.verify(STREAM, events).await?;
        let rate = (events - had) as f64 / seconds;
        Ok(Outcome {
            events,
            rate,
            bytes: rate * VALUE_BYTES as f64,
            seconds: Some(seconds),
            usage,
            ..Outcome::default()
        })
    }

    async fn until_mirrored(&self, cluster: &Cluster, stream: &str, events: u64) -> Result<(), BenchError> {
        let (mut held, mut moved) = (0, Instant::now());
        loop {
            let now = cluster.mirrored(stream).await?;
            if now >= events {
                return Ok(());
            }
            if now > held {
                (held, moved) = (now, Instant::now());
            } else if moved.elapsed() > PATIENCE {
                let what = format!("the second region holds {now} events of {events}, and gets no more");
                return Err(BenchError::wrong(what));
            }
            sleep(LOOK).await;
        }
    }
}

/// Combines the publish, read and usage statistics of a load.
pub fn outcome(
    spans: &Spans,
    place: Place,
    load: Publish,
    published: &Published,
    read: Option<&Read>,
    usage: Usage,
) -> Outcome {
    let held = load.pace.map(|rate| {
        let least = published.total.saturating_sub(1) as f64 / rate as f64;
        (least / published.last_sent.as_secs_f64().max(least)).min(1.0)
    });
    let rate = published.counted as f64 / spans.counted.as_secs_f64();
    let lag = read.and_then(|read| read.lag.quantiles());
    let late = published.late.quantiles();
    let one_way = u64::try_from(place.one_way().as_micros()).unwrap_or(u64::MAX);
    Outcome {
        events: published.total,
        rate,
        bytes: rate * load.size as f64,
        ack: published.ack.quantiles(),
        above_one_way: lag.as_ref().map(|lag| lag.p50.saturating_sub(one_way)),
        lag,
        drained: read.map(|read| read.last.saturating_sub(published.last_ack).as_secs_f64()),
        invalid: invalid(held, late.as_ref().map(|late| late.p99), usage.stolen),
        late,
        held,
        usage,
        ..Outcome::default()
    }
}

/// Returns the reason why the offered load differed from the intended one, if it did.
fn invalid(held: Option<f64>, late_p99: Option<u64>, stolen: f64) -> Option<String> {
    let held = held?;
    if held < LEAST_HELD {
        return Some(format!("sent at {:.0} % of the rate", held * 100.0));
    }
    let late = late_p99.filter(|late| *late > LATE_P99_MICROS)?;
    let by_host =
        if stolen < STOLEN { String::new() } else { format!("; the host took away {stolen:.2} cores") };
    Some(format!("sender late by {:.0} ms at p99{by_host}", late as f64 / 1000.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::Latencies;

    #[test]
    fn a_sender_that_is_late_offered_another_load() {
        assert_eq!(invalid(Some(1.0), Some(100), 0.5), None);
        assert_eq!(invalid(Some(0.9), Some(100), 0.0).as_deref(), Some("sent at 90 % of the rate"));
        let late = |stolen| invalid(Some(1.0), Some(7_000), stolen).unwrap();
        assert_eq!(late(0.01), "sender late by 7 ms at p99");
        assert_eq!(late(0.2), "sender late by 7 ms at p99; the host took away 0.20 cores");
        assert_eq!(invalid(None, Some(7_000), 0.0), None);
    }

    #[test]
    fn a_rate_is_held_if_the_last_event_is_sent_when_due() {
        let of = |last_sent| {
            let published = Published {
                total: 1201,
                counted: 1000,
                ack: Latencies::new(),
                last_ack: Duration::ZERO,
                late: Latencies::new(),
                last_sent: Duration::from_secs(last_sent),
            };
            let (load, usage) = (Publish::paced(100), Usage::default());
            outcome(&Spans::FULL, Place::Two, load, &published, None, usage)
        };
        assert!((of(12).held.unwrap() - 1.0).abs() < 1e-9 && (of(24).held.unwrap() - 0.5).abs() < 1e-9);
        assert!(of(12).invalid.is_none() && of(24).invalid.is_some());
        assert!((of(12).rate - 100.0).abs() < 1e-9 && (of(12).bytes - 102_400.0).abs() < 1e-9);
    }
}
