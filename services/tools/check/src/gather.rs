//! Collects the facts about a cluster. One node provides the overview; each region and each node then reports on
//! itself. Node requests are routed through the first node.

use std::path::Path;
use std::time::Duration;

use futures::future::{join, join_all, try_join};
use meridian_connect::target::{Region, Target};
use meridian_node::config::NodeConfig;
use meridian_sdk::v1::{
    GetNodeRequest, GetNodeResponse, GetTopologyResponse, GetWorldResponse, WorldNode, WorldRegion,
};
use meridian_sdk::{Admin, SdkError};
use meridian_terminal::exit::Failure;
use meridian_types::{Clock as _, NodeId, SystemClock};

use super::facts::{ClockReading, Facts, NodeFacts, RegionFacts, Silence, Told};

/// Maximum number of extra clock readings taken to get the uncertainty within `CLOCK_TOLERANCE_MS`.
const READINGS: usize = 2;
const NEAR_MS: u64 = 100;
/// Length of the history from which the peak publish rate is taken.
const PAST: Duration = Duration::from_secs(3600);

/// Collects the facts about a cluster, including `log_lines` lines of each node's log. Unreachable nodes are recorded
/// as such.
///
/// # Errors
/// Fails if no node responds or the caller lacks permission.
pub async fn gather(target: &Target, timeout: Duration, log_lines: u32) -> Result<Facts, Failure> {
    let admin = target.any(timeout)?.admin();
    let topology = admin.topology().await?;
    let names = target.names(&topology)?;
    let world = match admin.world(PAST).await {
        Err(error) if is_older(&error) => world_of(topology),
        world => world?,
    };
    let ways = target.all(timeout).await?;
    let speaking = world.regions.iter().filter(|region| region.unreachable.is_empty());
    let ways = speaking.filter_map(|region| ways.iter().find(|way| way.name == region.name));
    let request = GetNodeRequest { measure: true, log_lines };
    let nodes = world.regions.iter().flat_map(|region| region.nodes.iter().map(move |node| (region, node)));
    let nodes = nodes.map(|(region, node)| ask_node(&admin, region, node, request));
    let (regions, nodes) = join(join_all(ways.map(ask_region)), join_all(nodes)).await;
    Ok(Facts { regions: regions.into_iter().flatten().collect(), nodes, names, world })
}

fn is_older(error: &SdkError) -> bool {
    matches!(error, SdkError::Foreign { code, .. } if code == "Unimplemented")
}

/// Builds a partial overview from the topology, for nodes of version 0.1.0.
fn world_of(topology: GetTopologyResponse) -> GetWorldResponse {
    let GetTopologyResponse { cluster_uuid, regions, nodes, node, region, .. } = topology;
    let regions = regions.into_iter().map(|row| {
        let own = nodes.iter().filter(|node| node.region == row.name);
        WorldRegion {
            nodes: own.map(|node| WorldNode { node: Some(node.clone()), usage: None }).collect(),
            id: row.id,
            name: row.name,
            incarnation: row.incarnation,
            shards: row.shards,
            ..WorldRegion::default()
        }
    });
    GetWorldResponse { cluster_uuid, regions: regions.collect(), node, region, ..GetWorldResponse::default() }
}

/// Returns `None` if the region does not respond. Its nodes are then reported as unreachable too.
async fn ask_region(region: &Region) -> Option<RegionFacts> {
    let (topology, shards) = try_join(region.admin.topology(), region.admin.list_shards()).await.ok()?;
    Some(RegionFacts { name: region.name.clone(), topology, shards })
}

async fn ask_node(
    admin: &Admin,
    region: &WorldRegion,
    node: &WorldNode,
    request: GetNodeRequest,
) -> NodeFacts {
    let row = node.node.clone().unwrap_or_default();
    let told = if !region.unreachable.is_empty() {
        Err(Silence::OfRegion)
    } else if row.joined == Some(false) {
        Err(Silence::NotJoined)
    } else if row.live == Some(false) {
        Err(Silence::Dead)
    } else {
        ask(&admin.at([NodeId(row.id)]), request).await
    };
    NodeFacts { row, told }
}

async fn ask(admin: &Admin, request: GetNodeRequest) -> Result<Told, Silence> {
    let (answer, mut clock) = examine(admin, request).await.map_err(|error| match is_older(&error) {
        true => Silence::Older,
        false => Silence::Because(error.to_string()),
    })?;
    // The first request may have waited for a connection, which inflates the uncertainty.
    for _ in 0..READINGS {
        if clock.is_none_or(|clock| clock.unsure_ms <= NEAR_MS) {
            break;
        }
        let again = examine(admin, GetNodeRequest::default()).await.ok().and_then(|(_, clock)| clock);
        clock = clock.into_iter().chain(again).min_by_key(|clock| clock.unsure_ms);
    }
    Ok(Told {
        clock,
        settings: NodeConfig::parse(Path::new("node.toml"), &answer.configuration).ok(),
        answer,
    })
}

/// Fetches a node's diagnostics and measures its clock offset.
async fn examine(
    admin: &Admin,
    request: GetNodeRequest,
) -> Result<(GetNodeResponse, Option<ClockReading>), SdkError> {
    let left = SystemClock.now().0;
    let answer = admin.examine(request).await?;
    let back = SystemClock.now().0;
    let told = answer.condition.as_ref();
    let clock = told.map(|told| ClockReading::new(left, told.asked_at_ms, told.answered_at_ms, back));
    Ok((answer, clock))
}
