//! Removes superseded events from this node's copies of lanes. The caller decides which events survive.
//!
//! A frame with survivors is replaced by a compacted frame, and any other by a checkpoint. Each replacement is written
//! to the volume before the index uses it, so neither a crash nor an index rebuild brings a removed event back.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use meridian_batch::{BatchError, BatchView, retain_records};
use meridian_storage::compaction::{CompactionError, FileCompactionPlan};
use meridian_storage::index::{IndexError, IndexedFrame, OpenTransaction};
use meridian_storage::{BackgroundStep, Frame, WriterHandle};
use meridian_types::{Clock, Lane, Offset, Seq, ShardId};
use roaring::RoaringTreemap;

use crate::{LogReader, ReadError, ShardHost};

/// Limits on the frames of one step, during which retention and repairs wait.
const MAX_FRAMES_PER_STEP: usize = 4096;
const MAX_READ_BYTES_PER_STEP: usize = 8 << 20;
/// The number of frames that a step looks up in each lane, however many lanes the shard has.
const MIN_FRAMES_PER_LANE_LOOKUP: usize = 16;
/// Limits the time for which a publish may have to wait for a write.
const MAX_BYTES_PER_WRITE: usize = 128 << 10;

/// The events that remain of a lane.
#[derive(Clone, Debug)]
pub struct LaneCompaction {
    pub lane: Lane,
    /// Only frames that end at or before this offset are compacted.
    pub before: Offset,
    /// The offsets of the events and markers to keep. The events must be committed.
    pub survivors: RoaringTreemap,
    /// A frame that overlaps one of these ranges stays as it is.
    pub untouched: Vec<Range<Offset>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogCompactionReport {
    /// The payload bytes by which the lanes have shrunk.
    pub removed_bytes: u64,
}

/// The reason why a log compaction stopped. Its finished steps remain, and it can be repeated.
#[derive(Debug, thiserror::Error)]
pub enum LogCompactionError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Index(#[from] IndexError),
    #[error(transparent)]
    Volume(#[from] CompactionError),
    #[error("cannot compact the batch at offset {1} of lane {0}: {2}; trim the stream past that offset")]
    InvalidBatch(Lane, Offset, BatchError),
    #[error("the batch at offset {1} of lane {0} is too large to compact; trim the stream past that offset")]
    BatchTooLarge(Lane, Offset),
    #[error("cannot write the compacted frames of shard {0}: free some disk space")]
    NoSpace(ShardId),
    #[error("the node is stopping")]
    NodeStopping,
}

impl ShardHost {
    /// Durably removes all but the surviving events from the frames that this node has applied. Each lane keeps its last
    /// frame before the limit, even without events. The future can be dropped at any time.
    ///
    /// # Errors
    /// [`LogCompactionError`].
    pub async fn compact_lanes(
        &self,
        lanes: Vec<LaneCompaction>,
    ) -> Result<LogCompactionReport, LogCompactionError> {
        // Recovery would replay a frame that is not durable in the index, as well as its replacement.
        self.flush_index().await;
        let (reader, mut report) = (self.reader().stored(), LogCompactionReport::default());
        let mut lanes_by_shard: BTreeMap<ShardId, Vec<LanePass>> = BTreeMap::new();
        for mut compaction in lanes {
            compaction.lane = self.reader().stored_lane(compaction.lane);
            if let Some(state) = reader.lane_state(compaction.lane)? {
                lanes_by_shard.entry(state.shard).or_default().push(LanePass::new(compaction));
            }
        }
        let mut passes = BTreeMap::new();
        for (shard, lanes) in lanes_by_shard {
            let pass = ShardPass {
                reader: reader.clone(),
                writer: self.shared.writer.clone(),
                clock: self.shared.clock.clone(),
                shard,
                durable_seq: reader.index().last_durable_frame(shard).map_or(Seq::ZERO, |last| last.seq),
                lanes,
                last_file_number: 0,
                removed_bytes: 0,
            };
            passes.insert((pass.last_file_number, shard), pass);
        }
        // The shards advance through the volume together. Otherwise the cleaner would find partly dead files, and copy
        // frames that are about to be replaced.
        while let Some((_, mut pass)) = passes.pop_first() {
            // A repair can wait for the cleaner to free space, so its lock comes first.
            let _repair_guard = reader.quarantine().repair_write_lock.lock().await;
            let cleaner_guard = self.cleaner_lock.clone().lock_owned().await;
            let step = tokio::task::spawn_blocking(move || {
                let _guard = cleaner_guard;
                pass.step().map(|()| pass)
            });
            let pass = step.await.map_err(|_| LogCompactionError::NodeStopping)??;
            if pass.lanes.is_empty() {
                report.removed_bytes += pass.removed_bytes;
            } else {
                passes.insert((pass.last_file_number, pass.shard), pass);
            }
        }
        self.flush_index().await;
        Ok(report)
    }
}

/// The compaction of one lane, and how far it has come.
struct LanePass {
    /// The untouched ranges are sorted and disjoint.
    compaction: LaneCompaction,
    next_offset: Offset,
}

impl LanePass {
    fn new(mut compaction: LaneCompaction) -> Self {
        compaction.untouched.retain(|range| !range.is_empty());
        compaction.untouched.sort_by_key(|range| range.start);
        compaction.untouched.dedup_by(|next, previous| {
            let overlaps = next.start <= previous.end;
            if overlaps {
                previous.end = previous.end.max(next.end);
            }
            overlaps
        });
        Self { compaction, next_offset: Offset::ZERO }
    }

    fn is_untouched(&self, frame: &IndexedFrame) -> bool {
        let ranges = &self.compaction.untouched;
        let next = ranges.get(ranges.partition_point(|range| range.end <= frame.base_offset));
        next.is_some_and(|range| range.start < frame.next_offset())
    }

    fn survivor_count(&self, frame: &IndexedFrame) -> usize {
        self.compaction.survivors.range_cardinality(frame.base_offset.0..frame.next_offset().0) as usize
    }

    /// Returns the replacement of a frame, or `None` if it needs none.
    fn compact_frame(
        &self,
        frame: &Frame,
        survivor_count: usize,
    ) -> Result<Option<Frame>, LogCompactionError> {
        let (lane, offset) = (self.compaction.lane, frame.header.base_offset);
        let invalid_batch = |error| LogCompactionError::InvalidBatch(lane, offset, error);
        let view = BatchView::new(&frame.payload).map_err(invalid_batch)?;
        // A surviving batch loses its transactional flag, so that it no longer needs its marker.
        let is_whole =
            usize::try_from(view.records_count()) == Ok(survivor_count) && !view.is_transactional();
        if is_whole || view.is_control() {
            return Ok(None);
        }
        let batch = retain_records(&frame.payload, |offset| self.compaction.survivors.contains(offset.0))
            .map_err(invalid_batch)?;
        if !view.is_transactional()
            && BatchView::new(&batch).map_err(invalid_batch)?.records_count() == view.records_count()
        {
            return Ok(None);
        }
        frame.compacted(batch).map(Some).ok_or(LogCompactionError::BatchTooLarge(lane, offset))
    }
}

struct PendingFrame {
    lane_index: usize,
    row: IndexedFrame,
    /// Whether the lane has no later frame to compact.
    is_last: bool,
}

/// Compacts the lanes of one shard together and in log order, so that adjacent frames share a checkpoint.
struct ShardPass {
    reader: LogReader,
    writer: WriterHandle,
    clock: Arc<dyn Clock>,
    shard: ShardId,
    durable_seq: Seq,
    /// The unfinished lanes.
    lanes: Vec<LanePass>,
    /// The volume file of the last frame that was examined.
    last_file_number: u64,
    removed_bytes: u64,
}

impl ShardPass {
    /// Compacts the next frames, or else finishes the lanes. Blocks.
    fn step(&mut self) -> Result<(), LogCompactionError> {
        let pending_frames = self.next_frames()?;
        if pending_frames.is_empty() {
            return std::mem::take(&mut self.lanes)
                .iter()
                .try_for_each(|lane| self.finish_lane(&lane.compaction));
        }
        let (shard, reader, volume) = (self.shard, &self.reader, self.reader.volume());
        let (mut compacted, mut removed, mut read_bytes) = (Vec::new(), Vec::new(), 0);
        let (mut step_start, mut step_bytes) = (Instant::now(), 0);
        for PendingFrame { lane_index, row, is_last } in pending_frames {
            if read_bytes >= MAX_READ_BYTES_PER_STEP {
                break;
            }
            if step_bytes >= MAX_BYTES_PER_WRITE as u64 {
                volume.scheduler().sleep_after(BackgroundStep::MustKeepUp(step_bytes), step_start);
                (step_start, step_bytes) = (Instant::now(), 0);
            }
            let lane = &mut self.lanes[lane_index];
            lane.next_offset = row.next_offset();
            self.last_file_number = row.location.file_number;
            if lane.is_untouched(&row) {
                continue;
            }
            let survivor_count = lane.survivor_count(&row);
            if survivor_count == 0 && !is_last {
                let header = volume.read_expected_header(row.location, shard, row.seq);
                let header = reader.quarantine_on_error(shard, row.seq, header).map_err(ReadError::from)?;
                self.removed_bytes += u64::from(header.payload_len);
                removed.push(header);
                continue;
            }
            let frame = volume.read_expected_frame(row.location, shard, row.seq);
            let frame = reader.quarantine_on_error(shard, row.seq, frame).map_err(ReadError::from)?;
            read_bytes += frame.encoded_len();
            step_bytes += frame.encoded_len() as u64;
            if let Some(replacement) = lane.compact_frame(&frame, survivor_count)? {
                self.removed_bytes +=
                    u64::from(frame.header.payload_len.saturating_sub(replacement.header.payload_len));
                compacted.push((replacement, row.location));
            }
        }
        let last_changed_seq =
            compacted.last().map(|(frame, _)| frame.header.seq).max(removed.last().map(|header| header.seq));
        if let (Some(tail), Some(seq)) = (reader.tail(shard), last_changed_seq) {
            tail.evict_through(seq);
        }
        let mut plan =
            FileCompactionPlan::for_log_compaction(shard, compacted, &removed, reader.index(), volume)?;
        while let Some(step) = plan.next_step(volume, MAX_BYTES_PER_WRITE)? {
            let start = Instant::now();
            // The volume writer ends the process if the disk has failed.
            let Ok(Some(locations)) = self.writer.write_priority_entries(&step.entries, false) else {
                return Err(LogCompactionError::NoSpace(shard));
            };
            reader.index().apply_compaction(shard, &step.into_result(&locations), self.clock.now())?;
            volume.scheduler().sleep_after(BackgroundStep::MustKeepUp(MAX_BYTES_PER_WRITE as u64), start);
        }
        Ok(())
    }

    /// Returns the next frames of all lanes, in log order.
    fn next_frames(&self) -> Result<Vec<PendingFrame>, IndexError> {
        let limit = (MAX_FRAMES_PER_STEP / self.lanes.len()).max(MIN_FRAMES_PER_LANE_LOOKUP);
        let (mut frames, mut end_seq) = (Vec::new(), Seq(u64::MAX));
        for (lane_index, LanePass { compaction, next_offset }) in self.lanes.iter().enumerate() {
            let mut rows = self.reader.index().read_lane(compaction.lane, *next_offset, limit)?;
            rows.retain(|row| row.next_offset() <= compaction.before && row.seq <= self.durable_seq);
            let Some(last_seq) = rows.last().map(|row| row.seq) else { continue };
            // If the lane may have more frames, the next step starts with the last one that was looked up.
            if rows.len() == limit {
                end_seq = end_seq.min(last_seq);
            }
            frames.extend(rows.into_iter().map(|row| PendingFrame {
                lane_index,
                row,
                is_last: row.seq == last_seq,
            }));
        }
        frames.retain(|frame| frame.row.seq < end_seq);
        frames.sort_by_key(|frame| frame.row.seq);
        Ok(frames)
    }

    fn finish_lane(
        &self,
        &LaneCompaction { lane, before, .. }: &LaneCompaction,
    ) -> Result<(), LogCompactionError> {
        let index = self.reader.index();
        index.thin_time_index(lane, before)?;
        index.recount_retained_bytes(lane)?;
        for transaction in index.open_transactions_of(lane)?.iter().filter(|open| open.first_offset < before)
        {
            self.close_if_compacted(lane, transaction)?;
        }
        Ok(())
    }

    /// Closes a transaction that has no transactional batches left, as an index rebuild would. Its marker may never
    /// arrive, if this node's disk was rolled back and the other replicas have purged it.
    fn close_if_compacted(
        &self,
        lane: Lane,
        transaction: &OpenTransaction,
    ) -> Result<(), LogCompactionError> {
        let belongs_to_transaction = |frame: &Frame| {
            BatchView::new(&frame.payload).is_ok_and(|view| {
                view.is_transactional() && !view.is_control() && view.producer_id() == transaction.producer
            })
        };
        let mut next_offset = transaction.first_offset;
        while let Some(state) = self.reader.lane_state(lane)? {
            let frames = self.reader.lane_frames(lane, next_offset, MAX_READ_BYTES_PER_STEP)?.frames;
            match frames.last() {
                Some(_) if frames.iter().any(belongs_to_transaction) => break,
                Some(last) => next_offset = last.header.next_offset(),
                None if self.reader.index().close_compacted_transaction(lane, transaction, &state)? => break,
                None => {}
            }
        }
        Ok(())
    }
}
