//! A simulated cluster. Its replicas follow docs/internals/replication.md, its placement log orders the proposals of
//! all drivers, and its network drops, delays, duplicates and partitions.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt as _, SeedableRng as _};

use super::replicas::{Log, Message, Replica};
use super::*;

pub(super) const STEP_MS: u64 = 10;

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub boot: u64,
    pub up: bool,
    pub replicas: BTreeMap<ShardId, Replica>,
}

#[derive(Debug)]
struct Envelope {
    deliver_at: u64,
    from: NodeId,
    to: NodeId,
    /// The receiver's boot at send time. Logs are streamed over a connection, which a restart breaks.
    boot: u64,
    message: Message,
}

/// A driver and its view of the placement state. A deposed driver's view lags behind.
pub(super) struct DriverInstance {
    pub driver: Driver,
    view: Placement,
    pub node: NodeId,
    is_deposed: bool,
}

pub(super) struct SimCluster {
    pub rng: Rng,
    pub now: u64,
    pub config: Config,
    pub state: Placement,
    pub nodes: BTreeMap<NodeId, Node>,
    pub drivers: BTreeMap<usize, DriverInstance>,
    next_driver_id: usize,
    in_flight: Vec<Envelope>,
    /// Links that drop all messages, as (from, to).
    pub cut_links: BTreeSet<(NodeId, NodeId)>,
    /// Percentage of messages that are dropped. The same percentage is duplicated.
    pub loss_percent: u32,
    pub max_delay_ms: u64,
    /// The longest log that any leader of each shard has committed.
    pub(super) committed: BTreeMap<ShardId, Log>,
    elected: BTreeMap<(ShardId, u32), (NodeId, Boot)>,
    pub epochs_begun: usize,
    pub set_changes: usize,
    pub elections: usize,
}

impl SimCluster {
    pub fn new(seed: u64, nodes: u32, shards: u16) -> Self {
        let mut rng = Rng::seed_from_u64(seed);
        let mut state = bootstrapped_region(nodes);
        for no in 0..shards {
            let first = rng.random_range(0..nodes);
            let members = (0..nodes.min(3)).map(|i| NodeId((first + i) % nodes + 1)).collect();
            state.apply_change(ChangeMembers::CreateShard { shard: shard(no), members }).unwrap();
        }
        let node = Node { boot: 1, up: true, replicas: BTreeMap::new() };
        Self {
            rng,
            now: 0,
            config: Config {
                grace: Duration::from_millis(2_500),
                learner_grace: Duration::from_millis(1_500),
                ..Config::default()
            },
            state,
            nodes: (1..=nodes).map(|id| (NodeId(id), node.clone())).collect(),
            drivers: BTreeMap::new(),
            next_driver_id: 0,
            in_flight: Vec::new(),
            cut_links: BTreeSet::new(),
            loss_percent: 0,
            max_delay_ms: 10,
            committed: BTreeMap::new(),
            elected: BTreeMap::new(),
            epochs_begun: 0,
            set_changes: 0,
            elections: 0,
        }
    }

    /// Moves the placement leadership to a random node. With `keep_old_driver`, the old driver keeps running on a stale
    /// view.
    pub fn depose(&mut self, keep_old_driver: bool) {
        if keep_old_driver {
            self.drivers.retain(|_, leadership| !leadership.is_deposed);
            self.drivers.values_mut().for_each(|leadership| leadership.is_deposed = true);
        } else {
            self.drivers.clear();
        }
        let up: Vec<NodeId> = self.nodes.iter().filter(|(_, node)| node.up).map(|(id, _)| *id).collect();
        let at = if up.is_empty() { NodeId(1) } else { up[self.rng.random_range(0..up.len())] };
        let driver = Driver::new(self.config.clone(), Timestamp(self.now));
        self.drivers.insert(
            self.next_driver_id,
            DriverInstance { driver, view: self.state.clone(), node: at, is_deposed: false },
        );
        self.next_driver_id += 1;
    }

    pub fn crash(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.up = false;
        for replica in node.replicas.values_mut() {
            let Replica { promised, log, undamaged_log, .. } = std::mem::take(replica);
            *replica = Replica { promised, log, undamaged_log, ..Replica::default() };
        }
        self.drivers.retain(|_, leadership| leadership.node != id);
    }

    /// Restarts a crashed node. With `damage_logs`, the node's logs are truncated at random and marked as damaged.
    pub fn restart(&mut self, id: NodeId, damage_logs: bool) {
        let node = self.nodes.get_mut(&id).unwrap();
        if !node.up {
            node.up = true;
            node.boot += 1;
            for replica in
                node.replicas.values_mut().filter(|replica| damage_logs && replica.undamaged_log.is_none())
            {
                replica.undamaged_log = Some(replica.log.clone());
                let remaining_len = self.rng.random_range(0..=replica.log.len());
                replica.log.truncate(remaining_len);
            }
        }
    }

    /// Restores every damaged log, as a repair from the other replicas would.
    pub fn repair_logs(&mut self) {
        for replica in self.nodes.values_mut().flat_map(|node| node.replicas.values_mut()) {
            if let Some(log) = replica.undamaged_log.take() {
                replica.log = log;
            }
        }
    }

