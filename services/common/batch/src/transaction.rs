//! Batches of Kafka transactions: event batches, and the markers that end a transaction in a lane.
//!
//! A marker is a control batch with one record. Its key is version i16 ‖ kind i16 (0 aborted, 1 committed), and its
//! value is version i16 ‖ i32. Kafka stores the coordinator's epoch in that i32; Meridian stores the transaction's
//! number.

use bytes::{BufMut as _, Bytes, BytesMut};
use meridian_types::checksum::crc32c;
use meridian_types::{ProducerEpoch, ProducerId, Timestamp};

use crate::layout::{
    ATTRIBUTES_POSITION, BASE_SEQUENCE_POSITION, CONTROL_FLAG, CRC_POSITION, TRANSACTIONAL_FLAG,
};
use crate::{BatchBuilder, BatchError, BatchView, Codec, Event, IdempotentProducer, ProducerSequence};

/// The byte positions, in a transaction marker's record, of its kind (commit or abort) and its transaction number. The
/// positions are fixed, because every preceding length field takes one byte.
const COMMIT_OR_ABORT_POSITION: usize = 7;
const TRANSACTION_NUMBER_POSITION: usize = 12;

/// A control record that ends a producer's transaction in a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionMarker {
    pub producer: ProducerId,
    pub epoch: ProducerEpoch,
    /// True for a commit, false for an abort.
    pub is_committed: bool,
    /// The number of the transaction to end, which stops a duplicate marker from ending the producer's next
    /// transaction. 0 ends whichever transaction is open. A negative number names an offset instead.
    pub transaction_number: i32,
    /// Whether the marker starts a new producer epoch, so that the lane rejects batches of the previous epoch. Such a
    /// marker has sequence number 0, and other markers have no sequence number.
    pub fences_previous_epoch: bool,
}

impl TransactionMarker {
    /// Only occupies an offset.
    pub const FILLER: Self = Self {
        producer: ProducerId(i64::MAX),
        epoch: ProducerEpoch(0),
        is_committed: false,
        transaction_number: 0,
        fences_previous_epoch: false,
    };

    /// Follows lost frames, and ends all of the lane's open transactions with an unknown outcome. Its number tells it from
    /// the marker that aborts a client's batches with the same producer id. Requires feature level 14.
    pub const LOSS: Self = Self { transaction_number: i32::MAX, ..Self::FILLER };

    /// Takes the last offset of events that are known to be lost, and its hole takes the others. Readers treat it as a
    /// transaction with an unknown outcome. Requires feature level 14.
    pub const LOST_EVENTS: Self = Self { transaction_number: i32::MAX - 1, ..Self::FILLER };

    /// Encodes the marker as a control batch.
    ///
    /// # Errors
    /// Fails if the producer or the timestamp is invalid.
    pub fn to_batch(&self, timestamp: Timestamp) -> Result<Bytes, BatchError> {
        let (mut key, mut value) = (vec![0; 2], vec![0; 2]);
        key.put_i16(self.is_committed.into());
        value.put_i32(self.transaction_number);
        let producer = IdempotentProducer {
            id: self.producer,
            epoch: self.epoch,
            base_sequence: ProducerSequence::ZERO,
        };
        let mut builder = BatchBuilder::new(Codec::None).with_producer(producer);
        builder.push(&Event {
            key: Some(key.into()),
            value: Some(value.into()),
            timestamp,
            ..Event::default()
        })?;
        let mut batch = BytesMut::from(builder.build()?);
        if !self.fences_previous_epoch {
            batch[BASE_SEQUENCE_POSITION..BASE_SEQUENCE_POSITION + 4]
                .copy_from_slice(&(-1_i32).to_be_bytes());
        }
        Ok(replace_attributes(batch, TRANSACTIONAL_FLAG | CONTROL_FLAG))
    }

    /// Decodes a marker. `None` if the batch is not one.
    pub fn from_batch(batch: &BatchView<'_>) -> Option<Self> {
        let record_bytes = batch.is_control().then(|| batch.records())?;
        Some(Self {
            producer: batch.producer_id(),
            epoch: batch.producer_epoch(),
            is_committed: i16::from_be_bytes(*record_bytes.get(COMMIT_OR_ABORT_POSITION..)?.first_chunk()?)
                == 1,
            transaction_number: i32::from_be_bytes(
                *record_bytes.get(TRANSACTION_NUMBER_POSITION..)?.first_chunk()?,
            ),
            fences_previous_epoch: batch.base_sequence() == 0,
        })
    }
}

