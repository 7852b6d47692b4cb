//! Selects the shared batches of a tiered lane that a repair must publish again. Performs no I/O.
//!
//! Comparing outcomes is not enough, because the origin's bucket can have those of the replaced history. The origin's
//! markers are therefore replayed, to find the transactions that were open at the divergence and their new outcomes.

use meridian_batch::{BatchView, TransactionMarker};
use meridian_storage::index::bounded_transaction_number;
use meridian_types::Offset;
use meridian_wire::v1;

use super::selection::is_committed_in_one_history;
use crate::batch_outcome::BatchOutcome;

/// A lane's index ignores the duplicates of at most this many markers.
const MAX_DUPLICATE_DISTANCE: i32 = 64;

/// Tracks the producer of a transactional batch or of a marker.
pub(super) fn track_producer(scan: &mut v1::SharedEventScan, payload: &[u8]) {
    if let Ok(batch) = BatchView::new(payload)
        && batch.is_transactional()
        && batch.producer_id() != TransactionMarker::FILLER.producer
    {
        scan.last_marker_numbers.entry(batch.producer_id().0).or_default();
    }
}

/// Returns `None` if the producer is not tracked, or its transaction across the divergence has ended.
fn last_marker_number(scan: &v1::SharedEventScan, producer: i64) -> Option<i32> {
    scan.last_marker_numbers.get(&producer).copied().filter(|_| !scan.origin_outcomes.contains_key(&producer))
}

/// Returns the producers whose transactions await a marker.
pub(super) fn undecided_producers(scan: &v1::SharedEventScan) -> Vec<i64> {
    let producers = scan.open_transactions.keys().copied();
    producers.filter(|producer| last_marker_number(scan, *producer).is_some()).collect()
}

pub(super) fn first_open_offset(scan: &v1::SharedEventScan) -> Option<u64> {
    scan.open_transactions.values().copied().min()
}

fn end_transaction(scan: &mut v1::SharedEventScan, producer: i64, is_shared: bool, is_committed: bool) {
    if is_shared {
        scan.open_transactions.remove(&producer);
    } else {
        scan.origin_outcomes.insert(producer, is_committed);
    }
}

/// Ends all transactions, because their markers may be lost.
pub(super) fn replay_loss(scan: &mut v1::SharedEventScan, is_shared: bool) {
    for producer in undecided_producers(scan) {
        end_transaction(scan, producer, is_shared, false);
    }
}

/// Applies the origin's next batch, which `is_shared` if it precedes the divergence.
pub(super) fn replay_batch(scan: &mut v1::SharedEventScan, offset: Offset, payload: &[u8], is_shared: bool) {
    let Some(batch) = BatchView::new(payload).ok().filter(BatchView::is_transactional) else { return };
    let (producer, marker) = (batch.producer_id().0, TransactionMarker::from_batch(&batch));
    if marker == Some(TransactionMarker::LOSS) {
        replay_loss(scan, is_shared);
    }
    let Some(last_number) = last_marker_number(scan, producer) else { return };
    let Some(TransactionMarker { transaction_number: number, is_committed, .. }) = marker else {
        if is_shared {
            scan.open_transactions.entry(producer).or_insert(offset.0);
        }
        return;
    };
    if number > 0 {
        if (0..MAX_DUPLICATE_DISTANCE).contains(&(last_number - number)) {
            return;
        }
        scan.last_marker_numbers.insert(producer, number);
    } else if number < 0 {
        // A bounded marker ends only a transaction that starts before its bound.
        let bound_distance =
            u64::from(((number - bounded_transaction_number(offset)) & i32::MAX).unsigned_abs());
        let first = scan.open_transactions.get(&producer);
        if first.is_none_or(|first| offset.0.saturating_sub(*first) % Offset::ERA_LENGTH <= bound_distance) {
            return;
        }
    }
    end_transaction(scan, producer, is_shared, is_committed);
}

/// The replay must have finished. `origin` is `None` if the origin has deleted the batch.
pub(super) fn must_publish(
    scan: &v1::SharedEventScan,
    offset: u64,
    payload: &[u8],
    mirror: BatchOutcome,
    origin: Option<BatchOutcome>,
) -> bool {
    let Some(batch) = BatchView::new(payload).ok().filter(|batch| !batch.is_control()) else { return false };
    let producer = batch.producer_id().0;
    let was_open = scan.open_transactions.get(&producer).is_some_and(|first| *first <= offset);
    let is_committed = match mirror {
        BatchOutcome::Committed => true,
        BatchOutcome::Aborted => scan.origin_outcomes.get(&producer) == Some(&true),
        BatchOutcome::Withheld => false,
    };
    origin.is_some_and(|origin| is_committed_in_one_history(mirror, origin) || was_open && is_committed)
}
