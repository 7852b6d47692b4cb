//! Reads, caches and searches an ordered stream's decided cuts. A cut is a point in the stream's order, given as one
//! offset per lane. These offsets never decrease from one cut to the next, so any position can be found by binary
//! search.
//!
//! A *hole* in an order lane stands for cuts that were lost or compacted. The next cut then orders their offsets too.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use meridian_order::log::term_containing_cut;
use meridian_order::{ConsecutiveCuts, Cut};
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::lost_tails::is_tail_lost;
use meridian_reads::other_regions::read_from_other_regions;
use meridian_reads::reads::ReadRouter;
use meridian_types::home::StreamHome;
use meridian_types::{Hlc, Offset, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::lost_cuts::add_repair_holes;
use crate::records::{order_lane, parse_order_record, read_order_lane};
use crate::tiered_cuts::{first_untiered_index, is_needed_from_bucket};

/// Maximum number of consecutive cuts that one lookup returns, or that one sequential read loads.
pub(crate) const CUTS_PER_READ: u64 = 64;
const MAX_CACHE_BYTES: usize = 1 << 20;
const MIN_CACHED_CUTS: usize = 2 * CUTS_PER_READ as usize;
/// How long the cut log remembers that no reachable region has the cuts before some index. Readers get a gap for
/// this long after a region that has them returns.
const FIRST_AVAILABLE_INDEX_TTL: Duration = Duration::from_secs(5);

/// A decided cut.
#[derive(Clone, Debug)]
pub(crate) struct CutLogEntry {
    pub index: u64,
    /// The index at which the hole before this cut starts, or else `index`.
    pub hole_start: u64,
    pub cut: Arc<Cut>,
    /// When the home stored the cut, by its own clock.
    pub stored_at: Timestamp,
}

impl CutLogEntry {
    /// Estimates the size of the cut, both in memory and in its frame.
    fn size_bytes(&self) -> usize {
        256 + 8 * self.cut.lane_count()
    }
}

/// The result of a search for the first cut that meets a condition.
pub(crate) struct CutSearch {
    pub window: ConsecutiveCuts,
    /// The index of the first retained cut that meets the condition, or else of the last decided cut.
    pub found_index: u64,
    /// When the home stored that cut.
    pub stored_at: Timestamp,
    /// The index of the last retained cut that does not meet the condition, or 0.
    pub earlier_index: u64,
    /// Whether log compaction has removed the cuts just before the found one.
    pub follows_compacted_cuts: bool,
}

impl CutSearch {
    /// Returns the index of the window's preceding cut.
    pub fn preceding_index(&self) -> u64 {
        if self.window.first_cut_index > self.found_index { self.found_index } else { self.earlier_index }
    }
}

/// The result of searching a range of an order lane for a cut.
enum Probe {
    /// The first retained cut.
    Cut(CutLogEntry),
    /// No cut, and the range ends in a hole. A shard restore ends the hole of lost cuts with a marker.
    Hole {
        start: u64,
        has_marker: bool,
    },
    Deleted,
}

#[derive(Default)]
struct CutCache {
    /// The entries have the holes of the order resets up to this revision.
    reset_revision: u32,
    entries: BTreeMap<u64, CutLogEntry>,
    insertion_order: VecDeque<u64>,
    /// The index of the earliest cut that any reachable region had, and when that was checked.
    first_available_index_and_time: Option<(u64, Instant)>,
}

impl CutCache {
    fn insert(&mut self, entry: CutLogEntry) {
        let capacity = (MAX_CACHE_BYTES / entry.size_bytes()).max(MIN_CACHED_CUTS);
        let index = entry.index;
        if self.entries.insert(index, entry).is_none() {
            self.insertion_order.push_back(index);
        }
        while self.entries.len() > capacity
            && let Some(oldest) = self.insertion_order.pop_front()
        {
            self.entries.remove(&oldest);
        }
        debug_assert_eq!(
            self.entries.len(),
            self.insertion_order.len(),
            "each cached cut is queued for eviction once"
        );
    }

    /// Returns a cached cut in a range, preferably near its middle.
    fn entry_near_middle(&self, range: Range<u64>) -> Option<CutLogEntry> {
        let middle = range.start.midpoint(range.end);
        let entry = self
            .entries
            .range(middle..range.end)
            .next()
            .or_else(|| self.entries.range(range.start..middle).next_back());
        entry.map(|(_, entry)| entry.clone())
    }
}

/// The decided cuts of one stream.
pub(crate) struct CutLog {
    read_router: ReadRouter,
    stream: StreamId,
    cache: Mutex<CutCache>,
}

impl CutLog {
    pub fn new(read_router: ReadRouter, stream: StreamId) -> Self {
        Self { read_router, stream, cache: Mutex::default() }
    }

    pub fn clear_cache(&self) {
        *self.cache.lock() = CutCache::default();
    }

    /// Adds the holes of mirror repairs to a stored cut, and caches it.
    fn cache_with_holes(&self, entry: &mut CutLogEntry) {
        let mut cache = self.cache.lock();
        let catalog = self.read_router.catalog().state();
        let reset_revision = catalog.restores().order_reset_revision(self.stream);
        if cache.reset_revision != reset_revision {
            *cache = CutCache { reset_revision, ..CutCache::default() };
        }
        add_repair_holes(&catalog, self.stream, &mut entry.cut);
        cache.insert(entry.clone());
    }

    /// Returns the last of the `count` decided cuts. Also caches the most recent cuts before it, going back no further
    /// than index `from`.
    ///
    /// # Errors
    /// The cut cannot be read now.
    pub async fn last_decided_entry(
        &self,
        home: &StreamHome,
        from: u64,
        count: u64,
    ) -> Result<CutLogEntry, ApiError> {
        let index = count - 1;
        if from < index {
            let from = from.max(first_untiered_index(&self.read_router, self.stream, home));
            self.probe(
                home,
                from.max(count.saturating_sub(CUTS_PER_READ))..count,
                MAX_CACHE_BYTES / 16,
                false,
            )
            .await?;
        }
        let mut entry = self.cache.lock().entries.get(&index).cloned();
        for may_leave_region in [false, true] {
            if entry.is_none() {
                entry = self.load(home, index, may_leave_region).await?;
            }
        }
        entry.ok_or_else(|| self.unavailable_error())
    }

    /// Finds the first cut for which `is_after` holds. It must also hold for every later cut, including `last`.
    ///
    /// # Errors
    /// A cut cannot be read now.
    pub async fn search(
        &self,
        home: &StreamHome,
        last: &CutLogEntry,
        is_after: impl Fn(&Cut) -> bool,
    ) -> Result<CutSearch, ApiError> {
        let (mut low, mut base, mut first) = (0, Arc::new(Cut::default()), last.clone());
        // No cut is retained between `high` and `first`.
        let (mut high, mut follows_deleted_cuts) = (first.hole_start, false);
        let (run_bytes, mut reads_from_low) = (last.size_bytes() * CUTS_PER_READ as usize, true);
        let mut index_after_hole = None;
        while low < high {
            let cached = self.cache.lock().entry_near_middle(low..high);
            let (from, probe) = if let Some(entry) = cached {
                (entry.index, Probe::Cut(entry))
            } else {
                let untiered = first_untiered_index(&self.read_router, self.stream, home);
                let (from, max_bytes) = if (low + 1..high).contains(&untiered) {
                    // A search for a later cut must not depend on the bucket.
                    (untiered, 1)
                } else if std::mem::take(&mut reads_from_low) || high - low <= CUTS_PER_READ {
                    // Most readers continue where their last window of cuts ended.
                    (low, run_bytes)
                } else {
                    (low.midpoint(high), 1)
                };
                (from, Box::pin(self.probe_all_regions(home, from..high, max_bytes)).await?)
            };
            match probe {
                Probe::Cut(entry) if is_after(&entry.cut) => {
                    (high, follows_deleted_cuts) = (entry.hole_start, false);
                    first = entry;
                }
                Probe::Cut(entry) => (low, base) = (entry.index + 1, entry.cut),
                Probe::Hole { start, has_marker } => {
                    (high, index_after_hole) = (start, (!has_marker).then_some(first.index))
                }
                Probe::Deleted => (high, follows_deleted_cuts, reads_from_low) = (from, true, true),
            }
        }
        let window = if follows_deleted_cuts {
            if is_needed_from_bucket(&self.read_router, self.stream, home, first.hole_start - 1, &first.cut) {
                // The region that has the cut was slow or unreachable, which must not cause a gap.
                self.cache.lock().first_available_index_and_time = None;
                return Err(self.unavailable_error());
            }
            self.build_cut_window(first.cut, first.index + 1, Vec::new(), last)
        } else {
            self.build_cut_window(base, first.index, vec![first.cut], last)
        };
        Ok(CutSearch {
            window,
            found_index: first.index,
            stored_at: first.stored_at,
            earlier_index: low.saturating_sub(1),
            follows_compacted_cuts: !follows_deleted_cuts
                && (first.hole_start < first.index || index_after_hole == Some(first.index)),
        })
    }

    async fn probe_all_regions(
        &self,
        home: &StreamHome,
        indexes: Range<u64>,
        max_bytes: usize,
    ) -> Result<Probe, ApiError> {
        let (mut probe, end) = (self.probe(home, indexes.clone(), max_bytes, false).await?, indexes.end);
        let floor = self.cache.lock().first_available_index_and_time;
        if matches!(probe, Probe::Deleted)
            && floor.is_none_or(|(index, since)| index < end || since.elapsed() > FIRST_AVAILABLE_INDEX_TTL)
        {
            probe = self.probe(home, indexes, max_bytes, true).await?;
            self.cache.lock().first_available_index_and_time =
                matches!(probe, Probe::Deleted).then(|| (end, Instant::now()));
        }
        Ok(probe)
    }

    /// Builds a window (a run of consecutive cuts) from `cuts` and the cached cuts that follow them.
    fn build_cut_window(
        &self,
        preceding_cut: Arc<Cut>,
        first_cut_index: u64,
        mut cuts: Vec<Arc<Cut>>,
        last: &CutLogEntry,
    ) -> ConsecutiveCuts {
        let cache = self.cache.lock();
        let indexes =
            first_cut_index + cuts.len() as u64..(first_cut_index + CUTS_PER_READ).min(last.index + 1);
        cuts.extend(indexes.map_while(|index| Some(cache.entries.get(&index)?.cut.clone())));
        ConsecutiveCuts { preceding_cut, first_cut_index, cuts }
    }

    /// Reads one cut, or its substitute if it was lost.
    pub async fn load(
        &self,
        home: &StreamHome,
        index: u64,
        may_leave_region: bool,
    ) -> Result<Option<CutLogEntry>, ApiError> {
        match self.probe(home, index..index + 1, 1, may_leave_region).await? {
            Probe::Cut(entry) => Ok(Some(entry)),
            Probe::Hole { start, has_marker: true } => {
                Box::pin(self.replace_lost_cut(home, index, start)).await.map(Some)
            }
            Probe::Hole { .. } | Probe::Deleted => Ok(None),
        }
    }

    /// Reads and caches the first retained cuts in `indexes`. Reads from other regions if `may_leave_region` is set, or
    /// if the cuts have not been mirrored yet.
    async fn probe(
        &self,
        home: &StreamHome,
        mut indexes: Range<u64>,
        max_bytes: usize,
        may_leave_region: bool,
    ) -> Result<Probe, ApiError> {
        while !indexes.is_empty() {
            let term = term_containing_cut(home, indexes.start);
            debug_assert!(term.stream_start.0 <= indexes.start, "cut indexes are contiguous across terms");
            let (lane, from) =
                (order_lane(self.stream, term.origin), term.lane_offset(Offset(indexes.start)));
            let (mut batches, end) = read_order_lane(&self.read_router, lane, from, max_bytes).await?;
            // A cut that has not been mirrored yet must not count as deleted.
            let is_awaited = end <= from;
            if may_leave_region || is_awaited {
                let remote = read_from_other_regions(&self.read_router, lane, from, max_bytes).await;
                let has_ended = self.read_router.catalog().state().origin_has_ended(lane.origin);
                if let Some(remote_end) = remote.highest_lane_end.filter(|_| is_awaited)
                    && (has_ended || is_tail_lost(&self.read_router, lane, from).await)
                {
                    let surviving_count = term.stream_offset(remote_end.max(end)).0;
                    let entry = Box::pin(self.replace_lost_cut(home, indexes.start, surviving_count)).await?;
                    self.cache.lock().insert(entry.clone());
                    return Ok(Probe::Cut(entry));
                }
                batches = remote.batches;
            }
            let (mut first, before) = (None, term.lane_offset(Offset(indexes.end)));
            for batch in batches.iter().filter(|batch| batch.event_count > 0) {
                let [hole_start, index, next_index] =
                    [batch.previous_end(), batch.base_offset, batch.next_offset()]
                        .map(|offset| term.stream_offset(offset).0);
                let has_marker = batch.is_marker_or_aborted();
                if !has_marker && batch.base_offset < before {
                    debug_assert!(
                        index < indexes.end,
                        "later cuts may be undecided, so they are never cached"
                    );
                    let cut = parse_order_record(lane, batch)?.lane_end_offsets;
                    let mut entry = CutLogEntry { index, hole_start, cut, stored_at: Hlc(batch.hlc).time() };
                    self.cache_with_holes(&mut entry);
                    first = first.or(Some(Probe::Cut(entry)));
                } else if (hole_start..next_index).contains(&(indexes.end - 1)) {
                    first = first.or(Some(Probe::Hole { start: hole_start, has_marker }));
                }
            }
            if let Some(probe) = first {
                return Ok(probe);
            } else if is_awaited && batches.first().is_none_or(|batch| batch.previous_end() > from) {
                return Err(self.unavailable_error());
            }
            let read_end = batches.last().map(LaneBatch::next_offset).filter(|end| *end > from);
            indexes.start = term.stream_offset(read_end.unwrap_or(before)).0;
        }
        Ok(Probe::Deleted)
    }

    /// Returns a substitute for a cut that was lost when the stream's only voter was lost. The substitute repeats the
    /// last surviving cut, so it orders no events.
    async fn replace_lost_cut(
        &self,
        home: &StreamHome,
        index: u64,
        surviving_count: u64,
    ) -> Result<CutLogEntry, ApiError> {
        Ok(match surviving_count {
            0 => CutLogEntry { index, hole_start: index, cut: Arc::default(), stored_at: Timestamp(0) },
            count => {
                CutLogEntry { index, hole_start: index, ..self.last_decided_entry(home, count, count).await? }
            }
        })
    }

    fn unavailable_error(&self) -> ApiError {
        let name = self
            .read_router
            .catalog()
            .state()
            .stream(self.stream)
            .map(|row| row.name.to_string())
            .unwrap_or_default();
        let message = format!(
            "the order of stream {name} has not reached this region yet; try again, and check `meridian lag`"
        );
        ApiError::new(Reason::NotReady, message).retry_after(Duration::from_millis(250))
    }
}
