//! Deterministic simulation of a link between two sites, driven by one seed.
//!
//! It runs the real cores (`Replica` at both ends, `Feed` and `Connections`). The source region has one or more nodes
//! that each hold some shards; a single replica stands in for all replicas of a shard. The drivers are simulated:
//! ordered channels and disks with delays, a TCP-like network that can be cut at any message or go silent forever,
//! process crashes and clock jumps.

mod ends;
mod laws;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, Event as BatchEvent};
use meridian_mirror::{
    ConnectionId, Connections, ConnectionsInput, CopyState, FaultReason, Feed, FeedEffect, FeedInput,
    LinkConfig, LinkEffect, SourceMark,
};
use meridian_shard::{Home, Input, Publish, RequestId};
use meridian_storage::Frame;
use meridian_types::{
    LeaderEpoch, NodeId, Origin, Partition, RegionId, Seq, ShardId, ShardNo, StreamId, TenantId, Timestamp,
};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

use laws::Laws;
use site::{Seen, Shard};

pub const SHARDS: usize = 3;
/// How long faults are injected.
const CHAOS: u64 = 2_500;
/// How long the link may take to converge after the faults stop.
const HEALING: u64 = 600_000;
/// The clocks' starting value, which leaves room to jump back.
const EPOCH: u64 = 10_000_000;

/// Counts the situations that the seeds have exercised, so that a test can assert its coverage.
#[derive(Debug, Default)]
pub struct Met {
    pub mirrored: u64,
    pub source_crashes: u64,
    pub sink_crashes: u64,
    pub cuts: u64,
    pub silences: u64,
    pub jumps: u64,
    pub lost_reads: u64,
    pub stalls: u64,
    pub behind: u64,
    pub differing: u64,
    pub shorter: u64,
    pub overdrawn: u64,
    pub dropped: u64,
    pub opened: u64,
    pub lost: u64,
    pub moves: u64,
    pub nodes_down: u64,
    pub withdrawn: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Side {
    Source,
    Sink,
}

/// A message from the source to the sink.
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
    Look(u64, FeedEffect),
    Advanced(u64, usize, SourceMark),
    Tell(u64, u64),
    /// The sink's watcher reads a shard's state.
    Show(u64, usize),
    Copy(u64, usize, Box<CopyState>),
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
    followed: BTreeSet<usize>,
    given: u64,
    pushed: u64,
}

/// The network's view of a connection.
struct Conn {
    on: ConnectionId,
    node: NodeId,
    open: bool,
    /// Whether the connection silently drops all messages.
    swallows: bool,
    session: Option<Session>,
    /// Credit that the sink has granted and not withdrawn, in bytes.
    given: u64,
    received: u64,
}

