//! Finds the nodes whose replica of a shard can serve reads.

use meridian_shard::Progress;
use meridian_types::{NodeId, ShardId};

use crate::region::Region;

/// The nodes that can serve reads of a shard, as known locally.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadableReplicas {
    /// Whether this node can serve reads of the shard.
    pub is_locally_readable: bool,
    /// The leader, if it is another node and is alive.
    pub leader: Option<NodeId>,
    /// The other live members, in the order in which this node tries them.
    pub live_peers: Vec<NodeId>,
    /// All members, for error messages. Empty if the shard's placement is not known here.
    pub members: Vec<NodeId>,
}

impl Region {
    /// Returns the nodes that can serve reads of a shard.
    pub fn readable_replicas(&self, shard: ShardId) -> ReadableReplicas {
        let state = self.placement();
        let Some(row) = state.shard(shard) else { return ReadableReplicas::default() };
        let local_node = self.0.identity.node;
        let is_live_peer = |node: &NodeId| *node != local_node && self.is_live(*node);
        let mut live_peers: Vec<NodeId> = row.members.iter().copied().filter(is_live_peer).collect();
        if !live_peers.is_empty() {
            // Spread the readers of different nodes over the members.
            let rotation_offset = (local_node.0 as usize + usize::from(shard.no.0)) % live_peers.len();
            live_peers.rotate_left(rotation_offset);
        }
        let leader = row.leader().map(|elected| elected.node).filter(|leader| live_peers.contains(leader));
        ReadableReplicas {
            is_locally_readable: self.serves_reads(shard),
            leader,
            live_peers,
            members: row.members.clone(),
        }
    }

    /// Whether the local replica can serve reads. Learners and removed replicas cannot. A replica that has lost the end
    /// of its log cannot advance as a follower, so it serves reads only if it is the leader or the only member.
    pub fn serves_reads(&self, shard: ShardId) -> bool {
        let (state, local_node) = (self.placement(), self.0.identity.node);
        let Some(row) = state.shard(shard).filter(|row| row.members.contains(&local_node)) else {
            return false;
        };
        let local_replica = self.0.shard_host.get().and_then(|host| host.get(shard));
        // A faulted mirror counts as unhealthy, because it accepts no more frames.
        let is_healthy = |progress: Progress| {
            progress.fault.is_none() && (!progress.is_damaged || progress.leader_epoch.is_some())
        };
        local_replica.is_some_and(|replica| row.members.len() == 1 || is_healthy(replica.progress()))
    }
}
