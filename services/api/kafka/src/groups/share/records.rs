//! Encodes leased events as Kafka record batches with delivery counts.
//!
//! The batches are rebuilt from the leased events only. A stored batch could carry a thousand events for one that the
//! client has leased.

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::share_fetch_response::AcquiredRecords;
use meridian_batch::{BatchBuilder, BatchError, Codec, Event, HEADER_BYTES, Header, Limits, stamped};
use meridian_types::{LogEpoch, Offset, Timestamp};
use meridian_wire::v1;

/// Maximum encoding overhead per event and per header: lengths, and deltas from the first event of the batch.
const AROUND_EVENT: usize = 36;
const AROUND_HEADER: usize = 10;

/// A leased event with its offset and delivery count.
#[derive(Debug)]
pub(super) struct Record {
    pub offset: i64,
    pub tries: i16,
    pub event: Event,
}

impl Record {
    pub fn new(stored: v1::StoredEvent, tries: u32) -> Self {
        let v1::StoredEvent { offset, timestamp_ms, key, value, headers } = stored;
        let headers = headers.into_iter().map(|header| Header { key: header.key, value: header.value });
        let event = Event { key, value, headers: headers.collect(), timestamp: Timestamp(timestamp_ms) };
        Self { offset: offset.cast_signed(), tries: i16::try_from(tries).unwrap_or(i16::MAX), event }
    }

    /// Returns an upper bound on the encoded size, assuming that the event needs its own batch.
    pub fn most_bytes(&self) -> usize {
        HEADER_BYTES + AROUND_EVENT + self.event.bytes() + AROUND_HEADER * self.event.headers.len()
    }
}

/// Encodes one partition's events, given in any order, as batches and acquired ranges.
///
/// # Errors
/// An event exceeds the limits that it was published under.
pub(super) fn batches(mut all: Vec<Record>, epoch: i32) -> Result<(Bytes, Vec<AcquiredRecords>), BatchError> {
    all.sort_unstable_by_key(|record| record.offset);
    let (mut bytes, mut acquired) = (BytesMut::new(), Vec::new());
    for run in all.chunk_by(|one, next| one.offset + 1 == next.offset && one.tries == next.tries) {
        let mut batch = BatchBuilder::new(Codec::None).with_limits(Limits::STORED);
        run.iter().try_for_each(|record| batch.push(&record.event))?;
        let (first, last) = (&run[0], &run[run.len() - 1]);
        let (offset, epoch) = (Offset(first.offset.cast_unsigned()), LogEpoch(epoch.cast_unsigned()));
        bytes.extend_from_slice(&stamped(batch.build()?, offset, epoch));
        let range = AcquiredRecords::default().with_first_offset(first.offset).with_last_offset(last.offset);
        acquired.push(range.with_delivery_count(first.tries));
    }
    Ok((bytes.freeze(), acquired))
}

#[cfg(test)]
mod tests {
    use meridian_batch::decode;

    use super::*;

    #[test]
    fn a_large_event_is_given() {
        let event = Event { value: Some(vec![7; 5 << 20].into()), ..Event::default() };
        let (batch, _) = batches(vec![Record { offset: 3, tries: 1, event: event.clone() }], 0).unwrap();
        let given = decode(batch, &Limits::STORED).unwrap().next().unwrap();
        assert!(given.offset == Offset(3) && given.event == event);
    }
}
