//! Randomised test in which replicas lose their log ends and promises. It checks that every leader has all committed
//! frames.
//!
//! The replicas are real. The volume, network and placement are simulated, and placement uses the election rule of the
//! metadata driver.

use std::collections::BTreeMap;

use meridian_storage::index::LastAppliedFrame;
use meridian_types::{LogEnd, SetVersion};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::tests_support::{TEST_SHARD, build_publish};
use crate::{ReplicaSet, ShardElectionResult};

const NODE_COUNT: usize = 3;
const SEED_COUNT: u64 = 400;
const STEPS_PER_SEED: usize = 4000;

/// An entry queued for the simulated volume.
#[derive(Clone, Debug)]
enum VolumeEntry {
    Frame(Frame),
    Truncation(LogPoint),
    Promise(LeaderEpoch),
    Doubt(Option<Seq>),
}

/// The state that survives a restart.
#[derive(Default)]
struct PersistedState {
    log: Vec<Frame>,
    promised_epoch: LeaderEpoch,
    doubt_from: Option<Seq>,
    /// The first seq that recovery would report as missing.
    first_damaged_seq: Option<Seq>,
    applied_seq: Seq,
}

struct SimNode {
    id: NodeId,
    boot_number: u64,
    replica: Replica,
    /// The node's log, including unsynced frames.
    log: Vec<Frame>,
    unsynced_entries: Vec<VolumeEntry>,
    disk: PersistedState,
    /// The leader epoch and next seq for each follower that this node feeds.
    feeds: BTreeMap<NodeId, (LeaderEpoch, Seq)>,
}

#[derive(Clone, Debug)]
enum NetworkMessage {
    Replica(ReplicaMessage),
    Fence(LeaderEpoch),
    Elected(ShardElectionResult),
}

#[derive(Clone, Debug)]
struct FenceReply {
    boot: u64,
    end: LogEnd,
    in_doubt: bool,
}

/// Counts the situations that the seeds exercised, to check the test's coverage.
#[derive(Debug, Default)]
struct Coverage {
    restarts_with_damage: u64,
    committed_frame_losses: u64,
    lost_promises: u64,
    doubt_records_written: u64,
    doubts_cleared: u64,
    elected_leader_count: u64,
    elected_after_damage: u64,
    committed_frames: u64,
}

struct SimCluster {
    seed: u64,
    rng: Rng,
    nodes: Vec<SimNode>,
    in_flight_messages: Vec<(usize, u64, NodeId, NetworkMessage)>,
    latest_epoch: LeaderEpoch,
    fence_replies: BTreeMap<NodeId, FenceReply>,
    elections: Vec<ShardElectionResult>,
    /// The chain hashes of all frames that any leader has committed.
    committed_chain_hashes: Vec<ChainHash>,
    was_ever_damaged: [bool; NODE_COUNT],
    coverage: Coverage,
}

fn log_point_of(frame: &Frame) -> LogPoint {
    let header = &frame.header;
    LogPoint { seq: header.seq, epoch: header.log_epoch, chain_hash: header.chain_hash }
}

fn open_replica(id: NodeId, boot: u64, disk: &PersistedState) -> Replica {
    let last_applied_frame = disk.applied_seq.0.checked_sub(1).map(|node_index| {
        let header = disk.log[node_index as usize].header;
        LastAppliedFrame {
            seq: header.seq,
            log_epoch: header.log_epoch,
            hlc: header.hlc,
            chain_hash: header.chain_hash,
        }
    });
    let mut next_offsets = BTreeMap::new();
    for frame in &disk.log[..disk.applied_seq.0 as usize] {
        if frame.header.kind == FrameKind::Events {
            next_offsets.insert((frame.header.stream, frame.header.partition), frame.header.next_offset());
        }
    }
    let recovery =
        RecoveredReplicaState { last_applied_frame, next_offsets, promised_epoch: disk.promised_epoch };
    let mut replica = Replica::recover(TEST_SHARD, id, Boot(boot), ShardKind::Origin, recovery, 16);
    for frame in &disk.log[disk.applied_seq.0 as usize..] {
        replica.replay(frame).expect("stored frames should be contiguous");
    }
    for from in [disk.doubt_from, disk.first_damaged_seq].into_iter().flatten() {
        replica.mark_in_doubt_from(from);
    }
    replica
}

