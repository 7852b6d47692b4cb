//! Simulates a region's placement group. Raft is modelled as a command log that nodes apply with a delay. The leader
//! runs a driver, and deposed leaders keep running theirs for a while.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use meridian_driver::{DriverConfig, DriverInput, Effect, Heartbeat, LeaderReport, PlacementDriver};
use meridian_metadata::members::{
    DesiredMember, LeaderMembershipView, MemberState, MembershipStep, VoterPolicy, next_membership_step,
};
use meridian_metadata::placement::{
    BootstrapPlacement, Command, JoinRequest, Placement, PlacementChange, ShardRow, reply_from_bytes,
};
use meridian_types::{NodeId, Origin, RegionId, Seq, ShardId};

use super::{Packet, ProcessId, SimCluster, SimEvent, labels};
use crate::catalog_rows::first_node_ids;
use crate::check::Invariant;
use crate::node::{CLUSTER_UUID, Node, disk_uuid};

/// Maximum number of Raft voters in a placement group.
const MAX_VOTERS: usize = 5;

/// For each shard of a past incarnation, the nodes that hold it and their last seq.
pub type PastIncarnationReplicas = BTreeMap<ShardId, BTreeMap<NodeId, Seq>>;

/// The placement group of one incarnation of a region.
pub struct PlacementGroup {
    pub region: usize,
    /// The region incarnation that this placement group serves. Messages from other incarnations are ignored.
    pub origin: Origin,
    /// Nodes that vote in the placement group's Raft.
    pub voters: Vec<NodeId>,
    /// Nodes that held shards of past incarnations when the region was restored.
    pub past_incarnation_replicas: PastIncarnationReplicas,
    /// Committed placement commands, in Raft log order.
    pub log: Vec<Bytes>,
    /// State after applying all of `log`.
    pub state: Placement,
    /// Number of commands that at least one node has applied.
    applied_command_count: usize,
    /// The current Raft leader and the key of its entry in `leaderships`.
    pub leader_and_leadership_id: Option<(NodeId, u64)>,
    leaderless_until_us: u64,
    leaderships: BTreeMap<u64, PlacementLeadership>,
}

/// One node's period as Raft leader, with the placement driver that it runs.
struct PlacementLeadership {
    node: NodeId,
    driver: PlacementDriver,
    is_deposed: bool,
}

impl SimCluster {
    /// Creates a region's initial nodes and placement group.
    pub(super) fn bootstrap_region(&mut self, region: usize) {
        let node_count = self.randomised_config.nodes_per_region[region];
        let nodes: Vec<NodeId> = first_node_ids(region, node_count).collect();
        let origin = Origin::first(RegionId(region as u16 + 1));
        let placement_group =
            self.bootstrap_placement_group(region, origin, nodes.clone(), PastIncarnationReplicas::new());
        for id in nodes {
            let node = Node::new(id, region, self.seed, (self.catalog.state.clone(), self.catalog.log.len()));
            self.nodes.insert(id, Node { placement_group, origin, ..node });
        }
        self.placement_group_index_by_region.push(placement_group);
    }

    /// Bootstraps the placement group of an incarnation and returns its index.
    pub(super) fn bootstrap_placement_group(
        &mut self,
        region: usize,
        origin: Origin,
        nodes: Vec<NodeId>,
        past_incarnation_replicas: PastIncarnationReplicas,
    ) -> usize {
        let bootstrap = BootstrapPlacement {
            cluster: CLUSTER_UUID,
            region: origin.region,
            replication_factor: self.randomised_config.replication_factors[region] as u8,
            nodes: nodes.iter().map(|id| join_request(*id)).collect(),
        };
        let log = vec![Command { changes: vec![PlacementChange::Bootstrap(bootstrap)] }.to_bytes()];
        let mut state = Placement::default();
        let _ = meridian_metadata::StateMachine::apply(&mut state, &log[0]);
        let voters = nodes.into_iter().take(MAX_VOTERS).collect();
        self.placement_groups.push(PlacementGroup {
            region,
            origin,
            voters,
            past_incarnation_replicas,
            log,
            state,
            applied_command_count: 0,
            leader_and_leadership_id: None,
            leaderless_until_us: 0,
            leaderships: BTreeMap::new(),
        });
        self.placement_groups.len() - 1
    }

