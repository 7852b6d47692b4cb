//! Updates the rows of lanes whose frames are moved, compacted or removed by log compaction.
//!
//! A removed frame's offsets join the hole before the lane's next frame. Rows are split but never merged, so that a
//! reader that pages through a lane at the same time misses no frame.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use meridian_types::{Lane, Offset, Seq, ShardId, Timestamp};

use super::keys::{self, Family};
use super::rows::{IndexRow, LaneFramesRow, LaneRow, TimeIndexRow};
use super::transactions::{OpenTransaction, OpenTransactionsRow, read_open_transactions};
use super::typed::{frames_in_row, lock_stripe_index};
use super::{Index, IndexError, KeyRange, KvBatch, LaneState, MetadataRowKind, ScanDirection};
use crate::{DroppedFrameRun, FrameHeader, FrameLocation};

const ROWS_PER_SCAN: usize = 1024;

/// Collects changes to the frames of one shard's lanes. The caller holds the shard's lock.
pub(super) struct LaneEdits<'a> {
    index: &'a Index,
    lanes: BTreeMap<Lane, LaneEdit>,
}

#[derive(Default)]
struct LaneEdit {
    /// The rows with changed frames, and each row that follows a removed frame, by their first offset.
    rows: BTreeMap<Offset, LaneFramesRow>,
    removed_seqs: BTreeSet<Seq>,
    /// The old and new length of each frame whose length changes.
    resized_frames: Vec<(u32, u32)>,
}

impl<'a> LaneEdits<'a> {
    pub fn new(index: &'a Index) -> Self {
        Self { index, lanes: BTreeMap::new() }
    }

    /// Points a frame to `new`, unless it has been trimmed or is no longer at `old`.
    pub fn relocate_frame(
        &mut self,
        header: &FrameHeader,
        old: FrameLocation,
        new: FrameLocation,
    ) -> Result<(), IndexError> {
        let Some((first_offset, row)) =
            self.index.find_lane_frames_row(header.stored_lane(), header.base_offset)?
        else {
            return Ok(());
        };
        let edit = self.lanes.entry(header.stored_lane()).or_default();
        let row = edit.rows.entry(first_offset).or_insert(row);
        if let Some(frame) =
            row.frames.iter_mut().find(|frame| (frame.seq, frame.location) == (header.seq, old))
        {
            frame.location = new;
            edit.resized_frames.extend((old.len != new.len).then_some((old.len, new.len)));
        }
        Ok(())
    }

    /// Removes the frames of the compacted lanes of `run` that the index still has.
    pub fn remove_compacted_frames(
        &mut self,
        shard: ShardId,
        run: &DroppedFrameRun,
    ) -> Result<(), IndexError> {
        let run_seqs = run.first_seq()..=run.last_seq();
        for (stream, partition, dropped) in run.lanes().filter(|(_, _, dropped)| dropped.is_compacted()) {
            let lane = Lane { stream, partition, origin: shard.origin };
            let (edit, mut end) = (self.lanes.entry(lane).or_default(), dropped.end_offset);
            while let Some(last_offset) = end.0.checked_sub(1)
                && let Some((first_offset, row)) =
                    self.index.find_lane_frames_row(lane, Offset(last_offset))?
                && row.frames.iter().any(|frame| run_seqs.contains(&frame.seq))
            {
                edit.removed_seqs
                    .extend(row.frames.iter().map(|frame| frame.seq).filter(|seq| run_seqs.contains(seq)));
                end = Offset(first_offset.0.saturating_sub(row.hole_len));
                edit.rows.entry(first_offset).or_insert(row);
            }
            if end < dropped.end_offset {
                let later_rows = KeyRange::with_prefix_starting_at(
                    &keys::lane_key(lane),
                    &keys::lane_offset_key(lane, dropped.end_offset),
                );
                let next_row = self
                    .index
                    .scan_rows(&later_rows, ScanDirection::Forward, 1, keys::parse_lane_and_number_key)?
                    .pop();
                if let Some(((_, first_offset), row)) = next_row
                    && let Entry::Vacant(entry) = edit.rows.entry(Offset(first_offset))
                {
                    entry.insert(row);
                }
            }
        }
        Ok(())
    }

