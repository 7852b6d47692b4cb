//! Enforces retention and reclaims disk space: trims lanes, compacts volume files and releases them.
//!
//! The work is throttled so that it does not affect publishes, unless the disk is full. The cleaner ignores sudden
//! jumps of the system clock when it expires events. It does not compact or release a file until the index is durable.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::thread;
use std::time::{Duration, Instant};

use meridian_storage::compaction::{CompactionError, FileCompactionPlan};
use meridian_storage::index::{DeadBytes, Index, IndexError, LaneKeys, LaneState};
use meridian_storage::{
    BackgroundStep, FrameLocation, ScannedEntry, ScannedFile, VolumeEntry, WriterHandle,
    lower_thread_priority,
};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Clock, Lane, Offset, Seq, ShardId, Timestamp};

use crate::compaction_order::CompactionOrder;
use crate::compaction_throttle::CompactionThrottle;
use crate::disk_pressure::{DiskFullPolicy, DiskPressureHandler, EarlyDeletion, is_nearly_full};
use crate::file_scans::FileScans;
use crate::lane_starts::{OldestEventTimeCache, record_expiries, record_lane_starts, trim_lane_before};
use crate::retention::{LaneRetention, first_offset_after_time, start_offset_for_size_limit};
use crate::retention_clock::{RetentionClock, add_duration};
use crate::scan_priority::ScanPriority;
use crate::sparse_files::SparseFiles;
use crate::{LogReader, ReadError, RetentionLookup};

/// A volume file is compacted once its dead (no longer needed) frame bytes reach its total frame bytes divided by this
/// value.
const COMPACTION_THRESHOLD_DIVISOR: u64 = 5;
/// Number of cleaner passes to wait after a file first has enough dead data for compaction, unless disk space is low.
/// The remaining frames usually expire during the wait, and then need not be rewritten.
const CLEANER_PASSES_BEFORE_COMPACTION: u32 = 3;
/// Maximum bytes that compaction rewrites in one write. It is small because a publish may have to wait for that write.
const MAX_COMPACTION_STEP_BYTES: usize = 128 * 1024;
/// Limits the CPU time for scanning all lanes: unless disk space is low, the delay between scans is this multiple of
/// the last scan's duration.
const SCAN_DELAY_TO_DURATION_RATIO: u32 = 200;
/// The delay between scans is at most this multiple of the configured interval.
const MAX_SCAN_DELAY_TO_INTERVAL_RATIO: u32 = 6;
/// Initial and maximum backoff for a file that cannot be compacted now. The backoff doubles after each attempt.
const COMPACTION_RETRY_BACKOFF_BOUNDS: (Duration, Duration) =
    (Duration::from_secs(60), Duration::from_secs(3600));
/// Minimum number of files that a compaction must free before it may use the reserved disk space. On a full disk, a
/// compaction takes two files from the reserve before it frees any, so a lower minimum could shrink the reserve.
const MIN_FREED_FILES_TO_USE_DISK_RESERVE: usize = 3;
/// On a nearly full disk, the grace period is divided by this value. Publishes would otherwise be limited to the free
/// space per grace period. A reader that is too late gets a transient error.
const URGENT_GRACE_PERIOD_DIVISOR: u32 = 10;
/// Default for the maximum time that deleted data stays on disk.
const DEFAULT_MAX_DEAD_DATA_AGE: Duration = Duration::from_secs(24 * 3600);

/// Timing of retention scans and file compaction.
#[derive(Clone, Copy, Debug)]
pub struct CleanerConfig {
    /// Interval between scans of all lanes.
    pub lane_scan_interval: Duration,
    /// Maximum time that deleted data stays on disk. After this time, the file that holds the data is compacted, even
    /// if only a small part of the file is deleted data.
    pub max_dead_data_age: Duration,
    /// How long a released file stays readable before it is removed, unless the disk is nearly full.
    pub file_removal_grace_period: Duration,
}

impl Default for CleanerConfig {
    fn default() -> Self {
        Self {
            lane_scan_interval: Duration::from_secs(10),
            max_dead_data_age: DEFAULT_MAX_DEAD_DATA_AGE,
            file_removal_grace_period: Duration::from_secs(10),
        }
    }
}

/// The outcome of a cleaner pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CleanupReport {
    /// Number of events deleted.
    pub deleted_events: u64,
    /// Total size of the deleted events, in bytes.
    pub deleted_bytes: u64,
    /// The deleted events that were still within their retention, and were dropped to free disk space.
    pub early_deletions: Vec<EarlyDeletion>,
    /// Number of events that left this node, but remain in the region's bucket.
    pub evicted_events: u64,
    /// Total size of the evicted events, in bytes.
    pub evicted_bytes: u64,
    pub compacted_file_count: u64,
}

