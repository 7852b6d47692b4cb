//! Defines the inputs that a shard's replica state machine receives, and the effects that it returns for its caller to
//! execute.

use bytes::Bytes;
use meridian_batch::IdempotentProducer;
use meridian_storage::{ChainHash, DroppedFrameRun, EpochPromise, Frame};
use meridian_types::{
    Boot, Hlc, Lane, LeaderEpoch, LogEnd, NodeId, Offset, Partition, ProducerEpoch, Seq, StreamId, TenantId,
};

use crate::ReplicaSet;
use crate::keyed_publish::PublishKeys;
use crate::message::{LogPoint, ReplicaMessage};

/// Matches a publish or a read with its response. Assigned by the shard's task and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A request to append a validated batch.
#[derive(Clone, Debug)]
pub struct ShardPublishRequest {
    pub request_id: RequestId,
    /// The tenant that owns the stream.
    pub tenant: TenantId,
    pub stream: StreamId,
    pub partition: Partition,
    /// A RecordBatch v2 that passed `meridian_batch::validate_batch`.
    pub batch: Bytes,
    /// Number of events in the batch.
    pub event_count: u32,
    /// The idempotent producer named in the batch's header, if any.
    pub producer: Option<IdempotentProducer>,
    /// How the partition was derived from the event keys. `None` if it was not chosen by key.
    pub partitioning: Option<KeyPartitioning>,
    /// Set for a *placed* batch, whose producer sequence is recorded but not checked. Requires feature level 14.
    pub position: Option<BatchPosition>,
    /// Idempotency keys. Only a request to a leader on the same node can have them. Requires feature level 14.
    pub keys: Option<Box<PublishKeys>>,
}

/// The required position of a restored or imported batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchPosition {
    /// The batch is stored only if the lane ends here.
    pub previous_end: Offset,
    /// The offset of the first event.
    pub offset: Offset,
    /// The batch's HLC in its source. Allowed only while the stream is being restored.
    pub original_hlc: Option<Hlc>,
}

/// The effect of restores on a lane, according to the catalog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LaneEra {
    /// The era of new events.
    pub number: u32,
    /// Whether the lane is still receiving the batches of earlier eras from a backup.
    pub is_restoring: bool,
}

/// The catalog and index state that a leader needs to append a batch.
#[derive(Clone, Copy, Debug, Default)]
pub struct AppendContext {
    /// The revision of the stream's home, which is recorded in the batch.
    pub home_revision: Option<u64>,
    pub era: LaneEra,
    /// For a restored batch, the event HLC of the batch before it, if that one is applied.
    pub last_applied_hlc: Hlc,
}

/// A request to write state rows ([`StateRow`](meridian_storage::StateRow)), such as consumer group state, to the shard
/// log.
#[derive(Clone, Debug)]
pub struct StoreStateRowsRequest {
    pub request_id: RequestId,
    /// The tenant that owns the state rows.
    pub tenant: TenantId,
    /// The state rows, encoded as a frame payload.
    pub payload: Bytes,
}

/// Describes how a batch's partition was chosen from its event keys.
///
/// If the stream has gained partitions since the choice, a duplicate batch is still acknowledged, but a new batch is
/// not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPartitioning {
    /// The partition count that the client used to choose the partition.
    pub assumed_partitions: u32,
    /// The stream's current partition count.
    pub current_partitions: u32,
    /// Whether a partition increase moved the batch's keys to this partition. If so, a producer that is new to this
    /// partition may continue the sequence numbers that it used in the previous partition.
    pub may_continue_producer_sequence: bool,
    /// For a home stream, the term in which the batch was not found in its keys' previous partitions. Otherwise 0.
    pub probed_home_term: u16,
}

impl KeyPartitioning {
    /// Describes a client's choice of partition that was based on the stream's current partition count, `partitions`.
    pub const fn new(partitions: u32) -> Self {
        Self {
            assumed_partitions: partitions,
            current_partitions: partitions,
            may_continue_producer_sequence: false,
            probed_home_term: 0,
        }
    }

