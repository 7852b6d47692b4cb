//! Builds this region's status report from the reports of its nodes.

use futures::future::{join, join_all};
use meridian_types::NodeId;
use meridian_wire::{ApiError, v1};

use super::legacy_nodes::fetch_legacy_lag;
use crate::admin::Admin;
use meridian_overview::{RegionStatusParts, merge_links, sum_ingest_rates};
use meridian_reads::node_report::node_report;

/// Returns the region's current report, with its history since `since_ms`.
///
/// # Errors
/// NOT_READY if this node cannot report yet.
pub(super) async fn region_report_with_history(
    admin: &Admin,
    since_ms: u64,
) -> Result<v1::RegionWord, ApiError> {
    let mut report = current_region_report(admin).await?;
    admin.reads().overview_state().history.lock().attach_missing_samples(since_ms, &mut report);
    Ok(report)
}

/// Returns the region's current report.
///
/// # Errors
/// NOT_READY if this node cannot report yet.
pub(super) async fn current_region_report(admin: &Admin) -> Result<v1::RegionWord, ApiError> {
    admin.check_serves_reads()?;
    let local_region_name = admin.local_node().region.as_str();
    let nodes = admin.nodes_to_wire().into_iter().filter(|node| node.region == local_region_name);
    let nodes = join_all(nodes.map(|node| async move {
        let report = fetch_node_report(admin, &node).await;
        (node, report)
    }));
    let (at_risk, nodes) = join(admin.report_data_at_risk(), nodes).await;
    let (outbound_links, at_risk) = at_risk?;
    let ingest_rates = sum_ingest_rates(&nodes);
    let (mut node_rows, mut inbound_links) = (Vec::new(), Vec::new());
    for (node, report) in nodes {
        let v1::NodeWord { usage, inbound: links, .. } = report.unwrap_or_default();
        node_rows.push(v1::WorldNode { node: Some(node), usage });
        inbound_links.extend(links);
    }
    let region =
        admin.regions_to_wire().into_iter().find(|row| row.name == local_region_name).unwrap_or_default();
    let status_parts = RegionStatusParts {
        region,
        inbound_links: merge_links(inbound_links),
        outbound_links,
        data_at_risk: Some(at_risk),
        nodes: node_rows,
        ingest_rates,
    };
    let zone_survival = admin.region().zone_survival(admin.catalog()).await;
    let history = admin.reads().overview_state().history.lock();
    let report = status_parts.into_status_report(admin.clock().now().0, &history);
    let region = report.region.map(|region| v1::WorldRegion { zone_survival, ..region });
    Ok(v1::RegionWord { node: admin.local_node().node.0, region, ..report })
}

/// Returns the status report of a node of this region, or `None` if it is unavailable.
pub(crate) async fn fetch_node_report(admin: &Admin, node: &v1::Node) -> Option<v1::NodeWord> {
    if node.id == admin.local_node().node.0 {
        return Some(node_report(admin.reads()));
    }
    if node.live == Some(false) || node.joined == Some(false) {
        return None;
    }
    let reason = match admin.reads().peers().node_status(NodeId(node.id)).await {
        Ok(Some(report)) => return Some(report),
        Ok(None) => match fetch_legacy_lag(&node.endpoint).await {
            Ok(lag) => return Some(v1::NodeWord { inbound: lag.inbound, ..v1::NodeWord::default() }),
            Err(reason) => reason,
        },
        Err(error) => format!("{error:?}"),
    };
    tracing::debug!(node = node.id, reason, "a node of this region did not report its status");
    None
}
