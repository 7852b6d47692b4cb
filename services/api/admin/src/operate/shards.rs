//! Lists and restores shards, moves their replicas, and sets the replication factor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_metadata::placement::{PlacementChange, ShardRow};
use meridian_region::{PlacementChangeError, ShardRestoreError, ShardRestoreMode, restore_shards};
use meridian_shard::{ReplicaProgress, ShardHandle};
use meridian_types::{NodeId, ShardId, ShardNo, counted};
use meridian_wire::v1::consequence::Kind;
use meridian_wire::{ApiError, Reason, v1};

use crate::admin::Admin;

impl Admin {
    /// Lists the region's shards with the progress of this node's replicas. `include_unplaced` adds shards that are on
    /// this node's disk but not assigned to it.
    pub(crate) fn list_region_shards(&self, include_unplaced: bool) -> v1::ListShardsResponse {
        let mut local_shards: BTreeMap<ShardId, ShardHandle> =
            self.shard_host().all_shards().into_iter().map(|shard| (shard.id, shard)).collect();
        // Omit the replicas that are about to be erased, because a restore would wait for their frames in vain.
        for shard in self.shard_host().shards_to_erase() {
            local_shards.remove(&shard);
        }
        let placement = self.region().placement();
        let self_id = self.local_node().node;
        let blocking_shards = meridian_region::shards_blocking_drains(self.region());
        let placed_shards = placement.shards().map(|(shard, row)| {
            let is_replica = row.members.contains(&self_id) || row.learner == Some(self_id);
            let progress = local_shards
                .get(&shard)
                .filter(|_| include_unplaced || is_replica)
                .map(ShardHandle::progress);
            let message = shard_to_wire(shard, row, self_id, progress.as_ref());
            let nodes = blocking_shards.get(&shard).into_iter().flatten();
            v1::Shard { needed_draining_nodes: nodes.map(|node| node.0).collect(), ..message }
        });
        let mut shards: Vec<v1::Shard> = placed_shards.collect();
        let unplaced_shards =
            local_shards.iter().filter(|(shard, _)| include_unplaced && placement.shard(**shard).is_none());
        shards.extend(unplaced_shards.map(|(shard, handle)| {
            let progress = handle.progress();
            let damaged = progress.is_in_doubt;
            let [appended, committed, applied] =
                [progress.appended_seq, progress.committed_seq, progress.applied_seq].map(|seq| seq.0);
            let (origin, number) = (Some(shard.origin.into()), u32::from(shard.no.0));
            let role = v1::shard::Role::Idle.into();
            v1::Shard { origin, number, role, appended, committed, applied, damaged, ..v1::Shard::default() }
        }));
        v1::ListShardsResponse { node: self_id.0, region: self.local_node().region.to_string(), shards }
    }

    /// Proposes moving a shard's replica from one node to another.
    pub(crate) async fn move_replica(
        &self,
        request: &v1::MoveShardRequest,
    ) -> Result<v1::MoveShardResponse, ApiError> {
        let origin = meridian_wire::parse_origin(request.origin.as_ref())?;
        let shard_number = u16::try_from(request.number).map_err(|_| {
            ApiError::new(Reason::InvalidArgument, format!("shard {} does not exist", request.number))
        })?;
        let shard = ShardId { origin, no: ShardNo(shard_number) };
        let (from_node, to_node) = (NodeId(request.from), NodeId(request.to));
        self.propose_placement_change(PlacementChange::MoveReplica { shard, from_node, to_node }).await?;
        Ok(v1::MoveShardResponse {})
    }

