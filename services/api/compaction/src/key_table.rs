//! Finds the latest event of each key in each scope, in bounded memory. Performs no I/O.
//!
//! The table covers a range of key hashes. When it is full, it gives up the end of that range, which needs another scan.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::RangeInclusive;
use std::sync::Arc;

use hashbrown::HashTable;
use meridian_types::Offset;
use meridian_types::merge::Rank;
use tokio::sync::Mutex;

/// A larger table reserves all its entries at once, because a growing `Vec` needs room for two copies.
const SMALL_TABLE_ENTRIES: usize = 4096;
/// A position, and the hash table's control byte.
const INDEX_SLOT_BYTES: usize = size_of::<u32>() + 1;
/// A full table gives up one part in this many of its hash range.
const NARROWING_DIVISOR: u64 = 8;

/// The memory for a node's key table. The scans for its volume and for its bucket take turns. Cheap to clone.
#[derive(Clone)]
pub struct KeyTableBudget(pub(crate) Arc<Mutex<usize>>);

impl KeyTableBudget {
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(Mutex::new(bytes)))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    Value,
    Tombstone,
    /// A tombstone whose scope still stores an older value.
    TombstoneAfterValue,
    /// A value that only some consumers receive. The table keeps the oldest one of each key, whatever its scope.
    UncertainValue,
}

/// An event, with a 96-bit hash in place of its key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    hash_high: u64,
    pub hash_low: u32,
    lane_index: [u8; 3],
    pub kind: EntryKind,
    rank: Rank,
    pub offset: Offset,
}

impl Entry {
    pub fn lane_index(&self) -> usize {
        let [low, middle, high] = self.lane_index;
        u32::from_le_bytes([low, middle, high, 0]) as usize
    }

    /// Compares events as latest-by-key readers do.
    pub fn is_older_than(&self, other: &Self) -> bool {
        (self.rank, self.lane_index(), self.offset) < (other.rank, other.lane_index(), other.offset)
    }

    fn hash(&self) -> (u64, u32) {
        (self.hash_high, self.hash_low)
    }

    /// Returns the entry's scope. Uncertain values share a scope of their own.
    fn scope(&self, scope_by_lane_index: &[usize]) -> usize {
        if self.kind == EntryKind::UncertainValue {
            usize::MAX
        } else {
            scope_by_lane_index[self.lane_index()]
        }
    }

    /// Avoids the top of `hash_high`, which hardly varies within a narrow range.
    fn index_hash(&self, scope_by_lane_index: &[usize]) -> u64 {
        let scope_hash = (self.scope(scope_by_lane_index) as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        self.hash_high ^ (u64::from(self.hash_low) << 32) ^ scope_hash
    }

    fn merge(&mut self, other: Self) {
        let (older, newer) = if self.is_older_than(&other) { (*self, other) } else { (other, *self) };
        *self = match (older.kind, newer.kind) {
            (EntryKind::UncertainValue, _) => older,
            (EntryKind::Value | EntryKind::TombstoneAfterValue, EntryKind::Tombstone) => {
                Self { kind: EntryKind::TombstoneAfterValue, ..newer }
            }
            _ => newer,
        };
    }
}

pub(crate) struct KeyTable {
    /// One for each key and scope.
    entries: Vec<Entry>,
    /// The positions of the entries.
    index: HashTable<u32>,
    max_entries: usize,
    hash_range: RangeInclusive<u64>,
    /// Randomly keyed, so that a publisher cannot delete another key by crafting a collision.
    hashers: [RandomState; 2],
    scope_by_lane_index: Vec<usize>,
}

impl KeyTable {
    pub fn new(scope_by_lane_index: Vec<usize>, max_bytes: usize) -> Self {
        assert!(scope_by_lane_index.len() <= 1 << 24, "a lane index fits into three bytes");
        let index_bytes = (max_bytes / size_of::<Entry>()).next_power_of_two() * INDEX_SLOT_BYTES;
        Self {
            entries: Vec::new(),
            index: HashTable::new(),
            max_entries: max_bytes.saturating_sub(index_bytes) / size_of::<Entry>(),
            hash_range: 0..=u64::MAX,
            hashers: [RandomState::new(), RandomState::new()],
            scope_by_lane_index,
        }
    }

