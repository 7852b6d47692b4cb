//! Simulates a region's placement group. Raft is modelled as a command log that nodes apply with a delay. The leader
//! runs a driver, and deposed leaders keep running theirs for a while.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use meridian_metadata::driver::{Config, Driver, Effect, Heartbeat, Input, Led};
use meridian_metadata::members::{Reach, Rule, Seen, Step, Wanted, next};
use meridian_metadata::placement::{Change, Command, Found, Join, Placement, ShardRow, reply_from_bytes};
use meridian_types::{NodeId, Origin, RegionId, Seq, ShardId};

use super::{At, Event, Packet, World, names};
use crate::check::Law;
use crate::node::{CLUSTER, Node, disk_uuid};

/// Maximum number of voters in a group.
const VOTERS: usize = 5;

/// For each shard of a past incarnation, the nodes that hold it and their last seq.
pub type Holders = BTreeMap<ShardId, BTreeMap<NodeId, Seq>>;

/// The placement group of one incarnation of a region.
pub struct Group {
    pub region: usize,
    /// The group's incarnation. Messages from other incarnations are ignored.
    pub origin: Origin,
    /// Raft's voters.
    pub voters: Vec<NodeId>,
    /// Nodes that held shards of past incarnations when the region was restored.
    pub holders: Holders,
    /// Committed commands.
    pub log: Vec<Bytes>,
    /// State after applying all of `log`.
    pub state: Placement,
    /// Number of commands that at least one node has applied.
    judged: usize,
    /// The current leader and its leadership ID.
    pub leader: Option<(NodeId, u64)>,
    vacant_until: u64,
    leaderships: BTreeMap<u64, Leadership>,
}

/// A placement driver running on a node.
struct Leadership {
    node: NodeId,
    driver: Driver,
    deposed: bool,
}

impl World {
    /// Creates a region's initial nodes and placement group.
    pub(super) fn found(&mut self, region: usize) {
        let count = self.swarm.nodes[region];
        let nodes: Vec<NodeId> = (1..=count).map(|n| NodeId((region as u32 + 1) * 100 + n)).collect();
        let origin = Origin::first(RegionId(region as u16 + 1));
        let group = self.new_group(region, origin, nodes.clone(), Holders::new());
        for id in nodes {
            let node = Node::new(id, region, self.seed, (self.catalog.state.clone(), self.catalog.log.len()));
            self.nodes.insert(id, Node { group, home: origin, ..node });
        }
        self.current.push(group);
    }