pub struct World {
    pub seed: u64,
    rng: Rng,
    now: u64,
    skew: [i64; 2],
    events: BTreeMap<(u64, u64), Event>,
    next_event: u64,
    /// The arrival time of each channel's last message, used to preserve order.
    channels: BTreeMap<(&'static str, u64), u64>,
    source: Vec<Shard>,
    sink: Vec<Shard>,
    source_up: bool,
    sink_up: bool,
    boot: u64,
    /// Counts the sink's restarts. Events from an earlier generation are dropped.
    sink_life: u64,
    link: Connections,
    config: LinkConfig,
    /// The connections that at least one end considers open.
    conns: BTreeMap<u64, Conn>,
    next_conn: u64,
    /// The connections that the sink considers open.
    believes: BTreeMap<ConnectionId, u64>,
    /// The current attempt number of each connection being opened.
    opening: BTreeMap<NodeId, u64>,
    /// The number of nodes in the source region.
    nodes: u32,
    holders: Vec<BTreeSet<NodeId>>,
    down: (NodeId, u64),
    turn: u32,
    showing: Vec<bool>,
    flushing: [Vec<bool>; 2],
    board: BTreeMap<ShardId, Seq>,
    quiet: bool,
    rewritten: Option<usize>,
    batches: Vec<(Bytes, u32)>,
    slow_disk: [u64; 2],
    /// Whether the source's next disk read never completes.
    loses_a_read: bool,
    way: u64,
    laws: Laws,
    trace: DefaultHasher,
    pub met: Met,
}

impl World {
    pub fn new(seed: u64, met: Met) -> Self {
        let mut rng = Rng::seed_from_u64(seed);
        let id = |no| ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(no as u16) };
        let config = LinkConfig {
            credit_bytes: [600, 4_000, 30_000][rng.random_range(0..3)],
            stall_ms: 3_000,
            retry_ms: 200,
            hosting_incarnation: 1,
        };
        let nodes = rng.random_range(1..=3);
        let holders = (0..SHARDS).map(|_| some_nodes(&mut rng, nodes)).collect();
        let batches =
            [(1, 10), (3, 40), (1, 900), (7, 300)].map(|(events, bytes)| (batch(events, bytes), events));
        let mut world = Self {
            seed,
            now: 0,
            skew: [0, 0],
            events: BTreeMap::new(),
            next_event: 0,
            channels: BTreeMap::new(),
            source: (0..SHARDS).map(|no| Shard::new(id(no), Home::Origin)).collect(),
            sink: (0..SHARDS).map(|no| Shard::new(id(no), Home::Copy)).collect(),
            source_up: false,
            sink_up: false,
            boot: 0,
            sink_life: 0,
            link: Connections::new(config, NodeId(9)),
            config,
            conns: BTreeMap::new(),
            next_conn: 0,
            believes: BTreeMap::new(),
            opening: BTreeMap::new(),
            nodes,
            holders,
            down: (NodeId(0), 0),
            turn: 0,
            showing: vec![false; SHARDS],
            flushing: [vec![false; SHARDS], vec![false; SHARDS]],
            board: BTreeMap::new(),
            quiet: false,
            rewritten: None,
            batches: batches.into(),
            slow_disk: [0, 0],
            loses_a_read: false,
            way: [1, 10, 60][rng.random_range(0..3)],
            laws: Laws::new(seed),
            trace: DefaultHasher::new(),
            met,
            rng,
        };
        world.start(Side::Source);
        world.start(Side::Sink);
        world.after(0, Event::Publish);
        world.after(100, Event::Fault);
        world.after(50, Event::Checkpoint(Side::Source));
        world.after(50, Event::Checkpoint(Side::Sink));
        world
    }

    /// Injects faults, stops them and waits for the link to converge. Returns the trace hash and the coverage.
    pub fn heal(mut self) -> (u64, Met) {
        self.chaos();
        self.calm();
        self.until_well();
        (self.trace.finish(), self.met)
    }

    /// Runs a scenario in which the source restarts with a diverged history of one shard.
    pub fn rewrite(mut self) -> (u64, Met) {
        self.chaos();
        // The mirror needs at least one frame to diverge from.
        while self.sink.iter().all(|shard| shard.durable.is_empty()) {
            self.next();
        }
        let no = self.rng.random_range(0..SHARDS);
        let no = if self.sink[no].durable.is_empty() {
            self.sink.iter().position(|shard| !shard.durable.is_empty()).unwrap_or(no)
        } else {
            no
        };
        self.crash(Side::Source);
        let keep = self.rng.random_range(0..self.sink[no].durable.len());
        let promises_too = self.rng.random_bool(0.5);
        self.source[no].rewind(keep, promises_too);
        self.rewritten = Some(no);
        self.laws.freeze(no);
        // Extend the new history, so that it is sometimes shorter and sometimes longer than the mirror.
        for _ in 0..self.rng.random_range(0..200) {
            self.next();
        }
        self.calm();
        self.until_well();
        let status = self.link.status(self.time(Side::Sink));
        let fault = status.faults.iter().find(|fault| fault.shard == self.sink[no].id);
        match fault.map(|fault| fault.reason) {
            Some(FaultReason::ChainDiffers) => self.met.differing += 1,
            Some(FaultReason::OriginShorter) => self.met.shorter += 1,
            other => panic!("seed {}: the link should be faulted, but is {other:?}", self.seed),
        }
        assert_eq!(status.faults.len(), 1, "seed {}: {:?}", self.seed, status.faults);
        (self.trace.finish(), self.met)
    }

    fn chaos(&mut self) {
        while self.now < CHAOS {
            self.next();
        }
    }

    /// Stops injecting faults. Crashed processes still restart.
    fn calm(&mut self) {
        self.quiet = true;
        self.slow_disk = [0, 0];
    }

