//! Deterministic simulation of a link between two sites, driven by one seed.
//!
//! It runs the real cores (`Replica` at both ends, `Feed` and `Connections`). The source region has one or more nodes
//! that each hold some shards; a single replica stands in for all replicas of a shard. The drivers are simulated:
//! ordered channels and disks with delays, a TCP-like network that can be cut at any message or go silent forever,
//! process crashes and clock jumps.

mod drivers;
mod invariants;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, Event as BatchEvent};
use meridian_mirror::{
    ConnectionId, Connections, ConnectionsInput, FaultReason, Feed, FeedEffect, FeedInput, LinkConfig,
    LinkEffect, MirrorState, SourceMark,
};
use meridian_shard::{Input, Publish, RequestId, ShardKind};
use meridian_storage::Frame;
use meridian_types::{
    LeaderEpoch, NodeId, Origin, Partition, RegionId, Seq, ShardId, ShardNo, StreamId, TenantId, Timestamp,
};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

use invariants::Invariants;
use site::{Observation, SimShard};

pub const SHARDS: usize = 3;
/// How long faults are injected.
const CHAOS_MS: u64 = 2_500;
/// How long the link may take to converge after the faults stop.
const RECOVERY_TIMEOUT_MS: u64 = 600_000;
/// The clocks' starting value, which leaves room to jump back.
const CLOCK_BASE_MS: u64 = 10_000_000;

