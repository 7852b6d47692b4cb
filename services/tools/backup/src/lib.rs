//! Backs up a cluster's streams and catalog to a directory or an object store, and restores them.
//!
//! Objects are immutable once written. A partial backup is never taken for a complete one, and a restore never mixes
//! its events with existing ones.
//!
//! | object | content | written |
//! | --- | --- | --- |
//! | `meridian-backup.json` | the id of the backed-up cluster | first |
//! | `streams/ID/NUMBER-BLAKE3` | a [pack](pack): batches of one stream | as batches are read |
//! | `backups/NUMBER.json` | a [manifest](manifest): the catalog, the schemas, the groups, and each stream's packs | last |
//! | `restores/TENANT/STREAM/ERA` | the cluster and stream whose offsets can reach that era | by a restore |
//!
//! A backup exists only once its manifest does. The next run reuses the packs that an interrupted one left behind.
//!
//! No locking is needed, because a backup builds only on the latest backup, which [`execute_prune`] never removes, and on packs
//! written for itself.

mod archive;
mod audit;
mod audit_restore;
mod billing;
mod chain;
mod clients;
mod cluster_settings;
mod compaction;
mod consistency;
mod contract_suspension;
mod create;
mod cut_reader;
mod dead_letters;
mod deleted_data;
mod divergence;
mod eras;
mod error;
mod exact_restore;
mod expiry;
mod extents;
mod filled_gaps;
mod group_mark;
mod group_progress;
mod groups;
mod homes;
mod in_place;
mod key_order;
mod lane_placer;
mod location;
mod manifest;
mod merge;
mod origin_map;
mod other_regions;
mod pack;
mod previous;
mod prune;
mod residency;
mod restore;
mod restored_order;
mod saved_order;
mod schema_conflicts;
mod schema_id_shift;
mod schema_restore;
mod schemas;
mod share_groups;
mod size_limit;
mod staleness;
mod stream_copier;
mod stream_cut;
mod survival;
mod survivors;
mod tenant_cut;
mod tenant_settings;
mod usage;
mod verify;

pub use audit::{AuditLogSource, read_audit_log_from_backup};
pub use billing::BillingRestoreCounts;
pub use create::{BackupSummary, create_backup};
pub use deleted_data::{DeletedData, DeletionCause};
pub use error::{BackupError, StoreErrorKind};
pub use groups::RestoredGroups;
pub use location::BackupLocation;
pub use prune::{BackupInfo, BackupRetentionPolicy, PrunePlan, execute_prune, plan_prune};
pub use restore::{
    RestoreOptions, RestorePlan, RestoreSummary, StreamRestorePlan, StreamRestoreState, execute_restore,
    forecast_rejections, plan_restore,
};
pub use schema_restore::SchemaRestorePlan;
pub use staleness::StaleItem;
pub use usage::{InvoiceNumbers, LastInvoicedMonth, UsageFrameVisitor, read_usage_from_backup};
pub use verify::{StreamProblem, UncomparedReason, VerifyReport, verify_backup};

/// Awaits a spawned task and propagates its panic. Storage requests are spawned so that they keep running, and do not
/// time out, while the caller is busy for minutes.
async fn join_task<T: Send + 'static>(task: tokio::task::JoinHandle<T>) -> T {
    task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// A number of events in a named stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamEventCount {
    /// The stream's name as `TENANT/STREAM`.
    pub stream: String,
    pub event_count: u64,
}

/// The progress of a backup, verification or restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupProgress {
    /// The number of completed streams.
    pub completed_streams: usize,
    pub total_streams: usize,
    /// The number of events processed so far.
    pub processed_events: u64,
    /// The number of batch bytes processed so far.
    pub processed_bytes: u64,
}

/// A callback that receives progress updates.
pub type ProgressCallback<'a> = &'a (dyn Fn(BackupProgress) + Sync);
