//! Replaces nodes whose disks are lost, but only if the other nodes have all their data or the user accepts the data
//! loss.
//!
//! A lost node is normally drained like any other. `AddNode.replaces` is used only after the user has accepted data
//! loss, because it can trigger a restore of the region.

use std::collections::BTreeSet;

use super::input::{PlannerInput, format_node_ids, holds_for_majority};
use super::membership::state_with_next_pending_node;
use super::step::RegionPlan;
use crate::region::crd::{ACCEPT_DATA_LOSS_ANNOTATION, NodeRecord, NodeState};
use crate::region::state::RegionPhase;

pub fn handle_lost_disks(input: PlannerInput<'_>) -> Option<RegionPlan> {
    let PlannerInput { state, observation, .. } = input;
    if state.phase != RegionPhase::Running {
        return None;
    }
    let is_in_cluster = |node: &&NodeRecord| !matches!(node.state, NodeState::Pending | NodeState::Removed);
    let nodes = || state.nodes.iter().filter(is_in_cluster);
    let is_lost = |node: &&NodeRecord| node.state == NodeState::Lost || input.has_lost_disk(node);
    let lost: BTreeSet<u32> = nodes().filter(is_lost).map(|node| node.id).collect();
    if lost.is_empty() {
        return replace_node_with_deleted_volume(input);
    }
    let survives =
        |members: &BTreeSet<u32>| members.is_empty() || holds_for_majority(members, |id| !lost.contains(&id));
    let has_majorities = match &observation.placement {
        Some(placement) => {
            placement.voter_sets.iter().all(survives)
                && placement.shards.iter().all(|shard| survives(&shard.members))
        }
        None => survives(&nodes().map(|node| node.id).collect()),
    };
    let ids = format_node_ids(lost.iter().copied());
    if has_majorities {
        let newly_lost = nodes().filter(is_lost).find(|node| node.state != NodeState::Lost);
        let Some(id) = newly_lost.map(|node| node.id) else { return replace_node_with_deleted_volume(input) };
        if observation.placement.is_none() {
            let message = format!("node {id} lost its disk; waiting for a majority of the other nodes");
            return Some(RegionPlan::wait("DiskLost", message));
        }
        let marked = state.with_node_change(id, |node| node.state = NodeState::Lost);
        return Some(RegionPlan::save_state(
            marked,
            "ReplacingNode",
            format!("node {id} lost its disk, and is replaced"),
        ));
    }
    if !lost.is_subset(&observation.nodes_with_accepted_data_loss) {
        let message = format!(
            "nodes {ids} lost their disks, and with them the majority of a shard or of the region. Restore the \
             volumes, or set the annotation {ACCEPT_DATA_LOSS_ANNOTATION}=\"{ids}\" to restore the region from \
             the remaining data"
        );
        return Some(RegionPlan::blocked("MajorityLost", message));
    }
    let id = lost.into_iter().find(|id| !state.active_nodes().any(|node| node.replaces == Some(*id)))?;
    let mut replaced = state_with_next_pending_node(input);
    replaced = replaced.with_node_change(replaced.last_node_id, |node| node.replaces = Some(id));
    replaced = replaced.with_node_change(id, |node| node.state = NodeState::Lost);
    Some(RegionPlan::save_state(
        replaced,
        "RestoringRegion",
        format!("replacing node {id}, whose loss was accepted"),
    ))
}

/// Replaces a node whose volume claim was deleted while its pod still uses the volume.
fn replace_node_with_deleted_volume(input: PlannerInput<'_>) -> Option<RegionPlan> {
    let id = input
        .state
        .nodes_in_state(NodeState::Member)
        .map(|node| node.id)
        .find(|id| input.would_lose_disk_on_restart(*id))?;
    let leaving = input.state.with_node_change(id, |node| node.state = NodeState::Leaving);
    let message = format!("the volume claim of node {id} was deleted, so the node is replaced");
    Some(RegionPlan::save_state(leaving, "ReplacingNode", message))
}
