//! Reads the events that only the region's bucket still stores (docs/internals/tiered-storage.md).

pub mod batches;
mod catalog_sync;
mod chunks;
pub(crate) mod digests;
pub mod extents;
pub mod monitor;
pub mod read;

pub use crate::bucket::{access, bucket_wait, errors};
