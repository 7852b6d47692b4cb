//! Merges the lanes of a key-ordered queue by storage time (HLC).
//!
//! A key's events lie in several lanes after partitions were added, after a restore, or when it is published in several
//! regions. So an event is admitted only when no other lane can hold an earlier one. A lane that is stalled, and not
//! merely unread, holds back only the lanes that are expected to share its keys: those of its partition, or all if
//! partitions were added. An origin that no worker requests holds back nothing: a share group need not subscribe to
//! every region's topic.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Instant;

use meridian_types::{Hlc, Lane, Offset};

use super::lanes::Lanes;
use super::{AHEAD_BYTES, AHEAD_EVENTS, Admission, Content, Queue, Untried, Wants};
use crate::group::Now;

impl Queue {
    /// Records the end offsets of the lanes, and whether partitions were ever added. Call it before
    /// [`Queue::on_events`], with ends that were looked up after the arriving events were stored, so that they include
    /// every earlier event.
    pub fn set_ends(&mut self, ends: impl IntoIterator<Item = (Lane, Offset)>, has_grown: bool) {
        self.has_grown = has_grown;
        for (lane, end) in ends {
            self.on_lane(lane, |reading| reading.end = reading.end.max(end));
        }
    }

    /// Returns the earliest untried event whose key is not blocked.
    pub(super) fn next_in_order(
        &mut self,
        lanes: &Lanes,
        now: Now,
        next_at: &mut Option<Instant>,
    ) -> Option<Untried> {
        let (mut stalled, mut after) = (BTreeSet::new(), Bound::Unbounded);
        loop {
            let (hlc, lane) = *self.pending.range::<(Hlc, Lane), _>((after, Bound::Unbounded)).next()?;
            if !stalled.contains(&lane.partition) && self.demand.has_origin(lane.origin) {
                if !self.filled.contains(&lane) && !self.stuck.contains_key(&lane) {
                    // The lane must be read first.
                    return None;
                }
                match if lanes.have(lane) { self.admit(lane, now, next_at) } else { Admission::Stalled } {
                    Admission::Free(untried) => return Some(untried),
                    Admission::Behind => continue,
                    Admission::Stalled if self.has_grown => return None,
                    Admission::Stalled => stalled.insert(lane.partition),
                };
            }
            after = Bound::Excluded((hlc, lane));
        }
    }

    /// Frees buffer space for the lane that the merge waits for, and resumes that lane. Returns `None` if the merge
    /// needs nothing from the reader.
    pub(super) fn balance(&mut self, now: Now) -> Option<Wants> {
        if !self.settings.ordered_by_key {
            return (!std::mem::take(&mut self.paused).is_empty()).then_some(Wants::Anew);
        }
        let (mut stalled, mut blocked, mut runnable) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
        for &(_, lane) in &self.pending {
            let is_held_back = stalled.contains(&lane.partition) || self.has_grown && !stalled.is_empty();
            if !self.demand.has_origin(lane.origin) {
                blocked.insert(lane);
            } else if is_held_back
                || self.stuck.contains_key(&lane)
                || self.stalled_since(lane, now).is_some()
            {
                stalled.insert(lane.partition);
                blocked.insert(lane);
            } else {
                runnable.push(lane);
            }
        }
        let awaited = runnable.first().copied().filter(|lane| !self.filled.contains(lane));
        let needs_room = awaited.is_some() || !blocked.is_disjoint(&self.filled);
        let mut has_changed = needs_room && self.is_full() && self.evict(&blocked);
        if awaited.is_some_and(|lane| self.paused.contains_key(&lane)) {
            self.resume(&runnable);
            has_changed = true;
        }
        if has_changed { Some(Wants::Anew) } else { awaited.map(|_| Wants::More) }
    }

    /// Keeps the earliest batches, about half of the buffer, and pauses the lanes that lose events. Returns whether it paused another lane.
    fn evict(&mut self, blocked: &BTreeSet<Lane>) -> bool {
        let mut buffered: Vec<(Hlc, Lane, usize)> = Vec::new();
        for &lane in self.filled.difference(blocked) {
            let ahead = self.lanes.get(&lane).into_iter().flat_map(|reading| &reading.ahead);
            buffered.extend(ahead.map(|content| (content.hlc, lane, content.bytes())));
        }
        buffered.sort_unstable();
        let (mut last_kept, mut bytes) = (None, 0);
        for (hlc, lane, size) in buffered.into_iter().take(AHEAD_EVENTS / 2) {
            (last_kept, bytes) = (Some((hlc, lane)), bytes + size);
            if bytes >= AHEAD_BYTES / 2 {
                break;
            }
        }
        let mut has_paused = false;
        for lane in self.filled.clone() {
            let Some(reading) = self.lanes.get(&lane) else { continue };
            let is_kept =
                |content: &Content| !blocked.contains(&lane) && Some((content.hlc, lane)) <= last_kept;
            let kept = reading.ahead.partition_point(is_kept);
            let Some(first) = reading.ahead.get(kept) else { continue };
            let batch = reading.ahead.range(kept..).take_while(|content| content.hlc == first.hlc);
            has_paused |= self.paused.insert(lane, batch.map(Content::bytes).sum()).is_none();
            self.rewind(lane, kept);
        }
        has_paused
    }

    /// Resumes the first paused lanes, until their next batches would fill the buffer.
    fn resume(&mut self, runnable: &[Lane]) {
        let mut bytes = 0;
        for lane in runnable.iter().filter(|lane| !self.filled.contains(*lane)) {
            bytes += self.paused.remove(lane).unwrap_or(0);
            if bytes >= AHEAD_BYTES {
                break;
            }
        }
    }
}
