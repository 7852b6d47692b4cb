//! Chooses a region's first nodes, and bootstraps a cluster with them or adds them to an existing one.

use meridian_types::limits::NODE_IDS;

use super::input::{Input, list};
use super::step::{Plan, Step};
use crate::region::crd::{NodeRecord, NodeState};
use crate::region::observation::{Lifecycle, PodView};
use crate::region::state::{Phase, RegionState};

/// Founders stay Raft voters until they are removed, so a larger region adds its other nodes afterwards.
const MAX_FOUNDERS: u32 = 3;
/// A joining region starts in a block of node IDs of its own, so that regions rarely compete for an ID.
const ID_BLOCK: u32 = 100;

pub fn found(input: Input<'_>) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    match state.phase {
        Phase::Formatting | Phase::Registering if observed.deletion.is_some() => None,
        Phase::Formatting | Phase::Registering if observed.spec_error.is_some() => None,
        Phase::Formatting => format_founders(input),
        Phase::Registering => register_region(input),
        Phase::Starting => {
            let founder = state.nodes_in(NodeState::Pending).find(|node| input.has_lost_disk(node))?;
            let message = format!(
                "founder {} lost its disk while the region was starting; if the region does not start, delete \
                 this resource and its volume claims, and create it again",
                founder.id
            );
            Some(Plan::blocked("DiskLost", message))
        }
        Phase::Running => None,
        Phase::Removed => Some(Plan::blocked(
            "RegionRemoved",
            format!(
                "region {} was removed from its cluster, and cannot return; delete this resource and its volume \
                 claims, and choose another spec.regionName",
                state.region_name
            ),
        )),
    }
}

/// Gives the waiting founders the list of disks. This repeats, because the kubelet may refresh a pod's files before it
/// has seen the new ConfigMap.
pub fn deliver_founding_disks(input: Input<'_>) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    if state.founding_disks.is_empty() {
        return None;
    }
    let is_waiting =
        |pod: &PodView| pod.is_current && pod.is_running && !pod.is_terminating && !pod.is_refreshing;
    let mut ids = state.nodes_in(NodeState::Pending).map(|node| node.id);
    let id = ids.find(|id| state.founders.contains(id) && observed.pods.get(id).is_some_and(is_waiting))?;
    Some(Plan::execute(Step::RefreshConfig(id), "", String::new()))
}

fn format_founders(input: Input<'_>) -> Option<Plan> {
    let Input { spec, state, .. } = input;
    if state.founders.is_empty() {
        return Some(choose_founders(input, state.last_node_id + 1));
    }
    if let Some(&surplus) = state.founders.get(spec.nodes as usize) {
        let mut smaller = state.with_node(surplus, |node| node.state = NodeState::Removed);
        smaller.founders.retain(|id| *id != surplus);
        return Some(Plan::save_quietly(smaller));
    }
    let disks: Vec<String> =
        state.nodes_in(NodeState::Pending).map(|node| node.disk.clone()).collect::<Option<_>>()?;
    let starting = state.with(|state| (state.founding_disks, state.phase) = (disks, Phase::Starting));
    Some(Plan::save(starting, "Bootstrapping", "the founders have formatted their disks".to_owned()))
}

fn register_region(input: Input<'_>) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    let name = &state.region_name;
    let Some(catalog) = &observed.catalog else {
        let error = observed.connect_error.as_deref().unwrap_or("no node responded");
        let message = format!("cannot reach the cluster that spec.join.secretName names: {error}");
        return Some(Plan::blocked("ClusterUnreachable", message));
    };
    if let Some(region) = input.own_region() {
        if region.lifecycle == Lifecycle::Joining
            && !state.founders.is_empty()
            && region.founders == state.founders
        {
            return Some(Plan::save_quietly(state.with(|state| state.phase = Phase::Starting)));
        }
        let holder = if region.lifecycle == Lifecycle::Removed { "a removed" } else { "another" };
        let message = format!(
            "the name {name} belongs to {holder} region of the cluster; create the resource with another \
             spec.regionName"
        );
        return Some(Plan::blocked("RegionNameTaken", message));
    }
    let used_ids = catalog.used_ids();
    if state.founders.iter().any(|id| used_ids.contains(id)) {
        return Some(Plan::save_quietly(state.without_founders()));
    }
    if !state.founders.is_empty() {
        return Some(Plan::execute(
            Step::AddRegion,
            "Joining",
            format!("adding region {name} to the cluster"),
        ));
    }
    let is_free =
        |block: &u32| !used_ids.iter().chain(observed.claims.keys()).any(|id| id / ID_BLOCK == *block);
    let free_blocks: Vec<u32> = (1..NODE_IDS / ID_BLOCK).filter(is_free).collect();
    if free_blocks.is_empty() {
        return Some(Plan::blocked("NoNodeIds", "the cluster has no unused block of node IDs".to_owned()));
    }
    Some(choose_founders(input, free_blocks[state.id_seed as usize % free_blocks.len()] * ID_BLOCK + 1))
}

fn choose_founders(input: Input<'_>, first_id: u32) -> Plan {
    let mut state = input.state.clone();
    for id in first_id..first_id + input.spec.nodes.min(MAX_FOUNDERS) {
        state = with_new_node(Input { state: &state, ..input }, id);
        state.founders.push(id);
    }
    let reason = if state.joined_seed.is_some() { "Joining" } else { "Bootstrapping" };
    let message = format!("allocated the node IDs {}", list(state.founders.iter().copied()));
    Plan::save(state, reason, message)
}

/// Returns the state with a pending node in the zone that has the fewest nodes.
pub fn with_new_node(input: Input<'_>, id: u32) -> RegionState {
    input.state.with(|state| {
        state.nodes.push(NodeRecord::pending(id, emptiest_zone(input)));
        state.last_node_id = id;
    })
}

pub fn emptiest_zone(input: Input<'_>) -> Option<String> {
    input.spec.zones.iter().min_by_key(|zone| input.nodes_in_zone(Some(*zone))).cloned()
}
