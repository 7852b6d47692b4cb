//! Replicas of the simulated cluster, with their promises, logs, acks and commits.

use std::collections::BTreeMap;

use rand::RngExt as _;

use super::sim_cluster::SimCluster;
use super::*;

/// A simulated log, which stores only the epoch of each frame. Epoch and position together identify a frame.
pub(super) type SimLog = Vec<u32>;

#[derive(Clone, Debug, Default)]
pub(super) struct Replica {
    pub promised_epoch: u32,
    pub log: SimLog,
    /// The epoch in which this replica leads. Cleared by a crash.
    pub leader_epoch: Option<u32>,
    pub members: Vec<NodeId>,
    pub learner: Option<NodeId>,
    /// Length of this leader's log that each node has acknowledged.
    pub acked_lens: BTreeMap<NodeId, usize>,
    /// The leader's epoch, and the number of log entries that this follower is known to have in common with that
    /// leader.
    pub matched_epoch_and_len: (u32, usize),
    pub committed_len: usize,
    /// The full log before simulated damage truncated it. While this is set, the replica reports that it may have lost
    /// frames.
    pub undamaged_log: Option<SimLog>,
}

#[derive(Clone, Debug)]
pub(super) enum Message {
    ToDriver(usize, DriverInput),
    Fence(usize, Vec<(ShardId, LeaderEpoch)>),
    Announce(Vec<ElectionResult>),
    Append { shard: ShardId, epoch: u32, log: SimLog },
    Ack { shard: ShardId, epoch: u32, len: usize },
    Propose(usize, Vec<PlacementChange>),
}

impl SimCluster {
    pub(super) fn send_heartbeat(&mut self, id: NodeId) {
        let node = &self.nodes[&id];
        let led_shards = node
            .replicas
            .iter()
            .filter_map(|(shard, replica)| {
                let epoch = replica.leader_epoch?;
                let has_committed_in_epoch =
                    replica.committed_len > 0 && replica.log[replica.committed_len - 1] == epoch;
                let caught_up_learner = replica.learner.filter(|node| {
                    replica.acked_lens.get(node).is_some_and(|len| len + 2 >= replica.log.len())
                });
                Some(LeaderReport {
                    shard: *shard,
                    epoch: LeaderEpoch(epoch),
                    has_committed_in_epoch,
                    durable_seq: Seq::ZERO,
                    caught_up_learner,
                })
            })
            .collect();
        let heartbeat = Heartbeat {
            node: id,
            boot_number: Boot(node.boot_number),
            is_disk_full: false,
            is_stopping: false,
            led_shards,
            unplaced_shard_end_seqs: Default::default(),
        };
        for (driver_id, driver_node) in self
            .drivers
            .iter()
            .map(|(driver_id, driver_node)| (*driver_id, driver_node.node))
            .collect::<Vec<_>>()
        {
            self.send(
                id,
                driver_node,
                Message::ToDriver(driver_id, DriverInput::Heartbeat(heartbeat.clone())),
            );
        }
    }

    /// Has each leader on the node occasionally append a frame and then send its whole log to the other replicas.
    pub(super) fn append_and_replicate(&mut self, id: NodeId) {
        let should_append_frame = self.rng.random_ratio(1, 3);
        let node = self.nodes.get_mut(&id).unwrap();
        let mut pending_appends = Vec::new();
        for (shard, replica) in &mut node.replicas {
            let Some(epoch) = replica.leader_epoch else { continue };
            if should_append_frame && replica.log.len() < 120 {
                replica.log.push(epoch);
            }
            replica.acked_lens.insert(id, replica.log.len());
            let followers = replica.members.iter().chain(replica.learner.iter()).filter(|to| **to != id);
            pending_appends.extend(followers.map(|to| (*to, *shard, epoch, replica.log.clone())));
        }
        for (to, shard, epoch, log) in pending_appends {
            self.send(id, to, Message::Append { shard, epoch, log });
        }
        for shard in self.nodes[&id].replicas.keys().copied().collect::<Vec<_>>() {
            self.advance_commit(id, shard);
        }
    }