    fn until_well(&mut self) {
        let deadline = self.now + HEALING;
        while !self.is_well() {
            assert!(self.now < deadline, "seed {}: it does not get well: {}", self.seed, self.describe());
            self.next();
        }
        for no in (0..SHARDS).filter(|no| Some(*no) != self.rewritten) {
            self.laws.caught_up(no, &self.sink[no]);
            self.met.mirrored += self.sink[no].durable.len() as u64;
        }
        let status = self.link.status(self.time(Side::Sink));
        if self.rewritten.is_none() {
            assert_eq!((status.events, status.bytes), (0, 0), "seed {}", self.seed);
            assert!(status.faults.is_empty(), "seed {}: {:?}", self.seed, status.faults);
        }
        self.met.stalls += status.stalls;
    }

    /// Whether all shards are caught up, durable and reported, and all credit is refunded.
    fn is_well(&self) -> bool {
        let believed = || self.believes.values().filter_map(|conn| self.conns.get(conn)?.session.as_ref());
        if believed().count() != self.believes.len() || !self.believes.contains_key(&ConnectionId::Main) {
            return false;
        }
        let caught_up = (0..SHARDS).filter(|no| Some(*no) != self.rewritten).all(|no| {
            let (source, sink) = (&self.source[no], &self.sink[no]);
            let end = source.appended();
            source.is_ready()
                && source.applied() == end
                && sink.applied() == end
                && self.board.get(&sink.id) == Some(&Seq(end))
        });
        let faulted = self.rewritten.is_none_or(|no| {
            let status = self.link.status(self.time(Side::Sink));
            self.source[no].is_ready() && status.faults.iter().any(|fault| fault.shard == self.sink[no].id)
        });
        let out: i64 = believed().map(|session| session.given as i64 - session.pushed as i64).sum();
        caught_up && faulted && self.opening.is_empty() && out == self.config.credit_bytes as i64
    }

    fn describe(&self) -> String {
        let logs: Vec<String> = (0..SHARDS)
            .map(|no| {
                let (source, sink) = (&self.source[no], &self.sink[no]);
                format!("{}/{} → {}/{}", source.applied(), source.appended(), sink.applied(), sink.appended())
            })
            .collect();
        let session = |conn: &Conn| conn.session.as_ref().map(|session| (session.given, session.pushed));
        let credit: Vec<_> = self.conns.values().map(|conn| (conn.on, conn.node, session(conn))).collect();
        format!(
            "applied/appended {logs:?}, given and pushed {credit:?} of {}, board {:?}, holders {:?}, link {:?}",
            self.config.credit_bytes, self.board, self.holders, self.link
        )
    }

    /// Returns a site's skewed clock.
    fn time(&self, side: Side) -> Timestamp {
        Timestamp((EPOCH + self.now).saturating_add_signed(self.skew[side as usize]))
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.events.insert((self.now + delay, self.next_event), event);
        self.next_event += 1;
    }

