//! Batches of Kafka's transactions: those with their events, and the markers that end one in a lane.
//!
//! A marker is a control batch of one record, whose key is version i16 ‖ kind i16 (0 aborted, 1 committed) and whose value is version i16 ‖ i32. Where
//! Kafka has its coordinator's epoch in that, we have the transaction's number.

use bytes::{BufMut as _, Bytes, BytesMut};
use meridian_types::{ProducerEpoch, ProducerId, Timestamp};

use crate::layout::{ATTRIBUTES, BASE_SEQUENCE, CONTROL, CRC, TRANSACTIONAL};
use crate::{BatchBuilder, BatchError, BatchView, Codec, Event, Producer, Sequence};

/// Where in a marker's record its kind is, and its number: all lengths before them take one byte.
const KIND_AT: usize = 7;
const NUMBER_AT: usize = 12;

/// Ends a producer's transaction in a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    /// Whose.
    pub producer: ProducerId,
    /// In which epoch.
    pub epoch: ProducerEpoch,
    /// Otherwise it is aborted.
    pub is_committed: bool,
    /// Which of the producer's transactions, so that a marker that comes twice does not end the next one. 0: whichever is open.
    pub number: i32,
    /// It is the first batch of its epoch, so the lane takes no more of the one before. Otherwise it has no sequence.
    pub fences: bool,
}

impl Marker {
    /// Its batch.
    ///
    /// # Errors
    /// The producer or the time is none.
    pub fn batch(&self, timestamp: Timestamp) -> Result<Bytes, BatchError> {
        let (mut key, mut value) = (vec![0; 2], vec![0; 2]);
        key.put_i16(self.is_committed.into());
        value.put_i32(self.number);
        let producer = Producer { id: self.producer, epoch: self.epoch, sequence: Sequence::ZERO };
        let mut builder = BatchBuilder::new(Codec::None).with_producer(producer);
        builder.push(&Event {
            key: Some(key.into()),
            value: Some(value.into()),
            timestamp,
            ..Event::default()
        })?;
        let mut batch = BytesMut::from(builder.build()?);
        if !self.fences {
            batch[BASE_SEQUENCE..BASE_SEQUENCE + 4].copy_from_slice(&(-1_i32).to_be_bytes());
        }
        Ok(with_attributes(batch, TRANSACTIONAL | CONTROL))
    }

    /// The inverse; none: the batch is no marker.
    pub fn of(batch: &BatchView<'_>) -> Option<Self> {
        let record = Some(batch.records()).filter(|_| batch.is_control())?;
        Some(Self {
            producer: batch.producer_id(),
            epoch: batch.producer_epoch(),
            is_committed: i16::from_be_bytes(*record.get(KIND_AT..)?.first_chunk()?) == 1,
            number: i32::from_be_bytes(*record.get(NUMBER_AT..)?.first_chunk()?),
            fences: batch.base_sequence() == 0,
        })
    }
}

/// A stored batch as it would be outside of a transaction: so [`decode`](crate::decode) takes it, and so do clients that know of none.
#[must_use]
pub fn outside_transaction(batch: Bytes) -> Bytes {
    match BatchView::new(&batch).ok().filter(BatchView::is_transactional).map(|view| view.attributes()) {
        Some(attributes) => with_attributes(batch.into(), attributes & !TRANSACTIONAL),
        None => batch,
    }
}

/// The inverse, as a transactional producer would have made it.
#[must_use]
pub fn within_transaction(batch: Bytes) -> Bytes {
    match BatchView::new(&batch).map(|view| view.attributes()) {
        Ok(attributes) => with_attributes(batch.into(), attributes | TRANSACTIONAL),
        Err(_) => batch,
    }
}

fn with_attributes(mut batch: BytesMut, attributes: i16) -> Bytes {
    batch[ATTRIBUTES..ATTRIBUTES + 2].copy_from_slice(&attributes.to_be_bytes());
    let crc = crc32c::crc32c(&batch[ATTRIBUTES..]);
    batch[CRC..CRC + 4].copy_from_slice(&crc.to_be_bytes());
    batch.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Limits, accept, accept_in_transaction, decode};

    const PRODUCER: Producer =
        Producer { id: ProducerId(7), epoch: ProducerEpoch(2), sequence: Sequence::ZERO };

    fn of(builder: BatchBuilder) -> Bytes {
        let mut builder = builder;
        builder.push(&Event { value: Some("x".into()), ..Event::default() }).unwrap();
        builder.build().unwrap()
    }

    #[test]
    fn a_marker_is_read_as_it_was_made_and_no_client_may_publish_one() {
        for (is_committed, fences) in [(true, false), (false, true)] {
            let marker =
                Marker { producer: PRODUCER.id, epoch: PRODUCER.epoch, is_committed, number: 77, fences };
            let batch = marker.batch(Timestamp(1_800_000_000_000)).unwrap();
            let view = BatchView::new(&batch).unwrap();
            assert_eq!((Marker::of(&view), view.crc()), (Some(marker), view.computed_crc()));
            assert_eq!(view.records()[5..9], [0, 0, 0, u8::from(is_committed)], "the key, as Kafka has it");
            assert_eq!(accept_in_transaction(batch, &Limits::DEFAULT), Err(BatchError::Control));
        }
    }

    #[test]
    fn events_of_a_transaction_have_a_producer_and_are_plain_outside_of_it() {
        let plain = of(BatchBuilder::new(Codec::None).with_producer(PRODUCER));
        let batch = within_transaction(plain.clone());
        assert_eq!(Marker::of(&BatchView::new(&batch).unwrap()), None);
        assert_eq!(accept(batch.clone(), &Limits::DEFAULT), Err(BatchError::Transactional));
        assert_eq!(accept_in_transaction(batch.clone(), &Limits::DEFAULT).unwrap().0, batch);
        assert_eq!(outside_transaction(batch), plain);
        assert_eq!(decode(outside_transaction(plain), &Limits::DEFAULT).unwrap().count(), 1);
        let of_nobody = within_transaction(of(BatchBuilder::new(Codec::None)));
        assert!(matches!(
            accept_in_transaction(of_nobody, &Limits::DEFAULT),
            Err(BatchError::Producer { .. })
        ));
    }
}
