//! The index: maps seqs, offsets and times to frame locations, and holds lane, producer and usage state.
//!
//! The index applies runs of committed, flushed frames of one shard in seq order. A run's rows and the shard's applied
//! mark (its last applied seq) are written in one atomic batch, so the mark always matches the rows.
//!
//! The index is derived from the volume and has no log of its own: a crash rolls the index back to its last flush, and
//! each shard replays from its applied mark. The index never reads a clock, the catalog or event payloads, and never
//! points to an unflushed frame.
//!
//! [`keys`] describes the on-disk format. [`KeyValueStore`] is the underlying store: [`RocksKeyValue`] in a node and
//! [`MemoryKeyValue`] in simulations. Both run the same conformance suite.

mod apply;
mod changes;
#[cfg(test)]
mod conformance;
mod dead_bytes;
mod erase;
mod error;
pub mod keys;
mod kv;
mod memory;
mod rocks;
mod row_cache;
mod row_error;
mod rows;
mod state_queries;
mod state_rows;
mod transaction_queries;
mod transactions;
mod trim;
mod typed;

pub use apply::{FrameEffects, ProducerBatch};
pub use changes::LaneChanges;
pub use dead_bytes::DeadBytes;
pub use error::IndexError;
pub use keys::Family;
pub use kv::{Direction, KeyRange, KeyValuePair, KeyValueStore, KvBatch, KvChange, KvError};
pub use memory::MemoryKeyValue;
pub use rocks::{RocksConfig, RocksKeyValue};
pub use row_error::RowError;
pub use rows::{AppliedMark, LaneState, UsageRow};
pub use transactions::{OpenTransaction, TransactionStatus, TransactionStatuses, TransactionStep};
pub use trim::{CompactionResult, SkipCounts, TrimResult};
pub use typed::{CursorKind, Index, IndexedFrame};

pub use crate::producer_state::{MAX_RECENT_BATCHES, ProducerState, RecentBatch};
