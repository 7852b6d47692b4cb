//! The soak test's clients: publishers at fixed rates, and consumers that check what they receive.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_sdk::{Client, ConsumerOptions, Delivery, Event, GroupOptions, Item, PublisherOptions};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::pace::{EventGenerator, ValueHeader};
use crate::plan::VALUE_BYTES;

pub const RETAINED: StreamLoad = StreamLoad { stream: "soak", events_per_sec: 5_000, key_of: rotating_key };
pub const TIERED: StreamLoad = StreamLoad { stream: "tiered", events_per_sec: 1_000, key_of: rotating_key };
pub const COMPACTED: StreamLoad =
    StreamLoad { stream: "compacted", events_per_sec: 1_000, key_of: skewed_key };
const SEND_INTERVAL: Duration = Duration::from_millis(5);
const ROTATING_KEY_COUNT: u64 = 1_000;
const KEYS_PER_UPDATE_RATE: u64 = 64;
const TIERED_READ_PERIOD: Duration = Duration::from_secs(15);
/// Longer than the tiered stream's local retention, and much shorter than its total retention.
const TIERED_READ_PAUSE: Duration = Duration::from_secs(25);
/// A consumer that is further behind, such as after a fault, does not pause. Its events could otherwise expire unread.
const MAX_TIERED_LAG_BEFORE_PAUSE: Duration = Duration::from_secs(5);
/// Small, so that a paused consumer receives few events before their eviction.
const TIERED_READ_CREDIT_BYTES: u64 = 1 << 20;

/// The events that one stream receives.
#[derive(Clone, Copy)]
pub struct StreamLoad {
    pub stream: &'static str,
    events_per_sec: u64,
    /// Maps an event's index to its key.
    key_of: fn(u64) -> u64,
}

impl StreamLoad {
    pub fn event_count(self, duration: Duration) -> u64 {
        duration.as_secs() * self.events_per_sec
    }

    /// Returns the time from the start of the run until an event is due.
    fn due_time(self, index: u64) -> Duration {
        Duration::from_millis(index * 1_000 / self.events_per_sec)
    }
}

fn rotating_key(index: u64) -> u64 {
    index % ROTATING_KEY_COUNT
}

/// Each group of keys is updated half as often as the previous one, so some latest values outlive many compactions.
fn skewed_key(index: u64) -> u64 {
    let group = (index + 1).trailing_zeros();
    u64::from(group) * KEYS_PER_UPDATE_RATE + (index >> (group + 1)) % KEYS_PER_UPDATE_RATE
}

/// Publishes `events` events on schedule. Adds the time from each event's due time to its acknowledgement to
/// `latencies`, so that a stall counts against every event that it delays.
pub async fn publish(
    client: Client,
    load: StreamLoad,
    events: u64,
    latencies: Arc<Mutex<Latencies>>,
) -> Result<(), BenchError> {
    let publisher = client.publisher(load.stream, PublisherOptions::default()).await?;
    let events_per_send = load.events_per_sec * SEND_INTERVAL.as_millis() as u64 / 1_000;
    let (pending_tx, mut pending_rx) = mpsc::unbounded_channel::<(Duration, Delivery)>();
    let send_all = async {
        let (pending_tx, generator, started) = (pending_tx, EventGenerator::new(VALUE_BYTES), Instant::now());
        let mut scheduled_send_time = Duration::ZERO;
        for index in 0..events {
            if index.is_multiple_of(events_per_send) {
                scheduled_send_time += SEND_INTERVAL;
                sleep_until(started + scheduled_send_time).await;
            }
            let event = Event::new(generator.value(ValueHeader { index, scheduled_send_time }));
            let delivery = publisher.send(event.with_key((load.key_of)(index).to_string())).await?;
            let _ = pending_tx.send(((started + scheduled_send_time).elapsed(), delivery));
        }
        Ok::<(), BenchError>(())
    };
    let receive_acks = async {
        while let Some((send_delay, delivery)) = pending_rx.recv().await {
            let result = timeout(DEFAULT_STEP_TIMEOUT, delivery).await;
            let ack = result.map_err(|_| BenchError::other("an event was not acknowledged in time"))??;
            latencies.lock().record(send_delay + ack.latency);
        }
        Ok::<(), BenchError>(())
    };
    tokio::try_join!(send_all, receive_acks).map(drop)
}

/// Returns the index of the event with this value, or `None` if `generator` did not make the value.
fn published_index(value: &[u8], generator: &EventGenerator) -> Option<u64> {
    ValueHeader::parse(value).filter(|stamp| generator.value(*stamp)[..] == *value).map(|stamp| stamp.index)
}

/// The events that one consumer, or the members of one group, have received.
pub struct ReceivedEventTracker {
    is_received_by_index: Vec<bool>,
    first_missing_index: usize,
    pub missing_count: u64,
    /// Events that were delivered again, which only a group allows.
    pub redelivered_count: u64,
}

impl ReceivedEventTracker {
    pub fn new(events: u64) -> Self {
        Self {
            is_received_by_index: vec![false; events as usize],
            first_missing_index: 0,
            missing_count: events,
            redelivered_count: 0,
        }
    }

    /// # Errors
    /// Fails if `value` is not one that `generator` made for this run.
    fn record(&mut self, value: &[u8], generator: &EventGenerator) -> Result<(), BenchError> {
        let index = published_index(value, generator);
        let Some(is_received) = index.and_then(|index| self.is_received_by_index.get_mut(index as usize))
        else {
            return Err(BenchError::other("a consumer received an event that was not published"));
        };
        if std::mem::replace(is_received, true) {
            self.redelivered_count += 1;
        } else {
            self.missing_count -= 1;
        }
        while self.is_received_by_index.get(self.first_missing_index) == Some(&true) {
            self.first_missing_index += 1;
        }
        Ok(())
    }
}

