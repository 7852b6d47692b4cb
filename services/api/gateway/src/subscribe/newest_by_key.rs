//! Selects the events for a reader that wants only the latest event of each key. Performs no I/O.
//!
//! The reader's unread events are indexed first. They are then read again and filtered, as are all events published
//! later. An event is never delivered after a newer event with the same key. A reader that applies events in order
//! therefore ends with the latest value of each key, even if a lane's events arrive late.
//!
//! A resuming reader may already have received a newer event with the same key as a late event. The events that the
//! reader has already read are therefore indexed too, back to the time of the late event, which is usually a few
//! seconds earlier.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use meridian_batch::{BatchLimits, Event, decode_batch};
use meridian_types::merge::Rank;
use meridian_types::{Hlc, Lane, Offset, Origin, Partition, Timestamp};
use meridian_wire::{ApiError, Reason, v1};
use v1::subscribe_start::From;

use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_transport::byte_budget::{ByteBudget, BytePermit};

/// Estimated memory per key in the index, which stores a 16-byte hash and a 32-byte position in a partly filled tree.
const MEMORY_BYTES_PER_KEY: u64 = 80;
/// Minimum and maximum size of one memory reservation for the key index. Reservations start small and double, so that
/// many readers of small streams use little memory.
const MIN_AND_MAX_BYTES_PER_RESERVATION: (u64, u64) = (16 << 10, 1 << 20);
/// When an event arrives late, the key index is extended back to at least this long before that event, because the next
/// event is likely to be late too.
const MIN_KEY_INDEX_LOOKBACK: Duration = Duration::from_secs(10);

/// When and where an event was stored. Greater means newer. Ordered by `rank`, with ties broken by the other
/// fields so that all nodes agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EventRecency {
    rank: Rank,
    origin: Origin,
    partition: Partition,
    offset: Offset,
}

impl EventRecency {
    pub fn new(rank: impl Into<Rank>, lane: Lane, offset: Offset) -> Self {
        Self { rank: rank.into(), origin: lane.origin, partition: lane.partition, offset }
    }
}

/// Index of the newest known event of each key.
#[derive(Debug)]
pub(crate) struct NewestEventByKey {
    /// The newest position of each event key, by the key's 128-bit hash, which is long enough to stand in for the key.
    newest_positions: BTreeMap<u128, EventRecency>,
    /// The hashers for event keys. Randomly seeded, so that a publisher cannot craft colliding keys.
    hashers: [RandomState; 2],
    /// Whether the reader starts with no state, so that existing tombstones have nothing to delete.
    reader_starts_empty: bool,
    /// The lowest rank for which events before the start cursor are included in this key index. `None` if no event
    /// before the start cursor is included.
    indexed_since: Option<Rank>,
    memory_budget: Arc<ByteBudget>,
    /// The permits that cover `reserved_bytes`.
    permits: Vec<BytePermit>,
    reserved_bytes: u64,
}

impl NewestEventByKey {
    /// Creates the index if the request sets `latest_by_key`. All such readers share `budget`.
    ///
    /// # Errors
    /// INVALID_ARGUMENT if the request covers only part of the stream.
    pub fn from_request(
        start: &v1::SubscribeStart,
        budget: &Arc<ByteBudget>,
    ) -> Result<Option<Self>, ApiError> {
        if !start.latest_by_key {
            return Ok(None);
        }
        let starts_empty = match start.from {
            None | Some(From::Earliest(_)) => Some(true),
            Some(From::Cursor(_)) => Some(false),
            Some(From::Latest(_) | From::TimeMs(_)) => None,
        };
        let reads_whole_stream = start.not_before_ms.is_none() && !start.deleted;
        let Some(starts_empty) = starts_empty.filter(|_| reads_whole_stream) else {
            let message = "latest_by_key must read the whole stream: start from the earliest event or from a cursor, \
             and do not specify a time. Deleted streams do not support latest_by_key";
            return Err(ApiError::new(Reason::InvalidArgument, message));
        };
        Ok(Some(Self::new(starts_empty, budget.clone())))
    }

    fn new(reader_starts_empty: bool, memory_budget: Arc<ByteBudget>) -> Self {
        let hashers = [RandomState::new(), RandomState::new()];
        let indexed_since = reader_starts_empty.then(Rank::default);
        Self {
            newest_positions: BTreeMap::new(),
            hashers,
            reader_starts_empty,
            indexed_since,
            memory_budget,
            permits: Vec::new(),
            reserved_bytes: 0,
        }
    }

    pub fn reader_starts_empty(&self) -> bool {
        self.reader_starts_empty
    }

