//! Repairs shards' replica sets by replacing dead, draining, moved and badly spread replicas, one at a time. The new
//! replica catches up as a learner and joins before the old one leaves, so the set never shrinks below its original size.

use std::collections::BTreeMap;

use meridian_types::{NodeId, ShardId, Timestamp};

use super::core::PlacementDriver;
use super::input::LeaderReport;
use super::rank::{NodeRankingPurpose, node_rank_for_shard};
use super::tracker::{ShardContext, ShardTracker, StepPlan};
use meridian_metadata::placement::{Placement, PlacementChange, ReplicaMove, ShardRow, majority_size};

/// The next change that a replica set needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RepairAction {
    Nothing,
    /// Add a replica, on a specific node if one is given.
    AddReplica(Option<NodeId>),
    /// Remove this surplus replica.
    RemoveReplica(NodeId),
    /// Cancel a manually requested replica move, because it is finished or impossible.
    CancelReplicaMove,
}

impl PlacementDriver {
    /// Takes the next step in repairing a shard's replica set. The shard must have an acting leader, and the previous
    /// change to its replica set must be complete.
    pub(super) fn repair_replica_set(
        &self,
        ctx: ShardContext<'_>,
        report: LeaderReport,
        tracker: &mut ShardTracker,
        plan: &mut StepPlan,
    ) {
        let ShardContext { placement, shard, row, now } = ctx;
        let action = match row.pending_move {
            // Cancel an operator's request to move a past incarnation's shard. That shard's replicas must stay on the
            // same nodes as those of the corresponding shard in the current incarnation.
            Some(_) if self.current_incarnation_shard(shard).is_some() => RepairAction::CancelReplicaMove,
            Some(requested_move) => self.repair_action_for_move(ctx, requested_move, report, plan),
            None => self.next_repair_action(ctx, report, plan),
        };
        if let Some(learner) = row.learner {
            let allows_learner =
                |target_node: Option<NodeId>| target_node.is_none_or(|target_node| target_node == learner);
            let is_learner_needed = match action {
                RepairAction::AddReplica(target_node) if allows_learner(target_node) => true,
                // A manual replica move targets a node other than the current learner. Keep the learner if an automatic
                // repair needs it; the move then waits for that repair.
                RepairAction::AddReplica(_) => {
                    self.next_repair_action(ctx, report, plan) == RepairAction::AddReplica(None)
                }
                _ => false,
            };
            let is_learner_unusable = !placement.is_node_active(learner)
                || self.liveness.is_disk_full(learner)
                || self.liveness.is_dead_for(learner, self.config.dead_learner_timeout, now);
            if !is_learner_needed || is_learner_unusable {
                plan.propose(
                    tracker,
                    Some(row),
                    now,
                    PlacementChange::SetLearner {
                        shard,
                        replica_set_version: row.replica_set_version,
                        node: None,
                    },
                );
            } else if report.caught_up_learner == Some(learner) {
                let mut members = row.members.clone();
                members.push(learner);
                members.sort_unstable();
                self.propose_replica_set(ctx, members, tracker, plan);
            }
            return;
        }
        match action {
            RepairAction::Nothing => {}
            RepairAction::CancelReplicaMove => {
                plan.propose(tracker, Some(row), now, PlacementChange::CancelReplicaMove { shard });
            }
            RepairAction::RemoveReplica(node) if self.has_unreplicated_frames(ctx, node, report) => {}
            RepairAction::RemoveReplica(node) => {
                let members = row.members.iter().filter(|member| **member != node).copied().collect();
                self.propose_replica_set(ctx, members, tracker, plan);
            }
            RepairAction::AddReplica(target_node) => {
                if plan.changing_shard_count >= self.config.max_concurrent_replica_set_changes {
                    return;
                }
                let Some(node) = target_node.or_else(|| self.best_new_member(ctx, plan, |_| true)) else {
                    return;
                };
                if !self.can_take_replica(placement, node, now) {
                    return;
                }
                let replica_set_version = row.replica_set_version;
                if plan.propose(
                    tracker,
                    Some(row),
                    now,
                    PlacementChange::SetLearner { shard, replica_set_version, node: Some(node) },
                ) {
                    plan.changing_shard_count += 1;
                    *replica_counts(placement, plan).entry(node).or_default() += 1;
                }
            }
        }
    }

