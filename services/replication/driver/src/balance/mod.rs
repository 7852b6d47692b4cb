//! Balances leaders and replicas (docs/internals/balancing.md). This file holds the state between rounds.
//!
//! A move is an ordinary election or replica move, so no safety property depends on the balancer or on its state.

mod cooldown;
mod load;
pub(crate) mod planner;
mod status;

use std::collections::BTreeMap;

use meridian_metadata::placement::ShardRow;
use meridian_types::{LeaderEpoch, NodeId, ShardId, Timestamp};

use crate::election::LeaderPreference;
use cooldown::Cooldowns;
use load::LoadTable;
pub use load::{LoadReport, ShardCounters};
pub use status::{BalanceMove, BalanceStatus, MoveKind, NodeLoad, WaitReason};

/// A copy is cancelled once its destination uses more than this share of its disk.
const MAX_DISK_SHARE_DURING_COPY: f64 = 0.85;

#[derive(Debug)]
pub(crate) struct LeaderMove {
    pub description: BalanceMove,
    /// The epoch in which the destination should be elected.
    pub epoch: LeaderEpoch,
    pub started_at: Timestamp,
}

#[derive(Debug)]
pub(crate) struct Balancer {
    /// See [`crate::DriverInput::BalancingBlocked`].
    pub blocked_by: Option<WaitReason>,
    pub loads: LoadTable,
    pub cooldowns: Cooldowns,
    pub leader_moves: BTreeMap<ShardId, LeaderMove>,
    pub last_round_at: Timestamp,
    /// When a node last joined, restarted or was unhealthy.
    pub disturbed_at: Timestamp,
    /// When a repair or a manual move was last in progress.
    pub repaired_at: Timestamp,
    pub status: BalanceStatus,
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

    pub fn can_store(&self, node: NodeId, bytes: u64) -> bool {
        self.loads.report(node).is_none_or(|report| {
            let (used_bytes, free_bytes) = (report.used_bytes as f64, report.free_bytes as f64);
            used_bytes + bytes as f64 <= MAX_DISK_SHARE_DURING_COPY * (used_bytes + free_bytes)
        })
    }

    pub fn is_enabled(&self) -> bool {
        self.blocked_by != Some(WaitReason::UpgradeNotFinalised)
    }

    /// Restarts the settling time. Earlier moves may now have to be reversed, so their cool-downs end.
    pub fn record_disturbance(&mut self, now: Timestamp) {
        self.disturbed_at = now;
        self.cooldowns = Cooldowns::default();
    }

    pub fn moves_leader_from(&self, node: NodeId) -> bool {
        self.leader_moves.values().any(|pending| pending.description.from == node)
    }

    pub fn leader_move(&self, shard: ShardId, epoch: LeaderEpoch) -> Option<BalanceMove> {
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
