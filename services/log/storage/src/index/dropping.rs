//! Removes data from the index: trims lanes, and records the frames that compaction moved or dropped.
//!
//! Also counts the dead bytes in each file. A lane's retained frames and its end offset are never dropped.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{Lane, Offset, Seq, ShardId, Timestamp};

use super::dead_files::DeadBytes;
use super::keys::{self, DROPPING_FORMAT, Family};
use super::rows::{LaneRow, OffsetsRow, PlacesRow, ROW_FRAMES, Row, TimeRow};
use super::typed::{located, stripe};
use super::{AppliedMark, Batch, Direction, Index, IndexError, KeyRange, LaneState, ProducerState};
use crate::checkpoint::DroppedEnd;
use crate::{Dropped, FRAME_HEADER_BYTES, FrameHeader, FrameKind, Place};

/// Maximum number of rows that one trim step processes.
const TRIMMED_AT_ONCE: usize = 256;
/// Frames at least this many seqs apart are updated separately, to avoid reading the rows between them.
const APART: u64 = 4096;

/// The result of one trim step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Trimmed {
    /// Number of events removed.
    pub events: u64,
    /// Payload bytes removed.
    pub bytes: u64,
    /// Whether another step is needed.
    pub more: bool,
}

/// The amount of data that a replica skipped without ever receiving it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Skipped {
    pub events: u64,
    pub bytes: u64,
}

/// The result of compacting one shard's frames in a volume file.
#[derive(Clone, Debug, Default)]
pub struct Settled {
    /// Number of the compacted file.
    pub file: u64,
    /// Rewritten frames, with their old and new locations.
    pub moved: Vec<(FrameHeader, Place, Place)>,
    /// Dropped ranges, each with the location of the checkpoint that replaces it.
    pub dropped: Vec<(Dropped, Place)>,
}

impl Index {
    /// Returns the dead bytes counted so far in each volume file.
    pub fn dead_files(&self) -> BTreeMap<u64, DeadBytes> {
        self.dead.lock().clone()
    }

    /// Removes the dead-byte count of a deleted file.
    ///
    /// # Errors
    /// Fails if the index cannot be written.
    pub fn forget_file(&self, file: u64) -> Result<(), IndexError> {
        let mut batch = Batch::default();
        batch.delete(Family::Cursors, keys::cursor(keys::DEAD_FILES, &file.to_be_bytes()));
        self.dead.lock().remove(&file);
        Ok(self.kv.write(batch)?)
    }

