//! Builds the planner's model from the placement, the heartbeats and the load reports.

use std::collections::BTreeMap;

use meridian_metadata::placement::{Placement, ShardRow};
use meridian_types::{NodeId, ShardId, Timestamp};

use crate::balance::NodeLoad;
use crate::balance::planner::{NodeModel, Planner, ShardModel, mean};
use crate::core::PlacementDriver;

/// Every shard weighs at least as much as this write rate, so that idle shards are spread by number.
const IDLE_SHARD_BYTES_PER_SECOND: f64 = 16_384.0;
/// In a busy region, an idle shard weighs this share of the mean shard instead.
const IDLE_SHARD_SHARE: f64 = 0.1;

impl PlacementDriver {
    pub(super) fn build_planner(&self, placement: &Placement, now: Timestamp) -> Planner {
        let loads = &self.balancer.loads;
        let total_cost: f64 = placement.shards().map(|(shard, _)| loads.shard(shard).cost_per_second()).sum();
        let mean_cost = total_cost / placement.shards().count().max(1) as f64;
        let idle_weight = IDLE_SHARD_BYTES_PER_SECOND.max(IDLE_SHARD_SHARE * mean_cost);
        let mut shards = BTreeMap::new();
        for (id, row) in placement.shards().filter(|(id, _)| self.current_incarnation_shard(*id).is_none()) {
            let (load, is_stable) = (loads.shard(id), self.is_shard_stable(id, row));
            let mut members = row.members.clone();
            if let Some(pending) = row.pending_move {
                members.retain(|node| *node != pending.from_node && *node != pending.to_node);
                members.push(pending.to_node);
            }
            let shard = ShardModel {
                id,
                members,
                leader: row.last_elected_leader.map(|leader| leader.node),
                is_mirror: self.config.local_origin.is_some_and(|origin| origin != id.origin),
                weight: idle_weight + load.cost_per_second(),
                stored_bytes: load.stored_bytes.unwrap_or(0) as f64,
                can_move_leader: is_stable,
                can_move_replica: is_stable
                    && load.stored_bytes.is_some()
                    && row.members.len() == placement.replication_factor()
                    && !placement.pinned_shards().contains(&id),
            };
            shards.insert(id, shard);
        }
        // A past incarnation's shard follows its successor, whose leader needs it to accept publishes.
        for (id, row) in placement.shards() {
            let Some(successor) = self.current_incarnation_shard(id).and_then(|id| shards.get_mut(&id))
            else {
                continue;
            };
            let is_in_place = self.is_shard_stable(id, row) && row.members == successor.members;
            successor.stored_bytes += loads.shard(id).stored_bytes.unwrap_or(0) as f64;
            successor.can_move_leader &= is_in_place;
            successor.can_move_replica &=
                is_in_place && row.members.len() > 1 && loads.shard(id).stored_bytes.is_some();
        }
        Planner {
            nodes: self
                .nodes_in_service(placement, now)
                .map(|node| (node, self.node_model(placement, node)))
                .collect(),
            shards: shards.into_values().collect(),
            zones: placement.zones().clone(),
            excluded: self.balancer.cooldowns.active(now),
        }
    }

    /// Iterates over the nodes, except dead and draining ones that no shard uses any more.
    pub(super) fn nodes_in_service(
        &self,
        placement: &Placement,
        now: Timestamp,
    ) -> impl Iterator<Item = NodeId> {
        placement.nodes().map(|(node, _)| node).filter(move |node| {
            (placement.is_node_active(*node) && self.liveness.is_live(*node, now))
                || placement.shards().any(|(_, row)| row.involves_node(*node))
        })
    }

    fn node_model(&self, placement: &Placement, node: NodeId) -> NodeModel {
        let (used_bytes, free_bytes) = self.disk_bytes(node);
        let can_lead = self.is_preferred_leader(placement, node);
        let is_receiving = placement.shards().any(|(_, row)| {
            row.learner == Some(node) || row.pending_move.is_some_and(|pending| pending.to_node == node)
        });
        NodeModel {
            used_bytes: used_bytes as f64,
            capacity_bytes: used_bytes as f64 + free_bytes as f64,
            can_lead,
            can_receive_replica: can_lead && !is_receiving,
        }
    }

    fn disk_bytes(&self, node: NodeId) -> (u64, u64) {
        self.balancer.loads.report(node).map_or((0, 0), |report| (report.used_bytes, report.free_bytes))
    }

    /// Whether the shard has an established leader, intact replicas and no change in progress.
    pub(super) fn is_shard_stable(&self, shard: ShardId, row: &ShardRow) -> bool {
        let report = row.leader().and_then(|leader| self.liveness.leader_report(leader.node, shard));
        let is_ready = |node: &NodeId| {
            self.balancer.loads.report(*node).is_some_and(|report| !report.unready_shards.contains(&shard))
        };
        // A full disk may be unable to record an election promise.
        let full_count = row.members.iter().filter(|node| self.liveness.is_disk_full(**node)).count();
        report.is_some_and(|report| report.epoch == row.latest_epoch && report.has_committed_in_epoch)
            && row.learner.is_none()
            && row.previous_members.is_none()
            && row.pending_move.is_none()
            && row.members.iter().all(is_ready)
            && 2 * full_count < row.members.len()
    }

    pub(super) fn node_loads(&self, planner: &Planner) -> Vec<NodeLoad> {
        let leads = |shard: &ShardModel, node: NodeId| f64::from(shard.leader == Some(node));
        let (leaders, replicas) = (planner.sum_by_node(leads), planner.sum_by_node(|_, _| 1.0));
        let rates = planner.sum_by_node(|shard, _| self.balancer.loads.shard(shard.id).bytes_per_second());
        let loads = planner.sum_by_node(|shard, node| shard.weight * (1.0 + leads(shard, node)));
        let mean_load = mean(&loads).max(1.0);
        let describe = |node: &NodeId| {
            let (used_bytes, free_bytes) = self.disk_bytes(*node);
            NodeLoad {
                node: *node,
                leader_count: leaders[node] as u32,
                replica_count: replicas[node] as u32,
                load_percent: (100.0 * loads[node] / mean_load).round() as u32,
                write_bytes_per_second: rates[node] as u64,
                used_bytes,
                free_bytes,
            }
        };
        planner.nodes.keys().map(describe).collect()
    }
}
