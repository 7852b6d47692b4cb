//! Fetches a region's status report. Any of its nodes can report for the whole region.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_metadata::catalog::NodeRow;
use meridian_types::{NodeId, RegionId};
use meridian_wire::v1::world_service_client::WorldServiceClient;
use meridian_wire::{ApiError, v1};
use tonic::Code;

use crate::admin::Admin;
use crate::operate::overview::legacy_nodes::query_legacy_region;
use crate::operate::overview::local_region::region_report_with_history;
use crate::operate::root_cause::root_cause;
use meridian_overview::StatusQuery;

/// Timeout for a region's report.
const REGION_REPORT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How long to wait for a node's report before also querying the region's next node.
const DELAY_BEFORE_QUERYING_NEXT_NODE: Duration = Duration::from_millis(700);

/// The reason why a node returned no report.
pub(super) enum QueryError {
    /// The node runs version 0.1.0, which cannot report for its region.
    Unsupported,
    /// The node is unreachable or rejected the request.
    Failed(String),
}

/// Returns the status report of any region, including this one.
///
/// # Errors
/// A message that explains why there is no report.
pub(super) async fn query_region(
    admin: &Admin,
    region: RegionId,
    query: StatusQuery,
) -> Result<v1::RegionWord, String> {
    if region == admin.shard_host().local_origin().region {
        let report = region_report_with_history(admin, query.newest_cached_sample_ms).await;
        return report.map_err(|error| error.message);
    }
    let state = admin.catalog().state();
    let mut nodes: Vec<Arc<NodeRow>> = state.nodes().filter(|node| node.region == region).cloned().collect();
    if nodes.is_empty() {
        return Err("the region has no nodes".to_owned());
    }
    // Spread the queries of this region's nodes over different remote nodes.
    let first_node_index = admin.local_node().node.0 as usize % nodes.len();
    nodes.rotate_left(first_node_index);
    nodes.sort_by_key(|node| Some(node.id) != query.last_responder);
    let result = tokio::time::timeout(
        REGION_REPORT_TIMEOUT,
        query_region_via_any_node(admin, nodes, query.newest_cached_sample_ms),
    )
    .await;
    result.unwrap_or_else(|_| Err(format!("no response within {:.1} s", REGION_REPORT_TIMEOUT.as_secs_f64())))
}

/// Queries the nodes in order until one responds. If a node is slow, the next is queried in parallel.
async fn query_region_via_any_node(
    admin: &Admin,
    nodes: Vec<Arc<NodeRow>>,
    since_ms: u64,
) -> Result<v1::RegionWord, String> {
    let (mut pending_queries, mut unqueried_nodes) = (FuturesUnordered::new(), nodes.iter());
    let (mut is_legacy, mut last_error) = (false, String::new());
    loop {
        if let Some(node) = unqueried_nodes.next() {
            pending_queries.push(query_region_via_node(admin, node.id, since_ms));
        } else if pending_queries.is_empty() {
            break;
        }
        tokio::select! {
            Some(response) = pending_queries.next() => match response {
                Ok(report) => return Ok(report),
                Err(QueryError::Unsupported) => is_legacy = true,
                Err(QueryError::Failed(reason)) => last_error = reason,
            },
            () = tokio::time::sleep(DELAY_BEFORE_QUERYING_NEXT_NODE), if unqueried_nodes.len() > 0 => {}
        }
    }
    if is_legacy { query_legacy_region(&nodes).await } else { Err(last_error) }
}

/// Requests a region's report from one of its nodes.
pub(super) async fn query_region_via_node(
    admin: &Admin,
    node: NodeId,
    since_ms: u64,
) -> Result<v1::RegionWord, QueryError> {
    let query_error = |reason: String| QueryError::Failed(format!("node {node}: {reason}"));
    let channel = admin.peer_channels().channel(node).map_err(|error| query_error(error.reason))?;
    let request =
        v1::TellRegionRequest { from: Some(admin.local_node().to_hello()), to_node: node.0, since_ms };
    match WorldServiceClient::new(channel).tell_region(request).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => Err(QueryError::Unsupported),
        // A Meridian error has a useful message, but a connection error is explained only by its root cause.
        Err(status) => Err(query_error(match ApiError::from_status(&status) {
            Some(error) => error.message,
            None => root_cause(&status),
        })),
    }
}
