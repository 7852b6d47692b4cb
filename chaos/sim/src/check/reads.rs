//! Checks that a linearizable read sees everything that was acknowledged before it started.

use meridian_types::{NodeId, Seq, ShardId};

/// Checks that a read's `committed_seq` covers `acked_seq`, the highest seq acknowledged before the read started.
pub fn check_read_sees_acked_frames(
    node: NodeId,
    shard: ShardId,
    committed_seq: Seq,
    acked_seq: Seq,
) -> Result<(), String> {
    if committed_seq >= acked_seq {
        return Ok(());
    }
    Err(format!(
        "node {node} answers a read of shard {shard} with {committed_seq}, and {acked_seq} was acknowledged before it began"
    ))
}
