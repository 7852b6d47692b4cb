//! Restarts nodes with a changed spec, one at a time.
//!
//! The first node to get a new spec is the canary. Until it is healthy, no other running node is restarted, and
//! deleted pods are recreated from the proven spec.

use std::collections::BTreeSet;

use super::input::{Input, is_majority};
use super::step::{Plan, Step};
use crate::region::crd::NodeState;
use crate::region::observation::{PlacementView, PodView};
use crate::region::state::Phase;

/// Records the spec once a node is healthy with it.
pub fn prove_spec(input: Input<'_>) -> Option<Plan> {
    let Input { spec, state, observed } = input;
    let is_current = |id: u32| observed.pods.get(&id).is_some_and(|pod| pod.is_current);
    let mut members = state.nodes_in(NodeState::Member).map(|node| node.id);
    let is_proven = observed.is_spec_proven || members.any(|id| is_current(id) && observed.is_healthy(id));
    if observed.spec_error.is_some() || !is_proven {
        return None;
    }
    // A canary that is down with an earlier spec keeps its role until it is restarted.
    let mut canaries = state.canaries.clone();
    canaries.retain(|id| observed.pods.contains_key(id) && !is_current(*id) && !observed.is_serving(*id));
    (!observed.is_spec_proven || canaries != state.canaries).then(|| {
        Plan::save_quietly(
            state.with(|state| (state.proven_spec, state.canaries) = (Some(spec.clone()), canaries)),
        )
    })
}

/// Returns the nodes that have an older spec and can be restarted without losing their disks.
fn outdated_nodes<'a>(input: Input<'a>) -> impl Iterator<Item = (u32, &'a PodView)> {
    let may_restart = input.observed.spec_error.is_none() && input.state.phase != Phase::Removed;
    input.state.nodes.iter().filter_map(move |node| {
        let pod = input.observed.pods.get(&node.id).filter(|pod| !pod.is_current && !pod.is_terminating)?;
        let has_disk = !input.is_losing_disk(node.id) && !input.has_lost_disk(node);
        let is_in_cluster = matches!(node.state, NodeState::Member | NodeState::Leaving);
        (may_restart && has_disk && is_in_cluster).then_some((node.id, pod))
    })
}

/// Returns the canaries, except those that still serve with an older spec or no longer matter.
fn active_canaries(input: Input<'_>) -> Vec<u32> {
    let Input { state, observed, .. } = input;
    let is_active = |id: &u32| {
        let is_unchanged = observed.pods.get(id).is_some_and(|pod| !pod.is_current && !pod.is_terminating)
            && observed.is_serving(*id);
        !is_unchanged
            && state
                .node(*id)
                .is_some_and(|node| matches!(node.state, NodeState::Member | NodeState::Leaving))
    };
    state.canaries.iter().copied().filter(is_active).collect()
}

/// Gives the spec to a node that is down anyway. This is how a corrected spec resumes a stopped rollout.
pub fn restart_stopped_node(input: Input<'_>) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    let canaries = active_canaries(input);
    let is_region_down = observed.placement.is_none();
    // If most nodes are failing, the canary cannot become healthy alone. It is then enough that it runs.
    let are_canaries_running = canaries.iter().all(|id| {
        observed.pods.get(id).is_some_and(|pod| pod.is_current && pod.is_running && pod.problem.is_none())
    });
    let (id, _) = outdated_nodes(input).find(|(id, pod)| {
        let is_failing = pod.has_failed();
        // A pod that is merely starting may be about to restore the region's redundancy.
        let is_dispensable = input.has_stable_membership() && input.unhealthy_member(Some(*id)).is_none();
        let may_try = state.canaries.contains(id)
            || (canaries.is_empty() && (is_failing || is_dispensable || is_region_down))
            || (is_failing && is_region_down && are_canaries_running);
        !observed.is_serving(*id) && (observed.is_spec_proven || may_try)
    })?;
    Some(restart(input, id))
}

pub fn restart_next_node(input: Input<'_>) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    if observed.deletion.is_some() {
        return None;
    }
    if let Some(problem) = &observed.spec_error {
        return Some(Plan::blocked(problem.reason, problem.message.clone()));
    }
    let (id, _) = outdated_nodes(input).min_by_key(|(id, _)| !state.canaries.contains(id))?;
    if let Some((failed, cause)) = input.failing_node(|pod| pod.is_current && !pod.is_terminating) {
        let message = format!(
            "node {failed} is not ready with the new spec; no other node is restarted until it is ready or you \
             correct the spec. Cause: {cause}"
        );
        return Some(Plan::blocked("RolloutStopped", message));
    }
    let wait = |what: String| {
        Some(Plan::wait("Updating", format!("waiting for {what} before node {id} is restarted")))
    };
    if let Some(other) = input.unhealthy_member(Some(id)) {
        return wait(format!("node {other} to be healthy"));
    }
    let Some(placement) = &observed.placement else { return wait("a majority of the nodes".to_owned()) };
    if !input.has_stable_membership() || placement.changing_shards() > 0 {
        return wait("nodes and replicas to be added or removed".to_owned());
    }
    match group_that_needs(placement, id) {
        Some(group) => wait(format!("{group} to have a majority without it")),
        None => Some(restart(input, id)),
    }
}

/// Names a shard or Raft group that would lose its majority without `node`.
fn group_that_needs(placement: &PlacementView, node: u32) -> Option<String> {
    let needs_node = |members: &BTreeSet<u32>, available: &BTreeSet<u32>| {
        // A group of one or two has no member to spare, and must accept the pause.
        let is_small_and_complete =
            members.len() <= 2 && members.iter().all(|id| *id == node || available.contains(id));
        members.contains(&node)
            && !is_small_and_complete
            && !is_majority(members, |id| id != node && available.contains(&id))
    };
    if let Some(shard) = placement.shards.iter().find(|shard| needs_node(&shard.members, &shard.in_sync)) {
        Some(format!("shard {}", shard.key.number))
    } else if placement.voter_sets.iter().any(|voters| needs_node(voters, &placement.live)) {
        Some("the region's placement group".to_owned())
    } else {
        needs_node(&placement.catalog_voters, &placement.live)
            .then(|| "the catalog, in all regions,".to_owned())
    }
}

fn restart(input: Input<'_>, id: u32) -> Plan {
    if input.observed.is_spec_proven || input.state.canaries.contains(&id) {
        return Plan::execute(
            Step::RestartPod(id),
            "Updating",
            format!("restarting node {id} with the new spec"),
        );
    }
    let mut canaries = active_canaries(input);
    canaries.push(id);
    let state = input.state.with(|state| state.canaries = canaries);
    Plan::save(state, "Updating", format!("node {id} is the first to get the new spec"))
}
