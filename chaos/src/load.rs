//! Publishes events in the background and records the position and time of each acknowledgement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use meridian_sdk::{Client, ClientOptions, Event, Failover, PublisherOptions};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::{TestCluster, consume};

/// How long a publisher or call waits for a response. The value is generous, so that tests fail because of data loss
/// and not because of a slow machine.
const PUBLISH_PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);
const PUBLISH_TICK_INTERVAL: Duration = Duration::from_millis(10);

/// An acknowledged event.
pub struct AckedEvent {
    pub value: String,
    pub partition: u32,
    pub offset: u64,
    /// Time at which the acknowledgement arrived.
    pub acked_at: Instant,
}

/// A background publisher that runs until it is stopped or runs out of events.
pub struct LoadGenerator {
    stop_flag: Arc<AtomicBool>,
    last_acked_event_sent_at: watch::Receiver<Option<Instant>>,
    task: JoinHandle<Vec<AckedEvent>>,
}

impl LoadGenerator {
    /// Starts publishing `events_per_sec` events per second through any node of `region`.
    pub fn start(
        runtime: &Runtime,
        cluster: &TestCluster,
        region: &str,
        stream: &str,
        events_per_sec: u32,
        events: impl Iterator<Item = (String, Event)> + Send + 'static,
    ) -> Self {
        Self::start_with_failover(runtime, vec![cluster.endpoints(region)], stream, events_per_sec, events)
    }

    /// Like [`LoadGenerator::start`], for the endpoints of several regions. The publisher starts in the first region, and
    /// moves on when that region is removed. It waits for a region that is merely down.
    pub fn start_with_failover(
        runtime: &Runtime,
        endpoints_by_region: Vec<Vec<String>>,
        stream: &str,
        events_per_sec: u32,
        events: impl Iterator<Item = (String, Event)> + Send + 'static,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (ack_sender, last_acked_event_sent_at) = watch::channel(None);
        let (stream, stop_flag) = (stream.to_owned(), Arc::clone(&stop));
        let task = runtime.spawn(async move {
            let options = ClientOptions { retry_for: PUBLISH_PROGRESS_TIMEOUT, ..ClientOptions::default() };
            let connect = |endpoints| Client::connect(endpoints, options.clone()).expect("endpoints");
            let mut clients: Vec<Client> = endpoints_by_region.into_iter().map(connect).collect();
            let client = clients.remove(0);
            let options = PublisherOptions {
                // Use small batches, so that many are in flight when a node dies.
                batch_bytes: 4096,
                progress_timeout: PUBLISH_PROGRESS_TIMEOUT,
                ..PublisherOptions::default()
            };
            let publisher = if clients.is_empty() {
                client.publisher(&stream, options).await
            } else {
                let failover = Failover::to(clients).after(PUBLISH_PROGRESS_TIMEOUT);
                client.failover_publisher(&stream, options, failover).await
            };
            let publisher = publisher.expect("the stream exists");
            let (delivery_sender, mut deliveries) = mpsc::unbounded_channel();
            let collector = tokio::spawn(async move {
                let mut acked_events = Vec::new();
                while let Some((started, value, delivery)) = deliveries.recv().await {
                    let delivery: meridian_sdk::Delivery = delivery;
                    let started: Instant = started;
                    let ack = delivery.await.expect("every event is acknowledged");
                    // Derive the ack time from the latency, because deliveries are awaited in order while partitions
                    // are acknowledged independently.
                    let acked_at = started + ack.latency;
                    acked_events.push(AckedEvent {
                        value,
                        partition: ack.lane.partition.0,
                        offset: ack.offset.0,
                        acked_at,
                    });
                    ack_sender.send_replace(Some(started));
                }
                acked_events
            });
            let mut events = events;
            let mut ticks = tokio::time::interval(PUBLISH_TICK_INTERVAL);
            let (started, mut sent_count) = (Instant::now(), 0.0);
            'all: while !stop_flag.load(Ordering::Relaxed) {
                ticks.tick().await;
                while sent_count < started.elapsed().as_secs_f64() * f64::from(events_per_sec) {
                    let Some((value, event)) = events.next() else { break 'all };
                    let now = Instant::now();
                    let delivery = publisher.send(event).await.expect("the publisher accepts the event");
                    delivery_sender.send((now, value, delivery)).expect("the collector task is running");
                    sent_count += 1.0;
                }
            }
            publisher.flush().await.expect("the flush succeeds");
            drop(delivery_sender);
            collector.await.expect("every event is acknowledged")
        });
        Self { stop_flag: stop, last_acked_event_sent_at, task }
    }

