//! Unit tests for `ReadPlan`, and a property test with nodes that join, leave and lag.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_types::{Incarnation, RegionId, StreamId};
use proptest::prelude::*;

use super::*;

const STREAM: StreamId = StreamId(7);
const ORIGIN: Origin = Origin { region: RegionId(1), incarnation: Incarnation(1) };
const SHARDS: u16 = 4;
const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

fn lane(partition: u32) -> Lane {
    Lane { stream: STREAM, partition: Partition(partition), origin: ORIGIN }
}

fn shard(partition: u32) -> ShardId {
    ShardId { origin: ORIGIN, no: shard_of(STREAM, Partition(partition), SHARDS) }
}

fn plan(partitions: u32) -> ReadPlan {
    let mut plan = ReadPlan::new(Cursor::start(STREAM));
    plan.follow(ORIGIN, SHARDS, partitions);
    plan
}

fn held_by(leader: Option<NodeId>, others: &[NodeId]) -> Holders {
    Holders { here: false, leader, others: others.to_vec(), members: others.to_vec() }
}

fn here() -> Holders {
    Holders { here: true, ..held_by(Some(A), &[A, B]) }
}

fn run(base: u64, events: u32) -> LaneBatch {
    LaneBatch { base: Offset(base), events, hlc: 1, batch: Bytes::new(), fate: Default::default() }
}

fn firsts(news: &NewBatches) -> Vec<u64> {
    news.batches.iter().map(|(_, first)| first.0).collect()
}

#[test]
fn here_before_the_leader_before_who_is_asked_now_before_others() {
    let shunned = |nodes: &[NodeId]| nodes.iter().copied().collect::<BTreeSet<_>>();
    let all = held_by(Some(B), &[A, B, C]);
    assert_eq!(choose(ReadSource::At(A), &here(), &shunned(&[])), ReadSource::Here);
    assert_eq!(choose(ReadSource::At(A), &all, &shunned(&[])), ReadSource::At(B));
    assert_eq!(choose(ReadSource::At(C), &all, &shunned(&[B])), ReadSource::At(C));
    assert_eq!(choose(ReadSource::Nowhere, &all, &shunned(&[B])), ReadSource::At(A));
    assert_eq!(choose(ReadSource::Nowhere, &all, &shunned(&[A, B])), ReadSource::At(C));
    assert_eq!(
        choose(ReadSource::At(A), &held_by(None, &[B]), &shunned(&[])),
        ReadSource::At(B),
        "it has left"
    );
    assert_eq!(choose(ReadSource::Here, &Holders::default(), &shunned(&[])), ReadSource::Nowhere);
}

#[test]
fn nothing_is_read_and_nobody_has_caught_up_before_a_seat_says_that_it_serves() {
    let mut plan = plan(1);
    assert!(!plan.has_due() && !plan.has_caught_up() && plan.seeks());
    let moved = plan.look(shard(0), &held_by(Some(A), &[A, B]));
    assert_eq!(moved, Some(Moved { from: ReadSource::Nowhere, to: ReadSource::At(A) }));
    assert!(!plan.has_due() && !plan.has_caught_up() && !plan.seeks());
    plan.grown(lane(0), ReadSource::At(A));
    plan.served(shard(0), ReadSource::At(B));
    assert!(!plan.has_due(), "another is asked by now");
    plan.served(shard(0), ReadSource::At(A));
    assert!(!plan.has_caught_up());
    let due = plan.next().unwrap();
    assert_eq!((due.lane, due.from, due.source), (lane(0), Offset(0), ReadSource::At(A)));
    assert_eq!(firsts(&plan.take(lane(0), vec![run(0, 3)], Offset(5))), [0]);
    assert!(plan.has_due(), "there is more");
    assert_eq!(plan.next().unwrap().from, Offset(3));
    assert_eq!(firsts(&plan.take(lane(0), vec![run(3, 2)], Offset(5))), [3]);
    assert!(plan.has_caught_up());
}