    /// Returns the index of a node's placement group.
    pub(super) fn placement_group_of(&self, id: NodeId) -> usize {
        self.nodes.get(&id).map_or(0, |node| node.placement_group)
    }

    /// Returns whether a node is running and connected to a majority of the group's voters.
    pub(super) fn reaches_majority(&self, group: usize, id: NodeId) -> bool {
        let voters = &self.placement_groups[group].voters;
        let is_running = |other: &NodeId| {
            self.nodes.get(other).is_some_and(|node| {
                node.is_up() && node.placement_group == group && node.frozen_until_us <= self.now_us
            })
        };
        let reachable_voters =
            voters.iter().filter(|voter| is_running(voter) && self.network.is_connected(id, **voter)).count();
        is_running(&id) && 2 * reachable_voters > voters.len()
    }

    pub(super) fn tick_placement_group(&mut self, group: usize) {
        let is_superseded =
            self.placement_group_index_by_region[self.placement_groups[group].region] != group;
        if is_superseded && self.nodes.values().all(|node| node.placement_group != group) {
            return;
        }
        self.schedule_after(50_000, SimEvent::PlacementGroupTick(group));
        match self.placement_groups[group].leader_and_leadership_id {
            Some((id, _)) if self.reaches_majority(group, id) => self.reconcile_voters(group, id),
            Some(_) => {
                self.depose_placement_leader(group);
            }
            None if self.placement_groups[group].leaderless_until_us > self.now_us => {}
            None => {
                let voters = self.placement_groups[group].voters.clone();
                let candidates: Vec<NodeId> =
                    voters.into_iter().filter(|id| self.reaches_majority(group, *id)).collect();
                let Some(node) = self.pick_random(&candidates) else { return };
                self.start_leadership(group, node);
            }
        }
    }

    /// Makes `node` the group's Raft leader, and starts its placement driver.
    pub(super) fn start_leadership(&mut self, group: usize, node: NodeId) {
        let leadership_id = self.next_id();
        let mut driver = PlacementDriver::new(self.driver_config(group), self.monotonic_time());
        let process = self.nodes.get(&node).and_then(|node| node.process.as_ref());
        for (heartbeat, received_at) in
            process.iter().flat_map(|process| process.received_heartbeats.values())
        {
            driver.record_heartbeat_before_start(heartbeat.clone(), *received_at);
        }
        self.placement_groups[group].leader_and_leadership_id = Some((node, leadership_id));
        self.placement_groups[group]
            .leaderships
            .insert(leadership_id, PlacementLeadership { node, driver, is_deposed: false });
        self.coverage.record_hit("placement: group leader");
        self.trace.write_line(
            self.now_us,
            format_args!("{node} leads placement of {}", self.placement_groups[group].origin),
        );
        let shards = self.hosted_shards(node);
        self.step_driver(group, leadership_id, DriverInput::DesiredShards(shards));
        self.schedule_after(0, SimEvent::PlacementLeaderTick(group, leadership_id));
    }

    /// Adjusts the voters to match the region's nodes, as the group's leader does in production.
    fn reconcile_voters(&mut self, group: usize, leader: NodeId) {
        let placement_group = &self.placement_groups[group];
        let region = placement_group.origin.region;
        let desired_members: BTreeMap<NodeId, DesiredMember> = placement_group
            .state
            .nodes()
            .map(|(id, row)| (id, DesiredMember { region, peer_address: row.peer_address.clone() }))
            .collect();
        let member_state = |id: NodeId| match self.nodes.get(&id) {
            Some(node)
                if node.is_up()
                    && node.placement_group == group
                    && node.frozen_until_us <= self.now_us
                    && self.network.is_connected(leader, id) =>
            {
                if node.applied_placement_commands > 0 {
                    MemberState::CaughtUp
                } else {
                    MemberState::Lagging
                }
            }
            _ => MemberState::Unreachable,
        };
        let voters: BTreeSet<NodeId> = placement_group.voters.iter().copied().collect();
        let members = desired_members.keys().chain(&voters).map(|id| (*id, member_state(*id))).collect();
        let leader_view = LeaderMembershipView { voters, members, is_joint_consensus: false };
        let Some(MembershipStep::SetVoters(voters)) =
            next_membership_step(VoterPolicy::Placement, &desired_members, &leader_view)
        else {
            return;
        };
        self.coverage.record_hit("placement: others vote");
        self.trace.write_line(
            self.now_us,
            format_args!("{voters:?} vote in {}", self.placement_groups[group].origin),
        );
        let leader_is_voter = voters.contains(&leader);
        self.placement_groups[group].voters = voters.into_iter().collect();
        if !leader_is_voter {
            self.depose_placement_leader(group);
        }
    }

