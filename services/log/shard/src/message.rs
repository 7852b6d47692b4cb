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
pub enum Message {
    /// A new leader announces itself, so that followers resend any `Probe` that it ignored before its election.
    NewLeader { epoch: LeaderEpoch },
    /// A follower asks whether the leader's log contains `point`, to find where their logs match. The follower starts
    /// with its own log end.
    Probe {
        /// The epoch of the leader that the sender follows.
        epoch: LeaderEpoch,
        /// Matches the response to the probe. A response to an earlier probe must not cause a truncation.
        attempt: u32,
        point: LogPoint,
        /// Whether damage may have destroyed frames that the follower reported as flushed. If so, the leader must
        /// discard the follower's earlier flush reports.
        in_doubt: bool,
        /// Whether `point` is known to be committed or to come from this leader. If so, the leader accepts the point
        /// even if it has since deleted that frame.
        is_known_to_match: bool,
    },
    /// From the leader: it does not have the probed point. A common point may exist at or below `leader_point`.
    Mismatch {
        epoch: LeaderEpoch,
        /// The attempt number of the `Probe` that this message answers.
        attempt: u32,
        /// The leader's newest frame whose seq and epoch do not exceed those of the probe.
        leader_point: LogPoint,
    },
    /// From the leader: it has the probed point. The follower truncates its log after that point and appends the frames
    /// that follow.
    Match {
        epoch: LeaderEpoch,
        /// The attempt number of the `Probe` that this message answers.
        attempt: u32,
        /// The last point that both logs have.
        point: LogPoint,
        /// The last frame of the leader's log. `None` if the leader runs an older build that does not send it.
        end: Option<Seq>,
    },
    /// From the leader: the next frames of the log.
    Frames {
        epoch: LeaderEpoch,
        /// Consecutive frames, in seq order.
        frames: Vec<Frame>,
        /// The seq of the leader's last committed frame.
        committed: Seq,
    },
    /// The leader announces how far the log is committed.
    Committed {
        epoch: LeaderEpoch,
        /// The last committed frame.
        seq: Seq,
    },
    /// From a follower: how much of the common log it has on stable storage.
    Flushed {
        epoch: LeaderEpoch,
        /// The replica set version known to the follower. The leader ignores reports for other versions.
        set: SetVersion,
        /// The last flushed frame that is known to match the leader's log.
        seq: Seq,
    },
    /// From the leader: asks followers to confirm that it still leads.
    Confirm {
        epoch: LeaderEpoch,
        /// A counter that matches `Confirmed` responses to this leadership check.
        round: u64,
    },
    /// From a follower: confirms that the recipient still leads, because the follower has not promised a higher epoch.
    Confirmed {
        epoch: LeaderEpoch,
        /// The counter from the `Confirm` message that this message answers.
        round: u64,
    },
    /// From any replica: it has promised a higher epoch, so the recipient's epoch is over.
    Fenced {
        /// The sender's highest promised epoch.
        promised: LeaderEpoch,
    },
}
