//! Publishes events in the background and records the position and time of each acknowledgement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use meridian_sdk::{Client, ClientOptions, Event, PublisherOptions};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::{World, consume};

/// Time for which a publisher or call waits without a response. Generous, so that tests detect data loss rather than a
/// slow machine.
const PATIENCE: Duration = Duration::from_secs(90);
const TICK: Duration = Duration::from_millis(10);

/// An acknowledged event.
pub struct Acked {
    pub value: String,
    pub partition: u32,
    pub offset: u64,
    /// Time at which the acknowledgement arrived.
    pub at: Instant,
}

/// A background publisher that runs until it is stopped or runs out of events.
pub struct Load {
    stop: Arc<AtomicBool>,
    answered: watch::Receiver<Option<Instant>>,
    task: JoinHandle<Vec<Acked>>,
}

impl Load {
    /// Starts publishing `rate` events per second through any node of `region`.
    pub fn start(
        runtime: &Runtime,
        world: &World,
        region: &str,
        stream: &str,
        rate: u32,
        events: impl Iterator<Item = (String, Event)> + Send + 'static,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (answer, answered) = watch::channel(None);
        let (endpoints, stream, told) = (world.endpoints(region), stream.to_owned(), Arc::clone(&stop));
        let task = runtime.spawn(async move {
            let options = ClientOptions { retry_for: PATIENCE, ..ClientOptions::default() };
            let client = Client::connect(endpoints, options).expect("endpoints");
            let options = PublisherOptions {
                // Use small batches, so that many are in flight when a node dies.
                batch_bytes: 4096,
                progress_timeout: PATIENCE,
                ..PublisherOptions::default()
            };
            let publisher = client.publisher(&stream, options).await.expect("the stream exists");
            let (sent, mut deliveries) = mpsc::unbounded_channel();
            let counting = tokio::spawn(async move {
                let mut acked = Vec::new();
                while let Some((begun, value, delivery)) = deliveries.recv().await {
                    let delivery: meridian_sdk::Delivery = delivery;
                    let begun: Instant = begun;
                    let ack = delivery.await.expect("every event is acknowledged");
                    // Compute the time from the latency: partitions are acknowledged independently, but deliveries are
                    // awaited in order.
                    let at = begun + ack.latency;
                    acked.push(Acked { value, partition: ack.lane.partition.0, offset: ack.offset.0, at });
                    answer.send_replace(Some(begun));
                }
                acked
            });
            let mut events = events;
            let mut ticks = tokio::time::interval(TICK);
            let (begun, mut count) = (Instant::now(), 0.0);
            'all: while !told.load(Ordering::Relaxed) {
                ticks.tick().await;
                while count < begun.elapsed().as_secs_f64() * f64::from(rate) {
                    let Some((value, event)) = events.next() else { break 'all };
                    let now = Instant::now();
                    let delivery = publisher.send(event).await.expect("the publisher accepts the event");
                    sent.send((now, value, delivery)).expect("the collector task is running");
                    count += 1.0;
                }
            }
            publisher.flush().await.expect("the flush succeeds");
            drop(sent);
            counting.await.expect("every event is acknowledged")
        });
        Self { stop, answered, task }
    }

    /// Returns whether the publisher has finished or failed.
    pub fn is_finished(&self) -> bool {
        self.task.is_finished()
    }

    /// Waits for the acknowledgement of an event sent after this call, and returns how long that took.
    ///
    /// # Panics
    /// No such event is acknowledged in time.
    pub fn next_answer(&mut self, runtime: &Runtime) -> Duration {
        let asked = Instant::now();
        let answered = self.answered.wait_for(|sent| sent.is_some_and(|sent| sent > asked));
        runtime.block_on(async {
            let answered = tokio::time::timeout(PATIENCE, answered).await.expect("an acknowledgement arrives in time");
            answered.expect("the publisher is running");
        });
        asked.elapsed()
    }

    /// Stops publishing and returns every event sent, in order.
    ///
    /// # Panics
    /// An event was not acknowledged.
    pub fn finish(self, runtime: &Runtime) -> Vec<Acked> {
        self.stop.store(true, Ordering::Relaxed);
        runtime.block_on(self.task).expect("every event is acknowledged")
    }

    /// Waits until all events are published and returns them in order.
    ///
    /// # Panics
    /// An event was not acknowledged.
    pub fn finish_all(self, runtime: &Runtime) -> Vec<Acked> {
        runtime.block_on(self.task).expect("every event is acknowledged")
    }
}

/// Returns an endless sequence of numbered events, spread over 64 keys.
pub fn numbers() -> impl Iterator<Item = (String, Event)> + Send {
    (0..).map(|number: u64| {
        let value = format!(r#"{{"number":{number}}}"#);
        (value.clone(), Event::new(value).with_key(format!("key-{}", number % 64)))
    })
}

/// Returns the longest interval between consecutive acknowledgements in any partition.
pub fn longest_silence(acked: &[Acked]) -> Duration {
    let mut partitions: BTreeMap<u32, Vec<Instant>> = BTreeMap::new();
    for event in acked {
        partitions.entry(event.partition).or_default().push(event.at);
    }
    let longest = partitions.into_values().filter_map(|mut answers| {
        answers.sort_unstable();
        answers.windows(2).map(|pair| pair[1] - pair[0]).max()
    });
    longest.max().unwrap_or_default()
}

/// Asserts that a region holds exactly the events acknowledged there, each once, in order and at its acknowledged
/// offset.
///
/// # Panics
/// The stored events differ.
pub fn holds_exactly(world: &World, region: &str, stream: &str, acked: &[Acked]) {
    let mut lanes: BTreeMap<u32, Vec<&str>> = BTreeMap::new();
    for event in acked {
        let lane = lanes.entry(event.partition).or_default();
        assert_eq!(event.offset, lane.len() as u64, "{} in partition {}", event.value, event.partition);
        lane.push(&event.value);
    }
    let mut read: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    consume(world, region, stream, PATIENCE, |row| {
        assert_eq!(row.origin, region, "{row:?}");
        let lane = read.entry(row.partition).or_default();
        assert_eq!(row.offset, lane.len() as u64, "{row:?}");
        lane.push(row.value);
    });
    let counts = |lanes: &BTreeMap<u32, usize>| format!("{lanes:?}");
    let (stored, sent) = (
        counts(&read.iter().map(|(partition, lane)| (*partition, lane.len())).collect()),
        counts(&lanes.iter().map(|(partition, lane)| (*partition, lane.len())).collect()),
    );
    let same = read.len() == lanes.len()
        && read.iter().all(|(partition, lane)| lanes[partition].iter().eq(lane.iter()));
    assert!(same, "{region} gives other events than were acknowledged: {stored}, {sent}");
}
