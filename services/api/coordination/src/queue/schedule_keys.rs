//! Finds the last entry of an event key in the schedule of a key-ordered queue, with little memory.
//!
//! A key's first entry holds the key itself, and [`InlineKeyIndex`] names that entry's page. Later entries refer to
//! [`SharedKeys`]. Once that table is full, the later entries of other keys hold their key too.

use std::collections::BTreeMap;

use meridian_types::Timestamp;

use super::schedule_page::{PackedKey, ScheduleKey};

/// Limits the table to about 5 MiB, because sharing saves nothing for a key with few entries.
pub const MAX_SHARED_KEYS: usize = 65_536;
/// Estimated memory of one entry in `SharedKeys::ids`.
const BYTES_PER_SHARED_KEY_ID: usize = 40;
/// Estimated memory of one of `InlineKeyIndex::buckets`, apart from its records.
const BUCKET_OVERHEAD_BYTES: usize = 72;

#[derive(Debug)]
struct SharedKey {
    key: ScheduleKey,
    entry_count: u64,
    last_time: Timestamp,
}

/// The keys that entries refer to by ID. An ID is reused after its last entry has been released.
#[derive(Debug, Default)]
pub struct SharedKeys {
    keys: Vec<SharedKey>,
    ids: BTreeMap<ScheduleKey, u32>,
    free_ids: Vec<u32>,
}

impl SharedKeys {
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    pub fn memory_bytes(&self) -> usize {
        self.keys.capacity() * size_of::<SharedKey>()
            + self.ids.len() * BYTES_PER_SHARED_KEY_ID
            + self.free_ids.capacity() * size_of::<u32>()
    }

    pub fn last_time(&self, key: ScheduleKey) -> Option<Timestamp> {
        self.ids.get(&key).map(|id| self.keys[*id as usize].last_time)
    }

    pub fn unpack(&self, key: PackedKey) -> ScheduleKey {
        match key {
            PackedKey::Inline(key) => key,
            PackedKey::Shared(id) => self.keys[id as usize].key,
        }
    }

    /// Counts another entry of a key that is in the table, and returns the key's ID.
    pub fn add_entry(&mut self, key: ScheduleKey, time: Timestamp) -> Option<u32> {
        let id = *self.ids.get(&key)?;
        let shared = &mut self.keys[id as usize];
        shared.entry_count += 1;
        shared.last_time = shared.last_time.max(time);
        Some(id)
    }

    /// Adds a key with one entry. Returns `None` if the table is full.
    pub fn insert(&mut self, key: ScheduleKey, last_time: Timestamp) -> Option<u32> {
        if self.ids.len() == MAX_SHARED_KEYS {
            return None;
        }
        let shared = SharedKey { key, entry_count: 1, last_time };
        let id = self.free_ids.pop().unwrap_or(self.keys.len() as u32);
        match self.keys.get_mut(id as usize) {
            Some(slot) => *slot = shared,
            None => self.keys.push(shared),
        }
        self.ids.insert(key, id);
        Some(id)
    }

    pub fn release_entry(&mut self, id: u32) {
        let shared = &mut self.keys[id as usize];
        shared.entry_count -= 1;
        if shared.entry_count == 0 {
            self.ids.remove(&shared.key);
            self.free_ids.push(id);
        }
        if self.ids.is_empty() {
            *self = Self::default();
        }
    }
}

/// A set of pairs of a [`ScheduleKey::tag`] and a page number, at four bytes each. Keys can have the same tag, so only the
/// page tells whether it has a key.
#[derive(Debug, Default)]
pub struct InlineKeyIndex {
    /// The map's key has the high halves of the tag and of the page number. The sorted records have the low halves.
    buckets: BTreeMap<(u16, u16), Vec<(u16, u16)>>,
    record_capacity: usize,
}

/// Returns the bucket and the record of a pair.
fn split(tag: u32, page: u32) -> ((u16, u16), (u16, u16)) {
    (((tag >> 16) as u16, (page >> 16) as u16), (tag as u16, page as u16))
}

impl InlineKeyIndex {
    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    pub fn memory_bytes(&self) -> usize {
        self.buckets.len() * BUCKET_OVERHEAD_BYTES + self.record_capacity * size_of::<(u16, u16)>()
    }

    pub fn pages(&self, tag: u32) -> impl Iterator<Item = u32> {
        let ((tag_high, _), (tag_low, _)) = split(tag, 0);
        self.buckets.range((tag_high, 0)..=(tag_high, u16::MAX)).flat_map(
            move |(&(_, page_high), records)| {
                let first = records.partition_point(|record| record.0 < tag_low);
                let matching = records[first..].iter().take_while(move |record| record.0 == tag_low);
                matching.map(move |record| u32::from(page_high) << 16 | u32::from(record.1))
            },
        )
    }

    pub fn insert(&mut self, tag: u32, page: u32) {
        let (bucket, record) = split(tag, page);
        let records = self.buckets.entry(bucket).or_default();
        let Err(index) = records.binary_search(&record) else { return };
        let capacity = records.capacity();
        if records.len() == capacity {
            // Doubling would leave up to half of the memory unused.
            records.reserve_exact(capacity / 16 + 1);
        }
        records.insert(index, record);
        self.record_capacity += records.capacity() - capacity;
    }

    /// Returns whether the index had the pair.
    pub fn remove(&mut self, tag: u32, page: u32) -> bool {
        let (bucket, record) = split(tag, page);
        let Some(records) = self.buckets.get_mut(&bucket) else { return false };
        let Ok(index) = records.binary_search(&record) else { return false };
        let capacity = records.capacity();
        records.remove(index);
        if records.len() * 4 <= capacity * 3 {
            records.shrink_to_fit();
        }
        self.record_capacity -= capacity - records.capacity();
        if records.is_empty() {
            self.buckets.remove(&bucket);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_keeps_all_bits_of_tags_and_page_numbers() {
        let mut index = InlineKeyIndex::default();
        let pairs = [(0x1_0002, 7), (0x1_0002, 0x3_0007), (0x1_0003, 8), (0x2_0002, 9)];
        pairs.iter().chain(&pairs).for_each(|&(tag, page)| index.insert(tag, page));
        assert_eq!(Vec::from_iter(index.pages(0x1_0002)), [7, 0x3_0007]);
        assert!(!index.remove(0x1_0002, 8));
        assert!(pairs.iter().all(|&(tag, page)| index.remove(tag, page)));
        assert_eq!(index.memory_bytes(), 0);
    }
}
