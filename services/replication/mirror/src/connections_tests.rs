//! Tests the invariants of `LinkConnections` against well-behaved fake source nodes.

use std::collections::btree_map::Entry;
use std::collections::{BTreeSet, VecDeque};

use meridian_storage::Frame;
use meridian_types::LeaderEpoch;
use proptest::prelude::*;

use super::*;
use crate::tests_support::{build_log, chain_hash_at, source_position, test_shard_id};

const CREDIT_BUDGET_BYTES: u64 = 4_000;
const LINK_CONFIG: LinkConfig = LinkConfig {
    credit_bytes: CREDIT_BUDGET_BYTES,
    stall_timeout_ms: 10_000,
    fetch_retry_delay_ms: 200,
    local_incarnation: 1,
};
const FRAME_COUNT: u64 = 40;

/// A node at the other end of a connection.
#[derive(Default)]
struct FakeSource {
    node: u32,
    credit_bytes: i64,
    next_seq_by_shard: BTreeMap<ShardId, u64>,
}

/// A link, the nodes of its source region, and the mirrored shards.
struct Fixture {
    link: LinkConnections,
    now_ms: u64,
    logs: Vec<Vec<Frame>>,
    /// The nodes that hold each shard.
    replica_nodes: Vec<BTreeSet<u32>>,
    /// If set, the node ids that sources report as storing a shard, in place of the true ids.
    reported_replica_nodes: Option<Vec<u32>>,
    sources: BTreeMap<ConnectionId, FakeSource>,
    dialling_nodes: BTreeSet<NodeId>,
    /// The appended and durable seq of each mirrored shard.
    mirror_seqs: Vec<(u64, u64)>,
    /// Messages that the nodes have sent and the link has not received yet.
    inbox: VecDeque<ConnectionsInput>,
    dial_history: Vec<(u64, NodeId)>,
    reconnect_count: u32,
    /// Whether to drop the main connection after the current effects are applied.
    should_drop_main_connection: bool,
}

impl Fixture {
    /// Connects the main connection to node 1. `holders` lists the nodes that hold each shard.
    fn new(holders: &[&[u32]]) -> Self {
        let mut fixture = Self {
            link: LinkConnections::new(LINK_CONFIG, NodeId(0)),
            now_ms: 1_000_000_000,
            logs: (0..holders.len())
                .map(|index| build_log(test_shard_id(index as u16), 1, FRAME_COUNT, 60))
                .collect(),
            replica_nodes: holders.iter().map(|nodes| nodes.iter().copied().collect()).collect(),
            reported_replica_nodes: None,
            sources: BTreeMap::new(),
            dialling_nodes: BTreeSet::new(),
            mirror_seqs: vec![(0, 0); holders.len()],
            inbox: VecDeque::new(),
            dial_history: Vec::new(),
            reconnect_count: 0,
            should_drop_main_connection: false,
        };
        for index in 0..holders.len() {
            fixture.report_mirror_state(index, true);
        }
        fixture.open_main_connection(1);
        fixture
    }

    fn open_main_connection(&mut self, node: u32) {
        if let Entry::Vacant(entry) = self.sources.entry(ConnectionId::Main) {
            entry.insert(FakeSource { node, ..FakeSource::default() });
            self.step(ConnectionsInput::Connected(ConnectionId::Main));
        }
    }

    fn step(&mut self, input: ConnectionsInput) {
        let mut effects = Vec::new();
        self.link.step(input, Timestamp(self.now_ms), &mut effects);
        for effect in effects {
            match effect {
                ConnectionsEffect::ForConnection(id, effect) => self.apply_effect(id, effect),
                ConnectionsEffect::OpenExtraConnection(node, _) => {
                    assert!(self.dialling_nodes.insert(node), "{node} is being opened");
                    assert!(!self.sources.contains_key(&ConnectionId::Extra(node)), "{node} is open");
                    self.dial_history.push((self.now_ms, node));
                }
                ConnectionsEffect::CloseExtraConnection(node) => {
                    let was_open = self.dialling_nodes.remove(&node)
                        | self.sources.remove(&ConnectionId::Extra(node)).is_some();
                    assert!(was_open, "{node} is closed already");
                    self.discard_messages(ConnectionId::Extra(node));
                }
            }
        }
        if std::mem::take(&mut self.should_drop_main_connection) {
            self.sources.remove(&ConnectionId::Main);
            self.discard_messages(ConnectionId::Main);
            return self.step(ConnectionsInput::Disconnected(ConnectionId::Main));
        }
        self.check_invariants();
    }

