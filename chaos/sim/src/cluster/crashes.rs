//! Simulates process crashes and power loss, and checks the recovered state on restart.

use meridian_shard::ReplicaInput;
use meridian_storage::{PowerLossMode, VolumeError};
use meridian_types::{NodeId, ShardId};
use rand::RngExt as _;

use super::{ProcessId, SimCluster, SimEvent, labels, overlap, restore, rows};
use crate::check::stored::{self, StoredLog};
use crate::check::{Invariant, doubt};

impl SimCluster {
    /// Kills a node's process. With `power_loss`, unsynced writes may also be lost.
    pub(super) fn crash(&mut self, id: NodeId, power_loss: bool) {
        let downtime_us = 10_000 + self.random_up_to(self.randomised_config.max_node_downtime_us);
        self.crash_for(id, power_loss, downtime_us);
    }

    /// Like `crash`, but restarts the node after `downtime_us`.
    pub(super) fn crash_for(&mut self, id: NodeId, power_loss: bool, downtime_us: u64) {
        let should_crash_mid_round = self.rng.random_bool(0.5);
        let ops_until_crash = self.rng.random_range(1..4);
        let loss_mode = [
            PowerLossMode::KeepNone,
            PowerLossMode::KeepAll,
            PowerLossMode::KeepRandom,
            PowerLossMode::KeepRandom,
        ][self.rng.random_range(0..4)];
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(mut process) = node.process.take() else { return };
        node.frozen_until_us = 0;
        node.last_synced_round = process.volume.next_round_number() - 1;
        node.logs_with_unfinished_writes = node.stored_logs.clone();
        let direct_write = process.entry_bypassing_write_queue.take();
        let round_entries =
            direct_write.map_or_else(|| process.write_queue.round_entries().to_vec(), |entry| vec![entry]);
        for entry in &round_entries {
            node.logs_with_unfinished_writes
                .entry(entry.shard())
                .or_default()
                .apply(entry, &self.checkers.reference_log);
        }
        // Never overlap two write rounds in a run with bit flips, whose checks assume that only the last round can be
        // torn.
        let may_overlap = overlap::seed_overlaps_write_rounds(self.seed)
            && self.randomised_config.fault_weights.bit_flip == 0;
        if may_overlap && round_entries.len() > 1 && !node.disk.has_crashed() {
            let (volume, reference) = (&mut process.volume, &self.checkers.reference_log);
            overlap::crash_during_two_write_rounds(node, volume, &round_entries, reference, &mut self.rng);
            self.coverage.record_hit("fault: crash with two rounds in flight");
        } else if should_crash_mid_round && !round_entries.is_empty() && !node.disk.has_crashed() {
            // Crash during the write or the fsync of the pending entries.
            node.disk.crash_at_operation(node.disk.op_count() + ops_until_crash);
            let _ = process.volume.write_round(&round_entries);
            self.coverage.record_hit("fault: crash in the middle of a round");
        }
        drop(process);
        node.index_store.crash();
        if power_loss {
            node.disk.lose_power(loss_mode);
        } else {
            node.disk.kill();
        }
        self.coverage.record_hit(if power_loss { "fault: power lost" } else { "fault: process killed" });
        self.trace.write_line(
            self.now_us,
            format_args!("{id} ends{}", if power_loss { ", its power gone" } else { "" }),
        );
        let peers: Vec<NodeId> = self.nodes.keys().copied().filter(|peer| *peer != id).collect();
        for peer in peers {
            self.reset_connection(id, peer);
        }
        self.close_links_of(id);
        self.end_leaderships_of(id);
        self.schedule_after(downtime_us, SimEvent::StartNode(id));
    }

    /// Stops a node and destroys its disk.
    pub(super) fn destroy_node(&mut self, id: NodeId) {
        self.crash_for(id, true, 0);
        if let Some(node) = self.nodes.remove(&id) {
            self.logs_on_lost_disks.insert(id, node.stored_logs);
        }
    }

    /// Moves a starting node to the placement group of its region's current incarnation, as listed in the node's copy
    /// of the catalog.
    fn join_current_placement_group(&mut self, id: NodeId) {
        let Some(origin) = self.origin_in_local_catalog(id) else { return };
        let Some(group) = self.placement_groups.iter().position(|group| group.origin == origin) else {
            return;
        };
        if let Some(node) =
            self.nodes.get_mut(&id).filter(|node| !node.is_up() && node.placement_group != group)
        {
            (node.origin, node.placement_group) = (origin, group);
            (node.placement, node.applied_placement_commands) = Default::default();
        }
    }

