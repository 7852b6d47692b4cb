//! Decides whether a region has permanently lost a majority and must be restored under its next incarnation.

use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::QuorumStatus;
use meridian_metadata::catalog::{Catalog, RestoreRegion};
use meridian_metadata::placement::Placement;
use meridian_types::{NodeId, RegionName};

/// Returns the restore command that the region needs if a majority of its voters were replaced. The command's
/// `past_incarnations` is left empty. `statuses` must come from *every* remaining node, because any one node may know
/// of a voter set that still has a majority.
pub fn plan_restore_for_lost_voters(
    catalog: &Catalog,
    region: &RegionName,
    statuses: &BTreeMap<NodeId, QuorumStatus>,
) -> Option<RestoreRegion> {
    let lost_nodes = catalog.replaced_nodes(region);
    let region_row = catalog.region_by_name(region)?;
    let statuses_with_voters: Vec<&QuorumStatus> =
        statuses.values().filter(|status| !status.voter_sets.is_empty()).collect();
    // A Raft leader that has lost its majority keeps sending heartbeats, so its followers still report it as leader.
    // Only the leader knows whether a majority responds, so its own report overrides theirs.
    let is_leading =
        |node: NodeId| statuses.get(&node).is_none_or(|self_report| self_report.leader == Some(node));
    let has_leader = statuses.values().filter_map(|status| status.leader).any(is_leading);
    if lost_nodes.is_empty()
        || has_leader
        || !statuses_with_voters.iter().all(|status| status.loses_quorum_without(&lost_nodes))
    {
        return None;
    }
    let voters = match statuses_with_voters.first() {
        // During a membership change there are two voter sets, but the catalog checks only one. Pass the set that has
        // lost its majority.
        Some(status) => {
            let mut voter_sets = status.voter_sets.iter();
            voter_sets.find(|set| set.difference(&lost_nodes).count() <= set.len() / 2)?.clone()
        }
        // The region has been restored before. It needs another restore if a majority of its founders was lost before
        // they bootstrapped its placement.
        None if !region_row.founders.is_empty() => {
            let founders: BTreeSet<NodeId> = region_row.founders.iter().copied().collect();
            Some(founders).filter(|set| set.difference(&lost_nodes).count() <= set.len() / 2)?
        }
        // No node reports a voter set, so assume that the voters were the region's original nodes, which replaced no
        // other node. A restore is needed only if all those nodes are lost.
        None => {
            let original_nodes =
                catalog.nodes().filter(|node| node.region == region_row.id && node.replaced_node.is_none());
            let original_ids: BTreeSet<NodeId> = original_nodes.map(|node| node.id).collect();
            Some(original_ids).filter(|ids| ids.is_subset(&lost_nodes))?
        }
    };
    Some(RestoreRegion {
        region: region_row.id,
        expected_incarnation: region_row.incarnation,
        continues_offsets: false,
        voters_without_quorum: voters.into_iter().collect(),
        lost_nodes: lost_nodes.into_iter().collect(),
        past_incarnations: Vec::new(),
    })
}

/// Returns the region restore that is needed if a shard's replica set has permanently lost its majority while the
/// placement group still has a majority. Such a replica set cannot be repaired, because a repair needs a shard leader.
/// The result's `past_incarnations` is empty.
///
/// `unreachable_nodes` lists the replaced nodes that no node can reach. A replaced node is drained without a restore if
/// it is reachable, or if its replica sets keep a majority without it.
pub fn plan_restore_for_lost_replicas(
    catalog: &Catalog,
    region: &RegionName,
    placement: &Placement,
    unreachable_nodes: &BTreeSet<NodeId>,
) -> Option<RestoreRegion> {
    let row = catalog.region_by_name(region)?;
    // A replaced node counts as lost only after its replacement has joined.
    let joined_nodes = catalog.nodes().filter(|node| placement.node(node.id).is_some());
    let replaced_ids: BTreeSet<NodeId> = joined_nodes.filter_map(|node| node.replaced_node).collect();
    let lost_nodes: BTreeSet<NodeId> = catalog
        .replaced_nodes(region)
        .into_iter()
        .filter(|id| unreachable_nodes.contains(id) && replaced_ids.contains(id))
        .collect();
    let has_lost_majority =
        |set: &&Vec<NodeId>| 2 * set.iter().filter(|id| !lost_nodes.contains(id)).count() <= set.len();
    // Ignore mirrored shards, which can be fetched again from their origin.
    let local_shards = placement.shards().filter(|(shard, _)| shard.origin.region == row.id);
    let mut voter_sets =
        local_shards.flat_map(|(_, row)| std::iter::once(&row.members).chain(&row.previous_members));
    Some(RestoreRegion {
        region: row.id,
        expected_incarnation: row.incarnation,
        continues_offsets: false,
        voters_without_quorum: voter_sets.find(has_lost_majority)?.clone(),
        lost_nodes: lost_nodes.into_iter().collect(),
        past_incarnations: Vec::new(),
    })
}

#[cfg(test)]
#[path = "decision_tests.rs"]
mod tests;