    /// Proposes a new replica set, unless the new or the current set lacks a live majority, because the election that
    /// follows could then never finish.
    fn propose_replica_set(
        &self,
        ctx: ShardContext<'_>,
        members: Vec<NodeId>,
        tracker: &mut ShardTracker,
        plan: &mut StepPlan,
    ) {
        let ShardContext { placement, shard, row, now } = ctx;
        let can_elect = |set: &[NodeId]| {
            set.iter().filter(|node| self.is_live(placement, **node, now)).count() >= majority_size(set)
        };
        if can_elect(&members) && can_elect(&row.members) {
            plan.propose(
                tracker,
                Some(row),
                now,
                PlacementChange::ChangeReplicaSet {
                    shard,
                    replica_set_version: row.replica_set_version,
                    members,
                },
            );
        }
    }

    fn repair_action_for_move(
        &self,
        ctx: ShardContext<'_>,
        requested_move: ReplicaMove,
        report: LeaderReport,
        plan: &mut StepPlan,
    ) -> RepairAction {
        let ShardContext { placement, row, now, .. } = ctx;
        let ReplicaMove { from_node, to_node: target_node } = requested_move;
        if !row.members.contains(&from_node) {
            return RepairAction::CancelReplicaMove;
        }
        if row.members.contains(&target_node) {
            return RepairAction::RemoveReplica(from_node);
        }
        let harms_spread = self.can_take_replica(placement, from_node, now)
            && !placement.zones().move_keeps_spread(&row.members, from_node, target_node);
        if harms_spread
            || !placement.is_node_active(target_node)
            || self.liveness.is_disk_full(target_node)
            || self.liveness.is_dead_for(target_node, self.config.dead_learner_timeout, now)
        {
            return RepairAction::CancelReplicaMove;
        }
        match self.next_repair_action(ctx, report, plan) {
            RepairAction::RemoveReplica(node) => RepairAction::RemoveReplica(node),
            _ => RepairAction::AddReplica(Some(target_node)),
        }
    }

    fn next_repair_action(
        &self,
        ctx: ShardContext<'_>,
        report: LeaderReport,
        plan: &mut StepPlan,
    ) -> RepairAction {
        let ShardContext { placement, shard, row, .. } = ctx;
        let active_node_count = placement.nodes().filter(|(id, _)| placement.is_node_active(*id)).count();
        let target_replicas = placement.replication_factor().min(active_node_count).max(1);
        if let Some(current_shard) = self.current_incarnation_shard(shard) {
            return self.repair_action_for_past_shard(ctx, current_shard, report, target_replicas);
        }
        if row.members.len() > target_replicas {
            return RepairAction::RemoveReplica(self.member_to_remove(ctx, report, plan));
        }
        let needs_replica = row.members.len() < target_replicas
            || row.members.iter().any(|node| self.must_be_replaced(ctx, *node));
        if needs_replica {
            return RepairAction::AddReplica(None);
        }
        self.zone_repair_target(ctx, plan)
            .map_or(RepairAction::Nothing, |node| RepairAction::AddReplica(Some(node)))
    }

    fn must_be_replaced(&self, ctx: ShardContext<'_>, node: NodeId) -> bool {
        !ctx.placement.is_node_active(node)
            || self.liveness.is_dead_for(node, self.config.dead_member_replacement_delay, ctx.now)
    }

    /// If `shard` belongs to a past incarnation of this region, returns the shard with the same number in the current
    /// incarnation.
    pub(super) fn current_incarnation_shard(&self, shard: ShardId) -> Option<ShardId> {
        let origin = self.config.local_origin.filter(|home| shard.origin.is_past(*home))?;
        Some(ShardId { origin, ..shard })
    }

