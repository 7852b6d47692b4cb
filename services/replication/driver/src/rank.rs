//! Ranks nodes for a shard by rendezvous hashing, so that replicas and leaders spread evenly and few move when a node
//! joins or leaves.

use meridian_types::{NodeId, ShardId};

/// Whether nodes are ranked as replicas or as leaders. The rankings are independent, so a shard's first-choice replica
/// is not always its first-choice leader.
#[derive(Clone, Copy, Debug)]
pub(super) enum NodeRankingPurpose {
    Replica = 1,
    Leader = 2,
}

/// Returns a pseudo-random score for how strongly `shard` prefers `node`; higher is better. Correctness does not depend
/// on the score, so different releases may compute it differently.
pub(super) fn node_rank_for_shard(ranking: NodeRankingPurpose, shard: ShardId, node: NodeId) -> u64 {
    let shard = (u64::from(shard.origin.to_u32()) << 16) | u64::from(shard.no.0);
    splitmix64(splitmix64(splitmix64(ranking as u64) ^ shard) ^ u64::from(node.0))
}

/// Hashes `value` with splitmix64 (Steele, Lea, Flood 2014): its increment, followed by its finalizer.
fn splitmix64(value: u64) -> u64 {
    let mut hash = value.wrapping_add(0x9E37_79B9_7F4A_7C15);
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    hash ^ (hash >> 31)
}
