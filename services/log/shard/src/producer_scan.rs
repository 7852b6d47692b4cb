//! Finds a producer's state in a lane as if the batches past a failover domain's cuts had never been written.
//!
//! The index does not know the cuts, and keeps only a producer's last few batches. If excluded batches have displaced
//! those that matter, the lane is read backwards.

use std::ops::Range;

use meridian_batch::ProducerSequence;
use meridian_storage::Frame;
use meridian_storage::index::{MAX_RECENT_BATCHES, ProducerState, RecentProducerBatch};
use meridian_types::{Hlc, Lane, Offset, ProducerEpoch, ProducerId, Seq};

use crate::effects::batch_in_frame;
use crate::read::{LogReader, ReadError};

/// Limits a scan, not counting excluded frames. The retry of an older batch is rejected, and never stored again.
const MAX_SCAN_BYTES: usize = 64 << 20;
const MIN_SCAN_BYTES_PER_FRAME: usize = 4096;

/// Selects the batches of a lane that count towards a producer's state.
#[derive(Clone, Debug)]
pub struct ProducerBatchFilter {
    /// The epoch of the batch to be checked. The resulting state is valid only for that epoch.
    pub epoch: ProducerEpoch,
    /// The offsets whose batches are never delivered.
    pub excluded: Vec<Range<Offset>>,
}

impl ProducerBatchFilter {
    fn excludes(&self, offset: Offset) -> bool {
        self.excluded.iter().any(|range| range.contains(&offset))
    }

    /// Removes the excluded batches from a state. An epoch that only they started is removed too.
    pub(crate) fn apply(&self, mut state: ProducerState) -> Option<ProducerState> {
        state.batches.retain(|batch| !self.excludes(batch.base_offset));
        (self.excluded.is_empty() || !state.batches.is_empty()).then_some(state)
    }

    /// Whether the index may have forgotten the producer's last valid batch, or one that is still in flight.
    pub(crate) fn needs_scan(&self, indexed: &ProducerState) -> bool {
        let batches = &indexed.batches;
        let excluded_count = batches.iter().filter(|batch| self.excludes(batch.base_offset)).count();
        if excluded_count == 0 || indexed.epoch < self.epoch {
            return false;
        }
        let is_all_excluded = excluded_count == batches.len();
        if indexed.epoch > self.epoch {
            return is_all_excluded;
        }
        // A batch that was excluded and then stored again takes up two places.
        let has_repeats = batches.windows(2).any(|pair| pair[1].first_sequence <= pair[0].first_sequence);
        batches.len() == MAX_RECENT_BATCHES && (is_all_excluded || has_repeats)
    }
}

/// Returns a producer's state in a lane, without the batches that `filter` excludes. Blocks on the disk.
///
/// # Errors
/// Fails if the index or a frame cannot be read.
pub fn read_producer_state(
    reader: &LogReader,
    lane: Lane,
    id: ProducerId,
    filter: &ProducerBatchFilter,
) -> Result<Option<ProducerState>, ReadError> {
    let lane = reader.stored_lane(lane);
    let Some(indexed) = reader.index().full_producer_state(lane, id)? else { return Ok(None) };
    if !filter.needs_scan(&indexed) {
        return Ok(filter.apply(indexed));
    }
    let mut scan = BackwardScan { filter, state: None, first_excluded: None };
    let (mut end, mut is_finished) = if indexed.epoch == filter.epoch {
        let is_finished = indexed.batches.iter().rev().any(|batch| scan.add(indexed.epoch, *batch));
        (indexed.batches[0].base_offset, is_finished)
    } else {
        // The index has ignored all batches of lower epochs since an excluded batch raised the epoch.
        (reader.lane_state(lane)?.map_or(Offset::ZERO, |state| state.end_offset), false)
    };
    let mut scanned_bytes = 0;
    while !is_finished && end > Offset::ZERO && scanned_bytes < MAX_SCAN_BYTES {
        let frame = reader.lane_frames(lane, Offset(end.0 - 1), 1)?.frames.pop();
        let Some(frame) = frame.filter(|frame| frame.header.previous_end() < end) else { break };
        // If `end` follows a hole, the read returns the frame at `end`.
        let is_already_scanned = frame.header.base_offset >= end;
        end = frame.header.previous_end();
        if !is_already_scanned {
            if !filter.excludes(frame.header.base_offset) {
                scanned_bytes += frame.payload.len().max(MIN_SCAN_BYTES_PER_FRAME);
            }
            is_finished = batch_of_producer(&frame, id).is_some_and(|(epoch, batch)| scan.add(epoch, batch));
        }
        // Log compaction may have removed later batches of the producer than those before the hole.
        if !is_finished && follows_compacted_frames(reader, &frame)? {
            end = frame.header.base_offset;
            break;
        }
    }
    if is_finished || end == Offset::ZERO || scan.state.is_some() {
        return Ok(scan.state);
    }
    // The last valid batch is deleted or too far back. Without any hint of its sequence, the producer stays fenced.
    Ok(Some(match scan.first_excluded {
        Some(batch) => ProducerState { epoch: filter.epoch, batches: vec![placeholder_before(batch)] },
        None => ProducerState { epoch: indexed.epoch, batches: Vec::new() },
    }))
}

/// Whether the hole before a frame from [`LogReader::lane_frames`] has grown since the frame was written.
fn follows_compacted_frames(reader: &LogReader, Frame { header, .. }: &Frame) -> Result<bool, ReadError> {
    Ok(header.extension.hole_len > 0
        && reader
            .frame_header(header.shard_id(), header.seq)?
            .is_none_or(|stored| stored.previous_end() > header.previous_end()))
}

/// Returns a batch that matches no retry, and after which `next` is in sequence, as it was when it was appended.
fn placeholder_before(next: RecentProducerBatch) -> RecentProducerBatch {
    RecentProducerBatch {
        first_sequence: -1,
        last_sequence: next.first_sequence - 1,
        base_offset: next.base_offset,
        seq: Seq::ZERO,
        hlc: Hlc(0),
    }
}

fn batch_of_producer(frame: &Frame, id: ProducerId) -> Option<(ProducerEpoch, RecentProducerBatch)> {
    let view = batch_in_frame(frame).filter(|view| view.producer_id() == id)?;
    let (first, header) = (ProducerSequence::new(view.base_sequence())?, frame.header);
    let batch = RecentProducerBatch {
        first_sequence: first.get(),
        last_sequence: first.plus(header.event_count.saturating_sub(1)).get(),
        base_offset: header.base_offset,
        seq: header.seq,
        hlc: header.received_hlc(),
    };
    Some((view.producer_epoch(), batch))
}

/// Builds a producer's state from its batches, newest first.
struct BackwardScan<'a> {
    filter: &'a ProducerBatchFilter,
    state: Option<ProducerState>,
    /// The oldest excluded batch seen in the filter's epoch.
    first_excluded: Option<RecentProducerBatch>,
}

impl BackwardScan<'_> {
    /// Returns whether the scan is finished.
    fn add(&mut self, epoch: ProducerEpoch, batch: RecentProducerBatch) -> bool {
        if self.filter.excludes(batch.base_offset) {
            if epoch != self.filter.epoch {
                return false;
            }
            self.first_excluded = Some(batch);
            return batch.first_sequence == 0;
        }
        let state = self.state.get_or_insert_with(|| ProducerState { epoch, batches: Vec::new() });
        if state.epoch == epoch {
            state.batches.insert(0, batch);
        }
        epoch != self.filter.epoch || batch.first_sequence == 0 || state.batches.len() == MAX_RECENT_BATCHES
    }
}
