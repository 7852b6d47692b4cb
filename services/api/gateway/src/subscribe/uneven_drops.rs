//! Detects when a trim or size limit could make a latest-by-key read return a stale value.
//!
//! Trims by cursor and size limits apply to each lane independently. A dropped event may have updated or deleted a key
//! whose older event survives in another lane. The affected keys are unknown, so a latest-by-key reader is notified of
//! the gap instead of skipping it.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{CatalogChange, StreamRow, TrimTimes};
use meridian_types::{Cursor, Hlc, Lane, Offset};
use meridian_wire::ApiError;

use crate::gateway::Gateway;
use crate::subscribe::next_event::hlc_at;
use meridian_reads::extents::StoredLaneExtent;

/// Whether two lanes are expected to hold events of the same key.
fn may_share_keys(row: &StreamRow, a: Lane, b: Lane) -> bool {
    a != b && (a.partition == b.partition || !row.past_partition_counts.is_empty())
}

/// Returns the lanes in which a trim or the size limit dropped events that may be newer than events still stored in
/// another lane. A stored event may then have been superseded by a dropped one.
pub(crate) async fn lanes_with_newer_dropped_events(
    gateway: &Gateway,
    stream_row: &StreamRow,
    extents: &[StoredLaneExtent],
) -> Result<Vec<Lane>, ApiError> {
    let state = gateway.catalog().state();
    let size_limit =
        state.retention_policy(stream_row.id, gateway.shard_host().local_origin().region).max_bytes_per_lane;
    let mut newest_dropped_hlcs: BTreeMap<Lane, Hlc> = BTreeMap::new();
    for extent in extents.iter().filter(|extent| extent.start_offset > Offset::ZERO) {
        let mut newest_dropped_hlc = state.newest_trimmed_hlc(extent.lane);
        if size_limit.is_some_and(|limit| extent.retained_bytes >= limit) {
            // The time of the last dropped event is not stored, so use the next event's time as an upper bound.
            newest_dropped_hlc =
                newest_dropped_hlc.max(hlc_at(gateway, extent.lane, extent.start_offset).await?);
        }
        newest_dropped_hlcs.extend(newest_dropped_hlc.map(|hlc| (extent.lane, hlc)));
    }
    Ok(keep_lanes_with_newer_dropped_events(gateway, stream_row, extents, newest_dropped_hlcs)
        .await?
        .into_keys()
        .collect())
}

/// Records in the catalog the HLC of the newest event that a trim drops from each lane, if
/// [`lanes_with_newer_dropped_events`] will need that HLC. Must be called before the events are dropped.
pub async fn record_newest_trimmed_hlcs(
    gateway: &Gateway,
    stream_row: &StreamRow,
    trim_cursor: &Cursor,
) -> Result<(), ApiError> {
    let shards = gateway.reads().shards_of_stream(stream_row);
    let mut extents = gateway
        .reads()
        .reachable_lane_extents(stream_row.id, shards, None, Duration::ZERO)
        .await?
        .responses
        .concat();
    let stored_lanes: Vec<Lane> = extents.iter().map(|extent| extent.lane).collect();
    let mut newest_dropped_hlcs: BTreeMap<Lane, Hlc> = BTreeMap::new();
    for extent in &mut extents {
        let (lane, end) = (extent.lane, extent.end_offset);
        let trim_offset = trim_cursor.next(lane.origin, lane.partition).min(end);
        if trim_offset > extent.start_offset
            && stored_lanes.iter().any(|other_lane| may_share_keys(stream_row, lane, *other_lane))
        {
            newest_dropped_hlcs
                .extend(hlc_at(gateway, lane, Offset(trim_offset.0 - 1)).await?.map(|hlc| (lane, hlc)));
        }
        extent.start_offset = extent.start_offset.max(trim_offset);
    }
    let hlc_by_lane =
        keep_lanes_with_newer_dropped_events(gateway, stream_row, &extents, newest_dropped_hlcs).await?;
    // If older nodes prevent raising the feature level, the trim proceeds without this record.
    if !hlc_by_lane.is_empty() && gateway.raise_feature_level(FeatureLevel::V0_3).await.is_ok() {
        let times = TrimTimes { stream: stream_row.id, hlc_by_lane, ..TrimTimes::default() };
        for part in times.into_parts() {
            gateway.propose_change(CatalogChange::RecordTrimTimes(part)).await?;
        }
    }
    Ok(())
}

/// Finds the lanes whose dropped events may have superseded events that are still stored. `newest_dropped` has the HLC
/// of each lane's newest dropped event. An entry is returned only if a lane that can hold the same keys still stores an
/// older event.
async fn keep_lanes_with_newer_dropped_events(
    gateway: &Gateway,
    stream_row: &StreamRow,
    extents: &[StoredLaneExtent],
    mut newest_dropped: BTreeMap<Lane, Hlc>,
) -> Result<BTreeMap<Lane, Hlc>, ApiError> {
    let mut oldest_retained_hlcs: Vec<(Lane, Hlc)> = Vec::new();
    for extent in extents {
        let first_retained_offset =
            extent.start_offset.max(gateway.reads().first_untrimmed_offset(extent.lane));
        if first_retained_offset < extent.end_offset
            && newest_dropped.keys().any(|lane| may_share_keys(stream_row, *lane, extent.lane))
        {
            oldest_retained_hlcs.extend(
                hlc_at(gateway, extent.lane, first_retained_offset).await?.map(|hlc| (extent.lane, hlc)),
            );
        }
    }
    newest_dropped.retain(|lane, dropped_hlc| {
        oldest_retained_hlcs
            .iter()
            .any(|(other_lane, hlc)| *hlc < *dropped_hlc && may_share_keys(stream_row, *lane, *other_lane))
    });
    Ok(newest_dropped)
}
