//! Converts between the batches of a read and those of a segment.

use meridian_segments::TieredBatch;
use meridian_storage::index::TransactionStatus;

use crate::lane_read::LaneBatch;

/// Returns `None` if the batch marks a gap, or if its transaction is open.
pub fn to_tiered(batch: LaneBatch) -> Option<TieredBatch> {
    let LaneBatch { hole_len, base_offset, event_count, hlc, batch, transaction_status } = batch;
    (event_count > 0 && transaction_status != TransactionStatus::Open).then_some(TieredBatch {
        hole_len,
        base_offset,
        event_count,
        hlc,
        transaction_status,
        batch,
    })
}

pub fn from_tiered(batch: TieredBatch) -> LaneBatch {
    let TieredBatch { hole_len, base_offset, event_count, hlc, transaction_status, batch } = batch;
    LaneBatch { hole_len, base_offset, event_count, hlc, batch, transaction_status }
}
