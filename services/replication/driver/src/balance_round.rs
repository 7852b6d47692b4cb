//! Runs the balancer's rounds, which decide whether moves may start, and propose them.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_metadata::placement::{BalancingChange, Placement, PlacementChange, ReplicaMove, ShardRow};
use meridian_types::{LeaderEpoch, NodeId, ShardId, Timestamp};

use crate::balance::planner::Planner;
use crate::balance::{BalanceMove, BalanceStatus, Balancer, LeaderMove, MoveKind, WaitReason};
use crate::config::has_elapsed;
use crate::core::PlacementDriver;
use crate::tracker::{ShardContext, ShardTracker, StepPlan};

const MAX_CONCURRENT_REPLICA_MOVES: usize = 4;
/// A round moves the leaders of two shards, plus one for each this many shards.
const SHARDS_PER_EXTRA_LEADER_MOVE: usize = 64;
/// A leader move that takes longer is abandoned.
const LEADER_MOVE_TIMEOUT: Duration = Duration::from_secs(5);

impl PlacementDriver {
    pub fn balance_status(&self) -> &BalanceStatus {
        &self.balancer.status
    }

    /// If `change` starts a planned election of a shard that accepts publishes, returns the shard. Its leader should
    /// pause publishes before the change is proposed.
    pub fn shard_to_hand_over(&self, change: &PlacementChange) -> Option<ShardId> {
        let shard = match change {
            PlacementChange::BeginEpoch { shard, epoch } => self.balancer.leader_move(*shard, *epoch)?.shard,
            PlacementChange::ChangeReplicaSet { shard, .. } if self.balancer.is_enabled() => *shard,
            _ => return None,
        };
        (self.config.local_origin == Some(shard.origin)).then_some(shard)
    }

    /// Cancels the automatic copies that must not continue, and runs a balancing round if one is due.
    pub(crate) fn balance(
        &mut self,
        placement: &Placement,
        trackers: &mut BTreeMap<ShardId, ShardTracker>,
        now: Timestamp,
        plan: &mut StepPlan,
    ) {
        if !self.newly_live_nodes.is_empty() || !self.balancer.is_enabled() {
            self.balancer.record_disturbance(now);
            return;
        }
        for (shard, row) in
            placement.shards().filter(|(_, row)| row.pending_move.is_some() || row.learner.is_some())
        {
            match placement.automatic_move(shard) {
                Some(pending) if self.must_cancel(placement, row, pending, now) => {
                    plan.propose(
                        trackers.entry(shard).or_default(),
                        Some(row),
                        now,
                        PlacementChange::CancelReplicaMove { shard },
                    );
                }
                None if self.current_incarnation_shard(shard).is_none() => self.balancer.repaired_at = now,
                _ => {}
            }
        }
        if !has_elapsed(self.balancer.last_round_at, now, self.config.balance_interval) {
            return;
        }
        self.balancer.last_round_at = now;
        self.balancer.loads.forget_removed(placement);
        self.balancer.leader_moves.retain(|shard, pending| {
            let leader = placement.shard(*shard).and_then(|row| row.last_elected_leader);
            leader.is_some_and(|leader| leader.epoch < pending.epoch)
                && !has_elapsed(pending.started_at, now, LEADER_MOVE_TIMEOUT)
        });
        if self.awaits_zone_repair(placement, now) {
            self.balancer.repaired_at = now;
        }
        let disturbance = self.find_disturbance(placement, now);
        if disturbance.is_some() {
            self.balancer.record_disturbance(now);
        }
        let mut planner = self.build_planner(placement, now);
        let mut status = BalanceStatus {
            wait_reason: placement
                .is_balancing_paused()
                .then_some(WaitReason::Paused)
                .or(disturbance)
                .or(self.balancer.blocked_by),
            nodes: self.node_loads(&planner),
            moves: self.moves_in_progress(placement),
        };
        if status.wait_reason.is_none() && self.balancer.leader_moves.is_empty() {
            match self.choose_moves(&mut planner, status.moves.len(), now) {
                Ok(moves) => {
                    for chosen in moves {
                        self.start_move(
                            placement,
                            chosen,
                            trackers.entry(chosen.shard).or_default(),
                            now,
                            plan,
                        );
                        status.moves.push(chosen);
                    }
                }
                Err(reason) => status.wait_reason = Some(reason),
            }
        }
        self.balancer.status = status;
    }

    /// Whether an automatic move that is still copying must yield to a pause, a drain, a repair or a filling disk.
    fn must_cancel(
        &self,
        placement: &Placement,
        row: &ShardRow,
        pending: ReplicaMove,
        now: Timestamp,
    ) -> bool {
        let is_filling = !self.balancer.can_store(pending.to_node, 0);
        let is_leaving = |node: &NodeId| {
            !placement.is_node_active(*node)
                || self.liveness.is_dead_for(*node, self.config.dead_learner_timeout, now)
        };
        !row.members.contains(&pending.to_node)
            && (placement.is_balancing_paused() || is_filling || row.members.iter().any(is_leaving))
    }

