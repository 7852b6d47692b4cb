//! Deterministic simulation of a link between two regions, driven by one seed.
//!
//! The simulation runs the real cores (`Replica` at both ends, `Feed` and `LinkConnections`). The source region has one
//! or more nodes that each hold some shards; a single replica stands in for all replicas of a shard. Everything around
//! the cores is simulated: ordered channels and disks with delays, a TCP-like network that can be cut at any message or
//! go silent forever, process crashes and clock jumps.

mod drivers;
mod invariants;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, Event as BatchEvent};
use meridian_mirror::{
    ConnectionId, ConnectionsInput, FaultReason, Feed, FeedEffect, FeedInput, LinkConfig, LinkConnections,
    LinkEffect, MirrorState, SourcePosition,
};
use meridian_shard::{ReplicaInput, RequestId, ShardKind, ShardPublishRequest};
use meridian_storage::Frame;
use meridian_types::{
    LeaderEpoch, NodeId, Origin, Partition, RegionId, Seq, ShardId, ShardNo, StreamId, TenantId, Timestamp,
};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

use invariants::InvariantChecker;
use site::{ReplicaOutput, SimShard};

pub const SHARD_COUNT: usize = 3;
/// How long faults are injected.
const FAULT_PERIOD_MS: u64 = 2_500;
/// How long the link may take to converge after the faults stop.
const RECOVERY_TIMEOUT_MS: u64 = 600_000;
/// The clocks' starting value, which leaves room to jump back.
const CLOCK_BASE_MS: u64 = 10_000_000;

