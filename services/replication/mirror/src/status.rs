//! The status that a link reports: state, lag and faults.

use std::time::Duration;

use meridian_types::{RegionName, Seq, ShardId};

/// The overall state of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkState {
    /// The link is disconnected, in its handshake, or waiting for the source to report its positions. The reported lag
    /// is the last known value.
    #[default]
    Connecting,
    /// The link is delivering frames, or has no frames left to fetch.
    Live,
    /// The link has frames to read but makes no progress.
    Stalled,
    /// At least one mirrored shard has a fault and accepts no more frames.
    Faulted,
}

/// The setting that is holding a link back. It is never a fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkRestriction {
    /// The link is not paused, and has no bandwidth limit or stays below it.
    #[default]
    None,
    Paused,
    /// Frames are waiting at the source because of the bandwidth limit.
    Throttled,
}

/// The kind of fault of a mirrored shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultReason {
    /// The mirror and its origin have diverged.
    ChainHashMismatch,
    /// The origin's leader has fewer frames than the mirror.
    OriginLogShorter,
    /// The next events to mirror are damaged on the source node. The damage may be repaired later.
    SourceDamaged,
    /// The mirror's replica in this region has lost the end of its log. The replica accepts no frames until it follows
    /// a leader or becomes the leader again.
    MirrorDamaged,
}

impl FaultReason {
    pub const ALL: &'static [Self] =
        &[Self::ChainHashMismatch, Self::OriginLogShorter, Self::SourceDamaged, Self::MirrorDamaged];

    /// Returns the description of the fault that the documentation shows.
    pub const fn description(self) -> &'static str {
        match self {
            Self::ChainHashMismatch => {
                "The mirror and its origin have different events at the same position."
            }
            Self::OriginLogShorter => {
                "The origin has fewer events than its mirror: it has lost committed events."
            }
            Self::SourceDamaged => "The next events to mirror are damaged on the source node.",
            Self::MirrorDamaged => "The mirror has lost the end of its log.",
        }
    }

    /// Tells an operator what to do about the fault.
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::ChainHashMismatch | Self::OriginLogShorter => {
                "Keep the disks of both regions, delete nothing, and run `meridian shard repair`. Restoring a disk \
                 from an old snapshot causes this fault."
            }
            Self::SourceDamaged => {
                "Start any nodes that are down. The damage is repaired automatically from other replicas \
                 or mirrors; if the fault clears, no action is needed."
            }
            Self::MirrorDamaged => {
                "Start the other nodes in the mirror's region. Mirroring resumes once they can determine \
                 which events are missing."
            }
        }
    }

    /// The stable, machine-readable name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ChainHashMismatch => "CHAIN_DIFFERS",
            Self::OriginLogShorter => "ORIGIN_SHORTER",
            Self::SourceDamaged => "DAMAGED",
            Self::MirrorDamaged => "COPY_DAMAGED",
        }
    }
}

/// A fault that stops a mirrored shard from accepting frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardFault {
    pub shard: ShardId,
    /// The position at which the fault occurred.
    pub seq: Seq,
    pub reason: FaultReason,
    /// Human-readable explanation.
    pub message: String,
}

/// A link's state, for lag and metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkStatus {
    /// The region in which the frames originate.
    pub origin_region: Option<RegionName>,
    /// The region that relays the frames, if they do not come directly from the origin.
    pub relay_region: Option<RegionName>,
    pub state: LinkState,
    pub restriction: LinkRestriction,
    /// Total size of the messages with frames that this node has received, after compression. It includes relayed
    /// frames, searches and repairs.
    pub received_wire_bytes: u64,
    /// Whether `lag_events` is the whole lag behind the origin. `lag_events` may be too low while the source is a
    /// relay, is cut off from its peers, or is unresponsive.
    pub is_lag_known: bool,
    /// Events that the source is known to have committed and this region has not.
    pub lag_events: u64,
    /// The size in bytes of the events counted in `lag_events`.
    pub lag_bytes: u64,
    /// The age of the oldest missing event, or `None` if unknown.
    pub oldest_missing_event_age: Option<Duration>,
    /// The last measured round-trip time.
    pub round_trip: Option<Duration>,
    pub faults: Vec<ShardFault>,
    /// Number of reconnects.
    pub reconnect_count: u64,
    /// Number of reconnects caused by a lack of progress.
    pub stall_count: u64,
    /// Total time during which the link had frames to fetch but made no progress. Reconnecting does not reset it.
    pub stalled_time: Duration,
    /// Number of connections besides the link's main one. The extra connections fetch shards that are not on the node
    /// at the other end of the main connection.
    pub extra_connection_count: u32,
}

/// Events that have been missing for less than this time count as in flight, not as a backlog.
const MAX_IN_FLIGHT_EVENT_AGE: Duration = Duration::from_secs(1);

impl LinkStatus {
    /// Whether events arrive directly from the origin and without a backlog. A relayed link never qualifies, because
    /// two regions that relay for each other would otherwise both appear up to date forever.
    pub fn is_up_to_date(&self) -> bool {
        self.relay_region.is_none()
            && self.is_lag_known
            && self.oldest_missing_event_age.is_some_and(|oldest| oldest < MAX_IN_FLIGHT_EVENT_AGE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_direct_link_without_backlog_is_up_to_date() {
        let direct_status = LinkStatus {
            is_lag_known: true,
            oldest_missing_event_age: Some(Duration::from_millis(300)),
            ..LinkStatus::default()
        };
        assert!(direct_status.is_up_to_date());
        let relayed_status = LinkStatus { relay_region: RegionName::new("ap").ok(), ..direct_status.clone() };
        let lagging_status =
            LinkStatus { oldest_missing_event_age: Some(MAX_IN_FLIGHT_EVENT_AGE), ..direct_status.clone() };
        let unknown_age_status = LinkStatus { oldest_missing_event_age: None, ..direct_status.clone() };
        assert!(
            ![
                relayed_status,
                lagging_status,
                unknown_age_status,
                LinkStatus { is_lag_known: false, ..direct_status }
            ]
            .iter()
            .any(LinkStatus::is_up_to_date)
        );
    }
}