    /// Bootstraps the placement group of an incarnation and returns its index.
    pub(super) fn new_group(
        &mut self,
        region: usize,
        origin: Origin,
        nodes: Vec<NodeId>,
        holders: Holders,
    ) -> usize {
        let found = Found {
            cluster: CLUSTER,
            region: origin.region,
            replication: self.swarm.replication[region] as u8,
            nodes: nodes.iter().map(|id| join(*id)).collect(),
        };
        let log = vec![Command { changes: vec![Change::Found(found)] }.to_bytes()];
        let mut state = Placement::default();
        let _ = meridian_metadata::Machine::apply(&mut state, &log[0]);
        let voters = nodes.into_iter().take(VOTERS).collect();
        self.groups.push(Group {
            region,
            origin,
            voters,
            holders,
            log,
            state,
            judged: 0,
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
        let up = |other: &NodeId| {
            self.nodes
                .get(other)
                .is_some_and(|node| node.is_up() && node.group == group && node.frozen_until <= self.now)
        };
        let reached =
            voters.iter().filter(|voter| up(voter) && self.network.is_connected(id, **voter)).count();
        up(&id) && 2 * reached > voters.len()
    }

    pub(super) fn group_tick(&mut self, group: usize) {
        let is_over = self.current[self.groups[group].region] != group;
        if is_over && self.nodes.values().all(|node| node.group != group) {
            return;
        }
        self.after(50_000, Event::GroupTick(group));
        match self.groups[group].leader {
            Some((id, _)) if self.reaches_majority(group, id) => self.keep_voters(group, id),
            Some(_) => {
                self.depose(group);
            }
            None if self.groups[group].vacant_until > self.now => {}
            None => {
                let voters = self.groups[group].voters.clone();
                let able: Vec<NodeId> =
                    voters.into_iter().filter(|id| self.reaches_majority(group, *id)).collect();
                let Some(node) = self.pick(&able) else { return };
                let leadership = self.number();
                let mut driver = Driver::new(self.driver_config(group), self.steady());
                let process = self.nodes.get(&node).and_then(|node| node.process.as_ref());
                for (heartbeat, at) in process.iter().flat_map(|process| process.heard.values()) {
                    driver.heard_before(heartbeat.clone(), *at);
                }
                self.groups[group].leader = Some((node, leadership));
                self.groups[group]
                    .leaderships
                    .insert(leadership, Leadership { node, driver, deposed: false });
                self.met.met("placement: group leader");
                self.trace
                    .line(self.now, format_args!("{node} leads placement of {}", self.groups[group].origin));
                let wanted = self.wanted(node);
                self.drive(group, leadership, Input::Wanted(wanted));
                self.after(0, Event::LeadershipTick(group, leadership));
            }
        }
    }

    /// Adjusts the voters to match the region's nodes, as the group's leader does in production.
    fn keep_voters(&mut self, group: usize, leader: NodeId) {
        let it = &self.groups[group];
        let region = it.origin.region;
        let wanted: BTreeMap<NodeId, Wanted> = it
            .state
            .nodes()
            .map(|(id, row)| (id, Wanted { region, address: row.peer_address.clone() }))
            .collect();
        let reach = |id: NodeId| match self.nodes.get(&id) {
            Some(node)
                if node.is_up()
                    && node.group == group
                    && node.frozen_until <= self.now
                    && self.network.is_connected(leader, id) =>
            {
                if node.applied > 0 {
                    Reach::There
                } else {
                    Reach::Behind
                }
            }
            _ => Reach::Silent,
        };
        let voters: BTreeSet<NodeId> = it.voters.iter().copied().collect();
        let members = wanted.keys().chain(&voters).map(|id| (*id, reach(*id))).collect();
        let seen = Seen { voters, members, is_joint: false };
        let Some(Step::Vote(voters)) = next(Rule::Placement, &wanted, &seen) else { return };
        self.met.met("placement: others vote");
        self.trace.line(self.now, format_args!("{voters:?} vote in {}", self.groups[group].origin));
        let leads_on = voters.contains(&leader);
        self.groups[group].voters = voters.into_iter().collect();
        if !leads_on {
            self.depose(group);
        }
    }

    fn driver_config(&self, group: usize) -> Config {
        let Group { origin, holders, .. } = &self.groups[group];
        Config { home: Some(*origin), holders: holders.clone(), ..self.swarm.driver.clone() }
    }

    /// Deposes the leader, whose driver keeps running for a while. Returns false if there is no leader.
    pub(super) fn depose(&mut self, group: usize) -> bool {
        let vacant = self.now + 100_000 + self.some(500_000);
        let lingers = self.some(1_500_000);
        let it = &mut self.groups[group];
        it.vacant_until = vacant;
        let Some((_, leadership)) = it.leader.take() else { return false };
        if let Some(leadership) = it.leaderships.get_mut(&leadership) {
            leadership.deposed = true;
        }
        self.met.met("placement: deposed");
        self.after(lingers, Event::LeadershipEnds(group, leadership));
        true
    }

    pub(super) fn leadership_ends(&mut self, group: usize, leadership: u64) {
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
        self.after(20_000, Event::LeadershipTick(group, leadership));
        if self.nodes.get(&node).is_some_and(|node| node.frozen_until <= self.now) {
            self.drive(group, leadership, Input::Tick);
        }
    }

    /// Passes an input to every driver on a node.
    pub(super) fn drive_all_at(&mut self, id: NodeId, input: &Input) {
        let group = self.group_of(id);
        let leaderships: Vec<u64> = self.groups[group]
            .leaderships
            .iter()
            .filter(|(_, leadership)| leadership.node == id)
            .map(|(leadership, _)| *leadership)
            .collect();
        for leadership in leaderships {
            self.drive(group, leadership, input.clone());
        }
    }

    pub(super) fn drive(&mut self, group: usize, number: u64, input: Input) {
        let now = self.steady();
        let Some(leadership) = self.groups[group].leaderships.get_mut(&number) else { return };
        let Some(node) = self.nodes.get(&leadership.node).filter(|node| node.is_up()) else { return };
        let mut effects = Vec::new();
        let (name, alone) = (names::driver_input(&input), leadership.deposed);
        self.met.met(if alone { names::DEPOSED } else { name });
        leadership.driver.step(&node.placement, input, now, &mut effects);
        let (me, deposed) = (leadership.node, leadership.deposed);
        for effect in effects {
            match effect {
                Effect::Propose(changes) => {
                    for change in &changes {
                        self.met.met(names::change(change));
                    }
                    self.met.met("driver: Propose");
                    self.trace.line(self.now, format_args!("{me} proposes {changes:?}"));
                    self.propose(group, Some((number, me, deposed)), changes);
                }
                Effect::Fence { node, epochs } => {
                    self.met.met("driver: Fence");
                    self.send(me, node, Packet::Fence(epochs));
                }
                Effect::Tell { node, elections } => {
                    self.met.met("driver: Tell");
                    self.send(me, node, Packet::Tell(elections));
                }
            }
        }
    }

    /// Commits a proposal after a delay, or loses it. The proposer may not learn the outcome.
    pub(super) fn propose(&mut self, group: usize, by: Option<(u64, NodeId, bool)>, changes: Vec<Change>) {
        let command = Command { changes }.to_bytes();
        let well = match by {
            Some((_, node, deposed)) => !deposed && self.reaches_majority(group, node),
            None => true,
        };
        let (percent, longest) =
            if well { (97, 2 * self.swarm.way + 2 * self.swarm.sync) } else { (40, 1_500_000) };
        let delay = 500 + self.some(longest);
        if self.chance(percent) {
            if !well {
                self.met.met("placement: ordered after its proposer was deposed");
            }
            self.after(delay, Event::Ordered { group, command });
        } else {
            self.met.met("placement: proposal lost");
            if let Some((leadership, ..)) = by {
                self.after(delay, Event::NotOrdered { group, leadership });
            }
        }
    }

    pub(super) fn ordered(&mut self, group: usize, command: Bytes) {
        let _ = meridian_metadata::Machine::apply(&mut self.groups[group].state, &command);
        self.groups[group].log.push(command);
        let leader = self.groups[group].leader.map(|(node, _)| node);
        let ids: Vec<NodeId> =
            self.nodes.values().filter(|node| node.group == group).map(|node| node.id).collect();
        for id in ids {
            let delay = if Some(id) == leader { self.some(2_000) } else { self.some(self.swarm.apply_lag) };
            self.after(delay, Event::ApplyPlacement(id));
        }
    }

    pub(super) fn apply_placement(&mut self, id: NodeId) {
        let group = self.group_of(id);
        let leader = self.groups[group].leader.map(|(node, _)| node);
        let hears = leader.is_some_and(|leader| self.network.is_open(leader, id));
        let log = &self.groups[group].log;
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_up()) else { return };
        if node.applied >= log.len() {
            return;
        }
        if !hears && node.applied > 0 {
            return self.after(100_000, Event::ApplyPlacement(id));
        }
        let before = node.placement.clone();
        let (from, end) = (node.applied, log.len());
        let mut replies = Vec::new();
        for command in &log[from..] {
            let reply = meridian_metadata::Machine::apply(&mut node.placement, command);
            match reply.and_then(|reply| reply_from_bytes(&reply)) {
                Ok(reply) => replies.push(reply),
                Err(error) => return self.judge(Law::OwnChecks, Err(format!("placement: {error}"))),
            }
        }
        node.applied = end;
        // Count rejections only on the first node that applies the command.
        for (at, reply) in (from..).zip(replies) {
            if at >= self.groups[group].judged {
                self.groups[group].judged = at + 1;
                for refusal in reply.into_iter().filter_map(Result::err) {
                    self.met.met(format!("placement: refused, {:?}", refusal.code));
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
            self.take_row(id, shard, &row);
        }
        self.drive_all_at(id, &Input::Changed);
    }

    fn take_row(&mut self, id: NodeId, shard: ShardId, row: &ShardRow) {
        if let Some(elected) = row.leader() {
            self.elected(id, shard, elected, row.version, &row.members, row.learner);
        }
        if !row.involves(id) {
            self.step(id, shard, meridian_shard::Input::Removed { epoch: row.begun });
        }
    }

    /// Passes a node's current placement to its newly started process.
    pub(super) fn tell_placement(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get(&id) else { return };
        let rows: Vec<(ShardId, ShardRow)> =
            node.placement.shards().map(|(shard, row)| (shard, row.clone())).collect();
        for (shard, row) in rows {
            self.take_row(id, shard, &row);
        }
    }

    pub(super) fn heartbeat(&mut self, at: At) {
        let Some(node) = self.nodes.get(&at.node) else { return };
        let placement = node.placement.clone();
        let Some(process) = self.process(at) else { return };
        let mut leads = Vec::new();
        for (shard, host) in &process.hosts {
            let Some(epoch) = host.replica.leads() else { continue };
            let learner = placement.shard(*shard).and_then(|row| row.learner);
            let near = |node: NodeId| {
                host.replica.flushed_by(node).is_some_and(|seq| Seq(seq.0 + 4) >= host.replica.end().seq)
            };
            let (settled, durable) = (host.replica.is_settled(), host.replica.durable());
            let caught_up = learner.filter(|node| near(*node));
            leads.push(Led { shard: *shard, epoch, settled, durable, caught_up });
        }
        let full = process.volume.is_full();
        let heartbeat = Heartbeat { node: at.node, boot: process.boot, full, leads };
        // Send to every node that this process knows, including survivors that have moved to another incarnation.
        let group = self.group_of(at.node);
        let knows = |node: &&Node| node.group == group || placement.node(node.id).is_some();
        let to: Vec<NodeId> = self.nodes.values().filter(knows).map(|node| node.id).collect();
        for to in to {
            self.send(at.node, to, Packet::Heartbeat(heartbeat.clone()));
        }
        self.after(80_000, Event::Heartbeat(at));
    }
}

/// Builds a node's join request.
pub(super) fn join(id: NodeId) -> Join {
    Join {
        node: id,
        disk: disk_uuid(id),
        peer_address: format!("n{id}:1"),
        client_address: format!("n{id}:2"),
    }
}