/// Counts the situations that the seeds have exercised, so that a test can assert its coverage.
#[derive(Debug, Default)]
pub struct Coverage {
    pub mirrored_frames: u64,
    pub source_crashes: u64,
    pub mirror_crashes: u64,
    pub connection_cuts: u64,
    pub black_holes: u64,
    pub clock_jump_count: u64,
    pub lost_reads: u64,
    pub stall_count: u64,
    pub behind_rejections: u64,
    pub divergence_faults: u64,
    pub origin_shorter_faults: u64,
    pub credit_overdrafts: u64,
    pub stale_events: u64,
    pub extra_connections_opened: u64,
    pub extra_connections_lost: u64,
    pub replica_moves: u64,
    pub node_outages: u64,
    pub credit_withdrawals: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LinkSide {
    Source,
    Sink,
}

/// A message from the source to the mirroring side.
enum SourceReply {
    Feed(FeedEffect),
    Pong(Duration),
}

enum SimEvent {
    Publish,
    Flush(LinkSide, usize),
    Checkpoint(LinkSide),
    Start(LinkSide),
    /// A message in flight to the source.
    Request(u64, LinkEffect),
    /// A message in flight to the mirroring side.
    Response(u64, SourceReply),
    /// A disk read that the source's feed requested.
    DiskRead(u64, FeedEffect),
    SourceAdvanced(u64, usize, SourcePosition),
    SendMarks(u64, u64),
    /// The mirror polls the state of one of its local shards.
    PollMirror(u64, usize),
    MirrorChanged(u64, usize, Box<MirrorState>),
    Append(u64, usize, LeaderEpoch, Vec<Frame>),
    Tick(u64),
    Connect(u64),
    /// An attempt to open an extra connection completes.
    Open(u64, NodeId, u64),
    /// The mirroring side notices that a connection is lost.
    ConnectionLost(u64),
    Fault,
}

/// The source's end of a connection.
struct SourceSession {
    feed: Feed,
    watched_shards: BTreeSet<usize>,
    granted_bytes: u64,
    pushed_bytes: u64,
}

/// The network's view of a connection.
struct SimConnection {
    id: ConnectionId,
    node: NodeId,
    is_open: bool,
    /// Whether the connection silently drops all messages.
    is_black_hole: bool,
    session: Option<SourceSession>,
    /// Credit that the mirroring side has granted and not withdrawn, in bytes.
    granted_bytes: u64,
    received_bytes: u64,
}

pub struct Simulation {
    pub seed: u64,
    rng: Rng,
    now_ms: u64,
    clock_skew_ms: [i64; 2],
    events: BTreeMap<(u64, u64), SimEvent>,
    next_event_id: u64,
    /// The arrival time of each channel's last message, used to preserve order.
    last_arrival_ms: BTreeMap<(&'static str, u64), u64>,
    source_shards: Vec<SimShard>,
    mirror_shards: Vec<SimShard>,
    is_source_up: bool,
    mirror_up: bool,
    boot_count: u64,
    /// Number of restarts of the mirroring side. Simulation events scheduled before its last restart are dropped.
    mirror_restart_count: u64,
    link: LinkConnections,
    config: LinkConfig,
    /// The connections that at least one end considers open.
    connections: BTreeMap<u64, SimConnection>,
    last_connection_id: u64,
    /// The connections that the mirroring side considers open.
    mirror_conns: BTreeMap<ConnectionId, u64>,
    /// The current attempt number of each connection being opened.
    pending_dials: BTreeMap<NodeId, u64>,
    /// The number of nodes in the source region.
    source_node_count: u32,
    replica_nodes: Vec<BTreeSet<NodeId>>,
    node_down_until: (NodeId, u64),
    dial_cursor: u32,
    poll_scheduled_by_shard: Vec<bool>,
    flush_scheduled: [Vec<bool>; 2],
    durable_marks: BTreeMap<ShardId, Seq>,
    faults_stopped: bool,
    diverged_shard: Option<usize>,
    batches: Vec<(Bytes, u32)>,
    disk_delay_ms_by_side: [u64; 2],
    /// Whether the source's next disk read never completes.
    drop_next_read: bool,
    latency_ms: u64,
    invariants: InvariantChecker,
    trace_hasher: DefaultHasher,
    pub coverage: Coverage,
}

impl Simulation {
    pub fn new(seed: u64, coverage: Coverage) -> Self {
        let mut rng = Rng::seed_from_u64(seed);
        let id =
            |shard_index| ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(shard_index as u16) };
        let config = LinkConfig {
            credit_bytes: [600, 4_000, 30_000][rng.random_range(0..3)],
            stall_timeout_ms: 3_000,
            fetch_retry_delay_ms: 200,
            local_incarnation: 1,
        };
        let source_node_count = rng.random_range(1..=3);
        let replica_nodes = (0..SHARD_COUNT).map(|_| random_nodes(&mut rng, source_node_count)).collect();
        let batches = [(1, 10), (3, 40), (1, 900), (7, 300)]
            .map(|(events, bytes)| (build_batch(events, bytes), events));
        let mut sim = Self {
            seed,
            now_ms: 0,
            clock_skew_ms: [0, 0],
            events: BTreeMap::new(),
            next_event_id: 0,
            last_arrival_ms: BTreeMap::new(),
            source_shards: (0..SHARD_COUNT)
                .map(|shard_index| SimShard::new(id(shard_index), ShardKind::Origin))
                .collect(),
            mirror_shards: (0..SHARD_COUNT)
                .map(|shard_index| SimShard::new(id(shard_index), ShardKind::Mirror))
                .collect(),
            is_source_up: false,
            mirror_up: false,
            boot_count: 0,
            mirror_restart_count: 0,
            link: LinkConnections::new(config, NodeId(9)),
            config,
            connections: BTreeMap::new(),
            last_connection_id: 0,
            mirror_conns: BTreeMap::new(),
            pending_dials: BTreeMap::new(),
            source_node_count,
            replica_nodes,
            node_down_until: (NodeId(0), 0),
            dial_cursor: 0,
            poll_scheduled_by_shard: vec![false; SHARD_COUNT],
            flush_scheduled: [vec![false; SHARD_COUNT], vec![false; SHARD_COUNT]],
            durable_marks: BTreeMap::new(),
            faults_stopped: false,
            diverged_shard: None,
            batches: batches.into(),
            disk_delay_ms_by_side: [0, 0],
            drop_next_read: false,
            latency_ms: [1, 10, 60][rng.random_range(0..3)],
            invariants: InvariantChecker::new(seed),
            trace_hasher: DefaultHasher::new(),
            coverage,
            rng,
        };
        sim.start(LinkSide::Source);
        sim.start(LinkSide::Sink);
        sim.schedule(0, SimEvent::Publish);
        sim.schedule(100, SimEvent::Fault);
        sim.schedule(50, SimEvent::Checkpoint(LinkSide::Source));
        sim.schedule(50, SimEvent::Checkpoint(LinkSide::Sink));
        sim
    }