    /// Adds the changes to `batch`, and returns the lanes whose retained bytes change.
    pub fn write(self, batch: &mut KvBatch) -> Result<Vec<Lane>, IndexError> {
        let mut resized_lanes = Vec::new();
        for (lane, mut edit) in self.lanes {
            let last_hole = edit.write_rows(lane, batch);
            if edit.resized_frames.is_empty() {
                continue;
            }
            let Some(mut state) = self.index.lane_state(lane)? else { continue };
            for (old_len, new_len) in edit.resized_frames {
                state.record_resized_frame(old_len, new_len);
            }
            if let Some(hole) =
                last_hole.filter(|hole| hole.end.0 + state.trailing_hole_len == state.end_offset.0)
            {
                state.trailing_hole_len = state.end_offset.0 - hole.start.0;
            }
            put_lane_state(lane, &state, batch);
            resized_lanes.push(lane);
        }
        Ok(resized_lanes)
    }
}

impl LaneEdit {
    /// Writes the rows without the removed frames. Returns the offsets of the removed frames that no frame follows.
    fn write_rows(&mut self, lane: Lane, batch: &mut KvBatch) -> Option<Range<Offset>> {
        let mut hole: Option<Range<Offset>> = None;
        for (&first_offset, row) in &self.rows {
            let mut parts: Vec<(Offset, LaneFramesRow)> = Vec::new();
            for (frame, entry) in frames_in_row(lane, first_offset, row).zip(&row.frames) {
                // A hole that a gap follows becomes a part of that gap.
                let adjacent_hole = hole.take().filter(|hole| hole.end == frame.previous_end);
                let previous_end = adjacent_hole.map_or(frame.previous_end, |hole| hole.start);
                let hole_len = frame.base_offset.0 - previous_end.0;
                match parts.last_mut() {
                    _ if self.removed_seqs.contains(&frame.seq) => {
                        hole = Some(previous_end..frame.next_offset());
                        self.resized_frames.push((frame.payload_bytes(), 0));
                    }
                    Some((_, part)) if hole_len == 0 => part.frames.push(*entry),
                    _ => parts
                        .push((frame.base_offset, LaneFramesRow { hole_len, frames: vec![*entry], ..*row })),
                }
            }
            if parts.first().is_none_or(|(offset, _)| *offset != first_offset) {
                batch.delete(LaneFramesRow::COLUMN_FAMILY, keys::lane_offset_key(lane, first_offset));
            }
            for (offset, part) in parts {
                batch.put(LaneFramesRow::COLUMN_FAMILY, keys::lane_offset_key(lane, offset), part.encode());
            }
        }
        hole
    }
}

fn put_lane_state(lane: Lane, state: &LaneState, batch: &mut KvBatch) {
    batch.put(LaneRow::COLUMN_FAMILY, keys::lane_key(lane), LaneRow::from_state(lane, state).encode());
}

impl Index {
    /// Returns what [`Index::put_compaction_progress`] has stored, unless removed events may have returned since.
    pub fn compaction_progress(&self, lane: Lane) -> Result<Option<Vec<u8>>, IndexError> {
        self.metadata_row(MetadataRowKind::LogCompactionProgress, &keys::lane_key(lane))
    }

    /// Records how far log compaction has processed a lane, in the caller's encoding.
    pub fn put_compaction_progress(&self, lane: Lane, progress: &[u8]) -> Result<(), IndexError> {
        self.put_metadata_row(MetadataRowKind::LogCompactionProgress, &keys::lane_key(lane), progress)
    }

    /// Makes log compaction process the whole lane again.
    pub fn clear_compaction_progress(&self, lane: Lane) -> Result<(), IndexError> {
        let mut batch = KvBatch::default();
        let key = keys::metadata_row_key(MetadataRowKind::LogCompactionProgress as u8, &keys::lane_key(lane));
        batch.delete(Family::Cursors, key);
        Ok(self.kv.write(batch)?)
    }

    /// Marks the events of `run` as compacted where this index has a hole. A run that a repair has built from another
    /// node's frames counts all of them as deleted.
    pub fn mark_compacted_lanes(&self, shard: ShardId, run: &mut DroppedFrameRun) -> Result<(), IndexError> {
        let lanes: Vec<_> = run
            .lanes()
            .map(|(stream, partition, dropped)| {
                (Lane { stream, partition, origin: shard.origin }, dropped.end_offset)
            })
            .collect();
        for (lane, end) in lanes {
            let Some(state) = self.lane_state(lane)? else { continue };
            let trailing_hole_start = Offset(state.end_offset.0.saturating_sub(state.trailing_hole_len));
            let hole_start =
                self.read_lane(lane, end, 1)?.pop().map_or(trailing_hole_start, |next| next.previous_end);
            if hole_start < end {
                let follows_frame = self.find_frame(lane, Offset(hole_start.0.saturating_sub(1)))?.is_some();
                run.mark_compacted_from(
                    (lane.stream, lane.partition),
                    if follows_frame { Offset::ZERO } else { hole_start },
                );
            }
        }
        Ok(())
    }