/// Trims lanes and compacts the volume's files.
pub(crate) struct VolumeCleaner {
    pub config: CleanerConfig,
    pub reader: LogReader,
    pub writer: WriterHandle,
    pub retention_lookup: RetentionLookup,
    oldest_event_cache: OldestEventTimeCache,
    /// The discarded copies whose metadata this process has erased, with their ends at that time.
    erased_copy_ends: HashMap<Lane, Offset>,
    disk_pressure: DiskPressureHandler,
    /// The volume files that are compacted but not yet released. Maps each file's number to the number of its last
    /// write round (one write and fsync).
    pub last_write_round_by_compacted_file: BTreeMap<u64, u64>,
    /// The released files that await removal.
    release_time_by_file: BTreeMap<u64, Instant>,
    /// Files to compact in this pass.
    files_to_compact: Vec<u64>,
    scan_priority: ScanPriority,
    order: CompactionOrder,
    file_scans: FileScans,
    /// For each file with enough dead data for compaction, the number of earlier passes in which it had that much.
    passes_awaiting_compaction_by_file: HashMap<u64, u32>,
    /// For each file with dead data, the earliest time of a pass that saw it. The index can have a later time, if a clock
    /// was ahead when the data was written or deleted.
    dead_data_seen_at_by_file: HashMap<u64, Timestamp>,
    /// Files that could not be compacted, each with its next retry time and current backoff.
    compaction_retries_by_file: HashMap<u64, (Instant, Duration)>,
    retention_clock: RetentionClock,
    throttle: CompactionThrottle,
    sparse_files: SparseFiles,
    /// The time that this pass spent measuring padding.
    measuring_time: Duration,
    pass_started_at: Timestamp,
    /// Whether there may be too little space for the pending writes.
    is_space_low: bool,
    /// Whether compaction ran out of space in this pass.
    is_out_of_space: bool,
}

impl VolumeCleaner {
    pub fn new(
        config: CleanerConfig,
        reader: LogReader,
        writer: WriterHandle,
        retention_lookup: RetentionLookup,
        disk_full_policy: DiskFullPolicy,
    ) -> Self {
        reader.retention_holds().record_startup_seqs(last_applied_seqs(reader.index()).unwrap_or_default());
        let disk_pressure = DiskPressureHandler::new(
            reader.clone(),
            writer.clone(),
            retention_lookup.clone(),
            disk_full_policy,
        );
        let (
            oldest_event_cache,
            last_write_round_by_compacted_file,
            files_to_compact,
            compaction_retries_by_file,
        ) = Default::default();
        let (retention_clock, throttle) = Default::default();
        let (pass_started_at, is_space_low, is_out_of_space) = (Timestamp(0), false, false);
        Self {
            config,
            reader,
            writer,
            retention_lookup,
            oldest_event_cache,
            erased_copy_ends: HashMap::new(),
            disk_pressure,
            last_write_round_by_compacted_file,
            files_to_compact,
            scan_priority: ScanPriority::default(),
            order: CompactionOrder::default(),
            file_scans: FileScans::default(),
            release_time_by_file: BTreeMap::new(),
            passes_awaiting_compaction_by_file: HashMap::new(),
            dead_data_seen_at_by_file: HashMap::new(),
            compaction_retries_by_file,
            retention_clock,
            throttle,
            sparse_files: SparseFiles::default(),
            measuring_time: Duration::ZERO,
            pass_started_at,
            is_space_low,
            is_out_of_space,
        }
    }

