//! The events that users publish and consume.

use bytes::Bytes;
use meridian_types::{Offset, Timestamp};

/// The latest timestamp that an event may carry, in Unix milliseconds (the year 10889). This limit fits the 48 bits of
/// a hybrid logical clock. It also catches a timestamp that was given in microseconds by mistake.
pub const MAX_TIMESTAMP_MS: i64 = (1 << 48) - 1;

/// An event header. An event can have several headers with the same key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Header {
    /// The header's name.
    pub key: String,
    /// The header's value. `None` (null) differs from an empty value.
    pub value: Option<Bytes>,
}

/// A message that is published to a stream: a key, a value, headers and a timestamp.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Event {
    /// The event's key. Events with the same key go to the same partition. `None` (null) differs from an empty key.
    pub key: Option<Bytes>,
    /// The event's payload. `None` (null) is a tombstone and differs from an empty value.
    pub value: Option<Bytes>,
    /// The event's headers, in order.
    pub headers: Vec<Header>,
    /// The time of the event, as set by its producer.
    pub timestamp: Timestamp,
}

impl Event {
    /// Returns the size that counts towards the event limit: the bytes of the key, value, header keys and header
    /// values.
    pub fn payload_bytes(&self) -> usize {
        let len_or_zero = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
        let header_bytes: usize = self.headers.iter().map(|h| h.key.len() + len_or_zero(&h.value)).sum();
        len_or_zero(&self.key) + len_or_zero(&self.value) + header_bytes
    }
}

/// An event with its offset in a lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The event's offset in its lane.
    pub offset: Offset,
    /// The event's key, value, headers and timestamp.
    pub event: Event,
}