    fn driver_config(&self, group: usize) -> DriverConfig {
        let PlacementGroup { origin, past_incarnation_replicas, .. } = &self.placement_groups[group];
        DriverConfig {
            local_origin: Some(*origin),
            past_shard_seqs_by_node: past_incarnation_replicas.clone(),
            ..super::balancing::with_short_delays(self.randomised_config.driver_config.clone())
        }
    }

    /// Deposes the leader, whose driver keeps running for a while. Returns false if there is no leader.
    pub(super) fn depose_placement_leader(&mut self, group: usize) -> bool {
        let leaderless_until_us = self.now_us + 100_000 + self.random_up_to(500_000);
        let old_leader_linger_us = self.random_up_to(1_500_000);
        let placement_group = &mut self.placement_groups[group];
        placement_group.leaderless_until_us = leaderless_until_us;
        let Some((_, leadership)) = placement_group.leader_and_leadership_id.take() else { return false };
        if let Some(leadership) = placement_group.leaderships.get_mut(&leadership) {
            leadership.is_deposed = true;
        }
        self.coverage.record_hit("placement: deposed");
        self.schedule_after(old_leader_linger_us, SimEvent::EndPlacementLeadership(group, leadership));
        true
    }

    pub(super) fn end_leadership(&mut self, group: usize, leadership: u64) {
        self.placement_groups[group].leaderships.remove(&leadership);
    }

    pub(super) fn end_leaderships_of(&mut self, id: NodeId) {
        let group = self.placement_group_of(id);
        if self.placement_groups[group].leader_and_leadership_id.is_some_and(|(leader, _)| leader == id) {
            self.depose_placement_leader(group);
        }
        self.placement_groups[group].leaderships.retain(|_, leadership| leadership.node != id);
    }

    pub(super) fn leadership_tick(&mut self, group: usize, leadership: u64) {
        let Some(node) =
            self.placement_groups[group].leaderships.get(&leadership).map(|leadership| leadership.node)
        else {
            return;
        };
        self.schedule_after(20_000, SimEvent::PlacementLeaderTick(group, leadership));
        if self.nodes.get(&node).is_some_and(|node| node.frozen_until_us <= self.now_us) {
            self.step_driver(group, leadership, DriverInput::Tick);
        }
    }

    /// Passes an input to every placement driver on a node, including deposed ones.
    pub(super) fn step_drivers_on(&mut self, id: NodeId, input: &DriverInput) {
        let group = self.placement_group_of(id);
        let leaderships: Vec<u64> = self.placement_groups[group]
            .leaderships
            .iter()
            .filter(|(_, leadership)| leadership.node == id)
            .map(|(leadership, _)| *leadership)
            .collect();
        for leadership in leaderships {
            self.step_driver(group, leadership, input.clone());
        }
    }

