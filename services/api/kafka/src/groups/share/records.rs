//! Encodes leased events as Kafka record batches with delivery counts.
//!
//! The batches are rebuilt from the leased events only, because a stored batch may hold a thousand events of which the
//! client has leased just one.

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::share_fetch_response::AcquiredRecords;
use meridian_batch::{
    BatchBuilder, BatchError, BatchLimits, Codec, Event, HEADER_BYTES, Header, with_offset_and_epoch,
};
use meridian_types::{LogEpoch, Offset, Timestamp};
use meridian_wire::v1;

/// Maximum bytes that the batch encoding adds to each event and to each header. The overhead consists of length fields,
/// and of deltas from the first event of the batch.
const MAX_OVERHEAD_BYTES_PER_EVENT: usize = 36;
const MAX_OVERHEAD_BYTES_PER_HEADER: usize = 10;

/// A leased event with its offset and delivery count.
#[derive(Debug)]
pub(super) struct LeasedRecord {
    pub offset: i64,
    pub delivery_count: i16,
    pub event: Event,
}

impl LeasedRecord {
    pub fn new(stored: v1::StoredEvent, attempts: u32) -> Self {
        let v1::StoredEvent { offset, timestamp_ms, key, value, headers } = stored;
        let headers = headers.into_iter().map(|header| Header { key: header.key, value: header.value });
        let event = Event { key, value, headers: headers.collect(), timestamp: Timestamp(timestamp_ms) };
        Self {
            offset: offset.cast_signed(),
            delivery_count: i16::try_from(attempts).unwrap_or(i16::MAX),
            event,
        }
    }

    /// Returns an upper bound on the encoded size, assuming that the event needs its own batch.
    pub fn max_encoded_bytes(&self) -> usize {
        HEADER_BYTES
            + MAX_OVERHEAD_BYTES_PER_EVENT
            + self.event.payload_bytes()
            + MAX_OVERHEAD_BYTES_PER_HEADER * self.event.headers.len()
    }
}

/// Encodes one partition's events, given in any order, as record batches. Also returns the offset ranges that the
/// client has acquired.
///
/// # Errors
/// Fails if an event exceeds the limits for stored events.
pub(super) fn encode_batches(
    mut records: Vec<LeasedRecord>,
    epoch: i32,
) -> Result<(Bytes, Vec<AcquiredRecords>), BatchError> {
    records.sort_unstable_by_key(|record| record.offset);
    let (mut bytes, mut acquired_ranges) = (BytesMut::new(), Vec::new());
    for consecutive_records in records.chunk_by(|previous, next| {
        previous.offset + 1 == next.offset && previous.delivery_count == next.delivery_count
    }) {
        let mut batch = BatchBuilder::new(Codec::None).with_limits(BatchLimits::FOR_STORED_BATCHES);
        consecutive_records.iter().try_for_each(|record| batch.push(&record.event))?;
        let (first_record, last_record) =
            (&consecutive_records[0], &consecutive_records[consecutive_records.len() - 1]);
        let (offset, epoch) = (Offset(first_record.offset.cast_unsigned()), LogEpoch(epoch.cast_unsigned()));
        bytes.extend_from_slice(&with_offset_and_epoch(batch.build()?, offset, epoch));
        let range = AcquiredRecords::default()
            .with_first_offset(first_record.offset)
            .with_last_offset(last_record.offset);
        acquired_ranges.push(range.with_delivery_count(first_record.delivery_count));
    }
    Ok((bytes.freeze(), acquired_ranges))
}

#[cfg(test)]
mod tests {
    use meridian_batch::decode_batch;

    use super::*;

    #[test]
    fn encodes_large_event() {
        let event = Event { value: Some(vec![7; 5 << 20].into()), ..Event::default() };
        let (batch, _) =
            encode_batches(vec![LeasedRecord { offset: 3, delivery_count: 1, event: event.clone() }], 0)
                .unwrap();
        let decoded = decode_batch(batch, &BatchLimits::FOR_STORED_BATCHES).unwrap().next().unwrap();
        assert!(decoded.offset == Offset(3) && decoded.event == event);
    }
}
