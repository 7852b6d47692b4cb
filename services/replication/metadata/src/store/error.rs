//! Errors of the Raft store.

use std::io;
use std::path::PathBuf;

use meridian_files::DiskFullCause;

/// An error from opening or using the store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A file operation failed.
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// A RocksDB operation failed.
    #[error("the Raft log in {}: {message}", path.display())]
    RocksDb { path: PathBuf, message: String },
    /// The data is corrupt or incomplete. The store changed nothing.
    #[error(
        "{} is damaged: {detail}. Nothing was changed. Give this machine a new node id and an empty data \
         directory, and keep the damaged directory for investigation. Never reuse this node id with an \
         empty directory", path.display()
    )]
    Damaged { path: PathBuf, detail: String },
    /// The directory belongs to another node, disk, group or cluster.
    #[error("{} belongs to {found_owner}, not to {expected_owner}; start the node that owns this data, or use another directory", path.display())]
    WrongOwner {
        path: PathBuf,
        /// The owner recorded in the directory.
        found_owner: String,
        /// The identity of the node that tried to open the store.
        expected_owner: String,
    },
    /// The data was written by a newer build.
    #[error("{} was written by a newer release ({detail}); run that release. Nothing was changed", path.display())]
    NewerVersion {
        path: PathBuf,
        /// The version or content that this build does not support.
        detail: String,
    },
    /// The node is shutting down.
    #[error("the store is closed")]
    Closed,
}

impl StoreError {
    /// Whether a write failed for lack of space, and may be repeated.
    pub(super) fn is_disk_full(&self) -> bool {
        match self {
            Self::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            }
            Self::RocksDb { message, .. } => DiskFullCause::from_message(message).is_some(),
            _ => false,
        }
    }

    /// Hides the error kind of a failed sync so that no caller retries, because the disk's contents are then unknown.
    pub(super) fn failed_sync(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { path, source: io::Error::other(source) }
    }

    pub(crate) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { path, source }
    }

    pub(crate) fn damaged(path: impl Into<PathBuf>, detail: impl Into<String>) -> Self {
        Self::Damaged { path: path.into(), detail: detail.into() }
    }
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        Self::other(error)
    }
}
