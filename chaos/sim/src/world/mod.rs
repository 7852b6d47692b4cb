//! The simulated cluster, which runs one history from one seed on a single-threaded scheduler.
//!
//! The cores, volume, index and state machines are production code. Time, the network, disks and the tasks that execute
//! effects (in the same order as the shard task) are simulated. Raft is modelled as a sequence of commands that every
//! node eventually applies.

mod catalog;
mod catalog_rows;
mod clients;
mod crashes;
mod damage;
mod disk;
mod dropping;
mod event;
mod faults;
mod healing;
mod keeping;
mod links;
mod messages;
mod names;
mod observe;
mod placement;
mod replicas;
mod restore;
mod sessions;
mod skipping;
mod truncation;

use std::collections::BTreeMap;

use meridian_shard::ReplicaSet;
use meridian_storage::VolumeConfig;
use meridian_types::{LeaderEpoch, NodeId, Origin, ShardId, Timestamp};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt as _, SeedableRng as _};

use crate::check::stored::StoredLog;
use crate::check::{Law, Laws};
use crate::coverage::Coverage;
use crate::network::Network;
use crate::node::Node;
use crate::retention::Retention;
use crate::run::{MIN_FAULT_COUNT, MIN_OPERATIONS};
use crate::swarm::Swarm;
use crate::trace::Trace;
use catalog::CatalogLog;
use clients::Clients;
pub use event::{At, Event, Packet, Reply};
use links::Connection;
use placement::Group;
use restore::Past;

/// Initial wall-clock time in milliseconds. Large enough for clocks to jump back.
const EPOCH: u64 = 10_000_000_000;
/// Time allowed for recovery after faults stop, in µs.
const HEALING: u64 = 120_000_000;

/// The state of a running history.
pub struct World {
    pub seed: u64,
    pub rng: Rng,
    pub swarm: Swarm,
    /// Retention settings, or `None` if everything is retained.
    retention: Option<Retention>,
    /// Simulated time in µs.
    pub now: u64,
    events: BTreeMap<(u64, u64), Event>,
    next_event: u64,
    pub nodes: BTreeMap<NodeId, Node>,
    pub groups: Vec<Group>,
    /// Index of each region's newest placement group.
    pub current: Vec<usize>,
    pub catalog: CatalogLog,
    /// Regions that permanently lost a majority of their disks and are not yet restored, with the lost nodes.
    lost: BTreeMap<usize, Vec<NodeId>>,
    /// Regions about to lose their disks, each with an optional node to spare. Their clients receive no more responses.
    doomed: BTreeMap<usize, Option<NodeId>>,
    /// Logs that were synced on permanently lost disks.
    graves: BTreeMap<NodeId, BTreeMap<ShardId, StoredLog>>,
    past: Past,
    pub network: Network,
    connections: BTreeMap<u64, Connection>,
    /// Replica set of each leadership, by placement group, shard and epoch.
    sets: BTreeMap<(usize, ShardId, LeaderEpoch), ReplicaSet>,
    pub clients: Clients,
    pub laws: Laws,
    /// Nodes with unrepaired disk damage, each with the last ID allocated before the damage.
    damaged: BTreeMap<NodeId, u64>,
    pub trace: Trace,
    pub met: Coverage,
    next_number: u64,
    /// Whether fault injection has stopped.
    pub calm: bool,
    pub faults: u64,
    pub operations: u64,
    pub steps: u64,
}

impl World {
    /// Creates a cluster and schedules its first events.
    pub fn new(seed: u64, keep_trace: bool) -> Self {
        let mut rng = Rng::seed_from_u64(seed);
        let swarm = Swarm::draw(&mut rng);
        // Retention and bit flips are exclusive: a frame damaged on one node and deleted on all others cannot be
        // repaired.
        let retention = (swarm.weights.flip == 0).then(|| Retention::draw(seed, swarm.regions));
        let mut world = Self {
            seed,
            clients: Clients::new(&swarm, &mut rng),
            retention,
            rng,
            now: 0,
            events: BTreeMap::new(),
            next_event: 0,
            nodes: BTreeMap::new(),
            groups: Vec::new(),
            current: Vec::new(),
            catalog: CatalogLog::default(),
            lost: BTreeMap::new(),
            doomed: BTreeMap::new(),
            graves: BTreeMap::new(),
            past: Past::default(),
            network: Network::default(),
            connections: BTreeMap::new(),
            sets: BTreeMap::new(),
            laws: Laws::default(),
            damaged: BTreeMap::new(),
            trace: Trace::new(keep_trace),
            met: Coverage::default(),
            next_number: 0,
            calm: false,
            faults: 0,
            operations: 0,
            steps: 0,
            swarm,
        };
        let swarm = world.swarm.clone();
        world.trace.line(0, format_args!("{swarm:?}"));
        if let Some(retention) = &world.retention {
            world.trace.line(0, format_args!("{retention:?}"));
        }
        world.genesis();
        for region in 0..swarm.regions {
            world.found(region);
        }
        let ids: Vec<NodeId> = world.nodes.keys().copied().collect();
        for id in ids {
            world.start(id);
        }
        for region in 0..swarm.regions {
            world.after(0, Event::GroupTick(world.current[region]));
        }
        world.after(1_000_000, Event::Operation);
        world.after(1_200_000, Event::Fault);
        world
    }