impl SimCluster {
    fn new(seed: u64, coverage: Coverage) -> Self {
        let nodes = (1..=NODE_COUNT as u32).map(|id| SimNode {
            id: NodeId(id),
            boot_number: 1,
            replica: open_replica(NodeId(id), 1, &PersistedState::default()),
            log: Vec::new(),
            unsynced_entries: Vec::new(),
            disk: PersistedState::default(),
            feeds: BTreeMap::new(),
        });
        Self {
            seed,
            rng: Rng::seed_from_u64(seed),
            nodes: nodes.collect(),
            in_flight_messages: Vec::new(),
            latest_epoch: LeaderEpoch(0),
            fence_replies: BTreeMap::new(),
            elections: Vec::new(),
            committed_chain_hashes: Vec::new(),
            was_ever_damaged: [false; NODE_COUNT],
            coverage,
        }
    }

    fn replica_set() -> ReplicaSet {
        let members = (1..=NODE_COUNT as u32).map(NodeId).collect();
        ReplicaSet { version: SetVersion(1), members }
    }

    fn step(&mut self, node_index: usize, input: ReplicaInput) {
        let now = Timestamp(1_000_000);
        let mut out = Vec::new();
        let previous_leader_epoch = self.nodes[node_index].replica.leader_epoch();
        self.nodes[node_index].replica.step(input, now, &mut out);
        for effect in out {
            self.execute(node_index, effect);
        }
        let node = &self.nodes[node_index];
        let current_leader_epoch = node.replica.leader_epoch();
        if current_leader_epoch.is_some() && current_leader_epoch != previous_leader_epoch {
            // Invariant: a new leader has every committed frame.
            let missing_frame = (self.committed_chain_hashes.iter().enumerate()).find(|(i, chain_hash)| {
                node.log.get(*i).is_none_or(|frame| frame.header.chain_hash != **chain_hash)
            });
            assert!(
                missing_frame.is_none(),
                "seed {}: {} leads in {current_leader_epoch:?} without committed frame {:?}",
                self.seed,
                node.id,
                missing_frame.map(|(i, _)| i + 1)
            );
            self.coverage.elected_leader_count += 1;
            self.coverage.elected_after_damage += u64::from(self.was_ever_damaged[node_index]);
        }
        // Check only the frames already in `node.log`. Executing one effect can run another step before the remaining
        // append effects are executed, so the committed seq may be ahead of the log.
        let committed_count = node.log.len().min(node.replica.log_positions().committed_seq.0 as usize);
        for (i, frame) in node.log[..committed_count].iter().enumerate() {
            let chain_hash = frame.header.chain_hash;
            match self.committed_chain_hashes.get(i) {
                Some(existing) => {
                    assert_eq!(
                        *existing,
                        chain_hash,
                        "seed {}: two frames {} are committed",
                        self.seed,
                        i + 1
                    )
                }
                None => {
                    assert!(current_leader_epoch.is_some(), "seed {}: only a leader commits", self.seed);
                    self.committed_chain_hashes.push(chain_hash);
                    self.coverage.committed_frames += 1;
                }
            }
        }
    }