/// Consumes as a member of `group`, and leaves and rejoins it after every `membership`. Returns only on an error.
pub async fn consume(
    client: Client,
    group: String,
    membership: Duration,
    receipts: Arc<Mutex<ReceivedEventTracker>>,
) -> Result<(), BenchError> {
    let generator = EventGenerator::new(VALUE_BYTES);
    loop {
        let mut consumer = client.group_consumer(RETAINED.stream, &group, GroupOptions::default()).await?;
        let leave_at = Instant::now() + membership;
        while let Ok(result) = timeout_at(leave_at, consumer.next()).await {
            let Some(event) = result? else { break };
            receipts.lock().record(event.value.as_deref().unwrap_or_default(), &generator)?;
        }
        consumer.close().await?;
    }
}

/// Consumes the tiered stream with pauses, so that many events come from the bucket. Returns only on an error.
pub async fn consume_tiered(
    client: Client,
    receipts: Arc<Mutex<ReceivedEventTracker>>,
) -> Result<(), BenchError> {
    let options = ConsumerOptions { credit_bytes: TIERED_READ_CREDIT_BYTES, ..ConsumerOptions::default() };
    let (mut consumer, generator) =
        (client.consumer(TIERED.stream, options)?, EventGenerator::new(VALUE_BYTES));
    let started = Instant::now();
    let lag =
        || started.elapsed().saturating_sub(TIERED.due_time(receipts.lock().first_missing_index as u64));
    loop {
        let pause_at = Instant::now() + TIERED_READ_PERIOD;
        while let Ok(result) = timeout_at(pause_at, consumer.next()).await {
            match result? {
                Item::Event(event) => {
                    let mut receipts = receipts.lock();
                    receipts.record(event.value.as_deref().unwrap_or_default(), &generator)?;
                    if receipts.redelivered_count > 0 {
                        return Err(BenchError::other(format!(
                            "the tiered stream repeated an event at {:?}",
                            event.offset
                        )));
                    }
                }
                Item::Gap(gap) => {
                    return Err(BenchError::other(format!(
                        "the tiered stream has a gap, and its oldest unread event was due {:.0?} ago: {gap:?}",
                        lag()
                    )));
                }
                Item::Mark(_) => {}
            }
        }
        if lag() <= MAX_TIERED_LAG_BEFORE_PAUSE {
            sleep(TIERED_READ_PAUSE).await;
        }
    }
}

/// Reads the compacted stream to its end, and returns the indexes of its events.
pub async fn read_compacted(client: &Client) -> Result<Vec<u64>, BenchError> {
    let mut consumer = client.consumer(COMPACTED.stream, ConsumerOptions::default())?;
    let (generator, mut indexes) = (EventGenerator::new(VALUE_BYTES), Vec::new());
    loop {
        let item = timeout(DEFAULT_STEP_TIMEOUT, consumer.next()).await;
        match item.map_err(|_| BenchError::other("a read of the compacted stream stalled"))?? {
            Item::Event(event) => {
                let index = published_index(event.value.as_deref().unwrap_or_default(), &generator)
                    .filter(|index| event.key.as_deref() == Some(skewed_key(*index).to_string().as_bytes()));
                indexes.push(index.ok_or_else(|| {
                    BenchError::other("the compacted stream has an event that was not published")
                })?);
            }
            Item::Gap(gap) => {
                return Err(BenchError::other(format!("the compacted stream has a gap: {gap:?}")));
            }
            Item::Mark(mark) if mark.caught_up => return Ok(indexes),
            Item::Mark(_) => {}
        }
    }
}

/// Checks that each key's events are in order, and end with the last of the `events` published ones that has this key.
pub fn check_latest_values(read_indexes: &[u64], events: u64) -> Result<(), String> {
    let mut latest = HashMap::new();
    for &index in read_indexes {
        if let Some(previous) = latest.insert(skewed_key(index), index).filter(|previous| *previous >= index)
        {
            return Err(format!("event {index} follows event {previous}, which has the same key"));
        }
    }
    let mut expected = HashMap::new();
    for index in 0..events {
        expected.insert(skewed_key(index), index);
    }
    match expected.into_iter().find(|(key, index)| latest.get(key) != Some(index)) {
        Some((key, index)) => {
            Err(format!("key {key} ends with event {:?} instead of {index}", latest.get(&key)))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_missing_and_repeated_events_and_rejects_others() {
        let (generator, mut receipts) = (EventGenerator::new(VALUE_BYTES), ReceivedEventTracker::new(3));
        let value = |index| generator.value(ValueHeader { index, scheduled_send_time: Duration::ZERO });
        for index in [0, 2, 2] {
            receipts.record(&value(index), &generator).unwrap();
        }
        assert_eq!((receipts.missing_count, receipts.redelivered_count), (1, 1));
        assert_eq!(receipts.first_missing_index, 1);
        receipts.record(&value(1), &generator).unwrap();
        assert_eq!(receipts.first_missing_index, 3);
        assert!(receipts.record(&value(3), &generator).is_err());
        assert!(receipts.record(&value(1)[..100], &generator).is_err());
    }

    #[test]
    fn accepts_the_removal_of_superseded_values_only() {
        // Event 128 is the first that supersedes another, event 0.
        let check = |indexes: Vec<u64>| check_latest_values(&indexes, 129).is_ok();
        assert!(check((0..129).collect()) && check((1..129).collect()));
        assert!(!check((0..128).collect()), "a stale value");
        assert!(!check((2..129).collect()), "a lost key");
        assert!(!check((1..129).chain([128]).collect()), "a repeated event");
        assert!(!check((1..129).chain([0]).collect()), "a reordered event");
    }
}
