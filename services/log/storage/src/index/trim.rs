//! Removes data from the index: trims lanes, and records the frames that compaction moved or dropped.
//!
//! Also counts the dead bytes in each file. A lane's retained frames and its end offset are never dropped.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{Lane, Offset, Seq, ShardId, Timestamp};

use super::dead_bytes::DeadBytes;
use super::keys::{self, COMPACTION_FORMAT, Family};
use super::rows::{LaneRow, LocationsRow, MAX_FRAMES_PER_ROW, OffsetsRow, Row, TimeRow};
use super::typed::{row_frames, stripe};
use super::{AppliedMark, Batch, Direction, Index, IndexError, KeyRange, LaneState, ProducerState};
use crate::checkpoint::DroppedEnd;
use crate::{DroppedRun, FRAME_HEADER_BYTES, FrameHeader, FrameKind, FrameLocation};

/// Maximum number of rows that one trim step processes.
const TRIM_BATCH_ROWS: usize = 256;
/// Frames at least this many seqs apart are updated separately, to avoid reading the rows between them.
const MAX_GROUP_SEQ_GAP: u64 = 4096;

/// The result of one trim step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrimResult {
    /// Number of events removed.
    pub events: u64,
    /// Payload bytes removed.
    pub bytes: u64,
    /// Whether another step is needed.
    pub has_more: bool,
}

/// The amount of data that a replica skipped without ever receiving it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SkipCounts {
    pub events: u64,
    pub bytes: u64,
}

/// The result of compacting one shard's frames in a volume file.
#[derive(Clone, Debug, Default)]
pub struct CompactionResult {
    /// Number of the compacted file.
    pub file: u64,
    /// Rewritten frames, with their old and new locations.
    pub moved: Vec<(FrameHeader, FrameLocation, FrameLocation)>,
    /// Dropped ranges, each with the location of the checkpoint that replaces it.
    pub dropped: Vec<(DroppedRun, FrameLocation)>,
}

impl Index {
    /// Returns the dead bytes counted so far in each volume file.
    pub fn dead_bytes_by_file(&self) -> BTreeMap<u64, DeadBytes> {
        self.dead_bytes.lock().clone()
    }

    /// Removes the dead-byte count of a deleted file.
    ///
    /// # Errors
    /// Fails if the index cannot be written.
    pub fn remove_file(&self, file: u64) -> Result<(), IndexError> {
        let mut batch = Batch::default();
        batch.delete(Family::Cursors, keys::cursor(keys::DEAD_BYTES, &file.to_be_bytes()));
        self.dead_bytes.lock().remove(&file);
        Ok(self.kv.write(batch)?)
    }

