//! One page of a queue's schedule: up to [`EVENTS_PER_SCHEDULE_PAGE`] events of a lane, with their delivery times.
//!
//! A page is packed in memory too, because a queue may have ten million such events.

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
const PAGE_OVERHEAD_BYTES: usize = 400;
/// The bits of a fingerprint that form its tag.
const TAG_MASK: u64 = (1 << 28) - 1;

/// Identifies an event key in the schedule. A [`KeyHash`] is not enough, because a collision would hold back another key
/// for up to 30 days.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
    fn fingerprint(self) -> u64 {
        self.hash.get() ^ u64::from(self.check)
    }

    fn from_fingerprint(fingerprint: u64, key_length: u32) -> Self {
        let check = fingerprint as u32 ^ key_length;
        Self { hash: KeyHash::new(fingerprint ^ u64::from(check)), check }
    }

    /// Returns a short hash for indexes.
    pub fn tag(self) -> u32 {
        (self.fingerprint() & TAG_MASK) as u32
    }
}

/// A key as a page holds it in memory (see `schedule_keys.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PackedKey {
    Inline(ScheduleKey),
    /// The key's ID in the schedule's table of shared keys.
    Shared(u32),
}

/// An event that waits in the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduleEntry<Key = ScheduleKey> {
    pub offset: Offset,
    pub due_at: Timestamp,
    /// Set only in a key-ordered queue.
    pub key: Option<Key>,
}

pub type PackedEntry = ScheduleEntry<PackedKey>;

impl<Key> ScheduleEntry<Key> {
    pub fn map_key<T>(self, convert: impl FnOnce(Key) -> T) -> ScheduleEntry<T> {
        ScheduleEntry { offset: self.offset, due_at: self.due_at, key: self.key.map(convert) }
    }
}

/// At least one entry, in the order of insertion.
#[derive(Debug)]
pub struct SchedulePage {
    pub lane: Lane,
    /// See `StoredSchedulePage.times`.
    times: Vec<u8>,
    /// A varint for each entry: 0 for no key, 2 × ID + 1 for a shared key, or 2 × length + 2 for an inline key. Empty
    /// if no entry has a key.
    key_codes: Vec<u8>,
    /// The fingerprints of the inline keys.
    fingerprints: Vec<u64>,
    entry_count: usize,
    /// The offset and time of the last entry.
    last_values: [u64; 2],
    pub offsets: RangeInclusive<Offset>,
    pub due_times: RangeInclusive<Timestamp>,
}

impl SchedulePage {
    /// Returns `None` if there are no entries.
    pub fn new(lane: Lane, entries: &[PackedEntry]) -> Option<Self> {
        let ScheduleEntry { offset, due_at, .. } = *entries.first()?;
        let mut page = Self {
            lane,
            times: Vec::new(),
            key_codes: Vec::new(),
            fingerprints: Vec::new(),
            entry_count: 0,
            last_values: [0; 2],
            offsets: offset..=offset,
            due_times: due_at..=due_at,
        };
        entries.iter().for_each(|entry| page.push(*entry));
        page.shrink_to_fit();
        Some(page)
    }

    pub fn push(&mut self, ScheduleEntry { offset, due_at, key }: PackedEntry) {
        for (last, value) in self.last_values.iter_mut().zip([offset.0, due_at.0]) {
            put_difference(&mut self.times, value.wrapping_sub(std::mem::replace(last, value)));
        }
        if key.is_some() || self.has_keys() {
            if !self.has_keys() {
                self.key_codes.resize(self.entry_count, 0);
            }
            let code = match key {
                None => 0,
                Some(PackedKey::Shared(id)) => 2 * u64::from(id) + 1,
                Some(PackedKey::Inline(key)) => {
                    self.fingerprints.push(key.fingerprint());
                    2 * u64::from(key.hash.get() as u32) + 2
                }
            };
            put_varint(&mut self.key_codes, code);
        }
        self.offsets = offset.min(*self.offsets.start())..=offset.max(*self.offsets.end());
        self.due_times = due_at.min(self.earliest())..=due_at.max(*self.due_times.end());
        self.entry_count += 1;
        if self.entry_count == EVENTS_PER_SCHEDULE_PAGE {
            self.shrink_to_fit();
        }
    }

    pub fn shrink_to_fit(&mut self) {
        self.times.shrink_to_fit();
        self.key_codes.shrink_to_fit();
        self.fingerprints.shrink_to_fit();
    }

    pub fn entry_count(&self) -> usize {
        self.entry_count
    }

    pub fn earliest(&self) -> Timestamp {
        *self.due_times.start()
    }

    pub fn has_keys(&self) -> bool {
        !self.key_codes.is_empty()
    }

    pub fn entries(&self) -> impl Iterator<Item = PackedEntry> {
        let (mut codes, mut fingerprints) = (&self.key_codes[..], self.fingerprints.iter());
        decode_entries(&self.times, &[]).map(move |ScheduleEntry { offset, due_at, .. }| {
            let key = match take_varint(&mut codes) {
                None | Some(0) => None,
                Some(code) if code & 1 == 1 => Some(PackedKey::Shared((code / 2) as u32)),
                Some(code) => fingerprints.next().map(|fingerprint| {
                    PackedKey::Inline(ScheduleKey::from_fingerprint(*fingerprint, (code / 2 - 1) as u32))
                }),
            };
            ScheduleEntry { offset, due_at, key }
        })
    }

