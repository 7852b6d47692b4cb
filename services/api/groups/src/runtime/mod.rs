//! Hosts the consumer groups and work queues that this node coordinates, and persists their changes as rows in the
//! shard's log.
//!
//! The decision logic is in `meridian_coordination`.

pub mod catch_up;
pub mod coordinator;
pub(crate) mod home_nodes;
pub mod last_stored;
pub mod memory;
pub(crate) mod row_locks;
pub(crate) mod row_writer;
pub(crate) mod waiters;
