//! Tests pauses, bandwidth limits and priorities on real cores, connected by a model of a network and a disk.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use meridian_storage::{ChainHash, Frame, FrameHeader};
use meridian_types::{LeaderEpoch, NodeId, Priority, Seq, ShardId, Timestamp};

use crate::tests_support::{build_log, source_position, test_shard_id};
use crate::{
    ConnectionId, ConnectionsEffect, ConnectionsInput, Feed, FeedEffect, FeedInput, LinkConfig,
    LinkConnections, LinkControls, LinkEffect, LinkInput, LinkRestriction, LinkState, LinkStatus,
    MirrorState,
};

const LINK_CONFIG: LinkConfig = LinkConfig {
    credit_bytes: 64 << 20,
    stall_timeout_ms: 10_000,
    fetch_retry_delay_ms: 200,
    local_incarnation: 1,
};
const ROUND_TRIP_MS: u64 = 80;
const STORE_DELAY_MS: u64 = 5;
const FRAME_BYTES: u64 = 20_000;
const MB: u64 = 1_000_000;
/// A backlog that no test exhausts.
const ENDLESS: u64 = 1 << 30;

/// One node's link and the source at its other end. Every frame of a shard has the same size.
struct Node {
    link: LinkConnections,
    feed: Feed,
    controls: LinkControls,
    now_ms: u64,
    /// The network's capacity.
    bytes_per_second: u64,
    /// The factor by which frames shrink on the wire.
    compression_ratio: u64,
    frame: Frame,
    source_seqs: BTreeMap<ShardId, u64>,
    durable_seqs: BTreeMap<ShardId, u64>,
    /// When the network has sent everything that it was given, in microseconds.
    busy_until_us: u64,
    to_source: VecDeque<(u64, LinkEffect)>,
    to_mirror: VecDeque<(u64, LinkInput)>,
    to_disk: VecDeque<(u64, ShardId, u64)>,
}

impl Node {
    /// Connects a link with one shard for each entry: the shard's priority and its backlog in frames.
    fn new(shards: &[(Priority, u64)], max_bytes_per_second: Option<u64>, frame_bytes: u64) -> Self {
        let shards = || (0..).map(test_shard_id).zip(shards.iter().copied());
        let priorities = shards().map(|(shard, (priority, _))| (shard.no, priority)).collect();
        let mut frame = build_log(test_shard_id(0), 1, 1, 0).remove(0);
        let payload = Bytes::from(vec![0; frame_bytes as usize - frame.encoded_len()]);
        frame = Frame::build(frame.header, ChainHash::GENESIS, payload);
        let mut node = Self {
            link: LinkConnections::new(LINK_CONFIG, NodeId(1)),
            feed: Feed::default(),
            controls: LinkControls { max_bytes_per_second, priorities, ..LinkControls::default() },
            now_ms: 1_000_000,
            bytes_per_second: 500 * MB,
            compression_ratio: 1,
            frame,
            source_seqs: shards().map(|(shard, (_, backlog))| (shard, backlog)).collect(),
            durable_seqs: BTreeMap::new(),
            busy_until_us: 0,
            to_source: VecDeque::new(),
            to_mirror: VecDeque::new(),
            to_disk: VecDeque::new(),
        };
        shards().for_each(|(shard, _)| node.store(shard, 0));
        node.connect();
        node
    }

    fn connect(&mut self) {
        self.feed = Feed::default();
        self.feed.set_priorities(self.controls.priorities.clone());
        self.refresh_controls();
        self.to_source.push_back((self.now_ms + ROUND_TRIP_MS / 2, LinkEffect::Ping));
        self.step_link(ConnectionsInput::Connected(ConnectionId::Main));
    }

    fn refresh_controls(&mut self) {
        self.link.set_controls(self.controls.clone());
        self.feed.set_max_message_bytes(self.link.max_message_bytes(ConnectionId::Main));
    }