    fn execute(&mut self, node_index: usize, effect: ReplicaEffect) {
        let node = &mut self.nodes[node_index];
        match effect {
            ReplicaEffect::Append(frame) => {
                node.log.push(frame.clone());
                if let from @ Some(_) = node.replica.doubt_start_seq_to_rewrite() {
                    node.unsynced_entries.push(VolumeEntry::Doubt(from));
                }
                node.unsynced_entries.push(VolumeEntry::Frame(frame));
            }
            ReplicaEffect::Truncate { last_kept_point } => {
                node.log.truncate(last_kept_point.seq.0 as usize);
                node.unsynced_entries.retain(
                    |entry| !matches!(entry, VolumeEntry::Frame(f) if f.header.seq > last_kept_point.seq),
                );
                node.unsynced_entries.push(VolumeEntry::Truncation(last_kept_point));
            }
            ReplicaEffect::WriteEpochPromise(promise) => {
                node.unsynced_entries.push(VolumeEntry::Promise(promise.epoch))
            }
            ReplicaEffect::WriteDoubtRecord { doubt_start_seq } => {
                self.was_ever_damaged[node_index] = true;
                self.coverage.doubt_records_written += u64::from(doubt_start_seq.is_some());
                self.coverage.doubts_cleared += u64::from(doubt_start_seq.is_none());
                self.nodes[node_index].unsynced_entries.push(VolumeEntry::Doubt(doubt_start_seq));
            }
            ReplicaEffect::RespondToFence(FenceResponse::Promised {
                epoch,
                log_end: end,
                doubt_start_seq,
                ..
            }) => {
                if epoch == self.latest_epoch {
                    let reply =
                        FenceReply { boot: node.boot_number, end, in_doubt: doubt_start_seq.is_some() };
                    self.fence_replies.insert(node.id, reply);
                }
            }
            ReplicaEffect::Apply { through_seq } => {
                self.step(node_index, ReplicaInput::Applied(through_seq));
            }
            ReplicaEffect::Send { to, message } => {
                let (from, to) = (node.id, to.0 as usize - 1);
                let boot = self.nodes[to].boot_number;
                self.in_flight_messages.push((to, boot, from, NetworkMessage::Replica(message)));
            }
            ReplicaEffect::StartFeeding { to, epoch, after_seq } => {
                node.feeds.insert(to, (epoch, after_seq.next()));
            }
            ReplicaEffect::StopFeeding => node.feeds.clear(),
            ReplicaEffect::Fault(error) => panic!("seed {}: {} is faulted: {error}", self.seed, node.id),
            ReplicaEffect::RespondToFence(FenceResponse::Rejected { .. })
            | ReplicaEffect::Ack { .. }
            | ReplicaEffect::Reject { .. }
            | ReplicaEffect::ReadConfirmed { .. } => {}
        }
    }

    /// Syncs a random prefix of the volume's queue, and reports it to the replica.
    fn sync_volume(&mut self, node_index: usize) {
        let synced_count = self.nodes[node_index].unsynced_entries.len();
        let synced_count =
            if self.rng.random_bool(0.5) { synced_count } else { self.rng.random_range(0..=synced_count) };
        let entries: Vec<VolumeEntry> =
            self.nodes[node_index].unsynced_entries.drain(..synced_count).collect();
        let disk = &mut self.nodes[node_index].disk;
        let mut inputs = Vec::new();
        for entry in entries {
            match entry {
                VolumeEntry::Frame(frame) => {
                    let LogPoint { seq, chain_hash, .. } = log_point_of(&frame);
                    disk.log.push(frame);
                    inputs.push(ReplicaInput::Flushed { seq, chain_hash });
                }
                VolumeEntry::Truncation(after) => {
                    disk.log.truncate(after.seq.0 as usize);
                    inputs.push(ReplicaInput::Flushed { seq: after.seq, chain_hash: after.chain_hash });
                }
                VolumeEntry::Promise(epoch) => {
                    disk.promised_epoch = epoch;
                    inputs.push(ReplicaInput::PromiseSynced { epoch });
                }
                VolumeEntry::Doubt(Some(from)) => {
                    disk.doubt_from = Some(disk.doubt_from.map_or(from, |existing| existing.min(from)));
                    disk.first_damaged_seq = None;
                }
                VolumeEntry::Doubt(None) => {
                    disk.doubt_from = None;
                    inputs.push(ReplicaInput::DoubtCleared);
                }
            }
        }
        for input in inputs {
            self.step(node_index, input);
        }
    }

