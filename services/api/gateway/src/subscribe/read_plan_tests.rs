//! Unit tests for `ReadPlan`, and a property test with nodes that join, leave and lag.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_types::{Incarnation, RegionId, StreamId};
use proptest::prelude::*;

use meridian_reads::read_source::choose_read_source;

use super::*;

const STREAM: StreamId = StreamId(7);
const ORIGIN: Origin = Origin { region: RegionId(1), incarnation: Incarnation(1) };
const SHARD_COUNT: u16 = 4;
const SHARDS: ShardRange = ShardRange { first: 0, count: SHARD_COUNT };
const NODE_A: NodeId = NodeId(1);
const NODE_B: NodeId = NodeId(2);
const NODE_C: NodeId = NodeId(3);

fn lane(partition: u32) -> Lane {
    Lane { stream: STREAM, partition: Partition(partition), origin: ORIGIN }
}

fn shard(partition: u32) -> ShardId {
    ShardId { origin: ORIGIN, no: SHARDS.shard_of(STREAM, Partition(partition)) }
}

fn plan_with_partitions(partitions: u32) -> ReadPlan {
    let mut plan = ReadPlan::new(Cursor::start(STREAM));
    plan.add_lanes(ORIGIN, SHARDS, partitions);
    plan
}

fn remote_replicas(leader: Option<NodeId>, others: &[NodeId]) -> ReadableReplicas {
    ReadableReplicas {
        is_locally_readable: false,
        leader,
        zone_peer: None,
        live_peers: others.to_vec(),
        replica_set_members: others.to_vec(),
    }
}

fn replicas_including_local() -> ReadableReplicas {
    ReadableReplicas { is_locally_readable: true, ..remote_replicas(Some(NODE_A), &[NODE_A, NODE_B]) }
}

fn batch(base: u64, event_count: u32) -> LaneBatch {
    LaneBatch {
        hole_len: 0,
        base_offset: Offset(base),
        event_count,
        hlc: 1,
        batch: Bytes::new(),
        transaction_status: Default::default(),
    }
}

fn first_offsets(new_batches: &UndeliveredBatches) -> Vec<u64> {
    new_batches.batches.iter().map(|(_, first)| first.0).collect()
}

#[test]
fn continues_from_its_cursor_in_the_custodians_shard_after_a_move() {
    let mut plan = ReadPlan::new(Cursor::start(STREAM));
    let serve_locally = |plan: &mut ReadPlan| {
        assert_eq!((plan.shards().len(), plan.has_caught_up()), (1, false));
        let shard = plan.shards()[0];
        plan.update_source(shard, &replicas_including_local());
        plan.on_source_confirmed(shard, ReadSource::Local);
        plan.next_read().unwrap()
    };
    plan.add_lanes(ORIGIN, SHARDS, 1);
    let lane = serve_locally(&mut plan).lane;
    plan.apply_read(lane, vec![batch(0, 3)], Offset(5));

    let (custodian, target) =
        (Origin::first(meridian_types::RegionId(9)), ShardRange { first: 2000, count: 1 });
    plan.reset_shards([(ORIGIN, custodian)].into());
    plan.add_lanes(ORIGIN, target, 1);
    plan.add_lanes(custodian, target, 1);
    let read = serve_locally(&mut plan);
    assert_eq!(
        (read.lane, read.shard.origin, read.shard.no.0, read.from_offset),
        (lane, custodian, 2000, Offset(3))
    );
    assert_eq!(plan.next_read().map(|read| read.lane.origin), Some(custodian));
    plan.apply_read(lane, Vec::new(), Offset(3));
    assert!(!plan.has_caught_up(), "the old shard had reported more events");
}

#[test]
fn reads_in_its_zone_and_returns_there_after_a_failure() {
    let mut plan = ReadPlan::new(Cursor::start(STREAM));
    plan.add_lanes(ORIGIN, SHARDS, 1);
    let shard = plan.shards()[0];
    let update = |plan: &mut ReadPlan, zone_peer, is_locally_readable| {
        let replicas = ReadableReplicas {
            is_locally_readable,
            zone_peer,
            ..remote_replicas(Some(NODE_A), &[NODE_A, NODE_B])
        };
        plan.update_source(shard, &replicas).map(|change| change.new_source)
    };
    assert_eq!(update(&mut plan, Some(NODE_B), false), Some(ReadSource::Peer(NODE_B)));
    plan.on_node_lost(NODE_B);
    assert_eq!(update(&mut plan, Some(NODE_B), false), Some(ReadSource::Peer(NODE_A)));
    assert_eq!(update(&mut plan, None, false), None);
    assert_eq!(update(&mut plan, Some(NODE_B), false), Some(ReadSource::Peer(NODE_B)));
    assert_eq!(update(&mut plan, None, false), Some(ReadSource::Peer(NODE_A)), "the follower lags");
    assert_eq!(update(&mut plan, Some(NODE_B), true), Some(ReadSource::Local));
}

