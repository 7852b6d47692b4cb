//! A sink's position in the usage stream. Every earlier record was accepted, skipped or set aside.

use meridian_types::{Offset, Origin};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// Sorted by origin.
    lanes: Vec<LanePosition>,
    /// The number of invoices and credit notes delivered, in sealing order. Counted separately because any lane may
    /// carry them.
    pub invoices: usize,
    pub mending: Option<RestoreRepair>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LanePosition {
    pub origin: Origin,
    /// The first frame that is not fully delivered.
    pub next: Offset,
    /// The number of that frame's records already delivered.
    pub done: usize,
}

/// The progress of sending the adjustments for a past incarnation's lane that has grown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoreRepair {
    pub origin: Origin,
    /// The lane's end offset when the growth was noticed.
    pub until: Offset,
    /// The number of adjustments already delivered.
    pub done: usize,
}

impl Position {
    pub fn lanes(&self) -> &[LanePosition] {
        &self.lanes
    }

    pub fn lane(&self, origin: Origin) -> LanePosition {
        let existing = self.lanes.iter().find(|lane| lane.origin == origin);
        existing.copied().unwrap_or(LanePosition { origin, ..LanePosition::default() })
    }

    pub fn set(&mut self, lane: LanePosition) {
        self.lanes.retain(|other| other.origin != lane.origin);
        self.lanes.push(lane);
        self.lanes.sort_by_key(|lane| lane.origin);
    }

    /// Whether the sink has started on a later incarnation of the same region.
    pub fn is_superseded(&self, origin: Origin) -> bool {
        self.lanes.iter().any(|lane| lane.origin.region == origin.region && lane.origin > origin)
    }
}
