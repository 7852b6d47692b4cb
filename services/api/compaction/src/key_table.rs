//! Finds the latest event of each key in each scope, in bounded memory. Performs no I/O.
//!
//! The table covers a range of key hashes. When it is full, it gives up the end of that range, which needs another scan.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::RangeInclusive;
use std::sync::Arc;

use meridian_types::Offset;
use meridian_types::merge::Rank;
use tokio::sync::Mutex;

/// Entries are merged whenever their number has doubled, but not before there are this many.
const MIN_ENTRIES_PER_MERGE: usize = 4096;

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
    entries: Vec<Entry>,
    max_entries: usize,
    /// The number of entries after the last merge.
    merged_count: usize,
    hash_range: RangeInclusive<u64>,
    /// Randomly keyed, so that a publisher cannot delete another key by crafting a collision.
    hashers: [RandomState; 2],
    scope_by_lane_index: Vec<usize>,
}

impl KeyTable {
    pub fn new(scope_by_lane_index: Vec<usize>, max_bytes: usize) -> Self {
        assert!(scope_by_lane_index.len() <= 1 << 24, "a lane index fits into three bytes");
        Self {
            entries: Vec::new(),
            max_entries: max_bytes / size_of::<Entry>(),
            merged_count: 0,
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
        self.entries.push(entry);
        if self.entries.len() < (2 * self.merged_count).max(MIN_ENTRIES_PER_MERGE).min(self.max_entries) {
            return;
        }
        self.merge_entries();
        // Keep a quarter free, so that merges stay rare.
        if let Some(last_hash) = self.entries.get(self.max_entries * 3 / 4).map(|entry| entry.hash_high) {
            self.entries.truncate(self.entries.partition_point(|entry| entry.hash_high <= last_hash));
            self.hash_range = *self.hash_range.start()..=last_hash;
        }
        self.merged_count = self.entries.len();
    }

    /// Ends a scan: passes the entries of each key to `visit`, and empties the table. Returns whether the last hash range
    /// is finished, in which case the table starts again at the first.
    pub fn drain(&mut self, visit: impl FnMut(&[Entry])) -> bool {
        self.merge_entries();
        self.entries.chunk_by(|left, right| left.hash() == right.hash()).for_each(visit);
        let (next_hash, is_finished) = self.hash_range.end().overflowing_add(1);
        self.entries.clear();
        (self.merged_count, self.hash_range) = (0, next_hash..=u64::MAX);
        is_finished
    }

    /// Sorts the entries by hash, and leaves one for each key and scope.
    fn merge_entries(&mut self) {
        let scope = |entry: &Entry| {
            (entry.kind != EntryKind::UncertainValue).then(|| self.scope_by_lane_index[entry.lane_index()])
        };
        let compare = |left: &Entry, right: &Entry| {
            left.hash().cmp(&right.hash()).then_with(|| scope(left).cmp(&scope(right)))
        };
        self.entries.sort_unstable_by(compare);
        self.entries.dedup_by(|entry, kept| {
            let is_duplicate = compare(entry, kept).is_eq();
            if is_duplicate {
                kept.merge(*entry);
            }
            is_duplicate
        });
    }
}
