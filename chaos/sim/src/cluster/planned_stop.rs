//! Simulates planned stops, in the order of `meridian_region`'s handover: a node announces that it is stopping, waits
//! for other nodes to lead its shards, transfers the placement group's leadership, drains its clients and exits.
//!
//! Publishes are not paused, so the elections also race with batches in flight. The exit is a kill, after which the
//! node restarts.

use meridian_metadata::placement::{ShardRow, majority_size};
use meridian_types::NodeId;

use super::{Event, ProcessId, SimCluster};

/// Lower seeds have no planned stops, which preserves the histories that catch mutants.
const FIRST_SEED: u64 = 20_000;
const MEAN_STOP_INTERVAL_US: u64 = 1_200_000;
const HANDOVER_TIMEOUT_US: u64 = 2_000_000;
const POLL_INTERVAL_US: u64 = 5_000;
const MAX_DRAIN_US: u64 = 300_000;
/// Typical duration of a handover. Kills, early timeouts and a second node's stop occur within this time.
const RACE_WINDOW_US: u64 = 50_000;

/// Returns whether a seed has planned stops. Half of these seeds also change the topology.
pub fn has_planned_stops(seed: u64) -> bool {
    seed >= FIRST_SEED && seed % 4 < 2
}

impl SimCluster {
    /// Stops a random node, and sometimes a second one in the same region.
    pub(super) fn stop_random_nodes(&mut self) {
        if self.faults_stopped {
            return;
        }
        let delay_us = 1 + self.random_up_to(2 * MEAN_STOP_INTERVAL_US);
        self.schedule_after(delay_us, Event::StopNodes);
        let mut processes: Vec<ProcessId> =
            self.nodes.keys().filter_map(|id| self.running_process(*id)).collect();
        let Some(first) = self.pick_random(&processes) else { return };
        self.schedule_after(0, Event::BeginStop(first));
        processes.retain(|pid| *pid != first && Self::region_of(pid.node) == Self::region_of(first.node));
        if self.percent_chance(25)
            && let Some(second) = self.pick_random(&processes)
        {
            self.coverage.record_hit("planned stop: two nodes at once");
            let delay_us = self.random_up_to(RACE_WINDOW_US);
            self.schedule_after(delay_us, Event::BeginStop(second));
        }
    }

    pub(super) fn begin_stop(&mut self, pid: ProcessId) {
        let Some(process) = self.process(pid).filter(|process| !process.is_stopping) else { return };
        process.is_stopping = true;
        self.fault_count += 1;
        self.trace.write_line(self.now_us, format_args!("{} begins a planned stop", pid.node));
        self.send_heartbeat(pid);
        if !self.awaits_successor(pid.node) {
            return self.drain_and_exit(pid, "planned stop: handover is skipped");
        }
        let race_delay_us = self.random_up_to(RACE_WINDOW_US);
        let timeout_us = if self.percent_chance(10) { race_delay_us } else { HANDOVER_TIMEOUT_US };
        if self.percent_chance(15) {
            self.schedule_after(race_delay_us, Event::Exit(pid));
        }
        self.poll_handover(pid, self.now_us + timeout_us);
    }

    pub(super) fn poll_handover(&mut self, pid: ProcessId, deadline_us: u64) {
        if self.process(pid).is_none() {
            self.coverage.record_hit("planned stop: crash during the handover");
        } else if self.led_shards(pid.node).next().is_none() {
            self.drain_and_exit(pid, "planned stop: handover completes");
        } else if !self.awaits_successor(pid.node) {
            self.drain_and_exit(pid, "planned stop: no majority can take over");
        } else if self.now_us >= deadline_us {
            self.drain_and_exit(pid, "planned stop: handover times out");
        } else {
            self.schedule_after(POLL_INTERVAL_US, Event::PollHandover { pid, deadline_us });
        }
    }

    fn drain_and_exit(&mut self, pid: ProcessId, outcome: &'static str) {
        self.coverage.record_hit(outcome);
        self.trace.write_line(self.now_us, format_args!("{} {outcome}", pid.node));
        self.transfer_placement_leadership(pid.node);
        let delay_us = self.random_up_to(MAX_DRAIN_US);
        self.schedule_after(delay_us, Event::Exit(pid));
    }

    pub(super) fn exit(&mut self, pid: ProcessId) {
        if self.process(pid).is_some() {
            self.crash(pid.node, false);
        }
    }

    /// Transfers the placement group's leadership, if node `id` has it and a majority of the voters keeps running.
    fn transfer_placement_leadership(&mut self, id: NodeId) {
        let group = self.placement_group_of(id);
        let voters = &self.placement_groups[group].voters;
        let accepts = |voter: &NodeId| self.keeps_running(id, *voter) && self.reaches_majority(group, *voter);
        let candidates: Vec<NodeId> = voters.iter().copied().filter(accepts).collect();
        if self.placement_groups[group].leader.is_some_and(|(leader, _)| leader == id)
            && candidates.len() >= majority_size(voters)
            && let Some(target) = self.pick_random(&candidates)
        {
            self.coverage.record_hit("planned stop: placement leadership is transferred");
            self.depose_placement_leader(group);
            self.start_leadership(group, target);
        }
    }

    /// Returns the shards whose last elected leader is node `id`, according to that node's copy of the placement.
    fn led_shards(&self, id: NodeId) -> impl Iterator<Item = &ShardRow> {
        let rows = self.nodes[&id].placement.shards().map(|(_, row)| row);
        rows.filter(move |row| row.last_elected.is_some_and(|elected| elected.node == id))
    }

    /// Returns whether node `id` leads a shard of which a majority of the replicas could lead instead.
    fn awaits_successor(&self, id: NodeId) -> bool {
        let placement = &self.nodes[&id].placement;
        let can_lead = |node: &&NodeId| self.keeps_running(id, **node) && placement.is_active(**node);
        self.led_shards(id)
            .any(|row| row.members.iter().filter(can_lead).count() >= majority_size(&row.members))
    }

    /// Returns whether `peer` is running, is not stopping, and is connected to node `id`.
    fn keeps_running(&self, id: NodeId, peer: NodeId) -> bool {
        let process = self.nodes.get(&peer).and_then(|node| node.process.as_ref());
        process.is_some_and(|process| !process.is_stopping) && self.network.is_connected(id, peer)
    }
}
