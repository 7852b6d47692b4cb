//! The inputs and outputs of a group member's state machine.

use std::time::{Duration, Instant};

use meridian_types::{Cursor, Hlc, Lane, Offset, Partition, RegionId};

use super::GroupError;
use crate::SdkError;

/// An input to [`Member::step`].
#[derive(Debug)]
pub(super) enum Input {
    /// Time passed, or the application did something.
    Tick,
    /// A heartbeat got a response.
    HeartbeatAcked {
        heartbeat_id: u64,
        /// When the heartbeat attempt that got this response was sent.
        sent_at: Instant,
        assignment: Assignment,
    },
    /// A heartbeat was rejected or got no response.
    HeartbeatFailed { heartbeat_id: u64, error: SdkError },
    /// The requested commit has finished.
    CommitEnded(CommitOutcome),
}

/// The result of an automatic commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommitOutcome {
    Committed,
    /// No node could serve the commit. A retry may succeed.
    Failed,
    /// The commit was rejected, and retrying cannot help.
    Rejected,
}

/// An action that a [`Member`] asks its session to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// Send this heartbeat and abandon the previous one.
    Heartbeat(Heartbeat),
    /// Commit the processed positions.
    Commit,
    /// Wake the application, which has notifications pending.
    NotifyApplication,
}

/// The fields of a heartbeat request that come from the member's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Heartbeat {
    pub(super) id: u64,
    pub(super) generation: u64,
    pub(super) owned_partition_epochs: Vec<(Partition, u64)>,
    /// The released partitions of which the application has received uncommitted events.
    pub(super) uncommitted_partitions: Vec<Partition>,
    /// The highest HLC of the events that the application has received.
    pub(super) received_hlc: Hlc,
    /// How long the server may delay its response while waiting for a change.
    pub(super) long_poll_timeout: Duration,
    pub(super) is_leaving: bool,
}

/// The partition assignment that the server reports to a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) generation: u64,
    pub(super) partitions: Vec<AssignedPartition>,
    /// The committed positions, which also identify the stream.
    pub(super) cursor: Cursor,
    /// The group's active region if it is not the member's region, and otherwise empty.
    pub(super) active_region: String,
    /// The stream's partition count that the assignment was made for.
    pub(super) stream_partition_count: u32,
    /// Partitions that are equal modulo this number may share keys. 0 if the node does not report it.
    pub(super) unit_count: u32,
    /// The group's filter, or empty.
    pub(super) filter: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AssignedPartition {
    pub(super) partition: Partition,
    pub(super) epoch: u64,
    pub(super) is_revoked: bool,
    pub(super) may_be_redelivered_before: Hlc,
    /// If set, every event that originates in this region is flagged as a possible redelivery, regardless of
    /// `may_be_redelivered_before`.
    pub(super) possibly_redelivered_region: Option<RegionId>,
}

/// A membership change for the application. Notifications are delivered in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MembershipNotification {
    Assigned(Vec<Partition>),
    /// These partitions are being revoked. The application must confirm with [`Member::mark_revoked_partitions_finished`].
    Revoked(Vec<Partition>),
    Lost(Vec<Partition>),
    /// The membership ended with this error. Unless the error is permanent, the member rejoins when the application
    /// next requests an event.
    MembershipEnded(GroupError),
}

/// The partitions to read and their start positions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PartitionReadPlan {
    pub(super) start_cursor: Cursor,
    /// The partitions to read. Never empty.
    pub(super) partitions: Vec<Partition>,
    /// See [`Assignment::stream_partition_count`].
    pub(super) stream_partition_count: u32,
    pub(super) filter: String,
}

impl PartitionReadPlan {
    /// Whether reading under this plan would reach `offset` of `lane`.
    pub(super) fn includes(&self, lane: Lane, offset: Offset) -> bool {
        self.start_cursor.stream == lane.stream
            && self.partitions.contains(&lane.partition)
            && self.start_cursor.next(lane.origin, lane.partition) <= offset
    }
}

/// Details of an event that the member is allowed to deliver to the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DeliveryInfo {
    pub(super) assignment_epoch: u64,
    pub(super) may_be_redelivery: bool,
}

/// Processed positions that are not committed yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PendingCommit {
    pub(super) owned_partition_epochs: Vec<(Partition, u64)>,
    pub(super) cursor: Cursor,
}
