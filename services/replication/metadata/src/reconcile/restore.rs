//! Decides whether a region has permanently lost a majority and must be restored under its next incarnation.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{NodeId, RegionName};

use crate::catalog::{Catalog, RestoreRegion};
use crate::members::Standing;
use crate::placement::Placement;

/// Returns the restore that is needed if a majority of the region's voters were replaced, with `past` left empty.
/// `statuses` must come from *every* remaining node: if any voter set still had a majority, one of them would know of
/// it.
pub fn due_restore(
    catalog: &Catalog,
    region: &RegionName,
    standings: &BTreeMap<NodeId, Standing>,
) -> Option<RestoreRegion> {
    let lost = catalog.replaced(region);
    let row = catalog.region_named(region)?;
    let known: Vec<&Standing> = standings.values().filter(|standing| !standing.configs.is_empty()).collect();
    // A Raft leader that has lost its majority keeps sending heartbeats, so its followers and learners keep naming it. Only the
    // leader knows whether a majority responds, so its own report overrides theirs.
    let leads = |node: NodeId| standings.get(&node).is_none_or(|own| own.leader == Some(node));
    let is_led = standings.values().filter_map(|standing| standing.leader).any(leads);
    if lost.is_empty() || is_led || !known.iter().all(|standing| standing.is_lost_without(&lost)) {
        return None;
    }
    let voters = match known.first() {
        // The catalog checks only one voter set, so pass the one that lost its majority.
        Some(standing) => {
            let mut sets = standing.configs.iter();
            sets.find(|set| set.difference(&lost).count() <= set.len() / 2)?.clone()
        }
        // The region was restored, and lost a majority of its founders before they bootstrapped it.
        None if !row.founders.is_empty() => {
            let founders: BTreeSet<NodeId> = row.founders.iter().copied().collect();
            Some(founders).filter(|set| set.difference(&lost).count() <= set.len() / 2)?
        }
        // No former member remains, so take the nodes that are not replacements as the voters.
        None => {
            let of_it = catalog.nodes().filter(|node| node.region == row.id && node.replaces.is_none());
            let first: BTreeSet<NodeId> = of_it.map(|node| node.id).collect();
            Some(first).filter(|first| first.is_subset(&lost))?
        }
    };
    Some(RestoreRegion {
        region: row.id,
        incarnation: row.incarnation,
        voters: voters.into_iter().collect(),
        lost: lost.into_iter().collect(),
        past: Vec::new(),
    })
}

/// Returns the restore that is needed if a shard's replica set has permanently lost its majority although placement has
/// not, with `past` left empty. Such a set cannot be changed, because that needs a leader. `unreachable` lists the
/// replaced nodes that no node can reach. Reachable nodes, and those whose loss leaves a majority, are drained instead.
pub fn due_restore_of_shards(
    catalog: &Catalog,
    region: &RegionName,
    placement: &Placement,
    silent: &BTreeSet<NodeId>,
) -> Option<RestoreRegion> {
    let row = catalog.region_named(region)?;
    // A node counts as lost only after its replacement has joined.
    let joined = catalog.nodes().filter(|node| placement.node(node.id).is_some());
    let replaced: BTreeSet<NodeId> = joined.filter_map(|node| node.replaces).collect();
    let lost: BTreeSet<NodeId> = catalog
        .replaced(region)
        .into_iter()
        .filter(|id| silent.contains(id) && replaced.contains(id))
        .collect();
    let is_lost = |set: &&Vec<NodeId>| 2 * set.iter().filter(|id| !lost.contains(id)).count() <= set.len();
    // Ignore mirrored shards, which can be fetched again from their origin.
    let own = placement.shards().filter(|(shard, _)| shard.origin.region == row.id);
    let mut sets = own.flat_map(|(_, row)| std::iter::once(&row.members).chain(&row.previous));
    Some(RestoreRegion {
        region: row.id,
        incarnation: row.incarnation,
        voters: sets.find(is_lost)?.clone(),
        lost: lost.into_iter().collect(),
        past: Vec::new(),
    })
}

#[cfg(test)]
#[path = "restore_tests.rs"]
mod tests;
