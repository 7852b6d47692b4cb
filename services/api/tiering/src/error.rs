//! The reasons why a change to a stream's tier fails.

use std::ops::Range;

use meridian_bucket::BucketError;
use meridian_compaction::PassError;
use meridian_segments::{KeyError, SegmentError};
use meridian_types::{Lane, NodeId, Offset};
use meridian_wire::{ApiError, Reason};

#[derive(Debug, thiserror::Error)]
pub(crate) enum TierError {
    #[error(transparent)]
    Api(ApiError),
    #[error(transparent)]
    Segment(#[from] SegmentError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Compaction(#[from] PassError),
    /// Not a fault: the next round starts from the new state.
    #[error("the stream or its segments changed during the update")]
    Conflict,
    #[error("tiering.key_file lacks the master key of node {0}; give all nodes of the region the same file")]
    OtherMasterKey(NodeId),
    #[error("internal error: a change to lane {0} splits or repeats the tiered batch at offset {1}")]
    Misaligned(Lane, Offset),
    #[error(
        "a replica of lane {0} has other events than the bucket before offset {1}; run `meridian verify`, and repair the mirror"
    )]
    StaleHistory(Lane, Offset),
    #[error("cannot copy events of lane {0}: {1}; the copy resumes when that is resolved")]
    SourceUnavailable(Lane, String),
    #[error(
        "object {path} of the bucket is lost or damaged, and no reachable node has all offsets {}..{} of lane {lane}; restore \
         the object, or give up those events with `meridian stream fill --accept-loss`",
        .offsets.start,
        .offsets.end
    )]
    NoCopy { path: String, lane: Lane, offsets: Range<Offset> },
}

impl From<ApiError> for TierError {
    fn from(error: ApiError) -> Self {
        match error.reason {
            Reason::VersionConflict | Reason::StreamNotFound => Self::Conflict,
            _ => Self::Api(error),
        }
    }
}

impl From<BucketError> for TierError {
    fn from(error: BucketError) -> Self {
        Self::Segment(error.into())
    }
}
