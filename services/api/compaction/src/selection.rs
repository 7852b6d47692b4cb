//! Selects the offsets that survive log compaction. Performs no I/O.
//!
//! A *scope* is what a Kafka consumer reads as one partition. The latest event of each key survives in each scope. Removing
//! any subset of the other events changes neither a scope's table nor the latest-by-key table of the whole stream.
//!
//! Each scope with a local lane is scanned on its own. If that finds expired tombstones, all scopes are then scanned
//! together for their keys, because a tombstone also hides the older values of other scopes from latest-by-key readers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use meridian_shard::LaneCompaction;
use meridian_types::merge::Rank;
use meridian_types::mutant::NodeMutant;
use meridian_types::{Lane, Offset, ProducerId};
use roaring::{RoaringBitmap, RoaringTreemap};

use crate::key_table::{Entry, EntryKind, KeyTable};

/// Limits the filter of expired tombstones' keys to 8 MiB.
const TOMBSTONE_FILTER_MASK: u32 = (1 << 26) - 1;
/// The number of a producer's markers that survive after its untouched batch. The first may be a duplicate of an earlier one.
const MARKERS_PER_UNTOUCHED_TRANSACTION: u8 = 8;

/// One lane's part of a horizon.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaneHorizon {
    pub lane: Lane,
    pub compact_before: Offset,
    pub purge_before: Offset,
    /// Whether the pass compacts the lane, and so needs its survivors.
    pub is_local: bool,
}

/// An event that at least some consumers receive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScannedEvent<'a> {
    pub offset: Offset,
    pub rank: Rank,
    pub key: Option<&'a [u8]>,
    pub is_tombstone: bool,
    /// Whether some consumers may not receive the event. It then survives, and supersedes nothing.
    pub is_uncertain: bool,
}

pub(crate) struct Selection {
    pub lanes: Vec<LaneCompaction>,
    /// Whether an expired tombstone survives only until the values before it have been removed.
    pub has_deferred_tombstones: bool,
}

struct LaneSelection {
    horizon: LaneHorizon,
    survivors: RoaringTreemap,
    untouched: BTreeSet<(Offset, Offset)>,
    /// The end of the last range that the current scan has covered.
    covered_end: Offset,
    /// The number of each producer's next markers that must survive.
    needed_markers: BTreeMap<i64, u8>,
}

impl LaneSelection {
    fn keep(&mut self, offset: Offset) {
        if self.horizon.is_local {
            self.survivors.insert(offset.0);
        }
    }

    fn skip_to(&mut self, offset: Offset) {
        let end = offset.min(self.horizon.compact_before);
        if self.covered_end < end {
            self.untouched.insert((self.covered_end, end));
        }
    }
}

/// Call [`Self::next_scan`], add each of its lanes in offset order, and call [`Self::finish_scan`], until no scan is left.
pub(crate) struct Selector {
    /// Sorted by origin and partition, which is how latest-by-key readers break ties.
    lanes: Vec<LaneSelection>,
    table: KeyTable,
    scope_count: usize,
    /// The lane indexes of each remaining scan. The last one is the current scan.
    pending_scans: Vec<Vec<usize>>,
    /// Hashes of the keys whose expired tombstone is not needed in its own scope.
    tombstone_filter: RoaringBitmap,
    is_comparing_scopes: bool,
    has_deferred_tombstones: bool,
}

impl Selector {
    /// A scope is a partition if the stream `has_order`, and a lane otherwise.
    pub fn new(mut horizons: Vec<LaneHorizon>, has_order: bool, max_table_bytes: usize) -> Self {
        horizons.sort_unstable_by_key(|horizon| (horizon.lane.origin, horizon.lane.partition));
        let (mut scopes, mut scope_by_lane_index) = (BTreeMap::<usize, Vec<usize>>::new(), Vec::new());
        for (index, horizon) in horizons.iter().enumerate() {
            let scope = if has_order { horizon.lane.partition.0 as usize } else { index };
            scopes.entry(scope).or_default().push(index);
            scope_by_lane_index.push(scope);
        }
        let lanes = horizons.iter().map(|&horizon| LaneSelection {
            horizon,
            survivors: RoaringTreemap::new(),
            untouched: BTreeSet::new(),
            covered_end: Offset::ZERO,
            needed_markers: BTreeMap::new(),
        });
        let has_local_lane = |scope: &Vec<usize>| scope.iter().any(|index| horizons[*index].is_local);
        Self {
            lanes: lanes.collect(),
            table: KeyTable::new(scope_by_lane_index, max_table_bytes),
            scope_count: scopes.len(),
            pending_scans: scopes.into_values().filter(has_local_lane).collect(),
            tombstone_filter: RoaringBitmap::new(),
            is_comparing_scopes: false,
            has_deferred_tombstones: false,
        }
    }

    /// Returns the lanes to scan, each with the index by which the other methods identify it.
    pub fn next_scan(&self) -> Option<Vec<(usize, LaneHorizon)>> {
        Some(self.pending_scans.last()?.iter().map(|&index| (index, self.lanes[index].horizon)).collect())
    }