    /// Returns whether partitions were added after the client chose this one, so that the event keys may now map
    /// elsewhere.
    pub const fn is_outdated(&self) -> bool {
        self.assumed_partitions < self.current_partitions
    }
}

/// The result of a shard leader election, as committed by the region's placement group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardElectionResult {
    /// The new leader's epoch, which is higher than any earlier one.
    pub epoch: LeaderEpoch,
    /// The elected node.
    pub leader: NodeId,
    /// The leader node's boot count at the time of the election. After a restart, the node is not allowed to lead in
    /// this epoch.
    pub leader_boot_count: Boot,
    /// The replica set for this epoch.
    pub replica_set: ReplicaSet,
}

/// An input to the replica's state machine.
#[derive(Clone, Debug)]
pub enum ReplicaInput {
    /// The placement group has started a leader election. The replica must promise not to act in a lower epoch, and
    /// report its log end.
    Fence {
        /// The epoch of the election.
        epoch: LeaderEpoch,
    },
    /// The replica's promise not to act below this epoch is now synced to the volume.
    PromiseSynced { epoch: LeaderEpoch },
    /// The epoch of the shard's latest election, fetched from the placement group after this process started.
    ///
    /// A damaged replica may have lost its record of the epochs that it promised to follow. The replica waits for this
    /// input, because it cannot have promised an epoch higher than the latest.
    LatestEpoch {
        epoch: LeaderEpoch,
        /// Whether the shard has never had a leader, so that no frame was ever written.
        never_had_leader: bool,
    },
    /// The volume has synced a record stating that the log is complete again after damage.
    DoubtCleared,
    /// The seq up to which the log had been applied, as recovered from the volume.
    RecoveredAppliedSeq(Seq),
    /// Placement has elected a leader, so the replica leads or follows.
    Elected(ShardElectionResult),
    /// This node has been removed from the shard's replica set, so its uncommitted frames can be discarded.
    RemovedFromReplicaSet {
        /// The latest epoch that placement has started.
        epoch: LeaderEpoch,
    },
    /// The connection to the leader was re-established, so earlier messages may be lost.
    ReconnectedToLeader,
    /// A message from another replica of the shard.
    PeerMessage {
        /// The node that sent the message.
        node: NodeId,
        message: ReplicaMessage,
        /// The result of the lookup that [`Replica::index_lookup_bound`](crate::Replica::index_lookup_bound) requested.
        applied_point: Option<LogPoint>,
    },
    /// A client's batch.
    Publish(ShardPublishRequest),
    /// A client's batch for a shard that accepts no new batches. It is acknowledged only if it is already stored.
    AcknowledgeIfDuplicate(ShardPublishRequest),
    /// Like `Publish`, for a stream that may have a home or have been restored.
    PublishInContext(ShardPublishRequest, AppendContext),
    /// A request to write state rows, such as consumer group state, to the shard log.
    StoreStateRows(StoreStateRowsRequest),
    /// A linearizable read of the last committed seq.
    ReadCommittedSeq { request_id: RequestId },
    /// A frame that the origin committed, from a mirror link.
    AppendMirrored {
        /// The mirror leader's epoch when the link requested the frame. A frame requested in an earlier epoch is
        /// ignored, because its predecessors may not have been appended.
        epoch: LeaderEpoch,
        frame: Frame,
    },
    /// This node's volume has synced this frame, and all before it.
    Flushed {
        seq: Seq,
        /// The frame's chain hash, used to ignore the report if the frame has since been truncated and replaced.
        chain_hash: ChainHash,
    },
    /// The index has applied all frames up to this seq.
    Applied(Seq),
    /// A checkpoint has been stored in the volume and the index. It replaces a run of frames that the sending node had
    /// already deleted.
    CheckpointInstalled(DroppedFrameRun),
}

