//! What a node has read of the usage stream, and how the tasks of metering are asked for something.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use meridian_ledger::Books;
use meridian_types::{RegionId, Timestamp};
use meridian_wire::ApiError;
use tokio::sync::{Mutex, RwLock, watch};
use tokio_util::sync::CancellationToken;

/// What it came to when the stream was last read to its end.
#[derive(Clone, Debug, Default)]
pub struct BooksPass {
    /// It began after so many were asked for.
    pub asked: u64,
    /// The last fact that the books have.
    pub facts: u64,
    /// The watermark of this region.
    pub sealed: Timestamp,
    /// The regions whose lanes could not be read to their ends, and why.
    pub unread: BTreeMap<RegionId, ApiError>,
}

/// See the module.
#[derive(Default)]
pub struct Bookkeeping {
    /// Empty until somebody needs them. One task writes them.
    pub books: Arc<RwLock<Books>>,
    /// How often a pass over the stream was asked for.
    pub asked: watch::Sender<u64>,
    /// The last one.
    pub passed: watch::Sender<BooksPass>,
    /// Held while the stream is folded from its beginning for a caller: that takes as much memory as the books.
    pub folding_anew: Arc<Mutex<()>>,
    /// Whether this node is its region's clerk.
    pub is_clerk: AtomicBool,
    /// No caller is served any more: the last report is due.
    pub last_is_due: CancellationToken,
    /// It is in the log, or saved.
    pub last_is_told: CancellationToken,
}
