//! Takes a work queue's next event from its lanes. A queue with key ordering merges them by [`Rank`], so that it gets each
//! key's events in order.
//!
//! A key's events can be in several lanes: after partitions were added, after a restore, or when the key is published
//! in several regions. An event is therefore admitted to the queue only when no other lane can hold an earlier event.
//! There are two exceptions:
//!
//! - A lane that is stalled, rather than merely unread, holds back only the lanes that are expected to share its keys.
//!   These are the lanes of the same partition, or all lanes if partitions were added. So does an open transaction.
//! - The lanes of an origin that no worker requests hold back nothing, because a share group need not subscribe to
//!   every region's topic.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Instant;

use meridian_types::merge::Rank;
use meridian_types::{Lane, Offset};

use super::jobs::EventPosition;
use super::lanes::LaneFilter;
use super::{
    EventContent, KeyBlockedEvent, MAX_BLOCKED_EVENT_BYTES, MAX_BLOCKED_EVENTS, MAX_READ_AHEAD_BYTES,
    MAX_READ_AHEAD_EVENTS, NeverLeasedEvent, Queue, StreamReaderAction, TakeEventOutcome, key_hash,
};
use crate::group::CurrentTime;

/// The oldest open transaction of a lane. It hides the keys of the lane's remaining events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockingTransaction {
    pub lane: Lane,
    pub first_offset: Offset,
    pub rank: Rank,
    /// Set if its origin is unreachable. Other origins' events then treat it like an event that is not mirrored yet.
    pub blocks_only_own_origin: bool,
}

impl Queue {
    /// Replaces the open transactions. They must come from the same lookup as the ends for [`Queue::set_end_offsets`].
    pub fn set_blocking_transactions(&mut self, mut transactions: Vec<BlockingTransaction>) {
        transactions.sort_unstable_by_key(|transaction| transaction.rank);
        self.blocking_transactions = transactions;
    }

    pub fn blocking_transactions(&self) -> &[BlockingTransaction] {
        &self.blocking_transactions
    }

    /// Whether an open transaction in another lane may hide an earlier event with the same key.
    fn waits_for_transaction(&self, lane: Lane, rank: Rank) -> bool {
        self.blocking_transactions.iter().take_while(|open| open.rank < rank).any(|open| {
            open.lane != lane
                && (self.has_added_partitions || open.lane.partition == lane.partition)
                && (!open.blocks_only_own_origin || open.lane.origin == lane.origin)
                && self.requested_lanes.is_origin_requested(open.lane.origin)
        })
    }

    /// Records the end offsets of the lanes, and whether partitions were ever added to the stream.
    ///
    /// Call this before passing new events to [`Queue::on_events`]. `ends` must have been read after the new events
    /// were stored, so that `ends` covers every earlier event.
    pub fn set_end_offsets(
        &mut self,
        ends: impl IntoIterator<Item = (Lane, Offset)>,
        has_added_partitions: bool,
    ) {
        self.has_added_partitions = has_added_partitions;
        for (lane, end) in ends {
            self.update_lane(lane, |lane_state| {
                lane_state.known_end_offset = lane_state.known_end_offset.max(end)
            });
        }
    }

    /// Returns the next event that has never been leased, visiting the lanes round-robin. Sets `next_due_at` to the
    /// time at which a delayed event is due. Unless `may_lease` is set, it only schedules events.
    pub(super) fn next_never_leased_event(
        &mut self,
        lanes: &LaneFilter,
        may_lease: bool,
        now: CurrentTime,
        next_due_at: &mut Option<Instant>,
    ) -> Option<NeverLeasedEvent> {
        if self.settings.ordered_by_key {
            return self.next_unblocked_event(lanes, may_lease, now, next_due_at);
        }
        for _ in 0..self.buffered_lanes.len() {
            let later_lanes = (Bound::Excluded(self.last_served_lane), Bound::Unbounded);
            let lane =
                *self.buffered_lanes.range(later_lanes).next().or_else(|| self.buffered_lanes.first())?;
            self.last_served_lane = lane;
            while lanes.matches(lane) {
                match self.take_next_buffered_event(lane, may_lease, now, next_due_at) {
                    TakeEventOutcome::Ready(untried) => return Some(untried),
                    TakeEventOutcome::SetAside => {}
                    TakeEventOutcome::NoneAvailable => break,
                }
            }
        }
        None
    }

