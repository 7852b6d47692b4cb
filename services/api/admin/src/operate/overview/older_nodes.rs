//! Queries nodes of version 0.1.0, which report their links and topology only on the client listener.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use meridian_metadata::catalog::NodeRow;
use meridian_wire::v1;
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;

use crate::operate::address_checks::connect_as_client;
use crate::operate::root_cause::causes;
use meridian_overview::{RegionParts, gather};

/// Timeout for one node's response.
const ANSWER_WITHIN: Duration = Duration::from_millis(1_500);

/// Builds a region's report from the responses of its 0.1.0 nodes.
pub(super) async fn ask_older_region(nodes: &[Arc<NodeRow>]) -> Result<v1::RegionWord, String> {
    let asked = join_all(nodes.iter().map(|node| async {
        let (lag, topology) =
            join(older_lag(&node.client_address), older_topology(&node.client_address)).await;
        (lag.map_err(|why| format!("node {}: {why}", node.id)), topology)
    }));
    let (told, topologies): (Vec<_>, Vec<_>) = asked.await.into_iter().unzip();
    let lag = gather(told)?;
    let topology = topologies.into_iter().find_map(Result::ok).unwrap_or_default();
    let region = topology.regions.into_iter().find(|region| region.name == topology.region);
    let nodes = topology.nodes.into_iter().filter(|node| node.region == topology.region).collect();
    Ok(RegionParts::of_lag(region.unwrap_or_default(), lag, nodes).into_word())
}

/// Returns the replication lag of a 0.1.0 node's links.
pub(super) async fn older_lag(address: &str) -> Result<v1::GetLagResponse, String> {
    let asked = async {
        let mut client = ClusterServiceClient::new(connect_as_client(address).await?);
        let answer = client.get_lag(v1::GetLagRequest {}).await;
        answer.map(tonic::Response::into_inner).map_err(|status| causes(&status))
    };
    in_time(asked).await
}

async fn older_topology(address: &str) -> Result<v1::GetTopologyResponse, String> {
    let asked = async {
        let mut client = ClusterServiceClient::new(connect_as_client(address).await?);
        let answer = client.get_topology(v1::GetTopologyRequest {}).await;
        answer.map(tonic::Response::into_inner).map_err(|status| causes(&status))
    };
    in_time(asked).await
}

async fn in_time<T>(answer: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let late = |_| Err("timed out waiting for a response".to_owned());
    tokio::time::timeout(ANSWER_WITHIN, answer).await.unwrap_or_else(late)
}
