//! Consumer groups and work queues as the node decides them that leads the shard whose log keeps them. Pure: time comes in.
//!
//! Flows in: signs of life of members, and the positions that they commit; what workers want and say. Flows out: who has which partitions or events
//! of a stream, and rows for the log. Must never give a partition to a member while another one may still commit for it, or an event to two workers.
#![allow(missing_docs)] // Most of what is public here are fields and cases whose names say what they are.

mod assignment;
pub mod backlog;
pub mod census;
pub mod colocation;
pub mod departed;
pub mod export;
pub mod group;
pub mod kafka;
pub mod queue;
pub mod queue_settings;
pub mod stored;
pub mod transactions;
