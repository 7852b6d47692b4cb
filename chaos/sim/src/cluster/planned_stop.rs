//! Simulates the graceful shutdown of a node, with the same steps as `meridian_region`'s handover. The node announces
//! that it is stopping, waits for other nodes to lead its shards, transfers the placement group's leadership, drains
//! its clients and exits.
//!
//! Publishes are not paused, so the elections also race with batches in flight. The exit is a kill, after which the
//! node restarts.

use meridian_metadata::placement::{ShardRow, majority_size};
use meridian_types::NodeId;

use super::{ProcessId, SimCluster, SimEvent};

/// Lower seeds have no planned stops, so that the seeds known to expose mutants (injected bugs) still expose them.
const FIRST_SEED_WITH_PLANNED_STOPS: u64 = 20_000;
const MEAN_PLANNED_STOP_INTERVAL_US: u64 = 1_200_000;
const LEADERSHIP_HANDOVER_TIMEOUT_US: u64 = 2_000_000;
const HANDOVER_POLL_INTERVAL_US: u64 = 5_000;
const MAX_DELAY_BEFORE_EXIT_US: u64 = 300_000;
/// Typical duration of a handover. Kills, early timeouts and a second node's stop occur within this time.
const TYPICAL_HANDOVER_DURATION_US: u64 = 50_000;

/// Returns whether a seed has planned stops. Half of these seeds also change the topology.
pub fn seed_has_planned_stops(seed: u64) -> bool {
    seed >= FIRST_SEED_WITH_PLANNED_STOPS && seed % 4 < 2
}

/// Stops a random node, and sometimes a second one in the same region.
pub(super) fn stop_random_nodes(cluster: &mut SimCluster) {
    if cluster.faults_stopped {
        return;
    }
    let delay_us = 1 + cluster.random_up_to(2 * MEAN_PLANNED_STOP_INTERVAL_US);
    cluster.schedule_after(delay_us, SimEvent::StopRandomNodes);
    let mut processes: Vec<ProcessId> =
        cluster.nodes.keys().filter_map(|id| cluster.running_process(*id)).collect();
    let Some(first) = cluster.pick_random(&processes) else { return };
    cluster.schedule_after(0, SimEvent::BeginPlannedStop(first));
    processes
        .retain(|pid| *pid != first && SimCluster::region_of(pid.node) == SimCluster::region_of(first.node));
    if cluster.percent_chance(25)
        && let Some(second) = cluster.pick_random(&processes)
    {
        cluster.coverage.record_hit("planned stop: two nodes at once");
        let delay_us = cluster.random_up_to(TYPICAL_HANDOVER_DURATION_US);
        cluster.schedule_after(delay_us, SimEvent::BeginPlannedStop(second));
    }
}

pub(super) fn begin_planned_stop(cluster: &mut SimCluster, pid: ProcessId) {
    let Some(process) = cluster.process(pid).filter(|process| !process.is_stopping) else { return };
    process.is_stopping = true;
    cluster.fault_count += 1;
    cluster.trace.write_line(cluster.now_us, format_args!("{} begins a planned stop", pid.node));
    cluster.send_heartbeat(pid);
    if !needs_leadership_handover(cluster, pid.node) {
        return finish_planned_stop(cluster, pid, "planned stop: handover is skipped");
    }
    let race_delay_us = cluster.random_up_to(TYPICAL_HANDOVER_DURATION_US);
    let timeout_us = if cluster.percent_chance(10) { race_delay_us } else { LEADERSHIP_HANDOVER_TIMEOUT_US };
    if cluster.percent_chance(15) {
        cluster.schedule_after(race_delay_us, SimEvent::ExitProcess(pid));
    }
    poll_handover(cluster, pid, cluster.now_us + timeout_us);
}

pub(super) fn poll_handover(cluster: &mut SimCluster, pid: ProcessId, deadline_us: u64) {
    if cluster.process(pid).is_none() {
        cluster.coverage.record_hit("planned stop: crash during the handover");
    } else if led_shards(cluster, pid.node).next().is_none() {
        finish_planned_stop(cluster, pid, "planned stop: handover completes");
    } else if !needs_leadership_handover(cluster, pid.node) {
        finish_planned_stop(cluster, pid, "planned stop: no majority can take over");
    } else if cluster.now_us >= deadline_us {
        finish_planned_stop(cluster, pid, "planned stop: handover times out");
    } else {
        cluster.schedule_after(HANDOVER_POLL_INTERVAL_US, SimEvent::PollHandover { pid, deadline_us });
    }
}

fn finish_planned_stop(cluster: &mut SimCluster, pid: ProcessId, outcome: &'static str) {
    cluster.coverage.record_hit(outcome);
    cluster.trace.write_line(cluster.now_us, format_args!("{} {outcome}", pid.node));
    transfer_placement_leadership(cluster, pid.node);
    let delay_us = cluster.random_up_to(MAX_DELAY_BEFORE_EXIT_US);
    cluster.schedule_after(delay_us, SimEvent::ExitProcess(pid));
}

pub(super) fn exit_process(cluster: &mut SimCluster, pid: ProcessId) {
    if cluster.process(pid).is_some() {
        cluster.crash(pid.node, false);
    }
}

/// Transfers the placement group's leadership, if node `id` has it and a majority of the voters keeps running.
fn transfer_placement_leadership(cluster: &mut SimCluster, id: NodeId) {
    let group = cluster.placement_group_of(id);
    let voters = &cluster.placement_groups[group].voters;
    let accepts =
        |voter: &NodeId| is_peer_available(cluster, id, *voter) && cluster.reaches_majority(group, *voter);
    let candidates: Vec<NodeId> = voters.iter().copied().filter(accepts).collect();
    if cluster.placement_groups[group].leader_and_leadership_id.is_some_and(|(leader, _)| leader == id)
        && candidates.len() >= majority_size(voters)
        && let Some(target) = cluster.pick_random(&candidates)
    {
        cluster.coverage.record_hit("planned stop: placement leadership is transferred");
        cluster.depose_placement_leader(group);
        cluster.start_leadership(group, target);
    }
}

/// Returns the shards whose last elected leader is node `id`, according to that node's copy of the placement.
fn led_shards(cluster: &SimCluster, id: NodeId) -> impl Iterator<Item = &ShardRow> {
    let rows = cluster.nodes[&id].placement.shards().map(|(_, row)| row);
    rows.filter(move |row| row.last_elected_leader.is_some_and(|elected| elected.node == id))
}

/// Returns whether node `id` leads a shard whose other available replicas form a majority, and so could elect a new
/// leader.
fn needs_leadership_handover(cluster: &SimCluster, id: NodeId) -> bool {
    let placement = &cluster.nodes[&id].placement;
    let can_lead =
        |node: &&NodeId| is_peer_available(cluster, id, **node) && placement.is_node_active(**node);
    led_shards(cluster, id)
        .any(|row| row.members.iter().filter(can_lead).count() >= majority_size(&row.members))
}

/// Returns whether `peer` is running, is not stopping, and is connected to node `id`.
fn is_peer_available(cluster: &SimCluster, id: NodeId, peer: NodeId) -> bool {
    let process = cluster.nodes.get(&peer).and_then(|node| node.process.as_ref());
    process.is_some_and(|process| !process.is_stopping) && cluster.network.is_connected(id, peer)
}