    /// Runs one step of trimming a lane up to `before`, in whole frames.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub fn trim(&self, lane: Lane, before: Offset, now: Timestamp) -> Result<Trimmed, IndexError> {
        let Some(known) = self.lane(lane)? else { return Ok(Trimmed::default()) };
        if before <= known.start || known.start == known.end {
            return Ok(Trimmed::default());
        }
        self.stamp_at_least(DROPPING_FORMAT)?;
        let mut cache = self.applying[stripe(known.shard)].lock();
        let Some(mut state) = self.lane(lane)? else { return Ok(Trimmed::default()) };
        let range = KeyRange::prefix(&keys::lane(lane));
        let rows =
            self.rows::<OffsetsRow, _>(&range, Direction::Forward, TRIMMED_AT_ONCE, keys::parse_under_lane)?;
        let mut batch = Batch::default();
        let mut trimmed = Trimmed { more: rows.len() == TRIMMED_AT_ONCE, ..Trimmed::default() };
        // True if these are the lane's last rows.
        let mut is_last = !trimmed.more;
        let mut dead: BTreeMap<u64, u64> = BTreeMap::new();
        for ((_, first), row) in rows {
            let first = Offset(first);
            let gone: Vec<_> =
                located(lane, first, &row).take_while(|frame| frame.next_offset() <= before).collect();
            let Some(last) = gone.last() else {
                // The offsets in between were already dropped at this replica's source.
                state.start = state.start.max(before.min(first));
                (trimmed.more, is_last) = (false, false);
                break;
            };
            for frame in &gone {
                let bytes = u64::from(frame.place.len);
                *dead.entry(frame.place.file).or_default() += bytes;
                trimmed.events += u64::from(frame.events);
                trimmed.bytes += bytes.saturating_sub(FRAME_HEADER_BYTES as u64);
            }
            state.start = last.next_offset();
            batch.delete(OffsetsRow::FAMILY, keys::offset(lane, first));
            if gone.len() < row.frames.len() {
                let rest = OffsetsRow { no: row.no, frames: row.frames[gone.len()..].to_vec() };
                batch.put(OffsetsRow::FAMILY, keys::offset(lane, state.start), rest.encode());
                (trimmed.more, is_last) = (false, false);
                break;
            }
        }
        if is_last {
            state.start = state.start.max(before.min(state.end));
        }
        state.dropped_bytes = state.dropped_bytes.saturating_add(trimmed.bytes);
        self.trim_times(lane, state.start, &mut batch)?;
        self.trim_transactions(lane, (state.start, state.end), &mut batch)?;
        batch.put(LaneRow::FAMILY, keys::lane(lane), LaneRow::of(lane, &state).encode());
        self.count_dead(dead, now, &mut batch);
        cache.forget();
        self.kv.write(batch)?;
        self.changes().note(state.shard, [lane]);
        Ok(trimmed)
    }

    pub(super) fn count_dead(&self, dead: BTreeMap<u64, u64>, now: Timestamp, batch: &mut Batch) {
        let mut files = self.dead.lock();
        for (file, bytes) in dead {
            let known = files.entry(file).or_insert(DeadBytes { bytes: 0, since: now });
            known.bytes += bytes;
            batch.put(Family::Cursors, keys::cursor(keys::DEAD_FILES, &file.to_be_bytes()), known.encode());
        }
    }

    /// Trims the lane's time rows. The last row before `start` stays; otherwise a lookup of a time reached there would
    /// return a much later offset.
    fn trim_times(&self, lane: Lane, start: Offset, batch: &mut Batch) -> Result<(), IndexError> {
        let range = KeyRange::prefix(&keys::lane(lane));
        let most = TRIMMED_AT_ONCE * ROW_FRAMES;
        let times = self.rows::<TimeRow, _>(&range, Direction::Forward, most, keys::parse_under_lane)?;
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
    pub fn settle(&self, shard: ShardId, settled: &Settled, now: Timestamp) -> Result<(), IndexError> {
        self.stamp_at_least(DROPPING_FORMAT)?;
        let mut cache = self.applying[stripe(shard)].lock();
        let mut batch = Batch::default();
        // Each entry is (first seq, last seq, change); sorted by first seq below.
        let mut changes: Vec<(Seq, Seq, Change<'_>)> = Vec::new();
        changes.extend(settled.moved.iter().map(|of| (of.0.seq, of.0.last_seq(), Change::Moved(of))));
        changes.extend(
            settled.dropped.iter().map(|(run, place)| (run.first(), run.last(), Change::Dropped(*place))),
        );
        changes.sort_by_key(|(first, ..)| *first);
        let mut offsets: BTreeMap<(Lane, Offset), OffsetsRow> = BTreeMap::new();
        // Bytes of checkpoints in other files that the new checkpoints supersede.
        let mut dead: BTreeMap<u64, u64> = BTreeMap::new();
        for group in changes.chunk_by(|one, next| next.0.0.saturating_sub(one.1.0) < APART) {
            let (Some(first), Some(last)) = (group.first(), group.last()) else { continue };
            let mut rows = self.places_within(shard, first.0, last.1)?;
            let old: BTreeSet<Seq> = rows.row_keys.clone();
            for (first, last, change) in group {
                match change {
                    Change::Dropped(place) => {
                        rows.frames.retain(|seq, (known, _)| {
                            let is_replaced = (*first..=*last).contains(seq);
                            if is_replaced && known.file != settled.file {
                                *dead.entry(known.file).or_default() += u64::from(known.len);
                            }
                            !is_replaced
                        });
                        rows.frames.insert(*first, (*place, Some(*last)));
                    }
                    Change::Moved((header, from, to)) => {
                        let Some((known, _)) = rows.frames.get_mut(first).filter(|(known, _)| known == from)
                        else {
                            continue;
                        };
                        *known = *to;
                        if header.kind == FrameKind::Events {
                            self.relocate_event(header, *from, *to, &mut offsets)?;
                        }
                    }
                }
            }
            for seq in old {
                batch.delete(PlacesRow::FAMILY, keys::place(shard, seq));
            }
            rows.put(shard, &mut batch);
        }
        for ((lane, first), row) in offsets {
            batch.put(OffsetsRow::FAMILY, keys::offset(lane, first), row.encode());
        }
        self.count_dead(dead, now, &mut batch);
        cache.forget();
        Ok(self.kv.write(batch)?)
    }

    fn relocate_event(
        &self,
        header: &FrameHeader,
        from: Place,
        to: Place,
        offsets: &mut BTreeMap<(Lane, Offset), OffsetsRow>,
    ) -> Result<(), IndexError> {
        let lane = header.lane();
        // A missing row means that the frame was trimmed in the meantime.
        let Some((first, row)) = self.offsets_row(lane, header.base_offset)? else { return Ok(()) };
        let row = offsets.entry((lane, first)).or_insert(row);
        if let Some(frame) =
            row.frames.iter_mut().find(|frame| frame.seq == header.seq && frame.place == from)
        {
            frame.place = to;
        }
        Ok(())
    }

    /// Advances a log past frames that its source has dropped, and returns how much this replica missed.
    ///
    /// # Errors
    /// Fails if `run` does not start directly after the applied mark, or if the index cannot be read or written.
    pub fn skip(&self, shard: ShardId, run: &Dropped, place: Place) -> Result<Skipped, IndexError> {
        self.stamp_at_least(DROPPING_FORMAT)?;
        let mut cache = self.applying[stripe(shard)].lock();
        let expected = self.applied(shard)?.map_or(Seq::ZERO, |mark| mark.seq).next();
        if run.first() != expected {
            return Err(IndexError::NotNext { shard, expected, got: run.first() });
        }
        let (mut batch, mut skipped) = (Batch::default(), Skipped::default());
        let row = PlacesRow { places: vec![place], through: Some(run.last()) };
        batch.put(PlacesRow::FAMILY, keys::place(shard, run.first()), row.encode());
        for (stream, partition, dropped) in run.lanes() {
            let lane = Lane { stream, partition, origin: shard.origin };
            let new = LaneState {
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
            let mut state = self.lane(lane)?.unwrap_or(new);
            if dropped.end <= state.end {
                continue;
            }
            self.lose_markers(lane, state.end, &mut batch)?;
            let events = dropped.end.0 - state.end.0;
            // The source's byte count includes events that this replica already has, so prorate it.
            let part = u128::from(dropped.bytes) * u128::from(events.min(dropped.events));
            let bytes = u64::try_from(part / u128::from(dropped.events.max(1))).unwrap_or(u64::MAX);
            if dropped.last_timestamp > state.max_timestamp {
                // Later events may have earlier timestamps, so lookups for them must start here.
                let key = keys::time(lane, dropped.last_timestamp);
                batch.put(TimeRow::FAMILY, key, TimeRow(dropped.end).encode());
                state.max_timestamp = dropped.last_timestamp;
            }
            state.start = dropped.start.clamp(state.start, dropped.end);
            state.end = dropped.end;
            state.last_hlc = state.last_hlc.max(dropped.last_hlc);
            state.events = state.events.saturating_add(events);
            self.changes().note_skipped(lane, state.bytes..state.bytes.saturating_add(bytes));
            state.bytes = state.bytes.saturating_add(bytes);
            state.dropped_bytes = state.dropped_bytes.saturating_add(bytes);
            skipped.events += events;
            skipped.bytes += bytes;
            batch.put(LaneRow::FAMILY, keys::lane(lane), LaneRow::of(lane, &state).encode());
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
        cache.forget();
        self.kv.write(batch)?;
        let lanes =
            run.lanes().map(|(stream, partition, _)| Lane { stream, partition, origin: shard.origin });
        self.changes().note(shard, lanes);
        Ok(skipped)
    }

    /// Loads every location row that covers a frame in `first..=last`.
    fn places_within(&self, shard: ShardId, first: Seq, last: Seq) -> Result<Places, IndexError> {
        let mut places = Places::default();
        let mut next = self.places_row(shard, first)?.map_or(first, |(key, _)| key);
        while next <= last {
            let range = KeyRange::prefix_from(&keys::shard(shard), &keys::place(shard, next));
            let rows =
                self.rows::<PlacesRow, _>(&range, Direction::Forward, TRIMMED_AT_ONCE, keys::parse_place)?;
            if rows.is_empty() {
                break;
            }
            for ((_, key), row) in rows {
                if key > last {
                    return Ok(places);
                }
                next = row.last(key).next();
                places.row_keys.insert(key);
                places.frames.extend(
                    (key.0..).map(Seq).zip(row.places).map(|(seq, place)| (seq, (place, row.through))),
                );
            }
        }
        Ok(places)
    }
}

enum Change<'a> {
    Moved(&'a (FrameHeader, Place, Place)),
    Dropped(Place),
}

/// Rows of the `places` family, expanded to one entry per frame.
#[derive(Default)]
struct Places {
    row_keys: BTreeSet<Seq>,
    /// Location of each frame and, for a checkpoint, the last seq that it covers.
    frames: BTreeMap<Seq, (Place, Option<Seq>)>,
}

impl Places {
    fn put(self, shard: ShardId, batch: &mut Batch) {
        let mut run: Vec<Place> = Vec::new();
        let mut first = Seq::ZERO;
        let mut end = |first: Seq, run: &mut Vec<Place>| {
            if !run.is_empty() {
                batch.put(PlacesRow::FAMILY, keys::place(shard, first), PlacesRow::of(run).encode());
                run.clear();
            }
        };
        let mut alone = Vec::new();
        for (seq, (place, through)) in self.frames {
            if through.is_some() || run.len() == ROW_FRAMES || seq.0 != first.0 + run.len() as u64 {
                end(first, &mut run);
                first = seq;
            }
            match through {
                Some(_) => alone.push((seq, PlacesRow { places: vec![place], through })),
                None => run.push(place),
            }
        }
        end(first, &mut run);
        for (seq, row) in alone {
            batch.put(PlacesRow::FAMILY, keys::place(shard, seq), row.encode());
        }
    }
}
