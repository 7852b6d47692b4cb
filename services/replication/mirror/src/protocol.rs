//! Defines two messages that a link's source sends to the mirror: a report of a shard's log position, and the rejection
//! of a fetch.

use meridian_shard::ShardTotals;
use meridian_types::{Hlc, Seq};

use crate::status::FaultReason;

/// Maximum size of a link message. It must fit at least one frame, which may be as large as a batch.
pub(crate) const MAX_MESSAGE_BYTES: usize = 32 * 1024 * 1024;

/// The source's committed and applied position in a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourcePosition {
    /// The last readable frame.
    pub last_readable_seq: Seq,
    /// Event and byte totals up to frame `last_readable_seq`.
    pub totals: ShardTotals,
    /// The HLC of frame `last_readable_seq`.
    pub last_frame_hlc: Hlc,
    /// Whether the source is the shard's leader in the origin region and has committed in its current epoch. If so, no
    /// node has more committed frames than the source.
    pub is_origin_leader: bool,
    /// Whether the source has everything that the origin has, apart from frames in flight.
    pub is_up_to_date: bool,
}

/// The reason why a source rejects the fetch of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchRejectReason {
    /// The mirror's log and the source's log have diverged.
    ChainHashMismatch,
    /// The origin's leader has fewer frames than the mirror.
    OriginLogShorter,
    /// The source node has fewer frames than the mirror that is fetching from it.
    SourceBehindMirror,
    /// The source node does not host the requested shard.
    UnknownShard,
    /// The source's replica is damaged at the requested position.
    SourceDamaged,
}

impl FetchRejectReason {
    /// Returns the fault that this rejection implies, or `None` if the fetch is simply retried.
    pub(crate) const fn implied_fault(self) -> Option<FaultReason> {
        match self {
            Self::ChainHashMismatch => Some(FaultReason::ChainHashMismatch),
            Self::OriginLogShorter => Some(FaultReason::OriginLogShorter),
            Self::SourceDamaged => Some(FaultReason::SourceDamaged),
            Self::SourceBehindMirror | Self::UnknownShard => None,
        }
    }
}