    /// Returns whether the publisher has finished or failed.
    pub fn is_finished(&self) -> bool {
        self.task.is_finished()
    }

    /// Waits for the acknowledgement of an event sent after this call, and returns how long that took.
    ///
    /// # Panics
    /// No such event is acknowledged in time.
    pub fn wait_for_ack(&mut self, runtime: &Runtime) -> Duration {
        let started = Instant::now();
        let next_ack = self
            .last_acked_event_sent_at
            .wait_for(|sent_at| sent_at.is_some_and(|sent_at| sent_at > started));
        runtime.block_on(async {
            let next_ack = tokio::time::timeout(PUBLISH_PROGRESS_TIMEOUT, next_ack)
                .await
                .expect("an acknowledgement arrives in time");
            next_ack.expect("the publisher is running");
        });
        started.elapsed()
    }

    /// Stops publishing and returns every event sent, in order.
    ///
    /// # Panics
    /// An event was not acknowledged.
    pub fn finish(self, runtime: &Runtime) -> Vec<AckedEvent> {
        self.stop_flag.store(true, Ordering::Relaxed);
        runtime.block_on(self.task).expect("every event is acknowledged")
    }

    /// Waits until all events are published and returns them in order.
    ///
    /// # Panics
    /// An event was not acknowledged.
    pub fn wait_until_all_acked(self, runtime: &Runtime) -> Vec<AckedEvent> {
        runtime.block_on(self.task).expect("every event is acknowledged")
    }
}

/// Returns an endless sequence of numbered events, spread over 64 keys.
pub fn numbered_events() -> impl Iterator<Item = (String, Event)> + Send {
    (0..).map(|number: u64| {
        let value = format!(r#"{{"number":{number}}}"#);
        (value.clone(), Event::new(value).with_key(format!("key-{}", number % 64)))
    })
}

/// Returns the longest interval between consecutive acknowledgements in any partition.
pub fn longest_time_between_acks(acked: &[AckedEvent]) -> Duration {
    let mut ack_times_by_partition: BTreeMap<u32, Vec<Instant>> = BTreeMap::new();
    for event in acked {
        ack_times_by_partition.entry(event.partition).or_default().push(event.acked_at);
    }
    let longest_gaps = ack_times_by_partition.into_values().filter_map(|mut ack_times| {
        ack_times.sort_unstable();
        ack_times.windows(2).map(|pair| pair[1] - pair[0]).max()
    });
    longest_gaps.max().unwrap_or_default()
}

/// Asserts that a region holds exactly the events acknowledged there, each once, in order and at its acknowledged
/// offset.
///
/// # Panics
/// The stored events differ.
pub fn assert_stores_exactly_acked(cluster: &TestCluster, region: &str, stream: &str, acked: &[AckedEvent]) {
    let mut lanes: BTreeMap<u32, Vec<&str>> = BTreeMap::new();
    for event in acked {
        let lane = lanes.entry(event.partition).or_default();
        assert_eq!(event.offset, lane.len() as u64, "{} in partition {}", event.value, event.partition);
        lane.push(&event.value);
    }
    let mut stored_lanes: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    consume(cluster, region, stream, PUBLISH_PROGRESS_TIMEOUT, |row| {
        assert_eq!(row.origin, region, "{row:?}");
        let lane = stored_lanes.entry(row.partition).or_default();
        assert_eq!(row.offset, lane.len() as u64, "{row:?}");
        lane.push(row.value);
    });
    let format_counts = |lanes: &BTreeMap<u32, usize>| format!("{lanes:?}");
    let (stored_counts, acked_counts) = (
        format_counts(&stored_lanes.iter().map(|(partition, lane)| (*partition, lane.len())).collect()),
        format_counts(&lanes.iter().map(|(partition, lane)| (*partition, lane.len())).collect()),
    );
    let lanes_match = stored_lanes.len() == lanes.len()
        && stored_lanes.iter().all(|(partition, lane)| lanes[partition].iter().eq(lane.iter()));
    assert!(
        lanes_match,
        "{region} gives other events than were acknowledged: {stored_counts}, {acked_counts}"
    );
}