#[test]
fn a_lane_goes_on_at_another_node_without_what_was_had_and_waits_for_what_that_lacks() {
    let mut plan = plan(1);
    let holders = held_by(Some(A), &[A, B]);
    let _ = plan.look(shard(0), &holders);
    plan.served(shard(0), ReadSource::At(A));
    let _ = plan.next().unwrap();
    assert_eq!(firsts(&plan.take(lane(0), vec![run(0, 4), run(4, 4)], Offset(8))), [0, 4]);
    assert!(plan.has_caught_up());

    plan.lost(A);
    assert!(!plan.has_caught_up());
    let moved = plan.look(shard(0), &holders).unwrap();
    assert_eq!(
        moved,
        Moved { from: ReadSource::Nowhere, to: ReadSource::At(B) },
        "who is lost is asked last"
    );
    plan.served(shard(0), ReadSource::At(B));
    assert_eq!(plan.next().unwrap().from, Offset(8));
    // The new source has fewer events than were delivered, so the reader has not caught up.
    assert_eq!(plan.take(lane(0), vec![], Offset(6)), NewBatches::default());
    assert!(!plan.has_due() && !plan.has_caught_up());
    plan.grown(lane(0), ReadSource::At(B));
    let _ = plan.next().unwrap();
    // The new source has different batch boundaries. Delivered events must not be repeated.
    let news = plan.take(lane(0), vec![run(0, 6), run(6, 6)], Offset(12));
    assert_eq!((firsts(&news), news.gap), (vec![8], None));
    assert!(plan.has_caught_up());
}

#[test]
fn what_a_replica_skips_is_said() {
    let mut plan = plan(1);
    let _ = plan.look(shard(0), &here());
    plan.served(shard(0), ReadSource::Here);
    let _ = plan.next();
    let gap = |at, next| Some(Gap { at: Offset(at), next: Offset(next) });
    // Batches after a second gap wait for the next read, so that gaps are reported in order.
    let news = plan.take(lane(0), vec![run(10, 2), run(15, 1)], Offset(16));
    assert_eq!((firsts(&news), news.gap), (vec![10], gap(0, 10)));
    assert_eq!(plan.next().map(|due| due.from), Some(Offset(12)));
    let news = plan.take(lane(0), vec![run(15, 1)], Offset(16));
    assert_eq!((firsts(&news), news.gap), (vec![15], gap(12, 15)));
    assert!(plan.has_caught_up());
    // No events are retained up to the end of the lane.
    let news = plan.take(lane(0), vec![LaneBatch::none_before(Offset(20))], Offset(20));
    assert_eq!((firsts(&news), news.gap), (vec![], gap(16, 20)));
    assert_eq!(plan.cursor().next(ORIGIN, Partition(0)), Offset(20));
    assert!(plan.has_caught_up());
}

#[test]
fn a_lane_that_cannot_be_read_is_tried_again_and_nobody_has_caught_up_meanwhile() {
    let mut plan = plan(1);
    let _ = plan.look(shard(0), &here());
    plan.served(shard(0), ReadSource::Here);
    assert!(plan.next().is_some());
    plan.unreadable(lane(0));
    assert!(!plan.has_due() && !plan.has_caught_up());
    plan.again(lane(0));
    assert_eq!(plan.next().map(|due| (due.from, due.source)), Some((Offset(0), ReadSource::Here)));
    plan.unreadable(lane(0));
    // The source changes in the meantime. The lane is read once the new source confirms.
    let _ = plan.look(shard(0), &held_by(Some(B), &[B]));
    plan.again(lane(0));
    assert!(!plan.has_due());
    plan.served(shard(0), ReadSource::At(B));
    assert_eq!(plan.next().map(|due| due.source), Some(ReadSource::At(B)));
    let news = plan.take(lane(0), vec![run(0, 5)], Offset(5));
    assert_eq!((firsts(&news), plan.has_caught_up()), (vec![0], true));
}

#[test]
fn a_position_beyond_the_end_waits_there() {
    let mut cursor = Cursor::start(STREAM);
    cursor.set(ORIGIN, Partition(0), Offset(8));
    let mut plan = ReadPlan::new(cursor);
    plan.follow(ORIGIN, SHARDS, 1);
    let _ = plan.look(shard(0), &here());
    plan.served(shard(0), ReadSource::Here);
    assert_eq!(plan.next().unwrap().from, Offset(8));
    assert_eq!(plan.take(lane(0), vec![], Offset(5)), NewBatches::default());
    assert!(plan.has_caught_up(), "the region holds no more");
}

