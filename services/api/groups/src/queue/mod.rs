//! Coordinates work queues: reads the stream, leases events to workers, applies their settlements and publishes dead
//! letters.
//!
//! A state change, such as a lease, is reported only after the log has persisted it.

pub mod maintenance;
mod dead_letters;
pub mod handle;
mod fetch;
pub(crate) mod exposure;
mod dead_letter_batch;
pub(crate) mod load;
mod reader;
mod receive;
mod restore;
pub mod retention;
mod transactions;
pub mod resume;