    /// Trims expired events from all lanes, blocking the calling thread. Returns a report, and the volume files to
    /// compact once the index is durable.
    pub fn trim_all_lanes(
        &mut self,
        clock: &dyn Clock,
    ) -> Result<(CleanupReport, Vec<u64>), CompactionError> {
        let now = self.retention_clock.now(self.reader.index(), clock.now(), Instant::now())?;
        self.pass_started_at = now;
        self.forget_removed_files()?;
        let mut report = CleanupReport::default();
        // `is_disk_full` alone does not prove that the disk is full, because it is also true when the process has run
        // out of file descriptors. Check the free space too.
        let lacks_space = || {
            self.writer
                .space_shortfall_bytes(self.writer.file_bytes())
                .is_ok_and(|missing_bytes| missing_bytes > 0)
        };
        let is_full = self.writer.is_disk_full() && lacks_space();
        self.reader.retention_holds().begin_cleaner_pass(
            now,
            last_applied_seqs(self.reader.index())?,
            is_full,
        );
        self.reader.retention_holds().release_state_frames(self.reader.index(), now)?;
        self.expire_idempotency_keys(now)?;
        let live_bytes = self.trim_expired(now, &mut report)?;
        let shortfall_bytes = self.disk_pressure.space_shortfall_bytes(live_bytes);
        // Removing the released files may free enough, so delete nothing early until they are gone.
        if shortfall_bytes > 0 && !self.release_time_by_file.is_empty() {
            self.is_space_low = true;
            return Ok((report, Vec::new()));
        }
        let evicted =
            self.disk_pressure.evict_oldest_events(shortfall_bytes, &mut self.oldest_event_cache, now)?;
        report.evicted_events += evicted.removed_events;
        report.evicted_bytes += evicted.removed_bytes;
        report.early_deletions =
            self.disk_pressure.drop_oldest_events(shortfall_bytes, &mut self.oldest_event_cache, now)?;
        for early_drop in &report.early_deletions {
            report.deleted_events += early_drop.event_count();
            report.deleted_bytes += early_drop.bytes;
        }
        let (active_file, _) = self.reader.volume().write_position();
        let mut files_to_compact = self.select_files_to_compact(now, active_file, shortfall_bytes);
        let is_space_low = shortfall_bytes > 0 || self.writer.is_disk_full() || is_nearly_full(&self.writer);
        self.order.arrange(&mut files_to_compact, is_space_low);
        if files_to_compact.contains(&active_file) {
            // Make the writer switch to a new volume file, so that the current file can be compacted later. Skip the
            // switch on a full disk, because the new file needs space.
            if !self.writer.is_disk_full() {
                let _ = self.writer.release_files(&[], &[]);
            }
            files_to_compact.retain(|file| *file != active_file);
        }
        if self.reader.reclaims_padding() {
            self.add_sparse_files(&mut files_to_compact);
        }
        (self.files_to_compact, self.is_space_low, self.is_out_of_space) =
            (files_to_compact.clone(), shortfall_bytes > 0, false);
        self.file_scans = FileScans::default();
        self.update_throttle();
        Ok((report, files_to_compact))
    }

    /// A compacted file may since have been retired as damaged, and a crash can leave the dead-byte count of a removed
    /// file in the index. That count would pass for space that is about to be reclaimed.
    fn forget_removed_files(&mut self) -> Result<(), IndexError> {
        // Read the counts first, because the writer keeps adding files.
        let counted_files = self.reader.index().dead_bytes_by_file().into_keys();
        let files: HashMap<u64, u64> = self.reader.volume().file_numbers_and_lengths().into_iter().collect();
        self.last_write_round_by_compacted_file.retain(|file, _| files.contains_key(file));
        counted_files
            .filter(|file| !files.contains_key(file))
            .try_for_each(|file| self.reader.index().remove_dead_bytes_row(file))
    }

    /// Adds the files whose padding is worth reclaiming.
    fn add_sparse_files(&mut self, files: &mut Vec<u64>) {
        let start = Instant::now();
        let written_bytes = self.written_bytes();
        let scan_count =
            self.sparse_files.measure(self.reader.volume(), self.scan_priority.is_low(written_bytes));
        self.record_scans(scan_count, written_bytes);
        self.measuring_time = start.elapsed();
        let selected: HashSet<u64> = files.iter().copied().collect();
        let is_eligible = |file: u64| {
            !(selected.contains(&file) || self.is_compacted(file) || self.is_awaiting_retry(file))
        };
        let [underfilled, padded] =
            self.sparse_files.select(self.writer.file_bytes(), self.config.max_dead_data_age, is_eligible);
        // Underfilled files go first, or a backlog of padded files would let them accumulate. On a full disk, they could
        // keep compaction from using the reserve.
        if !self.writer.is_disk_full() {
            files.extend(underfilled);
        }
        files.extend(padded);
    }

    fn is_compacted(&self, file: u64) -> bool {
        self.last_write_round_by_compacted_file.contains_key(&file)
            || self.release_time_by_file.contains_key(&file)
    }

    fn is_awaiting_retry(&self, file: u64) -> bool {
        self.compaction_retries_by_file.get(&file).is_some_and(|(retry_at, _)| Instant::now() < *retry_at)
    }

    /// Returns whether disk space is low or the disk is full.
    fn is_urgent(&self) -> bool {
        self.is_space_low || self.writer.is_disk_full()
    }

    /// Returns how long a pass may compact files, given the delay before the next. That pass compacts the remaining files.
    ///
    /// If space is low, the next compaction waits until this one's files are removed. A short scan interval would then
    /// free only a file or two per wait, so the pass may compact for a whole grace period.
    pub fn compaction_time_limit(&self, scan_delay: Duration, is_pass_requested: bool) -> Duration {
        if self.is_urgent() {
            scan_delay.max(self.config.file_removal_grace_period)
        } else if is_pass_requested || is_nearly_full(&self.writer) {
            self.config.lane_scan_interval
        } else {
            scan_delay
        }
    }

