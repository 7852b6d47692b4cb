//! The node's side of consumer groups and work queues: which of them it coordinates, and how the log keeps what it decides. What it decides is in
//! `meridian_coordination`.
//!
//! Flows in: groups with what has changed of them. Flows out: rows for the log, and when it has kept them.

pub mod coordinator;
pub(crate) mod keeper;
pub mod last_stored;
pub mod memory;
pub mod outlooks;
pub(crate) mod waiters;
