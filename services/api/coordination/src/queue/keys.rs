//! Per-key ordering: the events of a key are released one at a time, in arrival order.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use super::jobs::{KeyHash, Place};

/// Estimated memory per key and, below, per blocked event. Hash tables and queues are half full at worst.
pub const KEY_BYTES: usize = 76;
const BEHIND_BYTES: usize = 48;

/// The active event of each key, and the events that it blocks.
#[derive(Debug, Default)]
pub struct Keys {
    /// The event of each key that may be processed now.
    first: HashMap<KeyHash, Place>,
    /// The later events of each key. Keys without any have no entry.
    behind: HashMap<KeyHash, VecDeque<Place>>,
    /// Total number of events in `blocked`.
    waiting: usize,
}

impl Keys {
    /// Adds an event. Returns whether it is the first of its key.
    pub fn enter(&mut self, key: KeyHash, place: Place) -> bool {
        if let Entry::Vacant(turn) = self.first.entry(key) {
            turn.insert(place);
            return true;
        }
        let places = self.behind.entry(key).or_default();
        // A redriven event goes before later offsets of its lane, but never displaces the key's active event.
        let mut at = places.len();
        for (index, other) in places.iter().enumerate().rev().filter(|(_, other)| other.lane == place.lane) {
            if other.offset < place.offset {
                break;
            }
            at = index;
        }
        places.insert(at, place);
        self.waiting += 1;
        false
    }

    /// Removes an event. If it was the first of its key, returns the event that becomes first.
    pub fn leave(&mut self, key: KeyHash, place: Place) -> Option<Place> {
        let had_turn = self.first(key)? == place;
        let Some(places) = self.behind.get_mut(&key) else {
            if had_turn {
                self.first.remove(&key);
            }
            return None;
        };
        let at = if had_turn { 0 } else { places.iter().position(|other| *other == place)? };
        let left = places.remove(at);
        self.waiting -= 1;
        if places.is_empty() {
            self.behind.remove(&key);
        }
        let next = left.filter(|_| had_turn)?;
        self.first.insert(key, next);
        Some(next)
    }

    /// Returns the event of `key` that may be processed now.
    pub fn first(&self, key: KeyHash) -> Option<Place> {
        self.first.get(&key).copied()
    }

    /// Returns the number of events that wait for another event with the same key.
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns the estimated memory use in bytes.
    pub fn memory(&self) -> usize {
        self.first.len() * KEY_BYTES + self.waiting * BEHIND_BYTES
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Lane, Offset, Partition};

    use super::*;

    fn place(partition: u32, offset: u64) -> Place {
        Place { lane: Lane { partition: Partition(partition), ..Lane::default() }, offset: Offset(offset) }
    }

    #[test]
    fn one_after_the_other_has_its_turn() {
        let (mut keys, one, two) = (Keys::default(), KeyHash::new(1), KeyHash::new(2));
        assert!(
            keys.enter(one, place(0, 5)) && keys.enter(two, place(0, 6)),
            "keys are not in each other's way"
        );
        assert!(
            !keys.enter(one, place(0, 9)) && !keys.enter(one, place(1, 2)) && !keys.enter(one, place(0, 7))
        );
        assert_eq!(keys.waiting(), 3);
        assert_eq!(keys.leave(one, place(0, 9)), None, "it was not its turn");
        assert_eq!(keys.leave(one, place(0, 9)), None);
        assert_eq!(keys.leave(one, place(0, 5)), Some(place(0, 7)), "in the order of the lane");
        assert_eq!((keys.first(one), keys.leave(one, place(0, 7))), (Some(place(0, 7)), Some(place(1, 2))));
        assert_eq!((keys.leave(one, place(1, 2)), keys.first(one), keys.waiting()), (None, None, 0));
        assert_eq!(keys.memory(), KEY_BYTES, "a key without events takes no memory");
    }

    #[test]
    fn a_key_takes_as_much_as_it_is_counted_as() {
        // A hash table has one control byte per entry. It doubles when 7/8 full, so it is at least 7/16 full.
        let entry = size_of::<KeyHash>() + size_of::<Place>() + 1;
        assert!(entry * 16 / 7 <= KEY_BYTES, "{entry}");
    }
}
