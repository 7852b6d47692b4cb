//! Selects the shared batches of a tiered lane that a repair must publish again. Performs no I/O.
//!
//! Comparing outcomes is not enough: the origin's bucket can have those of the replaced history. A transaction that was
//! open at the divergence is therefore published even if both regions report it as committed.

use meridian_batch::BatchView;
use meridian_wire::v1;

use super::selection::is_committed_in_one_history;
use crate::batch_outcome::BatchOutcome;

/// Updates the open transactions with the lane's next batch.
pub(super) fn track_transaction(scan: &mut v1::SharedEventScan, offset: u64, payload: &[u8]) {
    let Ok(batch) = BatchView::new(payload) else { return };
    if batch.is_control() {
        scan.open_transactions.remove(&batch.producer_id().0);
    } else if batch.is_transactional() {
        scan.open_transactions.entry(batch.producer_id().0).or_insert(offset);
    }
}

/// `scan` must have reached the divergence. `origin` is `None` if the origin has deleted the batch.
pub(super) fn must_publish(
    scan: &v1::SharedEventScan,
    offset: u64,
    payload: &[u8],
    mirror: BatchOutcome,
    origin: Option<BatchOutcome>,
) -> bool {
    let Some(batch) = BatchView::new(payload).ok().filter(|batch| !batch.is_control()) else { return false };
    let was_open = scan.open_transactions.get(&batch.producer_id().0).is_some_and(|first| *first <= offset);
    origin.is_some_and(|origin| {
        is_committed_in_one_history(mirror, origin) || was_open && mirror == BatchOutcome::Committed
    })
}