    /// Runs the history: the fault phase, recovery, then the final checks.
    pub fn run(&mut self) {
        let thin = |world: &Self| world.operations < MIN_OPERATIONS || world.faults < MIN_FAULT_COUNT;
        while !self.is_over() && (self.now < self.swarm.chaos || thin(self)) {
            self.next();
        }
        healing::heal(self);
        let deadline = self.now + HEALING;
        while !self.is_over() {
            let missing = healing::missing(self);
            if missing.is_empty() {
                break;
            }
            if self.now > deadline {
                let verdict = crate::check::liveness::well(&missing, HEALING);
                return self.laws.judge(Law::GetsWell, verdict);
            }
            let until = self.now + 200_000;
            while self.now < until && !self.is_over() {
                self.next();
            }
        }
        if !self.is_over() {
            healing::last_checks(self);
        }
        if !self.is_over() {
            truncation::release_a_truncation(self);
        }
    }

    /// Returns whether an invariant has been violated.
    pub fn is_over(&self) -> bool {
        self.laws.breach.is_some()
    }

    pub fn judge(&mut self, law: Law, verdict: Result<(), String>) {
        if let Err(what) = &verdict {
            self.trace.line(self.now, format_args!("BREACH of {law}: {what}"));
        }
        self.laws.judge(law, verdict);
    }

