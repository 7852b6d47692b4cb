//! Finds out which regions are reachable, through the connections of the catalog's Raft group.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::select_ok;
use meridian_metadata::catalog::Catalog;
use meridian_types::{NodeId, RegionId};

use crate::admin::Admin;

/// How long a region must be unreachable before it is replaced as a home or voter. A region whose nodes restart within
/// this time keeps its homes.
pub(super) const REGION_UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(3);

fn nodes_of_region(catalog: &Catalog, region: RegionId) -> BTreeSet<NodeId> {
    catalog.nodes_and_witnesses().filter(|node| node.region == region).map(|node| node.id).collect()
}

/// Returns whether the region or witness `observer` reaches a majority of the nodes of `region`, or `None` if no node
/// of `observer` responds.
pub(super) async fn observer_reaches_region(
    admin: &Admin,
    observer: RegionId,
    region: RegionId,
) -> Option<bool> {
    let catalog = admin.catalog().state();
    let nodes = &nodes_of_region(&catalog, region);
    let observers = match observer == admin.shard_host().local_origin().region {
        true => BTreeSet::from([admin.local_node().node]),
        false => nodes_of_region(&catalog, observer),
    };
    if observers.is_empty() {
        return None;
    }
    let probe = |node| {
        Box::pin(async move { admin.catalog().nodes_reachable_from(node, nodes.clone()).await.ok_or(()) })
    };
    let (reachable, _) = select_ok(observers.into_iter().map(probe)).await.ok()?;
    Some(reachable.len() > nodes.len() / 2)
}

/// Returns whether this node reaches a majority of the nodes of `region`.
pub(crate) async fn is_region_reachable(admin: &Admin, region: RegionId) -> bool {
    observer_reaches_region(admin, admin.shard_host().local_origin().region, region).await != Some(false)
}
