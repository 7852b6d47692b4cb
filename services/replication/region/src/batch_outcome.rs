//! Decides whether a mirror repair may publish a batch again.

use meridian_batch::BatchView;
use meridian_metadata::catalog::{Catalog, CutOutcome};
use meridian_shard::histories::marked_status;
use meridian_shard::{LogReader, ReadError};
use meridian_storage::index::TransactionStatus;
use meridian_storage::{Frame, FrameKind};
use meridian_types::Offset;

/// The status of a batch on one replica. If replicas disagree, the greatest value applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BatchOutcome {
    /// The events may not be committed, so they must be neither published nor dropped.
    Withheld,
    /// Includes markers.
    Aborted,
    Committed,
}

/// A batch that a failover has excluded is only withheld, because the cut may refer to the other history's offsets. So
/// is a batch of an unfinished backup restore, whose stream accepts no publishes. Blocks.
///
/// # Errors
/// Fails if the index cannot be read.
pub fn batch_outcome(
    catalog: &Catalog,
    reader: &LogReader,
    frame: &Frame,
) -> Result<BatchOutcome, ReadError> {
    if frame.header.kind != FrameKind::Events {
        return Ok(BatchOutcome::Committed);
    }
    // The active copy has the events of a discarded one.
    if frame.header.is_gap() || reader.is_discarded(frame.header.stored_lane()) {
        return Ok(BatchOutcome::Aborted);
    }
    let (homes, lane, offset) = (catalog.homes(), frame.header.lane(), frame.header.base_offset);
    let mut cut = CutOutcome::AsMarked;
    if catalog.is_restoring(lane.stream)
        || homes.quarantined_ranges(lane).any(|range| range.contains(&offset))
        || homes.quarantined_tail_start(lane).is_some_and(|start| start <= offset)
    {
        cut = CutOutcome::Excluded;
    } else if let Some(batch) = BatchView::new(&frame.payload).ok().filter(BatchView::is_transactional) {
        let lane_end = reader.lane_state(lane)?.map_or(Offset::ZERO, |state| state.end_offset);
        cut = homes.cut_outcome(lane, batch.producer_id(), offset, lane_end);
    }
    Ok(match (marked_status(reader, frame)?, cut) {
        (TransactionStatus::Aborted, _) => BatchOutcome::Aborted,
        (_, CutOutcome::Excluded) => BatchOutcome::Withheld,
        (TransactionStatus::Committed, _) | (TransactionStatus::Open, CutOutcome::CommittedIfOpen) => {
            BatchOutcome::Committed
        }
        _ => BatchOutcome::Withheld,
    })
}
