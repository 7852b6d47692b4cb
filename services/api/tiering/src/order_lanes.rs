//! Chooses the order lanes whose records healing copies. An ordered stream's events are unreadable without them.
//!
//! Order records are never uploaded or evicted, so a tier has only those that the region's mirrors have skipped. They do
//! not expire there, because a record's age does not show whether later events need it.

use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::routed_read::read_lane_in_region;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, Offset};
use meridian_wire::ApiError;

use crate::edit::TierEdit;
use crate::plan::retention::skipped_before;

pub(crate) fn is_order_lane(lane: Lane) -> bool {
    lane.partition == ORDER_PARTITION
}

/// Returns the order lanes to heal, with only their ends. `has_gaps` says whether the region has recorded a gap.
pub(crate) async fn order_lanes_to_heal(
    edit: &TierEdit<'_>,
    is_fill: bool,
    has_gaps: bool,
) -> Result<Vec<StoredLaneExtent>, ApiError> {
    let (catalog, stream, reads) = (&edit.catalog, edit.row().stream, edit.context.gateway.reads());
    let Some(row) = catalog.stream(stream).filter(|_| catalog.homes().home_of_cuts(stream).is_some()) else {
        return Ok(Vec::new());
    };
    let has_skipped_history = skipped_before(catalog, stream, edit.context.region()).is_some();
    let mut extents = Vec::new();
    for origin in Vec::from_iter(catalog.origins_of(row)) {
        let lane = Lane { stream, partition: ORDER_PARTITION, origin };
        // A region that has filled the records cannot mirror them.
        let is_filled = catalog.tiers().of_stream(stream).any(|tier| tier.lanes.contains_key(&lane));
        let is_wanted = if has_skipped_history { is_fill } else { has_gaps && (is_fill || is_filled) };
        if is_wanted {
            let (_, end_offset) = Box::pin(read_lane_in_region(reads, lane, Offset(u64::MAX), 1)).await?;
            extents.push(StoredLaneExtent { end_offset, ..StoredLaneExtent::empty(lane) });
        }
    }
    Ok(extents)
}
