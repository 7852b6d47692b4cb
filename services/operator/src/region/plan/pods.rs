//! Creates a volume claim and a pod for every node, and deletes claims and pods that are no longer usable or needed.

use super::founding::zone_with_fewest_nodes;
use super::input::PlannerInput;
use super::step::{ReconcileStep, RegionPlan};
use crate::region::crd::{NodeRecord, NodeState};
use crate::region::state::RegionPhase;

pub fn remove_obsolete_objects(input: PlannerInput<'_>) -> Option<RegionPlan> {
    input.state.nodes.iter().find_map(|node| remove_obsolete_node_objects(input, node))
}

fn remove_obsolete_node_objects(input: PlannerInput<'_>, node: &NodeRecord) -> Option<RegionPlan> {
    let PlannerInput { spec, state, observation } = input;
    let id = node.id;
    if node.state == NodeState::Removed {
        return Some(RegionPlan::execute(
            ReconcileStep::ForgetNode(id),
            "RemovingNode",
            format!("deleting the pod of node {id}"),
        ));
    }
    let claim = observation.volume_claims.get(&id);
    let is_pending = node.state == NodeState::Pending;
    let is_unformatted = is_pending && node.disk.is_none();
    if is_unformatted && !claim.is_some_and(|claim| claim.is_bound) {
        // The node has stored nothing yet, so it can still move to a corrected zone or storage class.
        if !node.zone.as_ref().map_or(spec.zones.is_empty(), |zone| spec.zones.contains(zone)) {
            return Some(RegionPlan::save_state_without_message(
                state.with_node_change(id, |node| node.zone = zone_with_fewest_nodes(input)),
            ));
        }
        let class = &spec.storage.storage_class_name;
        let has_other_class = claim.is_some_and(|claim| {
            !claim.is_terminating
                && claim.storage_class != *class
                && (class.is_some() || claim.binding_problem.is_some())
        });
        if has_other_class {
            let message =
                format!("recreating the unbound volume claim of node {id} with another storage class");
            return Some(RegionPlan::execute(
                ReconcileStep::DeleteUnboundVolumeClaim(id),
                "AddingNode",
                message,
            ));
        }
    }
    let pod = observation.pods.get(&id).filter(|pod| !pod.is_terminating)?;
    let (reason, why) = if state.phase == RegionPhase::Removed {
        ("RegionRemoved", "its region was removed")
    } else if node.state == NodeState::Lost {
        ("ReplacingNode", "its disk is lost")
    } else if pod.has_terminated_permanently {
        ("RecreatingPod", "the pod has ended")
    } else if is_pending && input.would_lose_disk_on_restart(id) {
        ("AddingNode", "its volume claim was deleted")
    } else if is_pending && (!pod.has_current_spec || pod.zone != node.zone) {
        ("AddingNode", "the spec has changed")
    } else {
        return None;
    };
    Some(RegionPlan::execute(
        ReconcileStep::DeletePod(id),
        reason,
        format!("deleting the pod of node {id}: {why}"),
    ))
}

pub fn create_missing_objects(input: PlannerInput<'_>) -> Option<RegionPlan> {
    let PlannerInput { state, observation, .. } = input;
    let has_usable_spec = observation.spec_error.is_none() || state.proven_spec.is_some();
    if matches!(state.phase, RegionPhase::Registering | RegionPhase::Removed) || !has_usable_spec {
        return None;
    }
    let is_canary =
        |node: &NodeRecord| node.state == NodeState::Pending || state.canary_nodes.contains(&node.id);
    let needs_objects = |node: &&NodeRecord| match observation.volume_claims.get(&node.id) {
        _ if matches!(node.state, NodeState::Lost | NodeState::Removed) => false,
        _ if observation.pods.contains_key(&node.id) => false,
        None => node.disk.is_none(),
        Some(_) => !input.would_lose_disk_on_restart(node.id),
    };
    // Create pods that try a new spec last, because the API server may refuse them every time, which would block the
    // others.
    let node = state.nodes.iter().filter(needs_objects).min_by_key(|node| is_canary(node))?;
    let id = node.id;
    let reason = match node.state {
        NodeState::Pending => "AddingNode",
        _ => "StartingNode",
    };
    if !observation.volume_claims.contains_key(&id) {
        return Some(RegionPlan::execute(
            ReconcileStep::CreateVolumeClaim(id),
            reason,
            format!("creating the volume claim of node {id}"),
        ));
    }
    let from_proven_spec =
        state.proven_spec.is_some() && !observation.matches_proven_spec && !is_canary(node);
    let step = ReconcileStep::CreatePod { node: id, from_proven_spec };
    Some(RegionPlan::execute(step, reason, format!("creating the pod of node {id}")))
}
