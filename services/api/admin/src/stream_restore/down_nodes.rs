//! Finds the nodes of other regions that are down, so that a restore waits for them once instead of in every step.
//!
//! Such a node is treated as if a call to it had just failed. A step that needs its answer still fails.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_gateway::Gateway;
use meridian_gateway::catalog_changes::DEFAULT_NODE_CONFIRMATION_TIMEOUT;
use meridian_types::{NodeId, RegionId};
use tokio::time::{Instant, sleep};

use crate::admin::Admin;

/// After this long, a node is waited for again, so that the probes end soon after the restore.
const MAX_PROBING_TIME: Duration = Duration::from_secs(120);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn detect_down_nodes(admin: &Admin) {
    let local_region = admin.shard_host().local_origin().region;
    let nodes = nodes_not_down(admin, |region| region != local_region);
    for node in probe(admin.gateway(), nodes.into_iter().collect()).await {
        if admin.reads().unreachable_nodes().down_during_restore.lock().insert(node) {
            tokio::spawn(probe_until_up(Gateway::clone(admin.gateway()), node));
        }
    }
}

pub(super) fn nodes_not_down(admin: &Admin, region_filter: impl Fn(RegionId) -> bool) -> Vec<NodeId> {
    let mut nodes = admin.reads().nodes_in(region_filter);
    let down_nodes = admin.reads().unreachable_nodes().down_during_restore.lock();
    nodes.retain(|node| !down_nodes.contains(node));
    nodes
}

async fn probe_until_up(gateway: Gateway, node: NodeId) {
    let deadline = Instant::now() + MAX_PROBING_TIME;
    while Instant::now() < deadline
        && !gateway.is_draining()
        && !probe(&gateway, BTreeSet::from([node])).await.is_empty()
    {
        sleep(PROBE_INTERVAL).await;
    }
    gateway.reads().unreachable_nodes().down_during_restore.lock().remove(&node);
}

/// Returns the nodes that do not respond.
async fn probe(gateway: &Gateway, nodes: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let deadline = Instant::now() + DEFAULT_NODE_CONFIRMATION_TIMEOUT;
    Box::pin(gateway.catalog().wait_for_propagation(0, nodes, deadline.into_std())).await
}
