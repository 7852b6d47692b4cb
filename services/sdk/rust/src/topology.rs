//! Adds, lists and removes the regions of a running cluster. Nodes of release 0.2.0 and earlier do not implement these
//! calls.

use meridian_wire::v1;

use crate::SdkError;
use crate::admin::Admin;
use crate::calls::call;

/// Adds a region. Admit its founders afterwards with [`Admin::add_node`]. The call is idempotent.
///
/// # Errors
/// [`SdkError`] if the name belongs to a region with different settings or to a removed region, if a node runs an older
/// release, or if the request fails.
pub async fn add_region(
    admin: &Admin,
    request: v1::AddRegionRequest,
) -> Result<v1::AddRegionResponse, SdkError> {
    call!(admin.call_topology_service, add_region, request)
}

/// Spreads new streams over `shards` shards in every region. Returns `false` if they already use that many.
///
/// # Errors
/// [`SdkError`] if the number would decrease or exceeds the limit, or if the request fails.
pub async fn set_shard_count(admin: &Admin, shards: u32) -> Result<bool, SdkError> {
    Ok(call!(admin.call_topology_service, set_shard_count, v1::SetShardCountRequest { shards })?.changed)
}

/// Starts, cancels or forces the removal of a region. A planned removal continues after the call has returned; follow
/// it with [`region_removal`]. The call is idempotent.
///
/// # Errors
/// [`SdkError`] if the cluster, a stream or a tenant needs the region, or if the request fails.
pub async fn remove_region(
    admin: &Admin,
    request: v1::RemoveRegionRequest,
) -> Result<v1::RegionRemoval, SdkError> {
    call!(admin.call_topology_service, remove_region, request)
}

/// Reports what a region's removal is waiting for or, with `preview_force`, what a forced removal would lose.
///
/// # Errors
/// See [`remove_region`].
pub async fn region_removal(
    admin: &Admin,
    name: &str,
    preview_force: bool,
) -> Result<v1::RegionRemoval, SdkError> {
    let request = v1::GetRegionRemovalRequest { name: name.to_owned(), preview_force };
    call!(admin.call_topology_service, get_region_removal, request)
}

/// Lists all regions, including witnesses and removed regions, with the progress of those that are joining.
///
/// # Errors
/// [`SdkError`] if the request fails.
pub async fn list_regions(admin: &Admin) -> Result<Vec<v1::RegionStatus>, SdkError> {
    Ok(call!(admin.call_topology_service, list_regions, v1::ListRegionsRequest {})?.regions)
}
