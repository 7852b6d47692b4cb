//! The state of one shard on a simulated node: the production replica state machine, plus the data that the production
//! shard task would hold.

use std::collections::{BTreeMap, VecDeque};

use meridian_shard::checkpoint_queue::CheckpointQueue;
use meridian_shard::{
    LogPoint, Replica, ReplicaSet, ReplicationError, RequestId, ShardKind, ShardPublishRequest, ShardTotals,
};
use meridian_storage::{ChainHash, Frame, FrameIndexUpdate, VolumeEntry};
use meridian_types::{Hlc, LeaderEpoch, NodeId, Seq, ShardId};

/// A frame that is appended to the log but not yet applied to the index.
pub struct UnappliedFrame {
    pub index_update: FrameIndexUpdate,
    pub is_flushed: bool,
}

/// The leader's replication state for one follower.
#[derive(Clone, Copy, Debug)]
pub struct FollowerProgress {
    pub epoch: LeaderEpoch,
    pub next_seq: Seq,
    /// Last committed seq sent to the follower.
    pub last_sent_committed_seq: Seq,
    /// Connection to the follower. Replication to the follower stops when the connection closes.
    pub connection_id: u64,
    /// Whether a send is already scheduled.
    pub is_send_scheduled: bool,
}

/// A request that waits for the replica's response.
#[derive(Clone, Debug)]
pub enum PendingRequest {
    /// One publish attempt by a client.
    Publish { client: usize, batch_id: u64, publish: Box<ShardPublishRequest> },
    /// A linearizable read, with the highest seq acknowledged before it started.
    Read { acked_seq: Seq },
    /// A mirror's fetch that starts beyond the source's log end. Before rejecting the fetch, the source waits for a
    /// majority to confirm that the source is still the leader.
    ConfirmLeadership { connection_id: u64, from_seq: Seq, chain_hash_before: ChainHash },
}

/// One shard's replica in a simulated process, with the state that the production shard task keeps.
pub struct ShardHost {
    pub kind: ShardKind,
    pub replica: Replica,
    pub unapplied_frames: VecDeque<UnappliedFrame>,
    /// The replica's log as built from its effects, for the checkers. Frame n is at index n − 1.
    pub log: Vec<Frame>,
    pub unsubmitted_volume_entries: Vec<VolumeEntry>,
    /// Last applied seq submitted to the volume.
    pub last_written_applied_seq: Seq,
    pub is_applied_seq_write_scheduled: bool,
    pub totals: ShardTotals,
    pub applied_hlc: Hlc,
    pub fault: Option<ReplicationError>,
    /// Unanswered requests to promise a leader epoch, each with that epoch and its sender.
    pub pending_fences: Vec<(LeaderEpoch, NodeId)>,
    pub pending_requests: BTreeMap<RequestId, PendingRequest>,
    pub follower_progress: BTreeMap<NodeId, FollowerProgress>,
    /// The shard's replica set at the time when this replica was last elected leader.
    pub replica_set: Option<ReplicaSet>,
    /// The last observed leader epoch, and the seq up to which that epoch's leader considered each node's log flushed.
    pub flushed_seqs_seen_by_leader: (LeaderEpoch, BTreeMap<NodeId, Seq>),
    /// The last committed seq that the invariant checkers have checked.
    pub invariants_checked_through_seq: Seq,
    /// Whether this mirror's next progress report to its cross-region link is scheduled.
    pub is_progress_report_scheduled: bool,
    /// Whether the replica is waiting for placement to report the shard's latest leader epoch.
    pub is_querying_latest_epoch: bool,
    /// The seq from which unapplied frames are discarded. Applies only to a shard from before the region was restored.
    pub discard_from_seq: Option<Seq>,
    /// Applied seq that recovery found in the volume.
    pub applied_seq_found_on_recovery: Seq,
    /// Mirrored frames that follow a checkpoint, buffered until that checkpoint can be applied.
    pub checkpoint_queue: CheckpointQueue,
    pub is_checkpoint_skip_scheduled: bool,
    /// Whether any frames were deleted or skipped on this replica.
    pub has_dropped_frames: bool,
    pub last_skipped_seq: Seq,
    pub is_past_incarnation: bool,
}

impl ShardHost {
    /// Queues a write of the applied seq to the volume, if the seq has advanced.
    pub fn queue_applied_seq_write(&mut self, shard: ShardId) {
        let applied_seq = self.replica.log_positions().applied_seq;
        if applied_seq > self.last_written_applied_seq {
            self.last_written_applied_seq = applied_seq;
            self.unsubmitted_volume_entries.push(VolumeEntry::AppliedSeq { shard, through_seq: applied_seq });
        }
    }

    pub fn log_point(&self, seq: Seq) -> Option<LogPoint> {
        let header = self.log.get(usize::try_from(seq.0.checked_sub(1)?).ok()?)?.header;
        Some(LogPoint { seq, epoch: header.log_epoch, chain_hash: header.chain_hash })
    }

    /// Returns up to `max_frames` frames starting at `from`, for sending to a follower.
    pub fn log_from(&self, from: Seq, max_frames: usize) -> Vec<Frame> {
        let start_index = usize::try_from(from.0.saturating_sub(1)).unwrap_or(usize::MAX);
        self.log.iter().skip(start_index).take(max_frames).cloned().collect()
    }
}
