//! Queries all nodes of the cluster concurrently, including this one, for their statistics and history.

use std::time::Duration;

use futures::future::join_all;
use meridian_types::{NodeId, RegionId, TenantId};
use meridian_wire::v1;
use meridian_wire::v1::node_stats_service_client::NodeStatsServiceClient;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use crate::stats::StatsCollector;

const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// A node that takes this long to fail is skipped by later queries. Quicker failures cost little to repeat.
const SLOW_NODE_THRESHOLD: Duration = Duration::from_millis(500);
/// Maximum size of a node's response. It fits a day of history for a full page of streams or groups.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// The responses to one query, each with the region of its node.
pub struct NodeResponses<T> {
    pub responses_with_region: Vec<(RegionId, T)>,
    pub missing_nodes: Vec<v1::UnheardNode>,
    pub incomplete_regions: Vec<RegionId>,
}

pub async fn read_all_stats(
    stats: &StatsCollector,
    tenant: TenantId,
) -> NodeResponses<v1::ReadStatsResponse> {
    query_all_nodes(stats, |node| read_stats(stats.clone(), node, tenant)).await
}

/// Reads the history of the streams and groups in `request`, whose sender and recipient need not be set.
pub async fn read_all_history(
    stats: &StatsCollector,
    request: v1::ReadHistoryRequest,
) -> NodeResponses<v1::ReadHistoryResponse> {
    query_all_nodes(stats, |node| read_history(stats.clone(), node, request.clone())).await
}

/// Returns the ID, region and region name of every node that stores events.
fn data_nodes(stats: &StatsCollector) -> Vec<(NodeId, RegionId, String)> {
    let catalog = stats.admin().catalog().state();
    let mut nodes = Vec::new();
    for region in catalog.event_storing_regions() {
        let region_nodes = catalog.nodes().filter(|node| node.region == region.id);
        nodes.extend(region_nodes.map(|node| (node.id, region.id, region.name.to_string())));
    }
    nodes
}

async fn query_all_nodes<T, F>(stats: &StatsCollector, query: impl Fn(NodeId) -> F) -> NodeResponses<T>
where
    F: Future<Output = Result<T, Status>>,
{
    let (nodes, mut queries) = (data_nodes(stats), Vec::new());
    for (node, ..) in &nodes {
        queries.push(query_unless_slow(stats, *node, query(*node)));
    }
    let results = join_all(queries).await;
    let mut responses = NodeResponses {
        responses_with_region: Vec::new(),
        missing_nodes: Vec::new(),
        incomplete_regions: Vec::new(),
    };
    for ((node, region, region_name), result) in nodes.into_iter().zip(results) {
        if let Some(response) = result {
            responses.responses_with_region.push((region, response));
        } else {
            responses.missing_nodes.push(v1::UnheardNode { id: node.0, region: region_name });
            responses.incomplete_regions.push(region);
        }
    }
    responses.incomplete_regions.dedup();
    responses
}

async fn query_unless_slow<T>(
    stats: &StatsCollector,
    node: NodeId,
    query: impl Future<Output = Result<T, Status>>,
) -> Option<T> {
    if probe_node_if_slow(stats, node) { None } else { run_query(stats, node, query).await }
}

/// Returns whether `node` is slow. If so, ensures that a probe is running.
fn probe_node_if_slow(stats: &StatsCollector, node: NodeId) -> bool {
    let Some(needs_probe) = stats.slow_nodes().try_start_health_probe(node) else { return false };
    if needs_probe {
        let stats = stats.clone();
        tokio::spawn(async move {
            let probe = read_history(stats.clone(), node, v1::ReadHistoryRequest::default());
            run_query(&stats, node, Box::pin(probe)).await;
        });
    }
    true
}

/// Runs a query with a timeout, and records whether the node is slow.
async fn run_query<T>(
    stats: &StatsCollector,
    node: NodeId,
    query: impl Future<Output = Result<T, Status>>,
) -> Option<T> {
    let started_at = Instant::now();
    let result = tokio::time::timeout(QUERY_TIMEOUT, query).await;
    let result =
        result.unwrap_or_else(|_| Err(Status::deadline_exceeded("the node did not respond in time")));
    stats.slow_nodes().record(node, result.is_err() && started_at.elapsed() >= SLOW_NODE_THRESHOLD);
    // A node of a release before 0.3.0 returns UNIMPLEMENTED, and is reported as missing like any other node that
    // fails.
    result.inspect_err(|error| tracing::debug!(%node, %error, "failed to read the statistics of a node")).ok()
}

fn connect(stats: &StatsCollector, node: NodeId) -> Result<NodeStatsServiceClient<Channel>, Status> {
    let channel =
        stats.admin().peer_channels().channel(node).map_err(|error| Status::unavailable(error.reason))?;
    Ok(NodeStatsServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES))
}

async fn read_stats(
    stats: StatsCollector,
    node: NodeId,
    tenant: TenantId,
) -> Result<v1::ReadStatsResponse, Status> {
    if node == stats.admin().local_node().node {
        return Ok(stats.read_stats(tenant).await?);
    }
    let from = Some(stats.admin().local_node().to_hello());
    let request = v1::ReadStatsRequest { from, to_node: node.0, tenant_id: tenant.0 };
    let mut client = connect(&stats, node)?;
    let mut messages = client.read_stats(request).await?.into_inner();
    let mut report = v1::ReadStatsResponse::default();
    while let Some(message) = messages.message().await? {
        report.history_since_ms = message.history_since_ms;
        report.streams.extend(message.streams);
        report.groups.extend(message.groups);
    }
    Ok(report)
}

async fn read_history(
    stats: StatsCollector,
    node: NodeId,
    request: v1::ReadHistoryRequest,
) -> Result<v1::ReadHistoryResponse, Status> {
    if node == stats.admin().local_node().node {
        return Ok(stats.read_history(request).await?);
    }
    let from = Some(stats.admin().local_node().to_hello());
    let mut client = connect(&stats, node)?;
    Ok(client.read_history(v1::ReadHistoryRequest { from, to_node: node.0, ..request }).await?.into_inner())
}