#[test]
fn prefers_local_then_leader_then_current_source() {
    let node_set = |nodes: &[NodeId]| nodes.iter().copied().collect::<BTreeSet<_>>();
    let all_replicas = remote_replicas(Some(NODE_B), &[NODE_A, NODE_B, NODE_C]);
    assert_eq!(
        choose_read_source(ReadSource::Peer(NODE_A), &replicas_including_local(), &node_set(&[])),
        ReadSource::Local
    );
    assert_eq!(
        choose_read_source(ReadSource::Peer(NODE_A), &all_replicas, &node_set(&[])),
        ReadSource::Peer(NODE_B)
    );
    assert_eq!(
        choose_read_source(ReadSource::Peer(NODE_C), &all_replicas, &node_set(&[NODE_B])),
        ReadSource::Peer(NODE_C)
    );
    assert_eq!(
        choose_read_source(ReadSource::Unavailable, &all_replicas, &node_set(&[NODE_B])),
        ReadSource::Peer(NODE_A)
    );
    assert_eq!(
        choose_read_source(ReadSource::Unavailable, &all_replicas, &node_set(&[NODE_A, NODE_B])),
        ReadSource::Peer(NODE_C)
    );
    assert_eq!(
        choose_read_source(ReadSource::Peer(NODE_A), &remote_replicas(None, &[NODE_B]), &node_set(&[])),
        ReadSource::Peer(NODE_B),
        "it has left"
    );
    assert_eq!(
        choose_read_source(ReadSource::Local, &ReadableReplicas::default(), &node_set(&[])),
        ReadSource::Unavailable
    );
}

#[test]
fn waits_for_source_to_confirm_before_reading() {
    let mut plan = plan_with_partitions(1);
    assert!(!plan.has_lanes_to_read() && !plan.has_caught_up() && plan.has_shard_without_source());
    let change = plan.update_source(shard(0), &remote_replicas(Some(NODE_A), &[NODE_A, NODE_B]));
    assert_eq!(
        change,
        Some(ReadSourceChange { old_source: ReadSource::Unavailable, new_source: ReadSource::Peer(NODE_A) })
    );
    assert!(!plan.has_lanes_to_read() && !plan.has_caught_up() && !plan.has_shard_without_source());
    plan.on_append(lane(0), ReadSource::Peer(NODE_A));
    plan.on_source_confirmed(shard(0), ReadSource::Peer(NODE_B));
    assert!(!plan.has_lanes_to_read(), "another replica has been queried");
    plan.on_source_confirmed(shard(0), ReadSource::Peer(NODE_A));
    assert!(!plan.has_caught_up());
    let due_read = plan.next_read().unwrap();
    assert_eq!(
        (due_read.lane, due_read.from_offset, due_read.source),
        (lane(0), Offset(0), ReadSource::Peer(NODE_A))
    );
    assert_eq!(first_offsets(&plan.apply_read(lane(0), vec![batch(0, 3)], Offset(5))), [0]);
    assert!(plan.has_lanes_to_read(), "there is more");
    assert_eq!(plan.next_read().unwrap().from_offset, Offset(3));
    assert_eq!(first_offsets(&plan.apply_read(lane(0), vec![batch(3, 2)], Offset(5))), [3]);
    assert!(plan.has_caught_up());
}

