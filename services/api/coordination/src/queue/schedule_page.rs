//! One page of a queue's schedule: up to [`EVENTS_PER_SCHEDULE_PAGE`] events of a lane, with their delivery times.
//!
//! A page has the same packed form in memory as in its row, because a queue may have ten million such events.

use std::ops::RangeInclusive;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use meridian_types::{Lane, Offset, Timestamp};
use meridian_wire::v1;

use super::jobs::KeyHash;

/// A page is rewritten whole, so a larger one saves memory but costs more for each job.
pub const EVENTS_PER_SCHEDULE_PAGE: usize = 256;
const ENCODED_KEY_BYTES: usize = 12;
/// Estimated memory of a page apart from its buffers, including its entries in the schedule's maps.
const PAGE_OVERHEAD_BYTES: usize = 350;

/// Identifies an event key in the schedule. A [`KeyHash`] is not enough, because a collision would hold back another key
/// for up to 30 days.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduleKey {
    pub hash: KeyHash,
    pub check: u32,
}

impl ScheduleKey {
    pub fn new(hash: KeyHash, key: &[u8]) -> Self {
        let check = digest(&SHA256, key).as_ref().first_chunk().copied().map_or(0, u32::from_le_bytes);
        Self { hash, check }
    }

    /// Folds the check into the low half of the hash, which otherwise holds only the key's length.
    pub fn fingerprint(self) -> u64 {
        self.hash.get() ^ u64::from(self.check)
    }
}

/// An event that waits in the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduleEntry {
    pub offset: Offset,
    pub due_at: Timestamp,
    /// Set only in a key-ordered queue.
    pub key: Option<ScheduleKey>,
}

/// At least one entry, in the order of insertion.
#[derive(Debug)]
pub struct SchedulePage {
    pub lane: Lane,
    /// See `StoredSchedulePage.times`.
    times: Vec<u8>,
    /// See `StoredSchedulePage.keys`. Entries after its end have no key.
    keys: Vec<u8>,
    entry_count: usize,
    /// The offset and time of the last entry.
    last_values: [u64; 2],
    pub offsets: RangeInclusive<Offset>,
    pub due_times: RangeInclusive<Timestamp>,
}

impl SchedulePage {
    /// Returns `None` if there are no entries.
    pub fn new(lane: Lane, entries: &[ScheduleEntry]) -> Option<Self> {
        let ScheduleEntry { offset, due_at, .. } = *entries.first()?;
        let mut page = Self {
            lane,
            times: Vec::new(),
            keys: Vec::new(),
            entry_count: 0,
            last_values: [0; 2],
            offsets: offset..=offset,
            due_times: due_at..=due_at,
        };
        entries.iter().for_each(|entry| page.push(*entry));
        page.shrink_to_fit();
        Some(page)
    }

    pub fn push(&mut self, ScheduleEntry { offset, due_at, key }: ScheduleEntry) {
        for (last, value) in self.last_values.iter_mut().zip([offset.0, due_at.0]) {
            put_difference(&mut self.times, value.wrapping_sub(std::mem::replace(last, value)));
        }
        if let Some(ScheduleKey { hash, check }) = key {
            self.keys.resize(self.entry_count * ENCODED_KEY_BYTES, 0);
            self.keys.extend_from_slice(&hash.get().to_le_bytes());
            self.keys.extend_from_slice(&check.to_le_bytes());
        }
        self.offsets = offset.min(*self.offsets.start())..=offset.max(*self.offsets.end());
        self.due_times = due_at.min(self.earliest())..=due_at.max(*self.due_times.end());
        self.entry_count += 1;
        if self.entry_count == EVENTS_PER_SCHEDULE_PAGE {
            self.shrink_to_fit();
        }
    }

    fn shrink_to_fit(&mut self) {
        self.times.shrink_to_fit();
        self.keys.shrink_to_fit();
    }

    pub fn entry_count(&self) -> usize {
        self.entry_count
    }

    pub fn earliest(&self) -> Timestamp {
        *self.due_times.start()
    }

    pub fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    pub fn entries(&self) -> impl Iterator<Item = ScheduleEntry> {
        decode_entries(&self.times, &self.keys)
    }

    pub fn memory_bytes(&self) -> usize {
        PAGE_OVERHEAD_BYTES + self.times.capacity() + self.keys.capacity()
    }

    pub fn to_stored(&self) -> v1::StoredSchedulePage {
        v1::StoredSchedulePage {
            origin: Some(self.lane.origin.into()),
            partition: self.lane.partition.0,
            times: Bytes::copy_from_slice(&self.times),
            keys: Bytes::copy_from_slice(&self.keys),
        }
    }
}

/// Decodes the fields of a `StoredSchedulePage`.
pub fn decode_entries<'a>(mut times: &'a [u8], keys: &'a [u8]) -> impl Iterator<Item = ScheduleEntry> + 'a {
    let (mut offset, mut due_ms, mut keys) = (0_u64, 0_u64, keys.chunks_exact(ENCODED_KEY_BYTES));
    std::iter::from_fn(move || {
        offset = offset.wrapping_add(take_difference(&mut times)?);
        due_ms = due_ms.wrapping_add(take_difference(&mut times)?);
        let key = keys.next().and_then(decode_key);
        Some(ScheduleEntry { offset: Offset(offset), due_at: Timestamp(due_ms), key })
    })
}

fn decode_key(bytes: &[u8]) -> Option<ScheduleKey> {
    let (hash, check) = (u64::from_le_bytes(*bytes.first_chunk()?), u32::from_le_bytes(*bytes.last_chunk()?));
    (hash != 0).then(|| ScheduleKey { hash: KeyHash::new(hash), check })
}

/// Appends a wrapping difference as a zigzag varint.
fn put_difference(bytes: &mut Vec<u8>, difference: u64) {
    let mut value = (difference << 1) ^ (difference >> 63).wrapping_neg();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
}

fn take_difference(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some((value >> 1) ^ (value & 1).wrapping_neg());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(offset: u64, due_ms: u64, key: Option<(u64, u32)>) -> ScheduleEntry {
        let key = key.map(|(hash, check)| ScheduleKey { hash: KeyHash::new(hash), check });
        ScheduleEntry { offset: Offset(offset), due_at: Timestamp(due_ms), key }
    }

    #[test]
    fn encoding_is_stable() {
        let entries = [entry(5, 300, None), entry(6, 299, Some((7, 8)))];
        let stored = SchedulePage::new(Lane::default(), &entries).unwrap().to_stored();
        assert_eq!(stored.times[..], [10, 0xD8, 4, 2, 1]);
        assert_eq!(stored.keys[..], [[0; 12], [7, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0]].concat());
        assert_eq!(ScheduleKey::new(KeyHash::new(1), b"abc").check, 0xBF16_78BA);
    }

    proptest! {
        #[test]
        fn entries_round_trip(values in prop::collection::vec(any::<(u64, u64, Option<(u64, u32)>)>(), 1..40)) {
            let entries: Vec<_> = values.into_iter().map(|(offset, due_ms, key)| entry(offset, due_ms, key)).collect();
            let page = SchedulePage::new(Lane::default(), &entries).unwrap();
            prop_assert_eq!(Some(page.earliest()), entries.iter().map(|entry| entry.due_at).min());
            prop_assert_eq!(page.entries().collect::<Vec<_>>(), entries);
        }
    }
}
