//! Defines the notifications that the ledger emits as it applies usage frames, such as a sealed window or invoice.
//! Every reader of `system/usage` gets the same notifications.

use std::fmt;
use std::sync::Arc;

use meridian_rating::{Day, Meter, UsageQuantity};
use meridian_types::{Boot, NodeId, Offset, Origin, Partition, RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::v1;

use crate::codec::{persist_enum, persist_struct};
use crate::facts::BillingHistory;

/// An effect of a usage frame on the ledger. No event is emitted for a zero amount.
///
/// The events report the same usage in two ways. The [`UsageAdded`] events, including those from
/// [`Ledger::emit_unsealed_accrued_usage`](crate::Ledger::emit_unsealed_accrued_usage), sum to the daily usage. Once the windows
/// are sealed, the [`SealedUsage`] and [`Adjustment`] events together sum to the same daily usage.
#[derive(Clone, Debug, PartialEq)]
pub enum LedgerEvent {
    /// Usage was added to a day's total. These events show which usage frames make up the total.
    UsageAdded(UsageAdded),
    /// A usage window was sealed, so its total is final and can be exported.
    WindowSealed(SealedUsage),
    /// Usage was recorded as an adjustment instead of in its own usage window. Exported alongside sealed usage.
    AdjustmentRecorded(Adjustment),
    /// An invoice or credit note was sealed. Its number identifies it.
    InvoiceSealed(Arc<v1::Invoice>),
}

/// The position of a frame in `system/usage`. All of the frame's usage belongs to the origin's region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UsageFramePosition {
    pub origin: Origin,
    pub offset: Offset,
}

/// The usage that one usage frame adds to a tenant's total for one day and meter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsageAdded {
    pub frame: UsageFramePosition,
    pub tenant: TenantId,
    /// `None` if the usage covers all of the tenant's streams or belongs to no stream.
    pub stream: Option<StreamId>,
    pub meter: Meter,
    /// The start of the usage window that this usage belongs to.
    pub window_start: Timestamp,
    /// The day that the usage counts towards.
    pub day: Day,
    /// The usage, in the meter's unit. Negative if it corrects a sealed usage window that reported more storage than
    /// was used.
    pub quantity: i128,
    pub source: UsageSource,
}

/// The part of a usage frame from which an amount of usage was derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UsageSource {
    /// A gateway's usage report.
    GatewayReport {
        node: NodeId,
        /// Identifies the run (boot) of the node that sent the report.
        boot: Boot,
        /// The report's sequence number within that boot.
        report_number: u64,
    },
    /// Events were appended to a lane.
    LaneAppend {
        origin: Origin,
        partition: Partition,
        /// The offset of the first event that this usage covers.
        first_offset: Offset,
        /// The end offset, exclusive.
        end_offset: Offset,
    },
    /// A gap in a lane was filled from another region.
    GapFill { origin: Origin, partition: Partition },
    /// Usage of the storage or streams meter that accrued over `seconds`, in the windows that this usage frame seals.
    SealedAccrual { seconds: u64 },
    /// Usage of the storage or streams meter that has accrued for `seconds` in usage windows that are not yet sealed.
    /// This usage is attributed to the region's last usage frame.
    UnsealedAccrual { seconds: u64 },
    /// A late change to the storage or stream usage of usage windows that were already sealed.
    Correction,
}

impl UsageSource {
    /// Returns a readable description, such as "partition 3 of us, offsets 120 to 179".
    pub fn describe(self, facts: &BillingHistory) -> String {
        match self {
            Self::GatewayReport { node, boot, report_number } => {
                format!("report {report_number} of node {node}, boot {boot}")
            }
            Self::LaneAppend { origin, partition, first_offset, end_offset } => {
                let region = facts.region_display_name(origin.region);
                let last_offset = end_offset.0.saturating_sub(1);
                format!(
                    "partition {partition} of {region}, offsets {} to {last_offset}",
                    first_offset.0.min(last_offset)
                )
            }
            Self::GapFill { origin, partition } => {
                format!("partition {partition} of {}, a filled gap", facts.region_display_name(origin.region))
            }
            Self::SealedAccrual { seconds } => format!("stored for {seconds} s"),
            Self::UnsealedAccrual { seconds } => format!("stored for {seconds} s, not sealed yet"),
            Self::Correction => "a change reported after its window was sealed".to_owned(),
        }
    }
}

/// A tenant's final usage in a newly sealed usage window. One value covers several consecutive windows if they are on
/// the same day, their usage does not change and the same usage frame seals them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedUsage {
    pub region: RegionId,
    pub tenant: TenantId,
    pub meter: Meter,
    /// The start of the window.
    pub start_time: Timestamp,
    /// The end of the window. A window never extends past the end of the day on which it starts.
    pub end_time: Timestamp,
    pub quantity: UsageQuantity,
}

impl SealedUsage {
    /// Returns an id for this record that is the same for every reader of the usage stream.
    pub fn id(&self) -> String {
        format!("window-{}-{}-{}-{}", self.region, self.start_time.0, self.tenant, self.meter)
    }
}

/// Usage that counts towards its day's total but towards no usage window, for example because it arrived late.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adjustment {
    /// The frame that reported the usage.
    pub frame: UsageFramePosition,
    pub tenant: TenantId,
    pub meter: Meter,
    /// The start of the usage window being adjusted. If several windows of a day are affected, the earliest.
    pub window_start: Timestamp,
    /// The start of the usage window that was current when the adjustment was recorded.
    pub recorded_in_window_start: Timestamp,
    /// The usage in the meter's unit. Negative if the adjustment reduces usage.
    pub quantity: i128,
    pub reason: AdjustmentReason,
}

impl Adjustment {
    /// Returns an id for this adjustment that is the same for every reader of the usage stream.
    pub fn id(&self) -> String {
        let UsageFramePosition { origin, offset } = self.frame;
        format!("adjustment-{origin}-{offset}-{}-{}-{}", Day::of(self.window_start), self.tenant, self.meter)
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
    /// The usage window was sealed too early, because most of the region's clocks were ahead.
    SealedTooEarly,
}

impl AdjustmentReason {
    /// Returns a readable label.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Late => "late",
            Self::AfterRestore => "after a restore",
            Self::ClockAhead => "clock ahead",
            Self::ClockBehind => "clock behind",
            Self::SealedTooEarly => "sealed while clocks were ahead",
        }
    }
}

impl fmt::Display for AdjustmentReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An optional callback for ledger events. Without one, the events are not even built.
pub(crate) struct LedgerWatcher<'a>(pub Option<&'a mut dyn FnMut(LedgerEvent)>);

impl LedgerWatcher<'_> {
    pub fn notify(&mut self, make_event: impl FnOnce() -> LedgerEvent) {
        if let Some(watcher) = &mut self.0 {
            watcher(make_event());
        }
    }
}

persist_struct!(UsageFramePosition { origin, offset });
persist_struct!(Adjustment {
    frame,
    tenant,
    meter,
    window_start,
    recorded_in_window_start,
    quantity,
    reason
});
persist_enum!(AdjustmentReason { Late = 0, AfterRestore = 1, ClockAhead = 2, ClockBehind = 3, SealedTooEarly = 4 });
