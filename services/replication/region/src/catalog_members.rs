//! Keeps every node of the cluster in the catalog's Raft group.

use std::sync::Arc;

use meridian_metadata::catalog::NodeRow;
use meridian_metadata::members::{Rule, Wanted};
use meridian_metadata::{CatalogHandle, WantedNodes};

/// Continuously aligns the members of the catalog's Raft group with the nodes listed in the catalog.
pub async fn keep_catalog_members(catalog: CatalogHandle) {
    let known = catalog.clone();
    let wanted: WantedNodes = Arc::new(move || {
        let row = |node: &Arc<NodeRow>| {
            (node.id, Wanted { region: node.region, address: node.peer_address.clone() })
        };
        known.state().nodes().map(row).collect()
    });
    catalog.keep_members(Rule::Catalog, wanted).await;
}