#[test]
fn failover_drops_duplicates_and_waits_for_lagging_replica() {
    let mut plan = plan_with_partitions(1);
    let holders = remote_replicas(Some(NODE_A), &[NODE_A, NODE_B]);
    let _ = plan.update_source(shard(0), &holders);
    plan.on_source_confirmed(shard(0), ReadSource::Peer(NODE_A));
    let _ = plan.next_read().unwrap();
    assert_eq!(first_offsets(&plan.apply_read(lane(0), vec![batch(0, 4), batch(4, 4)], Offset(8))), [0, 4]);
    assert!(plan.has_caught_up());

    plan.on_node_lost(NODE_A);
    assert!(!plan.has_caught_up());
    let change = plan.update_source(shard(0), &holders).unwrap();
    assert_eq!(
        change,
        ReadSourceChange { old_source: ReadSource::Unavailable, new_source: ReadSource::Peer(NODE_B) },
        "a lost node is tried last"
    );
    plan.on_source_confirmed(shard(0), ReadSource::Peer(NODE_B));
    assert_eq!(plan.next_read().unwrap().from_offset, Offset(8));
    // The new source has fewer events than were delivered, so the reader has not caught up.
    assert_eq!(plan.apply_read(lane(0), vec![], Offset(6)), UndeliveredBatches::default());
    assert!(!plan.has_lanes_to_read() && !plan.has_caught_up());
    plan.on_append(lane(0), ReadSource::Peer(NODE_B));
    let _ = plan.next_read().unwrap();
    // The new source has different batch boundaries. Delivered events must not be repeated.
    let new_batches = plan.apply_read(lane(0), vec![batch(0, 6), batch(6, 6)], Offset(12));
    assert_eq!((first_offsets(&new_batches), new_batches.gap), (vec![8], None));
    assert!(plan.has_caught_up());
}

#[test]
fn reports_missing_offsets_as_gaps() {
    let mut plan = plan_with_partitions(1);
    let _ = plan.update_source(shard(0), &replicas_including_local());
    plan.on_source_confirmed(shard(0), ReadSource::Local);
    let _ = plan.next_read();
    let expected_gap = |at, next| Some(Gap { first_offset: Offset(at), next_offset: Offset(next) });
    // Batches after a second gap wait for the next read, so that gaps are reported in order.
    let new_batches = plan.apply_read(lane(0), vec![batch(10, 2), batch(15, 1)], Offset(16));
    assert_eq!((first_offsets(&new_batches), new_batches.gap), (vec![10], expected_gap(0, 10)));
    assert_eq!(plan.next_read().map(|due| due.from_offset), Some(Offset(12)));
    let new_batches = plan.apply_read(lane(0), vec![batch(15, 1)], Offset(16));
    assert_eq!((first_offsets(&new_batches), new_batches.gap), (vec![15], expected_gap(12, 15)));
    assert!(plan.has_caught_up());
    // All remaining events of the lane have been deleted, so the gap extends to the lane's end.
    let new_batches = plan.apply_read(lane(0), vec![LaneBatch::gap_before(Offset(20))], Offset(20));
    assert_eq!((first_offsets(&new_batches), new_batches.gap), (vec![], expected_gap(16, 20)));
    assert_eq!(plan.cursor().next(ORIGIN, Partition(0)), Offset(20));
    assert!(plan.has_caught_up());
}

#[test]
fn unreadable_lane_is_retried_and_not_caught_up() {
    let mut plan = plan_with_partitions(1);
    let _ = plan.update_source(shard(0), &replicas_including_local());
    plan.on_source_confirmed(shard(0), ReadSource::Local);
    assert!(plan.next_read().is_some());
    plan.mark_lane_lagging(lane(0));
    assert!(!plan.has_lanes_to_read() && !plan.has_caught_up());
    plan.requeue_lane(lane(0));
    assert_eq!(
        plan.next_read().map(|due| (due.from_offset, due.source)),
        Some((Offset(0), ReadSource::Local))
    );
    plan.mark_lane_lagging(lane(0));
    // Meanwhile, the shard's read source changes to `NODE_B`. The lane is not read until `NODE_B` confirms that it
    // serves the shard.
    let _ = plan.update_source(shard(0), &remote_replicas(Some(NODE_B), &[NODE_B]));
    plan.requeue_lane(lane(0));
    assert!(!plan.has_lanes_to_read());
    plan.on_source_confirmed(shard(0), ReadSource::Peer(NODE_B));
    assert_eq!(plan.next_read().map(|due| due.source), Some(ReadSource::Peer(NODE_B)));
    let new_batches = plan.apply_read(lane(0), vec![batch(0, 5)], Offset(5));
    assert_eq!((first_offsets(&new_batches), plan.has_caught_up()), (vec![0], true));
}

