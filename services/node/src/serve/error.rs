//! The error type for running a node.

use std::io::ErrorKind;
use std::net::SocketAddr;

use meridian_metadata::RaftStartError;
use meridian_region::BootstrapError;
use meridian_segments::KeyError;
use meridian_shard::ShardOpenError;
use meridian_storage::index::{IndexError, KvError};
use meridian_storage::{IdentityError, VolumeError};
use meridian_tls::TlsError;
use meridian_types::Origin;

use crate::data_dir::DataDirError;
use crate::fd_limit::FdLimitError;

/// An error that prevents a node from starting, or that stops it.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The data directory is unusable.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("cannot update the boot counter: {0}")]
    BootCounter(#[from] IdentityError),
    /// A listener cannot bind to its address.
    #[error(
        "cannot bind the {listener} listener to {address}: {source}; {}, or change `listen.{listener}`",
        if source.kind() == ErrorKind::AddrNotAvailable { "assign the address to this machine" } else { "stop the process that uses this address" }
    )]
    Listen { listener: &'static str, address: SocketAddr, source: std::io::Error },
    #[error("cannot load the certificate of the {listener} listener: {source}")]
    Tls { listener: &'static str, source: TlsError },
    #[error(transparent)]
    MasterKeys(#[from] KeyError),
    /// The open file limit is too low.
    #[error(transparent)]
    FdLimit(#[from] FdLimitError),
    /// The catalog's or the placement's Raft group failed to start.
    #[error("cannot start a Raft group: {0}")]
    Raft(#[from] RaftStartError),
    /// The node cannot bootstrap, join or remain in its cluster.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error("cannot open the volume: {0}")]
    Volume(#[from] VolumeError),
    #[error(
        "volume/{0} is missing, and may hold events that no other node stores; put the file back, or create an \
         empty file of that name to start without those events"
    )]
    OnlyCopyMissing(String),
    /// The index's key-value store cannot be opened.
    #[error("cannot open the index: {0}")]
    OpenIndexStore(#[from] KvError),
    #[error("cannot open the index: {0}")]
    Index(#[from] IndexError),
    #[error("cannot open the shards: {0}")]
    OpenShards(#[from] ShardOpenError),
    /// An operating system call failed.
    #[error("{context}: {source}")]
    System {
        /// The operation that failed.
        context: &'static str,
        source: std::io::Error,
    },
    /// The region was restored under a new incarnation. The node must restart to write under it.
    #[error(
        "this node's region was restored and now writes as {new_origin}; restart this node to resume writing"
    )]
    RegionRestored {
        /// The region's new origin.
        new_origin: Origin,
    },
    #[error("this node's disk was rolled back to a snapshot; restart the node to recover its replicas")]
    DiskRolledBack,
    #[error("a diverged mirror on this node is being repaired; restart the node to finish the repair")]
    MirrorDiverged,
    /// A listener stopped unexpectedly.
    #[error("a listener failed: {0}")]
    ListenerFailed(String),
}