    /// Deciding whether an event at `rank` is the newest for its key needs an index of the events that were already
    /// read. Returns the rank back to which that index must be extended, or `None` if it already covers `rank`.
    pub fn required_index_start(&self, rank: Rank) -> Option<Rank> {
        if self.indexed_since.is_some_and(|since| since <= rank) {
            return None;
        }
        // Extend the index at least twice as far back as this event needs, so that further late events rarely need
        // another scan.
        let time_ms = rank.hlc.time().0;
        let lateness_ms = self.indexed_since.map_or(0, |since| since.hlc.time().0.saturating_sub(time_ms));
        let lookback_ms = lateness_ms.max(MIN_KEY_INDEX_LOOKBACK.as_millis() as u64);
        Some(Rank { hlc: Hlc::at(Timestamp(time_ms.saturating_sub(lookback_ms))), ..rank })
    }

    /// Records that the key index now covers the events before the start cursor whose rank is at least `since`.
    pub fn set_indexed_since(&mut self, since: Rank) {
        self.indexed_since = Some(since);
    }

    /// Indexes the keys of a stored batch.
    ///
    /// # Errors
    /// Fails if the batch is damaged or there are too many keys.
    pub fn index_batch(&mut self, lane: Lane, rank: Rank, batch: LaneBatch) -> Result<(), ApiError> {
        let records = decode_batch(batch.batch, &BatchLimits::FOR_STORED_BATCHES);
        for record in records.map_err(|error| damaged_batch_error(lane, batch.base_offset, &error))? {
            if let Some(key) = &record.event.key {
                self.compare_and_record(key, EventRecency::new(rank, lane, record.offset))?;
            }
        }
        Ok(())
    }

    /// Returns whether the reader should receive this event. An event is withheld if, for example, a newer event with
    /// the same key is known.
    ///
    /// # Errors
    /// Fails if the subscription tracks too many keys.
    pub fn should_deliver(&mut self, event: &Event, position: EventRecency) -> Result<bool, ApiError> {
        self.should_deliver_key(event.key.as_deref(), event.value.is_none(), position)
    }

    /// Like [`Self::should_deliver`], for an event that is not decoded.
    pub fn should_deliver_key(
        &mut self,
        key: Option<&[u8]>,
        is_tombstone: bool,
        position: EventRecency,
    ) -> Result<bool, ApiError> {
        let Some(key) = key else { return Ok(true) };
        Ok(match self.compare_and_record(key, position)? {
            Ordering::Less => false,
            // The event was already indexed as its key's newest. Deliver it, unless it is a tombstone and the reader
            // started with no state to delete.
            Ordering::Equal => !is_tombstone || !self.reader_starts_empty,
            Ordering::Greater => true,
        })
    }

    /// Compares the event at `position` with the newest known event of `key`, and records the position if the event is
    /// newer. Returns `Greater` for a newer event or a new key.
    fn compare_and_record(&mut self, key: &[u8], position: EventRecency) -> Result<Ordering, ApiError> {
        let [high, low] = self.hashers.each_ref().map(|hasher| u128::from(hasher.hash_one(key)));
        let key = high << 64 | low;
        if let Some(newest) = self.newest_positions.get_mut(&key) {
            let ordering = position.cmp(newest);
            *newest = position.max(*newest);
            return Ok(ordering);
        }
        self.reserve_key_memory()?;
        self.newest_positions.insert(key, position);
        Ok(Ordering::Greater)
    }

    /// Ensures that enough memory is reserved to track one more key, taking more from the budget if needed.
    fn reserve_key_memory(&mut self) -> Result<(), ApiError> {
        let key_count = self.newest_positions.len() as u64;
        if (key_count + 1) * MEMORY_BYTES_PER_KEY <= self.reserved_bytes {
            return Ok(());
        }
        let reservation_step_bytes = self
            .reserved_bytes
            .clamp(MIN_AND_MAX_BYTES_PER_RESERVATION.0, MIN_AND_MAX_BYTES_PER_RESERVATION.1);
        if let Some(permit) = self.memory_budget.try_acquire(reservation_step_bytes) {
            self.reserved_bytes += reservation_step_bytes;
            self.permits.push(permit);
            return Ok(());
        }
        let limit_bytes = self.memory_budget.capacity_bytes();
        let message = format!(
            "not enough memory for latest_by_key: this reader tracks {key_count} keys at {MEMORY_BYTES_PER_KEY} bytes \
             each, and the limit for all readers on this node is {limit_bytes} bytes. Raise \
             limits.latest_by_key_bytes, or read without latest_by_key"
        );
        // Return INVALID_ARGUMENT instead of the retryable OVERLOADED, because a retry would read all events again and
        // would most likely fail too.
        Err(ApiError::new(Reason::InvalidArgument, message).with("limit_bytes", limit_bytes))
    }
}

#[cfg(test)]
#[path = "newest_by_key_tests.rs"]
mod tests;