    pub(super) fn deliver(&mut self, from: NodeId, to: NodeId, message: Message) {
        match message {
            Message::Propose(driver_id, changes) => return self.apply_proposal(driver_id, changes),
            Message::ToDriver(driver_id, input) => return self.step_driver(driver_id, input),
            _ => {}
        }
        let node = self.nodes.get_mut(&to).unwrap();
        if !node.is_up {
            return;
        }
        let boot = node.boot_number;
        match message {
            Message::Fence(driver_id, epochs) => {
                let mut responses = Vec::new();
                for (shard, epoch) in epochs {
                    let replica = node.replicas.entry(shard).or_default();
                    let outcome = if epoch.0 < replica.promised_epoch {
                        FenceOutcome::Rejected { promised_epoch: LeaderEpoch(replica.promised_epoch) }
                    } else {
                        if epoch.0 > replica.promised_epoch {
                            replica.leader_epoch = None;
                        }
                        replica.promised_epoch = epoch.0;
                        let replica_log_end =
                            log_end(replica.log.last().copied().unwrap_or(0), replica.log.len() as u64);
                        let damaged_from_seq =
                            replica.undamaged_log.as_ref().map(|_| Seq(replica.log.len() as u64 + 1));
                        FenceOutcome::Promised {
                            log_end: replica_log_end,
                            damaged_from_seq,
                            is_unsure: false,
                            has_just_restarted: false,
                        }
                    };
                    responses.push(FenceResponse { shard, epoch, outcome });
                }
                self.send(
                    to,
                    from,
                    Message::ToDriver(
                        driver_id,
                        DriverInput::FenceResponses { node: to, boot_number: Boot(boot), responses },
                    ),
                );
            }
            Message::Announce(elections) => {
                for election in elections {
                    let replica = node.replicas.entry(election.shard).or_default();
                    let epoch = election.elected_leader.epoch.0;
                    if election.elected_leader.node != to
                        || election.elected_leader.boot_number.0 != boot
                        || epoch < replica.promised_epoch
                    {
                        continue;
                    }
                    if replica.leader_epoch != Some(epoch) {
                        replica.promised_epoch = epoch;
                        replica.leader_epoch = Some(epoch);
                        replica.acked_lens.clear();
                        replica.members = election.members.clone();
                        replica.log.push(epoch);
                    }
                    replica.learner = election.learner;
                }
            }
            Message::Append { shard, epoch, log } => {
                let replica = node.replicas.entry(shard).or_default();
                if epoch < replica.promised_epoch || replica.leader_epoch == Some(epoch) {
                    return;
                }
                replica.promised_epoch = epoch;
                replica.leader_epoch = None;
                if replica.matched_epoch_and_len.0 != epoch || replica.matched_epoch_and_len.1 < log.len() {
                    replica.matched_epoch_and_len = (epoch, log.len());
                    replica.log = log;
                    replica.undamaged_log = None;
                }
                let len = replica.matched_epoch_and_len.1;
                self.send(to, from, Message::Ack { shard, epoch, len });
            }
            Message::Ack { shard, epoch, len } => {
                let replica = node.replicas.entry(shard).or_default();
                if replica.leader_epoch == Some(epoch) {
                    let acked_len = replica.acked_lens.entry(from).or_default();
                    *acked_len = len.max(*acked_len);
                    self.advance_commit(to, shard);
                }
            }
            Message::Propose(..) | Message::ToDriver(..) => {}
        }
    }

    /// Advances the commit point, and asserts that no leader contradicts what another has committed.
    pub(super) fn advance_commit(&mut self, id: NodeId, shard: ShardId) {
        let Some(replica) = self.nodes.get_mut(&id).and_then(|node| node.replicas.get_mut(&shard)) else {
            return;
        };
        let Some(epoch) = replica.leader_epoch else { return };
        let mut acked_log_lengths: Vec<usize> =
            replica.members.iter().map(|node| replica.acked_lens.get(node).copied().unwrap_or(0)).collect();
        acked_log_lengths.sort_unstable_by(|a, b| b.cmp(a));
        let majority_acked_len = acked_log_lengths[replica.members.len() / 2];
        if majority_acked_len <= replica.committed_len || replica.log[majority_acked_len - 1] != epoch {
            return;
        }
        replica.committed_len = majority_acked_len;
        let committed_log = self.committed_logs.entry(shard).or_default();
        let majority_prefix = &replica.log[..majority_acked_len];
        let common_len = committed_log.len().min(majority_prefix.len());
        assert_eq!(
            committed_log[..common_len],
            majority_prefix[..common_len],
            "two histories of {shard} at {}",
            self.now_ms
        );
        if majority_prefix.len() > committed_log.len() {
            *committed_log = majority_prefix.to_vec();
        }
    }
}