    /// Starts to restore the shards that cannot recover by themselves. The node need not be ready.
    pub(crate) async fn restore_shards(
        &self,
        request: v1::RestoreShardsRequest,
    ) -> Result<v1::RestoreShardsResponse, ApiError> {
        let region = &self.local_node().region;
        if request.region != region.as_str() {
            let message = format!(
                "this node is in region {region}; send the request to a node of region {:?}",
                request.region
            );
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
        let lost: BTreeSet<NodeId> = request.lost.into_iter().map(NodeId).collect();
        if !lost.is_empty() {
            self.reject_if_any_node_alive(lost.clone(), "leave it out of --lost", Duration::MAX).await?;
        }
        let mode = if request.dry_run || self.is_dry_run() {
            ShardRestoreMode::DryRun
        } else {
            ShardRestoreMode::All
        };
        match Box::pin(restore_shards(self.region(), lost, mode)).await {
            Ok(shards) => {
                for shard in &shards {
                    let effect = "lose any events that no surviving replica or mirror has";
                    self.report_consequence(Kind::DataErased, &format!("shard {}", shard.name), effect);
                }
                Ok(v1::RestoreShardsResponse { shards })
            }
            Err(ShardRestoreError::Catalog(error)) => Err(error.into()),
            Err(ShardRestoreError::Placement(error)) => Err(self.placement_error(error)),
            Err(error) => Err(ApiError::new(
                Reason::PlacementRefused,
                format!("cannot restore shards of region {region}: {error}"),
            )),
        }
    }

    /// Sets the number of replicas per shard in this region.
    pub(crate) async fn set_replication_factor(
        &self,
        request: &v1::SetReplicationRequest,
    ) -> Result<v1::SetReplicationResponse, ApiError> {
        let replica_count = u8::try_from(request.replicas).map_err(|_| {
            let message = format!(
                "invalid replica count {}: out of range; typical values are 3 and 5",
                request.replicas
            );
            ApiError::new(Reason::InvalidArgument, message)
        })?;
        let current_count = self.placement_group().state().replication_factor();
        if let Some(effect) = replica_reduction_effect(current_count, usize::from(replica_count)) {
            self.report_consequence(
                Kind::GuaranteeWeakened,
                &format!("region {}", self.local_node().region),
                &effect,
            );
        }
        self.propose_placement_change(PlacementChange::SetReplicationFactor { replicas: replica_count })
            .await?;
        Ok(v1::SetReplicationResponse {})
    }

    pub(crate) async fn propose_placement_change(&self, change: PlacementChange) -> Result<(), ApiError> {
        self.check_ready()?;
        self.region()
            .request_placement_change(self.placement_group(), change)
            .await
            .map_err(|error| self.placement_error(error))
    }

    /// Converts a placement error to an API error. It adds region names, which placement does not know.
    pub(crate) fn placement_error(&self, error: PlacementChangeError) -> ApiError {
        match error {
            PlacementChangeError::Rejected(reason) => ApiError::new(
                Reason::PlacementRefused,
                self.catalog().state().replace_ids_with_names(&reason),
            ),
            PlacementChangeError::ProposeFailed(error) => ApiError::from(error),
        }
    }
}

/// Completes "region NAME will …", if the replication factor falls.
fn replica_reduction_effect(before: usize, after: usize) -> Option<String> {
    let tolerance = match after.saturating_sub(1) / 2 {
        0 => "too few to tolerate a node failure".to_owned(),
        failures => format!("enough to tolerate the loss of {}", counted(failures, "node")),
    };
    (after < before)
        .then(|| format!("reduce the replicas of each shard from {before} to {after}, {tolerance}"))
}

fn shard_to_wire(
    shard: ShardId,
    row: &ShardRow,
    self_id: NodeId,
    local_progress: Option<&ReplicaProgress>,
) -> v1::Shard {
    use v1::shard::Role;
    let placement_leader = row.leader().map(|elected| (elected.node, elected.epoch));
    // The local replica and the placement state can each be out of date, so use the leader with the highest epoch.
    let local_leader =
        local_progress.and_then(|p| p.leader_epoch.map(|epoch| (self_id, epoch)).or(p.followed_leader));
    let leader = placement_leader.into_iter().chain(local_leader).max_by_key(|(_, epoch)| *epoch);
    let leader = leader.filter(|(_, epoch)| *epoch >= row.latest_epoch);
    let epoch = leader.map_or(row.latest_epoch, |(_, epoch)| epoch);
    let role = match local_progress {
        None => Role::NotHere,
        // A deposed leader may still consider itself the leader, so require the newest epoch.
        Some(progress) if progress.leader_epoch == Some(epoch) => Role::Leader,
        Some(progress) if progress.followed_leader.is_some() => Role::Follower,
        Some(_) => Role::Idle,
    };
    v1::Shard {
        origin: Some(shard.origin.into()),
        number: u32::from(shard.no.0),
        epoch: epoch.0,
        leader: leader.map(|(node, _)| node.0),
        members: row.members.iter().map(|node| node.0).collect(),
        learner: row.learner.map(|node| node.0),
        version: row.replica_set_version.0,
        changing: row.previous_members.is_some() || row.learner.is_some() || row.pending_move.is_some(),
        needed_draining_nodes: Vec::new(),
        role: role.into(),
        appended: local_progress.map_or(0, |progress| progress.appended_seq.0),
        committed: local_progress.map_or(0, |progress| progress.committed_seq.0),
        applied: local_progress.map_or(0, |progress| progress.applied_seq.0),
        damaged: local_progress.is_some_and(|progress| progress.is_in_doubt),
        caught_up: Some(
            leader.is_some()
                && leader == local_leader
                && local_progress.is_some_and(|progress| progress.is_caught_up && !progress.is_in_doubt),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lower_replication_factor_has_a_consequence() {
        assert_eq!(
            replica_reduction_effect(3, 2).as_deref(),
            Some("reduce the replicas of each shard from 3 to 2, too few to tolerate a node failure")
        );
        assert_eq!(
            replica_reduction_effect(5, 4).as_deref(),
            Some("reduce the replicas of each shard from 5 to 4, enough to tolerate the loss of 1 node")
        );
        assert_eq!(replica_reduction_effect(3, 3), None);
        assert_eq!(replica_reduction_effect(3, 5), None);
    }
}