    /// Injects faults, stops them and waits for the link to converge. Returns the trace hash and the coverage.
    pub fn run_with_recovery(mut self) -> (u64, Coverage) {
        self.run_chaos();
        self.stop_faults();
        self.run_until_converged();
        (self.trace_hasher.finish(), self.coverage)
    }

    /// Runs a scenario in which the source restarts with a diverged history of one shard.
    pub fn run_with_divergence(mut self) -> (u64, Coverage) {
        self.run_chaos();
        // The mirror needs at least one frame to diverge from.
        while self.mirror_shards.iter().all(|shard| shard.durable_frames.is_empty()) {
            self.step();
        }
        let shard_index = self.rng.random_range(0..SHARD_COUNT);
        let shard_index = if self.mirror_shards[shard_index].durable_frames.is_empty() {
            self.mirror_shards
                .iter()
                .position(|shard| !shard.durable_frames.is_empty())
                .unwrap_or(shard_index)
        } else {
            shard_index
        };
        self.crash(LinkSide::Source);
        let retained_count = self.rng.random_range(0..self.mirror_shards[shard_index].durable_frames.len());
        let should_reset_promise = self.rng.random_bool(0.5);
        self.source_shards[shard_index].rewind_durable_log(retained_count, should_reset_promise);
        self.diverged_shard = Some(shard_index);
        self.invariants.stop_recording_shard(shard_index);
        // Extend the new history, so that it is sometimes shorter and sometimes longer than the mirror.
        for _ in 0..self.rng.random_range(0..200) {
            self.step();
        }
        self.stop_faults();
        self.run_until_converged();
        let status = self.link.status(self.skewed_time(LinkSide::Sink));
        let fault = status.faults.iter().find(|fault| fault.shard == self.mirror_shards[shard_index].id);
        match fault.map(|fault| fault.reason) {
            Some(FaultReason::ChainHashMismatch) => self.coverage.divergence_faults += 1,
            Some(FaultReason::OriginLogShorter) => self.coverage.origin_shorter_faults += 1,
            other => panic!("seed {}: the link should be faulted, but is {other:?}", self.seed),
        }
        assert_eq!(status.faults.len(), 1, "seed {}: {:?}", self.seed, status.faults);
        (self.trace_hasher.finish(), self.coverage)
    }

    fn run_chaos(&mut self) {
        while self.now_ms < FAULT_PERIOD_MS {
            self.step();
        }
    }

    /// Stops injecting faults. Crashed processes still restart.
    fn stop_faults(&mut self) {
        self.faults_stopped = true;
        self.disk_delay_ms_by_side = [0, 0];
    }

    fn run_until_converged(&mut self) {
        let deadline = self.now_ms + RECOVERY_TIMEOUT_MS;
        while !self.has_converged() {
            assert!(
                self.now_ms < deadline,
                "seed {}: it does not get well: {}",
                self.seed,
                self.describe_state()
            );
            self.step();
        }
        for shard_index in (0..SHARD_COUNT).filter(|shard_index| Some(*shard_index) != self.diverged_shard) {
            self.invariants.check_caught_up(shard_index, &self.mirror_shards[shard_index]);
            self.coverage.mirrored_frames += self.mirror_shards[shard_index].durable_frames.len() as u64;
        }
        let status = self.link.status(self.skewed_time(LinkSide::Sink));
        if self.diverged_shard.is_none() {
            assert_eq!((status.lag_events, status.lag_bytes), (0, 0), "seed {}", self.seed);
            assert!(status.faults.is_empty(), "seed {}: {:?}", self.seed, status.faults);
        }
        self.coverage.stall_count += status.stall_count;
    }

