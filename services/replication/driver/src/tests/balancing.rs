//! Tests of automatic balancing, in a region whose elections succeed at once and whose copies take a second.

use std::collections::BTreeMap;

use meridian_metadata::StateMachine;
use meridian_metadata::placement::{BalancingChange, Command, ReplicaMove};
use meridian_metadata::zones::NodeZone;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const SHARD_BYTES: u64 = 100;

struct LoadedRegion {
    harness: Harness,
    random: Xoshiro256PlusPlus,
    /// Each shard's mean write rate. The actual rate varies by up to half of it.
    rates: Vec<u64>,
    written_bytes: Vec<u64>,
    /// Used and free bytes, for the nodes whose disk is not huge.
    disks: BTreeMap<u32, (u64, u64)>,
    dead_node: Option<u32>,
    do_copies_finish: bool,
}

impl LoadedRegion {
    /// Places all shards on nodes 1 to 3, with node 1 as their leader.
    fn new(nodes: u32, rates: Vec<u64>, seed: u64) -> Self {
        let mut harness = Harness::new(nodes);
        let config = DriverConfig { heartbeat_timeout: Duration::from_secs(2), ..DriverConfig::default() };
        harness.driver = PlacementDriver::new(config, Timestamp(0));
        for shard in (0..rates.len() as u16).map(shard) {
            let epoch = LeaderEpoch(1);
            harness.apply(PlacementChange::CreateShard { shard, members: node_ids(&[1, 2, 3]) });
            harness.apply(PlacementChange::BeginEpoch { shard, epoch });
            harness.apply(PlacementChange::Elect { shard, epoch, node: NodeId(1), boot_number: Boot(1) });
        }
        harness.heartbeat_all();
        harness.step(DriverInput::BalancingBlocked(None));
        Self {
            harness,
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
            written_bytes: vec![0; rates.len()],
            rates,
            disks: BTreeMap::new(),
            dead_node: None,
            do_copies_finish: true,
        }
    }

    fn idle(nodes: u32) -> Self {
        Self::new(nodes, vec![0; 16], 0)
    }

    /// Returns the number of moves that started.
    fn run(&mut self, seconds: u64) -> usize {
        for _ in 0..seconds {
            self.harness.now_ms += 1_000;
            for (written, rate) in self.written_bytes.iter_mut().zip(&self.rates) {
                *written += rate / 2 + self.random.random_range(0..=*rate);
            }
            for node in 1..=self.harness.boot_numbers.len() as u32 {
                if self.dead_node != Some(node) {
                    self.report(node);
                }
            }
            self.harness.step(DriverInput::Tick);
            self.answer_fences();
            assert!(self.pending_move_count() <= 4);
        }
        let changes = std::mem::take(&mut self.harness.proposed_changes);
        changes
            .iter()
            .filter(|change| {
                matches!(change, PlacementChange::BeginEpoch { .. } | PlacementChange::Balancing(_))
            })
            .count()
    }

    fn report(&mut self, id: u32) {
        let (node, (used_bytes, free_bytes)) =
            (NodeId(id), self.disks.get(&id).copied().unwrap_or((0, 1 << 40)));
        let (mut load, mut led_shards) =
            (LoadReport { node, used_bytes, free_bytes, ..LoadReport::default() }, Vec::new());
        for (shard, row) in self.harness.placement.shards() {
            let Some(ElectedLeader { epoch, .. }) = row.leader().filter(|leader| leader.node == node) else {
                continue;
            };
            let caught_up_learner = row.learner.filter(|_| self.do_copies_finish);
            led_shards.push(LeaderReport {
                shard,
                epoch,
                has_committed_in_epoch: true,
                durable_seq: Seq(1),
                caught_up_learner,
            });
            let written_bytes = self.written_bytes[usize::from(shard.no.0)];
            load.led_shards.insert(
                shard,
                ShardCounters { epoch, written_bytes, written_events: 0, stored_bytes: Some(SHARD_BYTES) },
            );
        }
        let heartbeat = Heartbeat {
            node,
            boot_number: Boot(1),
            is_disk_full: false,
            is_stopping: self.harness.stopping_nodes.contains(&id),
            led_shards,
            unplaced_shard_end_seqs: BTreeMap::new(),
        };
        // A step for each report would make the tests ten times slower.
        let now = Timestamp(self.harness.now_ms);
        self.harness.driver.liveness.record_heartbeat(heartbeat, now);
        self.harness.driver.balancer.record_load(load, now);
    }

