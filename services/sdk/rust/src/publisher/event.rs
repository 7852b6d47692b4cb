//! The event that an application publishes, and its acknowledgement.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{DELIVER_AT_HEADER, DeliveryTimeError, Header, delivery_delay};
use meridian_types::{Clock as _, Hlc, Lane, Offset, Partition, SystemClock, Timestamp};
use meridian_wire::{ApiError, Reason};

use super::error::{PublishError, Stored};
use crate::trace::Trace;

/// A pseudo-header carries an event's idempotency key to the publisher, which removes it. A new field would break the
/// struct literals of existing programs. The header's name is this prefix and the key.
const IDEMPOTENCY_KEY_PREFIX: &str = ":idempotency-key:";
/// The pseudo-header's value. It is recognised by its address, so a header copied from a stored event is never a key.
static IDEMPOTENCY_KEY_MARKER: [u8; 1] = *b"!";
const MAX_IDEMPOTENCY_KEY_BYTES: usize = 256;

fn idempotency_key_in(header: &Header) -> Option<&str> {
    let is_marked = header.value.as_ref()?.as_ptr() == IDEMPOTENCY_KEY_MARKER.as_ptr();
    header.key.strip_prefix(IDEMPOTENCY_KEY_PREFIX).filter(|_| is_marked)
}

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

    /// Sets an idempotency key of 1 to 256 bytes, such as an order number. Consumers do not receive it.
    ///
    /// If any publisher has used the key within the stream's idempotency window, nothing is stored, and the [`Ack`] has
    /// the first event's position and [`duplicate`](Ack::duplicate) set. It is therefore safe to publish the event again
    /// after any error or a restart. If that event had other content, this one fails with [`PublishError::Refused`].
    ///
    /// Until the event is sent, the key occupies an entry of [`Event::headers`].
    #[must_use]
    #[doc(alias("deduplication", "Nats-Msg-Id"))]
    pub fn with_idempotency_key(mut self, key: impl Into<String>) -> Self {
        self.headers.retain(|header| idempotency_key_in(header).is_none());
        let mut name: String = key.into();
        name.insert_str(0, IDEMPOTENCY_KEY_PREFIX);
        self.with_header(name, Bytes::from_static(&IDEMPOTENCY_KEY_MARKER))
    }

    /// Sets the time before which work queues do not deliver the event, in the header `meridian-deliver-at`. It must be
    /// at most 30 days ahead, and within the stream's retention. Consumers and groups receive the event immediately.
    #[must_use]
    #[doc(alias("delay", "schedule"))]
    pub fn deliver_at(mut self, time: Timestamp) -> Self {
        self.headers.retain(|header| header.key != DELIVER_AT_HEADER);
        self.with_header(DELIVER_AT_HEADER, time.0.to_string())
    }

    pub(super) fn has_idempotency_key(&self) -> bool {
        self.headers.iter().any(|header| idempotency_key_in(header).is_some())
    }

    /// Sets the default timestamp, and checks the delivery time and the idempotency key.
    pub(super) fn prepare(self) -> Result<PreparedEvent, PublishError> {
        let Self { key, value, mut headers, timestamp, partition } = self;
        let refuse = |reason, message: String| PublishError::Refused {
            error: ApiError::new(reason, message),
            stored: Stored::No,
        };
        let delivery_time = headers.iter().rfind(|header| header.key == DELIVER_AT_HEADER);
        if let Some(value) = delivery_time.and_then(|header| header.value.as_ref()) {
            delivery_delay(value, SystemClock.now()).map_err(|error| match error {
                DeliveryTimeError::TooFarAhead { .. } => refuse(Reason::InvalidArgument, error.to_string()),
                _ => refuse(Reason::BadBatch, error.to_string()),
            })?;
        }
        let key_index = headers.iter().position(|header| idempotency_key_in(header).is_some());
        let parse_key = |index: usize| {
            let mut key = headers.remove(index).key;
            key.replace_range(..IDEMPOTENCY_KEY_PREFIX.len(), "");
            if (1..=MAX_IDEMPOTENCY_KEY_BYTES).contains(&key.len()) {
                return Ok(key);
            }
            let message = format!(
                "invalid idempotency key of {} bytes: expected 1 to {MAX_IDEMPOTENCY_KEY_BYTES} bytes of text",
                key.len()
            );
            Err(refuse(Reason::InvalidArgument, message))
        };
        let idempotency_key = key_index.map(parse_key).transpose()?;
        let timestamp = timestamp.unwrap_or_else(|| SystemClock.now());
        Ok(PreparedEvent {
            event: meridian_batch::Event { key, value, headers, timestamp },
            partition,
            idempotency_key,
        })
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

/// An event that is ready to be queued.
pub(super) struct PreparedEvent {
    pub(super) event: meridian_batch::Event,
    pub(super) partition: Option<Partition>,
    pub(super) idempotency_key: Option<String>,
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
    /// Whether the event was deduplicated: an earlier attempt stored it, but the response was lost, or its idempotency
    /// key had been used.
    pub duplicate: bool,
    /// The time from `send` to the acknowledgement.
    pub latency: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_of_a_stored_event_is_never_an_idempotency_key() {
        let keyed = Event::new("x").with_idempotency_key("old").with_idempotency_key("a");
        let prepared = keyed.clone().prepare().unwrap();
        assert_eq!((prepared.idempotency_key.as_deref(), prepared.event.headers.len()), (Some("a"), 0));

        let Header { key, value } = &keyed.headers[0];
        let copy = Event::new("x").with_header(key, value.as_ref().unwrap().to_vec()).prepare().unwrap();
        assert_eq!((copy.idempotency_key, copy.event.headers), (None, keyed.headers));
    }
}