#[test]
fn cursor_beyond_end_waits() {
    let mut cursor = Cursor::start(STREAM);
    cursor.set(ORIGIN, Partition(0), Offset(8));
    let mut plan = ReadPlan::new(cursor);
    plan.add_lanes(ORIGIN, SHARDS, 1);
    let _ = plan.update_source(shard(0), &replicas_including_local());
    plan.on_source_confirmed(shard(0), ReadSource::Local);
    assert_eq!(plan.next_read().unwrap().from_offset, Offset(8));
    assert_eq!(plan.apply_read(lane(0), vec![], Offset(5)), UndeliveredBatches::default());
    assert!(plan.has_caught_up(), "the region holds no more");
}

#[test]
fn excluded_node_is_retried_if_it_leads_or_all_nodes_failed() {
    let mut plan = plan_with_partitions(1);
    let replicas = remote_replicas(None, &[NODE_A, NODE_B]);
    assert_eq!(plan.update_source(shard(0), &replicas).unwrap().new_source, ReadSource::Peer(NODE_A));
    plan.on_shard_not_served(shard(0), NODE_A);
    assert_eq!(plan.update_source(shard(0), &replicas).unwrap().new_source, ReadSource::Peer(NODE_B));
    assert_eq!(
        plan.update_source(shard(0), &remote_replicas(Some(NODE_A), &[NODE_A, NODE_B])).unwrap().new_source,
        ReadSource::Peer(NODE_A)
    );
    plan.on_shard_not_served(shard(0), NODE_A);
    plan.on_shard_not_served(shard(0), NODE_B);
    assert_eq!(
        plan.update_source(shard(0), &remote_replicas(Some(NODE_A), &[NODE_A, NODE_B])),
        None,
        "nobody is left"
    );
    assert!(plan.has_shard_without_source());
    assert_eq!(
        plan.update_source(shard(0), &remote_replicas(Some(NODE_A), &[NODE_A, NODE_B])).unwrap().new_source,
        ReadSource::Peer(NODE_A)
    );
}

#[test]
fn reads_new_partitions_and_origins_from_start() {
    let mut plan = plan_with_partitions(1);
    for shard in plan.shards() {
        let _ = plan.update_source(shard, &replicas_including_local());
        plan.on_source_confirmed(shard, ReadSource::Local);
    }
    let _ = plan.next_read().unwrap();
    let _ = plan.apply_read(lane(0), vec![], Offset(0));
    assert!(plan.has_caught_up());
    plan.add_lanes(ORIGIN, SHARDS, 40);
    let restored_origin = Origin { incarnation: Incarnation(2), ..ORIGIN };
    plan.add_lanes(restored_origin, SHARDS, 40);
    assert!(!plan.has_caught_up());
    for shard in plan.shards() {
        let _ = plan.update_source(shard, &replicas_including_local());
        plan.on_source_confirmed(shard, ReadSource::Local);
    }
    let mut lanes = BTreeSet::new();
    while let Some(due) = plan.next_read() {
        assert!(lanes.insert(due.lane), "once: {due:?}");
        assert_eq!(plan.apply_read(due.lane, vec![batch(0, 1)], Offset(1)).batches.len(), 1);
    }
    assert_eq!(lanes.len(), 80);
    assert!(plan.has_caught_up());
}

// --- Property test: nodes join, leave and lag, and their reports arrive late or twice. ---

const PARTITIONS: u32 = 5;
const NODES: [NodeId; 3] = [NODE_A, NODE_B, NODE_C];

#[derive(Clone, Debug)]
enum Step {
    /// Publishes batches of the given sizes to a partition.
    Publish(u32, Vec<u32>),
    /// Copies batches to a replica. The fields are the replica, the partition and the number of batches.
    Replicate(ReadSource, u32, usize),
    /// Replaces a shard's replica set. The first replica is the leader.
    SetReplicas(u16, Vec<ReadSource>),
    /// Makes a node reachable or unreachable.
    SetReachable(NodeId, bool),
    /// Chooses the source of every shard again.
    UpdateSources,
    /// Delivers a source's report of the shards it serves, possibly a duplicate.
    Report(ReadSource),
    /// Reads `overlap` already delivered batches of a lane, followed by `batches` new batches. If `is_lost` is set, the
    /// node fails during the read.
    Read { batches: usize, overlap: usize, is_lost: bool },
}

fn source() -> impl Strategy<Value = ReadSource> {
    prop_oneof![Just(ReadSource::Local), prop::sample::select(NODES.to_vec()).prop_map(ReadSource::Peer)]
}

