//! What the books tell a watcher while they fold: the same for every reader of the stream.

use std::fmt;
use std::sync::Arc;

use meridian_rating::{Counted, Day, Meter};
use meridian_types::{Boot, NodeId, Offset, Origin, Partition, RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::v1;

use crate::facts::Facts;

/// Something that a frame has done to the books.
///
/// There are two views of the same usage. All [`Added`], with what [`Books::accruing`](crate::Books::accruing) tells, sum to the days'
/// usage. All [`Sealed`] and [`Adjusted`] do so once the windows are sealed. Nothing of 0 is told.
#[derive(Clone, Debug, PartialEq)]
pub enum Booked {
    /// For who explains a sum.
    Added(Added),
    /// For who passes usage on.
    Sealed(Sealed),
    /// For the same.
    Adjusted(Adjusted),
    /// An invoice or a credit note was sealed. Its number names it.
    Invoice(Arc<v1::Invoice>),
}

/// Where a frame is in system/usage. The origin's region is that of all its usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FrameAt {
    /// Its lane.
    pub origin: Origin,
    /// Its offset.
    pub offset: Offset,
}

/// What a frame adds to a day.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Added {
    /// The frame.
    pub frame: FrameAt,
    /// Who has used it.
    pub tenant: TenantId,
    /// `None`: it is of all the tenant's streams, or of none.
    pub stream: Option<StreamId>,
    /// What was used.
    pub meter: Meter,
    /// When the window begins that it is of.
    pub window: Timestamp,
    /// The day that it counts for.
    pub day: Day,
    /// Below 0 where less was stored than a sealed window says.
    pub counted: i128,
    /// What it is.
    pub source: Source,
}

/// What in a frame usage comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A row of a gateway's report.
    Report {
        /// Whose.
        node: NodeId,
        /// Of which of its starts.
        boot: Boot,
        /// Which of its reports.
        number: u64,
    },
    /// A lane has grown.
    Lane {
        /// Who wrote it.
        origin: Origin,
        /// Of which partition.
        partition: Partition,
        /// The first offset that is new.
        from: Offset,
        /// The first that is not there.
        end: Offset,
    },
    /// Bytes or streams were held, in windows that the frame seals.
    Held {
        /// For how long.
        seconds: u64,
    },
    /// The same in windows that are open. The frame is the region's last.
    Accruing {
        /// For how long so far.
        seconds: u64,
    },
    /// What was held in sealed windows was more or less than they say.
    Correction,
}

impl Source {
    /// For people, as "partition 3 of us, offsets 120 to 179".
    pub fn describe(self, facts: &Facts) -> String {
        match self {
            Self::Report { node, boot, number } => format!("report {number} of node {node}, boot {boot}"),
            Self::Lane { origin, partition, from, end } => {
                let region = facts.region_label(origin.region);
                let last = end.0.saturating_sub(1);
                format!("partition {partition} of {region}, offsets {} to {last}", from.0.min(last))
            }
            Self::Held { seconds } => format!("stored for {seconds} s"),
            Self::Accruing { seconds } => format!("stored for {seconds} s, not sealed yet"),
            Self::Correction => "a change reported after its window was sealed".to_owned(),
        }
    }
}

/// What a tenant has used in a window that is sealed now. Windows of one day in which nothing changed, and that one frame seals, come
/// as one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sealed {
    /// Where.
    pub region: RegionId,
    /// Who.
    pub tenant: TenantId,
    /// What.
    pub meter: Meter,
    /// When the window begins.
    pub from: Timestamp,
    /// When it ends, on the same day or at its end.
    pub until: Timestamp,
    /// How much.
    pub counted: Counted,
}

impl Sealed {
    /// Names it for every reader alike.
    pub fn id(&self) -> String {
        format!("window-{}-{}-{}-{}", self.region, self.from.0, self.tenant, self.meter)
    }
}

/// Usage that is in no window's figure, and counts for its day all the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adjusted {
    /// The frame that told of it.
    pub frame: FrameAt,
    /// Who has used it.
    pub tenant: TenantId,
    /// What.
    pub meter: Meter,
    /// When the window begins that it is for: the first of its day, where it is for several.
    pub window: Timestamp,
    /// When the window begins in which it was booked.
    pub booked: Timestamp,
    /// Below 0 where less was used.
    pub counted: i128,
    /// Why it is not in its window.
    pub reason: AdjustmentReason,
}

impl Adjusted {
    /// Names it for every reader alike.
    pub fn id(&self) -> String {
        let FrameAt { origin, offset } = self.frame;
        format!("adjustment-{origin}-{offset}-{}-{}-{}", Day::of(self.window), self.tenant, self.meter)
    }
}

/// Why usage is an adjustment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdjustmentReason {
    /// Its window was sealed when it came.
    Late,
    /// The same, and it is of the time before the region was restored.
    AfterRestore,
    /// It claimed a time that has not come. It is booked at the present.
    ClockAhead,
    /// It claimed a time that is more than a year ago. It is booked at the present.
    ClockBehind,
    /// Its window was sealed while most clocks were ahead.
    SealedAhead,
}

impl AdjustmentReason {
    /// For people.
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

/// Who is told, if anybody is. What nobody hears is not computed.
pub(crate) struct Watcher<'a>(pub Option<&'a mut dyn FnMut(Booked)>);

impl Watcher<'_> {
    pub fn tell(&mut self, booked: impl FnOnce() -> Booked) {
        if let Some(watcher) = &mut self.0 {
            watcher(booked());
        }
    }
}