    /// Returns whether `file` is scanned and has almost no frames to rewrite. A pass that ended now would waste that scan.
    pub fn is_quick_to_compact(&self, file: u64) -> bool {
        // Allow for an error of 5 % in the estimate of a file's frame bytes.
        let is_dead = |dead: &DeadBytes| {
            self.disk_pressure.is_at_least_fraction_of_file(dead.bytes + dead.bytes / 20, 1)
        };
        self.file_scans.has_scan(file)
            && self.reader.index().dead_bytes_by_file().get(&file).is_some_and(is_dead)
    }

    /// Returns the delay before the next scan, given that the last one took `elapsed`.
    pub fn next_scan_delay(&self, elapsed: Duration) -> Duration {
        let min_scan_interval = self.config.lane_scan_interval;
        if self.is_urgent() {
            min_scan_interval
        } else {
            (elapsed.saturating_sub(self.measuring_time) * SCAN_DELAY_TO_DURATION_RATIO)
                .clamp(min_scan_interval, min_scan_interval * MAX_SCAN_DELAY_TO_INTERVAL_RATIO)
        }
    }

    /// Returns the bytes ever written to the volume.
    fn written_bytes(&self) -> u64 {
        let (active_file, write_position) = self.reader.volume().write_position();
        active_file * self.writer.file_bytes() + write_position
    }

    /// Records scans that began when the volume had `written_bytes`.
    fn record_scans(&mut self, file_count: usize, written_bytes: u64) {
        if file_count > 0 {
            let written = written_bytes..self.written_bytes();
            self.scan_priority.record_scan(file_count as u64 * self.writer.file_bytes(), written);
        }
    }

    fn update_throttle(&mut self) {
        let (volume, dead_bytes_by_file) = (self.reader.volume(), self.reader.index().dead_bytes_by_file());
        let file_bytes = self.writer.file_bytes();
        let live_bytes_in =
            |file: &u64| file_bytes.saturating_sub(dead_bytes_by_file.get(file).map_or(0, |dead| dead.bytes));
        let bytes_to_rewrite = self.files_to_compact.iter().map(live_bytes_in).sum();
        self.throttle.update(Instant::now(), self.written_bytes(), volume.stored_bytes(), bytes_to_rewrite);
    }

    /// Compacts a file, or schedules a retry if that is not possible now. Blocks.
    pub fn compact(&mut self, file: u64) -> Result<CleanupReport, CompactionError> {
        if self.is_out_of_space {
            return Ok(CleanupReport::default());
        }
        let result = self.rewrite_live_frames(file);
        if let Ok(Some(last_round)) = result {
            self.compaction_retries_by_file.remove(&file);
            self.last_write_round_by_compacted_file.insert(file, last_round);
        } else if !self.is_out_of_space {
            let (min_backoff, max_backoff) = COMPACTION_RETRY_BACKOFF_BOUNDS;
            let backoff = self
                .compaction_retries_by_file
                .get(&file)
                .map_or(min_backoff, |(_, previous_backoff)| max_backoff.min(*previous_backoff * 2));
            self.compaction_retries_by_file.insert(file, (Instant::now() + backoff, backoff));
        }
        if matches!(&result, Err(CompactionError::Volume(error)) if !error.is_transient()) {
            self.reader.quarantine().add_damaged_file(self.reader.index(), file)?;
        }
        Ok(CleanupReport { compacted_file_count: u64::from(result?.is_some()), ..CleanupReport::default() })
    }

    fn expire_idempotency_keys(&self, now: Timestamp) -> Result<(), IndexError> {
        let mut previous = None;
        while let Some(keys) = LaneKeys::next(self.reader.index(), previous)? {
            previous = Some(keys);
            let Some(retention) = (self.retention_lookup)(keys.lane.stream) else { continue };
            if retention.is_deleted || self.reader.is_discarded(keys.lane) {
                keys.expire(Timestamp(u64::MAX), now)?;
            } else if self.reader.logical_lane(keys.lane).is_some() {
                // An inactive copy keeps its pages, because a move continues after the last one.
                keys.expire(retention.idempotency_window.unwrap_or_default().start(now), now)?;
            }
        }
        Ok(())
    }

