//! How dead letters are driven again: from each stream that has any, each once, and once for each call, however often that is sent. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_types::{Cursor, Lane, Offset, StreamId};

use super::Queue;
use super::jobs::{Job, KeyHash, Place, Stand};
use super::letters::{Call, Grave, Redriven};
use super::losses::Loss;

/// A dead letter of this queue, as it is driven.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Driven {
    pub place: Place,
    pub key: Option<KeyHash>,
    /// The stream has dropped the event, and the letter does not have its content.
    pub is_gone: bool,
}

/// A part of a stream of dead letters, after each of whose events one may stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub lane: Lane,
    pub from: Offset,
    /// Each with the offset behind it; none: it is not this queue's.
    pub letters: Vec<(Offset, Option<Driven>)>,
}

/// How it goes on behind a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    More,
    /// The next letter is stored, and the queue does not know it yet: it can be driven in a moment.
    Early,
    /// There is no room for more, or so many were asked for.
    Over,
}

impl Queue {
    /// The streams that had dead letters of the queue, the first one first.
    pub fn graves(&self) -> Vec<StreamId> {
        self.letters.graves.keys().copied().collect()
    }

    /// How many dead letters can be driven.
    pub fn dead(&self) -> u64 {
        self.letters.graves.values().map(Grave::left).sum()
    }

    /// A stream of dead letters begins there by now: what was before is gone.
    pub fn begins(&mut self, stream: StreamId, lanes: &BTreeMap<Lane, Offset>) {
        let Some(grave) = self.letters.graves.get_mut(&stream) else { return };
        grave.begin = Cursor::start(stream);
        for (lane, first) in lanes {
            grave.begin.set(lane.origin, lane.partition, *first);
        }
    }

    /// How far a stream's dead letters were driven.
    pub fn driven(&self, stream: StreamId) -> Cursor {
        self.letters.graves.get(&stream).map_or_else(|| Cursor::start(stream), |grave| grave.driven.clone())
    }

    /// Returns the queue's record of its dead letters in a stream.
    pub fn grave(&self, stream: StreamId) -> Grave {
        self.letters.graves.get(&stream).cloned().unwrap_or_else(|| Grave::new(stream))
    }

    /// Corrects the count after a reset: `valid` of the letters that `counted` includes can still be redriven.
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

    /// Dead letters that went with their streams do not count any more.
    pub fn forget_graves(&mut self, is_deleted: impl Fn(StreamId) -> bool) {
        let before = self.letters.graves.len();
        self.letters.graves.retain(|stream, _| !is_deleted(*stream));
        self.letters.changed |= self.letters.graves.len() < before;
    }

    /// What came of a call. From now on it is always answered so.
    pub fn answer(&mut self, call: &Bytes) -> Redriven {
        self.letters.changed = true;
        let Call { told, is_over, .. } = self.letters.call(call);
        *is_over = true;
        *told
    }

    /// Has events be tried anew for a call, `most` at most over all of its parts. None: somebody else has driven this part meanwhile.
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
                // Passed over now, it could never be driven.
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
        // Of those that the stream has dropped nobody tells one by one.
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

    /// False: it is under way, or still to come.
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
