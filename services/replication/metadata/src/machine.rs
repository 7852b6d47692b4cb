//! The trait for a deterministic state machine that a Raft group replicates. The catalog and placement both implement
//! it, so they share the same Raft and storage code.

use bytes::Bytes;
use meridian_types::{ClusterUuid, DiskUuid, NodeId, Timestamp};

/// Default size limit of a command.
pub(crate) const MAX_COMMAND_BYTES: usize = 48 * 1024;

/// The state that a group replicates. Commands, replies and snapshots are protobuf, opaque to Raft.
///
/// `apply` and `restore` must be deterministic. Using a clock, randomness or hash map order would make the replicas
/// diverge.
pub trait StateMachine: Clone + Default + Send + Sync + 'static {
    /// The group's name in messages and on disk.
    const RAFT_GROUP_NAME: &'static str;

    /// Checks that this build can apply the command. Called before a command enters the log.
    ///
    /// # Errors
    /// [`UnsupportedDataError`] if it cannot.
    fn check_supported(command: &[u8]) -> Result<(), UnsupportedDataError>;

    /// Returns the size limit that applies to the given encoded command. A large command is replicated in a message of
    /// its own.
    fn max_command_bytes(_command: &[u8]) -> usize {
        MAX_COMMAND_BYTES
    }

    /// Applies a committed command and returns the reply. A rejected command changes nothing, and its reply gives the
    /// reason.
    ///
    /// # Errors
    /// [`UnsupportedDataError`] if the command is from a newer build. This node must then stop, or its replica would
    /// diverge.
    fn apply(&mut self, command: &[u8]) -> Result<Bytes, UnsupportedDataError>;

    /// Encodes the whole state. Equal states produce equal bytes.
    fn snapshot(&self) -> Bytes;

    /// The inverse of [`StateMachine::snapshot`].
    ///
    /// # Errors
    /// [`UnsupportedDataError`] if this build cannot decode the bytes.
    fn restore(snapshot: &[u8]) -> Result<Self, UnsupportedDataError>;

    /// The cluster that the state belongs to. `None` before bootstrap.
    fn cluster(&self) -> Option<ClusterUuid>;

    /// When the cluster was bootstrapped, if the state records it.
    fn bootstrapped_at(&self) -> Option<Timestamp> {
        None
    }

    /// The disk that `node` is registered with.
    fn disk_of(&self, node: NodeId) -> Option<DiskUuid>;

    /// Whether the node was permanently removed.
    fn is_node_removed(&self, node: NodeId) -> bool;
}

/// The error for a command, reply or snapshot that this build cannot decode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UnsupportedDataError(pub String);