    /// Deletes expired events from all lanes, and evicts uploaded ones. Returns the bytes that remain in them.
    fn trim_expired(&mut self, now: Timestamp, report: &mut CleanupReport) -> Result<u64, CompactionError> {
        let mut live_bytes: u64 = 0;
        let (mut new_starts, mut evictions, mut discarded) = (Vec::new(), Vec::new(), Vec::new());
        let (mut current_stream, mut stream_retention) = (None, None);
        let reader = self.reader.clone();
        for row in reader.index().iter_lanes() {
            let (lane, state) = row?;
            live_bytes += state.total_bytes.saturating_sub(state.dropped_bytes);
            if reader.is_discarded(lane) {
                if self.erased_copy_ends.get(&lane) != Some(&state.end_offset)
                    || state.start_offset < state.end_offset
                {
                    match reader.save_uncopied_events(lane) {
                        Ok(()) => discarded.push((lane, state.end_offset)),
                        Err(error) => {
                            tracing::warn!(%lane, %error, "keeping an old copy whose last events cannot be saved")
                        }
                    }
                }
                continue;
            }
            if state.start_offset == state.end_offset {
                continue;
            }
            if current_stream.replace(lane.stream) != Some(lane.stream) {
                stream_retention = (self.retention_lookup)(lane.stream);
            }
            let Some(retention) = &stream_retention else { continue };
            let (retained_start, local_start) = match self.plan_starts(retention, lane, &state, now) {
                Ok(starts) => starts,
                // Skip a damaged lane. A later pass trims it once it is repaired.
                Err(ReadError::Volume(error)) => {
                    tracing::debug!(%lane, %error, "skipped retention for a damaged lane until it is repaired");
                    continue;
                }
                Err(ReadError::Index(error)) => return Err(error.into()),
            };
            if retained_start > state.start_offset {
                new_starts.push((lane, retained_start));
            }
            if local_start > retained_start {
                evictions.push((lane, local_start));
            }
        }
        // On a full disk, the deletion log needs any space that is left. Evictions are not recorded as expiries, because
        // each replica must check them against its own catalog and frames.
        if !self.writer.is_disk_full() {
            record_expiries(&self.reader, &new_starts)?;
        }
        let all_starts = new_starts.iter().chain(&evictions).chain(&discarded).copied();
        if !record_lane_starts(&self.reader, &self.writer, all_starts)? {
            return Ok(live_bytes);
        }
        // The stream has not lost these events, so the report omits them.
        for (lane, end) in discarded {
            live_bytes =
                live_bytes.saturating_sub(trim_lane_before(&self.reader, lane, end, now)?.removed_bytes);
            reader.index().erase_lane_metadata(lane)?;
            self.erased_copy_ends.insert(lane, end);
        }
        for (lane, new_start) in new_starts {
            let trim_result = trim_lane_before(&self.reader, lane, new_start, now)?;
            report.deleted_events +=
                if lane.partition.logical() == ORDER_PARTITION { 0 } else { trim_result.removed_events };
            report.deleted_bytes += trim_result.removed_bytes;
            live_bytes = live_bytes.saturating_sub(trim_result.removed_bytes);
        }
        for (lane, new_start) in evictions {
            let trim_result = trim_lane_before(&self.reader, lane, new_start, now)?;
            report.evicted_events +=
                if lane.partition.logical() == ORDER_PARTITION { 0 } else { trim_result.removed_events };
            report.evicted_bytes += trim_result.removed_bytes;
            live_bytes = live_bytes.saturating_sub(trim_result.removed_bytes);
        }
        Ok(live_bytes)
    }

    /// Returns a lane's first offset that is not to be deleted, and its first that is not to be evicted either.
    fn plan_starts(
        &mut self,
        retention: &LaneRetention,
        lane: Lane,
        state: &LaneState,
        now: Timestamp,
    ) -> Result<(Offset, Offset), ReadError> {
        let (reader, start) = (&self.reader, state.start_offset);
        let Some(logical) = reader.logical_lane(lane) else {
            let end = retention.expired_offsets(reader, lane, state, now)?.start;
            return Ok((end, end));
        };
        let mut has_events_older_than = |age: Option<Duration>| -> Result<bool, IndexError> {
            let Some(age) = age else { return Ok(false) };
            let oldest = self.oldest_event_cache.load_receive_time(reader, lane, start)?;
            Ok(oldest.is_none_or(|oldest| now >= add_duration(oldest, age)))
        };
        let has_only_age_retention = logical.partition != ORDER_PARTITION
            && retention.max_retained_bytes.is_none()
            && retention.trim_cursor.is_none()
            && reader.retention_holds().majority_start(lane) <= start
            && !retention.is_deleted;
        let expired = if has_only_age_retention && !has_events_older_than(retention.max_age)? {
            start..start
        } else {
            retention.expired_offsets(reader, lane, state, now)?
        };
        let mut end = expired.end;
        if let Some(eviction) = retention.evictions.get(&logical)
            && eviction.uploaded.last().is_some_and(|last| last.end > end)
        {
            let is_due_by_age = has_events_older_than(eviction.policy.max_local_age)?;
            let find_evicted_end = || {
                let mut due = expired.end..expired.end;
                if let Some(age) = eviction.policy.max_local_age.filter(|_| is_due_by_age) {
                    let cutoff = Timestamp(now.0.saturating_sub(duration_to_millis(age)));
                    due.end = first_offset_after_time(reader, lane, state, due.start, cutoff)?;
                }
                if let Some(bytes) = eviction.policy.max_local_bytes_per_lane {
                    due.end = due.end.max(start_offset_for_size_limit(reader, lane, state, bytes)?);
                }
                eviction.evictable_end(reader, lane, state, due)
            };
            // Damage among the later events must not delay a deletion.
            end = match find_evicted_end() {
                Err(ReadError::Volume(_)) => end,
                result => result?,
            };
        }
        let holds = reader.retention_holds();
        end = holds.first_offset_held_for_mirrors(reader.index(), (lane, state.shard), expired.start..end)?;
        Ok((expired.end.min(end), end))
    }

