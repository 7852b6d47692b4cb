//! The placement state machine: a region's nodes, and the replica sets and leaders of its shards.
//!
//! It must not do I/O, read a clock or use randomness. It does not judge liveness: the driver does, and its proposals
//! are validated here against the state alone. A command is a batch whose changes succeed or fail independently.

mod apply;
mod balancing;
mod command;
mod convert;
mod convert_rows;
mod elections;
mod machine;
mod nodes;
mod reply;
mod rows;
mod sets;
mod skips;
mod snapshot;
mod state;
#[cfg(test)]
mod tests;

pub use command::{BalancingChange, BootstrapPlacement, Command, JoinRequest, PlacementChange};
pub use machine::reply_from_bytes;
pub use reply::{ChangeOutcome, PlacementError, PlacementErrorCode, Reply};
pub use rows::{
    ElectedLeader, NodeRow, NodeState, RegionInfo, ReplicaMove, ShardRow, SkippedTransaction, majority_size,
};
pub use state::Placement;
