//! Whether a region has lost a majority for good, and is to be restored as its next incarnation.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{NodeId, RegionName};

use crate::catalog::{Catalog, RestoreRegion};
use crate::members::Standing;
use crate::placement::Placement;

/// The restore, but for what is left, that is due because the disks of a majority of those that decide in a region were
/// replaced; none: none is. `standings`: how placement looks from *every* node that remains: whatever set of voters had a
/// majority left, one of them would know of it.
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
        // One of its sets is lost: that one, for the catalog looks at one.
        Some(standing) => {
            let mut sets = standing.configs.iter();
            sets.find(|set| set.difference(&lost).count() <= set.len() / 2)?.clone()
        }
        // It was restored, and lost a majority of those that were to found it before they had.
        None if !row.founders.is_empty() => {
            let founders: BTreeSet<NodeId> = row.founders.iter().copied().collect();
            Some(founders).filter(|set| set.difference(&lost).count() <= set.len() / 2)?
        }
        // Nobody is left who took part: those that came in nobody's place did.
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

/// The restore, but for what is left, that is due because a set of replicas lost its majority for good, though placement has one:
/// no other set can take its place, for that needs a leader. `silent`: the replaced nodes that nobody hears; those that are heard
/// are emptied, and so are those that leave a majority.
pub fn due_restore_of_shards(
    catalog: &Catalog,
    region: &RegionName,
    placement: &Placement,
    silent: &BTreeSet<NodeId>,
) -> Option<RestoreRegion> {
    let row = catalog.region_named(region)?;
    // Nothing is given up before others are there.
    let joined = catalog.nodes().filter(|node| placement.node(node.id).is_some());
    let replaced: BTreeSet<NodeId> = joined.filter_map(|node| node.replaces).collect();
    let lost: BTreeSet<NodeId> = catalog
        .replaced(region)
        .into_iter()
        .filter(|id| silent.contains(id) && replaced.contains(id))
        .collect();
    let is_lost = |set: &&Vec<NodeId>| 2 * set.iter().filter(|id| !lost.contains(id)).count() <= set.len();
    // A copy of what another region writes is there again.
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
