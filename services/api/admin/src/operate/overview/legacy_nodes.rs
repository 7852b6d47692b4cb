//! Queries nodes of version 0.1.0, which report their links and topology only on the client listener.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use meridian_metadata::catalog::NodeRow;
use meridian_wire::v1;
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;

use crate::operate::address_checks::connect_as_client;
use crate::operate::root_cause::root_cause;
use meridian_overview::{RegionStatusParts, merge_lag_reports};

/// Timeout for one node's response.
const NODE_QUERY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Builds a region's report from the responses of its 0.1.0 nodes.
pub(super) async fn query_legacy_region(nodes: &[Arc<NodeRow>]) -> Result<v1::RegionWord, String> {
    let node_queries = join_all(nodes.iter().map(|node| async {
        let (lag, topology) =
            join(fetch_legacy_lag(&node.client_address), fetch_legacy_topology(&node.client_address)).await;
        (lag.map_err(|error| format!("node {}: {error}", node.id)), topology)
    }));
    let (lags, topologies): (Vec<_>, Vec<_>) = node_queries.await.into_iter().unzip();
    let lag = merge_lag_reports(lags)?;
    let topology = topologies.into_iter().find_map(Result::ok).unwrap_or_default();
    let region = topology.regions.into_iter().find(|region| region.name == topology.region);
    let nodes = topology.nodes.into_iter().filter(|node| node.region == topology.region).collect();
    Ok(RegionStatusParts::from_legacy_lag_report(region.unwrap_or_default(), lag, nodes)
        .into_report_without_history())
}

/// Returns the replication lag of a 0.1.0 node's links.
pub(super) async fn fetch_legacy_lag(address: &str) -> Result<v1::GetLagResponse, String> {
    let query = async {
        let mut client = ClusterServiceClient::new(connect_as_client(address).await?);
        let response = client.get_lag(v1::GetLagRequest {}).await;
        response.map(tonic::Response::into_inner).map_err(|status| root_cause(&status))
    };
    with_node_query_timeout(query).await
}

async fn fetch_legacy_topology(address: &str) -> Result<v1::GetTopologyResponse, String> {
    let query = async {
        let mut client = ClusterServiceClient::new(connect_as_client(address).await?);
        let response = client.get_topology(v1::GetTopologyRequest {}).await;
        response.map(tonic::Response::into_inner).map_err(|status| root_cause(&status))
    };
    with_node_query_timeout(query).await
}

async fn with_node_query_timeout<T>(query: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let timeout_error = |_| Err("timed out waiting for a response".to_owned());
    tokio::time::timeout(NODE_QUERY_TIMEOUT, query).await.unwrap_or_else(timeout_error)
}