fn any_step() -> impl Strategy<Value = Step> {
    let any_node = || prop::sample::select(NODES.to_vec());
    prop_oneof![
        2 => (0..PARTITIONS, prop::collection::vec(1u32..4, 1..4)).prop_map(|(p, sizes)| Step::Publish(p, sizes)),
        4 => (source(), 0..PARTITIONS, 1usize..4).prop_map(|(source, p, n)| Step::Replicate(source, p, n)),
        1 => (0..SHARD_COUNT, prop::collection::vec(source(), 0..3)).prop_map(|(shard, replica_set)| Step::SetReplicas(shard, replica_set)),
        1 => (any_node(), any::<bool>()).prop_map(|(node, is_reachable)| Step::SetReachable(node, is_reachable)),
        3 => Just(Step::UpdateSources),
        4 => source().prop_map(Step::Report),
        6 => (1usize..4, 0usize..3, prop::bool::weighted(0.1))
            .prop_map(|(batches, overlap, is_lost)| Step::Read { batches, overlap, is_lost }),
    ]
}

/// A model of the region's replicas and of the events delivered to the reader.
struct RegionModel {
    plan: ReadPlan,
    /// Each lane's batches.
    published_batches: BTreeMap<u32, Vec<LaneBatch>>,
    /// The number of batches that each replica has of each partition.
    replicated_counts: BTreeMap<(ReadSource, u32), usize>,
    replica_sets: BTreeMap<u16, Vec<ReadSource>>,
    reachable_nodes: BTreeSet<NodeId>,
    delivered_offsets: BTreeMap<u32, u64>,
}

impl RegionModel {
    fn new() -> Self {
        Self {
            plan: plan_with_partitions(PARTITIONS),
            published_batches: (0..PARTITIONS).map(|partition| (partition, Vec::new())).collect(),
            replicated_counts: BTreeMap::new(),
            replica_sets: (0..SHARD_COUNT)
                .map(|no| (no, vec![ReadSource::Peer(NODE_A), ReadSource::Peer(NODE_B)]))
                .collect(),
            reachable_nodes: NODES.into(),
            delivered_offsets: BTreeMap::new(),
        }
    }

    fn is_reachable(&self, source: ReadSource) -> bool {
        match source {
            ReadSource::Peer(node) => self.reachable_nodes.contains(&node),
            ReadSource::Local => true,
            ReadSource::Unavailable => false,
        }
    }

    fn readable_replicas(&self, shard: ShardId) -> ReadableReplicas {
        let replica_set = &self.replica_sets[&shard.no.0];
        let reachable_peer_of = |source: &ReadSource| match source {
            ReadSource::Peer(node) if self.reachable_nodes.contains(node) => Some(*node),
            _ => None,
        };
        let live_peers: Vec<NodeId> = replica_set.iter().filter_map(reachable_peer_of).collect();
        let leader = replica_set.first().and_then(reachable_peer_of);
        ReadableReplicas {
            is_locally_readable: replica_set.contains(&ReadSource::Local),
            leader,
            zone_peer: live_peers.iter().copied().find(|node| *node == NODE_C),
            replica_set_members: live_peers.clone(),
            live_peers,
        }
    }

    fn serves(&self, source: ReadSource, shard: ShardId) -> bool {
        self.is_reachable(source) && self.replica_sets[&shard.no.0].contains(&source)
    }

    fn batch_count(&self, source: ReadSource, partition: u32) -> usize {
        self.replicated_counts.get(&(source, partition)).copied().unwrap_or(0)
    }

    fn end_offset(&self, source: ReadSource, partition: u32) -> Offset {
        self.published_batches[&partition][..self.batch_count(source, partition)]
            .last()
            .map_or(Offset(0), LaneBatch::next_offset)
    }

    fn update_sources(&mut self) {
        for shard in self.plan.shards() {
            let change = self.plan.update_source(shard, &self.readable_replicas(shard));
            if let Some(ReadSourceChange { new_source: ReadSource::Local, .. }) = change {
                self.plan.on_source_confirmed(shard, ReadSource::Local);
            }
        }
    }