/// The acknowledgement of a committed publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishAck {
    /// The lane that stores the batch.
    pub lane: Lane,
    /// The offset of the first event. For a duplicate, this is the original batch's offset.
    pub base_offset: Offset,
    /// The frame's position in the shard.
    pub seq: Seq,
    /// The frame's HLC timestamp.
    pub hlc: Hlc,
    /// Whether the batch was already stored.
    pub is_duplicate: bool,
}

/// The reason why a publish was not assigned an offset.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublishRejection {
    /// This replica is not the leader, or has not yet applied the first frame of its epoch. A retry finds the leader.
    #[error("this node is not the shard's active leader; try again")]
    NotLeader,
    /// The producer has already written with a newer epoch.
    #[error(
        "the producer is fenced: its epoch {received_epoch} is older than the current epoch {current_epoch}; initialise \
     a new producer"
    )]
    ProducerFenced {
        /// The batch's producer epoch.
        received_epoch: ProducerEpoch,
        /// The highest epoch seen for the producer.
        current_epoch: ProducerEpoch,
    },
    /// The shard has no state for the producer, although the batch is not the producer's first.
    #[error("this producer's state has expired, so duplicates cannot be detected; initialise a new producer")]
    ProducerExpired,
    /// The batch's sequence number is not the producer's next one, and the batch is not a retry of a recent batch.
    #[error(
        "sequence {received_sequence} is out of order: expected {expected_sequence}, or a retry of a recent batch"
    )]
    OutOfSequence {
        /// The batch's first sequence.
        received_sequence: i32,
        /// The producer's next sequence.
        expected_sequence: i32,
    },
    /// The batch was not stored, because partitions were added and its keys may now map to another partition.
    #[error(
        "the batch was not stored: the stream now has {partition_count} partitions, and the producer used an \
         older partition count"
    )]
    PartitionsChanged {
        /// The stream's current partition count.
        partition_count: u32,
        /// Whether the batch is its producer's next one in this partition.
        is_next_in_sequence: bool,
    },
    /// Part of the log is damaged on this node and the shard has no leader, so nothing can be appended.
    #[error("part of this shard's log is damaged on this node; appends are rejected until it is repaired")]
    LogDamaged,
    /// The batch was not stored, because this region is leaving the cluster or the shard set.
    #[error(
        "the batch was not stored: this region is being removed from the cluster or from the stream; \
         publish to another region"
    )]
    RegionLeaving,
    #[error("the stream is being restored from a backup; publish again when the restore has finished")]
    StreamRestoring,
    /// The lane does not end at a placed batch's previous end.
    #[error("the batch does not continue its lane, which ends at offset {lane_end}; continue from there")]
    LaneEndMismatch {
        /// The end of the leader's lane, which may not be committed yet.
        lane_end: Offset,
    },
    #[error(
        "the batch's position is invalid: its offset and time must follow those of the lane's previous batch, and its \
         offset must be in the lane's era"
    )]
    InvalidPosition,
    /// New events could rank below the batch.
    #[error(
        "the batch's original time is ahead of this cluster's clock; check the clocks, or try again later"
    )]
    HlcInFuture,
    /// Unlike after `NotLeader`, even a batch without a producer can be sent again.
    #[error("the batch was not stored: the stream is switching to other shards; try again")]
    Switching,
}

/// The reason why a replica stopped accepting replicated frames. The offending frame was not appended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplicationError {
    /// The frame does not continue this replica's hash chain, so the logs have diverged.
    #[error(
        "the replica has diverged from its leader: frame {seq} does not follow local frame {last_local_seq} (the hash \
     chains differ)"
    )]
    ChainMismatch {
        /// The seq of the received frame.
        seq: Seq,
        /// The seq of this replica's last frame.
        last_local_seq: Seq,
    },
    /// The frame violates the ordering rules of its log.
    #[error("frame {seq} is out of order in its log: {reason}")]
    OutOfOrder {
        /// The seq of the received frame.
        seq: Seq,
        /// The rule that the frame violates.
        reason: &'static str,
    },
    /// The shard's leader lacks a frame that this replica knows is committed, so the logs have diverged.
    #[error(
        "the replica has diverged from its leader: frame {seq} is committed, but is missing from the leader's log"
    )]
    LeaderMissingFrame {
        /// The seq of the committed frame that the leader lacks.
        seq: Seq,
    },
}