    pub(super) fn step_driver(&mut self, group: usize, leadership_id: u64, input: DriverInput) {
        let now = self.monotonic_time();
        let Some(leadership) = self.placement_groups[group].leaderships.get_mut(&leadership_id) else {
            return;
        };
        let Some(node) = self.nodes.get(&leadership.node).filter(|node| node.is_up()) else { return };
        let mut effects = Vec::new();
        let (coverage_label, is_deposed) = (labels::driver_input_label(&input), leadership.is_deposed);
        self.coverage.record_hit(if is_deposed {
            labels::DEPOSED_DRIVER_INPUT_LABEL
        } else {
            coverage_label
        });
        leadership.driver.step(&node.placement, input, now, &mut effects);
        let (local_node, deposed) = (leadership.node, leadership.is_deposed);
        for effect in effects {
            match effect {
                Effect::Propose(changes) => {
                    for change in &changes {
                        self.coverage.record_hit(labels::placement_change_label(change));
                    }
                    self.coverage.record_hit("driver: Propose");
                    self.trace.write_line(self.now_us, format_args!("{local_node} proposes {changes:?}"));
                    self.propose(group, Some((leadership_id, local_node, deposed)), changes);
                }
                Effect::Fence { node, epochs } => {
                    self.coverage.record_hit("driver: Fence");
                    self.send_packet(local_node, node, Packet::FenceRequests(epochs));
                }
                Effect::AnnounceElections { node, elections } => {
                    self.coverage.record_hit("driver: Tell");
                    self.send_packet(local_node, node, Packet::ElectionResults(elections));
                }
            }
        }
    }

    /// Commits a proposal after a delay, or loses it. The proposer may not learn the outcome.
    pub(super) fn propose(
        &mut self,
        placement_group: usize,
        proposer: Option<(u64, NodeId, bool)>,
        changes: Vec<PlacementChange>,
    ) {
        let command = Command { changes }.to_bytes();
        let has_quorum = match proposer {
            Some((_, node, deposed)) => !deposed && self.reaches_majority(placement_group, node),
            None => true,
        };
        let (commit_percent, max_delay) = if has_quorum {
            (97, 2 * self.randomised_config.max_lan_delay_us + 2 * self.randomised_config.max_fsync_delay_us)
        } else {
            (40, 1_500_000)
        };
        let proposal_delay_us = 500 + self.random_up_to(max_delay);
        if self.percent_chance(commit_percent) {
            if !has_quorum {
                self.coverage.record_hit("placement: ordered after its proposer was deposed");
            }
            self.schedule_after(proposal_delay_us, SimEvent::ProposalCommitted { placement_group, command });
        } else {
            self.coverage.record_hit("placement: proposal lost");
            if let Some((leadership_id, ..)) = proposer {
                self.schedule_after(
                    proposal_delay_us,
                    SimEvent::ProposalLost { placement_group, leadership_id },
                );
            }
        }
    }

    pub(super) fn commit_proposal(&mut self, group: usize, command: Bytes) {
        let _ = meridian_metadata::StateMachine::apply(&mut self.placement_groups[group].state, &command);
        self.placement_groups[group].log.push(command);
        let leader = self.placement_groups[group].leader_and_leadership_id.map(|(node, _)| node);
        let node_ids: Vec<NodeId> =
            self.nodes.values().filter(|node| node.placement_group == group).map(|node| node.id).collect();
        for id in node_ids {
            let delay_us = if Some(id) == leader {
                self.random_up_to(2_000)
            } else {
                self.random_up_to(self.randomised_config.max_placement_lag_us)
            };
            self.schedule_after(delay_us, SimEvent::ApplyPlacement(id));
        }
    }

