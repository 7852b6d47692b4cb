//! Reads a lane on whichever node of the region serves it.

use std::collections::BTreeSet;

use meridian_types::{Lane, Offset};
use meridian_wire::{ApiError, Reason};

use crate::lane_read::LaneBatch;
use crate::log_ends::{SURVEY_TIMEOUT, log_ends_in};
use crate::reads::ReadRouter;

/// Returns a lane's end on the confirmed leader of its shard or mirror. No node of the region has read beyond it.
///
/// # Errors
/// NOT_READY, SHARD_UNREACHABLE, DAMAGED.
pub async fn confirmed_lane_end(reads: &ReadRouter, lane: Lane) -> Result<Offset, ApiError> {
    let shard = reads.shard_of(lane).ok_or_else(|| unknown_origin_error(lane))?;
    let (region, shards) = (reads.shard_host().local_origin().region, BTreeSet::from([shard]));
    let leaders = log_ends_in(reads, region, &shards, SURVEY_TIMEOUT).await.leaders;
    let leader = *leaders.get(&shard).ok_or_else(|| reads.shard_unreachable_error(shard))?;
    if leader == reads.local_node().node {
        return Ok(reads.read_local(lane, Offset(u64::MAX), 1).await?.1);
    }
    let read = reads.peers().read_lane(leader, lane, Offset(u64::MAX), 1).await;
    read.map(|(_, end)| end).map_err(|_| reads.shard_unreachable_error(shard))
}

fn unknown_origin_error(lane: Lane) -> ApiError {
    let message = format!("cannot read lane {lane}: this node does not know the lane's origin region");
    ApiError::new(Reason::NotReady, message)
}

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
    let shard = reads.shard_of(lane).ok_or_else(|| unknown_origin_error(lane))?;
    let read_locally = |_| reads.read_local(lane, from, limit_bytes);
    let read_remotely = |node, _| async move {
        let remote_read = reads.peers().read_lane(node, lane, from, limit_bytes as u64).await?;
        Ok((remote_read, BTreeSet::new()))
    };
    let lane_reads = reads.gather_from_all_shards([shard], read_locally, read_remotely).await?;
    debug_assert_eq!(lane_reads.len(), 1, "exactly one replica answers for a shard");
    lane_reads.into_iter().next().ok_or_else(|| reads.shard_unreachable_error(shard))
}