    fn report_served_shards(&mut self, source: ReadSource) {
        for shard in self.plan.shards() {
            match source {
                _ if self.serves(source, shard) => self.plan.on_source_confirmed(shard, source),
                ReadSource::Peer(node) if self.reachable_nodes.contains(&node) => {
                    self.plan.on_shard_not_served(shard, node)
                }
                ReadSource::Peer(node) => self.plan.on_node_lost(node),
                ReadSource::Local | ReadSource::Unavailable => {}
            }
        }
    }

    /// Reads the next due lane. Returns `false` if none is due.
    fn read(&mut self, batches: usize, overlap: usize, is_lost: bool) -> bool {
        let Some(due) = self.plan.next_read() else { return false };
        let partition = due.lane.partition.0;
        assert_eq!(due.from_offset.0, self.delivered_offsets.get(&partition).copied().unwrap_or(0));
        if let ReadSource::Peer(node) = due.source
            && (is_lost || !self.serves(due.source, due.shard))
        {
            self.plan.on_shard_not_served(due.shard, node);
            return true;
        }
        let stored = &self.published_batches[&partition][..self.batch_count(due.source, partition)];
        let first_new_index =
            stored.iter().position(|batch| batch.next_offset() > due.from_offset).unwrap_or(stored.len());
        let read_batches =
            &stored[first_new_index.saturating_sub(overlap)..(first_new_index + batches).min(stored.len())];
        let (read_batches, end) = (read_batches.to_vec(), self.end_offset(due.source, partition));
        let new_batches = self.plan.apply_read(due.lane, read_batches, end);
        assert_eq!(new_batches.gap, None);
        let delivered_end_offset = self.delivered_offsets.entry(partition).or_insert(0);
        for (batch, first_new_index) in new_batches.batches {
            assert_eq!(first_new_index.0, *delivered_end_offset, "no gaps or duplicates");
            *delivered_end_offset = batch.next_offset().0;
        }
        true
    }

    fn any_step(&mut self, step: Step) {
        match step {
            Step::Publish(partition, sizes) => {
                let lane = self.published_batches.get_mut(&partition).unwrap();
                for events in sizes {
                    lane.push(batch(lane.last().map_or(0, |batch| batch.next_offset().0), events));
                }
            }
            Step::Replicate(source, partition, batches) => {
                let published_count = self.published_batches[&partition].len();
                let replicated_count = self.replicated_counts.entry((source, partition)).or_insert(0);
                *replicated_count = (*replicated_count + batches).min(published_count);
            }
            Step::SetReplicas(shard, replica_set) => drop(self.replica_sets.insert(shard, replica_set)),
            Step::SetReachable(node, true) => drop(self.reachable_nodes.insert(node)),
            Step::SetReachable(node, false) => {
                self.reachable_nodes.remove(&node);
            }
            Step::UpdateSources => self.update_sources(),
            Step::Report(source) => self.report_served_shards(source),
            Step::Read { batches, overlap, is_lost } => drop(self.read(batches, overlap, is_lost)),
        }
    }

    /// Asserts that the reader is not caught up while a shard has no source or its source has fewer events than were
    /// delivered.
    fn check_invariants(&self) {
        if !self.plan.has_caught_up() {
            return;
        }
        for partition in 0..PARTITIONS {
            let source = self.plan.source_of(shard(partition));
            assert!(source != ReadSource::Unavailable, "partition {partition} is read nowhere");
            let delivered_offset = self.delivered_offsets.get(&partition).copied().unwrap_or(0);
            assert!(
                self.end_offset(source, partition).0 >= delivered_offset,
                "partition {partition} was longer than its source has it"
            );
        }
    }
}

proptest! {
    #[test]
    fn delivers_every_event_once_in_order_under_any_schedule(steps in prop::collection::vec(any_step(), 0..200)) {
        let mut model = RegionModel::new();
        for step in steps {
            model.any_step(step);
            model.check_invariants();
        }
        // Heal the cluster: every shard has a replica, and every replica has all events.
        model.reachable_nodes = NODES.into();
        for no in 0..SHARD_COUNT {
            let replica_set = model.replica_sets.get_mut(&no).unwrap();
            if replica_set.is_empty() {
                replica_set.push(ReadSource::Peer(NODE_C));
            }
        }
        for partition in 0..PARTITIONS {
            for source in [ReadSource::Local, ReadSource::Peer(NODE_A), ReadSource::Peer(NODE_B), ReadSource::Peer(NODE_C)] {
                model.replicated_counts.insert((source, partition), model.published_batches[&partition].len());
            }
        }
        for _ in 0..4 {
            model.update_sources();
            for source in [ReadSource::Local, ReadSource::Peer(NODE_A), ReadSource::Peer(NODE_B), ReadSource::Peer(NODE_C)] {
                model.report_served_shards(source);
            }
        }
        model.update_sources();
        for source in [ReadSource::Local, ReadSource::Peer(NODE_A), ReadSource::Peer(NODE_B), ReadSource::Peer(NODE_C)] {
            model.report_served_shards(source);
        }
        while model.read(2, 1, false) {}
        prop_assert!(model.plan.has_caught_up());
        for (partition, batches) in &model.published_batches {
            let end = batches.last().map_or(0, |batch| batch.next_offset().0);
            prop_assert_eq!(model.delivered_offsets.get(partition).copied().unwrap_or(0), end);
        }
    }
}