    fn answer_fences(&mut self) {
        let outcome = FenceOutcome::Promised {
            log_end: log_end(1, 1),
            damaged_from_seq: None,
            is_unsure: false,
            has_just_restarted: false,
        };
        while let Some((node, shard, epoch)) = self.harness.fence_requests.pop() {
            let responses = vec![FenceResponse { shard, epoch, outcome }];
            self.harness.step(DriverInput::FenceResponses { node, boot_number: Boot(1), responses });
        }
    }

    /// Applies a change in its encoded form.
    fn control(&mut self, change: BalancingChange) {
        let command = Command { changes: vec![PlacementChange::Balancing(change)] }.to_bytes();
        StateMachine::apply(&mut self.harness.placement, &command).unwrap();
        assert_eq!(
            Placement::from_bytes(&self.harness.placement.to_bytes()).unwrap(),
            self.harness.placement
        );
    }

    fn pending_move_count(&self) -> usize {
        self.harness.placement.shards().filter(|(_, row)| row.pending_move.is_some()).count()
    }

    fn replica_count(&self, node: u32) -> usize {
        self.harness.placement.shards().filter(|(_, row)| row.members.contains(&NodeId(node))).count()
    }

    fn wait_reason(&self) -> Option<WaitReason> {
        self.harness.driver.balance_status().wait_reason
    }

    /// Returns the highest true load as a multiple of the mean.
    fn imbalance(&self) -> f64 {
        let mut loads = vec![0u64; self.harness.boot_numbers.len()];
        for ((_, row), rate) in self.harness.placement.shards().zip(&self.rates) {
            for node in row.members.iter().copied().chain(row.leader().map(|leader| leader.node)) {
                loads[node.0 as usize - 1] += rate;
            }
        }
        *loads.iter().max().unwrap() as f64 * loads.len() as f64 / loads.iter().sum::<u64>() as f64
    }
}

#[test]
fn idle_leaders_are_spread_with_the_fewest_moves_after_the_settling_time() {
    let mut region = LoadedRegion::idle(3);
    assert_eq!((region.run(29), region.wait_reason()), (0, Some(WaitReason::Settling)));
    assert_eq!(region.run(2), 2, "the rate is limited");
    assert_eq!((region.run(200), region.wait_reason()), (8, None));
    let loads = &region.harness.driver.balance_status().nodes;
    assert_eq!(Vec::from_iter(loads.iter().map(|load| load.leader_count)), [6, 5, 5]);
}

#[test]
fn noisy_load_is_balanced_in_five_minutes_and_does_not_oscillate() {
    for seed in 0..12 {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let nodes: u32 = random.random_range(3..=8);
        let rates =
            (0..random.random_range(3 * nodes..6 * nodes)).map(|_| random.random_range(1..=8u64) << 20);
        let mut region = LoadedRegion::new(nodes, rates.collect(), seed);
        for phase in ["growth", "load change"] {
            region.run(300);
            assert!(region.imbalance() <= 1.2, "seed {seed}, {phase}: {}", region.imbalance());
            // Noise can still release a move that was just below the margin.
            let late_move_count = region.run(900);
            assert!(late_move_count <= nodes as usize, "seed {seed}, {phase}: {late_move_count} late moves");
            assert!(region.imbalance() <= 1.2, "seed {seed}, after {phase}: {}", region.imbalance());
            region.rates.reverse();
        }
    }
}

