//! Implements GetWorld: an overview of the cluster, built from each region's latest report.

use std::time::Duration;

use futures::future::{join, join_all};
use meridian_types::{NodeId, RegionId};
use meridian_wire::{ApiError, v1};

use crate::admin::Admin;
use crate::operate::overview::remote_regions::query_region;
use meridian_overview::{HISTORY_RETENTION_MS, RegionReport, build_overview, downsample_link_histories};

/// How long a witness may take to respond before it is reported as down.
const WITNESS_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the status of all regions and the links between them.
///
/// # Errors
/// NOT_READY if the node is stopping or has just started.
pub(crate) async fn cluster_overview(
    admin: &Admin,
    request: &v1::GetWorldRequest,
) -> Result<v1::GetWorldResponse, ApiError> {
    admin.check_serves_reads()?;
    let region_rows = admin.regions_to_wire();
    let region_id_of =
        |catalog_entry: &v1::Region| RegionId(u16::try_from(catalog_entry.id).unwrap_or_default());
    let refreshes =
        region_rows.iter().map(|catalog_entry| refresh_region_report(admin, region_id_of(catalog_entry)));
    let probes = admin.witnesses_to_wire().into_iter().map(|witness| probe_witness(admin, witness));
    let (_, witnesses) = join(join_all(refreshes), join_all(probes)).await;
    let at_ms = admin.clock().now().0;
    let history_start_ms = match request.history_ms {
        0 => u64::MAX,
        history_ms => at_ms.saturating_sub(history_ms.min(HISTORY_RETENTION_MS)),
    };
    let nodes = admin.nodes_to_wire();
    let reports = region_rows.into_iter().map(|catalog_entry| {
        let (status, unreachable_reason) =
            admin.reads().overview_state().cached_status(region_id_of(&catalog_entry), history_start_ms);
        let nodes = nodes.iter().filter(|node| node.region == catalog_entry.name);
        let nodes = nodes.map(|node| v1::WorldNode { node: Some(node.clone()), usage: None }).collect();
        let v1::Region { id: region_id, name, incarnation, shards, .. } = catalog_entry;
        let catalog_entry =
            v1::WorldRegion { id: region_id, name, incarnation, shards, nodes, ..v1::WorldRegion::default() };
        RegionReport { catalog_entry, status, unreachable_reason }
    });
    let (regions, mut links) = build_overview(&reports.collect::<Vec<_>>());
    downsample_link_histories(&mut links);
    Ok(v1::GetWorldResponse {
        cluster_uuid: admin.local_node().cluster.to_string(),
        environment: admin.gateway().config().environment.as_ref().map(|environment| v1::Environment {
            name: environment.name.clone(),
            colour: environment.colour.clone(),
        }),
        node: admin.local_node().node.0,
        region: admin.local_node().region.to_string(),
        at_ms,
        regions,
        links,
        witnesses,
        feature_level: admin.catalog().state().feature_level(),
        catalog_voters: admin.catalog().status().voters.iter().map(|node| node.0).collect(),
    })
}

/// Fills in whether a witness's Raft group responds.
async fn probe_witness(admin: &Admin, witness: v1::Node) -> v1::Node {
    let status = admin.catalog().quorum_status_of(NodeId(witness.id), WITNESS_PROBE_TIMEOUT).await;
    v1::Node { live: Some(status.is_some()), ..witness }
}

/// Queries a region if its cached status report is stale, and waits for the result. The query continues if the caller
/// is cancelled.
async fn refresh_region_report(admin: &Admin, region: RegionId) {
    if let Some(query) = admin.reads().overview_state().begin_query(region) {
        let admin = admin.with_gateway(admin.gateway().for_internal_caller());
        tokio::spawn(async move {
            let result = tokio::select! {
                result = query_region(&admin, region, query) => result,
                () = admin.wait_until_draining() => Err("this node is stopping".to_owned()),
            };
            admin.reads().overview_state().record_response(region, result);
        });
    }
    admin.reads().overview_state().wait_for_status_response(region).await;
}