    /// Runs one step of trimming a lane up to `before_offset`, in whole frames.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub fn trim(&self, lane: Lane, before: Offset, now: Timestamp) -> Result<TrimResult, IndexError> {
        let Some(current) = self.lane(lane)? else { return Ok(TrimResult::default()) };
        if before <= current.start || current.start == current.end {
            return Ok(TrimResult::default());
        }
        self.upgrade_format(COMPACTION_FORMAT)?;
        let mut cache = self.apply_locks[stripe(current.shard)].lock();
        let Some(mut state) = self.lane(lane)? else { return Ok(TrimResult::default()) };
        let range = KeyRange::prefix(&keys::lane(lane));
        let rows = self.scan_rows::<OffsetsRow, _>(
            &range,
            Direction::Forward,
            TRIM_BATCH_ROWS,
            keys::parse_lane_scoped,
        )?;
        let mut batch = Batch::default();
        let mut trimmed = TrimResult { has_more: rows.len() == TRIM_BATCH_ROWS, ..TrimResult::default() };
        // Whether this step removes the lane's last remaining rows.
        let mut is_last = !trimmed.has_more;
        let mut dead_bytes: BTreeMap<u64, u64> = BTreeMap::new();
        for ((_, first), row) in rows {
            let first = Offset(first);
            let removed: Vec<_> =
                row_frames(lane, first, &row).take_while(|frame| frame.next_offset() <= before).collect();
            let Some(last) = removed.last() else {
                // Advance the start over any gap before this row: those offsets were dropped before this replica could
                // receive them.
                state.start = state.start.max(before.min(first));
                (trimmed.has_more, is_last) = (false, false);
                break;
            };
            for frame in &removed {
                let bytes = u64::from(frame.location.len);
                *dead_bytes.entry(frame.location.file).or_default() += bytes;
                trimmed.events += u64::from(frame.events);
                trimmed.bytes += bytes.saturating_sub(FRAME_HEADER_BYTES as u64);
            }
            state.start = last.next_offset();
            batch.delete(OffsetsRow::FAMILY, keys::offset(lane, first));
            if removed.len() < row.frames.len() {
                let rest =
                    OffsetsRow { shard_no: row.shard_no, frames: row.frames[removed.len()..].to_vec() };
                batch.put(OffsetsRow::FAMILY, keys::offset(lane, state.start), rest.encode());
                (trimmed.has_more, is_last) = (false, false);
                break;
            }
        }
        if is_last {
            state.start = state.start.max(before.min(state.end));
        }
        state.dropped_bytes = state.dropped_bytes.saturating_add(trimmed.bytes);
        self.trim_times(lane, state.start, &mut batch)?;
        self.trim_transactions(lane, (state.start, state.end), &mut batch)?;
        batch.put(LaneRow::FAMILY, keys::lane(lane), LaneRow::from_state(lane, &state).encode());
        self.add_dead_bytes(dead_bytes, now, &mut batch);
        cache.clear();
        self.kv.write(batch)?;
        self.changes().record_changed(state.shard, [lane]);
        Ok(trimmed)
    }

    pub(super) fn add_dead_bytes(&self, dead_bytes: BTreeMap<u64, u64>, now: Timestamp, batch: &mut Batch) {
        let mut files = self.dead_bytes.lock();
        for (file, bytes) in dead_bytes {
            let entry = files.entry(file).or_insert(DeadBytes { bytes: 0, since: now });
            entry.bytes += bytes;
            batch.put(Family::Cursors, keys::cursor(keys::DEAD_BYTES, &file.to_be_bytes()), entry.encode());
        }
    }

    /// Deletes the lane's time index rows before `start`, except the last. Without that row, a lookup of an early time
    /// would return a much later offset.
    fn trim_times(&self, lane: Lane, start: Offset, batch: &mut Batch) -> Result<(), IndexError> {
        let range = KeyRange::prefix(&keys::lane(lane));
        let limit = TRIM_BATCH_ROWS * MAX_FRAMES_PER_ROW;
        let times =
            self.scan_rows::<TimeRow, _>(&range, Direction::Forward, limit, keys::parse_lane_scoped)?;
        let before = times.iter().take_while(|(_, TimeRow(offset))| *offset < start).count();
        for ((_, time), _) in &times[..before.saturating_sub(1)] {
            batch.delete(TimeRow::FAMILY, keys::time(lane, Timestamp(*time)));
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
        self.upgrade_format(COMPACTION_FORMAT)?;
        let mut cache = self.apply_locks[stripe(shard)].lock();
        let mut batch = Batch::default();
        // Each entry is (first seq, last seq, change); sorted by first seq below.
        let mut changes: Vec<(Seq, Seq, FrameChange<'_>)> = Vec::new();
        changes.extend(
            result.moved.iter().map(|moved| (moved.0.seq, moved.0.last_seq(), FrameChange::Moved(moved))),
        );
        changes.extend(result.dropped.iter().map(|(run, checkpoint_location)| {
            (run.first(), run.last(), FrameChange::Dropped(*checkpoint_location))
        }));
        changes.sort_by_key(|(first, ..)| *first);
        let mut offsets: BTreeMap<(Lane, Offset), OffsetsRow> = BTreeMap::new();
        // Bytes of checkpoints in other files that the new checkpoints supersede.
        let mut dead_bytes: BTreeMap<u64, u64> = BTreeMap::new();
        for group in changes.chunk_by(|prev, next| next.0.0.saturating_sub(prev.1.0) < MAX_GROUP_SEQ_GAP) {
            let (Some(first), Some(last)) = (group.first(), group.last()) else { continue };
            let mut rows = self.load_locations(shard, first.0, last.1)?;
            let old_keys: BTreeSet<Seq> = rows.row_keys.clone();
            for (first, last, change) in group {
                match change {
                    FrameChange::Dropped(checkpoint_location) => {
                        rows.frames.retain(|seq, (existing, _)| {
                            let is_replaced = (*first..=*last).contains(seq);
                            if is_replaced && existing.file != result.file {
                                *dead_bytes.entry(existing.file).or_default() += u64::from(existing.len);
                            }
                            !is_replaced
                        });
                        rows.frames.insert(*first, (*checkpoint_location, Some(*last)));
                    }
                    FrameChange::Moved((header, from, to)) => {
                        let Some((existing, _)) =
                            rows.frames.get_mut(first).filter(|(existing, _)| existing == from)
                        else {
                            continue;
                        };
                        *existing = *to;
                        if header.kind == FrameKind::Events {
                            self.relocate_event(header, *from, *to, &mut offsets)?;
                        }
                    }
                }
            }
            for seq in old_keys {
                batch.delete(LocationsRow::FAMILY, keys::location(shard, seq));
            }
            rows.put(shard, &mut batch);
        }
        for ((lane, first), row) in offsets {
            batch.put(OffsetsRow::FAMILY, keys::offset(lane, first), row.encode());
        }
        self.add_dead_bytes(dead_bytes, now, &mut batch);
        cache.clear();
        Ok(self.kv.write(batch)?)
    }

    fn relocate_event(
        &self,
        header: &FrameHeader,
        from: FrameLocation,
        to: FrameLocation,
        offsets: &mut BTreeMap<(Lane, Offset), OffsetsRow>,
    ) -> Result<(), IndexError> {
        let lane = header.lane();
        // A missing row means that the frame was trimmed in the meantime.
        let Some((first, row)) = self.offsets_row(lane, header.base_offset)? else { return Ok(()) };
        let row = offsets.entry((lane, first)).or_insert(row);
        if let Some(frame) =
            row.frames.iter_mut().find(|frame| frame.seq == header.seq && frame.location == from)
        {
            frame.location = to;
        }
        Ok(())
    }

    /// Advances a shard's log past frames that the replica it copies from has dropped, and returns how much data was
    /// missed.
    ///
    /// # Errors
    /// Fails if `run` does not start directly after the applied mark, or if the index cannot be read or written.
    pub fn skip(
        &self,
        shard: ShardId,
        run: &DroppedRun,
        location: FrameLocation,
    ) -> Result<SkipCounts, IndexError> {
        self.upgrade_format(COMPACTION_FORMAT)?;
        let mut cache = self.apply_locks[stripe(shard)].lock();
        let expected = self.applied(shard)?.map_or(Seq::ZERO, |mark| mark.seq).next();
        if run.first() != expected {
            return Err(IndexError::OutOfOrder { shard, expected, got: run.first() });
        }
        let (mut batch, mut skipped) = (Batch::default(), SkipCounts::default());
        let row = LocationsRow { locations: vec![location], checkpoint_end: Some(run.last()) };
        batch.put(LocationsRow::FAMILY, keys::location(shard, run.first()), row.encode());
        for (stream, partition, dropped) in run.lanes() {
            let lane = Lane { stream, partition, origin: shard.origin };
            let initial = LaneState {
                shard,
                tenant: dropped.tenant,
                start: Offset::ZERO,
                end: Offset::ZERO,
                last_hlc: dropped.last_hlc,
                last_timestamp: dropped.last_timestamp,
                max_timestamp: Timestamp(0),
                bytes: 0,
                events: 0,
                dropped_bytes: 0,
            };
            let mut state = self.lane(lane)?.unwrap_or(initial);
            if dropped.end <= state.end {
                continue;
            }
            self.mark_open_as_unknown(lane, state.end, &mut batch)?;
            let events = dropped.end.0 - state.end.0;
            // The source's byte count includes events that this replica already has, so prorate it.
            let scaled_bytes = u128::from(dropped.bytes) * u128::from(events.min(dropped.events));
            let bytes = u64::try_from(scaled_bytes / u128::from(dropped.events.max(1))).unwrap_or(u64::MAX);
            if dropped.last_timestamp > state.max_timestamp {
                // Index the dropped events' highest timestamp, so that time lookups still find later events with
                // earlier timestamps.
                let key = keys::time(lane, dropped.last_timestamp);
                batch.put(TimeRow::FAMILY, key, TimeRow(dropped.end).encode());
                state.max_timestamp = dropped.last_timestamp;
            }
            state.start = dropped.start.clamp(state.start, dropped.end);
            state.end = dropped.end;
            state.last_hlc = state.last_hlc.max(dropped.last_hlc);
            state.events = state.events.saturating_add(events);
            self.changes().record_skipped(lane, state.bytes..state.bytes.saturating_add(bytes));
            state.bytes = state.bytes.saturating_add(bytes);
            state.dropped_bytes = state.dropped_bytes.saturating_add(bytes);
            skipped.events += events;
            skipped.bytes += bytes;
            batch.put(LaneRow::FAMILY, keys::lane(lane), LaneRow::from_state(lane, &state).encode());
        }
        for (stream, partition, id, dropped) in run.producers() {
            let lane = Lane { stream, partition, origin: shard.origin };
            let mut state = self.producer(lane, id)?.unwrap_or(ProducerState::new(dropped.epoch));
            dropped.batches.iter().for_each(|batch| state.add(dropped.epoch, *batch));
            batch.put(ProducerState::FAMILY, keys::producer(lane, id), state.encode());
        }
        let DroppedEnd { seq, log_epoch, hlc, chain } = run.end();
        let mark = AppliedMark { seq, log_epoch, hlc, chain };
        batch.put(AppliedMark::FAMILY, keys::shard(shard), mark.encode());
        cache.clear();
        self.kv.write(batch)?;
        let lanes =
            run.lanes().map(|(stream, partition, _)| Lane { stream, partition, origin: shard.origin });
        self.changes().record_changed(shard, lanes);
        Ok(skipped)
    }

    /// Loads every location row that covers a frame in `first_seq..=last_seq`.
    fn load_locations(&self, shard: ShardId, first: Seq, last: Seq) -> Result<FrameLocations, IndexError> {
        let mut locations = FrameLocations::default();
        let mut next = self.locations_row(shard, first)?.map_or(first, |(key, _)| key);
        while next <= last {
            let range = KeyRange::prefix_from(&keys::shard(shard), &keys::location(shard, next));
            let rows = self.scan_rows::<LocationsRow, _>(
                &range,
                Direction::Forward,
                TRIM_BATCH_ROWS,
                keys::parse_location,
            )?;
            if rows.is_empty() {
                break;
            }
            for ((_, key), row) in rows {
                if key > last {
                    return Ok(locations);
                }
                next = row.last(key).next();
                locations.row_keys.insert(key);
                locations.frames.extend(
                    (key.0..)
                        .map(Seq)
                        .zip(row.locations)
                        .map(|(seq, location)| (seq, (location, row.checkpoint_end))),
                );
            }
        }
        Ok(locations)
    }
}

enum FrameChange<'a> {
    Moved(&'a (FrameHeader, FrameLocation, FrameLocation)),
    Dropped(FrameLocation),
}

/// Rows of the `places` family, expanded to one entry per frame.
#[derive(Default)]
struct FrameLocations {
    row_keys: BTreeSet<Seq>,
    /// Location of each frame and, for a checkpoint, the last seq that it covers.
    frames: BTreeMap<Seq, (FrameLocation, Option<Seq>)>,
}

impl FrameLocations {
    fn put(self, shard: ShardId, batch: &mut Batch) {
        let mut run: Vec<FrameLocation> = Vec::new();
        let mut first = Seq::ZERO;
        let mut flush_run = |first: Seq, run: &mut Vec<FrameLocation>| {
            if !run.is_empty() {
                batch.put(
                    LocationsRow::FAMILY,
                    keys::location(shard, first),
                    LocationsRow::new(run).encode(),
                );
                run.clear();
            }
        };
        let mut checkpoints = Vec::new();
        for (seq, (location, checkpoint_end)) in self.frames {
            if checkpoint_end.is_some()
                || run.len() == MAX_FRAMES_PER_ROW
                || seq.0 != first.0 + run.len() as u64
            {
                flush_run(first, &mut run);
                first = seq;
            }
            match checkpoint_end {
                Some(_) => {
                    checkpoints.push((seq, LocationsRow { locations: vec![location], checkpoint_end }))
                }
                None => run.push(location),
            }
        }
        flush_run(first, &mut run);
        for (seq, row) in checkpoints {
            batch.put(LocationsRow::FAMILY, keys::location(shard, seq), row.encode());
        }
    }
}
