//! Restores a region that lost a majority of its disks, by moving the whole region to a new incarnation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::feature_level::FeatureLevel;
use meridian_types::{Incarnation, NodeId, Origin, RegionId, RegionName, Seq, ShardId};

use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error, malformed_error};
use super::past_incarnation::PastIncarnation;
use super::reply::{CommandOutcome, Reply};
use super::restore_command::{PendingRestore, RestoreRegion};
use super::rows::{NodeRow, RegionRow};
use super::state::Catalog;

/// Returns whether this node has applied a shard's past incarnations up to `required_seqs`. Until then the shard must
/// not accept publishes, or a retry of an acknowledged event would be stored twice.
///
/// The data must be on this node, because deduplication looks up producers only locally. The placement driver therefore
/// puts the replicas of a shard's past incarnations on the same nodes as those of its current incarnation.
pub fn has_applied_recovery_targets(
    required_seqs: &[(ShardId, Seq)],
    applied: impl Fn(ShardId) -> Option<Seq>,
) -> bool {
    required_seqs
        .iter()
        .all(|(shard, required_seq)| applied(*shard).is_some_and(|applied| applied >= *required_seq))
}

impl Catalog {
    /// Returns the shards that a node stores if it writes as `local_origin`: all shards that its region may store, of
    /// every region and incarnation. Later incarnations of the node's own region are excluded, because the node must
    /// restart to serve them.
    pub fn servable_shards(&self, local_origin: Origin) -> Vec<ShardId> {
        let origins = self.regions().flat_map(|region| region.origins());
        let shards =
            origins.filter(|origin| !local_origin.is_past(*origin)).flat_map(|origin| self.shards_of(origin));
        shards.filter(|shard| self.may_store_shard(local_origin.region, shard.no)).collect()
    }

    /// Returns the shards that can be mirrored from region `source`, each paired with whether its log has ended. The
    /// list has the current shards of `source` and the ended shards of all regions, because any region may hold the
    /// longest copy of an ended shard. The destination must skip the shards that it may not store.
    pub fn shards_mirrorable_from(&self, source: RegionId) -> Vec<(ShardId, bool)> {
        let shards =
            self.regions().flat_map(|region| region.origins()).flat_map(|origin| self.shards_of(origin));
        shards
            .filter(|shard| self.may_store_shard(source, shard.no))
            .map(|shard| (shard, self.shard_has_ended(shard)))
            .filter(|(shard, has_ended)| *has_ended || shard.origin.region == source)
            .collect()
    }

    /// Returns the [`RegionRow::recovery_targets`] of all shards of `origin`.
    pub fn recovery_targets(&self, origin: Origin) -> BTreeMap<ShardId, Seq> {
        let Some(region) = self.region(origin.region) else { return BTreeMap::new() };
        self.shards_of(origin).flat_map(|shard| region.recovery_targets(shard)).collect()
    }

    /// Whether a restore of the region seals its logs first, and so starts with a [`PendingRestore`].
    pub fn restore_seals_logs(&self, region: RegionId) -> bool {
        self.has_feature_level(FeatureLevel::V0_4)
            && self.region(region).is_some_and(|row| row.origin().seal_epoch().is_some())
    }

    pub fn pending_restores(&self) -> impl Iterator<Item = &PendingRestore> {
        self.event_storing_regions().filter_map(|row| row.pending_restore.as_ref())
    }

    /// Returns the restore that is about to end `origin`.
    pub fn pending_restore(&self, origin: Origin) -> Option<&PendingRestore> {
        self.pending_restores().find(|pending| pending.restore.ending_origin() == origin)
    }

    /// Records a restore that would succeed now. Nodes that were declared lost stay so, because a survey may already
    /// rely on links rejecting their frames.
    pub(super) fn begin_region_restore(&mut self, mut pending: PendingRestore) -> Reply {
        let restore = &mut pending.restore;
        if let Some(earlier) = self.pending_restore(restore.ending_origin()) {
            restore.lost_nodes.extend(&earlier.restore.lost_nodes);
            restore.lost_nodes.sort_unstable();
            restore.lost_nodes.dedup();
            restore.continues_offsets |= earlier.restore.continues_offsets;
        }
        self.clone().restore_region(restore.clone())?;
        restore.past_incarnations.clear();
        let region = self.event_storing_regions().find(|row| row.id == restore.region).ok_or_else(|| {
            malformed_error(format!("cannot restore region {}: it stores no events", restore.region))
        })?;
        let row = Arc::new(RegionRow { pending_restore: Some(pending), ..RegionRow::clone(region) });
        self.regions.insert_mut(row.id, Arc::clone(&row));
        Ok(CommandOutcome::RegionChanged(row))
    }

