//! Chooses the replica from which a shard is read. Performs no I/O.

use std::collections::BTreeSet;

use meridian_region::ReadableReplicas;
use meridian_types::NodeId;

/// The replica from which a shard is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadSource {
    /// No reachable node serves the shard.
    Unavailable,
    /// This node's own replica.
    Local,
    /// Another node's replica.
    Peer(NodeId),
}

/// Prefers this node, then the leader (which has all the data), then the current source, then any other replica.
pub fn choose_source(
    current: ReadSource,
    holders: &ReadableReplicas,
    excluded: &BTreeSet<NodeId>,
) -> ReadSource {
    if holders.is_locally_readable {
        return ReadSource::Local;
    }
    let mut candidates = holders.live_peers.iter().copied().filter(|node| !excluded.contains(node));
    let leader = holders.leader.filter(|leader| !excluded.contains(leader));
    let current_node = match current {
        ReadSource::Peer(node) => candidates.clone().find(|candidates| *candidates == node),
        ReadSource::Local | ReadSource::Unavailable => None,
    };
    leader.or(current_node).or_else(|| candidates.next()).map_or(ReadSource::Unavailable, ReadSource::Peer)
}
