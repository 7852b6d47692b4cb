//! Which events a reader gets that wants only the latest of each key. Pure.
//!
//! Flows in: first what the region holds that the reader has not read, then the same again and all that comes. Flows out: whether
//! the reader gets it. Must never give an event behind a newer one of its key: so whoever applies what it gets, in order, ends with
//! the latest of each key, however late lanes arrive.
//!
//! A reader that comes back may have read a newer event of a key than one that is late. So what it has read is noted too, as far as it
//! was stored after that one: mostly the last seconds.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use meridian_batch::{Event, Limits, decode};
use meridian_types::{Hlc, Lane, Offset, Origin, Partition, Timestamp};
use meridian_wire::{ApiError, Reason, v1};
use v1::subscribe_start::From;

use meridian_reads::lane_read::{LaneBatch, damaged};
use meridian_transport::byte_budget::{ByteBudget, BytePermit};

/// Memory for a key: 16 bytes of its hash and 24 of a place, in a tree whose nodes are two thirds full.
const KEY_BYTES: u64 = 80;
/// The first memory that is taken, and the most at once: it doubles, so that many readers of small streams take little.
const STEPS: (u64, u64) = (16 << 10, 1 << 20);
/// What was read is noted from so much earlier than the late event, at least: the next one is late as well.
const FURTHER_BACK: Duration = Duration::from_secs(10);

/// When and where an event was stored. The greater is the newer: by the bus's own time, and where two regions or partitions wrote at
/// the same, by place, so that all nodes say the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StoredAt {
    hlc: Hlc,
    origin: Origin,
    partition: Partition,
    offset: Offset,
}

impl StoredAt {
    /// Of an event in a batch of that hlc.
    pub fn new(hlc: u64, lane: Lane, offset: Offset) -> Self {
        Self { hlc: Hlc(hlc), origin: lane.origin, partition: lane.partition, offset }
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct NewestByKey {
    /// By a hash of the key that is long enough to stand for it.
    newest: BTreeMap<u128, StoredAt>,
    /// Random, so that nobody can choose two keys with the same hash.
    hashes: [RandomState; 2],
    /// The reader has nothing yet that could be deleted.
    begins_empty: bool,
    /// Of what the reader had when it began, all is noted that was stored at this time or later. None: nothing is.
    since: Option<Hlc>,
    budget: Arc<ByteBudget>,
    /// The permits for `bytes` of it.
    room: Vec<BytePermit>,
    bytes: u64,
}

impl NewestByKey {
    /// For a reader that asks for it; none: it wants all events. `budget` is that of all such readers.
    ///
    /// # Errors
    /// INVALID_ARGUMENT: it wants only a part of the events.
    pub fn of(start: &v1::SubscribeStart, budget: &Arc<ByteBudget>) -> Result<Option<Self>, ApiError> {
        if !start.latest_by_key {
            return Ok(None);
        }
        let begins_empty = match start.from {
            None | Some(From::Earliest(_)) => Some(true),
            Some(From::Cursor(_)) => Some(false),
            Some(From::Latest(_) | From::TimeMs(_)) => None,
        };
        let is_whole = start.not_before_ms.is_none() && !start.deleted;
        let Some(begins_empty) = begins_empty.filter(|_| is_whole) else {
            let message = "latest_by_key must read the whole stream: begin at the start or at a cursor, and do not \
             specify a time. Deleted streams do not support latest_by_key";
            return Err(ApiError::new(Reason::InvalidArgument, message));
        };
        Ok(Some(Self::new(begins_empty, budget.clone())))
    }

    fn new(begins_empty: bool, budget: Arc<ByteBudget>) -> Self {
        let hashes = [RandomState::new(), RandomState::new()];
        let since = begins_empty.then_some(Hlc::ZERO);
        Self { newest: BTreeMap::new(), hashes, begins_empty, since, budget, room: Vec::new(), bytes: 0 }
    }

    /// Since when what the reader had must be noted, before an event of this time can be judged; none: it is.
    pub fn lacks(&self, hlc: Hlc) -> Option<Hlc> {
        if self.since.is_some_and(|since| since <= hlc) {
            return None;
        }
        // Each time twice as far, for lanes that are late arrive in order.
        let late = self.since.map_or(0, |since| since.time().0 - hlc.time().0);
        let further = late.max(FURTHER_BACK.as_millis() as u64);
        Some(Hlc::at(Timestamp(hlc.time().0.saturating_sub(further))))
    }

    /// What the reader had is noted, as far as it was stored at this time or later.
    pub fn is_noted_since(&mut self, since: Hlc) {
        self.since = Some(since);
    }

    /// Notes the events of a batch that the region holds.
    ///
    /// # Errors
    /// DAMAGED, or there are too many keys.
    pub fn note(&mut self, lane: Lane, batch: LaneBatch) -> Result<(), ApiError> {
        let records = decode(batch.batch, &Limits::STORED);
        for record in records.map_err(|error| damaged(lane, batch.base, &error))? {
            if let Some(key) = &record.event.key {
                self.weigh(key, StoredAt::new(batch.hlc, lane, record.offset))?;
            }
        }
        Ok(())
    }

    /// Whether the reader gets the next event of a lane.
    ///
    /// # Errors
    /// There are too many keys.
    pub fn gives(&mut self, event: &Event, at: StoredAt) -> Result<bool, ApiError> {
        let Some(key) = &event.key else { return Ok(true) };
        Ok(match self.weigh(key, at)? {
            Ordering::Less => false,
            // It was held already when reading began.
            Ordering::Equal => event.value.is_some() || !self.begins_empty,
            Ordering::Greater => true,
        })
    }

    /// Compares an event with the newest of its key that was known, and notes it if it is newer.
    fn weigh(&mut self, key: &[u8], at: StoredAt) -> Result<Ordering, ApiError> {
        let [high, low] = self.hashes.each_ref().map(|hash| u128::from(hash.hash_one(key)));
        let key = high << 64 | low;
        if let Some(newest) = self.newest.get_mut(&key) {
            let order = at.cmp(newest);
            *newest = at.max(*newest);
            return Ok(order);
        }
        self.make_room()?;
        self.newest.insert(key, at);
        Ok(Ordering::Greater)
    }

    /// Takes memory for one more key, if there is none left.
    fn make_room(&mut self) -> Result<(), ApiError> {
        let keys = self.newest.len() as u64;
        if (keys + 1) * KEY_BYTES <= self.bytes {
            return Ok(());
        }
        let step = self.bytes.clamp(STEPS.0, STEPS.1);
        if let Some(room) = self.budget.take(step) {
            self.bytes += step;
            self.room.push(room);
            return Ok(());
        }
        let limit = self.budget.capacity();
        let message = format!(
            "not enough memory for latest_by_key: this reader tracks {keys} keys at {KEY_BYTES} bytes \
             each, and the limit for all readers on this node is {limit} bytes. Raise \
             limits.latest_by_key_bytes, or read without latest_by_key"
        );
        // Not OVERLOADED: who tries again would have all events read again, and mostly in vain.
        Err(ApiError::new(Reason::InvalidArgument, message).with("limit_bytes", limit))
    }
}

#[cfg(test)]
#[path = "newest_by_key_tests.rs"]
mod tests;
