//! Queries a replica whose log may have diverged from another copy (docs/internals/mirroring.md#diverged-mirrors).
//! All functions block, and fail if the index or a frame header cannot be read.

use meridian_batch::BatchView;
use meridian_storage::index::TransactionStatus;
use meridian_storage::{Frame, FrameKind};
use meridian_types::{Seq, ShardId};

use crate::retention_holds::first_offset_after_seq;
use crate::{LogReader, ReadError};

/// Returns the status that the applied markers give to a frame's events. A marker itself counts as aborted.
pub fn marked_status(reader: &LogReader, frame: &Frame) -> Result<TransactionStatus, ReadError> {
    let header = &frame.header;
    let batch = BatchView::new(&frame.payload).ok().filter(|_| header.kind == FrameKind::Events);
    let producer = match batch {
        Some(batch) if batch.is_control() => return Ok(TransactionStatus::Aborted),
        Some(batch) if batch.is_transactional() => batch.producer_id(),
        _ => return Ok(TransactionStatus::Committed),
    };
    let (lane, end) = (header.lane(), header.next_offset());
    if reader.lane_state(lane)?.is_none_or(|state| state.end_offset < end) {
        return Ok(TransactionStatus::Open);
    }
    let statuses = reader.transaction_outcomes(lane, header.base_offset, end)?;
    // Deleting events also deletes their outcomes.
    let is_deleted = reader.lane_state(lane)?.is_none_or(|state| end <= state.start_offset);
    Ok(if is_deleted { TransactionStatus::Unknown } else { statuses.status(producer, header.base_offset) })
}

/// Returns the first frame of the transactions that were open just before `seq` and have not committed, or else `seq`.
pub fn first_uncommitted_seq(reader: &LogReader, shard: ShardId, seq: Seq) -> Result<Seq, ReadError> {
    let (index, mut first_seq) = (reader.index(), seq);
    for (lane, state) in index.all_lanes()? {
        if state.shard == shard && index.lane_has_transactions(lane)? {
            let offset =
                first_offset_after_seq(index, lane, state.start_offset..state.end_offset, seq.prev())?;
            if let Some(first_offset) = index.transaction_statuses(lane, offset, offset)?.first_offset()
                && let Some(frame) = index.read_lane(lane, first_offset, 1)?.pop()
            {
                first_seq = first_seq.min(frame.seq);
            }
        }
    }
    Ok(first_seq)
}
