//! How a region that lost a majority of its disks comes back: as a whole, under a new incarnation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::{Incarnation, NodeId, Origin, RegionId, RegionName, Seq, ShardId};

use super::command::RestoreRegion;
use super::past::Past;
use super::refusal::{Refusal, RefusalCode as Code, malformed, refuse};
use super::reply::{Outcome, Reply};
use super::rows::{NodeRow, RegionRow};
use super::state::Catalog;

/// Whether a shard takes publishes: its region holds again what `before` says of the incarnations that ended. Before it does, a
/// retry of what that had acknowledged would be stored a second time. It has to be here, on the node that takes the publishes: producers
/// are looked up nowhere else. The driver of placement keeps replicas of a past shard wherever the present one has some.
pub fn has_recovered(before: &[(ShardId, Seq)], applied: impl Fn(ShardId) -> Option<Seq>) -> bool {
    before.iter().all(|(before, through)| applied(*before).is_some_and(|applied| applied >= *through))
}

impl Catalog {
    /// Every shard that a node keeps which writes as `home`: of each region those of all its incarnations. What a later one of its
    /// own region has is for the process that serves that.
    pub fn shards_for(&self, home: Origin) -> Vec<ShardId> {
        let all = self.regions().flat_map(|region| region.origins().map(move |origin| (region, origin)));
        all.filter(|(_, origin)| !home.is_past(*origin))
            .flat_map(|(region, origin)| region.shards_of(origin))
            .collect()
    }

    /// What a link from a region carries, and whether it is of the past: what the region writes, and every past incarnation's
    /// shards, for any region may have most of those.
    pub fn carried_from(&self, source: RegionId) -> Vec<(ShardId, bool)> {
        let shards = |row: &Arc<RegionRow>| {
            let (row, now) = (row.clone(), row.origin());
            let written = row.origins().filter(move |origin| *origin != now || now.region == source);
            written.flat_map(move |origin| row.shards_of(origin).map(move |shard| (shard, origin != now)))
        };
        self.regions().flat_map(shards).collect()
    }

    /// The entry that fences what was: the lost disks are refused for ever, the old incarnation writes no more, and the
    /// nodes that the region still has found its placement anew.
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

    /// What is left of every past incarnation: as the restore says, or else as an earlier one of the same region did.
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

    /// Every incarnation that will be over once a region's present one is, and how many shards it has.
    pub fn past_after(&self, region: RegionId) -> Vec<(Origin, u16)> {
        let past = |row: &Arc<RegionRow>| {
            let (shards, now) = (row.shards, row.origin());
            let is_past = move |origin: &Origin| *origin != now || now.region == region;
            row.origins().filter(is_past).map(move |origin| (origin, shards))
        };
        self.regions().flat_map(past).collect()
    }

    /// The nodes of a region whose disks are lost or given up: others came in their place, and they are not yet removed.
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

    /// Who may hold what the region wrote, and must be asked before it is restored: everyone but the lost, and but those that
    /// came in their place and know of nobody who decides. `strangers`: these.
    pub fn may_hold(&self, restore: &RestoreRegion, strangers: &BTreeSet<NodeId>) -> Vec<Arc<NodeRow>> {
        let asked = |row: &&Arc<NodeRow>| !restore.lost.contains(&row.id) && !strangers.contains(&row.id);
        self.nodes().filter(asked).cloned().collect()
    }

    /// Who founds the region's placement anew.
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
