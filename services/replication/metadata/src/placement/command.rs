//! Commands of the placement state machine.

use meridian_types::{Boot, ClusterUuid, DiskUuid, LeaderEpoch, NodeId, RegionId, SetVersion, ShardId};

use super::rows::{ReplicaMove, SkippedTransaction};
use crate::zones::NodeZone;

/// A batch of changes, which are applied or rejected independently and in order. Retrying a change is safe: it either
/// succeeds again or is rejected as stale.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Command {
    pub changes: Vec<PlacementChange>,
}

/// A change to a region's placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlacementChange {
    /// Bootstraps the region. Valid only as the first change.
    Bootstrap(BootstrapPlacement),
    /// Adds a node, or updates a known node's addresses.
    JoinNode(JoinRequest),
    /// Moves all replicas off a node.
    DrainNode { node: NodeId },
    /// Lets a node take replicas again.
    UndrainNode { node: NodeId },
    /// Records that a node has started. Requires feature level 14.
    RecordBoot { node: NodeId, boot_number: Boot },
    /// Sets or clears the zone of a node. Requires feature level 14.
    SetNodeZone(NodeZone),
    /// Removes a drained node. Its id and disk are rejected permanently.
    RemoveNode { node: NodeId },
    /// Sets the replication factor. Replica sets adjust one node at a time.
    SetReplicationFactor {
        /// The number of replicas per shard. At least 1, and at most the number of active nodes.
        replicas: u8,
    },
    CreateShard {
        shard: ShardId,
        /// The initial replica set.
        members: Vec<NodeId>,
    },
    /// Removes a shard of a shard set that the region no longer stores. Does nothing if the shard does not exist.
    RemoveShard(ShardId),
    /// Starts an election.
    BeginEpoch {
        shard: ShardId,
        /// The epoch to start, which must be higher than all of the shard's earlier epochs.
        epoch: LeaderEpoch,
    },
    /// Makes `node` the shard's leader, which completes the election for the shard's latest epoch.
    Elect {
        shard: ShardId,
        /// Must be the shard's latest epoch.
        epoch: LeaderEpoch,
        /// The new leader, which must be a member.
        node: NodeId,
        /// The node's boot number when it promised the epoch. The election becomes void once the node restarts.
        boot_number: Boot,
    },
    /// Sets or clears the shard's learner.
    SetLearner {
        shard: ShardId,
        /// Must match the replica set's current version.
        replica_set_version: SetVersion,
        /// `None` clears the learner.
        node: Option<NodeId>,
    },
    /// Adds or removes one member, and starts the next epoch.
    ChangeReplicaSet {
        shard: ShardId,
        /// The version of the replica set to be changed. Must match the set's current version.
        replica_set_version: SetVersion,
        /// The new replica set.
        members: Vec<NodeId>,
    },
    /// Completes a replica set change by dropping the previous set, once a leader elected by the new set has committed
    /// a frame.
    FinishReplicaSetChange {
        shard: ShardId,
        /// The epoch of the leader that the new set elected, and that has committed a frame.
        epoch: LeaderEpoch,
    },
    /// Replaces the whole replica set, and starts the next epoch. See [`super::ShardRow::restorer`].
    RestoreShard {
        shard: ShardId,
        /// Must match the shard's latest epoch.
        latest_epoch: LeaderEpoch,
        members: Vec<NodeId>,
        restorer: NodeId,
    },
    /// An operator's request to move a replica.
    MoveReplica {
        shard: ShardId,
        /// The member to replace.
        from_node: NodeId,
        /// The node that receives the replica.
        to_node: NodeId,
    },
    /// Cancels a [`PlacementChange::MoveReplica`].
    CancelReplicaMove { shard: ShardId },
    /// Requires feature level 14.
    Balancing(BalancingChange),
    /// Creates or updates the record of a skipped transaction: an open transaction of another region for which readers
    /// no longer wait.
    PutSkippedTransaction(SkippedTransaction),
    /// Removes the record of a skipped transaction.
    RemoveSkippedTransaction(SkippedTransaction),
}

/// A change that concerns automatic balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BalancingChange {
    SetPaused(bool),
    /// A move that the balancer chose. Rejected while balancing is paused or the shard is pinned.
    AutomaticMove(ShardId, ReplicaMove),
    /// An operator's move, which replaces an automatic one and pins the shard.
    PinnedMove(ShardId, ReplicaMove),
    UnpinAll,
}

/// The change that bootstraps a region's placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapPlacement {
    /// The cluster that the region belongs to.
    pub cluster: ClusterUuid,
    pub region: RegionId,
    /// Replicas per shard, at least 1.
    pub replication_factor: u8,
    /// The region's founders.
    pub nodes: Vec<JoinRequest>,
}

/// A node's identity and addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    /// Node ids start at 1.
    pub node: NodeId,
    /// The UUID of the joining node's disk, which is part of the node's identity.
    pub disk: DiskUuid,
    /// `host:port` of the peer listener.
    pub peer_address: String,
    /// The address that clients connect to.
    pub client_address: String,
}
