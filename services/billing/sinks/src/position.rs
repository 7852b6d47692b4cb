//! Tracks how far a sink has exported `system/usage`. Every record before this position was accepted, skipped or saved
//! for a later retry.

use meridian_types::{Offset, Origin};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExportPosition {
    /// The export position in each usage lane, sorted by origin.
    lanes: Vec<LanePosition>,
    /// The number of invoices and credit notes delivered, in sealing order. This count is kept apart from the lane
    /// positions, because an invoice or credit note may arrive in any lane.
    #[serde(rename = "invoices")]
    pub delivered_invoice_count: usize,
    #[serde(rename = "mending")]
    pub adjustments_in_progress: Option<AdjustmentExportProgress>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LanePosition {
    pub origin: Origin,
    /// The offset of the first usage frame that is not fully delivered.
    #[serde(rename = "next")]
    pub next_offset: Offset,
    /// The number of records already delivered from the usage frame at `next_offset`.
    #[serde(rename = "done")]
    pub records_delivered_from_frame: usize,
}

/// Tracks the export of the adjustments that a region's restore makes necessary. The adjustments cover usage frames
/// that were written before the restore but arrived late.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AdjustmentExportProgress {
    pub origin: Origin,
    /// The lane's end offset when the late usage frames were noticed. The adjustments cover the frames before this
    /// offset.
    #[serde(rename = "until")]
    pub end_offset: Offset,
    /// The number of adjustments already delivered.
    #[serde(rename = "done")]
    pub delivered_adjustment_count: usize,
}

impl ExportPosition {
    pub fn lanes(&self) -> &[LanePosition] {
        &self.lanes
    }

    pub fn lane(&self, origin: Origin) -> LanePosition {
        let existing_lane = self.lanes.iter().find(|lane| lane.origin == origin);
        existing_lane.copied().unwrap_or(LanePosition { origin, ..LanePosition::default() })
    }

    pub fn set_lane(&mut self, lane: LanePosition) {
        self.lanes.retain(|other_lane| other_lane.origin != lane.origin);
        self.lanes.push(lane);
        self.lanes.sort_by_key(|lane| lane.origin);
    }

    /// Returns whether the sink has started exporting a later incarnation of `origin`'s region.
    pub fn is_origin_superseded(&self, origin: Origin) -> bool {
        self.lanes.iter().any(|lane| lane.origin.region == origin.region && lane.origin > origin)
    }
}
