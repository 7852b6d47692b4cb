//! Reports the first thing that keeps a region from being healthy.

use super::input::Input;
use super::step::Plan;
use crate::region::crd::NodeState;
use crate::region::observation::Lifecycle;
use crate::region::state::Phase;

pub fn check(input: Input<'_>) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    for id in state.active_nodes().map(|node| node.id) {
        if let Some(problem) = observed.claims.get(&id).and_then(|claim| claim.problem.as_ref()) {
            return Some(Plan::blocked(
                "StorageClassNotFound",
                format!("node {id} has no volume: {problem}"),
            ));
        }
    }
    if let Some((id, cause)) = input.failing_node(|_| true) {
        return Some(Plan::blocked("NodeFailing", format!("node {id} is not ready: {cause}")));
    }
    let reason = |node_state: NodeState| match (state.phase, node_state) {
        (Phase::Running, NodeState::Pending) => "AddingNode",
        (Phase::Running, _) => "WaitingForNode",
        _ if state.joined_seed.is_some() => "Joining",
        _ => "Bootstrapping",
    };
    let awaited = state.active_nodes().filter_map(|node| {
        let (rank, what) = match observed.pods.get(&node.id) {
            Some(pod) if pod.is_terminating => (0, "stop"),
            _ if node.disk.is_none() => (1, "get a volume and format it"),
            Some(pod) if pod.is_running && !pod.is_ready => (3, "become ready"),
            Some(pod) if pod.is_ready => return None,
            _ => (2, "start"),
        };
        Some((rank, Plan::wait(reason(node.state), format!("waiting for node {} to {what}", node.id))))
    });
    if let Some((_, plan)) = awaited.min_by_key(|(rank, _)| *rank) {
        return Some(plan);
    }
    let Some(placement) = &observed.placement else {
        let error = observed.connect_error.as_deref().unwrap_or("the region has no Raft voters yet");
        let message = format!("waiting for a majority of the nodes to respond to the operator: {error}");
        return Some(Plan::wait(reason(NodeState::Member), message));
    };
    if let Some(node) =
        state.active_nodes().find(|node| node.state == NodeState::Pending || !observed.is_healthy(node.id))
    {
        let what = match &observed.connect_error {
            _ if observed.is_up(node.id) => "catch up".to_owned(),
            Some(error) if !observed.responding.contains(&node.id) => {
                format!("respond to the operator: {error}")
            }
            _ => "reach the other nodes".to_owned(),
        };
        return Some(Plan::wait(reason(node.state), format!("waiting for node {} to {what}", node.id)));
    }
    if placement.shards.is_empty() || placement.shards.iter().any(|shard| shard.leader.is_none()) {
        return Some(Plan::wait(
            reason(NodeState::Member),
            "waiting for every shard to have a leader".to_owned(),
        ));
    }
    match input.own_region()?.lifecycle {
        Lifecycle::Joining => {
            let what = placement.join_progress.as_deref().unwrap_or("the events of the other regions");
            Some(Plan::wait("Joining", format!("waiting for {what}")))
        }
        Lifecycle::Draining => Some(Plan::blocked(
            "RegionDraining",
            format!(
                "the region is being removed; run `meridian region remove {} --cancel` to keep it",
                state.region_name
            ),
        )),
        Lifecycle::Active | Lifecycle::Removed => None,
    }
}
