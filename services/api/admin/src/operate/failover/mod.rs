//! Implements `FailOverRegion`, which moves homes and global groups away from a region, and `FailBackRegion`, which
//! returns them.

mod left_behind;
pub mod operation;
mod transfer;

use meridian_gateway::catalog_changes::CATALOG_PROPOSE_TIMEOUT;
use meridian_metadata::catalog::{Catalog, FailoverOperation, RegionRow};
use meridian_types::listed;
use meridian_wire::{ApiError, Reason, v1};

use self::operation::run_operation;
use super::home_moves::check_target_reachable;
use crate::admin::Admin;
use crate::homes::failover_records::are_failovers_recorded;
use crate::homes::mover::explain_catalog_unavailable;
use crate::homes::probes::is_region_reachable;

fn find_region<'a>(catalog: &'a Catalog, name: &str) -> Result<&'a RegionRow, ApiError> {
    catalog.regions().find(|region| region.name.as_str() == name).map(|region| &**region).ok_or_else(|| {
        let regions = listed(catalog.event_storing_regions().map(|region| &region.name));
        ApiError::new(
            Reason::InvalidArgument,
            format!("there is no region {name} that stores events; the regions are: {regions}"),
        )
    })
}

/// Brings the list of homes up to date. Also makes a dry run fail if the catalog is unavailable, as the moves would.
async fn refresh_catalog(admin: &Admin) -> Result<(), ApiError> {
    admin.catalog().read_barrier(CATALOG_PROPOSE_TIMEOUT).await.map_err(|_| {
        explain_catalog_unavailable(
            ApiError::new(Reason::CatalogUnavailable, "").retry_after(CATALOG_PROPOSE_TIMEOUT),
        )
    })
}

/// Implements FailOverRegion.
pub(super) async fn fail_over_region(
    admin: &Admin,
    request: v1::FailOverRegionRequest,
) -> Result<v1::FailOverRegionResponse, ApiError> {
    admin.check_serves_reads()?;
    let catalog = &admin.catalog().state();
    let (from, to) = (find_region(catalog, &request.from)?, find_region(catalog, &request.to)?);
    if from.id == to.id {
        let message = format!("cannot fail over region {} to itself; name another region", from.name);
        return Err(ApiError::new(Reason::InvalidArgument, message));
    }
    check_target_reachable(admin, to).await?;
    refresh_catalog(admin).await?;
    let is_forced = request.force || !is_region_reachable(admin, from.id).await;
    let operation = FailoverOperation { region: from.id, to: to.id, is_forced };
    let mut transfers = Box::pin(run_operation(admin, operation, request.dry_run)).await?;
    Ok(transfers.pop().and_then(|transfer| transfer.result).unwrap_or_default())
}

/// Implements FailBackRegion.
pub(super) async fn fail_back_region(
    admin: &Admin,
    request: v1::FailBackRegionRequest,
) -> Result<v1::FailBackRegionResponse, ApiError> {
    admin.check_serves_reads()?;
    let catalog = &admin.catalog().state();
    let region = find_region(catalog, &request.region)?;
    let refusal = |reason: &str| {
        ApiError::new(Reason::CatalogRefused, format!("cannot fail back to region {}: {reason}", region.name))
    };
    if !is_region_reachable(admin, region.id).await {
        return Err(refusal("most of its nodes are unreachable; start them first"));
    }
    refresh_catalog(admin).await?;
    if !are_failovers_recorded(admin) {
        return Err(refusal(
            "failovers are recorded only after `meridian upgrade finalize`. Use `meridian stream move`, or \
             `meridian region failover` with the regions swapped",
        ));
    }
    let operation = FailoverOperation { region: region.id, to: region.id, is_forced: false };
    let transfers = Box::pin(run_operation(admin, operation, request.dry_run)).await?;
    let changed =
        transfers.iter().filter_map(|transfer| transfer.result.as_ref()).any(|result| result.changed);
    Ok(v1::FailBackRegionResponse { transfers, changed })
}
