//! The limits of the interface, each with an error that names it.

use std::collections::BTreeMap;
use std::time::Duration;

/// The largest event: key, value and headers together, in bytes. A stream may take larger ones: [`event_bytes`].
pub const EVENT_BYTES: usize = 1024 * 1024;
/// The largest event of any stream: with the lengths of its headers it still fits a batch that is not compressed.
pub const LARGE_EVENT_BYTES: usize = BATCH_BYTES - 16 * 1024;
/// The label of a stream that is its topic's `max.message.bytes`.
pub const MESSAGE_BYTES_LABEL: &str = "kafka.max.message.bytes";
/// The largest batch as it is sent, and the cap on what it may decompress to, in bytes.
pub const BATCH_BYTES: usize = 8 * 1024 * 1024;
/// The most partitions that a stream may have.
pub const PARTITIONS: u32 = 1024;
/// The longest stream, tenant or region name, in bytes.
pub const NAME_BYTES: usize = 249;
/// The most events in a batch: offset deltas are 31 bits, and so many are never useful.
pub const BATCH_EVENTS: usize = 1_000_000;
/// The highest number of a node: producer ids have 15 bits for it.
pub const NODE_IDS: u32 = (1 << 15) - 1;
/// The most shards of a region's incarnation.
pub const SHARDS: u16 = 1024;
/// Shards of a region, unless set.
pub const DEFAULT_SHARDS: u16 = 16;
/// The most lanes in a cursor: partitions times origins, with room for incarnations.
pub const CURSOR_LANES: usize = 64 * 1024;
/// The longest that a publisher has an answer wait for other regions: a connection without answers is replaced.
pub const REGIONS_WITHIN: Duration = Duration::from_secs(30);

/// The `max.message.bytes` of a stream with these labels, as far as a batch can have so many. None: it has none.
pub fn message_bytes(labels: &BTreeMap<String, String>) -> Option<usize> {
    let bytes: usize = labels.get(MESSAGE_BYTES_LABEL)?.parse().ok()?;
    Some(bytes.min(BATCH_BYTES))
}

/// The largest event that a stream with these labels takes, in bytes.
pub fn event_bytes(labels: &BTreeMap<String, String>) -> usize {
    message_bytes(labels).map_or(EVENT_BYTES, |bytes| bytes.clamp(EVENT_BYTES, LARGE_EVENT_BYTES))
}