    fn apply_effect(&mut self, id: ConnectionId, effect: LinkEffect) {
        if let LinkEffect::Append(shard, _, frames) = &effect {
            let mirror_seqs = &mut self.mirror_seqs[usize::from(shard.no.0)];
            assert_eq!(frames[0].header.seq.0, mirror_seqs.0 + 1, "n+1 after n");
            mirror_seqs.0 += frames.len() as u64;
            return;
        }
        if matches!(effect, LinkEffect::Reconnect) {
            assert_eq!(id, ConnectionId::Main);
            self.reconnect_count += 1;
            self.should_drop_main_connection = true;
            return;
        }
        if let LinkEffect::Fetch { shard, .. } = &effect {
            let is_fetched_elsewhere = |(other_id, source): (&ConnectionId, &FakeSource)| {
                *other_id != id && source.next_seq_by_shard.contains_key(shard)
            };
            assert!(!self.sources.iter().any(is_fetched_elsewhere), "{shard} is fetched on two connections");
        }
        let source = self.sources.get_mut(&id).unwrap_or_else(|| panic!("{effect:?} on {id:?}, not open"));
        match effect {
            LinkEffect::Fetch { shard, from_seq, .. } => {
                let index = usize::from(shard.no.0);
                let input = if self.replica_nodes[index].contains(&source.node) {
                    source.next_seq_by_shard.insert(shard, from_seq.0);
                    ConnectionsInput::Received(
                        id,
                        LinkInput::PositionReported(shard, source_position(FRAME_COUNT)),
                    )
                } else {
                    let replica_nodes = self
                        .reported_replica_nodes
                        .clone()
                        .unwrap_or(self.replica_nodes[index].iter().copied().collect());
                    let replica_nodes =
                        replica_nodes.into_iter().filter(|node| *node != source.node).map(NodeId);
                    rejection(id, shard, replica_nodes.collect())
                };
                self.inbox.push_back(input);
            }
            LinkEffect::CancelFetch(shard) => {
                source.next_seq_by_shard.remove(&shard);
            }
            LinkEffect::GrantCredit(bytes) => source.credit_bytes += bytes as i64,
            LinkEffect::WithdrawCredit(bytes) => {
                let returned_bytes = source.credit_bytes.clamp(0, bytes as i64);
                source.credit_bytes -= returned_bytes;
                self.inbox.push_back(ConnectionsInput::Received(
                    id,
                    LinkInput::CreditReturned(returned_bytes as u64),
                ));
            }
            LinkEffect::Ping => {
                self.inbox
                    .push_back(ConnectionsInput::Received(id, LinkInput::Pong(Duration::from_millis(1))));
            }
            LinkEffect::ReportDurable(..) | LinkEffect::Append(..) | LinkEffect::Reconnect => {}
        }
    }

    /// Reports a mirrored shard's current state to the link.
    fn report_mirror_state(&mut self, index: usize, leads: bool) {
        let (appended, durable) = self.mirror_seqs[index];
        let log = &self.logs[index];
        let state = MirrorState {
            appended_seq: Seq(appended),
            chain_hash: chain_hash_at(log, appended),
            durable_seq: Seq(durable),
            applied_seq: Seq(durable),
            totals: source_position(durable).totals,
            last_applied_hlc: source_position(durable).last_frame_hlc,
            leader_epoch: leads.then_some(LeaderEpoch(1)),
            is_follower: !leads,
            is_past_incarnation: false,
            link_role: crate::link::LinkRole::Regular,
            fault: None,
        };
        self.step(ConnectionsInput::MirrorChanged(test_shard_id(index as u16), state));
    }

    /// Delivers all queued messages to the link.
    fn deliver_messages(&mut self) {
        while let Some(input) = self.inbox.pop_front() {
            let id = match &input {
                ConnectionsInput::Received(id, _) | ConnectionsInput::Rejected { connection: id, .. } => *id,
                _ => ConnectionId::Main,
            };
            if self.sources.contains_key(&id) {
                self.step(input);
            }
        }
    }