    /// Whether every mirrored shard has caught up and been reported to the source as durable, and all flow-control
    /// credit has been returned.
    fn has_converged(&self) -> bool {
        let active_connections =
            || self.mirror_conns.values().filter_map(|conn| self.connections.get(conn)?.session.as_ref());
        if active_connections().count() != self.mirror_conns.len()
            || !self.mirror_conns.contains_key(&ConnectionId::Main)
        {
            return false;
        }
        let all_caught_up = (0..SHARD_COUNT)
            .filter(|shard_index| Some(*shard_index) != self.diverged_shard)
            .all(|shard_index| {
                let (source, mirror) = (&self.source_shards[shard_index], &self.mirror_shards[shard_index]);
                let source_end_seq = source.appended_seq();
                source.is_ready()
                    && source.applied_seq() == source_end_seq
                    && mirror.applied_seq() == source_end_seq
                    && self.durable_marks.get(&mirror.id) == Some(&Seq(source_end_seq))
            });
        let is_divergence_reported = self.diverged_shard.is_none_or(|shard_index| {
            let status = self.link.status(self.skewed_time(LinkSide::Sink));
            self.source_shards[shard_index].is_ready()
                && status.faults.iter().any(|fault| fault.shard == self.mirror_shards[shard_index].id)
        });
        let unused_credit: i64 = active_connections()
            .map(|session| session.granted_bytes as i64 - session.pushed_bytes as i64)
            .sum();
        all_caught_up
            && is_divergence_reported
            && self.pending_dials.is_empty()
            && unused_credit == self.config.credit_bytes as i64
    }

    fn describe_state(&self) -> String {
        let log_summaries: Vec<String> = (0..SHARD_COUNT)
            .map(|shard_index| {
                let (source, sink) = (&self.source_shards[shard_index], &self.mirror_shards[shard_index]);
                format!(
                    "{}/{} → {}/{}",
                    source.applied_seq(),
                    source.appended_seq(),
                    sink.applied_seq(),
                    sink.appended_seq()
                )
            })
            .collect();
        let session_bytes = |conn: &SimConnection| {
            conn.session.as_ref().map(|session| (session.granted_bytes, session.pushed_bytes))
        };
        let credit_by_connection: Vec<_> =
            self.connections.values().map(|conn| (conn.id, conn.node, session_bytes(conn))).collect();
        format!(
            "applied/appended {log_summaries:?}, given and pushed {credit_by_connection:?} of {}, board {:?}, holders {:?}, link {:?}",
            self.config.credit_bytes, self.durable_marks, self.replica_nodes, self.link
        )
    }

    /// Returns a site's skewed clock.
    fn skewed_time(&self, side: LinkSide) -> Timestamp {
        Timestamp((CLOCK_BASE_MS + self.now_ms).saturating_add_signed(self.clock_skew_ms[side as usize]))
    }

    fn schedule(&mut self, delay_ms: u64, event: SimEvent) {
        self.events.insert((self.now_ms + delay_ms, self.next_event_id), event);
        self.next_event_id += 1;
    }