/// Counts the situations that the seeds have exercised, so that a test can assert its coverage.
#[derive(Debug, Default)]
pub struct Coverage {
    pub mirrored: u64,
    pub source_crashes: u64,
    pub sink_crashes: u64,
    pub cuts: u64,
    pub black_holes: u64,
    pub clock_jumps: u64,
    pub lost_reads: u64,
    pub stalls: u64,
    pub behind: u64,
    pub chain_differs: u64,
    pub origin_shorter: u64,
    pub overdrawn: u64,
    pub stale_events: u64,
    pub extra_opened: u64,
    pub extra_lost: u64,
    pub moves: u64,
    pub nodes_down: u64,
    pub withdrawn: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Side {
    Source,
    Sink,
}

/// A message from the source to the sink (the mirroring side).
enum Reply {
    Feed(FeedEffect),
    Pong(Duration),
}

enum Event {
    Publish,
    Flush(Side, usize),
    Checkpoint(Side),
    Start(Side),
    /// A message in flight to the source.
    Request(u64, LinkEffect),
    /// A message in flight to the sink.
    Response(u64, Reply),
    /// A disk read of the source.
    DiskRead(u64, FeedEffect),
    Advanced(u64, usize, SourceMark),
    SendMarks(u64, u64),
    /// The mirroring side's watcher reads a shard's state.
    PollMirror(u64, usize),
    MirrorChanged(u64, usize, Box<MirrorState>),
    Append(u64, usize, LeaderEpoch, Vec<Frame>),
    Tick(u64),
    Connect(u64),
    /// An attempt to open an extra connection completes.
    Open(u64, NodeId, u64),
    /// The sink notices that a connection is lost.
    Lost(u64),
    Fault,
}

/// The source's end of a connection.
struct Session {
    feed: Feed,
    watched: BTreeSet<usize>,
    granted: u64,
    pushed: u64,
}

/// The network's view of a connection.
struct Conn {
    id: ConnectionId,
    node: NodeId,
    open: bool,
    /// Whether the connection silently drops all messages.
    is_black_hole: bool,
    session: Option<Session>,
    /// Credit that the sink has granted and not withdrawn, in bytes.
    granted: u64,
    received: u64,
}

pub struct Simulation {
    pub seed: u64,
    rng: Rng,
    now: u64,
    skew: [i64; 2],
    events: BTreeMap<(u64, u64), Event>,
    next_event: u64,
    /// The arrival time of each channel's last message, used to preserve order.
    channels: BTreeMap<(&'static str, u64), u64>,
    source: Vec<SimShard>,
    sink: Vec<SimShard>,
    source_up: bool,
    sink_up: bool,
    boot: u64,
    /// Counts the sink's restarts. Events from an earlier generation are dropped.
    sink_generation: u64,
    link: Connections,
    config: LinkConfig,
    /// The connections that at least one end considers open.
    conns: BTreeMap<u64, Conn>,
    next_conn: u64,
    /// The connections that the sink considers open.
    sink_conns: BTreeMap<ConnectionId, u64>,
    /// The current attempt number of each connection being opened.
    opening: BTreeMap<NodeId, u64>,
    /// The number of nodes in the source region.
    nodes: u32,
    holders: Vec<BTreeSet<NodeId>>,
    node_down_until: (NodeId, u64),
    dial_cursor: u32,
    poll_scheduled: Vec<bool>,
    flush_scheduled: [Vec<bool>; 2],
    durable_marks: BTreeMap<ShardId, Seq>,
    faults_stopped: bool,
    rewritten: Option<usize>,
    batches: Vec<(Bytes, u32)>,
    disk_delay_ms: [u64; 2],
    /// Whether the source's next disk read never completes.
    drop_next_read: bool,
    latency_ms: u64,
    invariants: Invariants,
    trace: DefaultHasher,
    pub coverage: Coverage,
}

impl Simulation {
    pub fn new(seed: u64, coverage: Coverage) -> Self {
        let mut rng = Rng::seed_from_u64(seed);
        let id = |index| ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(index as u16) };
        let config = LinkConfig {
            credit_bytes: [600, 4_000, 30_000][rng.random_range(0..3)],
            stall_ms: 3_000,
            retry_ms: 200,
            hosting_incarnation: 1,
        };
        let nodes = rng.random_range(1..=3);
        let holders = (0..SHARDS).map(|_| random_nodes(&mut rng, nodes)).collect();
        let batches =
            [(1, 10), (3, 40), (1, 900), (7, 300)].map(|(events, bytes)| (batch(events, bytes), events));
        let mut sim = Self {
            seed,
            now: 0,
            skew: [0, 0],
            events: BTreeMap::new(),
            next_event: 0,
            channels: BTreeMap::new(),
            source: (0..SHARDS).map(|index| SimShard::new(id(index), ShardKind::Origin)).collect(),
            sink: (0..SHARDS).map(|index| SimShard::new(id(index), ShardKind::Mirror)).collect(),
            source_up: false,
            sink_up: false,
            boot: 0,
            sink_generation: 0,
            link: Connections::new(config, NodeId(9)),
            config,
            conns: BTreeMap::new(),
            next_conn: 0,
            sink_conns: BTreeMap::new(),
            opening: BTreeMap::new(),
            nodes,
            holders,
            node_down_until: (NodeId(0), 0),
            dial_cursor: 0,
            poll_scheduled: vec![false; SHARDS],
            flush_scheduled: [vec![false; SHARDS], vec![false; SHARDS]],
            durable_marks: BTreeMap::new(),
            faults_stopped: false,
            rewritten: None,
            batches: batches.into(),
            disk_delay_ms: [0, 0],
            drop_next_read: false,
            latency_ms: [1, 10, 60][rng.random_range(0..3)],
            invariants: Invariants::new(seed),
            trace: DefaultHasher::new(),
            coverage,
            rng,
        };
        sim.start(Side::Source);
        sim.start(Side::Sink);
        sim.schedule(0, Event::Publish);
        sim.schedule(100, Event::Fault);
        sim.schedule(50, Event::Checkpoint(Side::Source));
        sim.schedule(50, Event::Checkpoint(Side::Sink));
        sim
    }

    /// Injects faults, stops them and waits for the link to converge. Returns the trace hash and the coverage.
    pub fn run_with_recovery(mut self) -> (u64, Coverage) {
        self.run_chaos();
        self.stop_faults();
        self.run_until_converged();
        (self.trace.finish(), self.coverage)
    }

