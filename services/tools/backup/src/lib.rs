//! Copies of a cluster's streams and catalog, in a folder or an object store, and the way back.
//!
//! Flows in: batches as regions store them, rows of the catalog. Flows out: objects that are never written again, and from them streams
//! with the same events. Must never take half a backup for a whole one, or mix what it brings back with events that are there.
//!
//! | object | what it is | written |
//! | --- | --- | --- |
//! | `meridian-backup.json` | whose backups these are | first |
//! | `streams/ID/NUMBER-BLAKE3` | a [pack](pack): batches of one stream | as they come |
//! | `backups/NUMBER.json` | a [manifest](manifest): the catalog, the groups, and which packs belong to each stream | last |
//!
//! Without its manifest a backup is none. The next one takes up the packs that an interrupted one has left.
//!
//! A backup builds on the last one, which [`prune`] never removes, and on packs that were written for itself. So nobody needs a lock.

mod archive;
mod before;
mod chain;
mod create;
mod elsewhere;
mod error;
mod extents;
mod filled_gaps;
mod groups;
mod http;
mod key_order;
mod large;
mod manifest;
mod merge;
mod pack;
mod place;
mod progress;
mod prune;
mod restore;
mod s3;
mod share_groups;
mod terms;
mod usage;
mod verify;

pub use create::{Created, create};
pub use error::{BackupError, StoreFault};
pub use groups::RestoredGroups;
pub use place::Place;
pub use prune::{BackupRow, Keep, Pruning, prunable, prune};
pub use restore::{Plan, Restored, State, StreamPlan, Wanted, plan, restore};
pub use terms::TermsBack;
pub use usage::{FrameVisitor, InvoiceNumbers, InvoicedThrough, read_usage};
pub use verify::{Finding, Verified, verify};

/// Waits for a task. It goes on also while nobody waits: other work may take minutes, after which an answer would come too late.
async fn started<T: Send + 'static>(task: tokio::task::JoinHandle<T>) -> T {
    task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// Events of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventsOf {
    /// `TENANT/STREAM`.
    pub stream: String,
    /// So many.
    pub events: u64,
}

/// How far something is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Streams that are done.
    pub streams: usize,
    /// All streams.
    pub of_streams: usize,
    /// Events so far.
    pub events: u64,
    /// Bytes of batches so far.
    pub bytes: u64,
}

/// Hears of progress.
pub type Told<'a> = &'a (dyn Fn(Progress) + Sync);
