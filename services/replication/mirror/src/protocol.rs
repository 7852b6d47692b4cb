//! What the two ends of a link tell each other of a shard, besides its frames.

use meridian_shard::Totals;
use meridian_types::{Hlc, Seq};

use crate::status::FaultReason;

/// How far the source holds a shard, committed and applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceMark {
    /// The last readable frame.
    pub seq: Seq,
    /// Sums up to there.
    pub totals: Totals,
    /// Its hlc.
    pub hlc: Hlc,
    /// This node leads the shard in its origin and has committed in its epoch: nobody has more than it.
    pub is_origin_leader: bool,
    /// The origin has no more either, but for what is on its way.
    pub is_all: bool,
}

/// Why a source does not push a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusedReason {
    /// The copies differ.
    ChainDiffers,
    /// The origin's leader has less than its copy.
    OriginShorter,
    /// The source is only behind.
    Behind,
    /// The source does not have the shard.
    UnknownShard,
    /// The source's copy is damaged there.
    Damaged,
}

impl RefusedReason {
    /// What is wrong with the shard's copies; none: nothing, and the source is asked again.
    pub(crate) const fn fault(self) -> Option<FaultReason> {
        match self {
            Self::ChainDiffers => Some(FaultReason::ChainDiffers),
            Self::OriginShorter => Some(FaultReason::OriginShorter),
            Self::Damaged => Some(FaultReason::Damaged),
            Self::Behind | Self::UnknownShard => None,
        }
    }
}