    pub(super) fn apply_placement(&mut self, id: NodeId) {
        let group = self.placement_group_of(id);
        let leader = self.placement_groups[group].leader_and_leadership_id.map(|(node, _)| node);
        let is_reachable = leader.is_some_and(|leader| self.network.can_deliver(leader, id));
        let log = &self.placement_groups[group].log;
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_up()) else { return };
        if node.applied_placement_commands >= log.len() {
            return;
        }
        if !is_reachable && node.applied_placement_commands > 0 {
            return self.schedule_after(100_000, SimEvent::ApplyPlacement(id));
        }
        let old_placement = node.placement.clone();
        let (from, end) = (node.applied_placement_commands, log.len());
        let mut replies = Vec::new();
        for command in &log[from..] {
            let reply = meridian_metadata::StateMachine::apply(&mut node.placement, command);
            match reply.and_then(|reply| reply_from_bytes(&reply)) {
                Ok(reply) => replies.push(reply),
                Err(error) => {
                    return self
                        .record_result(Invariant::NoAssertionFails, Err(format!("placement: {error}")));
                }
            }
        }
        node.applied_placement_commands = end;
        // Count each rejection once, on the first node that applies the command.
        for (index, reply) in (from..).zip(replies) {
            if index >= self.placement_groups[group].applied_command_count {
                self.placement_groups[group].applied_command_count = index + 1;
                for rejection in reply.into_iter().filter_map(Result::err) {
                    self.coverage.record_hit(format!("placement: refused, {:?}", rejection.code));
                }
            }
        }
        let Some(node) = self.nodes.get(&id) else { return };
        let changed_rows: Vec<(ShardId, ShardRow)> = node
            .placement
            .shards()
            .filter(|(shard, row)| old_placement.shard(*shard) != Some(row))
            .map(|(shard, row)| (shard, row.clone()))
            .collect();
        for (shard, row) in changed_rows {
            self.apply_shard_row(id, shard, &row);
        }
        self.step_drivers_on(id, &DriverInput::PlacementChanged);
    }

    fn apply_shard_row(&mut self, id: NodeId, shard: ShardId, row: &ShardRow) {
        if let Some(elected) = row.leader() {
            self.on_elected(id, shard, elected, row.replica_set_version, &row.members, row.learner);
        }
        if !row.involves_node(id) {
            self.step_replica(
                id,
                shard,
                meridian_shard::ReplicaInput::RemovedFromReplicaSet { epoch: row.latest_epoch },
            );
        }
    }

    /// Passes a node's current placement to its newly started process.
    pub(super) fn load_placement(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get(&id) else { return };
        let rows: Vec<(ShardId, ShardRow)> =
            node.placement.shards().map(|(shard, row)| (shard, row.clone())).collect();
        for (shard, row) in rows {
            self.apply_shard_row(id, shard, &row);
        }
    }

    pub(super) fn heartbeat_tick(&mut self, pid: ProcessId) {
        if self.process(pid).is_some() {
            self.send_heartbeat(pid);
            self.schedule_after(80_000, SimEvent::Heartbeat(pid));
        }
    }

    pub(super) fn send_heartbeat(&mut self, pid: ProcessId) {
        let Some(node) = self.nodes.get(&pid.node) else { return };
        let placement = node.placement.clone();
        let Some(process) = self.process(pid) else { return };
        let mut led_shards = Vec::new();
        for (shard, host) in &process.shard_hosts {
            let Some(epoch) = host.replica.leader_epoch() else { continue };
            let learner = placement.shard(*shard).and_then(|row| row.learner);
            let is_caught_up = |node: NodeId| {
                host.replica
                    .flushed_seq_of(node)
                    .is_some_and(|seq| Seq(seq.0 + 4) >= host.replica.log_end().seq)
            };
            let (has_committed_in_epoch, durable_seq) =
                (host.replica.has_majority_caught_up(), host.replica.durable_seq());
            let caught_up_learner = learner.filter(|node| is_caught_up(*node));
            led_shards.push(LeaderReport {
                shard: *shard,
                epoch,
                has_committed_in_epoch,
                durable_seq,
                caught_up_learner,
            });
        }
        let is_disk_full = process.volume.is_disk_full();
        let logs = process.shard_hosts.iter().map(|(shard, host)| (*shard, host.replica.log_end().seq));
        let unplaced_shard_end_seqs =
            logs.filter(|(shard, end)| *end > Seq::ZERO && placement.shard(*shard).is_none()).collect();
        let heartbeat = Heartbeat {
            node: pid.node,
            boot_number: process.boot_number,
            is_disk_full,
            is_stopping: process.is_stopping,
            led_shards,
            unplaced_shard_end_seqs,
        };
        // Send the heartbeat to every node that this process knows, including nodes that have moved to a newer
        // incarnation.
        let group = self.placement_group_of(pid.node);
        let is_recipient = |node: &&Node| node.placement_group == group || placement.node(node.id).is_some();
        let recipients: Vec<NodeId> = self.nodes.values().filter(is_recipient).map(|node| node.id).collect();
        for recipient in recipients {
            self.send_packet(pid.node, recipient, Packet::Heartbeat(heartbeat.clone()));
        }
    }
}

/// Builds a node's join request.
pub(super) fn join_request(id: NodeId) -> JoinRequest {
    JoinRequest {
        node: id,
        disk: disk_uuid(id),
        peer_address: format!("n{id}:1"),
        client_address: format!("n{id}:2"),
    }
}
