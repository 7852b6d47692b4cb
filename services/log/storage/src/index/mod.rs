//! The index: maps seqs, offsets and times to frame locations, and holds lane, producer and usage state.
//!
//! The index applies runs of committed, flushed frames of one shard in seq order. A run's rows and the shard's applied
//! mark (its last applied seq) are written in one atomic batch, so the mark always matches the rows.
//!
//! The index is derived from the volume and has no log of its own: a crash rolls the index back to its last flush, and
//! each shard replays from its applied mark. The index never reads a clock, the catalog or event payloads, and never
//! points to an unflushed frame.
//!
//! [`keys`] describes the on-disk format. [`KeyValueStore`] is the underlying store: [`RocksKeyValueStore`] in a node and
//! [`MemoryKeyValueStore`] in simulations. Both run the same conformance suite.

mod apply;
mod barrier_counts;
mod changes;
#[cfg(test)]
mod conformance;
mod copied_state;
mod dead_bytes;
mod deferred;
mod deletion_log;
mod erase;
mod error;
mod held_frames;
mod incomplete_state;
pub mod key_page;
mod key_queries;
mod key_rows;
pub mod keys;
mod kv;
mod log_compaction;
mod memory;
mod repair;
mod rocks;
mod row_cache;
mod row_error;
mod rows;
mod state_queries;
mod state_rows;
mod superseded_rows;
mod transaction_queries;
mod transactions;
mod trim;
mod typed;

pub use apply::{BatchProducerInfo, FrameIndexUpdate};
pub use barrier_counts::BarrierCounts;
pub use changes::LaneChanges;
pub use dead_bytes::DeadBytes;
pub use deletion_log::{DeletionLog, LaneDeletion};
pub use error::IndexError;
pub use key_queries::{KeyMatches, LaneKeys, has_key_pages, last_keyed_batch};
pub use key_rows::StoredKeyPage;
pub use keys::Family;
pub use kv::{KeyRange, KeyValuePair, KeyValueStore, KvBatch, KvChange, KvError, ScanDirection};
pub use memory::MemoryKeyValueStore;
pub use rocks::{RocksConfig, RocksKeyValueStore};
pub use row_error::RowError;
pub use rows::{LaneState, LastAppliedFrame, UsageRow};
pub use transactions::{
    OpenTransaction, TransactionBatchRole, TransactionStatus, TransactionStatuses, bounded_transaction_number,
};
pub use trim::{CompactionResult, SkippedDataTotals, TrimResult};
pub use typed::{Index, IndexedFrame, MetadataRowKind};

pub use crate::producer_state::{MAX_RECENT_BATCHES, ProducerState, RecentProducerBatch};