    pub(super) fn start_node(&mut self, id: NodeId) {
        let (config, generation) = (self.volume_config(), self.next_id());
        let crash_at_startup = !self.faults_stopped && self.now_us > 0 && self.percent_chance(8);
        let ops_until_crash = self.rng.random_range(1..8);
        self.join_current_placement_group(id);
        let mut hosted_shards = self.hosted_shards(id);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if node.has_flipped_bits && self.topology_plan.is_some() {
            // A node can store a shard of an added region before its catalog lists the shard. Open such shards too: if
            // damage hides all of a shard's frames, the replica is marked as in doubt only when it is opened.
            hosted_shards.extend(node.logs_with_unfinished_writes.keys());
        }
        if node.is_up() {
            return;
        }
        if crash_at_startup {
            node.disk.crash_at_operation(node.disk.op_count() + ops_until_crash);
        }
        let report = match node.start(generation, config, &hosted_shards, &self.checkers) {
            Ok(report) => report,
            Err(_) if node.disk.has_crashed() => {
                node.process = None;
                node.index_store.crash();
                node.disk.lose_power(PowerLossMode::KeepRandom);
                self.coverage.record_hit("fault: crash while it starts");
                return self.schedule_after(20_000, SimEvent::StartNode(id));
            }
            Err(error) if node.is_disk_full && error == VolumeError::NoSpace.to_string() => {
                node.process = None;
                self.coverage.record_hit("disk: no room to start");
                return self.schedule_after(200_000, SimEvent::StartNode(id));
            }
            Err(error) => {
                return self.record_result(
                    Invariant::RecoveryMatchesDisk,
                    Err(format!("node {id} does not start: {error}")),
                );
            }
        };
        let found_damage = !report.recovered_volume.damage.is_empty();
        let Some(process) = &mut node.process else { return };
        let (mut recovery_result, mut doubt_result, mut surviving_shards) = (Ok(()), Ok(()), Vec::new());
        let mut shards: Vec<ShardId> = process
            .shard_hosts
            .keys()
            .copied()
            .chain(node.logs_with_unfinished_writes.keys().copied())
            .collect();
        shards.sort_unstable();
        shards.dedup();
        let empty_log = StoredLog::default();
        for shard in shards {
            let shard_host = process.shard_hosts.get(&shard);
            let frames = shard_host.map(|shard_host| shard_host.log.clone()).unwrap_or_default();
            let in_doubt_from_seq = shard_host.and_then(|shard_host| shard_host.replica.doubt_start_seq());
            let mut promised_epoch = report
                .recovered_volume
                .epoch_promises
                .get(&shard)
                .map(|promise| promise.epoch)
                .unwrap_or_default();
            if let Some(shard_host) = shard_host.filter(|_| node.has_flipped_bits) {
                promised_epoch = shard_host.replica.promised_epoch();
            }
            let synced_log = node.stored_logs.get(&shard).unwrap_or(&empty_log);
            let in_flight_log = node.logs_with_unfinished_writes.get(&shard).unwrap_or(synced_log);
            let first_round_log = node.logs_with_first_unfinished_round.get(&shard).unwrap_or(synced_log);
            let applied_mark =
                report.recovered_volume.shards.get(&shard).map(|state| state.applied_seq).unwrap_or_default();
            let versions_before_damage = synced_log.versions_before_damage.clone();
            let mut log = StoredLog {
                promised_epoch,
                applied_seq: applied_mark,
                in_doubt_from_seq,
                skipped_seqs: synced_log.skipped_seqs.clone(),
                versions_before_damage,
                frames,
            };
            if shard_host.is_some_and(|shard_host| shard_host.is_past_incarnation) {
                // Check a past incarnation's shard against its applied seq, because recovery always discards such a
                // shard's unapplied frames.
                let applied_seq = shard_host
                    .map(|shard_host| shard_host.replica.log_positions().applied_seq)
                    .unwrap_or_default();
                let check = |unsynced_log| {
                    stored::check_past_incarnation_recovery(
                        id,
                        shard,
                        synced_log,
                        unsynced_log,
                        &log.frames,
                        applied_seq,
                    )
                };
                recovery_result =
                    recovery_result.and(check(first_round_log).or_else(|_| check(in_flight_log)));
                surviving_shards.push((shard, log.last_seq()));
                log.versions_before_damage.clear();
            } else if node.has_flipped_bits {
                let applied_seq = shard_host
                    .map(|shard_host| shard_host.replica.log_positions().applied_seq)
                    .unwrap_or_default();
                let is_promised_epoch_unknown =
                    shard_host.is_some_and(|shard_host| shard_host.replica.awaits_latest_epoch());
                // A replica may lack a damaged last round only if it reports that it is unsure.
                let may_lack_last_round = node.has_damaged_last_round
                    && shard_host.is_some_and(|shard_host| shard_host.replica.is_unsure());
                let state = doubt::RecoveredReplicaState {
                    frames: &log.frames,
                    promised_epoch,
                    in_doubt_from_seq: if may_lack_last_round {
                        Some(applied_seq.next())
                    } else {
                        in_doubt_from_seq
                    },
                    epoch_promise_maybe_lost: is_promised_epoch_unknown,
                    applied_seq,
                };
                doubt_result = doubt_result.and(doubt::check_recovery_after_damage(
                    id,
                    shard,
                    synced_log,
                    in_flight_log,
                    state,
                ));
                if in_doubt_from_seq.is_some() || is_promised_epoch_unknown {
                    log.versions_before_damage
                        .push(StoredLog { versions_before_damage: Vec::new(), ..synced_log.clone() });
                }
            } else {
                let check = |unsynced_log| {
                    stored::check_recovered_log(
                        id,
                        shard,
                        synced_log,
                        unsynced_log,
                        &log.frames,
                        promised_epoch,
                    )
                };
                recovery_result =
                    recovery_result.and(check(first_round_log).or_else(|_| check(in_flight_log)));
            }
            node.stored_logs.insert(shard, log);
        }
        node.logs_with_unfinished_writes = node.stored_logs.clone();
        node.logs_with_first_unfinished_round.clear();
        let boot_number = process.boot_number;
        if found_damage && !node.has_flipped_bits {
            recovery_result = recovery_result
                .and(Err(format!("node {id} finds damage: {:?}", report.recovered_volume.damage)));
        }
        self.coverage.add("disk: frame replayed", report.replayed_frames);
        self.coverage.add("disk: file passed at a start", report.recovered_volume.skipped_file_count as u64);
        for damage in &report.recovered_volume.damage {
            self.trace.write_line(self.now_us, format_args!("{id} finds {damage:?}"));
            self.coverage.record_hit(labels::damage_label(damage));
        }
        if report.recovered_volume.torn_tail.is_some() {
            self.coverage.record_hit("disk: torn round");
        }
        self.trace.write_line(
            self.now_us,
            format_args!("{id} starts, boot {boot_number}, {} replayed", report.replayed_frames),
        );
        self.record_result(Invariant::RecoveryMatchesDisk, recovery_result);
        self.record_result(Invariant::InDoubtUntilRepaired, doubt_result);
        for (shard, applied_seq) in surviving_shards {
            restore::record_survivor_applied_seq(self, id, shard, applied_seq);
        }
        let pid = ProcessId { node: id, generation };
        let linked_regions = self.update_links(pid);
        let shards: Vec<ShardId> =
            self.process(pid).map(|p| p.shard_hosts.keys().copied().collect()).unwrap_or_default();
        for shard in shards {
            rows::check_state_rows(self, pid, shard);
            let process = self.process(pid);
            let recovered_applied_seq = process
                .and_then(|process| Some(process.shard_hosts.get(&shard)?.applied_seq_found_on_recovery));
            self.step_replica(
                id,
                shard,
                ReplicaInput::RecoveredAppliedSeq(recovered_applied_seq.unwrap_or_default()),
            );
            self.schedule_mirror_report(pid, shard);
        }
        let flush_delay_us = self.random_up_to(self.randomised_config.index_flush_interval_us);
        self.schedule_after(flush_delay_us, SimEvent::FlushIndex(pid));
        let delay_us = self.random_up_to(100_000);
        self.schedule_after(delay_us, SimEvent::Heartbeat(pid));
        self.schedule_after(delay_us, SimEvent::ApplyPlacement(id));
        self.schedule_after(delay_us, SimEvent::StartRepairs(pid));
        self.schedule_after(delay_us, SimEvent::ApplyCatalog(id));
        if let Some(interval) = self.retention.as_ref().map(|retention| retention.enforcement_interval_us) {
            let delay_us = self.random_up_to(interval);
            self.schedule_after(delay_us, SimEvent::RunRetention(pid));
        }
        if !linked_regions.is_empty() || self.topology_plan.is_some() {
            self.schedule_after(delay_us, SimEvent::LinkTick(pid));
            for remote_region in linked_regions {
                self.schedule_after(delay_us, SimEvent::ConnectLink(pid, remote_region));
            }
        }
        let peers: Vec<NodeId> = self.nodes.keys().copied().filter(|peer| *peer != id).collect();
        for peer in peers {
            self.reset_connection(id, peer);
        }
        self.load_placement(id);
    }
}