    /// Selects the files to compact, those with the least live data first. A file qualifies if it has enough dead data,
    /// or dead data older than `max_dead_data_age`. If disk space is low, files with less dead data are added until
    /// `shortfall_bytes` is covered.
    fn select_files_to_compact(
        &mut self,
        now: Timestamp,
        active_file: u64,
        shortfall_bytes: u64,
    ) -> Vec<u64> {
        let blocking_files = self.writer.files_to_compact_for_header_space();
        let mut dead_bytes_by_file = self.reader.index().dead_bytes_by_file();
        let seen_at =
            |file: &u64| self.dead_data_seen_at_by_file.get(file).map_or(now, |time| now.min(*time));
        self.dead_data_seen_at_by_file =
            dead_bytes_by_file.keys().map(|file| (*file, seen_at(file))).collect();
        for (file, length) in self.reader.volume().file_numbers_and_lengths() {
            if blocking_files.as_ref().is_some_and(|files| files.contains(&file)) {
                dead_bytes_by_file.entry(file).or_insert(DeadBytes { bytes: 0, dead_since: now });
            }
            // Count a sealed file's unwritten space as dead. Releasing files seals the current file early, and that
            // file still takes its full size on disk.
            if let Some(dead) = dead_bytes_by_file.get_mut(&file).filter(|_| file != active_file) {
                let length = self.sparse_files.underfilled_length(file).unwrap_or(length);
                dead.bytes += self.disk_pressure.remaining_frame_bytes_in_file(length);
            }
        }
        let mut candidates: Vec<(u64, DeadBytes)> = dead_bytes_by_file.into_iter().collect();
        candidates.retain(|(file, dead)| {
            !self.is_compacted(*file)
                && (dead.dead_since == DeadBytes::URGENT_COMPACTION_TIMESTAMP
                    || !self.is_awaiting_retry(*file))
        });
        candidates.sort_by_key(|(_, dead)| std::cmp::Reverse(dead.bytes));
        let (is_urgent, mut shortfall_bytes) = (shortfall_bytes > 0, shortfall_bytes);
        let mut passes_waited_by_file = HashMap::new();
        let mut is_still_expiring = |file: u64, dead: &DeadBytes| {
            let passes = self
                .passes_awaiting_compaction_by_file
                .get(&file)
                .map_or(0, |passes| passes.saturating_add(1));
            passes_waited_by_file.insert(file, passes);
            !is_urgent
                && passes < CLEANER_PASSES_BEFORE_COMPACTION
                && !self.disk_pressure.is_at_least_fraction_of_file(dead.bytes, 1)
        };
        candidates.retain(|(file, dead)| {
            let has_enough_dead_data = if *file == active_file {
                // For the file being written, compare the dead bytes with the full file size, because compacting the
                // file also wastes its unwritten space.
                dead.bytes >= self.writer.file_bytes() / COMPACTION_THRESHOLD_DIVISOR
            } else {
                let reclaimable_bytes = self.disk_pressure.reclaimable_bytes(dead.bytes);
                let frees_space = shortfall_bytes > 0 && reclaimable_bytes > 0;
                shortfall_bytes = shortfall_bytes.saturating_sub(reclaimable_bytes);
                frees_space
                    || (self
                        .disk_pressure
                        .is_at_least_fraction_of_file(dead.bytes, COMPACTION_THRESHOLD_DIVISOR)
                        && !is_still_expiring(*file, dead))
            };
            has_enough_dead_data
                || self.is_compaction_overdue(*file, dead)
                || blocking_files.as_ref().is_some_and(|files| files.contains(file))
        });
        self.passes_awaiting_compaction_by_file = passes_waited_by_file;
        candidates.into_iter().map(|(file, _)| file).collect()
    }