    fn reconnect(&mut self) {
        self.step_link(ConnectionsInput::Disconnected(ConnectionId::Main));
        self.to_source.clear();
        self.to_mirror.clear();
        self.connect();
    }

    fn store(&mut self, shard: ShardId, seq: u64) {
        self.durable_seqs.insert(shard, seq);
        let state = MirrorState {
            appended_seq: Seq(seq),
            chain_hash: ChainHash::GENESIS,
            durable_seq: Seq(seq),
            applied_seq: Seq(seq),
            totals: source_position(seq).totals,
            last_applied_hlc: source_position(seq).last_frame_hlc,
            leader_epoch: Some(LeaderEpoch(1)),
            is_follower: false,
            is_past_incarnation: false,
            link_role: crate::link::LinkRole::Regular,
            fault: None,
        };
        self.step_link(ConnectionsInput::MirrorChanged(shard, state));
    }

    /// Commits one more frame at the source, and returns its seq.
    fn publish(&mut self, shard: ShardId) -> u64 {
        let seq = self.source_seqs[&shard] + 1;
        self.source_seqs.insert(shard, seq);
        self.step_feed(FeedInput::PositionAdvanced(shard, source_position(seq)));
        seq
    }

    fn step_link(&mut self, input: ConnectionsInput) {
        let mut effects = Vec::new();
        self.link.step(input, Timestamp(self.now_ms), &mut effects);
        self.execute(effects);
    }

    fn execute(&mut self, effects: Vec<ConnectionsEffect>) {
        for effect in effects {
            match effect {
                ConnectionsEffect::ForConnection(_, LinkEffect::Reconnect) => panic!("the link has stalled"),
                ConnectionsEffect::ForConnection(_, LinkEffect::Append(shard, _, frames)) => {
                    let last_seq = frames[frames.len() - 1].header.seq.0;
                    self.to_disk.push_back((self.now_ms + STORE_DELAY_MS, shard, last_seq));
                }
                ConnectionsEffect::ForConnection(_, request) => {
                    self.to_source.push_back((self.now_ms + ROUND_TRIP_MS / 2, request));
                }
                ConnectionsEffect::OpenExtraConnection(..) | ConnectionsEffect::CloseExtraConnection(_) => {}
            }
        }
    }

