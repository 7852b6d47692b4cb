//! Finds the nodes whose replica of a shard can serve reads.

use meridian_metadata::placement::NodeState;
use meridian_shard::ReplicaProgress;
use meridian_types::{NodeId, ShardId};

use crate::region::Region;

/// The nodes that can serve reads of a shard, as known locally.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadableReplicas {
    /// Whether this node can serve reads of the shard.
    pub is_locally_readable: bool,
    /// The leader, if it is another node and is alive.
    pub leader: Option<NodeId>,
    /// Another node in this node's zone that leads the shard or [is in sync](Region::is_read_replica).
    pub zone_peer: Option<NodeId>,
    /// The other live nodes of the shard's replica set, in the order in which this node tries to read from them.
    pub live_peers: Vec<NodeId>,
    /// All members, for error messages. Empty if the shard's placement is not known here.
    pub replica_set_members: Vec<NodeId>,
}

impl Region {
    /// Returns the nodes that can serve reads of a shard.
    pub fn readable_replicas(&self, shard: ShardId) -> ReadableReplicas {
        let placement = self.placement();
        let Some(row) = placement.shard(shard) else { return ReadableReplicas::default() };
        let local_node = self.0.identity.node;
        let is_live_peer = |node: &NodeId| *node != local_node && self.is_live(*node);
        let mut live_peers: Vec<NodeId> = row.members.iter().copied().filter(is_live_peer).collect();
        if !live_peers.is_empty() {
            // Rotate the list by node ID and shard number, so that different nodes read from different replicas.
            let rotation_offset = (local_node.0 as usize + usize::from(shard.no.0)) % live_peers.len();
            live_peers.rotate_left(rotation_offset);
        }
        let leader = row.leader().map(|elected| elected.node).filter(|leader| live_peers.contains(leader));
        let zone_peer = leader.into_iter().chain(live_peers.iter().copied()).find(|node| {
            placement.zones().are_same(local_node, *node)
                && (Some(*node) == leader || self.is_read_replica(*node, shard))
        });
        ReadableReplicas {
            is_locally_readable: self.serves_reads(shard),
            leader,
            zone_peer,
            live_peers,
            replica_set_members: row.members.clone(),
        }
    }

    /// Whether readers may prefer `node` to the shard's leader: its replica is in sync, and the node is live and neither
    /// draining nor stopping. Always false for a node without a zone.
    pub fn is_read_replica(&self, node: NodeId, shard: ShardId) -> bool {
        let placement = self.placement();
        placement.shard(shard).is_some_and(|row| row.members.contains(&node))
            && placement.node(node).is_some_and(|row| row.state == NodeState::Active)
            && self.is_live(node)
            && !self.0.stop_states.is_stopping(node)
            && self.0.replica_lag.keeps_up(node, shard)
    }

    /// Returns whether the local replica can serve reads. Learners and removed replicas cannot. A replica that has lost
    /// the end of its log can serve reads only as the leader or the only member, because as a follower it would never
    /// receive new frames.
    pub fn serves_reads(&self, shard: ShardId) -> bool {
        let (state, local_node) = (self.placement(), self.0.identity.node);
        let Some(row) = state.shard(shard).filter(|row| row.members.contains(&local_node)) else {
            return false;
        };
        let local_replica = self.0.shard_host.get().and_then(|host| host.get(shard));
        // A mirror that has stopped with a fault is unhealthy, because it accepts no more frames.
        let is_healthy = |progress: ReplicaProgress| {
            progress.fault.is_none() && (!progress.is_in_doubt || progress.leader_epoch.is_some())
        };
        local_replica.is_some_and(|replica| row.members.len() == 1 || is_healthy(replica.progress()))
    }
}
