//! Removes data from the index: trims lanes, and records the frames that compaction moved or dropped.
//!
//! Also counts the dead bytes in each file. A lane's retained frames and its end offset are never dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::{Lane, Offset, Seq, ShardId, Timestamp};

use super::dead_bytes::DeadBytes;
use super::deletion_log::{DeletionLog, LaneDeletion};
use super::keys::{self, FORMAT_VERSION_WITH_COMPACTION, FORMAT_VERSION_WITH_LOG_COMPACTION, Family};
use super::log_compaction::LaneEdits;
use super::rows::{FrameLocationsRow, IndexRow, LaneFramesRow, LaneRow, MAX_FRAMES_PER_ROW, TimeIndexRow};
use super::state_rows::StateRowUpdates;
use super::typed::{frames_in_row, lock_stripe_index};
use super::{
    Index, IndexError, KeyRange, KvBatch, LaneState, LastAppliedFrame, ProducerState, ScanDirection,
};
use crate::checkpoint::DroppedFrameRunEnd;
use crate::disk::Disk;
use crate::{DroppedFrameRun, FrameHeader, FrameKind, FrameLocation};

/// Maximum number of rows that one trim step processes.
const MAX_ROWS_PER_TRIM_STEP: usize = 256;
/// Frames at least this many seqs apart are updated in separate groups, to avoid reading the index entries of the
/// frames between them.
const MAX_SEQ_GAP_IN_UPDATE_GROUP: u64 = 4096;

/// The result of one trim step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrimResult {
    /// Number of events removed.
    pub removed_events: u64,
    /// Payload bytes removed.
    pub removed_bytes: u64,
    /// Whether another step is needed.
    pub has_more_to_trim: bool,
}

/// The amount of data that a replica skipped without ever receiving it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SkippedDataTotals {
    pub skipped_events: u64,
    pub skipped_bytes: u64,
}

/// The result of compacting one shard's frames in a volume file.
#[derive(Clone, Debug, Default)]
pub struct CompactionResult {
    /// Number of the compacted file, or [`Self::NO_FILE`]. Its dropped frames already count as dead bytes.
    pub file_number: u64,
    /// Rewritten frames, with their old and new locations.
    pub moved_frames: Vec<(FrameHeader, FrameLocation, FrameLocation)>,
    /// Dropped ranges, each with the location of the checkpoint that replaces it.
    pub dropped_frame_runs: Vec<(DroppedFrameRun, FrameLocation)>,
}

impl CompactionResult {
    /// The file number of a result that replaces frames wherever they are, as log compaction does.
    pub const NO_FILE: u64 = u64::MAX;
}

impl Index {
    /// Loads the deletion log from the volume's directory, and repeats the trims that the index has lost. Call this
    /// before any frame is applied or read.
    ///
    /// # Errors
    /// Fails if the log cannot be read, or if the index cannot be read or written.
    pub fn open_deletion_log(&self, disk: Arc<dyn Disk>, now: Timestamp) -> Result<(), IndexError> {
        if let Err(error) = self.expiries.load(disk.clone()) {
            tracing::warn!(%error, "cannot read volume/expiries-1; delete that file, and restart the node");
        }
        self.deletions.load(disk).map_err(|error| IndexError::DeletionLog(error.to_string()))?;
        let mut unrecorded = Vec::new();
        for (lane, state) in self.all_lanes()? {
            let deleted_before = self.deletions.deleted_before(lane);
            while deleted_before > state.start_offset
                && self.trim(lane, deleted_before, now)?.has_more_to_trim
            {}
            // The log lacks the deletions of earlier releases, and those whose records are corrupt.
            if deleted_before < state.start_offset {
                unrecorded.extend(self.plan_deletion(lane, state.start_offset)?);
            }
        }
        if let Err(error) = self.deletions.record(&unrecorded) {
            tracing::warn!(%error, "failed to add earlier deletions to the deletion log; will retry at the next start");
        }
        Ok(())
    }

    /// The deletions that this node's own retention check has decided, as opposed to a leader or a full disk.
    pub fn expiries(&self) -> &DeletionLog {
        &self.expiries
    }

    pub fn deletions(&self) -> &DeletionLog {
        &self.deletions
    }

