//! Tiered storage: uploads, expires, heals and erases the segments of each stream (docs/internals/tiered-storage.md).
//!
//! [`run_tiering`] runs a worker for each stream that this node owns. Each of a worker's tasks decides with the pure
//! functions in `plan`, and changes the tier through one `TierEdit`.

mod batches;
mod compaction;
mod context;
mod draft;
mod edit;
mod error;
mod expiry;
mod healing;
mod history;
mod keys;
mod order_lanes;
mod pieces;
mod plan;
mod repair;
mod rewrite;
mod scheduler;
mod sources;
mod store;
mod sweep;
#[cfg(test)]
mod tests;
mod upload;
mod worker;

pub use context::TieringSettings;
pub use scheduler::run_tiering;
