//! Coordinates work queues: reads the stream, leases events to workers, applies their settlements and publishes dead
//! letters.
//!
//! A state change, such as a lease, is reported only after the log has persisted it.

mod dead_letter_batch;
mod dead_letters;
mod event_filter;
pub(crate) mod exposure;
mod fetch;
pub mod handle;
pub(crate) mod load;
pub mod maintenance;
mod reader;
pub(crate) mod receive;
pub(crate) mod residency;
mod restore;
pub mod resume;
pub mod retention;
pub mod schedule;
mod transactions;
