//! What the node does for a work queue that coordinates it.
//!
//! Flows in: what workers want and say, and the stream. Flows out: leased events, once the log has kept that they are, and dead letters. Must never
//! tell anybody what the log has not kept.

pub mod care;
mod dead_letters;
pub mod desk;
mod events_at;
pub(crate) mod exposure;
mod letter_batch;
pub(crate) mod load;
mod reader;
mod receive;
mod restore;
pub mod retention;
mod transactions;
pub mod wake;
