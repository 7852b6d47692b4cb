//! Keeps the saved state in line with what was observed.

use super::input::Input;
use super::step::Plan;
use crate::region::crd::{NodeRecord, NodeState};
use crate::region::observation::Lifecycle;
use crate::region::state::Phase;

pub fn track_cluster(input: Input<'_>) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    let catalog = observed.catalog.as_ref()?;
    let name = &state.region_name;
    if !matches!(state.phase, Phase::Starting | Phase::Running) {
        return None;
    }
    if input.own_region().is_some_and(|region| region.lifecycle == Lifecycle::Removed) {
        let removed = state.with(|state| state.phase = Phase::Removed);
        return Some(Plan::save(removed, "RegionRemoved", format!("the cluster has removed region {name}")));
    }
    let placement = observed.placement.as_ref()?;
    let remote_nodes = catalog.nodes.values().filter(|node| node.region != *name);
    let updated = state.with(|state| {
        state.phase = Phase::Running;
        state.feature_level = state.feature_level.max(Some(placement.feature_level));
        state.remote_endpoints = remote_nodes.filter_map(|node| node.endpoint.clone()).collect();
    });
    (updated != *state).then(|| Plan::save_quietly(updated))
}

pub fn track_nodes(input: Input<'_>) -> Option<Plan> {
    let track = |node: &NodeRecord| match node.state {
        NodeState::Pending => track_pending_node(input, node),
        NodeState::Member | NodeState::Leaving | NodeState::Lost => track_removal(input, node),
        NodeState::Removed => None,
    };
    input.state.nodes.iter().find_map(track).or_else(|| adopt_unrecorded_node(input))
}

fn track_pending_node(input: Input<'_>, node: &NodeRecord) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    let id = node.id;
    if input.is_registered(node) == Some(true) {
        let mut admitted = state.with_node(id, |node| node.state = NodeState::Member);
        admitted.needs_rebalance |= !state.founders.contains(&id);
        return Some(Plan::save(admitted, "AddingNode", format!("node {id} is a member of the cluster")));
    }
    let is_founder = state.founders.contains(&id);
    let discard = |why: &str| {
        let discarded = state.with_node(id, |node| node.state = NodeState::Removed);
        Plan::save(discarded, "AddingNode", format!("discarding the new node {id}: {why}"))
    };
    if !is_founder && observed.catalog.as_ref().is_some_and(|catalog| catalog.used_ids().contains(&id)) {
        return Some(discard("another node has taken its ID"));
    }
    if node.disk.is_none() {
        let pod = observed.pods.get(&id).filter(|pod| !pod.is_terminating && !input.is_losing_disk(id))?;
        let disk = pod.disk.clone()?;
        return Some(Plan::save_quietly(state.with_node(id, |node| node.disk = Some(disk))));
    }
    if !input.has_lost_disk(node) {
        return None;
    }
    // A founder keeps its ID for as long as no cluster can know its disk.
    let is_unregistered = input.is_registered(node) == Some(false);
    if state.phase == Phase::Formatting || (is_founder && is_unregistered && state.joined_seed.is_some()) {
        return Some(Plan::save_quietly(state.with_node(id, |node| node.disk = None)));
    }
    (!is_founder && is_unregistered).then(|| discard("its disk is lost"))
}

/// Notices that the cluster has removed a node. The node keeps running while a Raft group counts on its vote.
fn track_removal(input: Input<'_>, node: &NodeRecord) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    let placement = observed.placement.as_ref()?;
    let id = node.id;
    let is_voter =
        placement.voter_sets.iter().chain([&placement.catalog_voters]).any(|set| set.contains(&id));
    // A member is removed only by hand. The responding nodes may also not have heard of a new member yet.
    let may_be_new = node.state == NodeState::Member && observed.is_serving(id);
    if input.is_registered(node)? || is_voter || may_be_new || placement.replicas_on(id) > 0 {
        return None;
    }
    let removed = state.with_node(id, |node| node.state = NodeState::Removed);
    Some(Plan::save(removed, "RemovingNode", format!("the cluster has removed node {id}")))
}

/// Takes back a node that was discarded although its admission had succeeded, so that it is removed properly.
fn adopt_unrecorded_node(input: Input<'_>) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    observed.placement.as_ref()?;
    let (id, row) =
        observed.catalog.as_ref()?.nodes.iter().find(|(id, row)| {
            row.is_managed && row.region == state.region_name && state.node(**id).is_none()
        })?;
    let record = NodeRecord {
        state: NodeState::Leaving,
        disk: Some(row.disk.clone()),
        ..NodeRecord::pending(*id, None)
    };
    let adopted = state.with(|state| {
        state.nodes.push(record);
        state.last_node_id = state.last_node_id.max(*id);
    });
    Some(Plan::save(adopted, "RemovingNode", format!("removing node {id}, which the region no longer uses")))
}
