//! Keeps every node of the cluster in the catalog's Raft group.

use std::sync::Arc;

use meridian_metadata::catalog::NodeRow;
use meridian_metadata::members::{DesiredMember, VoterPolicy};
use meridian_metadata::{CatalogHandle, DesiredMembersFn};

/// Continuously aligns the members of the catalog's Raft group with the nodes listed in the catalog.
pub async fn reconcile_catalog_members(catalog: CatalogHandle) {
    let catalog_handle = catalog.clone();
    let desired_members: DesiredMembersFn = Arc::new(move || {
        let to_member = |node: &Arc<NodeRow>| {
            (node.id, DesiredMember { region: node.region, peer_address: node.peer_address.clone() })
        };
        catalog_handle.state().nodes().map(to_member).collect()
    });
    catalog.reconcile_members(VoterPolicy::Catalog, desired_members).await;
}