    fn step_feed(&mut self, input: FeedInput) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let mut effects = Vec::new();
            self.feed.step(input, &|_| true, &mut effects);
            for effect in effects {
                match effect {
                    FeedEffect::LookUpChainHash { shard, fetch_id, .. } => {
                        let chain_hash = Ok(Some(ChainHash::GENESIS));
                        inputs.push_back(FeedInput::ChainHashLookedUp { shard, fetch_id, chain_hash });
                    }
                    FeedEffect::ReadFrames { shard, fetch_id, from_seq, max_bytes } => {
                        let count = (max_bytes / self.frame.encoded_len() as u64).max(1);
                        let frames = (from_seq.0..from_seq.0 + count).map(|seq| Frame {
                            header: FrameHeader { shard: shard.no, seq: Seq(seq), ..self.frame.header },
                            payload: self.frame.payload.clone(),
                        });
                        inputs.push_back(FeedInput::ReadCompleted {
                            shard,
                            fetch_id,
                            frames: Ok(frames.collect()),
                        });
                    }
                    FeedEffect::PushFrames { shard, frames } => {
                        self.send(LinkInput::Frames { shard, frames })
                    }
                    FeedEffect::ReturnCredit(bytes) => self.send(LinkInput::CreditReturned(bytes)),
                    FeedEffect::SendPosition(shard, mark) => {
                        self.send(LinkInput::PositionReported(shard, mark))
                    }
                    FeedEffect::RejectFetch { message, .. } => panic!("{message}"),
                }
            }
        }
    }

    fn frame_bytes_of(&self, message: &LinkInput) -> u64 {
        let LinkInput::Frames { frames, .. } = message else { return 0 };
        (frames.len() * self.frame.encoded_len()) as u64
    }

    /// Queues a message in the network, whose buffer is unlimited.
    fn send(&mut self, message: LinkInput) {
        let wire_bytes = self.frame_bytes_of(&message) / self.compression_ratio;
        self.busy_until_us =
            self.busy_until_us.max(self.now_ms * 1000) + wire_bytes * 1_000_000 / self.bytes_per_second;
        self.to_mirror.push_back((self.busy_until_us / 1000 + ROUND_TRIP_MS / 2, message));
    }

    fn handle_request(&mut self, request: LinkEffect) {
        match request {
            LinkEffect::Fetch { shard, from_seq, prev_chain_hash } => {
                let mark = Some(source_position(self.source_seqs[&shard]));
                self.step_feed(FeedInput::Fetch {
                    shard,
                    from_seq,
                    through_seq: None,
                    prev_chain_hash,
                    source_position: mark,
                });
            }
            LinkEffect::GrantCredit(bytes) => self.step_feed(FeedInput::CreditGranted(bytes)),
            LinkEffect::WithdrawCredit(bytes) => self.step_feed(FeedInput::WithdrawCredit(bytes)),
            LinkEffect::CancelFetch(shard) => self.step_feed(FeedInput::CancelFetch(shard)),
            LinkEffect::Ping => {
                let queue_ms = (self.busy_until_us / 1000).saturating_sub(self.now_ms);
                self.send(LinkInput::Pong(Duration::from_millis(ROUND_TRIP_MS + queue_ms)));
            }
            LinkEffect::ReportDurable(..) | LinkEffect::Append(..) | LinkEffect::Reconnect => {}
        }
    }

    fn run(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms {
            self.now_ms += 1;
            let now_ms = self.now_ms;
            while let Some((_, request)) = self.to_source.pop_front_if(|(due_ms, _)| *due_ms <= now_ms) {
                self.handle_request(request);
            }
            while let Some((_, message)) = self.to_mirror.pop_front_if(|(due_ms, _)| *due_ms <= now_ms) {
                if let bytes @ 1.. = self.frame_bytes_of(&message) {
                    self.link.record_transfer(bytes / self.compression_ratio, bytes, Timestamp(now_ms));
                }
                self.step_link(ConnectionsInput::Received(ConnectionId::Main, message));
            }
            while let Some((_, shard, seq)) = self.to_disk.pop_front_if(|(due_ms, ..)| *due_ms <= now_ms) {
                self.store(shard, seq);
            }
            if now_ms.is_multiple_of(100) {
                self.step_feed(FeedInput::SendPositions { include_unchanged: now_ms.is_multiple_of(1000) });
                self.refresh_controls();
                self.step_link(ConnectionsInput::Tick);
            }
        }
    }

    fn status(&self) -> LinkStatus {
        self.link.status(Timestamp(self.now_ms))
    }

    /// Runs the link, and returns its bytes per second on the wire.
    fn measure_rate(&mut self, seconds: u64) -> u64 {
        let start_bytes = self.status().received_wire_bytes;
        self.run(seconds * 1000);
        (self.status().received_wire_bytes - start_bytes) / seconds
    }

    /// Publishes 100 frames one after the other, and returns the longest time until one was durable in the mirror.
    fn worst_delay_ms(&mut self, shard: ShardId) -> u64 {
        let delays_ms = (0..100).map(|_| {
            self.run(37);
            let (seq, start_ms) = (self.publish(shard), self.now_ms);
            while self.durable_seqs[&shard] < seq && self.now_ms < start_ms + 10_000 {
                self.run(1);
            }
            self.now_ms - start_ms
        });
        delays_ms.max().unwrap()
    }
}

#[track_caller]
fn assert_within_a_tenth(actual: u64, expected: u64) {
    assert!(actual.abs_diff(expected) <= expected / 10, "{actual} instead of {expected}");
}

