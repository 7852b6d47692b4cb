//! API limits. Exceeding a limit causes an error that names it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::settings::{MaxMessageBytes, Setting};

/// The default maximum event size, in bytes of key, value and headers. A stream can allow larger events; see
/// [`event_bytes`].
pub const EVENT_BYTES: usize = 1024 * 1024;
/// The highest event size limit that a stream can be given, in bytes. It leaves room for one such event and its framing
/// in an uncompressed batch.
pub const LARGE_EVENT_BYTES: usize = BATCH_BYTES - 16 * 1024;
/// The stream label that stores the Kafka topic setting `max.message.bytes`.
pub const MESSAGE_BYTES_LABEL: &str = MaxMessageBytes::LABEL;
/// The maximum batch size, in bytes, both as sent and after decompression.
pub const BATCH_BYTES: usize = 8 * 1024 * 1024;
/// The maximum number of partitions in a stream.
pub const PARTITIONS: u32 = 1024;
/// The maximum length of a stream, tenant or region name, in bytes.
pub const NAME_BYTES: usize = 249;
/// The maximum number of events in a batch.
pub const BATCH_EVENTS: usize = 1_000_000;
/// The maximum number of cuts in one `RestoreCuts` call.
pub const RESTORED_CUTS: usize = 256;

/// The maximum number of batches in one `PlaceBatches` call.
pub const PLACED_BATCHES: usize = 1024;
/// The highest node id, because a producer id embeds the node id in 15 bits.
pub const NODE_IDS: u32 = (1 << 15) - 1;
/// The maximum number of a region's own shards (those in no shard set). The shard numbers of shard sets start at this
/// value.
pub const SHARDS: u16 = 1024;
/// The maximum total number of shards in the shard sets that are in use.
pub const SET_SHARDS: u16 = 1024;
/// The default number of shards in a region.
pub const DEFAULT_SHARDS: u16 = 16;
/// The maximum number of lanes in a cursor: partitions times origins, with room for incarnations.
pub const CURSOR_LANES: usize = 64 * 1024;
/// The longest that a publish may wait for other regions before it is acknowledged. A longer wait would make publishers
/// replace the connection as unresponsive.
pub const REGIONS_WITHIN: Duration = Duration::from_secs(30);

/// Returns the `max.message.bytes` setting in a stream's labels, capped at the maximum batch size, or `None` if it is
/// not set.
pub fn message_bytes(labels: &BTreeMap<String, String>) -> Option<usize> {
    MaxMessageBytes::get(labels).map(|bytes| bytes.0.min(BATCH_BYTES as u64) as usize)
}

/// Returns the maximum event size of a stream with these labels, in bytes.
pub fn event_bytes(labels: &BTreeMap<String, String>) -> usize {
    message_bytes(labels).map_or(EVENT_BYTES, |bytes| bytes.clamp(EVENT_BYTES, LARGE_EVENT_BYTES))
}