    /// Zone repairs start only while few replica sets change, so further copies would starve them.
    fn awaits_zone_repair(&self, placement: &Placement, now: Timestamp) -> bool {
        !placement.zones().is_empty()
            && placement.shards().any(|(shard, row)| {
                let candidates = placement.nodes().map(|(node, _)| node).filter(|node| {
                    self.can_take_replica(placement, *node, now) && self.balancer.has_room_for(shard, *node)
                });
                self.current_incarnation_shard(shard).is_none()
                    && self.is_shard_stable(shard, row)
                    && !placement.zones().is_spread(&row.members, candidates)
            })
    }

    fn find_disturbance(&self, placement: &Placement, now: Timestamp) -> Option<WaitReason> {
        let node_fault = self.nodes_in_service(placement, now).find_map(|node| {
            if !self.liveness.is_live(node, now) {
                Some(WaitReason::NodeUnreachable(node))
            } else if self.liveness.is_stopping(node) {
                Some(WaitReason::NodeStopping(node))
            } else if !placement.is_node_active(node) {
                Some(WaitReason::NodeDraining(node))
            } else {
                self.balancer.loads.report(node).is_none().then_some(WaitReason::NoLoadReport(node))
            }
        });
        node_fault
            .or_else(|| placement.shards().find_map(|(_, row)| row.restorer.map(|_| WaitReason::Restoring)))
    }

    fn moves_in_progress(&self, placement: &Placement) -> Vec<BalanceMove> {
        let replica_moves = placement.shards().filter_map(|(shard, _)| {
            let ReplicaMove { from_node: from, to_node: to } = placement.automatic_move(shard)?;
            Some(BalanceMove { kind: MoveKind::Replica, shard, from, to })
        });
        replica_moves.chain(self.balancer.leader_moves.values().map(|pending| pending.description)).collect()
    }

    /// Chooses this round's moves. Replicas come first, because they determine which nodes can lead.
    fn choose_moves(
        &self,
        planner: &mut Planner,
        copy_count: usize,
        now: Timestamp,
    ) -> Result<Vec<BalanceMove>, WaitReason> {
        let Balancer { disturbed_at, repaired_at, .. } = self.balancer;
        let settling_time = self.config.balance_settling_time;
        if !has_elapsed(disturbed_at, now, settling_time) {
            return Err(WaitReason::Settling);
        }
        let may_copy = has_elapsed(disturbed_at.max(repaired_at), now, 2 * settling_time);
        let copy_limit = if may_copy { MAX_CONCURRENT_REPLICA_MOVES.saturating_sub(copy_count) } else { 0 };
        let mut moves: Vec<BalanceMove> =
            std::iter::from_fn(|| planner.next_replica_move()).take(copy_limit).collect();
        let leader_limit =
            if moves.is_empty() { 2 + planner.shards.len() / SHARDS_PER_EXTRA_LEADER_MOVE } else { 0 };
        while moves.len() < leader_limit {
            let next_moves = planner.next_leader_moves();
            if next_moves.is_empty() {
                break;
            }
            moves.extend(next_moves);
        }
        if !moves.is_empty() {
            return Ok(moves);
        }
        let has_cooldowns = !std::mem::take(&mut planner.excluded).is_empty();
        if repaired_at == now {
            Err(WaitReason::Repairing)
        } else if !may_copy && planner.next_replica_move().is_some() {
            Err(WaitReason::Settling)
        } else if has_cooldowns
            && (!planner.next_leader_moves().is_empty() || planner.next_replica_move().is_some())
        {
            Err(WaitReason::CoolingDown)
        } else {
            Ok(moves)
        }
    }

    /// Proposes a move, unless the shard has another proposal.
    fn start_move(
        &mut self,
        placement: &Placement,
        chosen: BalanceMove,
        tracker: &mut ShardTracker,
        now: Timestamp,
        plan: &mut StepPlan,
    ) {
        let BalanceMove { kind, shard, from: from_node, to: to_node } = chosen;
        let Some(row) = placement.shard(shard) else { return };
        let is_proposed = match kind {
            MoveKind::Leader => {
                self.begin_epoch(ShardContext { placement, shard, row, now }, row.latest_epoch, tracker, plan)
            }
            MoveKind::Replica => {
                let change = BalancingChange::AutomaticMove(shard, ReplicaMove { from_node, to_node });
                plan.propose(tracker, Some(row), now, PlacementChange::Balancing(change))
            }
        };
        if !is_proposed {
            return;
        }
        self.balancer.cooldowns.record(chosen, now);
        if kind == MoveKind::Leader {
            let epoch = LeaderEpoch(row.latest_epoch.0.saturating_add(1));
            self.balancer
                .leader_moves
                .insert(shard, LeaderMove { description: chosen, epoch, started_at: now });
        }
    }
}
