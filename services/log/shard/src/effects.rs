//! Computes the index update for a frame that is being applied. The update depends only on the frame and its location,
//! never on a clock or the catalog.

use meridian_batch::{BatchView, ProducerSequence, TransactionMarker};
use meridian_storage::index::{BatchProducerInfo, FrameIndexUpdate, TransactionBatchRole};
use meridian_storage::{Frame, FrameKind, FrameLocation};
use meridian_types::Timestamp;

/// Returns the batch in an `Events` frame, whose payload may be only a [prefix](meridian_storage::FramePrefixes).
pub(crate) fn batch_in_frame(frame: &Frame) -> Option<BatchView<'_>> {
    BatchView::from_prefix(&frame.payload, frame.header.frame_len() - frame.header.encoded_len()).ok()
}

/// Returns the index updates for `frame`, which is stored at the given location. Uses only the frame's
/// [prefix](meridian_storage::FramePrefixes).
pub fn frame_index_update(frame: &Frame, location: FrameLocation) -> FrameIndexUpdate {
    let header = frame.header;
    let state_rows_payload = (header.kind == FrameKind::CursorCommit).then(|| frame.payload.clone());
    let base_effects = FrameIndexUpdate {
        header,
        location,
        producer: None,
        transaction: None,
        max_timestamp: Timestamp(0),
        state_rows: state_rows_payload,
    };
    if header.kind != FrameKind::Events {
        return base_effects;
    }
    // Stored batches were validated, so parsing should not fail. If it does, index the frame without producer data,
    // because it still occupies its offsets.
    let Some(view) = batch_in_frame(frame) else { return base_effects };
    let producer = ProducerSequence::new(view.base_sequence()).filter(|_| view.producer_id().is_some()).map(
        |first_sequence| BatchProducerInfo {
            id: view.producer_id(),
            epoch: view.producer_epoch(),
            first_sequence: first_sequence.get(),
            last_sequence: first_sequence.plus(header.event_count.saturating_sub(1)).get(),
        },
    );
    let max_timestamp = Timestamp(u64::try_from(view.max_timestamp()).unwrap_or(0));
    let transaction = match TransactionMarker::from_batch(&view) {
        Some(marker) if marker == TransactionMarker::LOSS => Some(TransactionBatchRole::Loss),
        // No client has the last epoch, so such a commit comes from a row that was fenced after a loss.
        Some(marker) if marker.is_committed && marker.epoch.0 == i16::MAX => {
            Some(TransactionBatchRole::CommitAfterLoss(marker.producer, marker.transaction_number))
        }
        Some(TransactionMarker { producer, transaction_number, is_committed, .. }) => {
            Some(TransactionBatchRole::End { producer, transaction_number, is_committed })
        }
        None => view
            .is_transactional()
            .then(|| TransactionBatchRole::Events(view.producer_id(), view.producer_epoch())),
    };
    FrameIndexUpdate { producer, transaction, max_timestamp, ..base_effects }
}
