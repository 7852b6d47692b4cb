//! Actions that the driver asks its caller to perform.

use meridian_types::{LeaderEpoch, NodeId, SetVersion, ShardId};

use meridian_metadata::placement::{ElectedLeader, PlacementChange};

/// An action for the caller. A step produces at most one proposal, and at most one message of each kind per node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Propose these changes as one command, and report the outcome as [`super::DriverInput::PlacementChanged`] or
    /// [`super::DriverInput::ProposalFailed`].
    Propose(Vec<PlacementChange>),
    /// Ask a node to promise that it will reject shard leaders with epochs lower than these. Pass its response back as
    /// [`super::DriverInput::FenceResponses`].
    Fence { node: NodeId, epochs: Vec<(ShardId, LeaderEpoch)> },
    /// Send election results to a node. No response is expected, because heartbeats show whether the elected node
    /// leads.
    AnnounceElections { node: NodeId, elections: Vec<ElectionResult> },
}

/// The result of an election: a shard's leader and replica set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectionResult {
    pub shard: ShardId,
    pub elected_leader: ElectedLeader,
    /// Version of the replica set.
    pub replica_set_version: SetVersion,
    pub members: Vec<NodeId>,
    /// A node that replicates the log but does not count towards a majority.
    pub learner: Option<NodeId>,
}