    /// Declares that nothing in `offsets` is needed, except for the events and markers that this scan adds. Offsets that
    /// any scan does not cover are left untouched.
    pub fn cover(&mut self, lane_index: usize, offsets: Range<Offset>) {
        let lane = &mut self.lanes[lane_index];
        if !offsets.is_empty() {
            lane.skip_to(offsets.start);
            lane.covered_end = lane.covered_end.max(offsets.end);
        }
    }

    /// Keeps the lane's tombstones and markers from `offset` on.
    pub fn end_purge_at(&mut self, lane_index: usize, offset: Offset) {
        let horizon = &mut self.lanes[lane_index].horizon;
        horizon.purge_before = horizon.purge_before.min(offset);
    }

    pub fn add_event(&mut self, lane_index: usize, event: ScannedEvent<'_>) {
        let lane = &mut self.lanes[lane_index];
        if event.key.is_none() || event.is_uncertain {
            lane.keep(event.offset);
        }
        let kind = match (event.is_tombstone, event.is_uncertain) {
            (true, true) => return,
            (true, false) if NodeMutant::PurgeTombstoneKeepValue.is_enabled() => {
                if event.offset >= lane.horizon.purge_before {
                    lane.keep(event.offset);
                }
                return;
            }
            (true, false) => EntryKind::Tombstone,
            (false, true) => EntryKind::UncertainValue,
            (false, false) => EntryKind::Value,
        };
        if let Some(key) = event.key
            && let Some(entry) = self.table.new_entry(key, kind, event.rank, lane_index, event.offset)
            && (!self.is_comparing_scopes
                || self.tombstone_filter.contains(entry.hash_low & TOMBSTONE_FILTER_MASK))
        {
            self.table.insert(entry);
        }
    }

    /// Records a batch that stays transactional, and so still needs its marker.
    pub fn add_untouched_transaction(&mut self, lane_index: usize, producer: ProducerId) {
        self.lanes[lane_index].needed_markers.insert(producer.0, MARKERS_PER_UNTOUCHED_TRANSACTION);
    }

    pub fn add_marker(&mut self, lane_index: usize, offset: Offset, producer: ProducerId) {
        let lane = &mut self.lanes[lane_index];
        match lane.needed_markers.get_mut(&producer.0) {
            Some(count) if *count > 0 => *count -= 1,
            _ if offset < lane.horizon.purge_before => return,
            _ => {}
        }
        lane.keep(offset);
    }

    pub fn finish_scan(&mut self) {
        for &index in self.pending_scans.last().into_iter().flatten() {
            let lane = &mut self.lanes[index];
            lane.skip_to(lane.horizon.compact_before);
            lane.covered_end = Offset::ZERO;
            lane.needed_markers.clear();
        }
        let sees_all_scopes = self.is_comparing_scopes || self.scope_count == 1;
        let is_finished = self.table.drain(|entries| {
            for entry in entries {
                let lane = &mut self.lanes[entry.lane_index()];
                lane.keep(entry.offset);
                if !lane.horizon.is_local || entry.offset >= lane.horizon.purge_before {
                    continue;
                }
                let is_older_value = |other: &Entry| {
                    matches!(other.kind, EntryKind::Value | EntryKind::UncertainValue)
                        && other.is_older_than(entry)
                };
                match entry.kind {
                    EntryKind::Value | EntryKind::UncertainValue => {}
                    _ if entries.iter().any(is_older_value) => {}
                    EntryKind::TombstoneAfterValue => self.has_deferred_tombstones = true,
                    EntryKind::Tombstone if sees_all_scopes => {
                        lane.survivors.remove(entry.offset.0);
                    }
                    EntryKind::Tombstone => {
                        // The scan of all scopes adds it again if it is needed. Its source may have purged it by then.
                        lane.survivors.remove(entry.offset.0);
                        self.tombstone_filter.insert(entry.hash_low & TOMBSTONE_FILTER_MASK);
                    }
                }
            }
        });
        if is_finished {
            self.pending_scans.pop();
        }
        if self.pending_scans.is_empty() && !sees_all_scopes && !self.tombstone_filter.is_empty() {
            self.is_comparing_scopes = true;
            self.pending_scans.push((0..self.lanes.len()).collect());
        }
    }

    pub fn into_selection(self) -> Selection {
        assert!(self.pending_scans.is_empty(), "the survivors are complete only after the last scan");
        let lanes = self.lanes.into_iter().filter(|lane| lane.horizon.is_local).map(|lane| LaneCompaction {
            lane: lane.horizon.lane,
            before: lane.horizon.compact_before,
            survivors: lane.survivors,
            untouched: lane.untouched.into_iter().map(|(start, end)| start..end).collect(),
        });
        Selection { lanes: lanes.collect(), has_deferred_tombstones: self.has_deferred_tombstones }
    }
}

#[cfg(test)]
#[path = "selection_tests.rs"]
mod tests;