/// Clears the transactional flag of a stored batch, so that [`decode_batch`](crate::decode_batch) and clients without
/// transaction support accept it.
#[must_use]
pub fn clear_transactional_flag(batch: Bytes) -> Bytes {
    match BatchView::new(&batch).ok().filter(BatchView::is_transactional).map(|view| view.attributes()) {
        Some(attributes) => replace_attributes(batch.into(), attributes & !TRANSACTIONAL_FLAG),
        None => batch,
    }
}

/// Sets the transactional flag, as a transactional producer would. The inverse of [`clear_transactional_flag`].
#[must_use]
pub fn set_transactional_flag(batch: Bytes) -> Bytes {
    match BatchView::new(&batch).map(|view| view.attributes()) {
        Ok(attributes) => replace_attributes(batch.into(), attributes | TRANSACTIONAL_FLAG),
        Err(_) => batch,
    }
}

fn replace_attributes(mut batch: BytesMut, attributes: i16) -> Bytes {
    batch[ATTRIBUTES_POSITION..ATTRIBUTES_POSITION + 2].copy_from_slice(&attributes.to_be_bytes());
    let crc = crc32c(&batch[ATTRIBUTES_POSITION..]);
    batch[CRC_POSITION..CRC_POSITION + 4].copy_from_slice(&crc.to_be_bytes());
    batch.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        BatchLimits, decode_batch, validate_and_fix_allowing_transactional,
        validate_and_fix_non_transactional,
    };

    const PRODUCER: IdempotentProducer = IdempotentProducer {
        id: ProducerId(7),
        epoch: ProducerEpoch(2),
        base_sequence: ProducerSequence::ZERO,
    };

    fn single_event_batch(builder: BatchBuilder) -> Bytes {
        let mut builder = builder;
        builder.push(&Event { value: Some("x".into()), ..Event::default() }).unwrap();
        builder.build().unwrap()
    }

    #[test]
    fn marker_round_trips_and_cannot_be_published() {
        for (is_committed, fences_previous_epoch) in [(true, false), (false, true)] {
            let marker = TransactionMarker {
                producer: PRODUCER.id,
                epoch: PRODUCER.epoch,
                is_committed,
                transaction_number: 77,
                fences_previous_epoch,
            };
            let batch = marker.to_batch(Timestamp(1_800_000_000_000)).unwrap();
            let view = BatchView::new(&batch).unwrap();
            assert_eq!(
                (TransactionMarker::from_batch(&view), view.crc()),
                (Some(marker), view.computed_crc())
            );
            assert_eq!(view.records()[5..9], [0, 0, 0, u8::from(is_committed)], "the key, as Kafka has it");
            assert_eq!(
                validate_and_fix_allowing_transactional(batch, &BatchLimits::DEFAULT),
                Err(BatchError::Control)
            );
        }
    }

    #[test]
    fn transactional_flag_round_trips_and_needs_producer() {
        let plain_batch = single_event_batch(BatchBuilder::new(Codec::None).with_producer(PRODUCER));
        let batch = set_transactional_flag(plain_batch.clone());
        assert_eq!(TransactionMarker::from_batch(&BatchView::new(&batch).unwrap()), None);
        assert_eq!(
            validate_and_fix_non_transactional(batch.clone(), &BatchLimits::DEFAULT),
            Err(BatchError::Transactional)
        );
        assert_eq!(
            validate_and_fix_allowing_transactional(batch.clone(), &BatchLimits::DEFAULT).unwrap().0,
            batch
        );
        assert_eq!(clear_transactional_flag(batch), plain_batch);
        assert_eq!(
            decode_batch(clear_transactional_flag(plain_batch), &BatchLimits::DEFAULT).unwrap().count(),
            1
        );
        let batch_without_producer =
            set_transactional_flag(single_event_batch(BatchBuilder::new(Codec::None)));
        assert!(matches!(
            validate_and_fix_allowing_transactional(batch_without_producer, &BatchLimits::DEFAULT),
            Err(BatchError::Producer { .. })
        ));
    }
}