    /// Takes a lane's next event out of the buffer, unless the event must wait, for example because its delivery delay
    /// has not elapsed.
    fn take_next_buffered_event(
        &mut self,
        lane: Lane,
        may_lease: bool,
        now: CurrentTime,
        next_due_at: &mut Option<Instant>,
    ) -> TakeEventOutcome {
        let Some(lane_state) = self.lanes.get(&lane) else { return TakeEventOutcome::NoneAvailable };
        let Some(first_event) = lane_state.read_ahead_buffer.front() else {
            return TakeEventOutcome::NoneAvailable;
        };
        let position = EventPosition { lane, offset: Offset(first_event.event.offset) };
        if !lane_state.progress.is_in_bitmap_range(position.offset) {
            return TakeEventOutcome::NoneAvailable;
        }
        let due_at = lane_state.arrival_times.delivery_delay_start(position.offset, first_event.hlc, now)
            + self.settings.delivery_delay;
        if due_at > now.instant {
            *next_due_at = Some(next_due_at.map_or(due_at, |earliest| earliest.min(due_at)));
            return TakeEventOutcome::NoneAvailable;
        }
        let key = key_hash(first_event.event.key.as_ref());
        if self.schedule_first_buffered_event(lane, now) {
            return TakeEventOutcome::SetAside;
        }
        let ordering_key = key.filter(|_| self.settings.ordered_by_key);
        let is_blocked =
            ordering_key.is_some_and(|key| self.per_key_ordering.active_event_for_key(key).is_some());
        if !may_lease || is_blocked && self.blocked_events.len() >= MAX_BLOCKED_EVENTS {
            return TakeEventOutcome::NoneAvailable;
        }
        let Some(content) = self.pop_buffered_event(lane) else { return TakeEventOutcome::NoneAvailable };
        if let Some(key) = ordering_key
            && !self.per_key_ordering.insert(key, position)
        {
            let total_bytes = self.blocked_event_bytes + content.memory_bytes();
            let content = (total_bytes <= MAX_BLOCKED_EVENT_BYTES).then(|| Box::new(content));
            if content.is_some() {
                self.blocked_event_bytes = total_bytes;
            }
            self.blocked_events.insert(position, KeyBlockedEvent { key_hash: key, content });
            return TakeEventOutcome::SetAside;
        }
        TakeEventOutcome::Ready((position, key, Some(content)))
    }

    /// Returns the earliest untried event whose key is not blocked.
    fn next_unblocked_event(
        &mut self,
        lanes: &LaneFilter,
        may_lease: bool,
        now: CurrentTime,
        next_at: &mut Option<Instant>,
    ) -> Option<NeverLeasedEvent> {
        let (mut stalled_partitions, mut skipped) = (BTreeSet::new(), None);
        loop {
            let (lane, head) = self.unfinished_lanes.first_after(skipped)?;
            if !stalled_partitions.contains(&lane.partition)
                && self.requested_lanes.is_origin_requested(lane.origin)
                && !self.waits_for_transaction(lane, head.rank)
            {
                if !head.is_read && !self.lanes_suspended_to_free_buffer.contains_key(&lane) {
                    // This lane may hold the earliest event, so wait until it has been read.
                    return None;
                }
                match if lanes.matches(lane) {
                    self.take_next_buffered_event(lane, may_lease, now, next_at)
                } else {
                    TakeEventOutcome::NoneAvailable
                } {
                    TakeEventOutcome::Ready(untried) => return Some(untried),
                    TakeEventOutcome::SetAside => continue,
                    TakeEventOutcome::NoneAvailable if self.has_added_partitions => return None,
                    TakeEventOutcome::NoneAvailable => stalled_partitions.insert(lane.partition),
                };
            }
            skipped = Some((head.rank, lane));
        }
    }

