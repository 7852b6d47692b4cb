//! Per-key ordering for work queues: workers get the events of a key one at a time, in arrival order.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use super::jobs::{EventPosition, KeyHash};

/// Estimated memory per event key, assuming the worst case of a half-full hash table.
pub const ESTIMATED_BYTES_PER_KEY: usize = 76;
const ESTIMATED_BYTES_PER_BLOCKED_EVENT: usize = 48;

/// Keeps events with the same key in order. For each key, tracks the one event that may be processed now and the events
/// that wait behind it.
#[derive(Debug, Default)]
pub struct PerKeyOrdering {
    /// The event of each key that may be processed now.
    active_event_by_key: HashMap<KeyHash, EventPosition>,
    /// For each key, the events that wait behind its active event. Keys without any have no entry.
    blocked_by_key: HashMap<KeyHash, VecDeque<EventPosition>>,
    /// Total number of events in `blocked_by_key`.
    blocked_event_count: usize,
}

impl PerKeyOrdering {
    /// Adds an event. Returns whether it is the first of its key.
    pub fn insert(&mut self, key: KeyHash, position: EventPosition) -> bool {
        if let Entry::Vacant(entry) = self.active_event_by_key.entry(key) {
            entry.insert(position);
            return true;
        }
        let positions = self.blocked_by_key.entry(key).or_default();
        // A redriven event goes before later offsets of its lane, but never displaces the key's active event.
        let mut insert_at = positions.len();
        for (index, other) in
            positions.iter().enumerate().rev().filter(|(_, other)| other.lane == position.lane)
        {
            if other.offset < position.offset {
                break;
            }
            insert_at = index;
        }
        positions.insert(insert_at, position);
        self.blocked_event_count += 1;
        false
    }

    /// Removes an event. If it was the first of its key, returns the event that becomes first.
    pub fn remove(&mut self, key: KeyHash, position: EventPosition) -> Option<EventPosition> {
        let was_first = self.active_event_for_key(key)? == position;
        let Some(positions) = self.blocked_by_key.get_mut(&key) else {
            if was_first {
                self.active_event_by_key.remove(&key);
            }
            return None;
        };
        let index = if was_first { 0 } else { positions.iter().position(|other| *other == position)? };
        let removed = positions.remove(index);
        self.blocked_event_count -= 1;
        if positions.is_empty() {
            self.blocked_by_key.remove(&key);
        }
        let next_event = removed.filter(|_| was_first)?;
        self.active_event_by_key.insert(key, next_event);
        Some(next_event)
    }

    /// Returns the event of `key` that may be processed now.
    pub fn active_event_for_key(&self, key: KeyHash) -> Option<EventPosition> {
        self.active_event_by_key.get(&key).copied()
    }

    /// Returns the events of `key` in order.
    pub fn events_of_key(&self, key: KeyHash) -> Vec<EventPosition> {
        let blocked = self.blocked_by_key.get(&key).into_iter().flatten().copied();
        self.active_event_for_key(key).into_iter().chain(blocked).collect()
    }

    /// Returns the number of events that wait for another event with the same key.
    pub fn blocked_event_count(&self) -> usize {
        self.blocked_event_count
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns the estimated memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.active_event_by_key.len() * ESTIMATED_BYTES_PER_KEY
            + self.blocked_event_count * ESTIMATED_BYTES_PER_BLOCKED_EVENT
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Lane, Offset, Partition};

    use super::*;

    fn event_position(partition: u32, offset: u64) -> EventPosition {
        EventPosition {
            lane: Lane { partition: Partition(partition), ..Lane::default() },
            offset: Offset(offset),
        }
    }

    #[test]
    fn releases_events_of_key_in_order() {
        let (mut keys, first_key, second_key) = (PerKeyOrdering::default(), KeyHash::new(1), KeyHash::new(2));
        assert!(
            keys.insert(first_key, event_position(0, 5)) && keys.insert(second_key, event_position(0, 6)),
            "keys are not in each other's way"
        );
        assert!(
            !keys.insert(first_key, event_position(0, 9))
                && !keys.insert(first_key, event_position(1, 2))
                && !keys.insert(first_key, event_position(0, 7))
        );
        assert_eq!(keys.blocked_event_count(), 3);
        assert_eq!(keys.remove(first_key, event_position(0, 9)), None, "it was not its turn");
        assert_eq!(keys.remove(first_key, event_position(0, 9)), None);
        assert_eq!(
            keys.remove(first_key, event_position(0, 5)),
            Some(event_position(0, 7)),
            "in the order of the lane"
        );
        assert_eq!(
            (keys.active_event_for_key(first_key), keys.remove(first_key, event_position(0, 7))),
            (Some(event_position(0, 7)), Some(event_position(1, 2)))
        );
        assert_eq!(
            (
                keys.remove(first_key, event_position(1, 2)),
                keys.active_event_for_key(first_key),
                keys.blocked_event_count()
            ),
            (None, None, 0)
        );
        assert_eq!(keys.memory_bytes(), ESTIMATED_BYTES_PER_KEY, "a key without events takes no memory");
    }

    #[test]
    fn memory_estimate_covers_key_size() {
        // A hash table has one control byte per entry. It doubles when 7/8 full, so it is at least 7/16 full.
        let entry_bytes = size_of::<KeyHash>() + size_of::<EventPosition>() + 1;
        assert!(entry_bytes * 16 / 7 <= ESTIMATED_BYTES_PER_KEY, "{entry_bytes}");
    }
}
