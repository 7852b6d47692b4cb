//! Adds, admits, drains and removes nodes.

use std::collections::BTreeSet;

use super::founding::with_new_node;
use super::input::{Input, is_majority};
use super::step::{Plan, Step};
use crate::region::crd::{NodeRecord, NodeState};
use crate::region::observation::{CatalogView, PodView};
use crate::region::state::{Phase, RegionState};

/// Returns the state with a new pending node. Its ID is also higher than that of any retained claim.
pub fn with_next_node(input: Input<'_>) -> RegionState {
    let Input { state, observed, .. } = input;
    let used_ids = observed.catalog.as_ref().map(CatalogView::used_ids).unwrap_or_default();
    let mut id = observed.claims.keys().copied().fold(state.last_node_id, u32::max) + 1;
    while used_ids.contains(&id) {
        id += 1;
    }
    with_new_node(input, id)
}

/// Makes the number of active nodes match the spec.
pub fn scale(input: Input<'_>) -> Option<Plan> {
    let Input { spec, state, observed } = input;
    let placement = observed.placement.as_ref().filter(|_| state.phase == Phase::Running)?;
    let active = state.active_nodes().count();
    if active < spec.nodes as usize {
        let grown = with_next_node(input);
        let message = format!("adding node {}", grown.last_node_id);
        return Some(Plan::save(grown, "AddingNode", message));
    }
    if active == spec.nodes as usize {
        return None;
    }
    if let Some(id) =
        state.nodes_in(NodeState::Pending).filter(|node| node.replaces.is_none()).map(|node| node.id).max()
    {
        let discarded = state.with_node(id, |node| node.state = NodeState::Removed);
        return Some(Plan::save(discarded, "RemovingNode", format!("the new node {id} is no longer needed")));
    }
    if state.nodes_in(NodeState::Pending).next().is_some() {
        return None;
    }
    let node = state.nodes_in(NodeState::Member).max_by_key(|node| {
        let is_in_unlisted_zone = node.zone.as_ref().is_some_and(|zone| !spec.zones.contains(zone));
        let is_down = !observed.is_serving(node.id);
        let is_draining = placement.draining.contains(&node.id);
        (is_draining, is_down, is_in_unlisted_zone, input.nodes_in_zone(node.zone.as_ref()), node.id)
    })?;
    let id = node.id;
    if let Some(other) = input.unhealthy_member(Some(id)).filter(|_| observed.is_serving(id)) {
        return Some(Plan::wait(
            "RemovingNode",
            format!("waiting for node {other} before node {id} is drained"),
        ));
    }
    let leaving = state.with_node(id, |node| node.state = NodeState::Leaving);
    Some(Plan::save(leaving, "RemovingNode", format!("scaling down: node {id} is leaving")))
}

pub fn admit(input: Input<'_>) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    let may_admit = match state.phase {
        Phase::Starting => state.joined_seed.is_some(),
        Phase::Running => true,
        Phase::Formatting | Phase::Registering | Phase::Removed => false,
    };
    if !may_admit || observed.catalog.is_none() {
        return None;
    }
    // A node that cannot start would weaken the majorities that it joins.
    let has_started =
        |pod: &PodView| pod.is_current && pod.is_running && !pod.is_terminating && pod.problem.is_none();
    let node = state.nodes_in(NodeState::Pending).find(|node| {
        node.disk.is_some()
            && !input.has_lost_disk(node)
            && observed.pods.get(&node.id).is_some_and(has_started)
    })?;
    Some(Plan::execute(Step::Admit(node.id), "AddingNode", format!("admitting node {}", node.id)))
}

pub fn set_replication_factor(input: Input<'_>) -> Option<Plan> {
    let replicas = input.spec.replication_factor;
    let placement = input.observed.placement.as_ref()?;
    (placement.replication_factor != replicas && usable_members(input) >= replicas as usize).then(|| {
        let message = format!("setting the replication factor to {replicas}");
        Plan::execute(Step::SetReplicationFactor(replicas), "Rebalancing", message)
    })
}

/// Returns the number of members that can receive replicas.
fn usable_members(input: Input<'_>) -> usize {
    let Some(placement) = &input.observed.placement else { return 0 };
    let is_usable =
        |node: &&NodeRecord| placement.joined.contains(&node.id) && !placement.draining.contains(&node.id);
    input.state.nodes_in(NodeState::Member).filter(is_usable).count()
}

/// Drains the leaving and lost nodes together, and then removes them one at a time.
pub fn retire(input: Input<'_>) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    let placement = observed.placement.as_ref()?;
    // The cluster itself retires a node that has a registered replacement.
    let is_replaced = |id: u32| state.active_nodes().any(|node| node.replaces == Some(id));
    let retiring: Vec<&NodeRecord> = state
        .nodes
        .iter()
        .filter(|node| matches!(node.state, NodeState::Leaving | NodeState::Lost))
        .collect();
    let reason =
        |node: &NodeRecord| if node.state == NodeState::Lost { "ReplacingNode" } else { "RemovingNode" };
    if let Some(node) = retiring.iter().find(|node| {
        placement.joined.contains(&node.id) && !placement.draining.contains(&node.id) && !is_replaced(node.id)
    }) {
        let id = node.id;
        return Some(if usable_members(input) >= placement.replication_factor as usize {
            Plan::execute(Step::Drain(id), reason(node), format!("draining node {id}"))
        } else {
            Plan::wait(reason(node), format!("waiting for a new node to take the replicas of node {id}"))
        });
    }
    // A lost node goes first, because its removal only strengthens the majorities.
    let node =
        retiring.into_iter().min_by_key(|node| (input.is_registered(node), observed.is_up(node.id)))?;
    let id = node.id;
    let wait = |what: String| Some(Plan::wait(reason(node), format!("waiting for {what}")));
    if input.is_registered(node) == Some(false) {
        return wait(format!("node {id} to leave the Raft groups"));
    }
    if placement.replicas_on(id) > 0 || placement.changing_shards() > 0 {
        return wait(format!("the replicas of node {id} to move: {} left", placement.replicas_on(id)));
    }
    let members: BTreeSet<u32> = state.nodes_in(NodeState::Member).map(|node| node.id).collect();
    if !is_majority(&members, |member| observed.is_up(member)) {
        return wait(format!("a majority of the other nodes before node {id} is removed"));
    }
    Some(Plan::execute(Step::Remove(id), reason(node), format!("removing node {id} from the cluster")))
}
