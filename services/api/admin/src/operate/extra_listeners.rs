//! Address discovery for extra listeners. A client that connects through an extra listener is given each node's address
//! for the listener with the same name.
//!
//! The addresses of the local region come from heartbeats, and those of other regions from polling their topology.
//! Nothing is stored. A node whose address for the listener is unknown is reported with its default address: clients
//! check a discovered address before they use it, and need the node's entry for other purposes.

use std::time::Duration;

use futures::future::join_all;
use meridian_types::{NodeId, RegionId};
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::{CLUSTER_METADATA_KEY, NODE_METADATA_KEY, v1};
use tonic::Request;

use crate::admin::Admin;

/// Names the extra listener that accepted a call, so that the name survives forwarding to another node.
pub(super) const LISTENER_METADATA_KEY: &str = "meridian-listener";
const LISTENER_ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(3);
const TOPOLOGY_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Replaces the endpoint of each node that has a gRPC address for `listener`.
pub(super) fn replace_endpoints_for_listener(admin: &Admin, listener: &str, nodes: &mut [v1::Node]) {
    let mut endpoints =
        admin.remote_endpoints_by_listener().lock().get(listener).cloned().unwrap_or_default();
    let local_addresses = admin.region().listener_addresses(listener).into_iter();
    endpoints.extend(local_addresses.map(|(node, addresses)| (node, addresses.client)));
    for node in nodes {
        if let Some(endpoint) = endpoints.remove(&NodeId(node.id)).filter(|endpoint| !endpoint.is_empty()) {
            node.endpoint = endpoint;
        }
    }
}

/// Keeps the other regions' addresses for this node's extra gRPC listeners up to date. Returns at once if the node has
/// no such listener.
pub async fn poll_remote_listener_addresses(admin: Admin) {
    let listeners = admin.region().extra_listeners().iter().filter(|listener| !listener.client.is_empty());
    let names: Vec<String> = listeners.map(|listener| listener.name.clone()).collect();
    if names.is_empty() {
        return;
    }
    loop {
        let mut polls = Vec::new();
        for region in admin.catalog().state().event_storing_regions() {
            if region.name != admin.local_node().region {
                for name in &names {
                    polls.push(poll_region_listener_addresses(&admin, region.id, name));
                }
            }
        }
        join_all(polls).await;
        tokio::time::sleep(LISTENER_ADDRESS_POLL_INTERVAL).await;
    }
}

/// Asks the nodes of `region` in turn until one responds. If none does, the previous addresses remain.
async fn poll_region_listener_addresses(admin: &Admin, region: RegionId, listener: &str) {
    let members: Vec<NodeId> =
        admin.catalog().state().nodes().filter(|node| node.region == region).map(|node| node.id).collect();
    for member in &members {
        let Some(nodes) = query_nodes_for_listener(admin, *member, listener).await else { continue };
        let endpoints = nodes.into_iter().map(|node| (NodeId(node.id), node.endpoint));
        let endpoints = endpoints.filter(|(node, _)| members.contains(node));
        admin.remote_endpoints_by_listener().lock().entry(listener.to_owned()).or_default().extend(endpoints);
        return;
    }
}

/// Returns the cluster's nodes as `node` reports them to the clients of `listener`.
async fn query_nodes_for_listener(admin: &Admin, node: NodeId, listener: &str) -> Option<Vec<v1::Node>> {
    let mut request = Request::new(v1::GetTopologyRequest {});
    let cluster = admin.local_node().cluster.to_string();
    request.metadata_mut().insert(CLUSTER_METADATA_KEY, cluster.parse().ok()?);
    request.metadata_mut().insert(NODE_METADATA_KEY, node.0.into());
    request.metadata_mut().insert(LISTENER_METADATA_KEY, listener.parse().ok()?);
    let mut client = ClusterServiceClient::new(admin.peer_channels().channel(node).ok()?);
    let response = tokio::time::timeout(TOPOLOGY_QUERY_TIMEOUT, client.get_topology(request)).await;
    Some(response.ok()?.ok()?.into_inner().nodes)
}
