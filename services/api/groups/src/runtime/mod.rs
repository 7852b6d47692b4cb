//! Hosts the consumer groups and work queues that this node coordinates, and persists their changes as rows in the
//! shard's log.
//!
//! The decision logic is in `meridian_coordination`.

pub mod coordinator;
pub(crate) mod row_writer;
pub mod last_stored;
pub mod memory;
pub mod catch_up;
pub(crate) mod waiters;