#[test]
fn a_node_that_does_not_serve_is_asked_again_once_all_were_asked_or_it_leads() {
    let mut plan = plan(1);
    let holders = held_by(None, &[A, B]);
    assert_eq!(plan.look(shard(0), &holders).unwrap().to, ReadSource::At(A));
    plan.left(shard(0), A);
    assert_eq!(plan.look(shard(0), &holders).unwrap().to, ReadSource::At(B));
    assert_eq!(plan.look(shard(0), &held_by(Some(A), &[A, B])).unwrap().to, ReadSource::At(A));
    plan.left(shard(0), A);
    plan.left(shard(0), B);
    assert_eq!(plan.look(shard(0), &held_by(Some(A), &[A, B])), None, "nobody is left");
    assert!(plan.seeks());
    assert_eq!(plan.look(shard(0), &held_by(Some(A), &[A, B])).unwrap().to, ReadSource::At(A));
}

#[test]
fn new_partitions_and_writers_are_followed_from_their_start() {
    let mut plan = plan(1);
    for shard in plan.shards() {
        let _ = plan.look(shard, &here());
        plan.served(shard, ReadSource::Here);
    }
    let _ = plan.next().unwrap();
    let _ = plan.take(lane(0), vec![], Offset(0));
    assert!(plan.has_caught_up());
    plan.follow(ORIGIN, SHARDS, 40);
    let again = Origin { incarnation: Incarnation(2), ..ORIGIN };
    plan.follow(again, SHARDS, 40);
    assert!(!plan.has_caught_up());
    for shard in plan.shards() {
        let _ = plan.look(shard, &here());
        plan.served(shard, ReadSource::Here);
    }
    let mut lanes = BTreeSet::new();
    while let Some(due) = plan.next() {
        assert!(lanes.insert(due.lane), "once: {due:?}");
        assert_eq!(plan.take(due.lane, vec![run(0, 1)], Offset(1)).batches.len(), 1);
    }
    assert_eq!(lanes.len(), 80);
    assert!(plan.has_caught_up());
}

// --- Property test: nodes join, leave and lag, and their reports arrive late or twice. ---

const PARTITIONS: u32 = 5;
const NODES: [NodeId; 3] = [A, B, C];

#[derive(Clone, Debug)]
enum Step {
    /// Publishes batches of the given sizes to a partition.
    Publish(u32, Vec<u32>),
    /// Copies a number of a partition's batches to a replica.
    Replicate(ReadSource, u32, usize),
    /// Replaces a shard's replica set. The first replica is the leader.
    Place(u16, Vec<ReadSource>),
    /// Makes a node reachable or unreachable.
    Reach(NodeId, bool),
    /// Chooses the source of every shard again.
    Look,
    /// Delivers a source's report of the shards it serves, possibly a duplicate.
    Tell(ReadSource),
    /// Reads `batches` new batches of a lane, preceded by `overlap` old ones. With `is_lost`, the node fails during the
    /// read.
    Read { batches: usize, again: usize, is_lost: bool },
}

fn source() -> impl Strategy<Value = ReadSource> {
    prop_oneof![Just(ReadSource::Here), prop::sample::select(NODES.to_vec()).prop_map(ReadSource::At)]
}

fn step() -> impl Strategy<Value = Step> {
    let node = || prop::sample::select(NODES.to_vec());
    prop_oneof![
        2 => (0..PARTITIONS, prop::collection::vec(1u32..4, 1..4)).prop_map(|(p, sizes)| Step::Publish(p, sizes)),
        4 => (source(), 0..PARTITIONS, 1usize..4).prop_map(|(source, p, n)| Step::Replicate(source, p, n)),
        1 => (0..SHARDS, prop::collection::vec(source(), 0..3)).prop_map(|(shard, set)| Step::Place(shard, set)),
        1 => (node(), any::<bool>()).prop_map(|(node, is_there)| Step::Reach(node, is_there)),
        3 => Just(Step::Look),
        4 => source().prop_map(Step::Tell),
        6 => (1usize..4, 0usize..3, prop::bool::weighted(0.1))
            .prop_map(|(batches, again, is_lost)| Step::Read { batches, again, is_lost }),
    ]
}

