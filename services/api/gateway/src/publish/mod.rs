//! Publishing: events and batches go to their shards' leaders, and offsets come back.
//!
//! Flows in: requests of publishers. Flows out: batches for shards, and an answer for each. Must never answer that a batch is
//! stored before its shard says so.

pub mod batch;
pub(crate) mod batch_stream;
pub mod durability;
pub(crate) mod events;
pub(crate) mod idempotent;
pub mod limits;
pub(crate) mod pending_answers;
pub(crate) mod sent_batch;