#[test]
fn limit_counts_bytes_on_the_wire() {
    for compression_ratio in [1, 8] {
        let mut node = Node::new(&[(Priority::Normal, ENDLESS)], Some(2 * MB), FRAME_BYTES);
        node.compression_ratio = compression_ratio;
        assert_within_a_tenth(node.measure_rate(20), 2 * MB);
        assert_eq!(node.status().restriction, LinkRestriction::Throttled);
    }
}

#[test]
fn reconnects_earn_no_bandwidth() {
    for frame_bytes in [FRAME_BYTES, 4 * MB] {
        let mut node = Node::new(&[(Priority::Normal, ENDLESS)], Some(2 * MB), frame_bytes);
        for _ in 0..40 {
            node.run(1_530);
            node.reconnect();
        }
        assert_within_a_tenth(node.status().received_wire_bytes, 40 * 1_530 * 2 * MB / 1000);
    }
}

#[test]
fn new_limit_withdraws_the_credit_of_an_idle_link() {
    let mut node = Node::new(&[(Priority::Normal, 0)], None, FRAME_BYTES);
    node.run(1_000);
    node.controls.max_bytes_per_second = Some(MB);
    node.run(1_000);
    assert_eq!(node.status().restriction, LinkRestriction::None, "nothing is waiting");
    node.source_seqs.insert(test_shard_id(0), ENDLESS);
    node.publish(test_shard_id(0));
    assert_within_a_tenth(node.measure_rate(10), MB);
    node.controls.max_bytes_per_second = None;
    assert!(node.measure_rate(1) > 100 * MB);
    assert_eq!(node.status().restriction, LinkRestriction::None);
}

#[test]
fn nodes_share_the_limit_however_many_are_busy() {
    for backlogs in [[ENDLESS, ENDLESS, ENDLESS], [ENDLESS, ENDLESS, 0], [ENDLESS, 0, 0], [ENDLESS, 500, 100]]
    {
        let mut nodes =
            backlogs.map(|backlog| Node::new(&[(Priority::Normal, backlog)], Some(3 * MB), FRAME_BYTES));
        for _ in 0..300 {
            let demands = nodes.each_ref().map(|node| node.link.bandwidth_demand());
            for (index, node) in nodes.iter_mut().enumerate() {
                node.controls.peer_bandwidth_demands =
                    vec![demands[(index + 1) % 3], demands[(index + 2) % 3]];
                node.run(100);
            }
        }
        assert_within_a_tenth(
            nodes.iter().map(|node| node.status().received_wire_bytes).sum::<u64>() / 30,
            3 * MB,
        );
    }
}

#[test]
fn frame_that_takes_a_minute_at_the_limit_is_no_stall() {
    let mut node = Node::new(&[(Priority::Normal, ENDLESS)], Some(1_000), 60_000);
    node.run(150_000);
    let status = node.status();
    assert_eq!(node.durable_seqs[&test_shard_id(0)], 3);
    assert_eq!((status.state, status.restriction), (LinkState::Live, LinkRestriction::Throttled));
    assert_eq!((status.stall_count, status.stalled_time), (0, Duration::ZERO));
}

#[test]
fn paused_link_accepts_nothing_and_knows_its_lag() {
    let mut node = Node::new(&[(Priority::High, 3)], None, FRAME_BYTES);
    node.run(1_000);
    node.controls.is_paused = true;
    node.refresh_controls();
    // The source still has credit for this frame.
    node.publish(test_shard_id(0));
    node.run(30_000);
    node.reconnect();
    node.publish(test_shard_id(0));
    node.run(30_000);
    let status = node.status();
    assert_eq!((node.durable_seqs[&test_shard_id(0)], status.received_wire_bytes), (3, 4 * FRAME_BYTES));
    assert_eq!((status.state, status.restriction), (LinkState::Live, LinkRestriction::Paused));
    assert_eq!((status.is_lag_known, status.lag_events), (true, 20));
    assert_eq!((status.stall_count, status.stalled_time), (0, Duration::ZERO));
    node.controls.is_paused = false;
    node.run(1_000);
    assert_eq!(node.durable_seqs[&test_shard_id(0)], 5);
}