    /// Schedules an event no earlier than the previous one on the same channel.
    fn schedule_in_order(&mut self, channel: (&'static str, u64), delay_ms: u64, event: SimEvent) {
        let due_ms = (self.now_ms + delay_ms).max(self.last_arrival_ms.get(&channel).copied().unwrap_or(0));
        self.last_arrival_ms.insert(channel, due_ms);
        self.events.insert((due_ms, self.next_event_id), event);
        self.next_event_id += 1;
    }

    fn random_up_to(&mut self, max: u64) -> u64 {
        self.rng.random_range(0..=max)
    }

    fn step(&mut self) {
        let ((due_ms, event_id), event) =
            self.events.pop_first().expect("there is always a publish or a tick");
        self.now_ms = due_ms;
        (due_ms, event_id, std::mem::discriminant(&event)).hash(&mut self.trace_hasher);
        match event {
            SimEvent::Publish => self.publish(),
            SimEvent::Flush(side, shard_index) => self.flush(side, shard_index),
            SimEvent::Checkpoint(side) => {
                let shard_index = self.rng.random_range(0..SHARD_COUNT);
                self.shards(side)[shard_index].checkpoint_index();
                let delay_ms = self.random_up_to(300);
                self.schedule(delay_ms, SimEvent::Checkpoint(side));
            }
            SimEvent::Start(side) if !self.is_up(side) => self.start(side),
            SimEvent::Request(conn, request) => self.handle_request(conn, request),
            SimEvent::Response(conn, response) => self.handle_response(conn, response),
            SimEvent::DiskRead(conn, effect) => self.complete_read(conn, effect),
            SimEvent::SourceAdvanced(conn, shard_index, mark) => {
                let shard = self.source_shards[shard_index].id;
                self.step_feed(conn, FeedInput::PositionAdvanced(shard, mark));
            }
            SimEvent::Open(generation, node, attempt) if generation == self.mirror_restart_count => {
                self.finish_dial(node, attempt)
            }
            SimEvent::SendMarks(conn, count) => {
                if self.has_session(conn) {
                    self.reject_moved_shards(conn);
                    self.step_feed(
                        conn,
                        FeedInput::SendPositions { include_unchanged: count.is_multiple_of(10) },
                    );
                    self.schedule(100, SimEvent::SendMarks(conn, count + 1));
                }
            }
            SimEvent::PollMirror(generation, shard_index) if generation == self.mirror_restart_count => {
                self.poll_scheduled_by_shard[shard_index] = false;
                if let Some(state) = self.mirror_shards[shard_index].mirror_state() {
                    let report_delay_ms = self.random_up_to(8);
                    self.schedule_in_order(
                        ("copies", generation),
                        report_delay_ms,
                        SimEvent::MirrorChanged(generation, shard_index, Box::new(state)),
                    );
                }
            }
            SimEvent::MirrorChanged(generation, shard_index, state)
                if generation == self.mirror_restart_count =>
            {
                let shard = self.mirror_shards[shard_index].id;
                (shard.no.0, state.appended_seq.0, state.durable_seq.0).hash(&mut self.trace_hasher);
                self.step_link(ConnectionsInput::MirrorChanged(shard, *state));
            }
            SimEvent::Append(generation, shard_index, epoch, frames)
                if generation == self.mirror_restart_count =>
            {
                for frame in frames {
                    self.step_shard(
                        LinkSide::Sink,
                        shard_index,
                        ReplicaInput::AppendMirrored { epoch, frame },
                    );
                }
            }
            SimEvent::Tick(generation) if generation == self.mirror_restart_count => {
                self.step_link(ConnectionsInput::Tick);
                self.schedule(100, SimEvent::Tick(generation));
            }
            SimEvent::Connect(generation) if generation == self.mirror_restart_count => self.connect(),
            SimEvent::ConnectionLost(conn) => self.on_connection_lost(conn),
            SimEvent::Fault => self.inject_fault(),
            _ => self.coverage.stale_events += 1,
        }
        self.check_invariants();
    }

    fn check_invariants(&mut self) {
        for shard_index in 0..SHARD_COUNT {
            self.invariants.record_committed(shard_index, &self.source_shards[shard_index]);
        }
        if !self.mirror_conns.is_empty() && self.diverged_shard.is_none() {
            let active_connections = self.mirror_conns.values().filter_map(|conn| self.connections.get(conn));
            let unused_credit: Vec<i64> = active_connections
                .map(|conn| conn.granted_bytes as i64 - conn.received_bytes as i64)
                .collect();
            // Allow the main connection plus one per node, because the main connection's node may also have an extra
            // connection.
            let max_connections = 1 + u64::from(self.source_node_count);
            self.invariants.check_credit(
                self.config.credit_bytes,
                &unused_credit,
                max_connections,
                &self.mirror_shards,
            );
        }
    }

    fn is_up(&self, side: LinkSide) -> bool {
        match side {
            LinkSide::Source => self.is_source_up,
            LinkSide::Sink => self.mirror_up,
        }
    }

    fn shards(&mut self, side: LinkSide) -> &mut Vec<SimShard> {
        match side {
            LinkSide::Source => &mut self.source_shards,
            LinkSide::Sink => &mut self.mirror_shards,
        }
    }

    fn start(&mut self, side: LinkSide) {
        self.boot_count += 1;
        let boot = self.boot_count;
        let now = self.skewed_time(side).0;
        for shard_index in 0..SHARD_COUNT {
            let mut observations = Vec::new();
            self.shards(side)[shard_index].start(boot, now, &mut observations);
            self.after_replica_step(side, shard_index, observations);
        }
        match side {
            LinkSide::Source => self.is_source_up = true,
            LinkSide::Sink => {
                self.mirror_up = true;
                self.link = LinkConnections::new(self.config, NodeId(9));
                let mirror_generation = self.mirror_restart_count;
                self.schedule(0, SimEvent::Tick(mirror_generation));
                let delay_ms = self.random_up_to(100);
                self.schedule(delay_ms, SimEvent::Connect(mirror_generation));
            }
        }
    }

    fn crash(&mut self, side: LinkSide) {
        for shard_index in 0..SHARD_COUNT {
            let queued_writes = self.shards(side)[shard_index].queued_writes() as u64;
            let surviving_write_count = self.random_up_to(queued_writes) as usize;
            self.shards(side)[shard_index].crash(surviving_write_count);
            self.flush_scheduled[side as usize][shard_index] = false;
        }
        match side {
            LinkSide::Source => {
                self.is_source_up = false;
                self.durable_marks.clear();
                for conn in self.connections.keys().copied().collect::<Vec<_>>() {
                    self.cut_connection(conn);
                }
            }
            LinkSide::Sink => {
                self.mirror_up = false;
                self.mirror_restart_count += 1;
                self.mirror_conns.clear();
                self.pending_dials.clear();
                self.poll_scheduled_by_shard = vec![false; SHARD_COUNT];
                self.invariants.clear_buffered_batches();
                self.coverage.stall_count += self.link.status(self.skewed_time(LinkSide::Sink)).stall_count;
                self.connections.clear();
            }
        }
        let delay_ms = self.random_up_to(400);
        self.schedule(delay_ms, SimEvent::Start(side));
    }

    fn step_shard(&mut self, side: LinkSide, shard_index: usize, input: ReplicaInput) {
        let now = self.skewed_time(side).0;
        let mut observations = Vec::new();
        self.shards(side)[shard_index].step(input, now, &mut observations);
        self.after_replica_step(side, shard_index, observations);
    }

    /// Checks a replica's outputs and schedules the resulting flush and notifications.
    fn after_replica_step(&mut self, side: LinkSide, shard_index: usize, observations: Vec<ReplicaOutput>) {
        for observation in observations {
            match (side, observation) {
                (LinkSide::Sink, ReplicaOutput::Appended(frame)) => {
                    self.invariants.check_mirrored(shard_index, &frame)
                }
                (LinkSide::Source, ReplicaOutput::Acked(ack)) => {
                    self.invariants.check_ack(shard_index, ack, &self.source_shards[shard_index])
                }
                (LinkSide::Sink, ReplicaOutput::Acked(_)) => {
                    panic!("seed {}: a mirror must not acknowledge a publish", self.seed)
                }
                (LinkSide::Source, ReplicaOutput::Appended(_)) => {}
            }
        }
        if self.shards(side)[shard_index].queued_writes() > 0
            && !self.flush_scheduled[side as usize][shard_index]
        {
            self.flush_scheduled[side as usize][shard_index] = true;
            let disk_delay_ms = self.disk_delay_ms_by_side[side as usize];
            let delay_ms = 1 + self.random_up_to(10) + disk_delay_ms;
            self.schedule(delay_ms, SimEvent::Flush(side, shard_index));
        }
        match side {
            LinkSide::Source => self.notify_watchers(shard_index),
            LinkSide::Sink if !self.poll_scheduled_by_shard[shard_index] => {
                self.poll_scheduled_by_shard[shard_index] = true;
                let delay_ms = self.random_up_to(5);
                let mirror_generation = self.mirror_restart_count;
                self.schedule(delay_ms, SimEvent::PollMirror(mirror_generation, shard_index));
            }
            LinkSide::Sink => {}
        }
    }

    /// Syncs a random prefix of a shard's queued writes.
    fn flush(&mut self, side: LinkSide, shard_index: usize) {
        if !self.flush_scheduled[side as usize][shard_index] {
            return;
        }
        self.flush_scheduled[side as usize][shard_index] = false;
        let queued_writes = self.shards(side)[shard_index].queued_writes() as u64;
        let flush_count = 1 + self.random_up_to(queued_writes);
        let now = self.skewed_time(side).0;
        let mut observations = Vec::new();
        for _ in 0..flush_count {
            if !self.shards(side)[shard_index].confirm_oldest_write(now, &mut observations) {
                break;
            }
        }
        self.after_replica_step(side, shard_index, observations);
    }

    fn publish(&mut self) {
        for _ in 0..=self.random_up_to(3) {
            let shard_index = self.rng.random_range(0..SHARD_COUNT);
            let (batch, event_count) = self.batches[self.rng.random_range(0..self.batches.len())].clone();
            let publish = ShardPublishRequest {
                request_id: RequestId(self.next_event_id),
                tenant: TenantId(1),
                stream: StreamId(1),
                partition: Partition(shard_index as u32),
                batch,
                event_count,
                producer: None,
                partitioning: None,
                position: None,
                keys: None,
            };
            let now = self.skewed_time(LinkSide::Source).0;
            let mut observations = Vec::new();
            self.source_shards[shard_index].publish(publish, now, &mut observations);
            self.after_replica_step(LinkSide::Source, shard_index, observations);
        }
        if !self.faults_stopped {
            let next_publish_delay_ms = self.random_up_to(60);
            self.schedule(next_publish_delay_ms, SimEvent::Publish);
        }
    }

    // Faults.

    fn inject_fault(&mut self) {
        if self.faults_stopped {
            return;
        }
        let connection_id = self.random_connection();
        match self.rng.random_range(0..15) {
            0 | 1 if self.is_source_up => {
                self.coverage.source_crashes += 1;
                self.crash(LinkSide::Source);
            }
            2 | 3 if self.mirror_up => {
                self.coverage.mirror_crashes += 1;
                self.crash(LinkSide::Sink);
            }
            4..=6 if connection_id.is_some() => {
                self.coverage.connection_cuts += 1;
                self.cut_connection(connection_id.unwrap_or_default());
            }
            7 if connection_id.is_some() => {
                self.coverage.black_holes += 1;
                if let Some(connection) =
                    connection_id.and_then(|connection_id| self.connections.get_mut(&connection_id))
                {
                    connection.is_black_hole = true;
                }
            }
            8 => {
                let side = self.rng.random_range(0..2);
                self.disk_delay_ms_by_side[side] = [0, 200, 5_000][self.rng.random_range(0..3)];
            }
            9 => {
                self.coverage.clock_jump_count += 1;
                let side = self.rng.random_range(0..2);
                self.clock_skew_ms[side] = self.rng.random_range(-600_000..600_000);
            }
            10 => self.drop_next_read = true,
            11 | 12 if self.source_node_count > 1 => {
                self.coverage.replica_moves += 1;
                let shard_index = self.rng.random_range(0..SHARD_COUNT);
                self.replica_nodes[shard_index] = random_nodes(&mut self.rng, self.source_node_count);
            }
            13 => {
                self.coverage.node_outages += 1;
                let node = NodeId(self.rng.random_range(1..=self.source_node_count));
                self.node_down_until = (node, self.now_ms + self.random_up_to(600));
                let node_connections =
                    self.connections.iter().filter(|(_, connection)| connection.node == node);
                for connection_id in node_connections.map(|(id, _)| *id).collect::<Vec<_>>() {
                    self.cut_connection(connection_id);
                }
            }
            _ => {}
        }
        let delay_ms = 20 + self.random_up_to(400);
        self.schedule(delay_ms, SimEvent::Fault);
    }

    fn random_connection(&mut self) -> Option<u64> {
        let open_conn_ids: Vec<u64> =
            self.connections.iter().filter(|(_, conn)| conn.is_open).map(|(id, _)| *id).collect();
        let random_index = self.rng.random_range(0..open_conn_ids.len().max(1));
        open_conn_ids.get(random_index).copied()
    }
}

/// Returns a random non-empty subset of the nodes.
fn random_nodes(rng: &mut Rng, nodes: u32) -> BTreeSet<NodeId> {
    let mut chosen_nodes: BTreeSet<NodeId> =
        (1..=nodes).map(NodeId).filter(|_| rng.random_bool(0.4)).collect();
    chosen_nodes.insert(NodeId(rng.random_range(1..=nodes)));
    chosen_nodes
}

fn total_bytes(frames: &[Frame]) -> u64 {
    frames.iter().map(|frame| frame.encoded_len() as u64).sum()
}

fn build_batch(events: u32, bytes: usize) -> Bytes {
    let mut builder = BatchBuilder::new(Codec::None);
    for i in 0..events {
        let value = Some(Bytes::from(vec![i as u8; bytes]));
        builder.push(&BatchEvent { value, ..BatchEvent::default() }).expect("a small event");
    }
    builder.build().expect("a small batch")
}
