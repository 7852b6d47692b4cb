//! Defines the status snapshot of a shard's replica (log positions, role and health), which other components can watch.

use meridian_storage::ChainHash;
use meridian_types::{Hlc, LeaderEpoch, NodeId, Seq};

use crate::{Replica, ReplicationError};

/// Totals over the applied frames of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardTotals {
    pub event_count: u64,
    /// Payload bytes of Events frames.
    pub payload_bytes: u64,
}

/// A snapshot of a shard's log positions (such as appended, committed and applied), role and health on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaProgress {
    /// The last frame handed to the volume.
    pub appended_seq: Seq,
    /// The last committed frame.
    pub committed_seq: Seq,
    /// The last applied frame. Readers can read up to here.
    pub applied_seq: Seq,
    /// On the leader, the last applied frame that a majority of the current replica set is known to have. On other
    /// nodes, the same as `applied_seq`.
    pub majority_durable_seq: Seq,
    /// The last applied seq that is recorded and synced in the volume, so that it survives a crash.
    pub persisted_applied_seq: Seq,
    /// The chain hash of the last appended frame.
    pub chain_hash: ChainHash,
    /// The HLC timestamp of the last applied frame.
    pub applied_hlc: Hlc,
    /// Total events and payload bytes in the applied frames.
    pub totals: ShardTotals,
    /// The highest epoch that this replica has promised in an election. The replica ignores the leaders of all earlier
    /// epochs.
    pub promised_epoch: LeaderEpoch,
    /// The epoch in which this node leads. `None` if it is not the leader.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The leader that this replica follows, and its epoch.
    pub followed_leader: Option<(NodeId, LeaderEpoch)>,
    /// Whether this node leads, and a majority of the replicas has every frame that this node had when it was elected.
    pub has_majority_caught_up: bool,
    /// Whether the replica accepts publishes (in the origin) or frames (in a mirror).
    pub accepts_writes: bool,
    /// Whether the replica has every frame that was acknowledged before it became leader or follower. Always true for a
    /// leader. True for a follower once it has applied all frames that the leader had when their logs first matched.
    pub is_caught_up: bool,
    /// Whether this replica may have lost the end of its log. Such a replica cannot lead until it has caught up with a
    /// leader.
    pub is_in_doubt: bool,
    /// See [`Replica::is_unsure`].
    pub is_unsure: bool,
    /// See [`Replica::has_just_restarted`].
    pub has_just_restarted: bool,
    /// Whether the replica may have lost an election promise, and so must learn the latest epoch from placement before
    /// it can follow a leader.
    pub awaits_latest_epoch: bool,
    /// The reason why the replica accepts no more frames.
    pub fault: Option<ReplicationError>,
}

impl ReplicaProgress {
    /// Builds a progress snapshot from a replica and the state that the shard's task tracks. `applied_hlc` is the HLC of the
    /// last applied frame, and `totals` covers the applied frames.
    pub fn new(
        replica: &Replica,
        applied_hlc: Hlc,
        totals: ShardTotals,
        persisted_applied_seq: Seq,
        fault: Option<ReplicationError>,
    ) -> Self {
        let marks = replica.log_positions();
        Self {
            appended_seq: marks.appended_seq,
            committed_seq: marks.committed_seq,
            applied_seq: marks.applied_seq,
            majority_durable_seq: replica.durable_seq(),
            persisted_applied_seq,
            chain_hash: replica.chain_hash(),
            applied_hlc,
            totals,
            promised_epoch: replica.promised_epoch(),
            leader_epoch: replica.leader_epoch(),
            followed_leader: replica.followed_leader(),
            has_majority_caught_up: replica.has_majority_caught_up(),
            accepts_writes: replica.accepts_writes(),
            is_caught_up: replica.is_caught_up(),
            is_in_doubt: replica.doubt_start_seq().is_some(),
            is_unsure: replica.is_unsure(),
            has_just_restarted: replica.has_just_restarted(),
            awaits_latest_epoch: replica.awaits_latest_epoch(),
            fault,
        }
    }
}
