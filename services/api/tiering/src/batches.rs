//! Fits the batches of a read into an offset range. Performs no I/O.

use std::ops::Range;

use meridian_batch::{BatchError, BatchView, DenseRuns, retain_records};
use meridian_metadata::catalog::TierLane;
use meridian_reads::lane_read::LaneBatch;
use meridian_storage::index::TransactionStatus;
use meridian_types::{Hlc, Offset};

/// Returns the part of a batch and its hole that lies in `range`, if that part has events or is known to have none.
///
/// A range can split a batch, because replicas that are compacted to different horizons have different batches.
pub(crate) fn clip_batch(batch: LaneBatch, range: &Range<Offset>) -> Result<Option<LaneBatch>, BatchError> {
    let covered = batch.previous_end().max(range.start)..batch.next_offset().min(range.end);
    if covered.is_empty() || batch.event_count == 0 {
        return Ok(None);
    }
    let base_offset = batch.base_offset.max(covered.start);
    let hole_len = base_offset.0 - covered.start.0;
    if (base_offset, covered.end) == (batch.base_offset, batch.next_offset()) {
        return Ok(Some(LaneBatch { hole_len, ..batch }));
    }
    match batch.transaction_status {
        TransactionStatus::Unknown | TransactionStatus::Open => Ok(None),
        TransactionStatus::Committed if base_offset < covered.end => {
            let sparse = retain_records(&batch.batch, |offset| covered.contains(&offset))?;
            let event_count = (covered.end.0 - base_offset.0) as u32;
            let run = DenseRuns::new(sparse, base_offset)?.next_run()?;
            Ok(run.map(|run| LaneBatch { hole_len, base_offset, event_count, batch: run, ..batch }))
        }
        TransactionStatus::Committed | TransactionStatus::Aborted => {
            let epoch = BatchView::new(&batch.batch)?.partition_leader_epoch();
            Ok(Some(LaneBatch::filler(covered, batch.hlc, epoch)))
        }
    }
}

/// Returns the first batches in `range` that have no gap between them, and stops before an open transaction. An
/// unknown outcome starts a new run, because another region may know it.
pub(crate) fn first_run(
    batches: Vec<LaneBatch>,
    range: &Range<Offset>,
) -> Result<Vec<LaneBatch>, BatchError> {
    let mut run: Vec<LaneBatch> = Vec::with_capacity(batches.len());
    for batch in batches.into_iter().take_while(|batch| batch.transaction_status != TransactionStatus::Open) {
        let Some(batch) = clip_batch(batch, range)? else { continue };
        if run.last().is_some_and(|last| {
            last.next_offset() != batch.previous_end()
                || (has_unknown_outcome(&batch) && !has_unknown_outcome(last))
        }) {
            break;
        }
        run.push(batch);
    }
    Ok(run)
}

pub(crate) fn has_unknown_outcome(batch: &LaneBatch) -> bool {
    batch.transaction_status == TransactionStatus::Unknown
}

/// Marks the events with an unknown outcome as open from `first_open` on, because readers may merely have skipped them.
pub(crate) fn reopen_skipped_transactions(batches: &mut [LaneBatch], first_open: Offset) {
    for batch in batches {
        if batch.base_offset >= first_open && has_unknown_outcome(batch) && !batch.is_marker_or_aborted() {
            batch.transaction_status = TransactionStatus::Open;
        }
    }
}

/// Removes the events with an unknown outcome from an upload, because another region may have their marker. They stay on
/// the disks, and are a gap in the tier until healing has asked all regions.
pub(crate) fn leave_unknown_outcomes_to_healing(run: &mut Vec<LaneBatch>, tier: &mut TierLane) {
    for batch in run.extract_if(.., |batch| has_unknown_outcome(batch) && !batch.is_marker_or_aborted()) {
        // A newer batch before the tier's end would look like another history.
        tier.last_hlc = tier.last_hlc.max(Hlc(batch.hlc));
    }
}

/// Returns the offset at which a read that had no usable batch continues: after its gaps, but not its open transactions.
pub(crate) fn decided_end(batches: &[LaneBatch]) -> Option<Offset> {
    let open = batches.iter().find(|batch| batch.transaction_status == TransactionStatus::Open);
    open.map(LaneBatch::previous_end).or(batches.last().map(LaneBatch::next_offset))
}

#[cfg(test)]
mod tests {
    use meridian_types::LogEpoch;

    use super::*;

    #[test]
    fn upload_omits_only_events_with_unknown_outcomes() {
        let unknown = |batch| LaneBatch { transaction_status: TransactionStatus::Unknown, ..batch };
        let event =
            |offset| LaneBatch { event_count: 1, hlc: offset, ..LaneBatch::gap_before(Offset(offset)) };
        let marker = unknown(LaneBatch::filler(Offset(2)..Offset(3), 2, LogEpoch(0)));
        let (mut run, mut tier) = (vec![event(1), marker.clone(), unknown(event(3))], TierLane::default());
        leave_unknown_outcomes_to_healing(&mut run, &mut tier);
        assert_eq!((run, tier.last_hlc), (vec![event(1), marker], Hlc(3)));
    }
}
