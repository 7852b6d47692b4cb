//! The per-shard messages of a link other than frames: the source's position reports (marks) and its rejections of
//! fetches.

use meridian_shard::ShardTotals;
use meridian_types::{Hlc, Seq};

use crate::status::FaultReason;

/// The source's committed and applied position in a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceMark {
    /// The last readable frame.
    pub seq: Seq,
    /// Event and byte totals up to frame `seq`.
    pub totals: ShardTotals,
    /// The HLC of frame `seq`.
    pub hlc: Hlc,
    /// Whether the source is the shard's leader in the origin region and has committed in its current epoch. If so, no
    /// node has more committed frames than the source.
    pub is_origin_leader: bool,
    /// Whether the source has everything that the origin has, apart from frames in flight.
    pub is_complete: bool,
}

/// The reason why a source rejects the fetch of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    /// The mirror's log and the source's log have diverged.
    ChainDiffers,
    /// The origin's leader has fewer frames than the mirror.
    OriginShorter,
    /// The source node has fewer frames than the mirror that is fetching from it.
    Behind,
    /// The source node does not host the requested shard.
    UnknownShard,
    /// The source's replica is damaged at the requested position.
    Damaged,
}

impl RejectReason {
    /// Returns the fault that this rejection implies, or `None` if the fetch is simply retried.
    pub(crate) const fn implied_fault(self) -> Option<FaultReason> {
        match self {
            Self::ChainDiffers => Some(FaultReason::ChainDiffers),
            Self::OriginShorter => Some(FaultReason::OriginShorter),
            Self::Damaged => Some(FaultReason::Damaged),
            Self::Behind | Self::UnknownShard => None,
        }
    }
}
