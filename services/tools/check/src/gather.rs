//! Collects the cluster status that `meridian check` evaluates. One node provides the overview of all regions, and
//! forwards the requests for the reports of individual regions and nodes.

use std::path::Path;
use std::time::Duration;

use futures::future::{join, join_all, try_join};
use futures::{StreamExt as _, stream};
use meridian_connect::target::{ConnectionFlags, RegionClient};
use meridian_node::config::NodeConfig;
use meridian_sdk::v1::{
    ApiKey, GetNodeRequest, GetNodeResponse, GetTopologyResponse, GetWorldResponse, Stream, Tenant,
    WorldNode, WorldRegion,
};
use meridian_sdk::{Admin, SdkError};
use meridian_terminal::exit::CommandFailure;
use meridian_types::{Clock as _, NodeId, SystemClock, TenantName};

use super::facts::{
    ClockReading, ClusterDiagnostics, GroupScopes, NoReportReason, NodeDiagnostics, NodeReport,
    RegionDiagnostics,
};

/// Maximum number of extra clock readings taken to get the uncertainty within `MAX_CLOCK_UNCERTAINTY_MS`.
const MAX_CLOCK_READ_RETRIES: usize = 2;
const MAX_CLOCK_UNCERTAINTY_MS: u64 = 100;
const MAX_CONCURRENT_STREAM_LISTINGS: usize = 16;
const OWNER_PRINCIPAL: &str = "user:owner";
/// How far back to look for the peak publish rate.
const PEAK_PUBLISH_RATE_LOOKBACK: Duration = Duration::from_secs(3600);

/// Collects the facts about a cluster, including `log_lines` lines of each node's log. Unreachable nodes are recorded
/// as such.
///
/// # Errors
/// Fails if no node responds or the caller lacks permission.
pub async fn gather_cluster_diagnostics(
    target: &ConnectionFlags,
    timeout: Duration,
    log_lines: u32,
) -> Result<ClusterDiagnostics, CommandFailure> {
    let admin = target.any_region_client(timeout)?.admin();
    let topology = admin.topology().await?;
    let node_names = target.node_names(&topology)?;
    let overview = match admin.world(PEAK_PUBLISH_RATE_LOOKBACK).await {
        Err(error) if is_unimplemented(&error) => overview_from_topology(topology),
        overview => overview?,
    };
    let clients = target.all_region_clients(timeout).await?;
    let reachable_regions = overview.regions.iter().filter(|region| region.unreachable.is_empty());
    let clients =
        reachable_regions.filter_map(|region| clients.iter().find(|client| client.name == region.name));
    let request = GetNodeRequest { measure: true, log_lines };
    let nodes =
        overview.regions.iter().flat_map(|region| region.nodes.iter().map(move |node| (region, node)));
    let nodes = nodes.map(|(region, node)| query_node(&admin, region, node, request));
    let (regions, nodes) = join(join_all(clients.map(query_region)), join_all(nodes)).await;
    let tenants = Box::pin(admin.list_tenants()).await.unwrap_or_default();
    let owner_keys = Box::pin(list_owner_keys(&admin)).await.unwrap_or_default();
    Ok(ClusterDiagnostics {
        regions: regions.into_iter().flatten().collect(),
        nodes,
        group_scopes: GroupScopes::default(),
        owner_keys,
        tenants,
        streams: Vec::new(),
        buckets: Box::pin(admin.list_buckets()).await.unwrap_or_default(),
        node_names,
        overview,
    })
}

/// Collects [`ClusterDiagnostics::streams`]. A support bundle omits them, because findings would name them.
pub async fn gather_streams(target: &ConnectionFlags, timeout: Duration, tenants: &[Tenant]) -> Vec<Stream> {
    let names: Vec<_> = tenants.iter().filter_map(|tenant| TenantName::new(&tenant.name).ok()).collect();
    let listings = stream::iter(names).map(|tenant| async move {
        let admin = target.with_tenant(tenant).any_region_client(timeout).ok()?.admin();
        admin.list_streams().await.ok()
    });
    let listings: Vec<_> = listings.buffered(MAX_CONCURRENT_STREAM_LISTINGS).collect().await;
    listings.into_iter().flatten().flatten().collect()
}

