//! Finds out which regions are reachable, through the connections of the catalog's Raft group.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_metadata::catalog::failover_voters;
use meridian_types::{RegionId, StreamId};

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

/// Returns whether this node holds the home lease, or reaches a majority of the regions and witnesses.
pub(crate) async fn reaches_majority(admin: &Admin) -> bool {
    if admin.catalog().has_home_lease(StreamId(0)) {
        return true;
    }
    // Outside a home, the lease also lapses while the catalog elects a leader.
    let (catalog, mut probes) = (admin.catalog().state(), FuturesUnordered::new());
    for voter in failover_voters(&catalog) {
        probes.push(is_region_reachable(admin, voter.id));
    }
    let mut missing = probes.len() / 2 + 1;
    while missing > 0
        && let Some(is_reachable) = probes.next().await
    {
        missing -= usize::from(is_reachable);
    }
    missing == 0
}

/// Returns whether this node reaches a majority of the nodes of `region`.
pub(crate) async fn is_region_reachable(admin: &Admin, region: RegionId) -> bool {
    observer_reaches_region(admin, admin.shard_host().local_origin().region, region).await != Some(false)
}
