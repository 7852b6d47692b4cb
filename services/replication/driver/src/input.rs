//! Inputs of the placement driver.

use std::collections::BTreeMap;

use meridian_types::{Boot, LeaderEpoch, LogEnd, NodeId, Seq, ShardId};

use super::balance::{LoadReport, WaitReason};

/// An event for the driver to handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DriverInput {
    /// A timer tick, expected about every 20 ms. A timeout fires on the first tick after it expires.
    Tick,
    Heartbeat(Heartbeat),
    /// A connection to the node was reset or refused. The node is considered dead unless a heartbeat arrives soon.
    ConnectionBroken {
        node: NodeId,
    },
    /// A node's response to a fence request.
    FenceResponses {
        node: NodeId,
        /// The boot number of the responding node, which increases with each restart.
        boot_number: Boot,
        /// The node's responses to the fence request, one per shard.
        responses: Vec<FenceResponse>,
    },
    /// The placement state has changed.
    PlacementChanged,
    /// A proposal failed, or its outcome is unknown.
    ProposalFailed,
    /// All shards that this region should have. Missing ones are created.
    DesiredShards(Vec<ShardId>),
    Load(LoadReport),
    /// The catalog's reason to postpone balancing. Initially [`WaitReason::UpgradeNotFinalised`].
    BalancingBlocked(Option<WaitReason>),
}

/// A node's liveness report, sent about every 100 ms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    pub node: NodeId,
    pub boot_number: Boot,
    /// Whether the node's free disk space has fallen to the reserved minimum. Such a node takes no new replicas.
    pub is_disk_full: bool,
    /// Whether the node is about to exit. It gives up leadership, but keeps its replicas.
    pub is_stopping: bool,
    pub led_shards: Vec<LeaderReport>,
    /// The last seq of each shard that the node stores but that has no replica set, as after a restore.
    /// For a shard of the region's past incarnations, the last applied seq, even if the shard has a replica set.
    pub unplaced_shard_end_seqs: BTreeMap<ShardId, Seq>,
}

/// A leader's status for one shard, sent in its heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderReport {
    pub shard: ShardId,
    pub epoch: LeaderEpoch,
    /// Whether the leader has committed a frame in this epoch.
    pub has_committed_in_epoch: bool,
    /// The highest seq that the leader has applied and that a majority of the replica set has flushed.
    pub durable_seq: Seq,
    /// The learner (a new replica that does not vote yet), if it has nearly caught up with the leader's log.
    pub caught_up_learner: Option<NodeId>,
}

/// A replica's response to a fence request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceResponse {
    pub shard: ShardId,
    /// The epoch in the fence request. The replica was asked to promise to reject all lower epochs.
    pub epoch: LeaderEpoch,
    pub outcome: FenceOutcome,
}

/// Whether a replica promised the requested epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceOutcome {
    /// The replica has durably promised to reject lower epochs, for this request or an earlier one.
    Promised {
        /// The end of the replica's log as of its last fsync. Unsynced frames may follow.
        log_end: LogEnd,
        /// If the replica's log is damaged, the first seq from which frames may be missing. Such a replica cannot be
        /// elected, and elections assume that it may have stored the missing frames.
        damaged_from_seq: Option<Seq>,
        /// Whether recovery discarded the replica's last writes. They were acknowledged only if its disk is corrupt.
        is_unsure: bool,
        /// Whether the replica has neither led nor caught up since its node started.
        has_just_restarted: bool,
    },
    /// The replica has already promised the requested epoch, or a higher one, in another election.
    Rejected { promised_epoch: LeaderEpoch },
}