    /// Restarts a node. If `damage` is set, the node's disk loses the end of the log, and may also lose its election
    /// promises.
    fn restart(&mut self, node_index: usize, damage: bool) {
        let committed_count = self.committed_chain_hashes.len() as u64;
        let node = &mut self.nodes[node_index];
        let applied_seq = node.replica.log_positions().applied_seq;
        node.disk.applied_seq = Seq(self.rng.random_range(node.disk.applied_seq.0..=applied_seq.0));
        if damage {
            let surviving_frames =
                self.rng.random_range(node.disk.applied_seq.0..=node.disk.log.len() as u64);
            self.coverage.restarts_with_damage += 1;
            self.coverage.committed_frame_losses +=
                u64::from(surviving_frames < committed_count.min(node.disk.log.len() as u64));
            node.disk.log.truncate(surviving_frames as usize);
            let from = Seq(surviving_frames).next();
            node.disk.first_damaged_seq =
                Some(node.disk.first_damaged_seq.map_or(from, |existing| existing.min(from)));
            if self.rng.random_bool(0.5) {
                self.coverage.lost_promises += 1;
                node.disk.promised_epoch = LeaderEpoch(0);
            }
        }
        node.boot_number += 1;
        node.unsynced_entries.clear();
        node.feeds.clear();
        node.log = node.disk.log.clone();
        node.replica = open_replica(node.id, node.boot_number, &node.disk);
        let boot = node.boot_number;
        self.in_flight_messages.retain(|(to, target_boot, ..)| *to != node_index || *target_boot == boot);
    }

    fn deliver_random_message(&mut self) {
        if self.in_flight_messages.is_empty() {
            return;
        }
        let message_index = self.rng.random_range(0..self.in_flight_messages.len().min(6));
        let (to, _, from, event) = self.in_flight_messages.remove(message_index);
        match event {
            NetworkMessage::Replica(message) => {
                let applied_point =
                    self.nodes[to].replica.index_lookup_bound(&message).map(|(seq, epoch)| {
                        let is_within_bound =
                            |frame: &&Frame| frame.header.seq <= seq && frame.header.log_epoch <= epoch;
                        self.nodes[to]
                            .log
                            .iter()
                            .rev()
                            .find(is_within_bound)
                            .map_or(LogPoint::START, log_point_of)
                    });
                self.step(to, ReplicaInput::PeerMessage { node: from, message, applied_point });
            }
            NetworkMessage::Fence(epoch) => self.step(to, ReplicaInput::Fence { epoch }),
            NetworkMessage::Elected(election) => self.step(to, ReplicaInput::Elected(election)),
        }
    }

    fn feed_followers(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let committed_seq = node.replica.log_positions().committed_seq;
        let mut messages = Vec::new();
        for (to, (epoch, next_seq)) in &mut node.feeds {
            let frames: Vec<Frame> = node.log.iter().skip(next_seq.0 as usize - 1).take(3).cloned().collect();
            *next_seq = Seq(next_seq.0 + frames.len() as u64);
            let message = match frames.is_empty() {
                true => ReplicaMessage::Committed { epoch: *epoch, seq: committed_seq },
                false => ReplicaMessage::Frames { epoch: *epoch, frames, committed_seq },
            };
            messages.push((*to, message));
        }
        for (to, message) in messages {
            self.execute(node_index, ReplicaEffect::Send { to, message });
        }
    }

    fn send_from_placement(&mut self, node_index: usize, event: NetworkMessage) {
        let boot = self.nodes[node_index].boot_number;
        self.in_flight_messages.push((node_index, boot, NodeId(0), event));
    }

