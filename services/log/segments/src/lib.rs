//! The objects that tiered storage keeps in a bucket (docs/internals/tiered-storage.md).
//!
//! A stream's *segments* hold its batches, and its *manifest* lists the segments. Every object is immutable, and is
//! encrypted with its own key, which is stored only in the reference to that object.

mod cache;
mod codec;
mod error;
mod keys;
mod manifest;
mod object;
mod segment;
mod store;
mod summary;
#[cfg(test)]
mod tests;

pub use cache::LruCache;
pub use error::{FormatError, SegmentError};
pub use keys::{KeyError, MasterKeys, SecretKey};
pub use manifest::Manifest;
pub use object::{ObjectName, ObjectRef, STREAMS_PREFIX, stream_prefix};
pub use segment::{BLOCK_BYTES, Piece, Segment, SegmentBuilder, TieredBatch};
pub use store::{Seek, SegmentStore};
pub use summary::RangeSummary;