    /// Completes all pending connection attempts.
    fn complete_pending_connections(&mut self) {
        while let Some(node) = self.dialling_nodes.pop_first() {
            self.sources
                .insert(ConnectionId::Extra(node), FakeSource { node: node.0, ..FakeSource::default() });
            self.step(ConnectionsInput::Connected(ConnectionId::Extra(node)));
        }
    }

    /// Discards a connection's undelivered messages.
    fn discard_messages(&mut self, id: ConnectionId) {
        self.inbox.retain(|input| match input {
            ConnectionsInput::Received(other_id, _)
            | ConnectionsInput::Rejected { connection: other_id, .. } => *other_id != id,
            _ => true,
        });
    }

    fn disconnect(&mut self, id: ConnectionId) {
        self.discard_messages(id);
        if self.sources.remove(&id).is_some() {
            self.step(ConnectionsInput::Disconnected(id));
        }
    }

    /// Makes each node push one frame of each fetched shard, within its credit.
    fn push_frames(&mut self) {
        let ids: Vec<ConnectionId> = self.sources.keys().copied().collect();
        for id in ids {
            let fetched_shards: Vec<ShardId> = self
                .sources
                .get(&id)
                .map(|source| source.next_seq_by_shard.keys().copied().collect())
                .unwrap_or_default();
            for shard in fetched_shards {
                let Some(source) = self.sources.get_mut(&id).filter(|source| source.credit_bytes > 0) else {
                    break;
                };
                let Some(next_seq) =
                    source.next_seq_by_shard.get_mut(&shard).filter(|next_seq| **next_seq <= FRAME_COUNT)
                else {
                    continue;
                };
                let frame = self.logs[usize::from(shard.no.0)][*next_seq as usize - 1].clone();
                *next_seq += 1;
                source.credit_bytes -= frame.encoded_len() as i64;
                self.step(ConnectionsInput::Received(id, LinkInput::Frames { shard, frames: vec![frame] }));
            }
        }
    }

    fn mark_durable(&mut self, index: usize) {
        self.mirror_seqs[index].1 = self.mirror_seqs[index].0;
        self.report_mirror_state(index, true);
    }

    fn frame_bytes(&self) -> u64 {
        self.logs[0][0].encoded_len() as u64
    }

    fn advance_clock(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms / 100 {
            self.now_ms += 100;
            self.step(ConnectionsInput::Tick);
            self.deliver_messages();
        }
    }

    /// Runs without faults until all frames are mirrored. Returns the elapsed milliseconds.
    fn run_until_caught_up(&mut self) -> u64 {
        let start_ms = self.now_ms;
        while self.mirror_seqs.iter().any(|(_, durable)| *durable < FRAME_COUNT) {
            assert!(
                self.now_ms < start_ms + 60_000,
                "{:?} after a minute: {:?}",
                self.mirror_seqs,
                self.link.assignments
            );
            if !self.sources.contains_key(&ConnectionId::Main) {
                self.open_main_connection(1);
            }
            self.advance_clock(100);
            self.complete_pending_connections();
            self.deliver_messages();
            self.push_frames();
            for index in 0..self.mirror_seqs.len() {
                self.mark_durable(index);
            }
            self.deliver_messages();
        }
        self.now_ms - start_ms
    }

    fn check_invariants(&self) {
        for index in 0..self.mirror_seqs.len() {
            let shard = test_shard_id(index as u16);
            let has_shard = |connection: &Connection| connection.core.durable_seq(shard).is_some();
            let Some(assignment) = self.link.assignments.get(&shard) else { continue };
            let connections: Vec<ConnectionId> = self
                .link
                .connections
                .iter()
                .filter(|(_, connection)| has_shard(connection))
                .map(|(id, _)| *id)
                .collect();
            assert_eq!(
                connections,
                [assignment.connection],
                "{shard} is on one connection, and on that where it should be"
            );
        }
        let allotted_bytes: u64 =
            self.link.connections.values().map(|connection| connection.core.allotted_credit_bytes()).sum();
        assert!(allotted_bytes <= CREDIT_BUDGET_BYTES, "{allotted_bytes} bytes are allotted");
        // Unused credit plus unstored bytes may exceed the budget by one frame per connection.
        let unused_credit: i64 = self.sources.values().map(|source| source.credit_bytes.max(0)).sum();
        let pending_bytes: u64 = self
            .mirror_seqs
            .iter()
            .map(|(appended, durable)| (appended - durable) * self.frame_bytes())
            .sum();
        let limit_bytes = CREDIT_BUDGET_BYTES + self.frame_bytes() * self.link.connections.len() as u64;
        assert!(
            unused_credit as u64 + pending_bytes <= limit_bytes,
            "{unused_credit} may come, {pending_bytes} wait, at most {limit_bytes}"
        );
    }