    /// Schedules an event no earlier than the previous one on the same channel.
    fn in_order(&mut self, channel: (&'static str, u64), delay: u64, event: Event) {
        let at = (self.now + delay).max(self.channels.get(&channel).copied().unwrap_or(0));
        self.channels.insert(channel, at);
        self.events.insert((at, self.next_event), event);
        self.next_event += 1;
    }

    fn some(&mut self, most: u64) -> u64 {
        self.rng.random_range(0..=most)
    }

    fn next(&mut self) {
        let ((at, number), event) = self.events.pop_first().expect("there is always a publish or a tick");
        self.now = at;
        (at, number, std::mem::discriminant(&event)).hash(&mut self.trace);
        match event {
            Event::Publish => self.publish(),
            Event::Flush(side, no) => self.flush(side, no),
            Event::Checkpoint(side) => {
                let no = self.rng.random_range(0..SHARDS);
                self.shards(side)[no].checkpoint();
                let delay = self.some(300);
                self.after(delay, Event::Checkpoint(side));
            }
            Event::Start(side) if !self.is_up(side) => self.start(side),
            Event::Request(conn, request) => self.request(conn, request),
            Event::Response(conn, response) => self.response(conn, response),
            Event::Look(conn, effect) => self.look(conn, effect),
            Event::Advanced(conn, no, mark) => {
                let shard = self.source[no].id;
                self.feed(conn, FeedInput::Advanced(shard, mark));
            }
            Event::Open(life, node, attempt) if life == self.sink_life => self.open_another(node, attempt),
            Event::Tell(conn, count) => {
                if self.has_session(conn) {
                    self.end_what_has_left(conn);
                    self.feed(conn, FeedInput::TellMarks { all: count.is_multiple_of(10) });
                    self.after(100, Event::Tell(conn, count + 1));
                }
            }
            Event::Show(life, no) if life == self.sink_life => {
                self.showing[no] = false;
                if let Some(state) = self.sink[no].copy_state() {
                    let delay = self.some(8);
                    self.in_order(("copies", life), delay, Event::Copy(life, no, Box::new(state)));
                }
            }
            Event::Copy(life, no, state) if life == self.sink_life => {
                let shard = self.sink[no].id;
                (shard.no.0, state.appended.0, state.durable.0).hash(&mut self.trace);
                self.link(ConnectionsInput::Copy(shard, *state));
            }
            Event::Append(life, no, epoch, frames) if life == self.sink_life => {
                for frame in frames {
                    self.on_shard(Side::Sink, no, Input::Copy { epoch, frame });
                }
            }
            Event::Tick(life) if life == self.sink_life => {
                self.link(ConnectionsInput::Tick);
                self.after(100, Event::Tick(life));
            }
            Event::Connect(life) if life == self.sink_life => self.connect(),
            Event::Lost(conn) => self.lost(conn),
            Event::Fault => self.fault(),
            _ => self.met.dropped += 1,
        }
        self.check();
    }

    fn check(&mut self) {
        for no in 0..SHARDS {
            self.laws.follow(no, &self.source[no]);
        }
        if !self.believes.is_empty() && self.rewritten.is_none() {
            let believed = self.believes.values().filter_map(|conn| self.conns.get(conn));
            let may_come: Vec<i64> = believed.map(|conn| conn.given as i64 - conn.received as i64).collect();
            // The main connection plus one per node, since its node may already have an extra connection.
            let most_connections = 1 + u64::from(self.nodes);
            self.laws.credit(self.config.credit_bytes, &may_come, most_connections, &self.sink);
        }
    }

    fn is_up(&self, side: Side) -> bool {
        match side {
            Side::Source => self.source_up,
            Side::Sink => self.sink_up,
        }
    }

    fn shards(&mut self, side: Side) -> &mut Vec<Shard> {
        match side {
            Side::Source => &mut self.source,
            Side::Sink => &mut self.sink,
        }
    }

    // Sites.

    fn start(&mut self, side: Side) {
        self.boot += 1;
        let boot = self.boot;
        let now = self.time(side).0;
        for no in 0..SHARDS {
            let mut seen = Vec::new();
            self.shards(side)[no].start(boot, now, &mut seen);
            self.saw(side, no, seen);
        }
        match side {
            Side::Source => self.source_up = true,
            Side::Sink => {
                self.sink_up = true;
                self.link = Connections::new(self.config, NodeId(9));
                let life = self.sink_life;
                self.after(0, Event::Tick(life));
                let delay = self.some(100);
                self.after(delay, Event::Connect(life));
            }
        }
    }

    fn crash(&mut self, side: Side) {
        for no in 0..SHARDS {
            let queued = self.shards(side)[no].queued() as u64;
            let keep = self.some(queued) as usize;
            self.shards(side)[no].crash(keep);
            self.flushing[side as usize][no] = false;
        }
        match side {
            Side::Source => {
                self.source_up = false;
                self.board.clear();
                for conn in self.conns.keys().copied().collect::<Vec<_>>() {
                    self.end_connection(conn);
                }
            }
            Side::Sink => {
                self.sink_up = false;
                self.sink_life += 1;
                self.believes.clear();
                self.opening.clear();
                self.showing = vec![false; SHARDS];
                self.laws.hand_over_nothing();
                self.met.stalls += self.link.status(self.time(Side::Sink)).stalls;
                self.conns.clear();
            }
        }
        let delay = self.some(400);
        self.after(delay, Event::Start(side));
    }

    fn on_shard(&mut self, side: Side, no: usize, input: Input) {
        let now = self.time(side).0;
        let mut seen = Vec::new();
        self.shards(side)[no].step(input, now, &mut seen);
        self.saw(side, no, seen);
    }

    /// Checks a replica's outputs and schedules the resulting flush and notifications.
    fn saw(&mut self, side: Side, no: usize, seen: Vec<Seen>) {
        for one in seen {
            match (side, one) {
                (Side::Sink, Seen::Appended(frame)) => self.laws.copied(no, &frame),
                (Side::Source, Seen::Acked(ack)) => self.laws.acked(no, ack, &self.source[no]),
                (Side::Sink, Seen::Acked(_)) => panic!("seed {}: a copy acknowledges nothing", self.seed),
                (Side::Source, Seen::Appended(_)) => {}
            }
        }
        if self.shards(side)[no].queued() > 0 && !self.flushing[side as usize][no] {
            self.flushing[side as usize][no] = true;
            let slow = self.slow_disk[side as usize];
            let delay = 1 + self.some(10) + slow;
            self.after(delay, Event::Flush(side, no));
        }
        match side {
            Side::Source => self.advanced(no),
            Side::Sink if !self.showing[no] => {
                self.showing[no] = true;
                let delay = self.some(5);
                let life = self.sink_life;
                self.after(delay, Event::Show(life, no));
            }
            Side::Sink => {}
        }
    }

    /// Syncs a random prefix of a shard's queued writes.
    fn flush(&mut self, side: Side, no: usize) {
        if !self.flushing[side as usize][no] {
            return;
        }
        self.flushing[side as usize][no] = false;
        let queued = self.shards(side)[no].queued() as u64;
        let count = 1 + self.some(queued);
        let now = self.time(side).0;
        let mut seen = Vec::new();
        for _ in 0..count {
            if !self.shards(side)[no].flush_one(now, &mut seen) {
                break;
            }
        }
        self.saw(side, no, seen);
    }

    fn publish(&mut self) {
        for _ in 0..=self.some(3) {
            let no = self.rng.random_range(0..SHARDS);
            let (batch, events) = self.batches[self.rng.random_range(0..self.batches.len())].clone();
            let publish = Publish {
                request: RequestId(self.next_event),
                tenant: TenantId(1),
                stream: StreamId(1),
                partition: Partition(no as u32),
                batch,
                events,
                producer: None,
                choice: None,
            };
            let now = self.time(Side::Source).0;
            let mut seen = Vec::new();
            self.source[no].publish(publish, now, &mut seen);
            self.saw(Side::Source, no, seen);
        }
        if !self.quiet {
            let delay = self.some(60);
            self.after(delay, Event::Publish);
        }
    }

    // Faults.

    fn fault(&mut self) {
        if self.quiet {
            return;
        }
        let conn = self.some_connection();
        match self.rng.random_range(0..15) {
            0 | 1 if self.source_up => {
                self.met.source_crashes += 1;
                self.crash(Side::Source);
            }
            2 | 3 if self.sink_up => {
                self.met.sink_crashes += 1;
                self.crash(Side::Sink);
            }
            4..=6 if conn.is_some() => {
                self.met.cuts += 1;
                self.end_connection(conn.unwrap_or_default());
            }
            7 if conn.is_some() => {
                self.met.silences += 1;
                if let Some(conn) = conn.and_then(|conn| self.conns.get_mut(&conn)) {
                    conn.swallows = true;
                }
            }
            8 => {
                let side = self.rng.random_range(0..2);
                self.slow_disk[side] = [0, 200, 5_000][self.rng.random_range(0..3)];
            }
            9 => {
                self.met.jumps += 1;
                let side = self.rng.random_range(0..2);
                self.skew[side] = self.rng.random_range(-600_000..600_000);
            }
            10 => self.loses_a_read = true,
            11 | 12 if self.nodes > 1 => {
                self.met.moves += 1;
                let no = self.rng.random_range(0..SHARDS);
                self.holders[no] = some_nodes(&mut self.rng, self.nodes);
            }
            13 => {
                self.met.nodes_down += 1;
                let node = NodeId(self.rng.random_range(1..=self.nodes));
                self.down = (node, self.now + self.some(600));
                let of_node = self.conns.iter().filter(|(_, conn)| conn.node == node);
                for conn in of_node.map(|(id, _)| *id).collect::<Vec<_>>() {
                    self.end_connection(conn);
                }
            }
            _ => {}
        }
        let delay = 20 + self.some(400);
        self.after(delay, Event::Fault);
    }

    fn some_connection(&mut self) -> Option<u64> {
        let open: Vec<u64> = self.conns.iter().filter(|(_, conn)| conn.open).map(|(id, _)| *id).collect();
        let one = self.rng.random_range(0..open.len().max(1));
        open.get(one).copied()
    }
}

/// Returns a random non-empty subset of the nodes.
fn some_nodes(rng: &mut Rng, nodes: u32) -> BTreeSet<NodeId> {
    let mut some: BTreeSet<NodeId> = (1..=nodes).map(NodeId).filter(|_| rng.random_bool(0.4)).collect();
    some.insert(NodeId(rng.random_range(1..=nodes)));
    some
}

fn bytes_of(frames: &[Frame]) -> u64 {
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
