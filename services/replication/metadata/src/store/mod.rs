//! Raft's durable storage: the log in a dedicated RocksDB (WAL on, every write synced), snapshots in checksummed files,
//! and the *anchor*, a small file that records the vote and how much data must exist.
//!
//! The store never opens with less than the anchor records, never acknowledges before a sync, and deletes nothing on
//! opening. RocksDB alone would silently open just before a corruption and accept a missing tail.
//!
//! Writes are ordered so that a crash leaves at least what the anchor records:
//! - Append: log, then anchor.
//! - Truncate: anchor, then log.
//! - Snapshot: file, then anchor, then delete the older file.
//! - Purge only what a snapshot covers.
//!
//! The state machine is in memory. `committed` reaches the anchor before anything is applied, so a restart recovers the
//! applied state without a quorum.

mod anchor;
mod codec;
mod disk;
mod error;
mod log;
mod machine;
mod open;
mod published;
mod snapshots;
mod stored;
#[cfg(test)]
mod tests;

pub use error::StoreError;
pub(crate) use machine::StateMachineStore;
pub(crate) use open::{NodeIdentity, RaftStore};
pub use stored::StoredRaftGroup;
