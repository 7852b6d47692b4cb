//! Finds out which regions are reachable, through the connections of the catalog's Raft group.

use std::time::Duration;

use meridian_types::RegionId;

use crate::admin::Admin;

/// How long a region must be unreachable before it is replaced as a home or voter. A region whose nodes restart within
/// this time keeps its homes.
pub(super) const REGION_UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether the region or witness `observer` reaches a majority of the nodes of `region`, or `None` if no node
/// of `observer` responds.
pub(super) async fn observer_reaches_region(
    admin: &Admin,
    observer: RegionId,
    region: RegionId,
) -> Option<bool> {
    admin.catalog().observer_reaches_region(observer, region).await
}

/// Returns whether this node reaches a majority of the nodes of `region`.
pub(crate) async fn is_region_reachable(admin: &Admin, region: RegionId) -> bool {
    observer_reaches_region(admin, admin.shard_host().local_origin().region, region).await != Some(false)
}