/// A replica's response to a fence: an election's request to stop acting in lower epochs and report its log end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceResponse {
    /// The replica has promised to ignore leaders of earlier epochs. The promise and the log up to `log_end` are synced to
    /// disk.
    Promised {
        /// The epoch that the replica promised: it now ignores the leaders of all earlier epochs.
        epoch: LeaderEpoch,
        /// The end of the log. For a damaged log, the end of the part that is known to be intact.
        log_end: LogEnd,
        /// See [`crate::Replica::is_unsure`].
        is_unsure: bool,
        /// The first seq that damage may have destroyed, if the replica is in doubt. A replica in doubt cannot lead,
        /// and the election must assume that the replica may once have had the frames from this seq onwards.
        doubt_start_seq: Option<Seq>,
    },
    /// The replica has already promised a higher epoch, or has already led or followed in the requested epoch.
    Rejected {
        /// The epoch that the rejected fence request asked for.
        epoch: LeaderEpoch,
        /// The replica's highest promised epoch.
        promised_epoch: LeaderEpoch,
    },
}

/// An action that a replica requests. Effects are executed in order, and only by `effects.rs` and `task.rs`.
#[derive(Clone, Debug)]
pub enum ReplicaEffect {
    /// Queue this frame for the volume.
    Append(Frame),
    /// Queue a truncation for the volume: every frame after this point is dropped, whether it is written yet or not.
    Truncate {
        /// The last frame to keep. Once the truncation is synced to disk, this frame is also on disk.
        last_kept_point: LogPoint,
    },
    /// Write to the volume the replica's promise to ignore the leaders of earlier epochs, and send [`ReplicaInput::PromiseSynced`]
    /// once the promise is synced.
    WriteEpochPromise(EpochPromise),
    /// Record in the volume that the log is in doubt, because it may lack frames that the replica reported as flushed.
    ///
    /// If `doubt_start_seq` is `None`, record instead that the log is no longer in doubt, and send [`ReplicaInput::DoubtCleared`] once
    /// that record is synced.
    WriteDoubtRecord {
        /// The first seq that may be missing, or `None` if the replica is no longer in doubt.
        doubt_start_seq: Option<Seq>,
    },
    /// Respond to the pending fence requests.
    RespondToFence(FenceResponse),
    /// Apply the frames up to `through_seq` to the index, and record the new applied seq in the same batch.
    Apply {
        /// The last frame to apply.
        through_seq: Seq,
    },
    /// Send a message to another replica. The message may be lost, so a replica that awaits a response repeats its
    /// request after reconnecting.
    Send { to: NodeId, message: ReplicaMessage },
    /// Start sending the follower `to` the commit position and every frame after `after_seq`, including frames not yet
    /// applied. Replaces any earlier `StartFeeding` for that follower.
    StartFeeding {
        to: NodeId,
        /// The leader epoch to send with the frames.
        epoch: LeaderEpoch,
        /// The last frame that the follower has.
        after_seq: Seq,
    },
    /// Stop streaming frames to all followers, because this node no longer leads.
    StopFeeding,
    /// Acknowledge a committed publish.
    Ack { request_id: RequestId, ack: PublishAck },
    /// Reject a publish or a read. The rejected request has changed nothing.
    Reject { request_id: RequestId, reason: PublishRejection },
    /// Respond to a read. Every publish acknowledged before the read arrived is at or below `committed_seq`.
    ReadConfirmed {
        request_id: RequestId,
        /// The seq of the last committed frame.
        committed_seq: Seq,
    },
    /// Mark the link that feeds this replica as faulted, raise the alarm, and stop appending.
    Fault(ReplicationError),
}
