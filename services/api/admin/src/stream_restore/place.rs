//! Implements `PlaceBatches` and `RestoreCuts`. The gateway's publish path stores the batches.

use meridian_gateway::publish::placed::place_batches;
use meridian_gateway::publish::saved_order::restore_cuts;
use meridian_types::{Lane, Offset};
use meridian_wire::{ApiError, Reason, v1};

use super::lane_ends::{ends_of, settled_extents};
use super::phases::{current_restore, resolve_target};
use crate::admin::Admin;

pub(crate) async fn place_cuts(
    admin: &Admin,
    request: v1::RestoreCutsRequest,
) -> Result<v1::RestoreCutsResponse, ApiError> {
    let stream = resolve_target(admin, request.stream.as_ref()).await?;
    if admin.catalog().state().restores().phase(stream.id) != v1::RestorePhase::Placing {
        current_restore(admin, stream.id).await?;
    }
    Box::pin(restore_cuts(admin.gateway(), &stream, &request.cuts)).await?;
    Ok(v1::RestoreCutsResponse {})
}

pub(crate) async fn place_in_lane(
    admin: &Admin,
    request: v1::PlaceBatchesRequest,
) -> Result<v1::PlaceBatchesResponse, ApiError> {
    let stream = resolve_target(admin, request.stream.as_ref()).await?;
    let (lane, catalog) = (Lane::try_from(&request.lane.unwrap_or_default())?, admin.catalog().state());
    if lane.stream != stream.id
        || lane.partition.0 >= stream.settings.partitions
        || catalog
            .shard_of(lane)
            .is_none_or(|shard| shard.origin != lane.origin || catalog.shard_has_ended(shard))
    {
        let message = format!(
            "stream {} (id {}) has no writable lane {lane}; choose one of its partitions and current regions",
            stream.name, stream.id
        );
        return Err(ApiError::new(Reason::InvalidArgument, message));
    }
    if request.batches.is_empty() {
        let ends = ends_of(stream.id, &settled_extents(admin, &stream, lane.origin).await?);
        return Ok(v1::PlaceBatchesResponse { end: ends.next(lane.origin, lane.partition).0 });
    }
    let has_original_times = request.batches.iter().any(|batch| batch.hlc > 0);
    if has_original_times && catalog.restores().phase(stream.id) != v1::RestorePhase::Placing {
        // Another node may have begun the restore just now.
        current_restore(admin, stream.id).await?;
    }
    let previous_end = Offset(request.previous_end);
    let end = Box::pin(place_batches(admin.gateway(), &stream, lane, previous_end, request.batches)).await?;
    Ok(v1::PlaceBatchesResponse { end: end.0 })
}
