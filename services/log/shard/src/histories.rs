//! Queries a replica whose log may have diverged from another copy (docs/internals/mirroring.md#diverged-mirrors).
//! The synchronous functions block, and fail if the index or a frame header cannot be read.

use std::collections::BTreeMap;

use meridian_batch::BatchView;
use meridian_storage::index::TransactionStatus;
use meridian_storage::{ChainHash, DroppedFrameRun, Frame, FrameKind};
use meridian_types::{Hlc, Offset, Seq, ShardId};

use crate::retention_holds::first_offset_after_seq;
use crate::{LogReader, ReadError};

/// Returns the hash with which a mirror's chain hash at `seq` must be compared, or `None` if this log ends earlier.
///
/// A checkpoint keeps only its last hash. The mirror's own hash then stands in, unless the HLC of its last applied frame
/// is impossible in this log.
pub fn expected_chain_hash(
    reader: &LogReader,
    shard: ShardId,
    seq: Seq,
    mirror_hash: Option<ChainHash>,
    mirror_applied: Option<(Seq, Hlc)>,
) -> Result<Option<ChainHash>, ReadError> {
    let hash = reader.chain_hash_at(shard, seq)?;
    if hash.is_some() || !reader.is_frame_dropped(shard, seq)? {
        return Ok(hash);
    }
    // Frames after `seq` may be uncommitted here, and an unreadable frame must not stop a fetch that does not need it.
    let header_at = |seq: Seq| reader.frame_header(shard, seq).ok().flatten();
    if let Some((applied_seq, hlc)) =
        mirror_applied.filter(|(applied, hlc)| *applied <= seq && *hlc > Hlc::ZERO)
        && let Some(covering) = header_at(applied_seq)
    {
        let previous = if covering.seq.0 > 1 { header_at(covering.seq.prev()) } else { None };
        if hlc > covering.hlc
            || previous.is_some_and(|previous| previous.last_seq() < applied_seq && hlc <= previous.hlc)
        {
            return Ok(Some(ChainHash::GENESIS));
        }
    }
    Ok(mirror_hash)
}

/// Whether the replica has events, at the seqs of a checkpoint that extends its log, that the checkpoint does not list.
pub(crate) async fn contradicts_checkpoint(reader: LogReader, checkpoint: Frame) -> bool {
    let result = tokio::task::spawn_blocking(move || has_unlisted_events(&reader, &checkpoint)).await;
    matches!(result, Ok(Ok(true)))
}

fn has_unlisted_events(reader: &LogReader, checkpoint: &Frame) -> Result<bool, ReadError> {
    let Ok(run) = DroppedFrameRun::from_checkpoint(checkpoint) else { return Ok(false) };
    let ends: BTreeMap<_, Offset> =
        run.lanes().map(|(stream, partition, lane)| ((stream, partition), lane.end_offset)).collect();
    for (lane, state) in reader.index().all_lanes()? {
        if state.shard == checkpoint.header.shard_id()
            && ends.get(&(lane.stream, lane.partition)).copied().unwrap_or_default() < state.end_offset
            && let Some(last) = reader.index().read_lane(lane, Offset(state.end_offset.0 - 1), 1)?.pop()
            && (run.first_seq()..=run.last_seq()).contains(&last.seq)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the status that the applied markers give to a frame's events. A marker itself counts as aborted.
pub fn marked_status(reader: &LogReader, frame: &Frame) -> Result<TransactionStatus, ReadError> {
    let (reader, header) = (reader.stored(), &frame.header);
    let batch = BatchView::new(&frame.payload).ok().filter(|_| header.kind == FrameKind::Events);
    let producer = match batch {
        Some(batch) if batch.is_control() => return Ok(TransactionStatus::Aborted),
        Some(batch) if batch.is_transactional() => batch.producer_id(),
        _ => return Ok(TransactionStatus::Committed),
    };
    let (lane, end) = (header.stored_lane(), header.next_offset());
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
