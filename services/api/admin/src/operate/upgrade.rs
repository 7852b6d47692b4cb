//! Implements FinalizeUpgrade, the only operation that raises an existing cluster above feature level 13.

use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::catalog::{CatalogChange, MAX_FEATURE_LEVEL};
use meridian_types::NodeId;
use meridian_wire::{ApiError, Reason, v1};

use crate::admin::Admin;

/// Timeout for a response from the catalog's leader or from a node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The highest feature level that a node supports, according to two sources.
struct NodeLevels {
    node: NodeId,
    /// The level in the catalog. It is out of date until the node reaches the catalog after an upgrade or downgrade.
    recorded: u32,
    /// The level of the running process, or `None` if the node is unreachable.
    reported: Option<u32>,
}

pub(super) async fn finalize_upgrade(
    admin: &Admin,
    dry_run: bool,
) -> Result<v1::FinalizeUpgradeResponse, ApiError> {
    admin.check_ready()?;
    let active_level = || admin.catalog().state().feature_level();
    if active_level() < MAX_FEATURE_LEVEL {
        Box::pin(admin.catalog().read_barrier(RESPONSE_TIMEOUT)).await?;
    }
    let previous_feature_level = active_level();
    let is_pending = previous_feature_level < MAX_FEATURE_LEVEL;
    if is_pending {
        check_nodes_upgraded(&fetch_node_levels(admin).await)?;
    }
    let changed = is_pending && !dry_run;
    if changed {
        for level in previous_feature_level + 1..=MAX_FEATURE_LEVEL {
            let result = admin.gateway().commit_change(CatalogChange::RaiseFeatureLevel(level)).await;
            // The catalog rejects a level that a concurrent call has already passed.
            if active_level() < level {
                result?;
            }
        }
        if !admin.is_dry_run() {
            tracing::info!(feature_level = MAX_FEATURE_LEVEL, "finalised the upgrade");
        }
    }
    Ok(v1::FinalizeUpgradeResponse {
        previous_feature_level,
        target_feature_level: MAX_FEATURE_LEVEL,
        changed,
    })
}

async fn fetch_node_levels(admin: &Admin) -> Vec<NodeLevels> {
    let rows: Vec<(NodeId, u32)> =
        admin.catalog().state().nodes_and_witnesses().map(|row| (row.id, row.max_feature_level)).collect();
    let requests = rows.into_iter().map(|(node, recorded)| async move {
        let reported = admin.catalog().max_feature_level_of(node, RESPONSE_TIMEOUT).await;
        NodeLevels { node, recorded, reported }
    });
    join_all(requests).await
}

/// Checks that raising the level would stop no node. An unreachable node fails the check, because it may have been
/// downgraded.
fn check_nodes_upgraded(nodes: &[NodeLevels]) -> Result<(), ApiError> {
    let list_nodes = |is_listed: fn(&NodeLevels) -> bool| {
        let listed = nodes.iter().filter(|levels| is_listed(levels));
        let names: Vec<String> = listed.map(|levels| format!("node {}", levels.node)).collect();
        (!names.is_empty()).then(|| names.join(", "))
    };
    let outdated = list_nodes(|levels| levels.reported.is_some_and(|level| level < MAX_FEATURE_LEVEL))
        .map(|names| format!("an older release still runs on {names}; upgrade every node first"));
    let unreachable = list_nodes(|levels| levels.reported.is_none())
        .map(|names| format!("no response from {names}; start or remove every unreachable node first"));
    let faults: Vec<String> = outdated.into_iter().chain(unreachable).collect();
    if !faults.is_empty() {
        let message = format!("cannot finalise the upgrade: {}", faults.join(". Also, "));
        return Err(ApiError::new(Reason::CatalogRefused, message));
    }
    if let Some(names) = list_nodes(|levels| levels.recorded < MAX_FEATURE_LEVEL) {
        let message = format!("the catalog has not recorded the upgrade of {names} yet; try again");
        return Err(ApiError::new(Reason::CatalogUnavailable, message).retry_after(Duration::from_secs(1)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: u32 = MAX_FEATURE_LEVEL;
    const OLD: u32 = MAX_FEATURE_LEVEL - 1;

    fn levels(id: u32, recorded: u32, reported: Option<u32>) -> NodeLevels {
        NodeLevels { node: NodeId(id), recorded, reported }
    }

    #[test]
    fn names_outdated_downgraded_and_unreachable_nodes() {
        let nodes = [
            levels(1, NEW, Some(NEW)),
            levels(2, OLD, Some(0)),
            levels(3, NEW, Some(0)),
            levels(4, NEW, None),
        ];
        assert!(check_nodes_upgraded(&nodes[..1]).is_ok());
        let error = check_nodes_upgraded(&nodes).unwrap_err();
        assert_eq!(error.reason, Reason::CatalogRefused);
        assert!(error.message.contains("still runs on node 2, node 3;"), "{error}");
        assert!(error.message.contains("no response from node 4;"), "{error}");
    }

    #[test]
    fn unrecorded_upgrade_is_a_temporary_error() {
        let error = check_nodes_upgraded(&[levels(1, OLD, Some(NEW))]).unwrap_err();
        assert_eq!(error.reason, Reason::CatalogUnavailable);
    }
}
