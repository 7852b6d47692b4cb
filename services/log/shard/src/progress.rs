//! Defines the status snapshot that a shard publishes to its watchers.

use meridian_storage::ChainHash;
use meridian_types::{Hlc, LeaderEpoch, NodeId, Seq};

use crate::{Replica, ReplicationError};

/// Totals over the applied frames of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardTotals {
    pub events: u64,
    /// Payload bytes of Events frames.
    pub bytes: u64,
}

/// A snapshot of a shard's marks, role and health on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The last frame handed to the volume.
    pub appended: Seq,
    /// The last committed frame.
    pub committed: Seq,
    /// The last applied frame. Readers can read up to here.
    pub applied: Seq,
    /// On the leader, the last applied frame that a majority of the current replica set is known to have. On other
    /// nodes, the same as `applied`.
    pub durable: Seq,
    /// The last applied seq that is recorded and synced in the volume, so that it survives a crash.
    pub persisted_applied: Seq,
    /// The chain hash of the last appended frame.
    pub chain_hash: ChainHash,
    /// The HLC timestamp of the last applied frame.
    pub hlc: Hlc,
    /// Totals over the applied frames.
    pub totals: ShardTotals,
    /// The highest epoch that this replica has promised, in an election, not to act below.
    pub promised_epoch: LeaderEpoch,
    /// The epoch in which this node leads. `None` if it is not the leader.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The leader that this replica follows, and its epoch.
    pub followed_leader: Option<(NodeId, LeaderEpoch)>,
    /// Whether this node leads, and a majority of the replicas has every frame that this node had when it was elected.
    pub is_settled: bool,
    /// Whether the replica accepts publishes (in the origin) or frames (in a mirror).
    pub is_ready: bool,
    /// Whether the replica has every frame that was acknowledged before it took its role. True if it leads, or has
    /// applied all frames that its leader had when their logs first matched.
    pub is_caught_up: bool,
    /// Whether the end of the log may be lost on this node. It cannot lead until it has caught up with a leader.
    pub is_damaged: bool,
    /// Whether the replica may have lost an election promise, and so must learn the latest epoch from placement before
    /// it can follow a leader.
    pub awaits_latest_epoch: bool,
    /// The reason why the replica accepts no more frames.
    pub fault: Option<ReplicationError>,
}

impl Progress {
    /// Builds a snapshot from a replica and the state that its task tracks. `hlc` and `totals` refer to the applied
    /// frames.
    pub fn new(
        replica: &Replica,
        hlc: Hlc,
        totals: ShardTotals,
        persisted_applied: Seq,
        fault: Option<ReplicationError>,
    ) -> Self {
        let marks = replica.marks();
        Self {
            appended: marks.appended,
            committed: marks.committed,
            applied: marks.applied,
            durable: replica.durable_seq(),
            persisted_applied,
            chain_hash: replica.chain_hash(),
            hlc,
            totals,
            promised_epoch: replica.promised_epoch(),
            leader_epoch: replica.leader_epoch(),
            followed_leader: replica.followed_leader(),
            is_settled: replica.is_settled(),
            is_ready: replica.is_ready(),
            is_caught_up: replica.is_caught_up(),
            is_damaged: replica.doubt_from().is_some(),
            awaits_latest_epoch: replica.awaits_latest_epoch(),
            fault,
        }
    }
}