    /// Runs one random placement action: start an epoch, fence, elect or announce. Messages may be lost or repeated.
    fn step_placement(&mut self) {
        let has_leader = self.elections.last().is_some_and(|election| election.epoch == self.latest_epoch);
        match self.rng.random_range(0..30) {
            0 if has_leader || self.latest_epoch == LeaderEpoch(0) => {
                self.latest_epoch = LeaderEpoch(self.latest_epoch.0 + 1);
                self.fence_replies.clear();
            }
            1..=9 if !has_leader => {
                let node_index = self.rng.random_range(0..NODE_COUNT);
                self.report_latest_epoch(node_index);
                self.send_from_placement(node_index, NetworkMessage::Fence(self.latest_epoch));
            }
            10..=19 if !has_leader => {
                let has_majority = |candidate: &FenceReply| {
                    let replies_not_ahead =
                        self.fence_replies.values().filter(|a| !a.in_doubt && a.end <= candidate.end);
                    replies_not_ahead.count() + (NODE_COUNT / 2 + 1) > NODE_COUNT
                };
                let candidates =
                    self.fence_replies.iter().filter(|(_, reply)| !reply.in_doubt && has_majority(reply));
                if let Some((leader, reply)) = candidates.max_by_key(|(_, reply)| reply.end) {
                    let (epoch, leader_boot_count) = (self.latest_epoch, Boot(reply.boot));
                    self.elections.push(ShardElectionResult {
                        epoch,
                        leader: *leader,
                        leader_boot_count,
                        replica_set: Self::replica_set(),
                    });
                }
            }
            _ if !self.elections.is_empty() => {
                // Usually announce the latest election, but sometimes an old one.
                let latest_index = self.elections.len() - 1;
                let message_index = if self.rng.random_bool(0.8) {
                    latest_index
                } else {
                    self.rng.random_range(0..=latest_index)
                };
                let node_index = self.rng.random_range(0..NODE_COUNT);
                self.report_latest_epoch(node_index);
                self.send_from_placement(
                    node_index,
                    NetworkMessage::Elected(self.elections[message_index].clone()),
                );
            }
            _ => {}
        }
    }

    /// Tells the replica the latest epoch, if the replica is waiting for that information.
    fn report_latest_epoch(&mut self, node_index: usize) {
        if self.nodes[node_index].replica.awaits_latest_epoch() {
            let (epoch, never_had_leader) = (self.latest_epoch, self.elections.is_empty());
            self.step(node_index, ReplicaInput::LatestEpoch { epoch, never_had_leader });
        }
    }

    fn run(&mut self) {
        for _ in 0..STEPS_PER_SEED {
            let node_index = self.rng.random_range(0..NODE_COUNT);
            match self.rng.random_range(0..400) {
                0..=159 => self.deliver_random_message(),
                160..=239 => self.sync_volume(node_index),
                240..=299 => self.feed_followers(node_index),
                300..=359 => self.step_placement(),
                360..=389 => {
                    if let Some(leader) = self.nodes.iter().position(|node| node.replica.accepts_writes()) {
                        self.step(leader, ReplicaInput::Publish(build_publish(0, 1, None)));
                    }
                }
                390..=394 => self.step(node_index, ReplicaInput::ReconnectedToLeader),
                395..=396 => self.restart(node_index, false),
                _ => {
                    // Damage a second node only rarely. With two of three replicas in doubt, no election can succeed,
                    // which is correct but exercises little code.
                    let is_intact = |(i, node): (usize, &SimNode)| {
                        i == node_index || node.replica.doubt_start_seq().is_none()
                    };
                    let are_other_nodes_intact = self.nodes.iter().enumerate().all(is_intact);
                    let damage_probability = if are_other_nodes_intact { 0.6 } else { 0.01 };
                    let should_damage = self.rng.random_bool(damage_probability);
                    self.restart(node_index, should_damage);
                }
            }
        }
    }
}

#[test]
fn leader_has_all_committed_frames_despite_log_loss() {
    let mut coverage = Coverage::default();
    let fixed_seed = std::env::var("MERIDIAN_SEED").ok().map(|seed| seed.parse().expect("a number"));
    let seed_multiplier: u64 = std::env::var("MERIDIAN_SEEDS").map_or(1, |n| n.parse().expect("a number"));
    for seed in fixed_seed.map_or(0..SEED_COUNT * seed_multiplier, |seed: u64| seed..seed + 1) {
        let mut cluster = SimCluster::new(seed, std::mem::take(&mut coverage));
        cluster.run();
        coverage = cluster.coverage;
    }
    println!("{coverage:?}");
    if fixed_seed.is_none() {
        let coverage_counts = [
            coverage.restarts_with_damage,
            coverage.lost_promises,
            coverage.doubt_records_written,
            coverage.doubts_cleared,
            coverage.elected_leader_count,
            coverage.committed_frames,
        ];
        assert!(coverage_counts.into_iter().all(|count| count > SEED_COUNT), "{coverage:?}");
        assert!(
            coverage.committed_frame_losses > SEED_COUNT / 4
                && coverage.elected_after_damage > SEED_COUNT / 4,
            "{coverage:?}"
        );
    }
}