#[test]
fn recovery_passes_a_pause_but_other_shards_do_not() {
    for limit in [None, Some(MB / 10)] {
        let mut node = Node::new(&[(Priority::Normal, 100), (Priority::Normal, 5)], limit, FRAME_BYTES);
        // The source has only a part of what the restore needs.
        node.controls.recovery_targets = [(test_shard_id(0), Seq(120))].into();
        node.controls.is_paused = true;
        node.refresh_controls();
        node.run(60_000);
        assert_eq!((node.durable_seqs[&test_shard_id(0)], node.durable_seqs[&test_shard_id(1)]), (100, 0));
        let status = node.status();
        assert_eq!((status.state, status.restriction), (LinkState::Live, LinkRestriction::Paused));
        assert_eq!((status.is_lag_known, status.lag_events, status.stall_count), (true, 50, 0));
        node.controls.is_paused = false;
        node.run(5_000);
        assert_eq!(node.durable_seqs[&test_shard_id(1)], 5);
    }
}

#[test]
fn high_priority_overtakes_a_backlog_at_the_limit() {
    let mut node = Node::new(&[(Priority::Normal, ENDLESS), (Priority::High, 0)], Some(2 * MB), FRAME_BYTES);
    node.run(5_000);
    let delay_ms = node.worst_delay_ms(test_shard_id(1));
    assert!(delay_ms <= ROUND_TRIP_MS, "{delay_ms} ms");
    assert_within_a_tenth(node.measure_rate(10), 2 * MB);
}

#[test]
fn high_priority_overtakes_a_backlog_on_a_slow_network() {
    for bytes_per_second in [2 * MB, 100 * MB] {
        let mut node = Node::new(&[(Priority::Normal, ENDLESS), (Priority::High, 0)], None, FRAME_BYTES);
        node.bytes_per_second = bytes_per_second;
        node.run(10_000);
        let delay_ms = node.worst_delay_ms(test_shard_id(1));
        assert!(delay_ms <= ROUND_TRIP_MS + 100, "{delay_ms} ms at {bytes_per_second}");
        assert_within_a_tenth(node.measure_rate(5), bytes_per_second);
    }
}

#[test]
fn backlogs_share_the_link_by_weight() {
    let shards = [(Priority::Low, ENDLESS), (Priority::Normal, ENDLESS), (Priority::High, ENDLESS)];
    let mut node = Node::new(&shards, Some(10 * MB), FRAME_BYTES);
    node.run(60_000);
    let [low, normal, high] = [0, 1, 2].map(|no| node.durable_seqs[&test_shard_id(no)]);
    assert!(low > 0 && normal > 4 * low && high > 4 * normal, "{low}, {normal} and {high}");

    let mut node = Node::new(&shards[..2], None, FRAME_BYTES);
    node.run(3_000);
    let [low, normal] = [0, 1].map(|no| node.durable_seqs[&test_shard_id(no)]);
    assert!(low > 0 && normal > 4 * low, "{low} and {normal} without a limit");
}

#[test]
fn removed_shard_frees_its_credit_and_its_lag() {
    let mut node = Node::new(&[(Priority::Normal, ENDLESS), (Priority::Normal, 0)], None, FRAME_BYTES);
    node.run(1_000);
    let mut effects = Vec::new();
    node.link.remove_shard(test_shard_id(0), Timestamp(node.now_ms), &mut effects);
    node.to_disk.clear();
    node.execute(effects);
    let seq = node.publish(test_shard_id(1));
    node.run(20_000);
    assert_eq!((node.durable_seqs[&test_shard_id(1)], node.status().lag_events), (seq, 0));
}
