//! Keeps each key's events in order during a restore, even if they go to different partitions because the stream gained
//! partitions.
//!
//! Each partition's leader stamps events with its own clock. So before a key moves to another partition, the restore
//! waits until the earlier event is acknowledged and the clock of the new partition has passed that event's time.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use futures::future::{Either, Ready, ok};
use meridian_sdk::{Ack, Delivery, Event, PublishError, Publisher};
use meridian_types::{Hlc, Partition};
use tokio::time::{Instant, sleep_until};

/// The clocks of a region's nodes are assumed to differ by less than this.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(1);
/// After this many distinct keys, the restore waits for all acknowledgements and forgets the keys, which bounds memory.
const MAX_TRACKED_KEYS: usize = 1 << 20;

/// A publisher wrapper that preserves each key's order across partitions.
pub(crate) struct KeyOrderedPublisher<'a> {
    publisher: &'a Publisher,
    hasher: RandomState,
    /// The partition of each key hash that was sent since the last wait for all acknowledgements.
    key_partitions: HashMap<u64, Partition>,
    /// The last event sent to each partition since the last wait for all acknowledgements.
    last_deliveries: BTreeMap<Partition, Either<Delivery, Ready<Result<Ack, PublishError>>>>,
    clocks: PartitionLeaderClocks,
}

impl<'a> KeyOrderedPublisher<'a> {
    pub fn new(publisher: &'a Publisher) -> Self {
        let (hasher, key_partitions, last_deliveries, clocks) = Default::default();
        Self { publisher, hasher, key_partitions, last_deliveries, clocks }
    }

    /// Sends an event to the partition that it names.
    pub async fn send(&mut self, event: Event) -> Result<(), PublishError> {
        self.wait_for_key_order(&event).await?;
        let partition = event.partition.unwrap_or_default();
        self.last_deliveries.insert(partition, Either::Left(self.publisher.send(event).await?));
        Ok(())
    }

    /// Preserves key order across partitions: waits until `event` would get a later HLC timestamp than all earlier
    /// events with the same key in other partitions.
    pub async fn wait_for_key_order(&mut self, event: &Event) -> Result<(), PublishError> {
        let Some(key) = event.key.as_ref().map(|key| self.hasher.hash_one(key)) else { return Ok(()) };
        let partition = event.partition.unwrap_or_default();
        if self.key_partitions.len() >= MAX_TRACKED_KEYS
            || self.key_partitions.get(&key).is_some_and(|last_partition| *last_partition != partition)
        {
            self.wait_for_all_acks().await?;
        }
        self.key_partitions.insert(key, partition);
        if let Some(instant) =
            self.clocks.earliest_safe_send_time(partition).filter(|instant| *instant > Instant::now())
        {
            sleep_until(instant).await;
        }
        Ok(())
    }

    /// Records the acknowledgement of an event that the caller sent through another publisher, after calling
    /// [`Self::wait_for_key_order`].
    pub fn record_ack(&mut self, ack: Ack) {
        self.last_deliveries.insert(ack.lane.partition, Either::Right(ok(ack)));
    }

    /// Waits until all events are acknowledged.
    async fn wait_for_all_acks(&mut self) -> Result<(), PublishError> {
        self.publisher.flush().await?;
        for (partition, delivery) in std::mem::take(&mut self.last_deliveries) {
            let hlc = delivery.await?.hlc;
            self.clocks.record_clock_reading(partition, hlc, Instant::now());
        }
        self.key_partitions = HashMap::new();
        Ok(())
    }
}

/// A lower bound for the clock of each partition's leader, derived from the timestamps in its acknowledgements.
#[derive(Default)]
struct PartitionLeaderClocks {
    /// For each partition, the last observed time of its leader's clock in milliseconds, and the local instant of the
    /// observation.
    leader_clock_readings: HashMap<Partition, (u64, Instant)>,
    /// The highest time read from any partition leader's clock, in milliseconds, and the local instant at which a
    /// leader's clock was last read.
    highest_clock_reading: Option<(u64, Instant)>,
}

impl PartitionLeaderClocks {
    fn record_clock_reading(&mut self, partition: Partition, hlc: Hlc, now: Instant) {
        let time_ms = hlc.time().0;
        self.leader_clock_readings.insert(partition, (time_ms, now));
        self.highest_clock_reading =
            Some((self.highest_clock_reading.map_or(time_ms, |(newest_ms, _)| newest_ms.max(time_ms)), now));
    }

    /// Returns the earliest instant at which an event sent to `partition` gets a later HLC timestamp than every event
    /// acknowledged so far. Returns `None` if no clock reading has been recorded.
    fn earliest_safe_send_time(&self, partition: Partition) -> Option<Instant> {
        let (newest_ms, observed_at) = self.highest_clock_reading?;
        let skew_deadline = observed_at + MAX_CLOCK_SKEW;
        let estimate_catch_up_time =
            |(time_ms, instant): &(u64, Instant)| *instant + Duration::from_millis(newest_ms + 1 - time_ms);
        Some(
            self.leader_clock_readings
                .get(&partition)
                .map_or(skew_deadline, estimate_catch_up_time)
                .min(skew_deadline),
        )
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::Timestamp;

    use super::*;

    #[test]
    fn waits_for_slow_partition_clock_to_catch_up() {
        let (mut clocks, now) = (PartitionLeaderClocks::default(), Instant::now());
        assert_eq!(clocks.earliest_safe_send_time(Partition(0)), None);
        for (partition, time_ms) in [(0, 5000), (1, 4960), (2, 100)] {
            clocks.record_clock_reading(Partition(partition), Hlc::at(Timestamp(time_ms)), now);
        }
        let wait_ms_for =
            |partition| (clocks.earliest_safe_send_time(Partition(partition)).unwrap() - now).as_millis();
        assert_eq!([0, 1, 2, 3].map(wait_ms_for), [1, 41, 1000, 1000]);
    }
}
