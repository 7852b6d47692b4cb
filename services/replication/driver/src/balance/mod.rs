//! Balances leaders and replicas (docs/internals/balancing.md). This file decides when moves may start.
//!
//! A move is an ordinary election or replica move, so no safety property depends on the balancer or on its state.

mod cooldown;
mod load;
mod model;
mod planner;
mod status;

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_metadata::placement::{BalancingChange, Placement, PlacementChange, ReplicaMove, ShardRow};
use meridian_types::{LeaderEpoch, NodeId, ShardId, Timestamp};

use crate::config::has_elapsed;
use crate::core::PlacementDriver;
use crate::election::LeaderPreference;
use crate::tracker::{ShardContext, ShardTracker, StepPlan};
use cooldown::Cooldowns;
use load::LoadTable;
pub use load::{LoadReport, ShardCounters};
use planner::Planner;
pub use status::{BalanceMove, BalanceStatus, MoveKind, NodeLoad, WaitReason};

const MAX_CONCURRENT_REPLICA_MOVES: usize = 4;
/// A round moves the leaders of two shards, plus one for each this many shards.
const SHARDS_PER_EXTRA_LEADER_MOVE: usize = 64;
/// A leader move that takes longer is abandoned.
const LEADER_MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A copy is cancelled once its destination uses more than this share of its disk.
const MAX_DISK_SHARE_DURING_COPY: f64 = 0.85;

#[derive(Debug)]
struct LeaderMove {
    description: BalanceMove,
    /// The epoch in which the destination should be elected.
    epoch: LeaderEpoch,
    started_at: Timestamp,
}

#[derive(Debug)]
pub(crate) struct Balancer {
    /// See [`crate::DriverInput::BalancingBlocked`].
    pub blocked_by: Option<WaitReason>,
    loads: LoadTable,
    cooldowns: Cooldowns,
    leader_moves: BTreeMap<ShardId, LeaderMove>,
    last_round_at: Timestamp,
    /// When a node last joined, restarted or was unhealthy.
    disturbed_at: Timestamp,
    /// When a repair or a manual move was last in progress.
    repaired_at: Timestamp,
    status: BalanceStatus,
}

impl Balancer {
    pub fn new(now: Timestamp) -> Self {
        Self {
            blocked_by: Some(WaitReason::UpgradeNotFinalised),
            loads: LoadTable::default(),
            cooldowns: Cooldowns::default(),
            leader_moves: BTreeMap::new(),
            last_round_at: now,
            disturbed_at: now,
            repaired_at: now,
            status: BalanceStatus { wait_reason: Some(WaitReason::Settling), ..BalanceStatus::default() },
        }
    }

    pub fn record_load(&mut self, report: LoadReport, now: Timestamp) {
        self.loads.record(report, now);
    }

    /// Whether a copy of `shard` fits on `node`. True if the node has not reported its disk.
    pub fn has_room_for(&self, shard: ShardId, node: NodeId) -> bool {
        self.can_store(node, self.loads.shard(shard).stored_bytes.unwrap_or(0))
    }

    fn can_store(&self, node: NodeId, bytes: u64) -> bool {
        self.loads.report(node).is_none_or(|report| {
            let (used_bytes, free_bytes) = (report.used_bytes as f64, report.free_bytes as f64);
            used_bytes + bytes as f64 <= MAX_DISK_SHARE_DURING_COPY * (used_bytes + free_bytes)
        })
    }

    fn is_enabled(&self) -> bool {
        self.blocked_by != Some(WaitReason::UpgradeNotFinalised)
    }

    /// Restarts the settling time. Earlier moves may now have to be reversed, so their cool-downs end.
    fn record_disturbance(&mut self, now: Timestamp) {
        self.disturbed_at = now;
        self.cooldowns = Cooldowns::default();
    }

    pub fn moves_leader_from(&self, node: NodeId) -> bool {
        self.leader_moves.values().any(|pending| pending.description.from == node)
    }

    fn leader_move(&self, shard: ShardId, epoch: LeaderEpoch) -> Option<BalanceMove> {
        self.leader_moves
            .get(&shard)
            .filter(|pending| pending.epoch == epoch)
            .map(|pending| pending.description)
    }

    /// Ranks a candidate in the election that a leader move or a replica set change has started.
    pub fn leader_preference(&self, shard: ShardId, row: &ShardRow, node: NodeId) -> LeaderPreference {
        let leader_move = self.leader_move(shard, row.latest_epoch);
        if !self.is_enabled() || (leader_move.is_none() && row.previous_members.is_none()) {
            LeaderPreference::Neutral
        } else if leader_move.is_some_and(|pending| pending.to == node) {
            LeaderPreference::Destination
        } else if row.pending_move.is_some_and(|pending| pending.from_node == node) {
            LeaderPreference::Leaving
        } else if row.last_elected_leader.is_some_and(|leader| leader.node == node) {
            LeaderPreference::Incumbent
        } else if row.previous_members.as_ref().is_some_and(|members| !members.contains(&node)) {
            LeaderPreference::NewMember
        } else {
            LeaderPreference::Neutral
        }
    }
}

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
