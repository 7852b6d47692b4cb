//! Removes or marks the events of a stored batch before delivery. The new batch covers the same offsets.

use bytes::{Bytes, BytesMut};

use crate::layout::{
    ATTRIBUTES_POSITION, BATCH_LENGTH_POSITION, CRC_POSITION, HEADER_BYTES, LEADER_EPOCH_POSITION,
    PRODUCER_ID_POSITION, RECORDS_COUNT_POSITION,
};
use crate::{BatchError, BatchView};

/// The producer id, epoch and sequence of a marked batch. Readers ignore the last two, because the id is -1.
const POSSIBLY_SUPERSEDED_MARK: &[u8] = b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xfeLATE";

/// Marks a batch of late events whose keys may have newer values. The mark survives a backup and its restore.
///
/// # Errors
/// The batch's header is damaged.
pub fn mark_possibly_superseded(batch: &[u8]) -> Result<Bytes, BatchError> {
    BatchView::new(batch)?;
    let mut marked = BytesMut::from(batch);
    marked[PRODUCER_ID_POSITION..RECORDS_COUNT_POSITION].copy_from_slice(POSSIBLY_SUPERSEDED_MARK);
    let crc = BatchView::new(&marked)?.computed_crc();
    marked[CRC_POSITION..ATTRIBUTES_POSITION].copy_from_slice(&crc.to_be_bytes());
    Ok(marked.freeze())
}

/// Whether a batch has the mark of [`mark_possibly_superseded`].
pub fn is_possibly_superseded(batch: &[u8]) -> bool {
    batch.get(PRODUCER_ID_POSITION..RECORDS_COUNT_POSITION) == Some(POSSIBLY_SUPERSEDED_MARK)
}

/// Removes all events from a batch, as Kafka's log compaction does. A Kafka client advances past its offsets.
///
/// # Errors
/// The batch's header is damaged.
pub fn batch_without_events(batch: &[u8]) -> Result<Bytes, BatchError> {
    BatchView::new(batch)?;
    let mut empty = BytesMut::from(&batch[..HEADER_BYTES]);
    empty[BATCH_LENGTH_POSITION..LEADER_EPOCH_POSITION]
        .copy_from_slice(&((HEADER_BYTES - LEADER_EPOCH_POSITION) as u32).to_be_bytes());
    empty[ATTRIBUTES_POSITION..ATTRIBUTES_POSITION + 2].fill(0);
    empty[RECORDS_COUNT_POSITION..].fill(0);
    let crc = BatchView::new(&empty)?.computed_crc();
    empty[CRC_POSITION..ATTRIBUTES_POSITION].copy_from_slice(&crc.to_be_bytes());
    Ok(empty.freeze())
}

#[cfg(test)]
mod tests {
    use meridian_types::{LogEpoch, Offset, Timestamp};

    use super::*;
    use crate::{BatchBuilder, Codec, Event, with_offset_and_epoch};

    fn stored_batch() -> Bytes {
        let mut builder = BatchBuilder::new(Codec::Zstd);
        for time in [7, 3] {
            let value = Some(Bytes::from(vec![b'x'; 500]));
            builder
                .push(&Event { key: None, value, headers: Vec::new(), timestamp: Timestamp(time) })
                .unwrap();
        }
        with_offset_and_epoch(builder.build().unwrap(), Offset(40), LogEpoch(2))
    }

    #[test]
    fn mark_matches_golden_value() {
        let marked = mark_possibly_superseded(&stored_batch()).unwrap();
        let view = BatchView::new(&marked).unwrap();
        assert_eq!(
            (view.producer_id().0, view.producer_epoch().0, view.base_sequence()),
            (-1, -2, 0x4c41_5445)
        );
    }

    #[test]
    fn batch_without_events_keeps_its_offsets() {
        let empty = batch_without_events(&stored_batch()).unwrap();
        let view = BatchView::new(&empty).unwrap();
        assert_eq!((view.base_offset(), view.last_offset_delta(), view.records_count()), (Offset(40), 1, 0));
        assert_eq!((view.codec(), view.crc()), (Some(Codec::None), view.computed_crc()));
    }
}