    /// Returns the latest time of the entries that hold `key` inline.
    pub fn last_time_of_inline_key(&self, key: ScheduleKey) -> Option<Timestamp> {
        // Counting is much faster than decoding, which can then stop early.
        let count = self.fingerprints.iter().filter(|other| **other == key.fingerprint()).count();
        let entries = self.entries().filter(|entry| entry.key == Some(PackedKey::Inline(key)));
        entries.take(count).map(|entry| entry.due_at).max()
    }

    /// Iterates over the fingerprints of the inline keys that have the tag of `key`.
    fn fingerprints_with_tag_of(&self, key: ScheduleKey) -> impl Iterator<Item = u64> {
        self.fingerprints.iter().copied().filter(move |other| other & TAG_MASK == u64::from(key.tag()))
    }

    pub fn has_tag_of(&self, key: ScheduleKey) -> bool {
        self.fingerprints_with_tag_of(key).next().is_some()
    }

    pub fn has_other_key_with_tag_of(&self, key: ScheduleKey) -> bool {
        self.fingerprints_with_tag_of(key).any(|other| other != key.fingerprint())
    }

    pub fn memory_bytes(&self) -> usize {
        PAGE_OVERHEAD_BYTES
            + self.times.capacity()
            + self.key_codes.capacity()
            + self.fingerprints.capacity() * size_of::<u64>()
    }

    pub fn to_stored(&self, unpack: impl Fn(PackedKey) -> ScheduleKey) -> v1::StoredSchedulePage {
        let mut keys = Vec::new();
        if self.has_keys() {
            for (index, entry) in self.entries().enumerate() {
                let Some(ScheduleKey { hash, check }) = entry.key.map(&unpack) else { continue };
                keys.resize(index * ENCODED_KEY_BYTES, 0);
                keys.extend_from_slice(&hash.get().to_le_bytes());
                keys.extend_from_slice(&check.to_le_bytes());
            }
        }
        v1::StoredSchedulePage {
            origin: Some(self.lane.origin.into()),
            partition: self.lane.partition.0,
            times: Bytes::copy_from_slice(&self.times),
            keys: keys.into(),
        }
    }
}

/// Decodes the fields of a `StoredSchedulePage`.
pub fn decode_entries<'a>(mut times: &'a [u8], keys: &'a [u8]) -> impl Iterator<Item = ScheduleEntry> + 'a {
    let (mut offset, mut due_ms, mut keys) = (0_u64, 0_u64, keys.as_chunks().0.iter());
    std::iter::from_fn(move || {
        offset = offset.wrapping_add(take_difference(&mut times)?);
        due_ms = due_ms.wrapping_add(take_difference(&mut times)?);
        let key = keys.next().and_then(decode_key);
        Some(ScheduleEntry { offset: Offset(offset), due_at: Timestamp(due_ms), key })
    })
}

fn decode_key(bytes: &[u8; ENCODED_KEY_BYTES]) -> Option<ScheduleKey> {
    let (hash, check) = (u64::from_le_bytes(*bytes.first_chunk()?), u32::from_le_bytes(*bytes.last_chunk()?));
    (hash != 0).then(|| ScheduleKey { hash: KeyHash::new(hash), check })
}

/// Appends a wrapping difference as a zigzag varint.
fn put_difference(bytes: &mut Vec<u8>, difference: u64) {
    put_varint(bytes, (difference << 1) ^ (difference >> 63).wrapping_neg());
}

fn take_difference(bytes: &mut &[u8]) -> Option<u64> {
    take_varint(bytes).map(|value| (value >> 1) ^ (value & 1).wrapping_neg())
}

fn put_varint(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(hash: u64, check: u32) -> ScheduleKey {
        ScheduleKey { hash: KeyHash::new(hash), check }
    }

    fn entry(offset: u64, due_ms: u64, key: Option<PackedKey>) -> PackedEntry {
        ScheduleEntry { offset: Offset(offset), due_at: Timestamp(due_ms), key }
    }

    #[test]
    fn encoding_is_stable() {
        let entries = [entry(5, 300, None), entry(6, 299, Some(PackedKey::Shared(0)))];
        let stored = SchedulePage::new(Lane::default(), &entries).unwrap().to_stored(|_| key(7, 8));
        assert_eq!(stored.times[..], [10, 0xD8, 4, 2, 1]);
        assert_eq!(stored.keys[..], [[0; 12], [7, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0]].concat());
        assert_eq!(ScheduleKey::new(KeyHash::new(1), b"abc").check, 0xBF16_78BA);
    }

    fn any_key() -> impl Strategy<Value = Option<PackedKey>> {
        prop::option::of(prop_oneof![
            any::<u32>().prop_map(PackedKey::Shared),
            any::<(u64, u32)>().prop_map(|(hash, check)| PackedKey::Inline(key(hash, check))),
        ])
    }

    proptest! {
        #[test]
        fn entries_round_trip(values in prop::collection::vec((any::<u64>(), any::<u64>(), any_key()), 1..40)) {
            let entries: Vec<_> = values.into_iter().map(|(offset, due_ms, key)| entry(offset, due_ms, key)).collect();
            let page = SchedulePage::new(Lane::default(), &entries).unwrap();
            prop_assert_eq!(Some(page.earliest()), entries.iter().map(|entry| entry.due_at).min());
            prop_assert_eq!(page.entries().collect::<Vec<_>>(), entries);
        }
    }
}
