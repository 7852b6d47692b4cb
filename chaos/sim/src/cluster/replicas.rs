//! Runs the simulated shard replicas. Passes each input to the replica's state machine and executes the resulting
//! effects, as the production shard task does.

use meridian_driver as driver;
use meridian_metadata::placement::ElectedLeader;
use meridian_shard::{
    FenceResponse, LogPoint, ReplicaEffect, ReplicaInput, ReplicaMessage, ReplicaSet, ShardElectionResult,
    frame_index_update,
};
use meridian_storage::{FrameIndexUpdate, FrameKind, FrameLocation, VolumeEntry};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{LogEnd, NodeId, Seq, SetVersion, ShardId};

use super::messages::message_epoch;
use super::{Packet, ProcessId, SimCluster, SimEvent, damage, feeds, labels, observe, rows, skipping};
use crate::check::Invariant;
use crate::check::{log_positions, promises};
use crate::host::{FollowerProgress, UnappliedFrame};

/// Delay before a shard's applied seq is written to the volume, as in production.
const APPLIED_SEQ_WRITE_DELAY_US: u64 = 250_000;

impl SimCluster {
    pub(super) fn step_replica(&mut self, id: NodeId, shard: ShardId, input: ReplicaInput) {
        if self.has_violation() {
            return;
        }
        let now = self.wall_clock(id);
        let Some(pid) = self.running_process(id) else { return };
        let Some(process) = self.nodes.get_mut(&id).and_then(|node| node.process.as_mut()) else { return };
        let Some(host) = process.shard_hosts.get_mut(&shard) else { return };
        let marks_before = host.replica.log_positions();
        self.coverage.record_hit(format!(
            "{} takes {}",
            labels::role_label(host),
            labels::replica_input_label(&input)
        ));
        let mut effects = Vec::new();
        host.replica.step(input, now, &mut effects);
        // Truncate `host.log` to the frames that the replica kept, even if no effect writes the truncation to disk.
        let appended_count =
            effects.iter().filter(|effect| matches!(effect, ReplicaEffect::Append(_))).count() as u64;
        let retained_count = host.replica.log_end().seq.0 - appended_count;
        host.log.truncate(usize::try_from(retained_count).unwrap_or(usize::MAX));
        for effect in effects {
            self.execute_effect(pid, shard, effect);
            if self.has_violation() || self.process(pid).is_none() {
                return;
            }
        }
        if let Some(process) = self.process(pid) {
            process.submit_pending_entries(shard);
        }
        self.schedule_applied_seq_write(pid, shard);
        observe::check_flushed_frames_on_disk(self, pid, shard);
        observe::check_newly_committed_frames(self, pid, shard);
        let (stored_seq, Some(process)) = (self.last_synced_seq(id, shard), self.process(pid)) else {
            return;
        };
        let marks_after =
            process.shard_hosts.get(&shard).map(|host| host.replica.log_positions()).unwrap_or(marks_before);
        let indexed_seq = if marks_after.applied_seq == marks_before.applied_seq {
            marks_after.applied_seq
        } else {
            process.index.last_applied_frame(shard).ok().flatten().map_or(Seq::ZERO, |mark| mark.seq)
        };
        let result = log_positions::check_log_positions_after_step(
            id,
            shard,
            marks_before,
            marks_after,
            stored_seq,
            indexed_seq,
        );
        self.record_result(Invariant::LogPositionsInOrder, result);
        self.wake_writer(pid);
        self.schedule_all_follower_sends(pid, shard);
        self.schedule_mirror_report(pid, shard);
        skipping::schedule_checkpoint_skip(self, pid, shard);
    }