    fn status(&self) -> LinkStatus {
        self.link.status(Timestamp(self.now_ms))
    }

    fn connection_for_shard(&self, index: u16) -> ConnectionId {
        self.link.assignments[&test_shard_id(index)].connection
    }
}

fn rejection(id: ConnectionId, shard: ShardId, nodes_with_shard: Vec<NodeId>) -> ConnectionsInput {
    let (reason, source_last_seq) = (FetchRejectReason::UnknownShard, Seq::ZERO);
    ConnectionsInput::Rejected {
        connection: id,
        shard,
        reason,
        source_last_seq,
        message: "it is elsewhere".into(),
        nodes_with_shard,
    }
}

#[test]
fn opens_no_extra_connection_if_main_holds_all_shards() {
    let mut fixture = Fixture::new(&[&[1], &[1], &[1]]);
    fixture.run_until_caught_up();
    assert!(fixture.dial_history.is_empty());
    assert_eq!(
        fixture.link.connections[&ConnectionId::Main].core.allotted_credit_bytes(),
        CREDIT_BUDGET_BYTES,
        "it has all the credit"
    );
}

#[test]
fn fetches_each_shard_from_its_replica_without_reconnecting() {
    let mut fixture = Fixture::new(&[&[1], &[2], &[3], &[4], &[2]]);
    let elapsed_ms = fixture.run_until_caught_up();
    assert_eq!(fixture.dial_history.len(), 3, "a connection to each other node");
    assert_eq!(
        (fixture.reconnect_count, fixture.status().reconnect_count, fixture.status().stall_count),
        (0, 0, 0)
    );
    assert_eq!((fixture.status().extra_connection_count, fixture.status().state), (3, LinkState::Live));
    assert_eq!(fixture.status().stalled_time, Duration::ZERO, "in {elapsed_ms} ms");
    assert_eq!(
        (fixture.connection_for_shard(0), fixture.connection_for_shard(1), fixture.connection_for_shard(4)),
        (ConnectionId::Main, ConnectionId::Extra(NodeId(2)), fixture.connection_for_shard(1))
    );
}

#[test]
fn opens_as_few_connections_as_possible() {
    let mut fixture = Fixture::new(&[&[2, 3], &[2, 3], &[3, 4], &[2, 4]]);
    fixture.run_until_caught_up();
    assert_eq!(fixture.dial_history.len(), 2, "{:?}", fixture.dial_history);
}

#[test]
fn splits_credit_and_reclaims_it_from_idle_connections() {
    let mut fixture = Fixture::new(&[&[1], &[2], &[3]]);
    fixture.deliver_messages();
    fixture.complete_pending_connections();
    fixture.deliver_messages();
    let allotted_bytes = |fixture: &Fixture, id| fixture.link.connections[&id].core.allotted_credit_bytes();
    let ids = [ConnectionId::Main, ConnectionId::Extra(NodeId(2)), ConnectionId::Extra(NodeId(3))];
    assert_eq!(
        ids.map(|id| allotted_bytes(&fixture, id)),
        [
            CREDIT_BUDGET_BYTES - 2 * (CREDIT_BUDGET_BYTES / 3),
            CREDIT_BUDGET_BYTES / 3,
            CREDIT_BUDGET_BYTES / 3
        ]
    );
    assert!(ids.iter().all(|id| fixture.sources[id].credit_bytes > 0), "a frame passes on any");
    // All shards move to the main connection's node.
    fixture.run_until_caught_up();
    fixture.replica_nodes = vec![[1].into(); 3];
    for index in [2, 3] {
        fixture.sources.get_mut(&ConnectionId::Extra(NodeId(index))).unwrap().next_seq_by_shard.clear();
        fixture.inbox.push_back(rejection(
            ConnectionId::Extra(NodeId(index)),
            test_shard_id(index as u16 - 1),
            Vec::new(),
        ));
    }
    fixture.deliver_messages();
    fixture.advance_clock(IDLE_TIMEOUT_MS - 1_000);
    assert_eq!(fixture.status().extra_connection_count, 2);
    fixture.advance_clock(2_000);
    assert_eq!(
        (fixture.status().extra_connection_count, allotted_bytes(&fixture, ConnectionId::Main)),
        (0, CREDIT_BUDGET_BYTES),
        "connections without shards end"
    );
    assert_eq!(fixture.sources[&ConnectionId::Main].credit_bytes, CREDIT_BUDGET_BYTES as i64);
    assert_eq!(fixture.status().reconnect_count, 0);
    fixture.advance_clock(EVICT_CLOSED_CONNECTION_AFTER_MS);
    assert_eq!(fixture.link.connections.len(), 1, "and are forgotten");
}

