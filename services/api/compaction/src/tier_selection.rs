//! Selects the survivors of the lanes in a region's bucket, with the same scan as for a volume.

use std::collections::BTreeMap;

use meridian_gateway::Gateway;
use meridian_metadata::catalog::{CompactionHorizon, StreamTier};
use meridian_shard::LaneCompaction;
use meridian_types::{Lane, Offset};

use crate::batch_filter::BatchFilter;
use crate::key_table::KeyTableBudget;
use crate::lane_scan::select_survivors;
use crate::pass::lane_horizons;
use crate::pass_error::PassError;
use crate::reference::{fits_region, without_lost_events};
use crate::selection::LaneHorizon;

/// Returns a filter for each lane that has segments before the horizon, and whether those filters complete its generation.
///
/// # Errors
/// The stream cannot be read up to the horizon yet.
pub async fn select_tier_survivors(
    gateway: &Gateway,
    key_table: &KeyTableBudget,
    horizon: &CompactionHorizon,
    tier: &StreamTier,
) -> Result<(Vec<BatchFilter>, bool), PassError> {
    let horizon = Box::pin(without_lost_events(gateway, horizon)).await?;
    let end_of = |lane: Lane| horizon.compact_before.next(lane.origin, lane.partition);
    let lanes: Vec<_> = lane_horizons(&gateway.catalog().state(), &horizon)
        .map(|lane| LaneHorizon {
            is_local: tier
                .lanes
                .get(&lane.lane)
                .is_some_and(|tiered| tiered.start < tiered.end.min(end_of(lane.lane))),
            ..lane
        })
        .collect();
    let selection = Box::pin(select_survivors(gateway, key_table, &horizon, lanes, &BTreeMap::new())).await?;
    // A quarantined tail has no survivors. It is uploaded only if its failover domain has been deleted.
    let filters = selection
        .lanes
        .into_iter()
        .map(|lane| BatchFilter::new(LaneCompaction { before: end_of(lane.lane), ..lane }))
        .collect();
    Ok((filters, !selection.has_deferred_tombstones))
}

/// Checks the last event that a filter would remove from the bucket. The scan has read the replicas first, and their
/// survivors say nothing about another history.
///
/// # Errors
/// The replicas have another event at that offset, or cannot be read.
pub async fn check_tier_history(
    gateway: &Gateway,
    lane: Lane,
    offset: Offset,
    hlc: u64,
) -> Result<(), PassError> {
    let fits = fits_region(gateway.reads(), lane, offset, hlc).await?;
    if fits { Ok(()) } else { Err(PassError::OtherTierHistory(lane)) }
}
