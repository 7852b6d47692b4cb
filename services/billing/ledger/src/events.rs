//! The events that the ledger emits while applying frames. Every reader of the stream sees the same events.

use std::fmt;
use std::sync::Arc;

use meridian_rating::{Counted, Day, Meter};
use meridian_types::{Boot, NodeId, Offset, Origin, Partition, RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::v1;

use crate::facts::Facts;

/// An effect of a frame on the ledger.
///
/// The events give two views of the same usage. All [`UsageAdded`] events, including those from
/// [`TestLedger::report_accruing`](crate::Ledger::report_accruing), sum to the daily usage. So do all [`SealedUsage`] and
/// [`Adjustment`] events once the windows are sealed. Zero amounts are not emitted.
#[derive(Clone, Debug, PartialEq)]
pub enum LedgerEvent {
    /// Usage was added to a day. Used to explain a total.
    Added(UsageAdded),
    /// A window's usage is final. Used to export usage.
    Sealed(SealedUsage),
    /// Usage was recorded outside its window. Used to export usage.
    Adjusted(Adjustment),
    /// An invoice or credit note was sealed. Its number identifies it.
    Invoice(Arc<v1::Invoice>),
}

/// The position of a frame in `system/usage`. All of the frame's usage belongs to the origin's region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FramePosition {
    pub origin: Origin,
    pub offset: Offset,
}

/// Usage that a frame adds to a day.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsageAdded {
    pub frame: FramePosition,
    pub tenant: TenantId,
    /// `None` if the usage covers all of the tenant's streams or belongs to no stream.
    pub stream: Option<StreamId>,
    pub meter: Meter,
    /// The start of the window that the usage belongs to.
    pub window: Timestamp,
    /// The day that the usage counts towards.
    pub day: Day,
    /// Negative if less was stored than a sealed window reported.
    pub counted: i128,
    pub source: UsageSource,
}

/// The part of a frame that usage comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UsageSource {
    /// A row of a gateway's report.
    Report {
        node: NodeId,
        /// The boot of the node that sent the report.
        boot: Boot,
        /// The report's sequence number within that boot.
        number: u64,
    },
    /// Events were appended to a lane.
    Lane {
        origin: Origin,
        partition: Partition,
        /// The first new offset.
        from: Offset,
        /// The end offset, exclusive.
        end: Offset,
    },
    /// Bytes or streams were stored during windows that the frame seals.
    Stored { seconds: u64 },
    /// Bytes or streams were stored during windows that are still open. Attributed to the region's last frame.
    Accruing { seconds: u64 },
    /// The amount stored during sealed windows differs from what they reported.
    Correction,
}

impl UsageSource {
    /// Returns a readable description, such as "partition 3 of us, offsets 120 to 179".
    pub fn describe(self, facts: &Facts) -> String {
        match self {
            Self::Report { node, boot, number } => format!("report {number} of node {node}, boot {boot}"),
            Self::Lane { origin, partition, from, end } => {
                let region = facts.region_label(origin.region);
                let last = end.0.saturating_sub(1);
                format!("partition {partition} of {region}, offsets {} to {last}", from.0.min(last))
            }
            Self::Stored { seconds } => format!("stored for {seconds} s"),
            Self::Accruing { seconds } => format!("stored for {seconds} s, not sealed yet"),
            Self::Correction => "a change reported after its window was sealed".to_owned(),
        }
    }
}

/// A tenant's usage in a newly sealed window. Windows of one day that have no changes and are sealed by the same frame
/// are merged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedUsage {
    pub region: RegionId,
    pub tenant: TenantId,
    pub meter: Meter,
    /// The start of the window.
    pub from: Timestamp,
    /// The end of the window, no later than the end of the same day.
    pub until: Timestamp,
    pub counted: Counted,
}

impl SealedUsage {
    /// Returns an id that is the same for every reader.
    pub fn id(&self) -> String {
        format!("window-{}-{}-{}-{}", self.region, self.from.0, self.tenant, self.meter)
    }
}

/// Usage that counts towards its day but is not part of any window's total.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adjustment {
    /// The frame that reported the usage.
    pub frame: FramePosition,
    pub tenant: TenantId,
    pub meter: Meter,
    /// The start of the window being adjusted. If there are several, the first one of the day.
    pub window: Timestamp,
    /// The start of the window in which the adjustment was recorded.
    pub booked_window: Timestamp,
    /// Negative if the adjustment reduces usage.
    pub counted: i128,
    pub reason: AdjustmentReason,
}

impl Adjustment {
    /// Returns an id that is the same for every reader.
    pub fn id(&self) -> String {
        let FramePosition { origin, offset } = self.frame;
        format!("adjustment-{origin}-{offset}-{}-{}-{}", Day::of(self.window), self.tenant, self.meter)
    }
}

/// The reason that usage was recorded as an adjustment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdjustmentReason {
    /// The usage arrived after its window was sealed.
    Late,
    /// The usage arrived late and dates from before the region was restored.
    AfterRestore,
    /// The usage had a future timestamp and is recorded at the current time.
    ClockAhead,
    /// The usage had a timestamp more than a year old and is recorded at the current time.
    ClockBehind,
    /// The usage's window was sealed while most clocks were ahead.
    SealedAhead,
}

impl AdjustmentReason {
    /// Returns a readable label.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Late => "late",
            Self::AfterRestore => "after a restore",
            Self::ClockAhead => "clock ahead",
            Self::ClockBehind => "clock behind",
            Self::SealedAhead => "sealed while clocks were ahead",
        }
    }
}

impl fmt::Display for AdjustmentReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An optional event callback. Events are not computed if there is none.
pub(crate) struct Watcher<'a>(pub Option<&'a mut dyn FnMut(LedgerEvent)>);

impl Watcher<'_> {
    pub fn notify(&mut self, make_event: impl FnOnce() -> LedgerEvent) {
        if let Some(watcher) = &mut self.0 {
            watcher(make_event());
        }
    }
}
