//! Restores a region that lost a majority of its disks, by moving the whole region to a new incarnation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::{Incarnation, NodeId, Origin, RegionId, RegionName, Seq, ShardId};

use super::command::RestoreRegion;
use super::past::Past;
use super::refusal::{Refusal, RefusalCode as Code, malformed, refuse};
use super::reply::{Outcome, Reply};
use super::rows::{NodeRow, RegionRow};
use super::state::Catalog;

/// Whether a shard may accept publishes, because this node has applied the `required` seqs of its past incarnations.
/// Until then, a retry of an acknowledged event would be stored twice. The data must be on the node that accepts the
/// publishes, since producers are looked up only there. The placement driver keeps replicas of a past shard wherever
/// the current shard has them.
pub fn has_recovered(before: &[(ShardId, Seq)], applied: impl Fn(ShardId) -> Option<Seq>) -> bool {
    before.iter().all(|(before, through)| applied(*before).is_some_and(|applied| applied >= *through))
}

impl Catalog {
    /// Returns the shards stored by a node whose origin is `home`: those of all incarnations of all regions. Later
    /// incarnations of its own region are left to the process that serves them.
    pub fn shards_for(&self, home: Origin) -> Vec<ShardId> {
        let all = self.regions().flat_map(|region| region.origins().map(move |origin| (region, origin)));
        all.filter(|(_, origin)| !home.is_past(*origin))
            .flat_map(|(region, origin)| region.shards_of(origin))
            .collect()
    }

    /// Returns the shards that a link from `source` carries, each with whether its incarnation has ended. These are the
    /// source's current shards and all past shards, because any region may hold the longest copy of a past shard.
    pub fn carried_from(&self, source: RegionId) -> Vec<(ShardId, bool)> {
        let shards = |row: &Arc<RegionRow>| {
            let (row, now) = (row.clone(), row.origin());
            let written = row.origins().filter(move |origin| *origin != now || now.region == source);
            written.flat_map(move |origin| row.shards_of(origin).map(move |shard| (shard, origin != now)))
        };
        self.regions().flat_map(shards).collect()
    }

    /// Fences the old incarnation: the lost disks are rejected permanently, the old incarnation stops writing, and the
    /// surviving nodes bootstrap a new placement.
    pub(super) fn restore_region(&mut self, restore: RestoreRegion) -> Reply {
        let region = self.region(restore.region).cloned().ok_or_else(|| {
            refuse(Code::RegionNotFound, format!("region {} does not exist", restore.region))
        })?;
        if region.incarnation != restore.incarnation {
            return Err(refuse(
                Code::VersionConflict,
                format!(
                    "region {} is at incarnation {}, not {}: another restore completed first; check the \
                     region's status again",
                    region.name, region.incarnation, restore.incarnation
                ),
            ));
        }
        if region.incarnation.0 == u16::MAX {
            return Err(malformed(format!(
                "region {} has reached the maximum number of incarnations",
                region.name
            )));
        }
        let founders = self.check_lost(&region, &restore)?;
        let past = self.past_of(&region, &restore, &founders)?;
        for id in &restore.lost {
            if let Some(row) = self.node(*id).cloned() {
                self.nodes.remove_mut(id);
                self.removed.insert_mut(*id, row.disk);
            }
        }
        let incarnation = Incarnation(region.incarnation.0 + 1);
        let row = RegionRow { incarnation, founders, past, ..RegionRow::clone(&region) };
        let row = Arc::new(row);
        self.regions.insert_mut(row.id, Arc::clone(&row));
        Ok(Outcome::RegionRestored(row))
    }

