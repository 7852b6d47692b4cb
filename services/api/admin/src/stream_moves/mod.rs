//! Copies a stream to other shards, and switches its writes to the copy (docs/internals/stream-moves.md).
//!
//! One node coordinates each move. The others keep no state between its steps, so any node can fail at any point.

mod append;
pub mod coordinator;
mod layout;
mod local_reads;
mod local_survey;
mod round;
mod rules;
mod step_io;
pub(crate) mod steps;
mod survey;
mod tier_fill;
mod tier_reads;
mod verify;
