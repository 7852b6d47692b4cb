//! Reads, caches and searches an ordered stream's decided cuts. A cut is a point in the stream's order, given as one
//! offset per lane. These offsets never decrease from one cut to the next, so any position can be found by binary
//! search.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use meridian_order::log::term_containing_cut;
use meridian_order::{ConsecutiveCuts, Cut};
use meridian_reads::other_regions::read_from_other_regions;
use meridian_reads::reads::ReadRouter;
use meridian_types::home::StreamHome;
use meridian_types::{Hlc, Offset, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::lost_cuts::add_repair_holes;
use crate::records::{order_lane, parse_order_record, read_order_lane};

/// Maximum number of consecutive cuts that one lookup returns, or that one sequential read loads.
pub(crate) const CUTS_PER_READ: u64 = 64;
const MAX_CACHE_BYTES: usize = 1 << 20;
const MIN_CACHED_CUTS: usize = 2 * CUTS_PER_READ as usize;
/// How long the cut log remembers that no reachable region has the cuts before some index.
const FIRST_AVAILABLE_INDEX_TTL: Duration = Duration::from_secs(30);

/// A decided cut.
#[derive(Clone, Debug)]
pub(crate) struct CutLogEntry {
    pub index: u64,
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
            self.load(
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
                entry = self.load(home, index..count, 1, may_leave_region).await?;
            }
        }
        entry.ok_or_else(|| self.unavailable_error())
    }

    /// Returns consecutive cuts, starting at the first one for which `is_after` holds, and the time at which the home
    /// stored that cut. `is_after` must also hold for every later cut, including `last`.
    ///
    /// # Errors
    /// A cut cannot be read now.
    pub async fn find_cut_window(
        &self,
        home: &StreamHome,
        last: &CutLogEntry,
        is_after: impl Fn(&Cut) -> bool,
    ) -> Result<(ConsecutiveCuts, Timestamp), ApiError> {
        let (mut low, mut base, mut first) = (0, Arc::new(Cut::default()), last.clone());
        let (run_bytes, mut is_first_read) = (last.size_bytes() * CUTS_PER_READ as usize, true);
        while low < first.index {
            let mut probe = self.cache.lock().entry_near_middle(low..first.index);
            if probe.is_none() {
                // Read sequentially on the first attempt, because most readers continue where their last window of cuts
                // ended. Also do so if the remaining range is small.
                let is_run = std::mem::take(&mut is_first_read) || first.index - low <= CUTS_PER_READ;
                let (from, max_bytes) =
                    if is_run { (low, run_bytes) } else { (low.midpoint(first.index), 1) };
                probe = self.load(home, from..first.index, max_bytes, false).await?;
                let floor = self.cache.lock().first_available_index_and_time;
                if probe.is_none()
                    && floor.is_none_or(|(index, since)| {
                        index < first.index || since.elapsed() > FIRST_AVAILABLE_INDEX_TTL
                    })
                {
                    probe = self.load(home, from..first.index, max_bytes, true).await?;
                    self.cache.lock().first_available_index_and_time =
                        probe.is_none().then(|| (first.index, Instant::now()));
                }
            }
            match probe {
                Some(entry) if is_after(&entry.cut) => first = entry,
                Some(entry) => (low, base) = (entry.index + 1, entry.cut),
                None => {
                    return Ok((
                        self.build_cut_window(first.cut, first.index + 1, Vec::new(), last),
                        first.stored_at,
                    ));
                }
            }
        }
        Ok((self.build_cut_window(base, first.index, vec![first.cut], last), first.stored_at))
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

    /// Reads and caches the first retained cuts in `indexes`, and returns the first one. Reads from other regions if
    /// `may_leave_region` is set, or if the cuts have not been mirrored yet.
    pub async fn load(
        &self,
        home: &StreamHome,
        mut indexes: Range<u64>,
        max_bytes: usize,
        may_leave_region: bool,
    ) -> Result<Option<CutLogEntry>, ApiError> {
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
                if let Some(remote_end) = remote.highest_lane_end.filter(|_| {
                    is_awaited && self.read_router.catalog().state().origin_has_ended(term.origin)
                }) {
                    let surviving_count = term.stream_offset(remote_end.max(end)).0;
                    return Box::pin(self.replace_lost_cut(home, indexes.start, surviving_count))
                        .await
                        .map(Some);
                }
                batches = remote.batches;
            }
            // A shard restore puts a hole and a marker in the place of the lost cuts of finished terms.
            if let Some(marker) = batches.first()
                && marker.is_marker_or_aborted()
                && marker.previous_end() <= from
            {
                let surviving_count = term.stream_offset(marker.previous_end()).0;
                return Box::pin(self.replace_lost_cut(home, indexes.start, surviving_count)).await.map(Some);
            }
            batches.retain(|batch| !batch.is_marker_or_aborted());
            let (mut first, before) = (None, term.lane_offset(Offset(indexes.end)));
            for batch in batches.iter().filter(|batch| batch.event_count > 0 && batch.base_offset < before) {
                let (index, stored_at) = (term.stream_offset(batch.base_offset).0, Hlc(batch.hlc).time());
                let mut entry =
                    CutLogEntry { index, cut: parse_order_record(lane, batch)?.lane_end_offsets, stored_at };
                debug_assert!(index < indexes.end, "later cuts may be undecided, so they are never cached");
                self.cache_with_holes(&mut entry);
                first = first.or(Some(entry));
            }
            match first {
                None if is_awaited => return Err(self.unavailable_error()),
                None => indexes.start = term.stream_offset(before).0,
                first => return Ok(first),
            }
        }
        Ok(None)
    }

    /// Returns a substitute for a cut that was lost when the stream's only voter was lost. The substitute repeats the
    /// last surviving cut, so it orders no events.
    async fn replace_lost_cut(
        &self,
        home: &StreamHome,
        index: u64,
        surviving_count: u64,
    ) -> Result<CutLogEntry, ApiError> {
        let entry = match surviving_count {
            0 => CutLogEntry { index, cut: Arc::default(), stored_at: Timestamp(0) },
            count => CutLogEntry { index, ..self.last_decided_entry(home, count, count).await? },
        };
        self.cache.lock().insert(entry.clone());
        Ok(entry)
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
