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

pub use group::{
    BootstrapError, CatalogGroup, CatalogHandle, Config, ConnectError, DesiredMembersFn, FatalHandler,
    GroupHandle, PeerChannels, PlacementGroup, PlacementHandle, ProposeError, RaftGroup, RaftRouter,
    RaftServer, Role, StaleStateError, StartError, Status, StrayMessage, abort_handler,
};
pub use machine::{StateMachine, UnsupportedError};
pub use members::QuorumStatus;
pub use store::{StoreError, StoredGroup};
