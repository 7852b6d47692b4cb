//! Cluster metadata: the catalog and placement state machines, and the openraft groups that replicate them.
//!
//! Reads come from the local replica and need no quorum, unless the caller asks for a linearizable barrier. This crate
//! is never on the data path: publishing, subscribing and mirroring use the last known state.

pub mod catalog;
mod group;
mod machine;
pub mod members;
pub mod placement;
mod raft;
pub mod reconcile;
mod store;
#[cfg(test)]
mod tests_support;
pub mod zones;

pub use group::{
    BootstrapError, CatalogGroup, CatalogHandle, ConnectError, DesiredMembersFn, DiskProgress,
    FatalErrorHandler, MisaddressedMessage, PeerChannels, PlacementGroup, PlacementHandle, ProposeError,
    RaftGroup, RaftGroupConfig, RaftGroupHandle, RaftRole, RaftRouter, RaftServer, RaftStartError,
    RaftStatus, StaleStateError, aborting_fatal_error_handler,
};
pub use machine::{StateMachine, UnsupportedDataError};
pub use members::QuorumStatus;
pub use store::{StoreError, StoredRaftGroup};
