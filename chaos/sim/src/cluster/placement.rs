//! Simulates a region's placement group. Raft is modelled as a command log that nodes apply with a delay. The leader
//! runs a driver, and deposed leaders keep running theirs for a while.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use meridian_metadata::driver::{Config, Driver, Effect, Heartbeat, Input, LeaderReport};
use meridian_metadata::members::{
    DesiredMember, LeaderView, MemberState, MembershipStep, VoterPolicy, next_step,
};
use meridian_metadata::placement::{
    Bootstrap, ChangeMembers, Command, Join, Placement, ShardRow, reply_from_bytes,
};
use meridian_types::{NodeId, Origin, RegionId, Seq, ShardId};

use super::{Event, Packet, ProcessId, SimCluster, labels};
use crate::check::Invariant;
use crate::node::{CLUSTER_UUID, Node, disk_uuid};

/// Maximum number of Raft voters in a placement group.
const MAX_VOTERS: usize = 5;

/// For each shard of a past incarnation, the nodes that hold it and their last seq.
pub type Holders = BTreeMap<ShardId, BTreeMap<NodeId, Seq>>;

/// The placement group of one incarnation of a region.
pub struct PlacementGroup {
    pub region: usize,
    /// The region incarnation that this placement group serves. Messages from other incarnations are ignored.
    pub origin: Origin,
    /// Nodes that vote in the placement group's Raft.
    pub voters: Vec<NodeId>,
    /// Nodes that held shards of past incarnations when the region was restored.
    pub holders: Holders,
    /// Committed placement commands, in Raft log order.
    pub log: Vec<Bytes>,
    /// State after applying all of `log`.
    pub state: Placement,
    /// Number of commands that at least one node has applied.
    max_applied: usize,
    /// The current Raft leader and the key of its entry in `leaderships`.
    pub leader: Option<(NodeId, u64)>,
    vacant_until: u64,
    leaderships: BTreeMap<u64, Leadership>,
}

/// One node's period as Raft leader, with the placement driver that it runs.
struct Leadership {
    node: NodeId,
    driver: Driver,
    deposed: bool,
}

impl SimCluster {
    /// Creates a region's initial nodes and placement group.
    pub(super) fn bootstrap_region(&mut self, region: usize) {
        let count = self.swarm.nodes[region];
        let nodes: Vec<NodeId> = (1..=count).map(|n| NodeId((region as u32 + 1) * 100 + n)).collect();
        let origin = Origin::first(RegionId(region as u16 + 1));
        let group = self.new_group(region, origin, nodes.clone(), Holders::new());
        for id in nodes {
            let node = Node::new(id, region, self.seed, (self.catalog.state.clone(), self.catalog.log.len()));
            self.nodes.insert(id, Node { group, origin, ..node });
        }
        self.current_groups.push(group);
    }

    /// Bootstraps the placement group of an incarnation and returns its index.
    pub(super) fn new_group(
        &mut self,
        region: usize,
        origin: Origin,
        nodes: Vec<NodeId>,
        holders: Holders,
    ) -> usize {
        let bootstrap = Bootstrap {
            cluster: CLUSTER_UUID,
            region: origin.region,
            replication: self.swarm.replication[region] as u8,
            nodes: nodes.iter().map(|id| join_request(*id)).collect(),
        };
        let log = vec![Command { changes: vec![ChangeMembers::Bootstrap(bootstrap)] }.to_bytes()];
        let mut state = Placement::default();
        let _ = meridian_metadata::StateMachine::apply(&mut state, &log[0]);
        let voters = nodes.into_iter().take(MAX_VOTERS).collect();
        self.groups.push(PlacementGroup {
            region,
            origin,
            voters,
            holders,
            log,
            state,
            max_applied: 0,
            leader: None,
            vacant_until: 0,
            leaderships: BTreeMap::new(),
        });
        self.groups.len() - 1
    }

    /// Returns the index of a node's placement group.
    pub(super) fn group_of(&self, id: NodeId) -> usize {
        self.nodes.get(&id).map_or(0, |node| node.group)
    }

    /// Returns whether a node is running and connected to a majority of the group's voters.
    pub(super) fn reaches_majority(&self, group: usize, id: NodeId) -> bool {
        let voters = &self.groups[group].voters;
        let is_running = |other: &NodeId| {
            self.nodes
                .get(other)
                .is_some_and(|node| node.is_up() && node.group == group && node.frozen_until <= self.now)
        };
        let reached =
            voters.iter().filter(|voter| is_running(voter) && self.network.is_connected(id, **voter)).count();
        is_running(&id) && 2 * reached > voters.len()
    }

