//! The index: where each frame lies, and what the frames so far add up to.
//!
//! Flows in: runs of committed and flushed frames of one shard, in the order of their seqs. Flows out: places of frames
//! by seq, offset and time, the state of lanes and producers, usage, and each shard's applied mark. All effects of a run
//! and the mark are one atomic batch, so the mark always says exactly what the rows hold. The index is derived from the
//! volume: it has no log of its own, a crash takes it back to its last flush, and the shard replays from the mark found
//! there. It must never read a clock, the catalog or the payload of events, and never hold a place of a frame that is not flushed.
//!
//! [`keys`] is the on-disk format on one screen. [`KeyValue`] is the floor it stands on: [`RocksKeyValue`] in a node,
//! [`MemoryKeyValue`] in simulations; one conformance suite is run by both.

mod apply;
mod changes;
#[cfg(test)]
mod conformance;
mod dead_files;
mod dropping;
mod error;
mod kept;
mod kept_reading;
pub mod keys;
mod kv;
mod memory;
mod rocks;
mod row_cache;
mod row_error;
mod rows;
mod transactions;
mod transactions_reading;
mod typed;

pub use apply::{FrameEffects, ProducerBatch};
pub use changes::LaneChanges;
pub use dead_files::DeadBytes;
pub use dropping::{Settled, Skipped, Trimmed};
pub use error::IndexError;
pub use keys::Family;
pub use kv::{Batch, Change, Direction, KeyRange, KeyValue, KvError, Pair};
pub use memory::MemoryKeyValue;
pub use rocks::{RocksConfig, RocksKeyValue};
pub use row_error::RowError;
pub use rows::{AppliedMark, LaneState, Usage};
pub use transactions::{Fate, Fates, OpenTransaction, TransactionStep};
pub use typed::{CursorKind, Index, Located};

pub use crate::producer_state::{PRODUCER_BATCHES, ProducerState, RememberedBatch};
