//! Checks that replicas keep their promises to ignore leaders of older epochs (faults 2, 11 and 38). A replica answers
//! a fence only after syncing the promise, reports its synced log end, and never acts in a lower epoch afterwards.

use meridian_shard::FenceResponse;
use meridian_types::{LeaderEpoch, LogEnd, NodeId, ShardId};

use super::stored::StoredLog;

/// Checks that the epoch and log end in a replica's fence response are synced on its disk.
pub fn check_fence_response(
    node: NodeId,
    shard: ShardId,
    response: &FenceResponse,
    stored_log: Option<&StoredLog>,
) -> Result<(), String> {
    let FenceResponse::Promised { epoch, log_end, doubt_start_seq, .. } = response else { return Ok(()) };
    let (promised_epoch, stored_end) =
        stored_log.map_or((LeaderEpoch(0), LogEnd::default()), |log| (log.promised_epoch, log.end()));
    if promised_epoch < *epoch {
        return Err(format!(
            "node {node} says that it has promised epoch {epoch} of shard {shard}, and its disk has synced {promised_epoch}"
        ));
    }
    if doubt_start_seq.is_none() && stored_end != *log_end {
        return Err(format!(
            "node {node} says that shard {shard} ends at {log_end}, and its disk has synced {stored_end}"
        ));
    }
    Ok(())
}

/// Checks that a replica does not act in a leader epoch below the one that it promised.
pub fn check_epoch_promise_kept(
    node: NodeId,
    shard: ShardId,
    action: &str,
    epoch: LeaderEpoch,
    promised_epoch: LeaderEpoch,
) -> Result<(), String> {
    if epoch >= promised_epoch {
        return Ok(());
    }
    Err(format!(
        "node {node} {action} in epoch {epoch} of shard {shard} after it has promised {promised_epoch}"
    ))
}