    pub(super) fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        if self.cut_links.contains(&(from, to)) && from != to {
            return;
        }
        let copies = match self.rng.random_range(0..100) {
            roll if roll < self.loss_percent => 0,
            roll if roll < 2 * self.loss_percent => 2,
            _ => 1,
        };
        for _ in 0..copies {
            let deliver_at = self.now + STEP_MS + self.rng.random_range(0..=self.max_delay_ms);
            let boot = self.nodes[&to].boot;
            self.in_flight.push(Envelope { deliver_at, from, to, boot, message: message.clone() });
        }
    }

    /// Advances the whole cluster by one step.
    pub fn step(&mut self) {
        self.now += STEP_MS;
        let (due, later) = std::mem::take(&mut self.in_flight)
            .into_iter()
            .partition(|envelope| envelope.deliver_at <= self.now);
        self.in_flight = later;
        for Envelope { from, to, boot, message, .. } in due {
            let streamed = matches!(message, Message::Append { .. } | Message::Ack { .. });
            if !streamed || boot == self.nodes[&to].boot {
                self.deliver(from, to, message);
            }
        }
        for leadership in self.drivers.keys().copied().collect::<Vec<_>>() {
            let catches_up = self.drivers[&leadership].is_deposed && self.rng.random_ratio(1, 40);
            if catches_up {
                self.drivers.get_mut(&leadership).unwrap().view = self.state.clone();
            }
            if self.now.is_multiple_of(20) {
                self.step_driver(leadership, Input::Tick);
            }
        }
        if self.now.is_multiple_of(100) {
            for id in self.running_nodes() {
                self.send_heartbeat(id);
            }
        }
        if self.now.is_multiple_of(50) {
            for id in self.running_nodes() {
                self.replicate(id);
            }
        }
    }

    pub fn running_nodes(&self) -> Vec<NodeId> {
        self.nodes.iter().filter(|(_, node)| node.up).map(|(id, _)| *id).collect()
    }

    pub(super) fn step_driver(&mut self, leadership: usize, input: Input) {
        let mut out = Vec::new();
        let Some(instance) = self.drivers.get_mut(&leadership) else { return };
        if !instance.is_deposed {
            instance.view.clone_from(&self.state);
        }
        instance.driver.step(&instance.view, input, Timestamp(self.now), &mut out);
        let driver_node = instance.node;
        for effect in out {
            match effect {
                Effect::Propose(changes) => self.propose(leadership, driver_node, changes),
                Effect::Fence { node, epochs } => {
                    self.send(driver_node, node, Message::Fence(leadership, epochs))
                }
                Effect::Announce { node, elections } => {
                    self.send(driver_node, node, Message::Announce(elections))
                }
            }
        }
    }

    /// Sends a proposal. Proposals of a deposed driver get an extra delay.
    fn propose(&mut self, leadership: usize, driver_node: NodeId, changes: Vec<ChangeMembers>) {
        let before = self.in_flight.len();
        self.send(driver_node, driver_node, Message::Propose(leadership, changes));
        if self.drivers.get(&leadership).is_some_and(|leadership| leadership.is_deposed) {
            let extra_delay = self.rng.random_range(0..800);
            self.in_flight[before..].iter_mut().for_each(|envelope| envelope.deliver_at += extra_delay);
        }
    }

    /// Applies a proposal from any driver, in arrival order.
    pub(super) fn apply_proposal(&mut self, leadership: usize, changes: Vec<ChangeMembers>) {
        if self.rng.random_ratio(self.loss_percent, 200) {
            return self.step_driver(leadership, Input::ProposalFailed);
        }
        for change in changes {
            if self.state.apply_change(change.clone()).is_err() {
                continue;
            }
            match change {
                ChangeMembers::BeginEpoch { .. } => self.epochs_begun += 1,
                ChangeMembers::ChangeMembers { .. } => self.set_changes += 1,
                ChangeMembers::Elect { shard, epoch, node, boot } => {
                    self.check_elected(shard, epoch, node, boot)
                }
                _ => {}
            }
        }
        for leadership in self.drivers.keys().copied().collect::<Vec<_>>() {
            self.step_driver(leadership, Input::StateChanged);
        }
    }

    fn check_elected(&mut self, shard: ShardId, epoch: LeaderEpoch, node: NodeId, boot: Boot) {
        let first = *self.elected.entry((shard, epoch.0)).or_insert((node, boot));
        assert_eq!(first, (node, boot), "two elected for {shard} in epoch {epoch}");
        self.elections += 1;
        if self.nodes[&node].boot != boot.0 {
            return; // Skip the log check, because the elected node has restarted since it was fenced.
        }
        let log =
            self.nodes[&node].replicas.get(&shard).map(|replica| replica.log.clone()).unwrap_or_default();
        let committed = self.committed.get(&shard).cloned().unwrap_or_default();
        assert!(log.starts_with(&committed), "{node} leads {shard} in {epoch} and lacks what was committed");
    }

    /// Checks that every shard has a leader that is leading and has committed in its epoch.
    pub fn check_leaders(&self) -> Result<(), String> {
        for (shard, row) in self.state.shards() {
            let leader = row.leader().ok_or_else(|| format!("{shard} has no leader: {row:?}"))?;
            let replica = self.nodes[&leader.node].replicas.get(&shard);
            let replica = replica.ok_or_else(|| format!("{shard}: the leader has no replica"))?;
            let last = replica.committed.checked_sub(1).map(|last| replica.log[last]);
            if replica.leader_epoch != Some(leader.epoch.0) || last != Some(leader.epoch.0) {
                return Err(format!("{shard} is not led as elected: {row:?}, {replica:?}"));
            }
        }
        Ok(())
    }
}
