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

/// Chooses the replica to read a shard from. Prefers this node, then the leader (which has all the data), then the
/// current source, then any other replica.
pub fn choose_read_source(
    current_source: ReadSource,
    replicas: &ReadableReplicas,
    excluded_nodes: &BTreeSet<NodeId>,
) -> ReadSource {
    if replicas.is_locally_readable {
        return ReadSource::Local;
    }
    let mut candidates = replicas.live_peers.iter().copied().filter(|node| !excluded_nodes.contains(node));
    let leader = replicas.leader.filter(|leader| !excluded_nodes.contains(leader));
    let current_node = match current_source {
        ReadSource::Peer(node) => candidates.clone().find(|candidates| *candidates == node),
        ReadSource::Local | ReadSource::Unavailable => None,
    };
    leader.or(current_node).or_else(|| candidates.next()).map_or(ReadSource::Unavailable, ReadSource::Peer)
}

/// Like [`choose_read_source`], but prefers a replica in this node's zone to the leader. Use it to deliver events, but
/// not to look up the end of a lane, which a follower learns later.
pub fn choose_delivery_source(
    current_source: ReadSource,
    replicas: &ReadableReplicas,
    excluded_nodes: &BTreeSet<NodeId>,
) -> ReadSource {
    match replicas.zone_peer {
        Some(node) if !replicas.is_locally_readable && !excluded_nodes.contains(&node) => {
            ReadSource::Peer(node)
        }
        _ => choose_read_source(current_source, replicas, excluded_nodes),
    }
}