    /// Returns whether compaction may use one file's worth of the reserved disk space. This is allowed only if the live
    /// data of the next `MIN_FREED_FILES_TO_USE_DISK_RESERVE` files to compact fits in one file.
    fn should_use_disk_reserve(&self) -> bool {
        let plans =
            self.files_to_compact.iter().filter_map(|file| self.plan_compaction(*file, None).ok().flatten());
        let live_bytes_per_file: Vec<u64> =
            plans.take(MIN_FREED_FILES_TO_USE_DISK_RESERVE).map(|plan| plan.live_bytes()).collect();
        live_bytes_per_file.len() == MIN_FREED_FILES_TO_USE_DISK_RESERVE
            && live_bytes_per_file.iter().sum::<u64>() <= self.writer.file_bytes()
    }

    /// Returns whether the dead data is older than `max_dead_data_age`.
    fn is_compaction_overdue(&self, file: u64, dead: &DeadBytes) -> bool {
        let seen_at = self.dead_data_seen_at_by_file.get(&file);
        let dead_since = seen_at.map_or(dead.dead_since, |time| dead.dead_since.min(*time));
        self.pass_started_at.0
            >= dead_since.0.saturating_add(duration_to_millis(self.config.max_dead_data_age))
    }

    /// Plans what to do with each frame of a file. Returns `None` if the file cannot be compacted now.
    fn plan_compaction(
        &self,
        file: u64,
        scan: Option<ScannedFile>,
    ) -> Result<Option<FileCompactionPlan>, CompactionError> {
        let (index, volume) = (self.reader.index(), self.reader.volume());
        let Some(mut scanned_file) = scan.or_else(|| volume.scan(file).ok()?) else { return Ok(None) };
        // A scan skips large payloads. Leave a frame that is known to be damaged to its repair.
        for entry in scanned_file.rounds.iter_mut().flat_map(|round| &mut round.entries) {
            if let ScannedEntry::Frame { header, is_intact, .. } = entry {
                let first_damaged =
                    self.reader.quarantine().first_damaged_seq_from(header.shard_id(), header.seq);
                *is_intact &= first_damaged != Some(header.seq);
            }
        }
        let held_after = |shard| self.reader.retention_holds().state_held_after(shard);
        FileCompactionPlan::plan(&scanned_file, &self.writer.log_ends(), &held_after, index, volume)
    }

    /// Rewrites the live frames of a file. Returns the number of the file's last write round, or `None` if it cannot be
    /// compacted now.
    fn rewrite_live_frames(&mut self, file: u64) -> Result<Option<u64>, CompactionError> {
        let (written_bytes, scanned_ahead) = (self.written_bytes(), self.file_scans.count());
        let is_urgent = self.is_urgent() || !self.scan_priority.is_low(written_bytes);
        let scan = self.file_scans.take(self.reader.volume(), file, &self.files_to_compact, is_urgent);
        // Scanning the file is CPU-intensive, so run it at low priority unless space is low or scans are too slow.
        let scan_result = thread::scope(|scope| {
            let scan_thread = scope.spawn(|| {
                if !is_urgent {
                    lower_thread_priority();
                }
                self.plan_compaction(file, scan)
            });
            scan_thread.join()
        });
        self.record_scans(1 + self.file_scans.count().saturating_sub(scanned_ahead), written_bytes);
        let (index, volume) = (self.reader.index(), self.reader.volume());
        let Some(mut plan) = scan_result.unwrap_or(Ok(None))? else { return Ok(None) };
        let is_purge = index
            .dead_bytes_by_file()
            .get(&file)
            .is_some_and(|dead| dead.dead_since == DeadBytes::URGENT_COMPACTION_TIMESTAMP);
        let mut start = Instant::now();
        while let Some(mut step) = plan.next_step(volume, MAX_COMPACTION_STEP_BYTES)? {
            let entries = std::mem::take(&mut step.entries);
            let entry_bytes: usize = entries.iter().map(VolumeEntry::encoded_len).sum();
            let Some(locations) = self.write_with_priority(&entries) else {
                self.is_out_of_space = self.is_space_low || self.writer.is_disk_full();
                return Ok(None);
            };
            self.reader.retention_holds().apply_compaction_step(
                index,
                step,
                &locations,
                self.pass_started_at,
            )?;
            if !self.writer.is_disk_full() {
                let mut pause =
                    volume.scheduler().pause_after(BackgroundStep::MustKeepUp(entry_bytes as u64), start);
                if !self.is_space_low && !is_purge {
                    pause = pause.max(self.throttle.pause_after_write(entry_bytes, start.elapsed()));
                }
                thread::sleep(pause);
            }
            start = Instant::now();
        }
        Ok(Some(plan.last_write_round()))
    }

