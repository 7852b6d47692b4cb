//! Keeps the catalog's leader out of the regions whose loss a failover domain must record in the catalog. The domain's
//! writes would otherwise also wait for an election, which takes longer than the failover itself.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::catalog::{failover_voters, regions_of_domain};
use meridian_types::{NodeId, RegionId};
use tokio::time::sleep;

use crate::admin::Admin;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A failed transfer causes an election, so it must not be repeated quickly.
const MIN_TRANSFER_INTERVAL: Duration = Duration::from_secs(30);

/// Never returns.
pub async fn run_catalog_leader_placement(admin: Admin) {
    let mut previous: Option<NodeId> = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        // Two checks must agree, so that a node that has just started can catch up first.
        match (previous.take(), Box::pin(better_leader(&admin)).await) {
            (Some(earlier), Some(node)) if earlier == node => {
                tracing::info!(%node, "handing over the catalog's leadership, so that tenants fail over faster");
                admin.catalog().transfer_leadership(node).await;
                sleep(MIN_TRANSFER_INTERVAL).await;
            }
            (_, candidate) => previous = candidate,
        }
    }
}

/// Returns the voter that should lead instead of this node, provided that all voters are running.
async fn better_leader(admin: &Admin) -> Option<NodeId> {
    let (catalog, local_node) = (admin.catalog().state(), admin.local_node().node);
    if !catalog.homes().has_domains() || admin.catalog().leader() != Some(local_node) {
        return None;
    }
    let mut suitable: BTreeSet<RegionId> = failover_voters(&catalog).map(|region| region.id).collect();
    for domain in catalog.homes().domains() {
        if domain.pending_move.is_some() {
            return None;
        }
        let regions = regions_of_domain(&catalog, domain.tenant);
        suitable.retain(|id| *id != domain.home.region && (regions.len() > 2 || !regions.contains(id)));
    }
    if suitable.contains(&admin.shard_host().local_origin().region) {
        return None;
    }
    let voters = admin.catalog().status().voters;
    let target = catalog
        .nodes_and_witnesses()
        .find(|node| voters.contains(&node.id) && suitable.contains(&node.region))?
        .id;
    let mut probes = Vec::new();
    for node in voters.into_iter().filter(|node| *node != local_node) {
        probes.push(admin.catalog().accepts_leadership(node, PROBE_TIMEOUT));
    }
    (!join_all(probes).await.contains(&false)).then_some(target)
}