#[test]
fn indivisible_load_is_not_passed_around() {
    for (nodes, rates) in [(5, vec![100 << 20, 0, 0, 0]), (6, vec![1 << 20; 16]), (5, vec![1 << 20; 16])] {
        let mut region = LoadedRegion::new(nodes, rates, 1);
        assert!(region.run(300) > 0);
        assert_eq!(region.run(2_400), 0, "{nodes} nodes, {:?}", region.rates);
    }
}

#[test]
fn nothing_moves_while_a_reason_to_wait_holds() {
    use WaitReason::*;
    for reason in [
        Paused,
        CatalogUnavailable,
        NodeUnreachable(NodeId(3)),
        NodeStopping(NodeId(3)),
        NodeDraining(NodeId(3)),
    ] {
        let mut region = LoadedRegion { do_copies_finish: false, ..LoadedRegion::idle(4) };
        match reason {
            Paused => region.control(BalancingChange::SetPaused(true)),
            NodeUnreachable(node) => region.dead_node = Some(node.0),
            NodeStopping(node) => region.harness.stopping_nodes.push(node.0),
            NodeDraining(node) => region.harness.apply(PlacementChange::DrainNode { node }),
            _ => region.harness.step(DriverInput::BalancingBlocked(Some(reason))),
        }
        assert_eq!((region.run(100), region.wait_reason()), (0, Some(reason)));
    }
}

#[test]
fn copy_is_cancelled_by_a_pause_a_drain_or_a_filling_disk() {
    for cause in ["pause", "drain", "disk"] {
        let mut region = LoadedRegion { do_copies_finish: false, ..LoadedRegion::idle(4) };
        region.run(80);
        assert_eq!(region.pending_move_count(), 1, "a node receives one copy at a time");
        match cause {
            "pause" => region.control(BalancingChange::SetPaused(true)),
            "drain" => region.harness.apply(PlacementChange::DrainNode { node: NodeId(3) }),
            _ => region.disks = [(4, (9_000, 1_000))].into(),
        }
        region.run(40);
        assert_eq!(region.pending_move_count(), 0, "{cause}");
    }
}

#[test]
fn small_disks_receive_and_keep_only_what_fits() {
    let mut region = LoadedRegion::idle(6);
    region.disks = [(1, (650, 0)), (4, (0, 500))].into();
    region.run(300);
    assert_eq!([1, 4].map(|node| region.replica_count(node)), [5, 3]);
    assert_eq!(region.run(2_400), 0);
}

#[test]
fn moves_keep_one_replica_in_each_zone() {
    let mut region = LoadedRegion::idle(5);
    for (node, zone) in (1..).zip(["a", "b", "c", "a", "b"]) {
        region
            .harness
            .apply(PlacementChange::SetNodeZone(NodeZone { node: NodeId(node), zone: zone.parse().ok() }));
    }
    region.run(300);
    assert_eq!([1, 2, 3, 4, 5].map(|node| region.replica_count(node)), [8, 8, 16, 8, 8]);
    assert_eq!(region.run(300), 0);
}

#[test]
fn manual_move_replaces_an_automatic_one_and_stays_until_it_is_unpinned() {
    let mut region = LoadedRegion::new(6, vec![0; 2], 0);
    let replica_move = |from, to| ReplicaMove { from_node: NodeId(from), to_node: NodeId(to) };
    region.control(BalancingChange::AutomaticMove(shard(0), replica_move(2, 5)));
    let before = region.harness.placement.clone();
    region.control(BalancingChange::PinnedMove(shard(0), replica_move(3, 1)));
    assert_eq!(region.harness.placement, before, "a rejected move changes nothing");
    for number in 0..2 {
        region.control(BalancingChange::PinnedMove(shard(number), replica_move(3, 4)));
    }
    region.run(150);
    region.control(BalancingChange::AutomaticMove(shard(0), replica_move(2, 5)));
    region.run(150);
    assert_eq!([1, 2, 4].map(|node| region.replica_count(node)), [2; 3]);
    region.control(BalancingChange::UnpinAll);
    region.run(100);
    assert_eq!([1, 2, 4].map(|node| region.replica_count(node)), [1; 3]);
}
