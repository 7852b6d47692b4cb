//! Row types stored in a region's placement.

use meridian_types::{
    Boot, ClusterUuid, DiskUuid, Lane, LeaderEpoch, NodeId, Offset, ProducerId, RegionId, SetVersion,
    Timestamp,
};

/// The identity and replication factor of a bootstrapped region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionInfo {
    pub cluster: ClusterUuid,
    pub region: RegionId,
    /// Replicas per shard, at least 1.
    pub replication_factor: u8,
}

/// Whether a node can be assigned replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    Active,
    /// The node takes no new replicas, and its existing ones are moved away.
    Draining,
}

/// A node: a server process and its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRow {
    /// The disk is part of the node's identity. A node with a new disk needs a new id.
    pub disk: DiskUuid,
    /// `host:port` of the peer listener.
    pub peer_address: String,
    /// The address that clients connect to.
    pub client_address: String,
    pub state: NodeState,
    /// The highest boot number that the node has reported. A disk that knows only a lower one was rolled back.
    pub last_boot: Boot,
}

/// A shard's elected leader. It includes the node's boot number, so that a restarted process leads nothing until it is
/// elected again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ElectedLeader {
    pub epoch: LeaderEpoch,
    pub node: NodeId,
    pub boot_number: Boot,
}

/// A request to move a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaMove {
    /// The member to replace.
    pub from_node: NodeId,
    /// The node that receives the replica.
    pub to_node: NodeId,
}

/// A shard's replica set and its leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRow {
    /// Version of the replica set, starting at 1.
    pub replica_set_version: SetVersion,
    /// The replica set, sorted and never empty.
    pub members: Vec<NodeId>,
    /// A node that replicates the log but does not count towards a majority yet.
    pub learner: Option<NodeId>,
    /// The previous replica set, kept until a leader of the current set has committed a frame. Until then, elections
    /// need a majority of both sets.
    pub previous_members: Option<Vec<NodeId>>,
    /// The leader epoch that began with the last change of the replica set, or 0 if the set never changed.
    pub replica_set_change_epoch: LeaderEpoch,
    /// The highest epoch started, or 0 if there is none.
    pub latest_epoch: LeaderEpoch,
    /// The last elected leader. Superseded if [`ShardRow::latest_epoch`] is higher.
    pub last_elected_leader: Option<ElectedLeader>,
    /// A replica move that an operator or the balancer requested and that has not finished.
    pub pending_move: Option<ReplicaMove>,
    /// During a restore: the member that collects the surviving frames. No other node can be elected until a majority
    /// of the members has its log.
    pub restorer: Option<NodeId>,
}

impl ShardRow {
    /// Returns the leader elected in the latest epoch, if that election has finished.
    pub fn leader(&self) -> Option<ElectedLeader> {
        self.last_elected_leader.filter(|elected| elected.epoch == self.latest_epoch)
    }

    /// Whether the node is in the current or the previous replica set.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.members.contains(&node)
            || self.previous_members.as_ref().is_some_and(|previous| previous.contains(&node))
    }

    /// Whether the node is a voter of this shard, its learner, or the source or target of its pending move. Members of
    /// the previous replica set count as voters, because an election may still need them.
    pub fn involves_node(&self, node: NodeId) -> bool {
        self.is_voter(node)
            || self.learner == Some(node)
            || self.pending_move.is_some_and(|pending| pending.from_node == node || pending.to_node == node)
    }

    /// Returns the members of the current and previous replica sets, sorted.
    pub fn voters(&self) -> Vec<NodeId> {
        let mut voters = self.members.clone();
        voters.extend(self.previous_members.iter().flatten());
        voters.sort_unstable();
        voters.dedup();
        voters
    }
}

/// An open transaction in a lane of another region, which this region's readers have stopped waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkippedTransaction {
    /// The transaction's lane, which another region writes.
    pub lane: Lane,
    /// The producer of the transaction.
    pub producer: ProducerId,
    pub first_offset: Offset,
    /// The lane's end offset when the transaction was skipped. The skip does not apply to batches after this offset,
    /// because their arrival shows that the origin region is reachable again.
    pub lane_end_offset: Offset,
    pub skipped_at: Timestamp,
    /// When this region learned that the skipped transaction had committed after all. `None` if it has not.
    pub commit_discovered_at: Option<Timestamp>,
}

/// Returns the size of a majority of `members`.
pub fn majority_size(members: &[NodeId]) -> usize {
    members.len() / 2 + 1
}