    /// Frees buffer space for the lane that may hold the earliest event, and resumes reading it. Returns `None` if the
    /// merge needs nothing from the reader.
    pub(super) fn make_room_for_earliest_lane(&mut self, now: CurrentTime) -> Option<StreamReaderAction> {
        if !self.settings.ordered_by_key {
            return (!std::mem::take(&mut self.next_batch_bytes_by_paused_lane).is_empty())
                .then_some(StreamReaderAction::Restart);
        }
        let (mut stalled_partitions, mut blocked_lanes, mut runnable_lanes) =
            (BTreeSet::new(), BTreeSet::new(), Vec::new());
        for (lane, head) in self.unfinished_lanes.lanes() {
            let is_held_back = stalled_partitions.contains(&lane.partition)
                || self.has_added_partitions && !stalled_partitions.is_empty();
            if !self.requested_lanes.is_origin_requested(lane.origin)
                || self.waits_for_transaction(lane, head.rank)
            {
                blocked_lanes.insert(lane);
            } else if is_held_back
                || self.lanes_suspended_to_free_buffer.contains_key(&lane)
                || self.lane_stalled_since(lane, now).is_some()
            {
                stalled_partitions.insert(lane.partition);
                blocked_lanes.insert(lane);
            } else {
                runnable_lanes.push(lane);
            }
        }
        let awaited_lane = runnable_lanes.first().copied().filter(|lane| !self.buffered_lanes.contains(lane));
        let needs_space = awaited_lane.is_some() || !blocked_lanes.is_disjoint(&self.buffered_lanes);
        let mut has_changed =
            needs_space && self.is_buffer_full() && self.evict_newest_buffered_events(&blocked_lanes);
        if awaited_lane.is_some_and(|lane| self.next_batch_bytes_by_paused_lane.contains_key(&lane)) {
            self.resume_paused_lanes(&runnable_lanes);
            has_changed = true;
        }
        if has_changed {
            Some(StreamReaderAction::Restart)
        } else {
            awaited_lane.map(|_| StreamReaderAction::Continue)
        }
    }

    /// Shrinks the read-ahead buffer to about half its limit by evicting the batches of the highest rank, and pauses
    /// reading their lanes. Returns whether any lane was newly paused.
    fn evict_newest_buffered_events(&mut self, blocked_lanes: &BTreeSet<Lane>) -> bool {
        let mut buffered_events: Vec<(Rank, Lane, usize)> = Vec::new();
        for &lane in self.buffered_lanes.difference(blocked_lanes) {
            let buffer =
                self.lanes.get(&lane).into_iter().flat_map(|lane_state| &lane_state.read_ahead_buffer);
            buffered_events.extend(buffer.map(|content| (content.rank(), lane, content.memory_bytes())));
        }
        buffered_events.sort_unstable();
        let (mut last_retained, mut bytes) = (None, 0);
        for (rank, lane, event_bytes) in buffered_events.into_iter().take(MAX_READ_AHEAD_EVENTS / 2) {
            (last_retained, bytes) = (Some((rank, lane)), bytes + event_bytes);
            if bytes >= MAX_READ_AHEAD_BYTES / 2 {
                break;
            }
        }
        let mut has_paused_lane = false;
        for lane in self.buffered_lanes.clone() {
            let Some(lane_state) = self.lanes.get(&lane) else { continue };
            let is_retained = |content: &EventContent| {
                !blocked_lanes.contains(&lane) && Some((content.rank(), lane)) <= last_retained
            };
            let keep_count = lane_state.read_ahead_buffer.partition_point(is_retained);
            let Some(first_evicted) = lane_state.read_ahead_buffer.get(keep_count) else { continue };
            let batch = lane_state
                .read_ahead_buffer
                .range(keep_count..)
                .take_while(|content| content.hlc == first_evicted.hlc);
            has_paused_lane |= self
                .next_batch_bytes_by_paused_lane
                .insert(lane, batch.map(EventContent::memory_bytes).sum())
                .is_none();
            self.rewind_lane_buffer(lane, keep_count);
        }
        has_paused_lane
    }

    /// Resumes paused lanes in the order of `runnable_lanes`, until the next batches of the resumed lanes total
    /// `MAX_READ_AHEAD_BYTES`.
    fn resume_paused_lanes(&mut self, runnable_lanes: &[Lane]) {
        let mut resumed_bytes = 0;
        for lane in runnable_lanes.iter().filter(|lane| !self.buffered_lanes.contains(*lane)) {
            resumed_bytes += self.next_batch_bytes_by_paused_lane.remove(lane).unwrap_or(0);
            if resumed_bytes >= MAX_READ_AHEAD_BYTES {
                break;
            }
        }
    }
}
