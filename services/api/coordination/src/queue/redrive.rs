//! Redrives dead letters from all of a queue's dead-letter streams. Each is redriven once, and repeating a call has no
//! further effect.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_types::{Cursor, Lane, Offset, StreamId};

use super::Queue;
use super::jobs::{Job, KeyHash, Place, Stand};
use super::letters::{Call, Grave, Redriven};
use super::losses::Loss;

/// One of this queue's dead letters, read for a redrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Driven {
    pub place: Place,
    pub key: Option<KeyHash>,
    /// Whether the stream has deleted the event and the dead letter lacks its content.
    pub is_gone: bool,
}

/// Consecutive events of a dead-letter lane. A redrive may stop after any of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub lane: Lane,
    pub from: Offset,
    /// For each event, the offset after it and its entry. The entry is `None` if the event is not a dead letter of this
    /// queue.
    pub letters: Vec<(Offset, Option<Driven>)>,
}

/// The next step of a redrive after a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    More,
    /// The next dead letter is stored, but the queue has not recorded that yet. It can be redriven shortly.
    Early,
    /// The job table is full, or the requested limit is reached.
    Over,
}

impl Queue {
    /// Returns the streams that have held the queue's dead letters, in order of id.
    pub fn graves(&self) -> Vec<StreamId> {
        self.letters.graves.keys().copied().collect()
    }

    /// Returns the number of dead letters that can be redriven.
    pub fn dead(&self) -> u64 {
        self.letters.graves.values().map(Grave::left).sum()
    }

    /// Records the first retained offsets of a dead-letter stream.
    pub fn begins(&mut self, stream: StreamId, lanes: &BTreeMap<Lane, Offset>) {
        let Some(grave) = self.letters.graves.get_mut(&stream) else { return };
        grave.begin = Cursor::start(stream);
        for (lane, first) in lanes {
            grave.begin.set(lane.origin, lane.partition, *first);
        }
    }

    /// Returns the position up to which a stream's dead letters have been redriven.
    pub fn driven(&self, stream: StreamId) -> Cursor {
        self.letters.graves.get(&stream).map_or_else(|| Cursor::start(stream), |grave| grave.driven.clone())
    }

    /// Returns the queue's record of its dead letters in a stream.
    pub fn grave(&self, stream: StreamId) -> Grave {
        self.letters.graves.get(&stream).cloned().unwrap_or_else(|| Grave::new(stream))
    }

    /// Corrects the count after a reset: `valid` of the dead letters counted in `snapshot` can still be redriven.
    pub fn recount(&mut self, counted: &Grave, valid: u64) {
        let Some(grave) = self.letters.graves.get_mut(&counted.driven.stream) else { return };
        if grave.needs_recount && grave.driven == counted.driven {
            grave.dead = valid + grave.dead.saturating_sub(counted.dead);
            (grave.needs_recount, self.letters.changed) = (false, true);
        }
    }

    /// The dead letter that a job was redriven from.
    pub fn redriven_from(&self, place: Place) -> Option<Place> {
        self.redriven_from.get(&place).copied()
    }

    /// Removes the records of dead-letter streams that have been deleted.
    pub fn forget_graves(&mut self, is_deleted: impl Fn(StreamId) -> bool) {
        let before = self.letters.graves.len();
        self.letters.graves.retain(|stream, _| !is_deleted(*stream));
        self.letters.changed |= self.letters.graves.len() < before;
    }

    /// Finishes a redrive call and returns its result. Repeats of the call get the same result.
    pub fn answer(&mut self, call: &Bytes) -> Redriven {
        self.letters.changed = true;
        let Call { told, is_over, .. } = self.letters.call(call);
        *is_over = true;
        *told
    }

    /// Requeues the events of a batch, up to `limit` across all batches of the call. Returns `None` if another call has
    /// already redriven this batch.
    pub fn drive(&mut self, part: Part, most: u32, call: &Bytes) -> Option<Next> {
        let Part { lane, from, letters } = part;
        let mut cursor = self.driven(lane.stream);
        if cursor.next(lane.origin, lane.partition) > from {
            return None;
        }
        let Call { mut told, is_over, .. } = self.letters.call(call).clone();
        if is_over {
            return Some(Next::Over);
        }
        let (mut driven, mut goes_on) = (0, Next::More);
        for (next, letter) in letters {
            if let Some(Driven { place, key, is_gone }) = letter {
                // If the cursor moved past this dead letter now, it could never be redriven.
                if self.jobs.get(&place).is_some_and(|job| job.stand == Stand::Dying) {
                    goes_on = Next::Early;
                    break;
                }
                if told.redriven >= most || !self.jobs.has_room() {
                    goes_on = Next::Over;
                    break;
                }
                driven += 1;
                if is_gone {
                    told.gone += 1;
                    self.lose_dead(place);
                } else if self.give_again(place, key) {
                    self.redriven_from
                        .insert(place, Place { lane, offset: Offset(next.0.saturating_sub(1)) });
                    told.redriven += 1;
                }
            }
            cursor.set(lane.origin, lane.partition, next);
        }
        let grave = self.letters.grave(lane.stream);
        // Dead letters deleted by retention are not reported individually, so the count is reset at the end of the
        // stream.
        let is_empty = grave.end.lanes().next().is_some() && cursor.has_reached(&grave.end);
        grave.dead = if is_empty { 0 } else { grave.dead.saturating_sub(driven) };
        grave.driven = cursor;
        self.letters.call(call).told = told;
        self.letters.changed = true;
        Some(goes_on)
    }

    /// Records a dead job as lost, because neither the stream nor its dead letter has the content.
    fn lose_dead(&mut self, place: Place) {
        let is_counted = self.loss(place) == Some(Loss::Certain);
        if self.is_settled(place) && self.jobs.get(&place).is_none() && !is_counted {
            self.on_lane(place.lane, |reading| reading.progress.lose_settled(place.offset));
        }
    }

    /// Creates a job for a settled event. Returns `false` if the event is unsettled or already has a job, or if the
    /// table is full.
    fn give_again(&mut self, place: Place, key: Option<KeyHash>) -> bool {
        if !self.is_settled(place) || self.jobs.get(&place).is_some() {
            return false;
        }
        let mut job = Job::new(key);
        job.again = true;
        if !self.jobs.add(place, job) {
            return false;
        }
        let ordered = key.filter(|_| self.settings.ordered_by_key);
        if ordered.is_none_or(|key| self.keys.enter(key, place)) {
            self.offer(place);
        }
        true
    }
}
