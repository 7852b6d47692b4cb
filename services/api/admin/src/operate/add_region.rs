//! Validates a request to add a region, and proposes the change to the catalog.

use meridian_metadata::catalog::{AddRegion, CatalogChange, CommandOutcome, FeatureLevel, RegionChange};
use meridian_types::limits::{DEFAULT_SHARDS, SHARDS};
use meridian_types::{NodeId, RegionName, Timestamp};
use meridian_wire::{ApiError, Reason, v1};

use super::topology_messages::region_to_wire;
use crate::admin::Admin;

/// How far in the future a request's `history_from_ms` may be, to allow for the caller's clock running ahead.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;

pub(super) async fn add_region(
    admin: &Admin,
    request: v1::AddRegionRequest,
) -> Result<v1::AddRegionResponse, ApiError> {
    admin.check_ready()?;
    let name = RegionName::new(request.name.as_str())
        .map_err(|error| ApiError::new(Reason::BadName, error.to_string()))?;
    let invalid_argument = |problem: String| {
        ApiError::new(Reason::InvalidArgument, format!("cannot add region {name}: {problem}"))
    };
    let copy_history_from = (request.history_from_ms > 0).then_some(Timestamp(request.history_from_ms));
    if copy_history_from.is_some_and(|time| time.0 > admin.clock().now().0 + MAX_CLOCK_SKEW_MS) {
        return Err(invalid_argument("its history cannot start in the future".to_owned()));
    }
    let state = admin.catalog().state();
    let existing = state.region_by_name(&name);
    let shard_count = match request.shards {
        0 => existing.or_else(|| state.regions().next()).map_or(DEFAULT_SHARDS, |region| region.shard_count),
        shards => u16::try_from(shards)
            .map_err(|_| invalid_argument(format!("it must have 1 to {SHARDS} shards, not {shards}")))?,
    };
    let add = AddRegion {
        name: name.clone(),
        shard_count,
        founders: request.founders.into_iter().map(NodeId).collect(),
        copy_history_from,
        is_witness: request.witness,
        replaces_incomplete_region: request.replace,
    };
    if !state.has_feature_level(FeatureLevel::V0_3) {
        // Check the request first, because a raised feature level rules out a downgrade.
        add.check(&state)?;
        admin.gateway().raise_feature_level(FeatureLevel::V0_3).await.map_err(|mut error| {
            error.message = format!("cannot add region {name}: {}", error.message);
            error
        })?;
    }
    match admin.gateway().commit_change(CatalogChange::Region(RegionChange::Add(add))).await? {
        CommandOutcome::RegionChanged(row) => Ok(v1::AddRegionResponse {
            region: Some(region_to_wire(&row)),
            added: existing.is_none_or(|existing| existing.added_at != row.added_at),
        }),
        other => {
            Err(ApiError::new(Reason::Internal, format!("unexpected reply from the catalog: {other:?}")))
        }
    }
}