    fn execute_effect(&mut self, pid: ProcessId, shard: ShardId, effect: ReplicaEffect) {
        let local_node = pid.node;
        self.coverage.record_hit(labels::effect_label(&effect));
        match effect {
            ReplicaEffect::Append(frame) => {
                observe::check_frame_append(self, pid, shard, &frame);
                let Some(host) = self.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard))
                else {
                    return;
                };
                let index_update =
                    frame_index_update(&frame, FrameLocation { file_number: 0, byte_offset: 0, len: 0 });
                host.unapplied_frames.push_back(UnappliedFrame { index_update, is_flushed: false });
                host.log.push(frame.clone());
                host.unsubmitted_volume_entries.push(VolumeEntry::Frame(frame));
            }
            ReplicaEffect::Truncate { .. }
                if mutant::is(Mutant::TruncationNotWritten) && !self.is_in_doubt(pid, shard) => {}
            ReplicaEffect::Truncate { last_kept_point } => self.truncate_log(pid, shard, last_kept_point),
            ReplicaEffect::WriteEpochPromise(promise) => {
                self.trace.write_line(
                    self.now_us,
                    format_args!("{local_node} promises {} of {shard}", promise.epoch),
                );
                if let Some(process) = self.process(pid) {
                    process.submit_pending_entries(shard);
                    process.write_queue.write_epoch_promise(promise);
                }
                if mutant::is(Mutant::PromiseNotSynced) {
                    self.step_replica(
                        local_node,
                        shard,
                        ReplicaInput::PromiseSynced { epoch: promise.epoch },
                    );
                }
            }
            ReplicaEffect::WriteDoubtRecord { doubt_start_seq: Some(_) }
                if mutant::is(Mutant::DoubtNotWritten) => {}
            ReplicaEffect::WriteDoubtRecord { doubt_start_seq } => {
                self.trace.write_line(
                    self.now_us,
                    format_args!("{local_node} is in doubt of {shard} from {doubt_start_seq:?}"),
                );
                if let Some(process) = self.process(pid) {
                    process.submit_pending_entries(shard);
                    process.write_queue.write_in_doubt_marker(shard, doubt_start_seq);
                }
            }
            ReplicaEffect::RespondToFence(response) => self.respond_to_fence(pid, shard, response),
            ReplicaEffect::Send { to, message } => {
                if let Some(epoch) = message_epoch(&message) {
                    self.check_epoch_promise(pid, shard, "speaks", epoch);
                }
                self.send_packet(local_node, to, Packet::ReplicaMessage(shard, message));
            }
            ReplicaEffect::StartFeeding { to, epoch, after_seq } => {
                let connection_id = self.network.connection_id(local_node, to);
                if let Some(host) = self.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard))
                {
                    let follower_feed = FollowerProgress {
                        epoch,
                        next_seq: after_seq.next(),
                        last_sent_committed_seq: Seq::ZERO,
                        connection_id,
                        is_send_scheduled: false,
                    };
                    host.follower_progress.insert(to, follower_feed);
                    self.schedule_follower_send(pid, shard, to);
                }
            }
            ReplicaEffect::StopFeeding => {
                if let Some(host) = self.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard))
                {
                    host.follower_progress.clear();
                }
            }
            ReplicaEffect::Apply { through_seq } => self.apply_frames(pid, shard, through_seq),
            ReplicaEffect::Ack { request_id, ack } => {
                observe::check_newly_committed_frames(self, pid, shard);
                observe::on_publish_ack(self, pid, shard, request_id, ack);
            }
            ReplicaEffect::Reject { request_id, reason } => {
                observe::on_publish_rejected(self, pid, shard, request_id, reason)
            }
            ReplicaEffect::ReadConfirmed { request_id, committed_seq } => {
                observe::on_read_confirmed(self, pid, shard, request_id, committed_seq)
            }
            ReplicaEffect::Fault(fault) => {
                if let Some(host) = self.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard))
                {
                    host.fault = Some(fault.clone());
                }
                self.record_result(
                    Invariant::NoShardFaultWithoutDamage,
                    Err(format!("node {local_node} faults shard {shard}: {fault}")),
                );
            }
        }
    }

    /// Schedules a write of the shard's applied seq to the volume. A write of new frames may record the seq sooner.
    fn schedule_applied_seq_write(&mut self, pid: ProcessId, shard: ShardId) {
        let Some(host) = self.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
            return;
        };
        if host.replica.log_positions().applied_seq > host.last_written_applied_seq
            && !host.is_applied_seq_write_scheduled
        {
            host.is_applied_seq_write_scheduled = true;
            self.schedule_after(APPLIED_SEQ_WRITE_DELAY_US, SimEvent::WriteAppliedSeq(pid, shard));
        }
    }

    pub(super) fn write_applied_seq(&mut self, pid: ProcessId, shard: ShardId) {
        let Some(process) = self.process(pid) else { return };
        let Some(host) = process.shard_hosts.get_mut(&shard) else { return };
        host.is_applied_seq_write_scheduled = false;
        host.queue_applied_seq_write(shard);
        process.submit_pending_entries(shard);
        self.coverage.record_hit("disk: an applied mark written");
        self.wake_writer(pid);
    }

    fn truncate_log(&mut self, pid: ProcessId, shard: ShardId, last_retained: LogPoint) {
        self.trace.write_line(
            self.now_us,
            format_args!(
                "{} truncates {shard} after {}:{}",
                pid.node, last_retained.epoch, last_retained.seq
            ),
        );
        self.inject_false_flush_report_bug(pid, shard);
        let Some(process) = self.process(pid) else { return };
        process.submit_pending_entries(shard);
        if let Some(host) = process.shard_hosts.get_mut(&shard) {
            while host
                .unapplied_frames
                .pop_back_if(|frame| frame.index_update.header.seq > last_retained.seq)
                .is_some()
            {}
        }
        process.write_queue.truncate(shard, last_retained);
    }

    fn is_in_doubt(&mut self, pid: ProcessId, shard: ShardId) -> bool {
        let replica_host = self.process(pid).and_then(|process| process.shard_hosts.get(&shard));
        replica_host.is_some_and(|replica_host| replica_host.replica.doubt_start_seq().is_some())
    }

    /// Implements [`Mutant::BeyondMatched`]: reports frames that are about to be truncated as flushed.
    fn inject_false_flush_report_bug(&mut self, pid: ProcessId, shard: ShardId) {
        let group = self.placement_group_of(pid.node);
        let Some(host) = self.process(pid).and_then(|process| process.shard_hosts.get(&shard)) else {
            return;
        };
        let last_flushed_frame = host.unapplied_frames.iter().rev().find(|frame| frame.is_flushed);
        let seq = last_flushed_frame.map(|frame| frame.index_update.header.seq);
        if let (true, Some(seq), Some((leader, epoch))) =
            (mutant::is(Mutant::BeyondMatched), seq, host.replica.followed_leader())
            && let Some(set) = self.replica_sets.get(&(group, shard, epoch)).map(|set| set.version)
        {
            self.send_packet(
                pid.node,
                leader,
                Packet::ReplicaMessage(
                    shard,
                    ReplicaMessage::Flushed { epoch, replica_set_version: set, seq },
                ),
            );
        }
    }

    fn respond_to_fence(&mut self, pid: ProcessId, shard: ShardId, response: FenceResponse) {
        let stored_log = self.nodes.get(&pid.node).and_then(|node| node.stored_logs.get(&shard));
        let result = promises::check_fence_response(pid.node, shard, &response, stored_log);
        self.record_result(Invariant::EpochPromisesHold, result);
        self.trace
            .write_line(self.now_us, format_args!("{} answers a fence of {shard}: {response:?}", pid.node));
        let (requested_epoch, promised_epoch) = match response {
            FenceResponse::Promised { epoch, .. } => (epoch, epoch),
            FenceResponse::Rejected { epoch, promised_epoch } => (epoch, promised_epoch),
        };
        let Some(process) = self.process(pid) else { return };
        let boot = process.boot_number;
        let Some(host) = process.shard_hosts.get_mut(&shard) else { return };
        let mut responses = Vec::new();
        for (epoch, requester) in std::mem::take(&mut host.pending_fences) {
            let outcome = match response {
                FenceResponse::Promised { log_end, doubt_start_seq: doubt_from, is_unsure, .. }
                    if epoch == requested_epoch =>
                {
                    let log_end = if mutant::is(Mutant::ShortestWins) { LogEnd::default() } else { log_end };
                    let doubt_from = doubt_from.filter(|_| !mutant::is(Mutant::DoubtCounts));
                    driver::FenceOutcome::Promised {
                        log_end,
                        damaged_from_seq: doubt_from,
                        is_unsure,
                        has_just_restarted: host.replica.has_just_restarted(),
                    }
                }
                _ if epoch == requested_epoch || epoch < promised_epoch => {
                    driver::FenceOutcome::Rejected { promised_epoch }
                }
                _ => {
                    host.pending_fences.push((epoch, requester));
                    continue;
                }
            };
            responses.push((requester, driver::FenceResponse { shard, epoch, outcome }));
        }
        for (requester, response) in responses {
            self.send_packet(pid.node, requester, Packet::FenceResponses(boot, vec![response]));
        }
        if matches!(response, FenceResponse::Promised { .. }) {
            self.maybe_inject_election_fault(pid.node);
        }
    }

    fn apply_frames(&mut self, pid: ProcessId, shard: ShardId, through: Seq) {
        let local_node = pid.node;
        observe::check_newly_committed_frames(self, pid, shard);
        let Some(process) = self.process(pid) else { return };
        let index = process.index.clone();
        let Some(host) = process.shard_hosts.get_mut(&shard) else { return };
        let applied_seq = host.replica.log_positions().applied_seq;
        let frame_count =
            usize::try_from(through.0 - applied_seq.0).unwrap_or(usize::MAX).min(host.unapplied_frames.len());
        let frames: Vec<UnappliedFrame> = host.unapplied_frames.drain(..frame_count).collect();
        if frames.iter().any(|frame| !frame.is_flushed) {
            let message = format!(
                "node {local_node} applies frames of {shard} up to {through} before they are flushed"
            );
            return self.record_result(Invariant::LogPositionsInOrder, Err(message));
        }
        for frame in &frames {
            let header = frame.index_update.header;
            if header.kind == FrameKind::Events {
                host.totals.event_count += u64::from(header.event_count);
                host.totals.payload_bytes += u64::from(header.payload_len);
            }
            host.applied_hlc = header.hlc;
        }
        let effects: Vec<FrameIndexUpdate> = frames.iter().map(|frame| frame.index_update.clone()).collect();
        if let Err(error) = index.apply(shard, &effects) {
            return self.record_result(
                Invariant::NoAssertionFails,
                Err(format!("node {local_node}: the index takes nothing: {error}")),
            );
        }
        if frames.is_empty() {
            return;
        }
        if effects.iter().any(|frame| frame.state_rows.is_some()) {
            rows::check_state_rows(self, pid, shard);
        }
        self.step_replica(local_node, shard, ReplicaInput::Applied(through));
        feeds::notify_feed_sessions(self, pid, shard);
    }

    /// Handles the result of a shard election, which the node received from a driver or read from its own placement
    /// state.
    pub(super) fn on_elected(
        &mut self,
        local_node: NodeId,
        shard: ShardId,
        elected: ElectedLeader,
        version: SetVersion,
        members: &[NodeId],
        learner: Option<NodeId>,
    ) {
        let Some(pid) = self.running_process(local_node) else { return };
        let set = ReplicaSet { version, members: members.to_vec() };
        self.replica_sets.insert((self.placement_group_of(local_node), shard, elected.epoch), set.clone());
        if !members.contains(&local_node) && learner != Some(local_node) {
            return;
        }
        let origin = self.node_origin(local_node);
        let Some(process) = self.process(pid) else { return };
        let boot = process.boot_number;
        let host = process.ensure_shard_host(local_node, shard, origin);
        if host.replica.awaits_latest_epoch() && elected.node != local_node {
            return damage::query_latest_epoch(self, pid, shard);
        }
        let previous_epoch = host.replica.leader_epoch();
        let previous_set = host.replica_set.clone();
        let boot = if mutant::is(Mutant::RestartedLeads) { boot } else { elected.boot_number };
        let election = ShardElectionResult {
            epoch: elected.epoch,
            leader: elected.node,
            leader_boot_count: boot,
            replica_set: set.clone(),
        };
        if elected.node == local_node && previous_epoch != Some(elected.epoch) {
            // Store the replica set before stepping the replica, because a sole replica commits frames as soon as it
            // is elected.
            host.replica_set = Some(set);
        }
        self.step_replica(local_node, shard, ReplicaInput::Elected(election));
        let host = self.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard));
        let leader_epoch = host.and_then(|host| {
            if host.replica.leader_epoch() != Some(elected.epoch) {
                host.replica_set = previous_set;
            }
            host.replica.leader_epoch()
        });
        if leader_epoch.is_some() && leader_epoch != previous_epoch {
            self.coverage.record_hit("replica: begins to lead");
            self.trace.write_line(
                self.now_us,
                format_args!("{local_node} leads {shard} in {:?} over {members:?}", leader_epoch),
            );
            self.maybe_inject_election_fault(local_node);
        }
    }

    pub(super) fn check_epoch_promise(
        &mut self,
        pid: ProcessId,
        shard: ShardId,
        action: &str,
        epoch: meridian_types::LeaderEpoch,
    ) {
        let Some(host) = self.process(pid).and_then(|process| process.shard_hosts.get(&shard)) else {
            return;
        };
        let mut promised_epoch = host.replica.promised_epoch();
        // Use the highest epoch that was ever promised on disk, because a replica must keep a promise even if disk
        // damage has erased its record.
        if let Some(log) = self.nodes.get(&pid.node).and_then(|node| node.stored_logs.get(&shard)) {
            promised_epoch = promised_epoch.max(log.highest_promised_epoch());
        }
        let result = promises::check_epoch_promise_kept(pid.node, shard, action, epoch, promised_epoch);
        self.record_result(Invariant::EpochPromisesHold, result);
    }
}
