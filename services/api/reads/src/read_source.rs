//! Chooses the replica from which a shard is read. Performs no I/O.

use std::collections::BTreeSet;

use meridian_region::Holders;
use meridian_types::NodeId;

/// The replica from which a shard is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadSource {
    /// No reachable node serves the shard.
    Nowhere,
    /// This node's own replica.
    Here,
    /// Another node's replica.
    At(NodeId),
}

/// Prefers this node, then the leader (which has all the data), then the current source, then any other replica.
pub fn choose(now: ReadSource, holders: &Holders, shunned: &BTreeSet<NodeId>) -> ReadSource {
    if holders.here {
        return ReadSource::Here;
    }
    let mut open = holders.others.iter().copied().filter(|node| !shunned.contains(node));
    let leader = holders.leader.filter(|leader| !shunned.contains(leader));
    let stays = match now {
        ReadSource::At(node) => open.clone().find(|open| *open == node),
        ReadSource::Here | ReadSource::Nowhere => None,
    };
    leader.or(stays).or_else(|| open.next()).map_or(ReadSource::Nowhere, ReadSource::At)
}
