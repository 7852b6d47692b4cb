//! What a link shows of itself.

use std::time::Duration;

use meridian_types::{RegionName, Seq, ShardId};

/// How a link is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkState {
    /// No connection, no Hello yet, or the source has not yet said how far it is: the backlog is what was last known.
    #[default]
    Connecting,
    /// Frames flow, or there is nothing to read.
    Live,
    /// Connected, something to read, no progress.
    Stalled,
    /// At least one copy differs from its origin; it takes nothing more.
    Faulted,
}

/// What is wrong with a shard's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultReason {
    /// It and its origin have two histories.
    ChainDiffers,
    /// The origin's leader has less than it.
    OriginShorter,
    /// The source is damaged there, and may be repaired.
    Damaged,
    /// It has lost its end, and takes nothing until it follows or leads again.
    CopyDamaged,
}

impl FaultReason {
    /// All of them.
    pub const ALL: &'static [Self] =
        &[Self::ChainDiffers, Self::OriginShorter, Self::Damaged, Self::CopyDamaged];

    /// What it means, for the manual.
    pub const fn meaning(self) -> &'static str {
        match self {
            Self::ChainDiffers => "The mirror and its origin have different events at the same position.",
            Self::OriginShorter => {
                "The origin has fewer events than its mirror: it has lost committed events."
            }
            Self::Damaged => "The next events to mirror are damaged on the source node.",
            Self::CopyDamaged => "The mirror has lost the end of its log.",
        }
    }

    /// What an operator is to do about it.
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::ChainDiffers | Self::OriginShorter => {
                "Keep the disks of both regions, and delete nothing. Restoring a disk from an old \
                 snapshot causes this fault."
            }
            Self::Damaged => {
                "Start any nodes that are down. The damage is repaired automatically from other replicas \
                 or mirrors; if the fault clears, no action is needed."
            }
            Self::CopyDamaged => {
                "Start the other nodes in the mirror's region. Mirroring resumes once they can determine \
                 which events are missing."
            }
        }
    }

    /// As programs are told it. Stable.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ChainDiffers => "CHAIN_DIFFERS",
            Self::OriginShorter => "ORIGIN_SHORTER",
            Self::Damaged => "DAMAGED",
            Self::CopyDamaged => "COPY_DAMAGED",
        }
    }
}

/// Why a shard's copy takes nothing more from a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardFault {
    /// Which.
    pub shard: ShardId,
    /// Where.
    pub seq: Seq,
    /// Why.
    pub reason: FaultReason,
    /// For people.
    pub message: String,
}

/// A link's state, for lag and metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkStatus {
    /// The other end's region: where the frames come from.
    pub source: Option<RegionName>,
    /// The region that the frames come through, where that is not their origin.
    pub relay: Option<RegionName>,
    /// How it is.
    pub state: LinkState,
    /// Whether `events` are all that this region lacks of its origin. They are not, or may not be, while the source is no
    /// node of the origin, has lost touch with the others there, or says nothing.
    pub is_known: bool,
    /// Events that the source is known to have committed and this region has not.
    pub events: u64,
    /// Bytes of them.
    pub bytes: u64,
    /// How long ago the oldest of them was published; none: that is not known.
    pub oldest: Option<Duration>,
    /// Measured.
    pub round_trip: Option<Duration>,
    /// What is faulted.
    pub faults: Vec<ShardFault>,
    /// How often it was connected anew.
    pub reconnects: u64,
    /// How often it was connected anew because it made no progress.
    pub stalls: u64,
    /// For how long there was something to read and no progress, in all, over reconnects too.
    pub stalled: Duration,
    /// Connections besides the first, to nodes that hold what that one's does not.
    pub extra_connections: u32,
}

/// What is missing for less than this is on its way.
const ON_ITS_WAY: Duration = Duration::from_secs(1);

impl LinkStatus {
    /// Whether all comes directly from its origin, and as it is written. Whoever takes it through a relay cannot say so to others: two that
    /// relay for each other would believe it for ever.
    pub fn is_abreast(&self) -> bool {
        self.relay.is_none() && self.is_known && self.oldest.is_some_and(|oldest| oldest < ON_ITS_WAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_hears_the_origin_itself_speaks_for_it() {
        let direct =
            LinkStatus { is_known: true, oldest: Some(Duration::from_millis(300)), ..LinkStatus::default() };
        assert!(direct.is_abreast());
        let relayed = LinkStatus { relay: RegionName::new("ap").ok(), ..direct.clone() };
        let late = LinkStatus { oldest: Some(ON_ITS_WAY), ..direct.clone() };
        let old = LinkStatus { oldest: None, ..direct.clone() };
        assert!(
            ![relayed, late, old, LinkStatus { is_known: false, ..direct }]
                .iter()
                .any(LinkStatus::is_abreast)
        );
    }
}