    pub(super) fn group_tick(&mut self, group: usize) {
        let is_superseded = self.current_groups[self.groups[group].region] != group;
        if is_superseded && self.nodes.values().all(|node| node.group != group) {
            return;
        }
        self.schedule_after(50_000, Event::GroupTick(group));
        match self.groups[group].leader {
            Some((id, _)) if self.reaches_majority(group, id) => self.reconcile_voters(group, id),
            Some(_) => {
                self.depose(group);
            }
            None if self.groups[group].vacant_until > self.now => {}
            None => {
                let voters = self.groups[group].voters.clone();
                let candidates: Vec<NodeId> =
                    voters.into_iter().filter(|id| self.reaches_majority(group, *id)).collect();
                let Some(node) = self.pick(&candidates) else { return };
                let leadership = self.next_id();
                let mut driver = Driver::new(self.driver_config(group), self.monotonic_time());
                let process = self.nodes.get(&node).and_then(|node| node.process.as_ref());
                for (heartbeat, received_at) in process.iter().flat_map(|process| process.heartbeats.values())
                {
                    driver.seed_heartbeat(heartbeat.clone(), *received_at);
                }
                self.groups[group].leader = Some((node, leadership));
                self.groups[group]
                    .leaderships
                    .insert(leadership, Leadership { node, driver, deposed: false });
                self.coverage.hit("placement: group leader");
                self.trace
                    .line(self.now, format_args!("{node} leads placement of {}", self.groups[group].origin));
                let shards = self.hosted_shards(node);
                self.step_driver(group, leadership, Input::DesiredShards(shards));
                self.schedule_after(0, Event::LeadershipTick(group, leadership));
            }
        }
    }

    /// Adjusts the voters to match the region's nodes, as the group's leader does in production.
    fn reconcile_voters(&mut self, group: usize, leader: NodeId) {
        let entry = &self.groups[group];
        let region = entry.origin.region;
        let desired: BTreeMap<NodeId, DesiredMember> = entry
            .state
            .nodes()
            .map(|(id, row)| (id, DesiredMember { region, address: row.peer_address.clone() }))
            .collect();
        let reach = |id: NodeId| match self.nodes.get(&id) {
            Some(node)
                if node.is_up()
                    && node.group == group
                    && node.frozen_until <= self.now
                    && self.network.is_connected(leader, id) =>
            {
                if node.placement_applied > 0 {
                    MemberState::CaughtUp
                } else {
                    MemberState::Lagging
                }
            }
            _ => MemberState::Unreachable,
        };
        let voters: BTreeSet<NodeId> = entry.voters.iter().copied().collect();
        let members = desired.keys().chain(&voters).map(|id| (*id, reach(*id))).collect();
        let observed = LeaderView { voters, members, is_joint: false };
        let Some(MembershipStep::SetVoters(voters)) = next_step(VoterPolicy::Placement, &desired, &observed)
        else {
            return;
        };
        self.coverage.hit("placement: others vote");
        self.trace.line(self.now, format_args!("{voters:?} vote in {}", self.groups[group].origin));
        let leader_stays = voters.contains(&leader);
        self.groups[group].voters = voters.into_iter().collect();
        if !leader_stays {
            self.depose(group);
        }
    }

    fn driver_config(&self, group: usize) -> Config {
        let PlacementGroup { origin, holders, .. } = &self.groups[group];
        Config { home: Some(*origin), holders: holders.clone(), ..self.swarm.driver.clone() }
    }

    /// Deposes the leader, whose driver keeps running for a while. Returns false if there is no leader.
    pub(super) fn depose(&mut self, group: usize) -> bool {
        let vacant_until = self.now + 100_000 + self.random_up_to(500_000);
        let linger_time = self.random_up_to(1_500_000);
        let entry = &mut self.groups[group];
        entry.vacant_until = vacant_until;
        let Some((_, leadership)) = entry.leader.take() else { return false };
        if let Some(leadership) = entry.leaderships.get_mut(&leadership) {
            leadership.deposed = true;
        }
        self.coverage.hit("placement: deposed");
        self.schedule_after(linger_time, Event::EndLeadership(group, leadership));
        true
    }