    /// Deletes each time index row before `end` that leads to the same frame as the next row.
    pub fn thin_time_index(&self, lane: Lane, end: Offset) -> Result<(), IndexError> {
        let mut range = KeyRange::prefix(&keys::lane_key(lane));
        // The previous row's time, and the offset of the frame that it leads to.
        let mut previous: Option<(Timestamp, Offset)> = None;
        loop {
            let mut rows = self.scan_rows::<TimeIndexRow, _>(
                &range,
                ScanDirection::Forward,
                ROWS_PER_SCAN,
                keys::parse_lane_and_number_key,
            )?;
            rows.retain(|(_, TimeIndexRow(offset))| *offset < end);
            let Some(((_, last_time), _)) = rows.last() else { return Ok(()) };
            range.start_key = [&keys::time_index_key(lane, Timestamp(*last_time))[..], &[0]].concat();
            let mut batch = KvBatch::default();
            for ((_, time), TimeIndexRow(offset)) in rows {
                let frame_offset = match previous {
                    Some((previous_time, frame_offset)) if offset <= frame_offset => {
                        batch.delete(TimeIndexRow::COLUMN_FAMILY, keys::time_index_key(lane, previous_time));
                        frame_offset
                    }
                    // A row before a gap stays, so that a reader that starts there learns of the gap.
                    _ => self
                        .read_lane(lane, offset, 1)?
                        .pop()
                        .filter(|frame| frame.previous_end <= offset)
                        .map_or(offset, |frame| frame.base_offset),
                };
                previous = Some((Timestamp(time), frame_offset));
            }
            self.kv.write(batch)?;
        }
    }

    /// Recounts a lane's retained bytes, which are too low if its frames once grew by more than had been dropped. No
    /// frame of the lane may be trimmed or replaced meanwhile.
    pub fn recount_retained_bytes(&self, lane: Lane) -> Result<(), IndexError> {
        let Some(counted) = self.lane_state(lane)? else { return Ok(()) };
        let (mut next_offset, mut retained_bytes) = (counted.start_offset, 0);
        loop {
            let mut frames = self.read_lane(lane, next_offset, ROWS_PER_SCAN)?;
            frames.retain(|frame| frame.base_offset < counted.end_offset);
            let Some(last) = frames.last() else { break };
            next_offset = last.next_offset();
            retained_bytes += frames.iter().map(|frame| u64::from(frame.payload_bytes())).sum::<u64>();
        }
        let mut cache = self.row_cache_stripes[lock_stripe_index(counted.shard)].lock();
        let dropped_bytes = counted.total_bytes.saturating_sub(retained_bytes);
        let state = self.lane_state(lane)?.filter(|state| state.dropped_bytes == counted.dropped_bytes);
        if let Some(state) = state.filter(|state| state.dropped_bytes != dropped_bytes) {
            let mut batch = KvBatch::default();
            put_lane_state(lane, &LaneState { dropped_bytes, ..state }, &mut batch);
            cache.clear();
            self.kv.write(batch)?;
            self.lane_changes().record_changed_lanes(state.shard, [lane]);
        }
        Ok(())
    }

    /// Returns the lane's open transactions, oldest first.
    pub fn open_transactions_of(&self, lane: Lane) -> Result<Vec<OpenTransaction>, IndexError> {
        Ok(read_open_transactions(&*self.kv, lane)?.open_transactions)
    }

    /// Closes an open transaction of which no transactional batch remains before the end of `checked`. Returns `false`,
    /// and changes nothing, if the lane has grown since.
    pub fn close_compacted_transaction(
        &self,
        lane: Lane,
        transaction: &OpenTransaction,
        checked: &LaneState,
    ) -> Result<bool, IndexError> {
        let _guard = self.row_cache_stripes[lock_stripe_index(checked.shard)].lock();
        let mut row = read_open_transactions(&*self.kv, lane)?;
        let Some(position) = row.open_transactions.iter().position(|open| open == transaction) else {
            return Ok(true);
        };
        if self.lane_state(lane)?.is_some_and(|state| state.end_offset != checked.end_offset) {
            return Ok(false);
        }
        // The outcome counts as unknown, in case a reader has just read one of the original batches.
        let mut batch = KvBatch::default();
        row.abort(position, (lane, checked.end_offset), true, &mut batch);
        batch.put(OpenTransactionsRow::COLUMN_FAMILY, keys::open_transactions_key(lane), row.encode());
        self.kv.write(batch)?;
        Ok(true)
    }
}
