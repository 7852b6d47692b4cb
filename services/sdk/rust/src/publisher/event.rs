//! The event that an application publishes, and its acknowledgement.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::Header;
use meridian_types::{Hlc, Lane, Offset, Partition, Timestamp};

use crate::trace::Trace;

/// An event to publish.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// The key. Events with the same key go to the same partition, which preserves their order. Events without a key
    /// are distributed round-robin, one batch at a time.
    pub key: Option<Bytes>,
    /// The value. `None` is a tombstone, which differs from an empty value.
    pub value: Option<Bytes>,
    /// The headers, in order.
    pub headers: Vec<Header>,
    /// The event's timestamp. Defaults to the current time.
    pub timestamp: Option<Timestamp>,
    /// The target partition. If set, it overrides partitioning by key.
    pub partition: Option<Partition>,
}

impl Event {
    /// Creates an event with a value and no key.
    pub fn new(value: impl Into<Bytes>) -> Self {
        Self { value: Some(value.into()), ..Self::default() }
    }

    /// Sets the key.
    #[must_use]
    pub fn with_key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Appends a header.
    #[must_use]
    pub fn with_header(mut self, key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push(Header { key: key.into(), value: Some(value.into()) });
        self
    }

    /// Adds trace context headers, unless the event already has a `traceparent` header.
    #[must_use]
    pub fn with_trace(mut self, trace: &Trace) -> Self {
        trace.add_to_headers(&mut self.headers);
        self
    }

    /// Adds the caller's current trace context, if there is one.
    pub(super) fn with_current_trace(self) -> Self {
        #[cfg(feature = "opentelemetry")]
        if let Some(trace) = Trace::current() {
            return self.with_trace(&trace);
        }
        self
    }

    /// Sets the timestamp.
    #[must_use]
    pub fn at(mut self, timestamp: Timestamp) -> Self {
        self.timestamp = Some(timestamp);
        self
    }

    /// Returns the event's size in bytes, as counted for limits and memory accounting.
    pub(super) fn size_bytes(&self) -> usize {
        let len_or_zero = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
        let headers: usize = self.headers.iter().map(|h| h.key.len() + len_or_zero(&h.value)).sum();
        len_or_zero(&self.key) + len_or_zero(&self.value) + headers
    }

    /// Sets the target partition, overriding partitioning by key.
    #[must_use]
    pub fn to_partition(mut self, partition: Partition) -> Self {
        self.partition = Some(partition);
        self
    }
}

/// The acknowledgement of a stored event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    /// The event's lane.
    pub lane: Lane,
    /// The event's offset in its lane.
    pub offset: Offset,
    /// The hybrid logical clock (HLC) time at which the event was stored.
    pub hlc: Hlc,
    /// The regions in which the event is known to be durable.
    pub regions: Arc<[String]>,
    /// Whether the event was deduplicated: an earlier attempt stored it, but the response was lost.
    pub duplicate: bool,
    /// The time from `send` to the acknowledgement.
    pub latency: Duration,
}