#[test]
fn lost_connection_fails_over_to_another_replica() {
    let mut fixture = Fixture::new(&[&[1], &[2, 3]]);
    fixture.deliver_messages();
    let first_holder = fixture.dial_history[0].1;
    fixture.complete_pending_connections();
    fixture.deliver_messages();
    fixture.push_frames();
    fixture.disconnect(ConnectionId::Extra(first_holder));
    assert_eq!(
        fixture.connection_for_shard(1),
        ConnectionId::Extra(first_holder),
        "what is in hand counts where it came from"
    );
    fixture.mark_durable(1);
    assert_eq!(fixture.connection_for_shard(1), ConnectionId::Main);
    fixture.advance_clock(300);
    let second_holder = fixture.dial_history[1].1;
    assert_ne!(first_holder, second_holder);
    fixture.run_until_caught_up();
    assert_eq!(fixture.status().reconnect_count, 1, "of the connection");
    assert_eq!(fixture.reconnect_count, 0, "the main connection stands");
}

#[test]
fn detects_stalled_connection_without_reconnecting_others() {
    let mut fixture = Fixture::new(&[&[1], &[2]]);
    fixture.deliver_messages();
    fixture.complete_pending_connections();
    fixture.deliver_messages();
    // Node 2 has frames but sends none, unlike node 1.
    for _ in 0..99 {
        fixture.advance_clock(100);
        let main = fixture.sources.get_mut(&ConnectionId::Main).unwrap();
        main.next_seq_by_shard.clear();
    }
    assert_eq!((fixture.status().stall_count, fixture.dial_history.len()), (0, 1));
    let stalled_time = fixture.status().stalled_time;
    assert!(
        stalled_time >= Duration::from_millis(9_800) && stalled_time <= Duration::from_secs(10),
        "{stalled_time:?}"
    );
    assert!(fixture.status().state != LinkState::Faulted);
}

#[test]
fn backs_off_from_unreachable_replicas_without_reconnecting_main() {
    let mut fixture = Fixture::new(&[&[1], &[2]]);
    fixture.deliver_messages();
    let mut is_fully_stored = false;
    for _ in 0..1_200 {
        if !is_fully_stored {
            fixture.push_frames();
            fixture.mark_durable(0);
            is_fully_stored = fixture.mirror_seqs[0].1 == FRAME_COUNT;
        }
        while let Some(node) = fixture.dialling_nodes.pop_first() {
            fixture.step(ConnectionsInput::Disconnected(ConnectionId::Extra(node)));
        }
        fixture.advance_clock(100);
    }
    let dial_count = fixture.dial_history.len();
    assert!((15..40).contains(&dial_count), "{dial_count} tries in two minutes");
    assert_eq!(fixture.reconnect_count, 0, "its shard is nowhere else");
    assert!(fixture.status().state == LinkState::Connecting, "{:?}", fixture.status());
    assert!(fixture.status().stalled_time > Duration::from_secs(110), "{:?}", fixture.status().stalled_time);
}

