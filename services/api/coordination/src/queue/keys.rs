//! Per-key ordering: the events of a key are released one at a time, in arrival order. Pure.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use super::jobs::{KeyHash, Place};

/// Memory of a key, and of an event behind another one: tables and queues are half full at worst.
pub const KEY_BYTES: usize = 76;
const BEHIND_BYTES: usize = 48;

/// The events of each key that are under way or wait for one that is.
#[derive(Debug, Default)]
pub struct Keys {
    /// Who has its turn.
    first: HashMap<KeyHash, Place>,
    /// Those behind it, of keys that have any.
    behind: HashMap<KeyHash, VecDeque<Place>>,
    /// How many those are.
    waiting: usize,
}

impl Keys {
    /// Adds an event. Whether it has its turn.
    pub fn enter(&mut self, key: KeyHash, place: Place) -> bool {
        if let Entry::Vacant(turn) = self.first.entry(key) {
            turn.insert(place);
            return true;
        }
        let places = self.behind.entry(key).or_default();
        // One that comes again, from the dead letters, goes before those behind it. Who has its turn keeps it.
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

    /// Removes an event. The one whose turn it is now, if it had its turn.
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

    /// Which event has its turn.
    pub fn first(&self, key: KeyHash) -> Option<Place> {
        self.first.get(&key).copied()
    }

    /// How many events wait for another one of their key.
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// About how much memory they take.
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
        // A table has a byte besides for each entry, and is filled to seven sixteenths at least: it doubles at seven eighths.
        let entry = size_of::<KeyHash>() + size_of::<Place>() + 1;
        assert!(entry * 16 / 7 <= KEY_BYTES, "{entry}");
    }
}