/// A model of the region's replicas and of the events delivered to the reader.
struct World {
    plan: ReadPlan,
    /// Each lane's batches.
    truth: BTreeMap<u32, Vec<LaneBatch>>,
    /// The number of batches that each replica has of each partition.
    held: BTreeMap<(ReadSource, u32), usize>,
    sets: BTreeMap<u16, Vec<ReadSource>>,
    reached: BTreeSet<NodeId>,
    given: BTreeMap<u32, u64>,
}

impl World {
    fn new() -> Self {
        Self {
            plan: plan(PARTITIONS),
            truth: (0..PARTITIONS).map(|partition| (partition, Vec::new())).collect(),
            held: BTreeMap::new(),
            sets: (0..SHARDS).map(|no| (no, vec![ReadSource::At(A), ReadSource::At(B)])).collect(),
            reached: NODES.into(),
            given: BTreeMap::new(),
        }
    }

    fn in_reach(&self, source: ReadSource) -> bool {
        match source {
            ReadSource::At(node) => self.reached.contains(&node),
            ReadSource::Here => true,
            ReadSource::Nowhere => false,
        }
    }

    fn holders(&self, shard: ShardId) -> Holders {
        let set = &self.sets[&shard.no.0];
        let node = |source: &ReadSource| match source {
            ReadSource::At(node) if self.reached.contains(node) => Some(*node),
            _ => None,
        };
        let others: Vec<NodeId> = set.iter().filter_map(node).collect();
        let leader = set.first().and_then(node);
        Holders { here: set.contains(&ReadSource::Here), leader, members: others.clone(), others }
    }

    fn serves(&self, source: ReadSource, shard: ShardId) -> bool {
        self.in_reach(source) && self.sets[&shard.no.0].contains(&source)
    }

    fn has(&self, source: ReadSource, partition: u32) -> usize {
        self.held.get(&(source, partition)).copied().unwrap_or(0)
    }

    fn end(&self, source: ReadSource, partition: u32) -> Offset {
        self.truth[&partition][..self.has(source, partition)].last().map_or(Offset(0), LaneBatch::next)
    }

    fn look(&mut self) {
        for shard in self.plan.shards() {
            let moved = self.plan.look(shard, &self.holders(shard));
            if let Some(Moved { to: ReadSource::Here, .. }) = moved {
                self.plan.served(shard, ReadSource::Here);
            }
        }
    }

    fn tell(&mut self, source: ReadSource) {
        for shard in self.plan.shards() {
            match source {
                _ if self.serves(source, shard) => self.plan.served(shard, source),
                ReadSource::At(node) if self.reached.contains(&node) => self.plan.left(shard, node),
                ReadSource::At(node) => self.plan.lost(node),
                ReadSource::Here | ReadSource::Nowhere => {}
            }
        }
    }