    /// Writes `entries` ahead of the queued entries, which may be waiting for disk space. Uses a file from the reserve
    /// if there is no other space and `should_use_disk_reserve` allows it.
    ///
    /// Returns the locations of `entries`, or `None` if there is no space. The entries are never queued, because a late
    /// write could undo a newer compaction of the same frames.
    fn write_with_priority(&self, entries: &[VolumeEntry]) -> Option<Vec<Option<FrameLocation>>> {
        // A write error can be ignored here, because the volume writer hits the same disk failure and ends the
        // process.
        match self.writer.write_priority_entries(entries, false).ok()? {
            None if self.should_use_disk_reserve() => {
                self.writer.write_priority_entries(entries, true).ok()?
            }
            locations => locations,
        }
    }

    /// Returns whether to release the compacted files now. Each release creates one new file, so releasing a single
    /// file gains no space. A single file is therefore released only if it is overdue and the disk is not full.
    pub fn should_release_compacted_files(&self) -> bool {
        let dead_bytes_by_file = self.reader.index().dead_bytes_by_file();
        let is_overdue = |file: &u64| {
            dead_bytes_by_file.get(file).is_some_and(|dead| self.is_compaction_overdue(*file, dead))
                || self.sparse_files.is_overdue(*file, self.config.max_dead_data_age)
                || self.writer.files_to_compact_for_header_space().is_some_and(|files| files.contains(file))
        };
        self.last_write_round_by_compacted_file.len() > 1
            || (!self.writer.is_disk_full() && self.last_write_round_by_compacted_file.keys().any(is_overdue))
    }

    /// Records in the volume that the compacted files are no longer needed, and returns the files that may now be
    /// removed. The index must have been flushed since the files were compacted.
    pub fn release_compacted_files(&mut self) -> Vec<u64> {
        let files_with_last_round: Vec<(u64, u64)> = self
            .last_write_round_by_compacted_file
            .iter()
            .map(|(file, last_round)| (*file, *last_round))
            .collect();
        let shard_applied_marks = last_applied_seqs(self.reader.index()).unwrap_or_default();
        // The error can be ignored: the volume writer hits the same disk failure and ends the process.
        let released_files = self
            .writer
            .release_files(&files_with_last_round, &shard_applied_marks)
            .ok()
            .flatten()
            .unwrap_or_default();
        released_files.iter().for_each(|file| _ = self.last_write_round_by_compacted_file.remove(file));
        released_files
    }

    /// Starts the grace period of released files.
    pub fn schedule_removal(&mut self, files: Vec<u64>) {
        let now = Instant::now();
        self.release_time_by_file.extend(files.into_iter().map(|file| (file, now)));
    }

    /// Returns the longest delay before the next call of [`Self::remove_due_files`].
    pub fn removal_check_delay(&self) -> Duration {
        let grace_period = self.config.file_removal_grace_period;
        self.release_time_by_file.values().min().map_or(Duration::MAX, |released_at| {
            grace_period.saturating_sub(released_at.elapsed()).min(grace_period / URGENT_GRACE_PERIOD_DIVISOR)
        })
    }

    /// Deletes the released volume files whose readers have had time to finish.
    pub fn remove_due_files(&mut self) -> Result<(), IndexError> {
        let (now, mut grace_period) = (Instant::now(), self.config.file_removal_grace_period);
        let needs_space = self.is_space_low || is_nearly_full(&self.writer);
        if needs_space {
            grace_period /= URGENT_GRACE_PERIOD_DIVISOR;
        }
        for (file, _) in
            self.release_time_by_file.extract_if(.., |_, released_at| now - *released_at >= grace_period)
        {
            let start = Instant::now();
            if let Err(error) = self.writer.recycle_file(self.reader.volume(), file) {
                tracing::warn!(file, %error, "failed to delete a volume file; will retry at the next start");
            }
            self.reader.index().remove_dead_bytes_row(file)?;
            if !needs_space {
                let step = BackgroundStep::MustKeepUp(self.writer.file_bytes());
                self.reader.volume().scheduler().sleep_after(step, start);
            }
        }
        Ok(())
    }
}

fn duration_to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the seq of each shard's last frame that is applied to the index.
fn last_applied_seqs(index: &Index) -> Result<Vec<(ShardId, Seq)>, IndexError> {
    Ok(index.last_applied_frames()?.into_iter().map(|(shard, mark)| (shard, mark.seq)).collect())
}
