//! Configures openraft's generic types for Meridian, and converts them to and from protobuf.

mod convert;

use std::fmt;

use bytes::Bytes;
use openraft::BasicNode;

pub(crate) use convert::{
    InvalidMessageError, entry_from_wire, entry_to_wire, log_id_from_wire, log_id_to_wire,
    snapshot_meta_from_wire, snapshot_meta_to_wire, vote_from_wire, vote_to_wire,
};

/// An encoded state machine command, as stored in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandBytes(pub Bytes);

impl fmt::Display for CommandBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len())
    }
}

/// An encoded state machine reply. Empty for Raft's internal entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplyBytes(pub Bytes);

mod config {
    openraft::declare_raft_types!(
        /// Terms and node ids are `u64`, and a node is described by its peer address.
        pub TypeConfig:
            D = super::CommandBytes,
            R = super::ReplyBytes,
            NodeId = u64,
            Node = openraft::BasicNode,
    );
}
pub use config::TypeConfig;

pub(crate) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
pub(crate) type LogId = openraft::LogId<LeaderId>;
pub(crate) type Vote = openraft::Vote<LeaderId>;
pub(crate) type Entry = openraft::Entry<LeaderId, openraft::EntryPayload<CommandBytes, Membership>>;
pub(crate) type Membership = openraft::Membership<u64, BasicNode>;
pub(crate) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
pub(crate) type Snapshot = openraft::Snapshot<LeaderId, Membership, Bytes>;
