//! The publish path: sends events and batches to their shards' leaders and returns their offsets.
//!
//! A batch is never acknowledged before its shard has acknowledged it.

mod abandon;
pub mod batch;
pub(crate) mod batch_stream;
mod confirm;
mod contract;
mod delivery_times;
pub mod durability;
mod errors;
pub(crate) mod events;
mod evicted_durability;
pub mod forwarded;
pub(crate) mod idempotent;
pub mod limits;
pub mod once;
pub(crate) mod pending_responses;
pub mod placed;
pub mod repaired;
pub mod resend;
mod route;
pub mod saved_order;
pub(crate) mod sent_batch;