    /// Starts the region's next incarnation. The lost disks are rejected permanently, the old incarnation stops
    /// writing, and the surviving nodes bootstrap a new placement.
    pub(super) fn restore_region(&mut self, restore: RestoreRegion) -> Reply {
        let region = self.region(restore.region).cloned().ok_or_else(|| {
            catalog_error(Code::RegionNotFound, format!("region {} does not exist", restore.region))
        })?;
        if region.incarnation != restore.expected_incarnation {
            return Err(catalog_error(
                Code::VersionConflict,
                format!(
                    "cannot restore region {}: another restore completed first (the region is at \
                     incarnation {}, but this request expected {}); check the region's status again",
                    region.name, region.incarnation, restore.expected_incarnation
                ),
            ));
        }
        if let Some(PendingRestore { restore: begun, .. }) = &region.pending_restore
            && (begun.lost_nodes.iter().any(|node| !restore.lost_nodes.contains(node))
                || (begun.continues_offsets && !restore.continues_offsets))
        {
            return Err(catalog_error(
                Code::VersionConflict,
                format!("cannot restore region {}: a different restore has begun; wait for it", region.name),
            ));
        }
        if region.incarnation.0 == u16::MAX {
            return Err(malformed_error(format!(
                "cannot restore region {}: it has reached the maximum number of restores",
                region.name
            )));
        }
        let founders = self.check_lost_nodes(&region, &restore)?;
        let past_incarnations = self.merge_past_incarnations(&region, &restore, &founders)?;
        let incarnation = Incarnation(region.incarnation.0 + 1);
        if restore.continues_offsets {
            super::eras::continue_eras(self, region.origin(), Origin { region: region.id, incarnation })?;
        } else {
            super::eras::restart_eras(self, Origin { region: region.id, incarnation });
        }
        for id in &restore.lost_nodes {
            if let Some(row) = self.node(*id).cloned() {
                self.nodes.remove_mut(id);
                self.zones.remove(*id);
                self.removed_nodes.insert_mut(*id, row.disk);
            }
        }
        let row = RegionRow {
            incarnation,
            founders,
            past_incarnations,
            pending_restore: None,
            ..RegionRow::clone(&region)
        };
        let row = Arc::new(row);
        self.regions.insert_mut(row.id, Arc::clone(&row));
        Ok(CommandOutcome::RegionRestored(row))
    }

    /// Returns the surviving data of each past incarnation, combining the reports in `restore` with the records of the
    /// region's earlier restores.
    fn merge_past_incarnations(
        &self,
        region: &RegionRow,
        restore: &RestoreRegion,
        founders: &[NodeId],
    ) -> Result<Vec<PastIncarnation>, CatalogError> {
        let mut incarnations_by_origin: BTreeMap<Origin, PastIncarnation> = BTreeMap::new();
        let previously_recorded =
            region.past_incarnations.iter().filter(|past| past.origin.region == region.id);
        for mut past in previously_recorded.chain(&restore.past_incarnations).cloned() {
            let Origin { region: region_id, incarnation } = past.origin;
            let row = self
                .region(region_id)
                .ok_or_else(|| malformed_error(format!("region {region_id} does not exist")))?;
            let covers_all_shards = |seqs: &Vec<Seq>| {
                seqs.len() == usize::from(row.shard_count) + past.shards_from_shard_sets.len()
            };
            if !self.has_ended_shards_after_restore(past.origin, region.id)
                || !covers_all_shards(&past.highest_seqs_in_other_regions)
                || !past.shard_seqs_by_node.values().all(covers_all_shards)
            {
                return Err(malformed_error(format!(
                    "internal error: cannot record where the logs of incarnation {incarnation} of region \
                     {} end: the incarnation has not been replaced by a restore, or the request does not \
                     cover all {} shards",
                    row.name, row.shard_count
                )));
            }
            if let Some(previously_recorded) = incarnations_by_origin.get(&past.origin) {
                past.merge_node_seqs(previously_recorded);
            }
            past.shard_seqs_by_node.retain(|node, _| founders.contains(node));
            incarnations_by_origin.insert(past.origin, past);
        }
        Ok(incarnations_by_origin.into_values().collect())
    }

