//! Defines the messages between the replicas of a shard (docs/internals/replication.md).
//!
//! Each message is valid only in the leader epoch that it carries. The protocol tolerates reordered, duplicated and
//! lost messages.

use meridian_storage::{ChainHash, Frame};
use meridian_types::{LeaderEpoch, LogEnd, LogEpoch, Seq, SetVersion};

/// Identifies a frame in a log's history. Two logs that contain the same point agree on everything before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPoint {
    /// The frame's seq. [`Seq::ZERO`] is the point before the first frame.
    pub seq: Seq,
    /// The frame's log epoch.
    pub epoch: LogEpoch,
    /// The frame's chain hash.
    pub chain_hash: ChainHash,
}

impl LogPoint {
    /// The point before the first frame of every log.
    pub const START: Self = Self { seq: Seq::ZERO, epoch: LogEpoch(0), chain_hash: ChainHash::GENESIS };

    /// Returns the epoch and seq, which elections compare.
    pub fn to_log_end(self) -> LogEnd {
        LogEnd { epoch: self.epoch, seq: self.seq }
    }
}

/// A message between two replicas of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaMessage {
    /// A new leader announces itself, so that followers resend any `ProbeLogMatch` that it ignored before its election.
    NewLeader { epoch: LeaderEpoch },
    /// A follower asks whether the leader's log contains `point`, to find where their logs match. The follower starts
    /// with its own log end.
    ProbeLogMatch {
        /// The epoch of the leader that the sender follows.
        epoch: LeaderEpoch,
        /// The number of this probe, which the response repeats. The follower uses the number to ignore responses to
        /// earlier probes, which must not cause a truncation.
        probe_attempt: u32,
        probed_point: LogPoint,
        /// Whether damage may have destroyed frames that the follower reported as flushed. If so, the leader must
        /// discard the follower's earlier flush reports.
        in_doubt: bool,
        /// Whether `point` is known to be committed or to come from this leader. If so, the leader accepts the point
        /// even if the leader has since deleted the frame at that point.
        is_known_to_match: bool,
    },
    /// From the leader: the leader's log does not contain the point that the follower probed. The two logs may still
    /// share a point at or below `leader_point`.
    LogMismatch {
        epoch: LeaderEpoch,
        /// The attempt number of the `ProbeLogMatch` that this message answers.
        probe_attempt: u32,
        /// The leader's newest frame whose seq and epoch are both at most those of the point in the follower's `ProbeLogMatch`.
        leader_point: LogPoint,
    },
    /// The leader confirms that its log contains the point from the follower's `ProbeLogMatch`. The follower truncates its own
    /// log after that point and appends the frames that follow.
    LogMatch {
        epoch: LeaderEpoch,
        /// The attempt number of the `ProbeLogMatch` that this message answers.
        probe_attempt: u32,
        /// The last point that both logs have.
        last_common_point: LogPoint,
        /// The last frame of the leader's log. `None` if the leader runs an older build that does not send it.
        leader_end_seq: Option<Seq>,
    },
    /// From the leader: the next frames of the log.
    Frames {
        epoch: LeaderEpoch,
        /// Consecutive frames, in seq order.
        frames: Vec<Frame>,
        /// The seq of the leader's last committed frame.
        committed_seq: Seq,
    },
    /// The leader announces how far the log is committed.
    Committed {
        epoch: LeaderEpoch,
        /// The last committed frame.
        seq: Seq,
    },
    /// From a follower: the seq up to which its log matches the leader's log and is on stable storage.
    Flushed {
        epoch: LeaderEpoch,
        /// The replica set version known to the follower. The leader ignores reports for other versions.
        replica_set_version: SetVersion,
        /// The last flushed frame that is known to match the leader's log.
        seq: Seq,
    },
    /// From the leader: asks followers to confirm that it still leads.
    ConfirmLeadership {
        epoch: LeaderEpoch,
        /// A counter that matches `LeadershipConfirmed` responses to this leadership check.
        confirmation_round: u64,
    },
    /// From a follower: confirms that the recipient is still the leader, as the follower has not promised to follow a
    /// higher epoch.
    LeadershipConfirmed {
        epoch: LeaderEpoch,
        /// Identifies the leadership check that this message answers. Copied from the `ConfirmLeadership` message.
        confirmation_round: u64,
    },
    /// From any replica: it has promised a higher epoch, so the recipient's epoch is over.
    Fenced {
        /// The sender's highest promised epoch.
        promised_epoch: LeaderEpoch,
    },
}