#[test]
fn reconnects_if_source_keeps_naming_wrong_node_for_shard() {
    let mut fixture = Fixture::new(&[&[1], &[3]]);
    // The source reports that node 2 stores the shard, but node 2 rejects the fetch.
    fixture.reported_replica_nodes = Some(vec![2]);
    let mut fetch_count = 0;
    while fixture.reconnect_count == 0 {
        assert!(fixture.now_ms < 1_000_060_000, "it stays for ever");
        fixture.advance_clock(100);
        fixture.complete_pending_connections();
        fetch_count += fixture.inbox.len();
        fixture.deliver_messages();
    }
    assert!(fetch_count < 300, "{fetch_count} questions");
}

#[test]
fn reconnects_if_source_names_no_node_for_missing_shard() {
    let mut fixture = Fixture::new(&[&[1], &[2]]);
    fixture.reported_replica_nodes = Some(Vec::new());
    fixture.inbox.clear();
    fixture.inbox.push_back(rejection(ConnectionId::Main, test_shard_id(1), Vec::new()));
    fixture.inbox.push_back(ConnectionsInput::Received(
        ConnectionId::Main,
        LinkInput::PositionReported(test_shard_id(0), source_position(FRAME_COUNT)),
    ));
    fixture.deliver_messages();
    fixture.push_frames();
    fixture.mark_durable(0);
    fixture.advance_clock(10_500);
    assert_eq!(fixture.reconnect_count, 1, "as of old");
    assert!(fixture.dial_history.is_empty());
}

#[test]
fn shard_that_node_only_follows_keeps_no_connection_open() {
    let mut fixture = Fixture::new(&[&[1], &[2]]);
    fixture.deliver_messages();
    fixture.complete_pending_connections();
    fixture.deliver_messages();
    fixture.report_mirror_state(1, false);
    assert_eq!(fixture.connection_for_shard(1), ConnectionId::Main);
    fixture.advance_clock(IDLE_TIMEOUT_MS + 200);
    assert_eq!(fixture.status().extra_connection_count, 0);
}

#[test]
fn shard_stays_faulted_after_moving_to_another_connection() {
    let mut fixture = Fixture::new(&[&[1], &[2]]);
    fixture.deliver_messages();
    fixture.complete_pending_connections();
    fixture.deliver_messages();
    let (id, shard, source_last_seq) = (ConnectionId::Extra(NodeId(2)), test_shard_id(1), Seq::ZERO);
    let (reason, message) = (FetchRejectReason::ChainHashMismatch, "it differs".to_owned());
    fixture.step(ConnectionsInput::Rejected {
        connection: id,
        shard,
        reason,
        source_last_seq,
        message,
        nodes_with_shard: Vec::new(),
    });
    assert_eq!((fixture.status().state, fixture.status().faults.len()), (LinkState::Faulted, 1));
    fixture.disconnect(id);
    for _ in 0..60 {
        fixture.push_frames();
        fixture.mark_durable(0);
        fixture.advance_clock(100);
    }
    assert_eq!((fixture.connection_for_shard(1), fixture.status().faults.len()), (ConnectionId::Main, 1));
    assert!(
        !fixture.sources[&ConnectionId::Main].next_seq_by_shard.contains_key(&shard),
        "the shard is not fetched"
    );
    assert_eq!(fixture.status().stalled_time, Duration::ZERO, "of what is faulted nothing is awaited");
}

#[test]
fn closes_extra_connections_when_leaving_relay() {
    let mut fixture = Fixture::new(&[&[1], &[2], &[3]]);
    fixture.deliver_messages();
    fixture.complete_pending_connections();
    fixture.deliver_messages();
    fixture.disconnect(ConnectionId::Main);
    for node in [2, 3] {
        fixture.step(ConnectionsInput::CloseExtraConnection(NodeId(node)));
    }
    assert!(
        fixture.sources.is_empty()
            && fixture.connection_for_shard(1) == ConnectionId::Main
            && fixture.connection_for_shard(2) == ConnectionId::Main
    );
    assert_eq!(fixture.status().reconnect_count, 1, "the main connection's");
    fixture.run_until_caught_up();
}

#[derive(Clone, Debug)]
enum ConnectionOperation {
    Deliver,
    Open,
    FailToOpen,
    Push,
    Store(usize),
    Follow(usize),
    Disconnect(u32),
    ConnectMain(u32),
    Move(usize, u32),
    Retire(u32),
    Advance(u64),
    ClockJumpBack,
}