    /// Whether any of the origin's shards will no longer be written once `region` is restored. The origin cannot supply
    /// such a shard again, so the restored region must know which of its nodes have it.
    fn has_ended_shards_after_restore(&self, origin: Origin, region: RegionId) -> bool {
        self.origin_has_ended(origin)
            || self.region(region).is_some_and(|row| row.origin() == origin)
            || self.shards_of(origin).any(|shard| self.shard_has_ended(shard))
    }

    /// Returns every origin that will have ended shards (shards that are no longer written) once `region` is restored.
    /// Each comes with its region's shard count, excluding shard sets.
    pub fn origins_with_ended_shards_after_restore(&self, region: RegionId) -> Vec<(Origin, u16)> {
        let origins =
            self.regions().flat_map(|row| row.origins().map(move |origin| (origin, row.shard_count)));
        origins.filter(|(origin, _)| self.has_ended_shards_after_restore(*origin, region)).collect()
    }

    /// Returns the region's nodes that have a replacement but are not removed yet. Their disks are lost or abandoned.
    pub fn replaced_nodes(&self, region: &RegionName) -> BTreeSet<NodeId> {
        let Some(region) = self.region_by_name(region).map(|row| row.id) else { return BTreeSet::new() };
        let region_nodes = || self.nodes().filter(|row| row.region == region);
        let replaced_ids: BTreeSet<NodeId> = region_nodes().filter_map(|row| row.replaced_node).collect();
        region_nodes().map(|row| row.id).filter(|id| replaced_ids.contains(id)).collect()
    }

    /// Returns the region's nodes that have not been replaced.
    pub fn nodes_without_replacement(&self, region: &RegionName) -> BTreeSet<NodeId> {
        let lost_nodes = self.replaced_nodes(region);
        let region_id = self.region_by_name(region).map(|row| row.id);
        let region_nodes = self.nodes().filter(|row| Some(row.region) == region_id);
        region_nodes.map(|row| row.id).filter(|id| !lost_nodes.contains(id)).collect()
    }

    /// Returns the nodes to query for surviving data before a restore: all except the lost nodes and `new_nodes`, which
    /// are replacements that have not joined the placement Raft group.
    pub fn nodes_to_query_for_restore(
        &self,
        restore: &RestoreRegion,
        new_nodes: &BTreeSet<NodeId>,
    ) -> Vec<Arc<NodeRow>> {
        let may_store_data =
            |row: &&Arc<NodeRow>| !restore.lost_nodes.contains(&row.id) && !new_nodes.contains(&row.id);
        self.nodes().filter(may_store_data).cloned().collect()
    }

    /// Checks that the restore is needed: without the lost nodes, the given voters must lack a majority. Returns the
    /// founders of the new placement.
    fn check_lost_nodes(
        &self,
        region: &RegionRow,
        restore: &RestoreRegion,
    ) -> Result<Vec<NodeId>, CatalogError> {
        let lost_nodes: BTreeSet<NodeId> = restore.lost_nodes.iter().copied().collect();
        let voters: BTreeSet<NodeId> = restore.voters_without_quorum.iter().copied().collect();
        let is_in_region = |id: &NodeId| self.node(*id).is_some_and(|row| row.region == region.id);
        if let Some(id) = lost_nodes.iter().find(|id| !is_in_region(id) && !self.is_node_removed(**id)) {
            return Err(catalog_error(
                Code::NodeNotFound,
                format!("node {id} is not in region {}; see `meridian node list`", region.name),
            ));
        }
        let surviving_voters = voters.difference(&lost_nodes).count();
        if voters.is_empty() || surviving_voters > voters.len() / 2 {
            return Err(catalog_error(
                Code::RegionHealthy,
                format!(
                    "region {} does not need a restore: the region or one of its shards still has a \
                     majority ({surviving_voters} of {} voters). Start the remaining nodes, or replace \
                     the lost nodes one at a time",
                    region.name,
                    voters.len()
                ),
            ));
        }
        let survivors = self.nodes().filter(|row| row.region == region.id && !lost_nodes.contains(&row.id));
        let founders: Vec<NodeId> = survivors.map(|row| row.id).collect();
        if founders.is_empty() {
            return Err(catalog_error(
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