    /// Returns the repair action for a shard of a past incarnation, whose replicas must be on the same nodes as those
    /// of `current_shard`. A node that is leaving is therefore replaced in `current_shard` first.
    fn repair_action_for_past_shard(
        &self,
        ctx: ShardContext<'_>,
        current_shard: ShardId,
        report: LeaderReport,
        target_replicas: usize,
    ) -> RepairAction {
        let ShardContext { placement, row, now, .. } = ctx;
        let Some(current_shard) = placement.shard(current_shard) else { return RepairAction::Nothing };
        if let Some(node) = self.node_lacking_past_shard_replica(ctx, current_shard) {
            return RepairAction::AddReplica(Some(node));
        }
        if let Some(node) = self.non_member_with_longer_log(ctx, report) {
            return RepairAction::AddReplica(Some(node));
        }
        let removable_members = self.removable_past_incarnation_members(ctx, current_shard, report);
        // When looking for a surplus replica, ignore members that must be replaced but cannot be removed yet.
        // Otherwise their replacements would look surplus, and be removed and added again forever.
        let is_stuck =
            |node: &&NodeId| self.must_be_replaced(ctx, **node) && !removable_members.contains(node);
        let unremovable_count = row.members.iter().filter(is_stuck).count();
        if row.members.len() - unremovable_count > target_replicas.max(current_shard.members.len()) {
            return removable_members
                .first()
                .map_or(RepairAction::Nothing, |node| RepairAction::RemoveReplica(*node));
        }
        // This past incarnation's shard belongs on the same nodes as `current_shard`. If one of those nodes has a full
        // disk, put the replica on another node until the full node has space.
        let is_target_full = current_shard.members.iter().any(|node| {
            !row.members.contains(node)
                && self.is_live(placement, *node, now)
                && self.liveness.is_disk_full(*node)
        });
        let healthy_member_count =
            row.members.iter().filter(|node| !self.must_be_replaced(ctx, **node)).count();
        if is_target_full && healthy_member_count < target_replicas {
            RepairAction::AddReplica(None)
        } else {
            RepairAction::Nothing
        }
    }

    /// Returns a node that replicates `current_shard` but not yet the same shard of a past incarnation. Prefers the
    /// leader of `current_shard`, which needs the past shard to deduplicate publishes before accepting any.
    fn node_lacking_past_shard_replica(
        &self,
        ctx: ShardContext<'_>,
        current_shard: &ShardRow,
    ) -> Option<NodeId> {
        let ShardContext { placement, row, now, .. } = ctx;
        let lacks_replica = |node: &NodeId| {
            current_shard.members.contains(node)
                && !row.members.contains(node)
                && self.can_take_replica(placement, *node, now)
        };
        // Keep a learner that is already suitable.
        let preferred_nodes = [row.learner, current_shard.last_elected_leader.map(|elected| elected.node)];
        let mut candidates =
            preferred_nodes.into_iter().flatten().chain(current_shard.members.iter().copied());
        candidates.find(lacks_replica)
    }

    /// Returns a node outside the replica set that has more of a past incarnation's shard, because it was unreachable
    /// during the restore. Once it is a member, it is elected and replicates its frames.
    fn non_member_with_longer_log(&self, ctx: ShardContext<'_>, report: LeaderReport) -> Option<NodeId> {
        let ShardContext { placement, shard, row, now } = ctx;
        let longer_logs = self.liveness.unplaced_shard_end_seqs(shard).filter(|(node, seq)| {
            report.has_committed_in_epoch
                && *seq > report.durable_seq
                && self.can_take_replica(placement, *node, now)
        });
        let (node, _) = longer_logs.max_by_key(|(node, seq)| (*seq, row.members.contains(node)))?;
        (!row.members.contains(&node)).then_some(node)
    }

    /// Whether `node` had frames of this shard at the region's restore that a majority of the replicas still lacks.
    /// Such a node stays in the replica set, because it may have the only copy. Returns false for a node that is
    /// draining and has long been dead.
    fn has_unreplicated_frames(&self, ctx: ShardContext<'_>, node: NodeId, report: LeaderReport) -> bool {
        let stored_seq =
            self.config.past_shard_seqs_by_node.get(&ctx.shard).and_then(|stored| stored.get(&node));
        let is_dead = self.liveness.is_dead_for(node, self.config.dead_member_replacement_delay, ctx.now);
        let reported = self.liveness.unplaced_shard_end_seqs(ctx.shard).find(|(holder, _)| *holder == node);
        let reported_seq = self.current_incarnation_shard(ctx.shard).and(reported).map(|(_, seq)| seq);
        stored_seq.copied().max(reported_seq).is_some_and(|stored| stored > report.durable_seq)
            && (!is_dead || ctx.placement.is_node_active(node))
    }

