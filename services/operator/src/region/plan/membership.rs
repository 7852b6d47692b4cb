//! Plans the steps that scale a region: adding nodes, admitting them to the cluster, and draining and removing them.

use std::collections::BTreeSet;

use super::founding::state_with_pending_node;
use super::input::{PlannerInput, holds_for_majority};
use super::step::{ReconcileStep, RegionPlan};
use crate::region::crd::{NodeRecord, NodeState};
use crate::region::observation::{CatalogView, PodView};
use crate::region::state::{RegionPhase, RegionState};

/// Returns the state with a new pending node. The node's ID is unused, and higher than that of any retained volume
/// claim.
pub fn state_with_next_pending_node(input: PlannerInput<'_>) -> RegionState {
    let PlannerInput { state, observation, .. } = input;
    let used_ids = observation.catalog.as_ref().map(CatalogView::used_node_ids).unwrap_or_default();
    let mut id = observation.volume_claims.keys().copied().fold(state.last_node_id, u32::max) + 1;
    while used_ids.contains(&id) {
        id += 1;
    }
    state_with_pending_node(input, id)
}

/// Makes the number of active nodes match the spec.
pub fn scale_region(input: PlannerInput<'_>) -> Option<RegionPlan> {
    let PlannerInput { spec, state, observation } = input;
    let placement = observation.placement.as_ref().filter(|_| state.phase == RegionPhase::Running)?;
    let active = state.active_nodes().count();
    if active < spec.nodes as usize {
        let grown = state_with_next_pending_node(input);
        let message = format!("adding node {}", grown.last_node_id);
        return Some(RegionPlan::save_state(grown, "AddingNode", message));
    }
    if active == spec.nodes as usize {
        return None;
    }
    if let Some(id) = state
        .nodes_in_state(NodeState::Pending)
        .filter(|node| node.replaces.is_none())
        .map(|node| node.id)
        .max()
    {
        let discarded = state.with_node_change(id, |node| node.state = NodeState::Removed);
        return Some(RegionPlan::save_state(
            discarded,
            "RemovingNode",
            format!("the new node {id} is no longer needed"),
        ));
    }
    if state.nodes_in_state(NodeState::Pending).next().is_some() {
        return None;
    }
    let node = state.nodes_in_state(NodeState::Member).max_by_key(|node| {
        let is_in_unlisted_zone = node.zone.as_ref().is_some_and(|zone| !spec.zones.contains(zone));
        let is_down = !observation.is_node_serving(node.id);
        let is_draining = placement.draining_nodes.contains(&node.id);
        (is_draining, is_down, is_in_unlisted_zone, input.node_count_in_zone(input.zone_of(node.id)), node.id)
    })?;
    let id = node.id;
    if let Some(other) = input.unhealthy_member(Some(id)).filter(|_| observation.is_node_serving(id)) {
        return Some(RegionPlan::wait(
            "RemovingNode",
            format!("waiting for node {other} before node {id} is drained"),
        ));
    }
    let leaving = state.with_node_change(id, |node| node.state = NodeState::Leaving);
    Some(RegionPlan::save_state(leaving, "RemovingNode", format!("scaling down: node {id} is leaving")))
}

pub fn admit_pending_node(input: PlannerInput<'_>) -> Option<RegionPlan> {
    let PlannerInput { state, observation, .. } = input;
    let may_admit = match state.phase {
        RegionPhase::Starting => state.seed_of_joined_cluster.is_some(),
        RegionPhase::Running => true,
        RegionPhase::Formatting | RegionPhase::Registering | RegionPhase::Removed => false,
    };
    if !may_admit || observation.catalog.is_none() {
        return None;
    }
    // Admit a node only once its pod has started. A node that cannot start would count towards the size of its Raft
    // groups without ever voting.
    let has_started = |pod: &PodView| {
        pod.has_current_spec && pod.is_running && !pod.is_terminating && pod.startup_problem.is_none()
    };
    let node = state.nodes_in_state(NodeState::Pending).find(|node| {
        node.disk.is_some()
            && !input.has_lost_disk(node)
            && observation.pods.get(&node.id).is_some_and(has_started)
    })?;
    Some(RegionPlan::execute(
        ReconcileStep::AdmitNode(node.id),
        "AddingNode",
        format!("admitting node {}", node.id),
    ))
}

pub fn set_replication_factor(input: PlannerInput<'_>) -> Option<RegionPlan> {
    let replicas = input.spec.replication_factor;
    let placement = input.observation.placement.as_ref()?;
    (placement.replication_factor != replicas && usable_member_count(input) >= replicas as usize).then(|| {
        let message = format!("setting the replication factor to {replicas}");
        RegionPlan::execute(ReconcileStep::SetReplicationFactor(replicas), "Rebalancing", message)
    })
}

/// Returns the number of members that can receive replicas.
fn usable_member_count(input: PlannerInput<'_>) -> usize {
    let Some(placement) = &input.observation.placement else { return 0 };
    let is_usable = |node: &&NodeRecord| {
        placement.joined_nodes.contains(&node.id) && !placement.draining_nodes.contains(&node.id)
    };
    input.state.nodes_in_state(NodeState::Member).filter(is_usable).count()
}

/// Drains the leaving and lost nodes together, and then removes them one at a time.
pub fn drain_and_remove_nodes(input: PlannerInput<'_>) -> Option<RegionPlan> {
    let PlannerInput { state, observation, .. } = input;
    let placement = observation.placement.as_ref()?;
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
        placement.joined_nodes.contains(&node.id)
            && !placement.draining_nodes.contains(&node.id)
            && !is_replaced(node.id)
    }) {
        let id = node.id;
        return Some(if usable_member_count(input) >= placement.replication_factor as usize {
            RegionPlan::execute(ReconcileStep::DrainNode(id), reason(node), format!("draining node {id}"))
        } else {
            RegionPlan::wait(
                reason(node),
                format!("waiting for a new node to take the replicas of node {id}"),
            )
        });
    }
    // Remove nodes that are down first, because removing them can only make majorities easier to reach.
    let node = retiring
        .into_iter()
        .min_by_key(|node| (input.is_registered(node), observation.is_node_up(node.id)))?;
    let id = node.id;
    let wait = |what: String| Some(RegionPlan::wait(reason(node), format!("waiting for {what}")));
    if input.is_registered(node) == Some(false) {
        return wait(format!("node {id} to leave the Raft groups"));
    }
    if placement.replica_count_on(id) > 0 || placement.changing_shard_count() > 0 {
        return wait(format!("the replicas of node {id} to move: {} left", placement.replica_count_on(id)));
    }
    let members: BTreeSet<u32> = state.nodes_in_state(NodeState::Member).map(|node| node.id).collect();
    if !holds_for_majority(&members, |member| observation.is_node_up(member)) {
        return wait(format!("a majority of the other nodes before node {id} is removed"));
    }
    Some(RegionPlan::execute(
        ReconcileStep::RemoveNode(id),
        reason(node),
        format!("removing node {id} from the cluster"),
    ))
}