    /// Returns the entry for an event, or `None` if its key belongs to another scan.
    pub fn new_entry(
        &self,
        key: &[u8],
        kind: EntryKind,
        rank: Rank,
        lane_index: usize,
        offset: Offset,
    ) -> Option<Entry> {
        let hash_high = self.hashers[0].hash_one(key);
        self.hash_range.contains(&hash_high).then(|| {
            let [lane_index @ .., _] = (lane_index as u32).to_le_bytes();
            Entry {
                hash_high,
                hash_low: self.hashers[1].hash_one(key) as u32,
                lane_index,
                kind,
                rank,
                offset,
            }
        })
    }

    pub fn insert(&mut self, entry: Entry) {
        let scopes = &self.scope_by_lane_index;
        let found = self.index.find(entry.index_hash(scopes), |position| {
            let other = &self.entries[*position as usize];
            other.hash() == entry.hash() && other.scope(scopes) == entry.scope(scopes)
        });
        if let Some(position) = found {
            self.entries[*position as usize].merge(entry);
            return;
        }
        if self.entries.len() == SMALL_TABLE_ENTRIES {
            self.entries.reserve_exact(self.max_entries.saturating_sub(SMALL_TABLE_ENTRIES));
        }
        self.entries.push(entry);
        if self.entries.len() >= self.max_entries {
            self.narrow_hash_range();
        } else if self.entries.len() > self.index.capacity() {
            // The index would grow by itself, but would read the entries in random order.
            self.index = HashTable::with_capacity(self.entries.len());
        }
        self.index_new_entries();
    }

    fn index_new_entries(&mut self) {
        let hash_at = |position: &u32| self.entries[*position as usize].index_hash(&self.scope_by_lane_index);
        for position in self.index.len() as u32..self.entries.len() as u32 {
            self.index.insert_unique(hash_at(&position), position, hash_at);
        }
    }

    /// Keeps at least one key, so that every scan makes progress.
    fn narrow_hash_range(&mut self) {
        let hashes = self.entries.iter().map(|entry| entry.hash_high);
        let (lowest, highest) =
            hashes.fold((u64::MAX, 0), |(low, high), hash| (hash.min(low), hash.max(high)));
        let last_hash = highest - (highest - lowest).div_ceil(NARROWING_DIVISOR);
        self.entries.retain(|entry| entry.hash_high <= last_hash);
        self.index.clear();
        self.hash_range = *self.hash_range.start()..=last_hash;
    }

    /// Ends a scan: passes the entries of each key to `visit`, and empties the table. Returns whether the last hash range
    /// is finished, in which case the table starts again at the first.
    pub fn drain(&mut self, visit: impl FnMut(&[Entry])) -> bool {
        let scopes = &self.scope_by_lane_index;
        // Within one scope, each key has a single entry.
        if self.entries.windows(2).any(|pair| pair[0].scope(scopes) != pair[1].scope(scopes)) {
            self.entries.sort_unstable_by_key(Entry::hash);
        }
        self.entries.chunk_by(|left, right| left.hash() == right.hash()).for_each(visit);
        let (next_hash, is_finished) = self.hash_range.end().overflowing_add(1);
        self.entries.clear();
        self.index.clear();
        self.hash_range = next_hash..=u64::MAX;
        is_finished
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_stay_within_the_budget() {
        for max_bytes in [250_000, 327_680, 400_000] {
            let mut table = KeyTable::new(vec![0], max_bytes);
            for offset in (0..20_000).map(Offset) {
                let key = offset.0.to_le_bytes();
                if let Some(entry) = table.new_entry(&key, EntryKind::Value, Rank::default(), 0, offset) {
                    table.insert(entry);
                }
            }
            let bytes = table.entries.capacity() * size_of::<Entry>() + table.index.allocation_size();
            // The index has up to 16 bytes of padding.
            assert!(bytes <= max_bytes + 16, "{bytes} bytes exceed {max_bytes}");
            assert!(table.entries.len() > max_bytes / 64);
        }
    }
}