/// Collects [`ClusterDiagnostics::owner_keys`]. Other callers may lack the permission, and each denial would be audited.
async fn list_owner_keys(admin: &Admin) -> Result<Vec<ApiKey>, SdkError> {
    if Box::pin(admin.who_am_i()).await?.principal != OWNER_PRINCIPAL {
        return Ok(Vec::new());
    }
    let keys = Box::pin(admin.list_api_keys()).await?;
    Ok(keys.into_iter().filter(|key| key.principal == OWNER_PRINCIPAL).collect())
}

fn is_unimplemented(error: &SdkError) -> bool {
    matches!(error, SdkError::Foreign { code, .. } if code == "Unimplemented")
}

/// Builds a partial overview from the topology, for nodes of version 0.1.0.
fn overview_from_topology(topology: GetTopologyResponse) -> GetWorldResponse {
    let GetTopologyResponse { cluster_uuid, regions, nodes, node, region, .. } = topology;
    let regions = regions.into_iter().map(|row| {
        let region_nodes = nodes.iter().filter(|node| node.region == row.name);
        WorldRegion {
            nodes: region_nodes.map(|node| WorldNode { node: Some(node.clone()), usage: None }).collect(),
            id: row.id,
            name: row.name,
            incarnation: row.incarnation,
            shards: row.shards,
            ..WorldRegion::default()
        }
    });
    GetWorldResponse { cluster_uuid, regions: regions.collect(), node, region, ..GetWorldResponse::default() }
}

/// Fetches a region's topology and shards. Returns `None` if the region does not respond.
async fn query_region(region: &RegionClient) -> Option<RegionDiagnostics> {
    let (topology, shards) = try_join(region.admin.topology(), region.admin.list_shards()).await.ok()?;
    Some(RegionDiagnostics { name: region.name.clone(), topology, shards })
}

async fn query_node(
    admin: &Admin,
    region: &WorldRegion,
    node: &WorldNode,
    request: GetNodeRequest,
) -> NodeDiagnostics {
    let topology_entry = node.node.clone().unwrap_or_default();
    let report = if !region.unreachable.is_empty() {
        Err(NoReportReason::RegionUnreachable)
    } else if topology_entry.joined == Some(false) {
        Err(NoReportReason::NotJoined)
    } else if topology_entry.live == Some(false) {
        Err(NoReportReason::Dead)
    } else {
        fetch_node_report(&admin.at([NodeId(topology_entry.id)]), request).await
    };
    NodeDiagnostics { topology_entry, report }
}

async fn fetch_node_report(admin: &Admin, request: GetNodeRequest) -> Result<NodeReport, NoReportReason> {
    let (response, mut clock_reading) =
        fetch_diagnostics(admin, request).await.map_err(|error| match is_unimplemented(&error) {
            true => NoReportReason::OldVersion,
            false => NoReportReason::RequestFailed(error.to_string()),
        })?;
    // Measure the node's clock offset again if the reading is too uncertain. The first request may have waited for a
    // connection, which inflates the uncertainty.
    for _ in 0..MAX_CLOCK_READ_RETRIES {
        if clock_reading.is_none_or(|clock_reading| clock_reading.uncertainty_ms <= MAX_CLOCK_UNCERTAINTY_MS)
        {
            break;
        }
        let retry_reading = fetch_diagnostics(admin, GetNodeRequest::default())
            .await
            .ok()
            .and_then(|(_, clock_reading)| clock_reading);
        clock_reading = clock_reading
            .into_iter()
            .chain(retry_reading)
            .min_by_key(|clock_reading| clock_reading.uncertainty_ms);
    }
    Ok(NodeReport {
        clock_reading,
        settings: NodeConfig::parse(Path::new("node.toml"), &response.configuration).ok(),
        response,
    })
}

/// Fetches a node's diagnostics and measures its clock offset.
async fn fetch_diagnostics(
    admin: &Admin,
    request: GetNodeRequest,
) -> Result<(GetNodeResponse, Option<ClockReading>), SdkError> {
    let sent_at_ms = SystemClock.now().0;
    let response = admin.examine(request).await?;
    let response_received_ms = SystemClock.now().0;
    let node_condition = response.condition.as_ref();
    let clock = node_condition.map(|condition| {
        ClockReading::new(sent_at_ms, condition.asked_at_ms, condition.answered_at_ms, response_received_ms)
    });
    Ok((response, clock))
}