    /// Allocates a unique ID.
    fn number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }

    fn at(&mut self, time: u64, event: Event) {
        self.events.insert((time.max(self.now), self.next_event), event);
        self.next_event += 1;
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.at(self.now + delay, event);
    }

    fn some(&mut self, most: u64) -> u64 {
        self.rng.random_range(0..=most)
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_range(0..100) < percent
    }

    fn pick<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        if of.is_empty() { None } else { Some(of[self.rng.random_range(0..of.len())].clone()) }
    }

    /// Returns the monotonic time in milliseconds.
    fn steady(&self) -> Timestamp {
        Timestamp(self.now / 1000)
    }

    /// Returns a node's wall-clock time, including its skew.
    fn clock(&self, id: NodeId) -> Timestamp {
        let skew = self.nodes.get(&id).map_or(0, |node| node.skew);
        Timestamp((EPOCH + self.now / 1000).saturating_add_signed(skew))
    }

    /// Returns a region's current origin, which its nodes may not know yet.
    fn origin(&self, region: usize) -> Origin {
        self.groups[self.current[region]].origin
    }

    /// Returns the origin under which a node's process writes.
    fn home(&self, id: NodeId) -> Origin {
        self.nodes.get(&id).map(|node| node.home).unwrap_or_default()
    }

    /// Returns the log synced on a node's disk, even if the disk has since been lost.
    fn stored(&self, id: NodeId, shard: ShardId) -> Option<&StoredLog> {
        let logs = self.nodes.get(&id).map(|node| &node.stored).or_else(|| self.graves.get(&id))?;
        logs.get(&shard)
    }

    fn region_of(id: NodeId) -> usize {
        (id.0 / 100) as usize - 1
    }

    fn shards(&self) -> Vec<ShardId> {
        // No region has the default origin, so this lists every shard.
        self.catalog.state.shards_for(Origin::default())
    }

    fn volume_config(&self) -> VolumeConfig {
        VolumeConfig {
            file_bytes: self.swarm.file_bytes,
            max_round_bytes: 16 << 10,
            stock: 1,
            reserve_bytes: 0,
        }
    }

    /// Returns the process if it is still running.
    fn process(&mut self, at: At) -> Option<&mut crate::node::Process> {
        self.nodes.get_mut(&at.node)?.process.as_mut().filter(|process| process.life == at.life)
    }

    fn here(&self, node: NodeId) -> Option<At> {
        let life = self.nodes.get(&node)?.process.as_ref()?.life;
        Some(At { node, life })
    }

    fn next(&mut self) {
        let Some(((time, _), event)) = self.events.pop_first() else { return };
        self.now = time;
        if let Some(until) = event.node().and_then(|id| self.nodes.get(&id)).map(|node| node.frozen_until)
            && until > self.now
        {
            return self.at(until, event);
        }
        self.steps += 1;
        match event {
            Event::RoundBegins(at) => self.round_begins(at),
            Event::RoundEnds(at) => self.round_ends(at),
            Event::Synced(at, shard, synced) => self.synced(at, shard, synced),
            Event::FlushIndex(at) => self.flush_index(at),
            Event::Drop(at) => dropping::drop_events(self, at),
            Event::Settle(at) => dropping::settle(self, at),
            Event::Release(at) => dropping::release(self, at),
            Event::Remove(at, files) => dropping::remove_files(self, at, &files),
            Event::GoOnBehind(at, shard) => skipping::go_on_behind(self, at, shard),
            Event::Start(id) => self.start(id),
            Event::Packet { from, to, connection, packet } => self.arrives(from, to, connection, *packet),
            Event::Connected { node, peer, connection } => self.connected(node, peer, connection),
            Event::Pump { at, shard, to } => self.pump(at, shard, to),
            Event::Heartbeat(at) => self.heartbeat(at),
            Event::ConfirmEnds(at, shard, request) => sessions::confirmed(self, at, shard, request, None),
            Event::GroupTick(group) => self.group_tick(group),
            Event::LeadershipTick(group, leadership) => self.leadership_tick(group, leadership),
            Event::LeadershipEnds(group, leadership) => self.leadership_ends(group, leadership),
            Event::Ordered { group, command } => self.ordered(group, command),
            Event::NotOrdered { group, leadership } => {
                self.drive(group, leadership, meridian_metadata::driver::Input::Refused);
            }
            Event::ApplyPlacement(id) => self.apply_placement(id),
            Event::ApplyCatalog(id) => self.apply_catalog(id),
            Event::LoseDisks(region) => restore::lose_disks(self, region),
            Event::Restore(region) => restore::restore(self, region),
            Event::LinkTick(at) => self.link_tick(at),
            Event::LinkConnect(at, region) => self.link_connect(at, region),
            Event::LinkOpened(at, region, node, attempt) => self.open_another(at, region, node, attempt),
            Event::LinkConnected(connection) => self.link_connected(connection),
            Event::LinkRequest(connection, request) => sessions::link_request(self, connection, *request),
            Event::LinkReply(connection, reply) => self.link_reply(connection, *reply),
            Event::SessionTick(connection, count) => sessions::session_tick(self, connection, count),
            Event::SessionLooks(connection, input) => sessions::step_session(self, connection, *input),
            Event::ShowCopy(at, shard) => self.show_copy(at, shard),
            Event::Mark(at, shard) => self.mark(at, shard),
            Event::Begun { at, shard, upto } => damage::begun(self, at, shard, upto),
            Event::Repair(at) => damage::look_for_repairs(self, at),
            Event::RepairFrom(at, sources, range) => damage::repair_from(self, at, sources, range),
            Event::Said { from, to, shard, message } => self.replica_says(from, to, shard, *message),
            Event::Operation => self.operation(),
            Event::Publish { node, client, ticket, publish } => {
                self.publish_arrives(node, client, ticket, *publish)
            }
            Event::Answer { client, batch, answer } => self.answered(client, batch, answer),
            Event::TimedOut { client, ticket } => self.timed_out(client, ticket),
            Event::Kick(client) => self.kick(client),
            Event::Fault => self.fault(),
            Event::DiskFreed(id) => self.disk_freed(id),
            Event::Mend(ways) => self.mend(&ways),
        }
        // A crash injected into a disk operation ends the process, even if the product tolerates that operation's error.
        let crashed = self.nodes.values().filter(|node| node.is_up() && node.disk.crashed());
        for id in crashed.map(|node| node.id).collect::<Vec<_>>() {
            self.crash(id, true);
        }
    }
}
