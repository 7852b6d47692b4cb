//! Reads a lane on whichever node of the region serves it.

use std::collections::BTreeSet;

use meridian_types::{Lane, Offset};
use meridian_wire::{ApiError, Reason};

use crate::lane_read::LaneBatch;
use crate::reads::ReadRouter;

/// Reads batches of a lane, up to `limit_bytes` but at least one batch. Also returns the lane's end on the serving
/// node.
///
/// # Errors
/// NOT_READY, SHARD_UNREACHABLE, DAMAGED.
pub async fn read_lane_in_region(
    reads: &ReadRouter,
    lane: Lane,
    from: Offset,
    limit_bytes: usize,
) -> Result<(Vec<LaneBatch>, Offset), ApiError> {
    let unknown_origin_error = || {
        ApiError::new(
            Reason::NotReady,
            format!("cannot read lane {lane}: this node does not know the lane's origin region"),
        )
    };
    let shard = reads.shard_of(lane).ok_or_else(unknown_origin_error)?;
    let read_locally = |_| reads.read_local(lane, from, limit_bytes);
    let read_remotely = |node, _| async move {
        let remote_read = reads.peers().read_lane(node, lane, from, limit_bytes as u64).await?;
        Ok((remote_read, BTreeSet::new()))
    };
    let lane_reads = reads.gather_from_all_shards([shard], read_locally, read_remotely).await?;
    debug_assert_eq!(lane_reads.len(), 1, "exactly one replica answers for a shard");
    lane_reads.into_iter().next().ok_or_else(|| reads.shard_unreachable_error(shard))
}
