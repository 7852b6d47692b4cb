//! The state that a node's metering tasks share: the usage ledger, and the signals with which the tasks notify each
//! other.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use meridian_ledger::Ledger;
use meridian_types::{RegionId, Timestamp};
use meridian_wire::ApiError;
use tokio::sync::{Mutex, RwLock, watch};
use tokio_util::sync::CancellationToken;

/// The result of reading the usage stream to its end.
#[derive(Clone, Debug, Default)]
pub struct LedgerSyncResult {
    /// The value of `SharedLedgerState::sync_request_count` when this sync began. This sync satisfies all of those requests.
    pub satisfied_sync_requests: u64,
    /// The number of the last billing fact applied to the ledger.
    pub last_fact_number: u64,
    /// The time through which this region's usage windows are sealed.
    pub sealed_through: Timestamp,
    /// The regions whose lanes could not be read to the end, with the error for each.
    pub read_errors: BTreeMap<RegionId, ApiError>,
}

/// The ledger and the signals shared by the metering tasks.
#[derive(Default)]
pub struct SharedLedgerState {
    /// The node's data directory, which holds the ledger's snapshot and archive.
    pub data_dir: PathBuf,
    /// The node's usage ledger. It is empty until first needed, and only one task writes to it.
    pub ledger: Arc<RwLock<Ledger>>,
    /// Number of times a ledger sync has been requested.
    pub sync_request_count: watch::Sender<u64>,
    /// The result of the most recent sync.
    pub last_sync: watch::Sender<LedgerSyncResult>,
    /// Allows only one invoice replay at a time, because each builds a second ledger as large as the main one.
    pub invoice_replay_lock: Arc<Mutex<()>>,
    /// Whether this node is its region's usage writer.
    pub is_usage_writer: AtomicBool,
    /// Cancelled when the node has stopped serving callers and must send its final usage report.
    pub final_report_due_signal: CancellationToken,
    /// Signals that the final usage report is in the log or saved to disk. Cancelling the token is the signal.
    pub final_report_stored_signal: CancellationToken,
}