    /// Returns the deletion to [record](DeletionLog::record) before a trim, or `None` for an unknown lane.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn plan_deletion(
        &self,
        lane: Lane,
        before_offset: Offset,
    ) -> Result<Option<LaneDeletion>, IndexError> {
        let Some(state) = self.lane_state(lane)? else { return Ok(None) };
        let before_offset = before_offset.min(state.end_offset);
        Ok(self.last_applied_frame(state.shard)?.map(|last| LaneDeletion {
            lane,
            before_offset,
            shard_hlc: last.hlc,
        }))
    }

    /// Records a leader's deletions before this replica copies the deleted frames. Lanes that have events here are left
    /// to this node's own retention, so that one node's clock or full disk cannot delete every copy.
    ///
    /// # Errors
    /// Fails if the index cannot be read, or if the log cannot be written.
    pub fn adopt_deletions(&self, deletions: &[LaneDeletion]) -> Result<(), IndexError> {
        let mut adopted = Vec::new();
        for deletion in deletions {
            if self.lane_state(deletion.lane)?.is_none_or(|state| state.is_empty()) {
                self.lane_changes().record_loss(deletion.lane.stream);
                adopted.push(*deletion);
            }
        }
        self.deletions.record(&adopted).map_err(|error| IndexError::DeletionLog(error.to_string()))
    }

    /// Returns, for each volume file, the bytes that are so far known to be no longer needed.
    pub fn dead_bytes_by_file(&self) -> BTreeMap<u64, DeadBytes> {
        self.dead_bytes.lock().clone()
    }

    /// Removes the dead-byte count of a deleted file.
    ///
    /// # Errors
    /// Fails if the index cannot be written.
    pub fn remove_dead_bytes_row(&self, file: u64) -> Result<(), IndexError> {
        let mut batch = KvBatch::default();
        batch.delete(Family::Cursors, keys::metadata_row_key(keys::DEAD_BYTES_KEY_TAG, &file.to_be_bytes()));
        self.dead_bytes.lock().remove(&file);
        Ok(self.kv.write(batch)?)
    }

    /// Runs one step of trimming a lane up to `before_offset`, in whole frames.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub fn trim(&self, lane: Lane, before_offset: Offset, now: Timestamp) -> Result<TrimResult, IndexError> {
        let Some(initial_state) = self.lane_state(lane)? else { return Ok(TrimResult::default()) };
        if before_offset <= initial_state.start_offset
            || initial_state.start_offset == initial_state.end_offset
        {
            return Ok(TrimResult::default());
        }
        self.upgrade_format(FORMAT_VERSION_WITH_COMPACTION)?;
        let mut cache = self.row_cache_stripes[lock_stripe_index(initial_state.shard)].lock();
        let Some(mut state) = self.lane_state(lane)? else { return Ok(TrimResult::default()) };
        let range = KeyRange::prefix(&keys::lane_key(lane));
        let rows = self.scan_rows::<LaneFramesRow, _>(
            &range,
            ScanDirection::Forward,
            MAX_ROWS_PER_TRIM_STEP,
            keys::parse_lane_and_number_key,
        )?;
        let mut batch = KvBatch::default();
        let mut trim_result =
            TrimResult { has_more_to_trim: rows.len() == MAX_ROWS_PER_TRIM_STEP, ..TrimResult::default() };
        // Whether this step removes the lane's last remaining rows.
        let mut reached_lane_end = !trim_result.has_more_to_trim;
        let mut dead_bytes: BTreeMap<u64, u64> = BTreeMap::new();
        for ((_, first_offset), row) in rows {
            let first_offset = Offset(first_offset);
            let removed_frames: Vec<_> = frames_in_row(lane, first_offset, &row)
                .take_while(|frame| frame.next_offset() <= before_offset)
                .collect();
            let Some(last_removed) = removed_frames.last() else {
                // If offsets are missing before this index row, move the lane's start over them, but not beyond
                // `before_offset`. Those events were deleted before this replica could receive them. The start stays
                // before a hole, so that a position in the hole does not count as deleted.
                let hole_start = Offset(first_offset.0.saturating_sub(row.hole_len));
                state.start_offset = state.start_offset.max(before_offset.min(hole_start));
                (trim_result.has_more_to_trim, reached_lane_end) = (false, false);
                break;
            };
            for frame in &removed_frames {
                let frame_bytes = u64::from(frame.location.len);
                *dead_bytes.entry(frame.location.file_number).or_default() += frame_bytes;
                trim_result.removed_events += u64::from(frame.event_count);
                trim_result.removed_bytes += u64::from(frame.payload_bytes());
            }
            state.start_offset = last_removed.next_offset();
            batch.delete(LaneFramesRow::COLUMN_FAMILY, keys::lane_offset_key(lane, first_offset));
            if removed_frames.len() < row.frames.len() {
                let remaining_row = LaneFramesRow {
                    shard_no: row.shard_no,
                    hole_len: 0,
                    is_copied: row.is_copied,
                    frames: row.frames[removed_frames.len()..].to_vec(),
                };
                batch.put(
                    LaneFramesRow::COLUMN_FAMILY,
                    keys::lane_offset_key(lane, state.start_offset),
                    remaining_row.encode(),
                );
                (trim_result.has_more_to_trim, reached_lane_end) = (false, false);
                break;
            }
        }
        if reached_lane_end {
            state.start_offset = state.start_offset.max(before_offset.min(state.end_offset));
        }
        state.dropped_bytes = state.dropped_bytes.saturating_add(trim_result.removed_bytes);
        self.trim_time_index(lane, state.start_offset, &mut batch)?;
        self.trim_transactions(lane, (state.start_offset, state.end_offset), &mut batch)?;
        batch.put(LaneRow::COLUMN_FAMILY, keys::lane_key(lane), LaneRow::from_state(lane, &state).encode());
        self.add_dead_bytes(dead_bytes, now, &mut batch);
        cache.clear();
        self.kv.write(batch)?;
        self.lane_changes().record_changed_lanes(state.shard, [lane]);
        Ok(trim_result)
    }

    pub(super) fn add_dead_bytes(&self, dead_bytes: BTreeMap<u64, u64>, now: Timestamp, batch: &mut KvBatch) {
        let mut dead_bytes_by_file = self.dead_bytes.lock();
        for (file, bytes) in dead_bytes {
            let entry = dead_bytes_by_file.entry(file).or_insert(DeadBytes { bytes: 0, dead_since: now });
            entry.bytes += bytes;
            batch.put(
                Family::Cursors,
                keys::metadata_row_key(keys::DEAD_BYTES_KEY_TAG, &file.to_be_bytes()),
                entry.encode(),
            );
        }
    }

    /// Deletes the lane's time index entries before `start`, except the last one. Without that entry, a lookup of an
    /// early time would return a much later offset.
    fn trim_time_index(&self, lane: Lane, start: Offset, batch: &mut KvBatch) -> Result<(), IndexError> {
        let range = KeyRange::prefix(&keys::lane_key(lane));
        let scan_limit = MAX_ROWS_PER_TRIM_STEP * MAX_FRAMES_PER_ROW;
        let time_rows = self.scan_rows::<TimeIndexRow, _>(
            &range,
            ScanDirection::Forward,
            scan_limit,
            keys::parse_lane_and_number_key,
        )?;
        let rows_before_start =
            time_rows.iter().take_while(|(_, TimeIndexRow(offset))| *offset < start).count();
        for ((_, time), _) in &time_rows[..rows_before_start.saturating_sub(1)] {
            batch.delete(TimeIndexRow::COLUMN_FAMILY, keys::time_index_key(lane, Timestamp(*time)));
        }
        Ok(())
    }

    /// Records a compaction result in one batch. Frames that changed in the meantime, for example through repair, are
    /// left as they are.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub fn apply_compaction(
        &self,
        shard: ShardId,
        result: &CompactionResult,
        now: Timestamp,
    ) -> Result<(), IndexError> {
        self.upgrade_format(FORMAT_VERSION_WITH_COMPACTION)?;
        if result.moved_frames.iter().any(|(header, ..)| header.is_compacted())
            || result.dropped_frame_runs.iter().any(|(run, _)| run.has_compacted_lanes())
        {
            self.upgrade_format(FORMAT_VERSION_WITH_LOG_COMPACTION)?;
        }
        let mut cache = self.row_cache_stripes[lock_stripe_index(shard)].lock();
        let mut batch = KvBatch::default();
        // Each entry is (first seq, last seq, change); sorted by first seq below.
        let mut frame_changes: Vec<(Seq, Seq, CompactionFrameChange<'_>)> = Vec::new();
        frame_changes.extend(
            result
                .moved_frames
                .iter()
                .map(|moved| (moved.0.seq, moved.0.last_seq(), CompactionFrameChange::Moved(moved))),
        );
        frame_changes.extend(result.dropped_frame_runs.iter().map(|(run, checkpoint_location)| {
            (run.first_seq(), run.last_seq(), CompactionFrameChange::Dropped(*checkpoint_location))
        }));
        frame_changes.sort_by_key(|(first, ..)| *first);
        let mut lane_edits = LaneEdits::new(self);
        for (run, _) in &result.dropped_frame_runs {
            lane_edits.remove_compacted_frames(shard, run)?;
        }
        let mut dead_bytes: BTreeMap<u64, u64> = BTreeMap::new();
        let mut count_as_dead = |location: FrameLocation| {
            *dead_bytes.entry(location.file_number).or_default() += u64::from(location.len);
        };
        for group in frame_changes.chunk_by(|prev, next_change| {
            next_change.0.0.saturating_sub(prev.1.0) < MAX_SEQ_GAP_IN_UPDATE_GROUP
        }) {
            let (Some(first), Some(last)) = (group.first(), group.last()) else { continue };
            let mut rows = self.load_locations(shard, first.0, last.1)?;
            let old_row_keys: BTreeSet<Seq> = rows.row_keys.clone();
            for (first, last, change) in group {
                match change {
                    CompactionFrameChange::Dropped(checkpoint_location) => {
                        for (_, (location, _)) in rows.frames.extract_if(*first..=*last, |_, _| true) {
                            if location.file_number != result.file_number {
                                count_as_dead(location);
                            }
                        }
                        rows.frames.insert(*first, (*checkpoint_location, Some(*last)));
                    }
                    CompactionFrameChange::Moved((header, old_location, new_location)) => {
                        let Some((stored_location, _)) = rows
                            .frames
                            .get_mut(first)
                            .filter(|(stored_location, _)| stored_location == old_location)
                        else {
                            continue;
                        };
                        *stored_location = *new_location;
                        // If the node stops before it releases the file, only this count selects the file again.
                        count_as_dead(*old_location);
                        if header.kind == FrameKind::Events {
                            lane_edits.relocate_frame(header, *old_location, *new_location)?;
                        }
                    }
                }
            }
            for seq in old_row_keys {
                batch.delete(FrameLocationsRow::COLUMN_FAMILY, keys::frame_location_key(shard, seq));
            }
            rows.add_rows_to_batch(shard, &mut batch);
        }
        let resized_lanes = lane_edits.write(&mut batch)?;
        self.add_dead_bytes(dead_bytes, now, &mut batch);
        cache.clear();
        self.kv.write(batch)?;
        self.lane_changes().record_changed_lanes(shard, resized_lanes);
        Ok(())
    }

    /// Advances a shard's log past a run of frames that the sending replica had already deleted. Returns how much data
    /// this replica missed.
    ///
    /// # Errors
    /// Fails if `run` does not start directly after the last applied frame, or if the index cannot be read or written.
    pub fn skip_dropped_frames(
        &self,
        shard: ShardId,
        run: &DroppedFrameRun,
        location: FrameLocation,
    ) -> Result<SkippedDataTotals, IndexError> {
        self.upgrade_format(FORMAT_VERSION_WITH_COMPACTION)?;
        if run.has_compacted_lanes() {
            self.upgrade_format(FORMAT_VERSION_WITH_LOG_COMPACTION)?;
        }
        let expected_seq =
            self.last_applied_frame(shard)?.map_or(Seq::ZERO, |applied_mark| applied_mark.seq).next();
        if run.first_seq() != expected_seq {
            return Err(IndexError::OutOfOrder { shard, expected_seq, actual_seq: run.first_seq() });
        }
        // Files are compacted in any order, so an index rebuild can apply deleted frames before it reaches this
        // checkpoint. Trim those frames. Otherwise they would count as retained, and a size limit would delete newer
        // events instead.
        for (stream, partition, dropped) in run.lanes() {
            let lane = Lane { stream, partition, origin: shard.origin };
            if dropped.deleted_end.max(dropped.start_offset) > Offset::ZERO {
                self.lane_changes().record_loss(stream);
            }
            while self.trim(lane, dropped.start_offset, run.end().hlc.time())?.has_more_to_trim {}
        }
        let mut cache = self.row_cache_stripes[lock_stripe_index(shard)].lock();
        let (mut batch, mut skip_counts) = (KvBatch::default(), SkippedDataTotals::default());
        let row = FrameLocationsRow { locations: vec![location], checkpoint_last_seq: Some(run.last_seq()) };
        batch.put(
            FrameLocationsRow::COLUMN_FAMILY,
            keys::frame_location_key(shard, run.first_seq()),
            row.encode(),
        );
        for (stream, partition, dropped) in run.lanes() {
            let lane = Lane { stream, partition, origin: shard.origin };
            let empty_state = LaneState {
                shard,
                tenant: dropped.tenant,
                start_offset: Offset::ZERO,
                end_offset: Offset::ZERO,
                last_hlc: dropped.last_hlc,
                last_batch_max_timestamp: dropped.last_timestamp,
                max_timestamp: Timestamp(0),
                total_bytes: 0,
                total_events: 0,
                dropped_bytes: 0,
                trailing_hole_len: 0,
            };
            let mut state = self.lane_state(lane)?.unwrap_or(empty_state);
            if dropped.end_offset <= state.end_offset {
                continue;
            }
            // Log compaction removes a marker only after every replica has it, so only a deletion can hide an outcome.
            if dropped.deleted_end > state.end_offset {
                self.mark_open_transaction_outcomes_unknown(lane, state.end_offset, &mut batch)?;
                state.trailing_hole_len = 0;
            }
            state.trailing_hole_len += dropped.end_offset.0 - dropped.deleted_end.max(state.end_offset).0;
            let events = dropped.end_offset.count_since(state.end_offset).min(dropped.event_count);
            // Estimate the bytes of the missed events as their share of the checkpoint's byte count, which also covers
            // events that this replica already has.
            let bytes_times_events = u128::from(dropped.payload_bytes) * u128::from(events);
            let bytes = u64::try_from(bytes_times_events / u128::from(dropped.event_count.max(1)))
                .unwrap_or(u64::MAX);
            if dropped.last_timestamp > state.max_timestamp {
                // Add the deleted events' highest timestamp to the time index. Otherwise a time lookup could miss a
                // later event that has a lower timestamp.
                let time_key = keys::time_index_key(lane, dropped.last_timestamp);
                batch.put(TimeIndexRow::COLUMN_FAMILY, time_key, TimeIndexRow(dropped.end_offset).encode());
                state.max_timestamp = dropped.last_timestamp;
            }
            if state.start_offset == state.end_offset {
                state.start_offset =
                    self.deletions.deleted_before(lane).clamp(state.start_offset, dropped.end_offset);
            }
            state.start_offset = dropped.start_offset.clamp(state.start_offset, dropped.end_offset);
            state.end_offset = dropped.end_offset;
            state.last_hlc = state.last_hlc.max(dropped.last_hlc);
            state.total_events = state.total_events.saturating_add(events);
            let total_bytes = state.total_bytes.saturating_add(bytes);
            if dropped.is_compacted() {
                self.lane_changes().record_compacted_bytes(lane, bytes, total_bytes);
            } else {
                self.lane_changes().record_unreceived_bytes(lane, state.total_bytes..total_bytes);
            }
            state.total_bytes = total_bytes;
            state.dropped_bytes = state.dropped_bytes.saturating_add(bytes);
            skip_counts.skipped_events += events;
            skip_counts.skipped_bytes += bytes;
            batch.put(
                LaneRow::COLUMN_FAMILY,
                keys::lane_key(lane),
                LaneRow::from_state(lane, &state).encode(),
            );
        }
        for (stream, partition, id, dropped) in run.producers() {
            let lane = Lane { stream, partition, origin: shard.origin };
            let mut state = self.producer_state(lane, id)?.unwrap_or(ProducerState::new(dropped.epoch));
            dropped.batches.iter().for_each(|batch| state.add(dropped.epoch, *batch));
            batch.put(ProducerState::COLUMN_FAMILY, keys::producer_key(lane, id), state.encode());
        }
        let DroppedFrameRunEnd { seq, log_epoch, hlc, chain_hash } = run.end();
        let applied_mark = LastAppliedFrame { seq, log_epoch, hlc, chain_hash };
        batch.put(LastAppliedFrame::COLUMN_FAMILY, keys::shard_key(shard), applied_mark.encode());
        let dead_bytes = StateRowUpdates::for_skipped_frames(run).write(
            &*self.kv,
            (shard, &mut cache.incomplete_state(&*self.kv, shard)?),
            (seq.next(), &[]),
            hlc.time(),
            &mut batch,
        )?;
        self.add_dead_bytes(dead_bytes, hlc.time(), &mut batch);
        cache.clear();
        self.kv.write(batch)?;
        let lanes =
            run.lanes().map(|(stream, partition, _)| Lane { stream, partition, origin: shard.origin });
        self.lane_changes().record_changed_lanes(shard, lanes);
        Ok(skip_counts)
    }

    /// Loads every location row that covers a frame in `first_seq..=last_seq`.
    fn load_locations(
        &self,
        shard: ShardId,
        first_seq: Seq,
        last_seq: Seq,
    ) -> Result<ExpandedLocationRows, IndexError> {
        let mut locations = ExpandedLocationRows::default();
        let mut next_seq = self.find_locations_row(shard, first_seq)?.map_or(first_seq, |(key, _)| key);
        while next_seq <= last_seq {
            let range = KeyRange::with_prefix_starting_at(
                &keys::shard_key(shard),
                &keys::frame_location_key(shard, next_seq),
            );
            let rows = self.scan_rows::<FrameLocationsRow, _>(
                &range,
                ScanDirection::Forward,
                MAX_ROWS_PER_TRIM_STEP,
                keys::parse_location_key,
            )?;
            if rows.is_empty() {
                break;
            }
            for ((_, key), row) in rows {
                if key > last_seq {
                    return Ok(locations);
                }
                next_seq = row.last_seq(key).next();
                locations.row_keys.insert(key);
                locations.frames.extend(
                    (key.0..)
                        .map(Seq)
                        .zip(row.locations)
                        .map(|(seq, location)| (seq, (location, row.checkpoint_last_seq))),
                );
            }
        }
        Ok(locations)
    }
}

