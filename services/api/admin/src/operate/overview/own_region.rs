//! Builds this region's status report from the reports of its nodes.

use futures::future::{join, join_all};
use meridian_types::NodeId;
use meridian_wire::{ApiError, v1};

use super::older_nodes::older_lag;
use crate::admin::Admin;
use meridian_overview::{RegionParts, arrivals_together, together};
use meridian_reads::node_word::node_word;

/// Returns the region's current report, with its history since `since_ms`.
///
/// # Errors
/// NOT_READY if this node cannot report yet.
pub(super) async fn region_word(admin: &Admin, since_ms: u64) -> Result<v1::RegionWord, ApiError> {
    let mut word = region_now(admin).await?;
    admin.reads().world_notes().history.lock().tell_rest(since_ms, &mut word);
    Ok(word)
}

/// Returns the region's current report.
///
/// # Errors
/// As [`Gateway::region_report`].
pub(super) async fn region_now(admin: &Admin) -> Result<v1::RegionWord, ApiError> {
    admin.check_readable()?;
    let home = admin.me().region.as_str();
    let nodes = admin.node_rows().into_iter().filter(|node| node.region == home);
    let nodes = join_all(nodes.map(|node| async move {
        let word = word_of(admin, &node).await;
        (node, word)
    }));
    let (at_risk, nodes) = join(admin.at_risk(), nodes).await;
    let (outbound, at_risk) = at_risk?;
    let arrivals = arrivals_together(&nodes);
    let (mut rows, mut inbound) = (Vec::new(), Vec::new());
    for (node, word) in nodes {
        let v1::NodeWord { usage, inbound: links, .. } = word.unwrap_or_default();
        rows.push(v1::WorldNode { node: Some(node), usage });
        inbound.extend(links);
    }
    let region = admin.region_rows().into_iter().find(|row| row.name == home).unwrap_or_default();
    let parts = RegionParts {
        region,
        inbound: together(inbound),
        outbound,
        at_risk: Some(at_risk),
        nodes: rows,
        arrivals,
    };
    let history = admin.reads().world_notes().history.lock();
    let word = parts.into_word_at(admin.clock().now().0, &history);
    Ok(v1::RegionWord { node: admin.me().node.0, ..word })
}

/// Returns the status report of a node of this region, or `None` if it is unavailable.
pub(crate) async fn word_of(admin: &Admin, node: &v1::Node) -> Option<v1::NodeWord> {
    if node.id == admin.me().node.0 {
        return Some(node_word(admin.reads()));
    }
    if node.live == Some(false) || node.joined == Some(false) {
        return None;
    }
    let why = match admin.reads().peers().node_word(NodeId(node.id)).await {
        Ok(Some(word)) => return Some(word),
        Ok(None) => match older_lag(&node.endpoint).await {
            Ok(lag) => return Some(v1::NodeWord { inbound: lag.inbound, ..v1::NodeWord::default() }),
            Err(why) => why,
        },
        Err(error) => format!("{error:?}"),
    };
    tracing::debug!(node = node.id, why, "a node of this region did not report its status");
    None
}