    /// Returns the nodes that may be removed from the oversized replica set of a past incarnation's shard, best choice
    /// first. Members of `current_shard` and nodes with unreplicated frames are kept.
    fn removable_past_incarnation_members(
        &self,
        ctx: ShardContext<'_>,
        current_shard: &ShardRow,
        report: LeaderReport,
    ) -> Vec<NodeId> {
        let ShardContext { placement, row, now, .. } = ctx;
        let is_removable = |node: &&NodeId| {
            let is_dead = self.liveness.is_dead_for(**node, self.config.dead_member_replacement_delay, now);
            let is_replicated =
                report.has_committed_in_epoch && !self.has_unreplicated_frames(ctx, **node, report);
            let is_dead_and_inactive = is_dead && !placement.is_node_active(**node);
            !current_shard.members.contains(node)
                && (is_dead_and_inactive
                    || (is_replicated && (is_dead || self.is_live(placement, **node, now))))
        };
        let mut removable: Vec<NodeId> = row.members.iter().filter(is_removable).copied().collect();
        removable.sort_by_key(|node| {
            let is_leader = row.last_elected_leader.is_some_and(|elected| elected.node == *node);
            (placement.is_node_active(*node), self.is_live(placement, *node, now), is_leader)
        });
        removable
    }

    /// Chooses the member to remove from an oversized set: a draining one, else the longest dead, else the most loaded
    /// non-leader of the largest zone.
    fn member_to_remove(&self, ctx: ShardContext<'_>, report: LeaderReport, plan: &mut StepPlan) -> NodeId {
        let ShardContext { placement, shard, row, now } = ctx;
        let replicas_per_node = replica_counts(placement, plan);
        let removal_rank_of = |node: &NodeId| {
            let is_live = self.is_live(placement, *node, now);
            let reports_leadership =
                self.liveness.leader_report(*node, shard).is_some_and(|other| other.epoch == report.epoch);
            let is_moving_away =
                row.pending_move.is_some_and(|requested_move| requested_move.from_node == *node);
            (
                placement.is_node_active(*node),
                is_live,
                if is_live { Timestamp(0) } else { self.liveness.last_heartbeat_at(*node) },
                std::cmp::Reverse(placement.zones().peer_count(&row.members, *node)),
                reports_leadership,
                is_moving_away,
                std::cmp::Reverse(replicas_per_node.get(node).copied().unwrap_or(0)),
                node_rank_for_shard(NodeRankingPurpose::Replica, shard, *node),
            )
        };
        row.members.iter().copied().min_by_key(removal_rank_of).unwrap_or_default()
    }

    /// Chooses among the eligible nodes that can take a replica: by zone, and then the one with the fewest replicas.
    pub(super) fn best_new_member(
        &self,
        ctx: ShardContext<'_>,
        plan: &mut StepPlan,
        is_eligible: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let ShardContext { placement, shard, row, now } = ctx;
        let skew_with = |node: NodeId| {
            let staying = row.members.iter().copied().filter(|member| !self.must_be_replaced(ctx, *member));
            placement.zones().skew(&staying.chain([node]).collect::<Vec<_>>())
        };
        let replicas_per_node = replica_counts(placement, plan);
        placement
            .nodes()
            .map(|(id, _)| id)
            .filter(|id| {
                !row.members.contains(id) && is_eligible(*id) && self.can_take_replica(placement, *id, now)
            })
            .min_by_key(|id| {
                (
                    skew_with(*id),
                    replicas_per_node.get(id).copied().unwrap_or(0),
                    std::cmp::Reverse(node_rank_for_shard(NodeRankingPurpose::Replica, shard, *id)),
                )
            })
    }
}

/// Returns the number of replicas on each node, including learners.
fn replica_counts<'a>(state: &Placement, plan: &'a mut StepPlan) -> &'a mut BTreeMap<NodeId, usize> {
    plan.replica_counts.get_or_insert_with(|| {
        let mut replicas_per_node = BTreeMap::new();
        for (_, row) in state.shards() {
            for node in row.members.iter().chain(row.learner.iter()) {
                *replicas_per_node.entry(*node).or_default() += 1;
            }
        }
        replicas_per_node
    })
}
