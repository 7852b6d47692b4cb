//! Size limits for batches and events.

use meridian_types::limits;

/// Size limits for a batch. The defaults are the API's limits ([`meridian_types::limits`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchLimits {
    /// The maximum size of a batch as it is sent and stored, in bytes.
    pub max_batch_bytes: usize,
    /// The maximum decompressed size of the records, in bytes. This bounds the memory used for decoding.
    pub max_uncompressed_bytes: usize,
    /// The maximum total size of an event's key, value, header keys and header values, in bytes.
    pub max_event_bytes: usize,
    /// The maximum number of headers per event. Empty headers add nothing to `max_event_bytes` but still use memory.
    pub max_headers_per_event: usize,
    /// The maximum number of events in a batch.
    pub max_events: usize,
}

impl BatchLimits {
    /// The API's limits.
    pub const DEFAULT: Self = Self {
        max_batch_bytes: limits::BATCH_BYTES,
        max_uncompressed_bytes: limits::BATCH_BYTES,
        max_event_bytes: limits::EVENT_BYTES,
        max_headers_per_event: 1024,
        max_events: limits::BATCH_EVENTS,
    };

    /// The limits for reading stored batches. A stream may allow, or once have allowed, larger events than the default.
    pub const FOR_STORED_BATCHES: Self = Self { max_event_bytes: limits::BATCH_BYTES, ..Self::DEFAULT };
}

impl Default for BatchLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}
