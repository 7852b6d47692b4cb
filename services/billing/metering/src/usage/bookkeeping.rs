//! Holds the ledger that a node has built from the usage stream, and the signals for its metering tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use meridian_ledger::Books;
use meridian_types::{RegionId, Timestamp};
use meridian_wire::ApiError;
use tokio::sync::{Mutex, RwLock, watch};
use tokio_util::sync::CancellationToken;

/// The result of reading the usage stream to its end.
#[derive(Clone, Debug, Default)]
pub struct BooksPass {
    /// Number of sync requests made before this sync began.
    pub asked: u64,
    /// Number of the last fact in the ledger.
    pub facts: u64,
    /// The watermark of this region.
    pub sealed: Timestamp,
    /// The regions whose lanes could not be read to the end, with the error for each.
    pub unread: BTreeMap<RegionId, ApiError>,
}

/// The ledger and the signals shared by the metering tasks.
#[derive(Default)]
pub struct Bookkeeping {
    /// Empty until first needed. Only one task writes to it.
    pub books: Arc<RwLock<Books>>,
    /// Number of times a ledger sync has been requested.
    pub asked: watch::Sender<u64>,
    /// The result of the most recent sync.
    pub passed: watch::Sender<BooksPass>,
    /// Held while a ledger is rebuilt from the start of the stream for a caller, which takes as much memory as the main
    /// ledger.
    pub folding_anew: Arc<Mutex<()>>,
    /// Whether this node is its region's usage writer.
    pub is_clerk: AtomicBool,
    /// Cancelled when the node has stopped serving callers and must send its final usage report.
    pub last_is_due: CancellationToken,
    /// Cancelled when the final usage report is in the log or saved to disk.
    pub last_is_told: CancellationToken,
}
