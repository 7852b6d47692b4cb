//! What the node does for a work queue that coordinates it.
//!
//! Flows in: what workers want and say, and the stream. Flows out: leased events, once the log has kept that they are, and dead letters. Must never
//! tell anybody what the log has not kept.

mod care;
mod dead_letters;
pub(crate) mod desk;
mod events_at;
mod exposure;
mod letter_batch;
mod load;
mod reader;
mod receive;
mod retention;
mod transactions;
mod wake;