enum CompactionFrameChange<'a> {
    Moved(&'a (FrameHeader, FrameLocation, FrameLocation)),
    Dropped(FrameLocation),
}

/// The index rows that store frame locations (the `places` column family), expanded to one entry per frame.
#[derive(Default)]
struct ExpandedLocationRows {
    row_keys: BTreeSet<Seq>,
    /// Location of each frame and, for a checkpoint, the last seq that it covers.
    frames: BTreeMap<Seq, (FrameLocation, Option<Seq>)>,
}

impl ExpandedLocationRows {
    fn add_rows_to_batch(self, shard: ShardId, batch: &mut KvBatch) {
        let mut run: Vec<FrameLocation> = Vec::new();
        let mut first_seq = Seq::ZERO;
        let mut write_locations_row = |first_seq: Seq, run: &mut Vec<FrameLocation>| {
            if !run.is_empty() {
                batch.put(
                    FrameLocationsRow::COLUMN_FAMILY,
                    keys::frame_location_key(shard, first_seq),
                    FrameLocationsRow::new(run).encode(),
                );
                run.clear();
            }
        };
        let mut checkpoints = Vec::new();
        for (seq, (location, checkpoint_last_seq)) in self.frames {
            if checkpoint_last_seq.is_some()
                || run.len() == MAX_FRAMES_PER_ROW
                || seq.0 != first_seq.0 + run.len() as u64
            {
                write_locations_row(first_seq, &mut run);
                first_seq = seq;
            }
            match checkpoint_last_seq {
                Some(_) => checkpoints
                    .push((seq, FrameLocationsRow { locations: vec![location], checkpoint_last_seq })),
                None => run.push(location),
            }
        }
        write_locations_row(first_seq, &mut run);
        for (seq, row) in checkpoints {
            batch.put(FrameLocationsRow::COLUMN_FAMILY, keys::frame_location_key(shard, seq), row.encode());
        }
    }
}