    /// Runs a scenario in which the source restarts with a diverged history of one shard.
    pub fn run_with_divergence(mut self) -> (u64, Coverage) {
        self.run_chaos();
        // The mirror needs at least one frame to diverge from.
        while self.sink.iter().all(|shard| shard.durable.is_empty()) {
            self.step();
        }
        let index = self.rng.random_range(0..SHARDS);
        let index = if self.sink[index].durable.is_empty() {
            self.sink.iter().position(|shard| !shard.durable.is_empty()).unwrap_or(index)
        } else {
            index
        };
        self.crash(Side::Source);
        let retained = self.rng.random_range(0..self.sink[index].durable.len());
        let reset_promise = self.rng.random_bool(0.5);
        self.source[index].rewind(retained, reset_promise);
        self.rewritten = Some(index);
        self.invariants.freeze(index);
        // Extend the new history, so that it is sometimes shorter and sometimes longer than the mirror.
        for _ in 0..self.rng.random_range(0..200) {
            self.step();
        }
        self.stop_faults();
        self.run_until_converged();
        let status = self.link.status(self.time(Side::Sink));
        let fault = status.faults.iter().find(|fault| fault.shard == self.sink[index].id);
        match fault.map(|fault| fault.reason) {
            Some(FaultReason::ChainDiffers) => self.coverage.chain_differs += 1,
            Some(FaultReason::OriginShorter) => self.coverage.origin_shorter += 1,
            other => panic!("seed {}: the link should be faulted, but is {other:?}", self.seed),
        }
        assert_eq!(status.faults.len(), 1, "seed {}: {:?}", self.seed, status.faults);
        (self.trace.finish(), self.coverage)
    }

    fn run_chaos(&mut self) {
        while self.now < CHAOS_MS {
            self.step();
        }
    }

    /// Stops injecting faults. Crashed processes still restart.
    fn stop_faults(&mut self) {
        self.faults_stopped = true;
        self.disk_delay_ms = [0, 0];
    }

    fn run_until_converged(&mut self) {
        let deadline = self.now + RECOVERY_TIMEOUT_MS;
        while !self.has_converged() {
            assert!(self.now < deadline, "seed {}: it does not get well: {}", self.seed, self.describe());
            self.step();
        }
        for index in (0..SHARDS).filter(|index| Some(*index) != self.rewritten) {
            self.invariants.check_caught_up(index, &self.sink[index]);
            self.coverage.mirrored += self.sink[index].durable.len() as u64;
        }
        let status = self.link.status(self.time(Side::Sink));
        if self.rewritten.is_none() {
            assert_eq!((status.lag_events, status.lag_bytes), (0, 0), "seed {}", self.seed);
            assert!(status.faults.is_empty(), "seed {}: {:?}", self.seed, status.faults);
        }
        self.coverage.stalls += status.stalls;
    }

    /// Whether all shards are caught up, durable and reported, and all credit is refunded.
    fn has_converged(&self) -> bool {
        let active = || self.sink_conns.values().filter_map(|conn| self.conns.get(conn)?.session.as_ref());
        if active().count() != self.sink_conns.len() || !self.sink_conns.contains_key(&ConnectionId::Main) {
            return false;
        }
        let caught_up = (0..SHARDS).filter(|index| Some(*index) != self.rewritten).all(|index| {
            let (source, sink) = (&self.source[index], &self.sink[index]);
            let end = source.appended();
            source.is_ready()
                && source.applied() == end
                && sink.applied() == end
                && self.durable_marks.get(&sink.id) == Some(&Seq(end))
        });
        let faulted = self.rewritten.is_none_or(|index| {
            let status = self.link.status(self.time(Side::Sink));
            self.source[index].is_ready()
                && status.faults.iter().any(|fault| fault.shard == self.sink[index].id)
        });
        let unused_credit: i64 = active().map(|session| session.granted as i64 - session.pushed as i64).sum();
        caught_up && faulted && self.opening.is_empty() && unused_credit == self.config.credit_bytes as i64
    }

    fn describe(&self) -> String {
        let logs: Vec<String> = (0..SHARDS)
            .map(|index| {
                let (source, sink) = (&self.source[index], &self.sink[index]);
                format!("{}/{} → {}/{}", source.applied(), source.appended(), sink.applied(), sink.appended())
            })
            .collect();
        let session = |conn: &Conn| conn.session.as_ref().map(|session| (session.granted, session.pushed));
        let credit: Vec<_> = self.conns.values().map(|conn| (conn.id, conn.node, session(conn))).collect();
        format!(
            "applied/appended {logs:?}, given and pushed {credit:?} of {}, board {:?}, holders {:?}, link {:?}",
            self.config.credit_bytes, self.durable_marks, self.holders, self.link
        )
    }