    /// Returns the surviving data of each past incarnation, as given by `restore` or else by an earlier restore of the
    /// region.
    fn past_of(
        &self,
        region: &RegionRow,
        restore: &RestoreRegion,
        founders: &[NodeId],
    ) -> Result<Vec<Past>, Refusal> {
        let mut all: BTreeMap<Origin, Past> = BTreeMap::new();
        let before = region.past.iter().filter(|past| past.origin.region == region.id);
        for mut past in before.chain(&restore.past).cloned() {
            let Origin { region: of, incarnation } = past.origin;
            let row = self.region(of).ok_or_else(|| malformed(format!("region {of} does not exist")))?;
            let is_over = incarnation < row.incarnation || past.origin == region.origin();
            let fits = |held: &Vec<Seq>| held.len() == usize::from(row.shards);
            if !is_over || !fits(&past.elsewhere) || !past.held.values().all(fits) {
                return Err(malformed(format!(
                    "cannot record the end of incarnation {incarnation} of region {}: the incarnation \
                     must have ended, and the request must give an end position for each of its {} shards",
                    row.name, row.shards
                )));
            }
            if let Some(before) = all.get(&past.origin) {
                past.keep(before);
            }
            past.held.retain(|node, _| founders.contains(node));
            all.insert(past.origin, past);
        }
        Ok(all.into_values().collect())
    }

    /// Returns every incarnation that will have ended once `region` is restored, with its shard count.
    pub fn past_after(&self, region: RegionId) -> Vec<(Origin, u16)> {
        let past = |row: &Arc<RegionRow>| {
            let (shards, now) = (row.shards, row.origin());
            let is_past = move |origin: &Origin| *origin != now || now.region == region;
            row.origins().filter(is_past).map(move |origin| (origin, shards))
        };
        self.regions().flat_map(past).collect()
    }

    /// Returns the region's nodes that have a replacement but are not removed yet. Their disks are lost or abandoned.
    pub fn replaced(&self, region: &RegionName) -> BTreeSet<NodeId> {
        let Some(region) = self.region_named(region).map(|row| row.id) else { return BTreeSet::new() };
        let rows = || self.nodes().filter(|row| row.region == region);
        let replaced: BTreeSet<NodeId> = rows().filter_map(|row| row.replaces).collect();
        rows().map(|row| row.id).filter(|id| replaced.contains(id)).collect()
    }

    /// The nodes of a region that are not lost.
    pub fn remaining(&self, region: &RegionName) -> BTreeSet<NodeId> {
        let lost = self.replaced(region);
        let of_it = self.region_named(region).map(|row| row.id);
        let rows = self.nodes().filter(|row| Some(row.region) == of_it);
        rows.map(|row| row.id).filter(|id| !lost.contains(id)).collect()
    }

    /// Returns the nodes that may hold the region's data and must be queried before a restore. Excludes the lost nodes
    /// and `new_nodes`, the replacements that know of no voters.
    pub fn may_hold(&self, restore: &RestoreRegion, strangers: &BTreeSet<NodeId>) -> Vec<Arc<NodeRow>> {
        let asked = |row: &&Arc<NodeRow>| !restore.lost.contains(&row.id) && !strangers.contains(&row.id);
        self.nodes().filter(asked).cloned().collect()
    }

    /// Checks that the voters have lost their majority, and returns the founders of the new placement.
    fn check_lost(&self, region: &RegionRow, restore: &RestoreRegion) -> Result<Vec<NodeId>, Refusal> {
        let lost: BTreeSet<NodeId> = restore.lost.iter().copied().collect();
        let voted: BTreeSet<NodeId> = restore.voters.iter().copied().collect();
        let is_of = |id: &NodeId| self.node(*id).is_some_and(|row| row.region == region.id);
        if let Some(id) = lost.iter().find(|id| !is_of(id) && !self.is_removed(**id)) {
            return Err(refuse(
                Code::NodeNotFound,
                format!("node {id} is not in region {}; see `meridian node list`", region.name),
            ));
        }
        let left = voted.difference(&lost).count();
        if voted.is_empty() || left > voted.len() / 2 {
            return Err(refuse(
                Code::RegionHealthy,
                format!(
                    "region {} does not need a restore: it still has {left} of {} voters, which is a \
                     majority. Start the remaining nodes, or replace the lost nodes one at a time. \
                     Voters are counted for the region or for one shard",
                    region.name,
                    voted.len()
                ),
            ));
        }
        let rest = self.nodes().filter(|row| row.region == region.id && !lost.contains(&row.id));
        let founders: Vec<NodeId> = rest.map(|row| row.id).collect();
        if founders.is_empty() {
            return Err(refuse(
                Code::LastNode,
                format!(
                    "region {} would have no nodes; add new nodes first with `meridian node add`",
                    region.name
                ),
            ));
        }
        Ok(founders)
    }
}