    /// Reads the next due lane. Returns `false` if none is due.
    fn read(&mut self, batches: usize, again: usize, is_lost: bool) -> bool {
        let Some(due) = self.plan.next() else { return false };
        let partition = due.lane.partition.0;
        assert_eq!(due.from.0, self.given.get(&partition).copied().unwrap_or(0));
        if let ReadSource::At(node) = due.source
            && (is_lost || !self.serves(due.source, due.shard))
        {
            self.plan.left(due.shard, node);
            return true;
        }
        let held = &self.truth[&partition][..self.has(due.source, partition)];
        let first = held.iter().position(|run| run.next() > due.from).unwrap_or(held.len());
        let read = &held[first.saturating_sub(again)..(first + batches).min(held.len())];
        let (read, end) = (read.to_vec(), self.end(due.source, partition));
        let news = self.plan.take(due.lane, read, end);
        assert_eq!(news.gap, None);
        let given = self.given.entry(partition).or_insert(0);
        for (run, first) in news.batches {
            assert_eq!(first.0, *given, "no gap and no twin");
            *given = run.next().0;
        }
        true
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Publish(partition, sizes) => {
                let lane = self.truth.get_mut(&partition).unwrap();
                for events in sizes {
                    lane.push(run(lane.last().map_or(0, |run| run.next().0), events));
                }
            }
            Step::Replicate(source, partition, batches) => {
                let all = self.truth[&partition].len();
                let held = self.held.entry((source, partition)).or_insert(0);
                *held = (*held + batches).min(all);
            }
            Step::Place(shard, set) => drop(self.sets.insert(shard, set)),
            Step::Reach(node, true) => drop(self.reached.insert(node)),
            Step::Reach(node, false) => {
                self.reached.remove(&node);
            }
            Step::Look => self.look(),
            Step::Tell(source) => self.tell(source),
            Step::Read { batches, again, is_lost } => drop(self.read(batches, again, is_lost)),
        }
    }

    /// Asserts that the reader is not caught up while a shard has no source or its source has fewer events than were
    /// delivered.
    fn check(&self) {
        if !self.plan.has_caught_up() {
            return;
        }
        for partition in 0..PARTITIONS {
            let source = self.plan.source_of(shard(partition));
            assert!(source != ReadSource::Nowhere, "partition {partition} is read nowhere");
            let given = self.given.get(&partition).copied().unwrap_or(0);
            assert!(
                self.end(source, partition).0 >= given,
                "partition {partition} was longer than its source has it"
            );
        }
    }
}

proptest! {
    #[test]
    fn every_schedule_gives_each_event_once_in_order_and_all_in_the_end(steps in prop::collection::vec(step(), 0..200)) {
        let mut world = World::new();
        for step in steps {
            world.step(step);
            world.check();
        }
        // Heal the cluster: every shard has a replica, and every replica has all events.
        world.reached = NODES.into();
        for no in 0..SHARDS {
            let set = world.sets.get_mut(&no).unwrap();
            if set.is_empty() {
                set.push(ReadSource::At(C));
            }
        }
        for partition in 0..PARTITIONS {
            for source in [ReadSource::Here, ReadSource::At(A), ReadSource::At(B), ReadSource::At(C)] {
                world.held.insert((source, partition), world.truth[&partition].len());
            }
        }
        for _ in 0..4 {
            world.look();
            for source in [ReadSource::Here, ReadSource::At(A), ReadSource::At(B), ReadSource::At(C)] {
                world.tell(source);
            }
        }
        world.look();
        for source in [ReadSource::Here, ReadSource::At(A), ReadSource::At(B), ReadSource::At(C)] {
            world.tell(source);
        }
        while world.read(2, 1, false) {}
        prop_assert!(world.plan.has_caught_up());
        for (partition, runs) in &world.truth {
            let end = runs.last().map_or(0, |run| run.next().0);
            prop_assert_eq!(world.given.get(partition).copied().unwrap_or(0), end);
        }
    }
}

#[test]
fn a_reader_behind_an_open_transaction_catches_up_and_gets_a_gap_once_it_is_skipped() {
    let mut plan = plan(1);
    plan.look(shard(0), &here());
    plan.served(shard(0), ReadSource::Here);
    plan.next();
    plan.take(lane(0), vec![run(0, 3)], Offset(9));
    plan.next();
    plan.note_open(lane(0), &[LaneBatch { fate: Fate::Open, ..run(3, 2) }]);
    plan.take(lane(0), Vec::new(), Offset(3));
    assert!(plan.has_caught_up(), "the end that the first read showed is out of reach");
    assert_eq!(plan.blocked().collect::<Vec<_>>(), [(lane(0), Offset(3), Hlc(1))]);

    let skipped = || vec![LaneBatch { fate: Fate::Unknown, ..LaneBatch::none_before(Offset(5)) }];
    plan.note_open(lane(0), &skipped());
    assert_eq!(plan.take(lane(0), skipped(), Offset(9)).gap, Some(Gap { at: Offset(3), next: Offset(5) }));
    assert_eq!(plan.blocked().count(), 0);

    // A reader that started at the end, before the lane had any events, also gets the gap.
    let mut late = self::plan(1);
    late.begin_anywhere();
    assert_eq!(late.take(lane(0), skipped(), Offset(9)).gap, Some(Gap { at: Offset(0), next: Offset(5) }));
}
