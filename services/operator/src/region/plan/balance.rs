//! Spreads replicas evenly after nodes were added, or waits until automatic balancing has done so.
//!
//! At other times the replicas stay where they are, so that moves made by hand are not undone.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::feature_level::FeatureLevel;

use super::input::PlannerInput;
use super::step::{ReconcileStep, RegionPlan, ReplicaMove};
use crate::region::observation::{PlacementView, ShardView};

/// Maximum number of replicas that are copied at a time.
const MAX_CONCURRENT_REPLICA_MOVES: usize = 16;

pub fn rebalance_replicas(input: PlannerInput<'_>) -> Option<RegionPlan> {
    let PlannerInput { state, observation, .. } = input;
    let placement = observation.placement.as_ref().filter(|_| observation.deletion.is_none())?;
    let replicas = placement.replication_factor as usize;
    let has_balancer = placement.feature_level >= FeatureLevel::V0_4.number();
    // Unless nodes were just added, an automatic move leaves the region ready. It adds a replica before it removes one.
    let is_background_move = |shard: &ShardView| {
        has_balancer && shard.is_changing_replicas && (replicas..=replicas + 1).contains(&shard.members.len())
    };
    let unsettled = placement
        .shards
        .iter()
        .filter(|shard| shard.is_changing_replicas || shard.members.len() != replicas)
        .filter(|shard| state.needs_rebalance || !is_background_move(shard))
        .count();
    if unsettled > 0 {
        return Some(RegionPlan::wait(
            "Rebalancing",
            format!("waiting for the replicas of {unsettled} shards to move"),
        ));
    }
    if !state.needs_rebalance || !input.has_stable_membership() || input.unhealthy_member(None).is_some() {
        return None;
    }
    let moves = choose_replica_moves(input, placement);
    if placement.is_balancing && !moves.is_empty() {
        let message = "waiting for replicas to move to the added nodes; see `meridian balance status`";
        return Some(RegionPlan::wait("Rebalancing", message.to_owned()));
    }
    // A move by the operator would pin the shard, which excludes it from automatic balancing.
    if has_balancer || moves.is_empty() {
        return Some(RegionPlan::save_state_without_message(
            state.with_change(|state| state.needs_rebalance = false),
        ));
    }
    let message = format!("moving {} replicas to the nodes that have the fewest", moves.len());
    Some(RegionPlan::execute(ReconcileStep::MoveReplicas(moves), "Rebalancing", message))
}

/// Chooses at most one move per shard. No move reduces the number of zones that a shard is stored in.
fn choose_replica_moves(input: PlannerInput<'_>, placement: &PlacementView) -> Vec<ReplicaMove> {
    let nodes =
        input.state.nodes.iter().map(|node| node.id).filter(|id| !placement.draining_nodes.contains(id));
    let mut loads: BTreeMap<u32, usize> = nodes.map(|id| (id, placement.replica_count_on(id))).collect();
    let zone = |id: u32| input.zone_of(id);
    let keeps_zones = |shard: &ShardView, from: u32, to: u32| {
        let before: BTreeSet<_> = shard.members.iter().map(|id| zone(*id)).collect();
        let after: BTreeSet<_> =
            shard.members.iter().map(|id| zone(if *id == from { to } else { *id })).collect();
        after.len() >= before.len()
    };
    let mut moves = Vec::new();
    for shard in &placement.shards {
        let sources = loads.iter().filter(|(id, _)| shard.members.contains(*id));
        let targets = loads.iter().filter(|(id, _)| !shard.members.contains(*id));
        let best = sources
            .flat_map(|source| targets.clone().map(move |target| (source, target)))
            .map(|((from, from_load), (to, to_load))| (from_load.saturating_sub(*to_load), *from, *to))
            .filter(|(difference, from, to)| *difference > 1 && keeps_zones(shard, *from, *to))
            .max();
        let Some((_, from, to)) = best else { continue };
        loads.entry(from).and_modify(|load| *load -= 1);
        loads.entry(to).and_modify(|load| *load += 1);
        moves.push(ReplicaMove { shard: shard.key, from_node: from, to_node: to });
        if moves.len() == MAX_CONCURRENT_REPLICA_MOVES {
            break;
        }
    }
    moves
}
