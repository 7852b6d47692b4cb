//! How far a sink is: all before it was taken, passed over, or set aside.

use meridian_types::{Offset, Origin};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// By origin, rising.
    lanes: Vec<LanePosition>,
    /// Invoices and credit notes, in the order in which they were sealed. No lane says that: any may have them.
    pub invoices: usize,
    pub mending: Option<Mending>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LanePosition {
    pub origin: Origin,
    /// The first frame that is not through.
    pub next: Offset,
    /// How many of its records are.
    pub done: usize,
}

/// A past incarnation's lane has grown, and what that changes is being sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mending {
    pub origin: Origin,
    /// Where it ended when that was seen.
    pub until: Offset,
    /// How many of the adjustments are through.
    pub done: usize,
}

impl Position {
    pub fn lanes(&self) -> &[LanePosition] {
        &self.lanes
    }

    pub fn lane(&self, origin: Origin) -> LanePosition {
        let known = self.lanes.iter().find(|lane| lane.origin == origin);
        known.copied().unwrap_or(LanePosition { origin, ..LanePosition::default() })
    }

    pub fn set(&mut self, lane: LanePosition) {
        self.lanes.retain(|other| other.origin != lane.origin);
        self.lanes.push(lane);
        self.lanes.sort_by_key(|lane| lane.origin);
    }

    /// Whether a later incarnation of its region was begun.
    pub fn has_left(&self, origin: Origin) -> bool {
        self.lanes.iter().any(|lane| lane.origin.region == origin.region && lane.origin > origin)
    }
}
