//! Keeps every node of the cluster in the catalog's Raft group, and decides which regions vote.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_metadata::catalog::{Catalog, NodeRow, RegionState};
use meridian_metadata::members::{
    DesiredMember, VoterPolicy, desired_voters, next_step_towards_voters, region_balanced_voters,
    spread_voters_over_zones,
};
use meridian_metadata::{CatalogHandle, DesiredMembersFn};
use meridian_types::RegionId;

/// Continuously aligns the members of the catalog's Raft group with the nodes listed in the catalog.
pub async fn reconcile_catalog_members(catalog: CatalogHandle) {
    let catalog_handle = catalog.clone();
    let desired_members: DesiredMembersFn = Arc::new(move || {
        let to_member = |node: &Arc<NodeRow>| {
            (node.id, DesiredMember { region: node.region, peer_address: node.peer_address.clone() })
        };
        catalog_handle.state().nodes_and_witnesses().map(to_member).collect()
    });
    let local_node = catalog.status().node;
    let reconcile = catalog.clone().reconcile_members_with(desired_members, move |members, view| {
        let state = catalog.state();
        let voters = match voting_regions(&state) {
            Some(regions) => region_balanced_voters(&regions, members, local_node, view),
            None => desired_voters(VoterPolicy::Catalog, members, view),
        };
        let voters = spread_voters_over_zones(voters, state.zones(), members, local_node, view);
        next_step_towards_voters(voters, members, view)
    });
    reconcile.await;
}

/// Returns the regions whose nodes may vote in the catalog's Raft group, or `None` if the regions have not changed
/// since bootstrap.
///
/// A witness votes only if there are at least two active regions. With one region, a witness could not increase
/// availability.
fn voting_regions(catalog: &Catalog) -> Option<BTreeSet<RegionId>> {
    if catalog
        .regions_and_witnesses()
        .all(|region| region.added_at.is_none() && region.state == RegionState::Active)
    {
        return None;
    }
    let mut regions: BTreeSet<RegionId> = catalog.active_regions().map(|region| region.id).collect();
    if regions.len() > 1 {
        regions.extend(catalog.witness_nodes().map(|node| node.region));
    }
    Some(regions)
}