#[test]
fn holes_are_skipped_and_gaps_are_reported() {
    use meridian_sequencer::reader::truncate_batches_at;

    use crate::subscribe::time_filter::BatchSelection::{Deliver, Skipped};
    use crate::subscribe::time_filter::TimeFilter;

    let skipped = |first, next| Skipped { first_offset: Offset(first), next_offset: Offset(next) };
    let (mut plan, era) = (plan_with_partitions(1), Offset::ERA_LENGTH);
    let first = LaneBatch { hole_len: 2, ..batch(5, 1) };
    let second = LaneBatch { hole_len: 1, ..batch(7, 1) };
    let third = LaneBatch { hole_len: era, ..batch(era + 8, 1) };
    let end = third.next_offset();

    let read = plan.apply_read(lane(0), vec![first.clone(), second.clone()], end);
    assert_eq!(read.gap, Some(Gap { first_offset: Offset(0), next_offset: Offset(3) }));
    assert_eq!(
        TimeFilter(None).select(read.batches),
        [skipped(3, 5), Deliver(first, Offset(5)), skipped(6, 7), Deliver(second, Offset(7))]
    );

    // A span ends inside the hole.
    let mut batches = vec![third.clone()];
    let span_end = truncate_batches_at(Offset(20), Offset(8), &mut batches, end);
    let read = plan.apply_read(lane(0), batches, span_end);
    assert_eq!((read.gap, TimeFilter(None).select(read.batches)), (None, vec![skipped(8, 20)]));

    let read = plan.apply_read(lane(0), vec![third.clone()], end);
    assert_eq!(read.gap, None);
    assert_eq!(
        TimeFilter(None).select(read.batches),
        [skipped(20, era + 8), Deliver(third, Offset(era + 8))]
    );
}

#[test]
fn blocked_reader_catches_up_and_gets_gap_after_skip() {
    let mut plan = plan_with_partitions(1);
    plan.update_source(shard(0), &replicas_including_local());
    plan.on_source_confirmed(shard(0), ReadSource::Local);
    plan.next_read();
    plan.apply_read(lane(0), vec![batch(0, 3)], Offset(9));
    plan.next_read();
    plan.update_blocking_transaction(
        lane(0),
        &[LaneBatch { transaction_status: TransactionStatus::Open, ..batch(3, 2) }],
    );
    plan.apply_read(lane(0), Vec::new(), Offset(3));
    assert!(plan.has_caught_up(), "the end that the first read showed is out of reach");
    assert_eq!(plan.transaction_blocked_lanes().collect::<Vec<_>>(), [(lane(0), Offset(3), Hlc(1))]);

    let skipped_batches = || {
        vec![LaneBatch { transaction_status: TransactionStatus::Unknown, ..LaneBatch::gap_before(Offset(5)) }]
    };
    plan.update_blocking_transaction(lane(0), &skipped_batches());
    assert_eq!(
        plan.apply_read(lane(0), skipped_batches(), Offset(9)).gap,
        Some(Gap { first_offset: Offset(3), next_offset: Offset(5) })
    );
    assert_eq!(plan.transaction_blocked_lanes().count(), 0);

    // A reader that started at the end, before the lane had any events, also gets the gap.
    let mut late_reader_plan = self::plan_with_partitions(1);
    late_reader_plan.allow_any_start_offset();
    assert_eq!(
        late_reader_plan.apply_read(lane(0), skipped_batches(), Offset(9)).gap,
        Some(Gap { first_offset: Offset(0), next_offset: Offset(5) })
    );
}
