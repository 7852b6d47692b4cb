//! Reads the idempotency keys that this node's replicas have applied.

use meridian_storage::index::{IndexError, LaneKeys, has_key_pages};
use meridian_types::{Lane, ShardId, StreamId};

use crate::LogReader;

/// Returns the idempotency keys of a stored lane.
pub fn lane_keys(reader: &LogReader, shard: ShardId, lane: Lane) -> LaneKeys<'_> {
    LaneKeys { index: reader.index(), shard, lane }
}

/// Whether this node's replica of `shard` has any idempotency keys of a stream.
///
/// # Errors
/// Fails if the index cannot be read.
pub fn has_stream_keys(reader: &LogReader, shard: ShardId, stream: StreamId) -> Result<bool, IndexError> {
    has_key_pages(reader.index(), shard, stream)
}