    pub(super) fn end_leadership(&mut self, group: usize, leadership: u64) {
        self.groups[group].leaderships.remove(&leadership);
    }

    pub(super) fn end_leaderships_of(&mut self, id: NodeId) {
        let group = self.group_of(id);
        if self.groups[group].leader.is_some_and(|(leader, _)| leader == id) {
            self.depose(group);
        }
        self.groups[group].leaderships.retain(|_, leadership| leadership.node != id);
    }

    pub(super) fn leadership_tick(&mut self, group: usize, leadership: u64) {
        let Some(node) = self.groups[group].leaderships.get(&leadership).map(|leadership| leadership.node)
        else {
            return;
        };
        self.schedule_after(20_000, Event::LeadershipTick(group, leadership));
        if self.nodes.get(&node).is_some_and(|node| node.frozen_until <= self.now) {
            self.step_driver(group, leadership, Input::Tick);
        }
    }

    /// Passes an input to every placement driver on a node, including deposed ones.
    pub(super) fn step_drivers_on(&mut self, id: NodeId, input: &Input) {
        let group = self.group_of(id);
        let leaderships: Vec<u64> = self.groups[group]
            .leaderships
            .iter()
            .filter(|(_, leadership)| leadership.node == id)
            .map(|(leadership, _)| *leadership)
            .collect();
        for leadership in leaderships {
            self.step_driver(group, leadership, input.clone());
        }
    }

    pub(super) fn step_driver(&mut self, group: usize, number: u64, input: Input) {
        let now = self.monotonic_time();
        let Some(leadership) = self.groups[group].leaderships.get_mut(&number) else { return };
        let Some(node) = self.nodes.get(&leadership.node).filter(|node| node.is_up()) else { return };
        let mut effects = Vec::new();
        let (name, is_deposed) = (labels::driver_input(&input), leadership.deposed);
        self.coverage.hit(if is_deposed { labels::DEPOSED } else { name });
        leadership.driver.step(&node.placement, input, now, &mut effects);
        let (local_node, deposed) = (leadership.node, leadership.deposed);
        for effect in effects {
            match effect {
                Effect::Propose(changes) => {
                    for change in &changes {
                        self.coverage.hit(labels::change(change));
                    }
                    self.coverage.hit("driver: Propose");
                    self.trace.line(self.now, format_args!("{local_node} proposes {changes:?}"));
                    self.propose(group, Some((number, local_node, deposed)), changes);
                }
                Effect::Fence { node, epochs } => {
                    self.coverage.hit("driver: Fence");
                    self.send(local_node, node, Packet::Fence(epochs));
                }
                Effect::Announce { node, elections } => {
                    self.coverage.hit("driver: Tell");
                    self.send(local_node, node, Packet::Elections(elections));
                }
            }
        }
    }

    /// Commits a proposal after a delay, or loses it. The proposer may not learn the outcome.
    pub(super) fn propose(
        &mut self,
        group: usize,
        proposer: Option<(u64, NodeId, bool)>,
        changes: Vec<ChangeMembers>,
    ) {
        let command = Command { changes }.to_bytes();
        let has_quorum = match proposer {
            Some((_, node, deposed)) => !deposed && self.reaches_majority(group, node),
            None => true,
        };
        let (percent, max_delay) = if has_quorum {
            (97, 2 * self.swarm.max_lan_delay + 2 * self.swarm.max_sync_delay)
        } else {
            (40, 1_500_000)
        };
        let delay = 500 + self.random_up_to(max_delay);
        if self.chance(percent) {
            if !has_quorum {
                self.coverage.hit("placement: ordered after its proposer was deposed");
            }
            self.schedule_after(delay, Event::ProposalCommitted { group, command });
        } else {
            self.coverage.hit("placement: proposal lost");
            if let Some((leadership, ..)) = proposer {
                self.schedule_after(delay, Event::ProposalLost { group, leadership });
            }
        }
    }

    pub(super) fn commit_proposal(&mut self, group: usize, command: Bytes) {
        let _ = meridian_metadata::StateMachine::apply(&mut self.groups[group].state, &command);
        self.groups[group].log.push(command);
        let leader = self.groups[group].leader.map(|(node, _)| node);
        let ids: Vec<NodeId> =
            self.nodes.values().filter(|node| node.group == group).map(|node| node.id).collect();
        for id in ids {
            let delay = if Some(id) == leader {
                self.random_up_to(2_000)
            } else {
                self.random_up_to(self.swarm.apply_lag)
            };
            self.schedule_after(delay, Event::ApplyPlacement(id));
        }
    }

