//! Gives every node a claim and a pod, and deletes those that are of no use.

use super::founding::emptiest_zone;
use super::input::Input;
use super::step::{Plan, Step};
use crate::region::crd::{NodeRecord, NodeState};
use crate::region::state::Phase;

pub fn remove_obsolete(input: Input<'_>) -> Option<Plan> {
    input.state.nodes.iter().find_map(|node| remove_obsolete_of(input, node))
}

fn remove_obsolete_of(input: Input<'_>, node: &NodeRecord) -> Option<Plan> {
    let Input { spec, state, observed } = input;
    let id = node.id;
    if node.state == NodeState::Removed {
        return Some(Plan::execute(
            Step::Forget(id),
            "RemovingNode",
            format!("deleting the pod of node {id}"),
        ));
    }
    let claim = observed.claims.get(&id);
    let is_pending = node.state == NodeState::Pending;
    let is_unformatted = is_pending && node.disk.is_none();
    if is_unformatted && !claim.is_some_and(|claim| claim.is_bound) {
        // Nothing is stored yet, so a corrected zone or storage class still applies.
        if !node.zone.as_ref().map_or(spec.zones.is_empty(), |zone| spec.zones.contains(zone)) {
            return Some(Plan::save_quietly(state.with_node(id, |node| node.zone = emptiest_zone(input))));
        }
        let class = &spec.storage.storage_class_name;
        let has_other_class = claim.is_some_and(|claim| {
            !claim.is_terminating
                && claim.storage_class != *class
                && (class.is_some() || claim.problem.is_some())
        });
        if has_other_class {
            let message =
                format!("recreating the unbound volume claim of node {id} with another storage class");
            return Some(Plan::execute(Step::DeleteUnboundClaim(id), "AddingNode", message));
        }
    }
    let pod = observed.pods.get(&id).filter(|pod| !pod.is_terminating)?;
    let (reason, why) = if state.phase == Phase::Removed {
        ("RegionRemoved", "its region was removed")
    } else if node.state == NodeState::Lost {
        ("ReplacingNode", "its disk is lost")
    } else if pod.has_ended {
        ("RecreatingPod", "the pod has ended")
    } else if is_pending && input.is_losing_disk(id) {
        ("AddingNode", "its volume claim was deleted")
    } else if is_pending && (!pod.is_current || pod.zone != node.zone) {
        ("AddingNode", "the spec has changed")
    } else {
        return None;
    };
    Some(Plan::execute(Step::DeletePod(id), reason, format!("deleting the pod of node {id}: {why}")))
}

pub fn create_missing(input: Input<'_>) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    let has_usable_spec = observed.spec_error.is_none() || state.proven_spec.is_some();
    if matches!(state.phase, Phase::Registering | Phase::Removed) || !has_usable_spec {
        return None;
    }
    let is_canary = |node: &NodeRecord| node.state == NodeState::Pending || state.canaries.contains(&node.id);
    let needs_objects = |node: &&NodeRecord| match observed.claims.get(&node.id) {
        _ if matches!(node.state, NodeState::Lost | NodeState::Removed) => false,
        _ if observed.pods.contains_key(&node.id) => false,
        None => node.disk.is_none(),
        Some(_) => !input.is_losing_disk(node.id),
    };
    // Pods from an untried spec come last, because the API server may refuse them every time.
    let node = state.nodes.iter().filter(needs_objects).min_by_key(|node| is_canary(node))?;
    let id = node.id;
    let reason = match node.state {
        NodeState::Pending => "AddingNode",
        _ => "StartingNode",
    };
    if !observed.claims.contains_key(&id) {
        return Some(Plan::execute(
            Step::CreateClaim(id),
            reason,
            format!("creating the volume claim of node {id}"),
        ));
    }
    let from_proven_spec = state.proven_spec.is_some() && !observed.is_spec_proven && !is_canary(node);
    let step = Step::CreatePod { node: id, from_proven_spec };
    Some(Plan::execute(step, reason, format!("creating the pod of node {id}")))
}