    /// Returns a site's skewed clock.
    fn time(&self, side: Side) -> Timestamp {
        Timestamp((CLOCK_BASE_MS + self.now).saturating_add_signed(self.skew[side as usize]))
    }

    fn schedule(&mut self, delay: u64, event: Event) {
        self.events.insert((self.now + delay, self.next_event), event);
        self.next_event += 1;
    }

    /// Schedules an event no earlier than the previous one on the same channel.
    fn schedule_in_order(&mut self, channel: (&'static str, u64), delay: u64, event: Event) {
        let at = (self.now + delay).max(self.channels.get(&channel).copied().unwrap_or(0));
        self.channels.insert(channel, at);
        self.events.insert((at, self.next_event), event);
        self.next_event += 1;
    }

    fn random_up_to(&mut self, max: u64) -> u64 {
        self.rng.random_range(0..=max)
    }

    fn step(&mut self) {
        let ((at, number), event) = self.events.pop_first().expect("there is always a publish or a tick");
        self.now = at;
        (at, number, std::mem::discriminant(&event)).hash(&mut self.trace);
        match event {
            Event::Publish => self.publish(),
            Event::Flush(side, index) => self.flush(side, index),
            Event::Checkpoint(side) => {
                let index = self.rng.random_range(0..SHARDS);
                self.shards(side)[index].checkpoint();
                let delay = self.random_up_to(300);
                self.schedule(delay, Event::Checkpoint(side));
            }
            Event::Start(side) if !self.is_up(side) => self.start(side),
            Event::Request(conn, request) => self.handle_request(conn, request),
            Event::Response(conn, response) => self.handle_response(conn, response),
            Event::DiskRead(conn, effect) => self.complete_read(conn, effect),
            Event::Advanced(conn, index, mark) => {
                let shard = self.source[index].id;
                self.step_feed(conn, FeedInput::Advanced(shard, mark));
            }
            Event::Open(generation, node, attempt) if generation == self.sink_generation => {
                self.finish_dial(node, attempt)
            }
            Event::SendMarks(conn, count) => {
                if self.has_session(conn) {
                    self.reject_moved_shards(conn);
                    self.step_feed(conn, FeedInput::SendMarks { all: count.is_multiple_of(10) });
                    self.schedule(100, Event::SendMarks(conn, count + 1));
                }
            }
            Event::PollMirror(generation, index) if generation == self.sink_generation => {
                self.poll_scheduled[index] = false;
                if let Some(state) = self.sink[index].mirror_state() {
                    let delay = self.random_up_to(8);
                    self.schedule_in_order(
                        ("copies", generation),
                        delay,
                        Event::MirrorChanged(generation, index, Box::new(state)),
                    );
                }
            }
            Event::MirrorChanged(generation, index, state) if generation == self.sink_generation => {
                let shard = self.sink[index].id;
                (shard.no.0, state.appended.0, state.durable.0).hash(&mut self.trace);
                self.step_link(ConnectionsInput::MirrorChanged(shard, *state));
            }
            Event::Append(generation, index, epoch, frames) if generation == self.sink_generation => {
                for frame in frames {
                    self.step_shard(Side::Sink, index, Input::Mirror { epoch, frame });
                }
            }
            Event::Tick(generation) if generation == self.sink_generation => {
                self.step_link(ConnectionsInput::Tick);
                self.schedule(100, Event::Tick(generation));
            }
            Event::Connect(generation) if generation == self.sink_generation => self.connect(),
            Event::Lost(conn) => self.on_lost(conn),
            Event::Fault => self.inject_fault(),
            _ => self.coverage.stale_events += 1,
        }
        self.check_invariants();
    }

    fn check_invariants(&mut self) {
        for index in 0..SHARDS {
            self.invariants.record_committed(index, &self.source[index]);
        }
        if !self.sink_conns.is_empty() && self.rewritten.is_none() {
            let active = self.sink_conns.values().filter_map(|conn| self.conns.get(conn));
            let unused_credit: Vec<i64> =
                active.map(|conn| conn.granted as i64 - conn.received as i64).collect();
            // Allow the main connection plus one per node, because the main connection's node may also have an extra
            // connection.
            let max_connections = 1 + u64::from(self.nodes);
            self.invariants.check_credit(
                self.config.credit_bytes,
                &unused_credit,
                max_connections,
                &self.sink,
            );
        }
    }

    fn is_up(&self, side: Side) -> bool {
        match side {
            Side::Source => self.source_up,
            Side::Sink => self.sink_up,
        }
    }

    fn shards(&mut self, side: Side) -> &mut Vec<SimShard> {
        match side {
            Side::Source => &mut self.source,
            Side::Sink => &mut self.sink,
        }
    }

    // Starting and crashing the source and the sink.

    fn start(&mut self, side: Side) {
        self.boot += 1;
        let boot = self.boot;
        let now = self.time(side).0;
        for index in 0..SHARDS {
            let mut observations = Vec::new();
            self.shards(side)[index].start(boot, now, &mut observations);
            self.after_replica_step(side, index, observations);
        }
        match side {
            Side::Source => self.source_up = true,
            Side::Sink => {
                self.sink_up = true;
                self.link = Connections::new(self.config, NodeId(9));
                let generation = self.sink_generation;
                self.schedule(0, Event::Tick(generation));
                let delay = self.random_up_to(100);
                self.schedule(delay, Event::Connect(generation));
            }
        }
    }

    fn crash(&mut self, side: Side) {
        for index in 0..SHARDS {
            let queued = self.shards(side)[index].queued_writes() as u64;
            let retained = self.random_up_to(queued) as usize;
            self.shards(side)[index].crash(retained);
            self.flush_scheduled[side as usize][index] = false;
        }
        match side {
            Side::Source => {
                self.source_up = false;
                self.durable_marks.clear();
                for conn in self.conns.keys().copied().collect::<Vec<_>>() {
                    self.cut_connection(conn);
                }
            }
            Side::Sink => {
                self.sink_up = false;
                self.sink_generation += 1;
                self.sink_conns.clear();
                self.opening.clear();
                self.poll_scheduled = vec![false; SHARDS];
                self.invariants.clear_buffered();
                self.coverage.stalls += self.link.status(self.time(Side::Sink)).stalls;
                self.conns.clear();
            }
        }
        let delay = self.random_up_to(400);
        self.schedule(delay, Event::Start(side));
    }

    fn step_shard(&mut self, side: Side, index: usize, input: Input) {
        let now = self.time(side).0;
        let mut observations = Vec::new();
        self.shards(side)[index].step(input, now, &mut observations);
        self.after_replica_step(side, index, observations);
    }

    /// Checks a replica's outputs and schedules the resulting flush and notifications.
    fn after_replica_step(&mut self, side: Side, index: usize, observations: Vec<Observation>) {
        for observation in observations {
            match (side, observation) {
                (Side::Sink, Observation::Appended(frame)) => self.invariants.check_mirrored(index, &frame),
                (Side::Source, Observation::Acked(ack)) => {
                    self.invariants.check_ack(index, ack, &self.source[index])
                }
                (Side::Sink, Observation::Acked(_)) => {
                    panic!("seed {}: a mirror must not acknowledge a publish", self.seed)
                }
                (Side::Source, Observation::Appended(_)) => {}
            }
        }
        if self.shards(side)[index].queued_writes() > 0 && !self.flush_scheduled[side as usize][index] {
            self.flush_scheduled[side as usize][index] = true;
            let slow = self.disk_delay_ms[side as usize];
            let delay = 1 + self.random_up_to(10) + slow;
            self.schedule(delay, Event::Flush(side, index));
        }
        match side {
            Side::Source => self.notify_watchers(index),
            Side::Sink if !self.poll_scheduled[index] => {
                self.poll_scheduled[index] = true;
                let delay = self.random_up_to(5);
                let generation = self.sink_generation;
                self.schedule(delay, Event::PollMirror(generation, index));
            }
            Side::Sink => {}
        }
    }

    /// Syncs a random prefix of a shard's queued writes.
    fn flush(&mut self, side: Side, index: usize) {
        if !self.flush_scheduled[side as usize][index] {
            return;
        }
        self.flush_scheduled[side as usize][index] = false;
        let queued = self.shards(side)[index].queued_writes() as u64;
        let count = 1 + self.random_up_to(queued);
        let now = self.time(side).0;
        let mut observations = Vec::new();
        for _ in 0..count {
            if !self.shards(side)[index].flush_one(now, &mut observations) {
                break;
            }
        }
        self.after_replica_step(side, index, observations);
    }

    fn publish(&mut self) {
        for _ in 0..=self.random_up_to(3) {
            let index = self.rng.random_range(0..SHARDS);
            let (batch, events) = self.batches[self.rng.random_range(0..self.batches.len())].clone();
            let publish = Publish {
                request: RequestId(self.next_event),
                tenant: TenantId(1),
                stream: StreamId(1),
                partition: Partition(index as u32),
                batch,
                events,
                producer: None,
                partitioning: None,
            };
            let now = self.time(Side::Source).0;
            let mut observations = Vec::new();
            self.source[index].publish(publish, now, &mut observations);
            self.after_replica_step(Side::Source, index, observations);
        }
        if !self.faults_stopped {
            let delay = self.random_up_to(60);
            self.schedule(delay, Event::Publish);
        }
    }

    // Faults.

    fn inject_fault(&mut self) {
        if self.faults_stopped {
            return;
        }
        let conn = self.random_connection();
        match self.rng.random_range(0..15) {
            0 | 1 if self.source_up => {
                self.coverage.source_crashes += 1;
                self.crash(Side::Source);
            }
            2 | 3 if self.sink_up => {
                self.coverage.sink_crashes += 1;
                self.crash(Side::Sink);
            }
            4..=6 if conn.is_some() => {
                self.coverage.cuts += 1;
                self.cut_connection(conn.unwrap_or_default());
            }
            7 if conn.is_some() => {
                self.coverage.black_holes += 1;
                if let Some(conn) = conn.and_then(|conn| self.conns.get_mut(&conn)) {
                    conn.is_black_hole = true;
                }
            }
            8 => {
                let side = self.rng.random_range(0..2);
                self.disk_delay_ms[side] = [0, 200, 5_000][self.rng.random_range(0..3)];
            }
            9 => {
                self.coverage.clock_jumps += 1;
                let side = self.rng.random_range(0..2);
                self.skew[side] = self.rng.random_range(-600_000..600_000);
            }
            10 => self.drop_next_read = true,
            11 | 12 if self.nodes > 1 => {
                self.coverage.moves += 1;
                let index = self.rng.random_range(0..SHARDS);
                self.holders[index] = random_nodes(&mut self.rng, self.nodes);
            }
            13 => {
                self.coverage.nodes_down += 1;
                let node = NodeId(self.rng.random_range(1..=self.nodes));
                self.node_down_until = (node, self.now + self.random_up_to(600));
                let node_conns = self.conns.iter().filter(|(_, conn)| conn.node == node);
                for conn in node_conns.map(|(id, _)| *id).collect::<Vec<_>>() {
                    self.cut_connection(conn);
                }
            }
            _ => {}
        }
        let delay = 20 + self.random_up_to(400);
        self.schedule(delay, Event::Fault);
    }

    fn random_connection(&mut self) -> Option<u64> {
        let open: Vec<u64> = self.conns.iter().filter(|(_, conn)| conn.open).map(|(id, _)| *id).collect();
        let pick = self.rng.random_range(0..open.len().max(1));
        open.get(pick).copied()
    }
}

/// Returns a random non-empty subset of the nodes.
fn random_nodes(rng: &mut Rng, nodes: u32) -> BTreeSet<NodeId> {
    let mut chosen: BTreeSet<NodeId> = (1..=nodes).map(NodeId).filter(|_| rng.random_bool(0.4)).collect();
    chosen.insert(NodeId(rng.random_range(1..=nodes)));
    chosen
}

fn total_bytes(frames: &[Frame]) -> u64 {
    frames.iter().map(|frame| frame.encoded_len() as u64).sum()
}

fn batch(events: u32, bytes: usize) -> Bytes {
    let mut builder = BatchBuilder::new(Codec::None);
    for i in 0..events {
        let value = Some(Bytes::from(vec![i as u8; bytes]));
        builder.push(&BatchEvent { value, ..BatchEvent::default() }).expect("a small event");
    }
    builder.build().expect("a small batch")
}