fn any_op() -> impl Strategy<Value = ConnectionOperation> {
    prop_oneof![
        4 => Just(ConnectionOperation::Deliver),
        3 => Just(ConnectionOperation::Open),
        1 => Just(ConnectionOperation::FailToOpen),
        4 => Just(ConnectionOperation::Push),
        4 => (0..4usize).prop_map(ConnectionOperation::Store),
        1 => (0..4usize).prop_map(ConnectionOperation::Follow),
        1 => (0..5u32).prop_map(ConnectionOperation::Disconnect),
        1 => (1..5u32).prop_map(ConnectionOperation::ConnectMain),
        1 => (0..4usize, 1..5u32).prop_map(|(index, node)| ConnectionOperation::Move(index, node)),
        1 => (1..5u32).prop_map(ConnectionOperation::Retire),
        3 => (1..60u64).prop_map(|tenths| ConnectionOperation::Advance(tenths * 100)),
        1 => Just(ConnectionOperation::ClockJumpBack),
    ]
}

proptest! {
    /// `check_invariants` passes after every step, and all frames arrive soon after the faults stop.
    #[test]
    fn shard_has_one_connection_and_credit_stays_within_budget(
        holders in proptest::collection::vec(proptest::collection::btree_set(1..5u32, 1..3), 4),
        ops in proptest::collection::vec(any_op(), 0..120),
    ) {
        let holder_lists: Vec<Vec<u32>> = holders.iter().map(|nodes| nodes.iter().copied().collect()).collect();
        let holder_lists: Vec<&[u32]> = holder_lists.iter().map(Vec::as_slice).collect();
        let mut fixture = Fixture::new(&holder_lists);
        for op in ops {
            match op {
                ConnectionOperation::Deliver => fixture.deliver_messages(),
                ConnectionOperation::Open => fixture.complete_pending_connections(),
                ConnectionOperation::FailToOpen => {
                    if let Some(node) = fixture.dialling_nodes.pop_first() {
                        fixture.step(ConnectionsInput::Disconnected(ConnectionId::Extra(node)));
                    }
                }
                ConnectionOperation::Push => fixture.push_frames(),
                ConnectionOperation::Store(index) => fixture.mark_durable(index),
                ConnectionOperation::Follow(index) => {
                    fixture.mirror_seqs[index].1 = fixture.mirror_seqs[index].0;
                    fixture.report_mirror_state(index, false);
                }
                ConnectionOperation::Disconnect(0) => fixture.disconnect(ConnectionId::Main),
                ConnectionOperation::Disconnect(node) => fixture.disconnect(ConnectionId::Extra(NodeId(node))),
                ConnectionOperation::ConnectMain(node) => fixture.open_main_connection(node),
                ConnectionOperation::Move(index, node) => {
                    fixture.replica_nodes[index] = [node].into();
                    let stale_connections: Vec<ConnectionId> = fixture
                        .sources
                        .iter_mut()
                        .filter(|(_, source)| source.node != node)
                        .filter_map(|(id, source)| source.next_seq_by_shard.remove(&test_shard_id(index as u16)).map(|_| *id))
                        .collect();
                    for id in stale_connections {
                        fixture.inbox.push_back(rejection(id, test_shard_id(index as u16), vec![NodeId(node)]));
                    }
                }
                ConnectionOperation::Retire(node) => {
                    fixture.step(ConnectionsInput::CloseExtraConnection(NodeId(node)));
                    // Closing a connection on purpose is not a failure, so the node may be dialled again immediately.
                    fixture.dial_history.retain(|(_, opened)| opened.0 != node);
                }
                ConnectionOperation::Advance(duration_ms) => fixture.advance_clock(duration_ms),
                ConnectionOperation::ClockJumpBack => {
                    fixture.now_ms -= 600_000;
                    fixture.step(ConnectionsInput::Tick);
                }
            }
        }
        fixture.run_until_caught_up();
        // No node is dialled twice at the same instant.
        for pair in fixture.dial_history.windows(2) {
            let (first, second) = (pair[0], pair[1]);
            prop_assert!(first.1 != second.1 || first.0 != second.0, "{:?}", fixture.dial_history);
        }
    }
}
