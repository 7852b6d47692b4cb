//! Defines why a pass can fail, and limits the time of its reads.

use std::time::Duration;

use meridian_reads::peers::PeerError;
use meridian_shard::LogCompactionError;
use meridian_types::{Lane, NodeId, Offset};
use meridian_wire::ApiError;

/// Limits how long a stuck stream delays the others.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a pass must be repeated later.
#[derive(Debug, thiserror::Error)]
pub enum PassError {
    #[error("lane {0} ends at offset {1}, before the horizon; waiting for its replica to catch up")]
    ShortLane(Lane, Offset),
    #[error("this node's replica of lane {0} serves no reads; waiting for it to catch up or be repaired")]
    NotServing(Lane),
    #[error("the transaction at offset {1} of lane {0} is open; waiting for its outcome")]
    OpenTransaction(Lane, Offset),
    #[error("the order of lane {0} is not known up to the horizon; waiting for it to be mirrored")]
    Unordered(Lane),
    #[error(
        "node {0} may know of deleted keys in lane {1}, but is unreachable or behind; start it, or remove it"
    )]
    NodeNeeded(NodeId, Lane),
    #[error("node {0} has different events in lane {1}; if this persists, run `meridian shard repair`")]
    OtherHistory(NodeId, Lane),
    #[error(
        "the bucket and the replicas have different events in lane {0}; if this persists, run `meridian verify`"
    )]
    OtherTierHistory(Lane),
    #[error("expired tombstones are waiting for the values before them to be removed")]
    DeferredTombstones,
    #[error("cannot read the stream: {0}")]
    Unreachable(String),
    #[error(transparent)]
    Read(#[from] ApiError),
    #[error(transparent)]
    Storage(#[from] LogCompactionError),
}

impl From<PeerError> for PassError {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Unreachable(reason) => Self::Unreachable(reason),
            PeerError::Rejected(error) => Self::Read(error),
        }
    }
}

pub(crate) fn with_read_timeout<T, E: Into<PassError>>(
    read: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T, PassError>> {
    let read = Box::pin(read);
    async move {
        let timed_out = |_| PassError::Unreachable(format!("a read took more than {READ_TIMEOUT:?}"));
        tokio::time::timeout(READ_TIMEOUT, read).await.map_err(timed_out)?.map_err(Into::into)
    }
}