    pub(super) fn apply_placement(&mut self, id: NodeId) {
        let group = self.group_of(id);
        let leader = self.groups[group].leader.map(|(node, _)| node);
        let is_reachable = leader.is_some_and(|leader| self.network.is_open(leader, id));
        let log = &self.groups[group].log;
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_up()) else { return };
        if node.placement_applied >= log.len() {
            return;
        }
        if !is_reachable && node.placement_applied > 0 {
            return self.schedule_after(100_000, Event::ApplyPlacement(id));
        }
        let before = node.placement.clone();
        let (from, end) = (node.placement_applied, log.len());
        let mut replies = Vec::new();
        for command in &log[from..] {
            let reply = meridian_metadata::StateMachine::apply(&mut node.placement, command);
            match reply.and_then(|reply| reply_from_bytes(&reply)) {
                Ok(reply) => replies.push(reply),
                Err(error) => {
                    return self.record_result(Invariant::CoreAssertions, Err(format!("placement: {error}")));
                }
            }
        }
        node.placement_applied = end;
        // Count rejections only on the first node that applies the command.
        for (index, reply) in (from..).zip(replies) {
            if index >= self.groups[group].max_applied {
                self.groups[group].max_applied = index + 1;
                for rejection in reply.into_iter().filter_map(Result::err) {
                    self.coverage.hit(format!("placement: refused, {:?}", rejection.code));
                }
            }
        }
        let Some(node) = self.nodes.get(&id) else { return };
        let changed: Vec<(ShardId, ShardRow)> = node
            .placement
            .shards()
            .filter(|(shard, row)| before.shard(*shard) != Some(row))
            .map(|(shard, row)| (shard, row.clone()))
            .collect();
        for (shard, row) in changed {
            self.apply_shard_row(id, shard, &row);
        }
        self.step_drivers_on(id, &Input::StateChanged);
    }

    fn apply_shard_row(&mut self, id: NodeId, shard: ShardId, row: &ShardRow) {
        if let Some(elected) = row.leader() {
            self.on_elected(id, shard, elected, row.version, &row.members, row.learner);
        }
        if !row.involves(id) {
            self.step_replica(id, shard, meridian_shard::Input::Removed { epoch: row.latest_epoch });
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

    pub(super) fn send_heartbeat(&mut self, pid: ProcessId) {
        let Some(node) = self.nodes.get(&pid.node) else { return };
        let placement = node.placement.clone();
        let Some(process) = self.process(pid) else { return };
        let mut led_shards = Vec::new();
        for (shard, host) in &process.hosts {
            let Some(epoch) = host.replica.leader_epoch() else { continue };
            let learner = placement.shard(*shard).and_then(|row| row.learner);
            let is_caught_up = |node: NodeId| {
                host.replica.flushed_by(node).is_some_and(|seq| Seq(seq.0 + 4) >= host.replica.end().seq)
            };
            let (settled, durable) = (host.replica.is_settled(), host.replica.durable());
            let caught_up_learner = learner.filter(|node| is_caught_up(*node));
            led_shards.push(LeaderReport { shard: *shard, epoch, settled, durable, caught_up_learner });
        }
        let disk_full = process.volume.is_full();
        let heartbeat = Heartbeat { node: pid.node, boot: process.boot, disk_full, led_shards };
        // Send to every node that this process knows, including survivors that have moved to another incarnation.
        let group = self.group_of(pid.node);
        let is_known = |node: &&Node| node.group == group || placement.node(node.id).is_some();
        let to: Vec<NodeId> = self.nodes.values().filter(is_known).map(|node| node.id).collect();
        for to in to {
            self.send(pid.node, to, Packet::Heartbeat(heartbeat.clone()));
        }
        self.schedule_after(80_000, Event::Heartbeat(pid));
    }
}

/// Builds a node's join request.
pub(super) fn join_request(id: NodeId) -> Join {
    Join {
        node: id,
        disk: disk_uuid(id),
        peer_address: format!("n{id}:1"),
        client_address: format!("n{id}:2"),
    }
}
