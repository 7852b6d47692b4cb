//! Simulates a node's disk writes: writing and syncing queued entries to the volume, and flushing the index.

use meridian_shard::{LogPoint, ReplicaInput};
use meridian_storage::{VolumeEntry, WriteError};
use meridian_types::{NodeId, ShardId};
use rand::RngExt as _;

use super::{ProcessId, SimCluster, SimEvent, retention};
use crate::check::{Invariant, doubt, stored};
use crate::write_queue::WriteCompletion;

impl SimCluster {
    /// Schedules a write round (one write and fsync) if writes are queued and no round is in progress.
    pub(super) fn wake_writer(&mut self, pid: ProcessId) {
        let Some(process) = self.process(pid) else { return };
        if process.write_queue.is_idle()
            || process.write_queue.is_writing()
            || process.is_write_round_scheduled
        {
            return;
        }
        process.is_write_round_scheduled = true;
        let delay_us = self.random_up_to(self.randomised_config.max_fsync_delay_us / 4);
        self.schedule_after(delay_us, SimEvent::StartWriteRound(pid));
    }

    pub(super) fn start_write_round(&mut self, pid: ProcessId) {
        let max_round_bytes = self.randomised_config.max_round_bytes;
        let Some(process) = self.process(pid) else { return };
        process.is_write_round_scheduled = false;
        if !process.write_queue.is_writing() && process.write_queue.start_round(max_round_bytes) {
            let is_slow_sync = self.percent_chance(3);
            let sync_delay_us = self
                .random_up_to(self.randomised_config.max_fsync_delay_us * if is_slow_sync { 8 } else { 1 });
            self.schedule_after(sync_delay_us, SimEvent::FinishWriteRound(pid));
        }
    }

    pub(super) fn finish_write_round(&mut self, pid: ProcessId) {
        let Some(node) = self.nodes.get_mut(&pid.node) else { return };
        let Some(process) = node.process.as_mut().filter(|process| process.generation == pid.generation)
        else {
            return;
        };
        let round_entries = process.write_queue.round_entries().to_vec();
        let write_result = if round_entries.is_empty() {
            Ok(Vec::new())
        } else {
            process.volume.write_round(&round_entries)
        };
        let locations = match write_result {
            Ok(locations) => locations,
            // An injected crash can occur while the writer cleans up after a write that failed because the disk was
            // full.
            Err(_) if node.disk.has_crashed() => return self.crash(pid.node, true),
            Err(WriteError::Fatal(_)) => {
                // Only an injected fault causes a fatal error. As in production, a failed fsync stops the process.
                self.coverage.record_hit("fault: the disk fails");
                return self.crash(pid.node, true);
            }
            Err(WriteError::NoSpace) if node.is_disk_full => {
                // The writer retries until there is space.
                self.coverage.record_hit("disk: a round waits for room");
                return self.schedule_after(100_000, SimEvent::FinishWriteRound(pid));
            }
            Err(error) => {
                return self.record_result(
                    Invariant::RecoveryMatchesDisk,
                    Err(format!("node {}: the volume takes nothing: {error}", pid.node)),
                );
            }
        };
        self.coverage.record_hit("disk: round");
        let mut doubt_check_result = Ok(());
        for entry in &round_entries {
            let log = node.stored_logs.entry(entry.shard()).or_default();
            if let VolumeEntry::InDoubtStateChange { shard, doubt_start_seq: None } = entry
                && shard.origin == node.origin
            {
                self.coverage.record_hit("disk: a doubt is over");
                doubt_check_result = doubt_check_result.and(doubt::check_repaired_log_complete(
                    pid.node,
                    *shard,
                    log,
                    &self.checkers.reference_log,
                ));
            }
            log.apply(entry, &self.checkers.reference_log);
        }
        let skipped_frames = process.write_queue.skipped_frame_count;
        let completions = process.write_queue.finish_round(locations);
        let mut idle_check_result = Ok(());
        for entry in &round_entries {
            let shard = entry.shard();
            if let Some(host) = process.shard_hosts.get(&shard)
                && host.unsubmitted_volume_entries.is_empty()
                && process.write_queue.is_idle_for(shard)
                && let Some(log) = node.stored_logs.get(&shard)
            {
                idle_check_result = idle_check_result
                    .and(stored::check_idle_log_matches_disk(pid.node, shard, log, &host.log));
            }
        }
        self.coverage.add("disk: frame skipped that was truncated in the queue", skipped_frames);
        if let Some(process) = self.process(pid) {
            process.write_queue.skipped_frame_count = 0;
        }
        self.trace
            .write_line(self.now_us, format_args!("{} synced a round of {}", pid.node, round_entries.len()));
        self.record_result(Invariant::RecoveryMatchesDisk, idle_check_result);
        self.record_result(Invariant::InDoubtUntilRepaired, doubt_check_result);
        for (shard, completion) in completions {
            let delay_us = self.rng.random_range(0..200);
            let earliest_delivery_us = self.now_us + delay_us;
            let Some(process) = self.process(pid) else { return };
            let notify_at_us = process.last_sync_notification_us.max(earliest_delivery_us);
            process.last_sync_notification_us = notify_at_us;
            self.schedule_at(notify_at_us, SimEvent::WriteSynced(pid, shard, completion));
        }
        self.wake_writer(pid);
    }

    /// Tells a shard's replica that its submitted write has been synced, as the production shard task does.
    pub(super) fn on_write_synced(&mut self, pid: ProcessId, shard: ShardId, completion: WriteCompletion) {
        if let WriteCompletion::Compacted(locations) = completion {
            return retention::on_frames_rewritten(self, pid, shard, &locations);
        }
        let Some(process) = self.process(pid) else { return };
        let Some(host) = process.shard_hosts.get_mut(&shard) else { return };
        let input = match completion {
            WriteCompletion::EpochPromise(epoch) => Some(ReplicaInput::PromiseSynced { epoch }),
            WriteCompletion::InDoubtMarker(from) => from.is_none().then_some(ReplicaInput::DoubtCleared),
            WriteCompletion::Truncation(LogPoint { seq, chain_hash, .. }) => {
                Some(ReplicaInput::Flushed { seq, chain_hash })
            }
            WriteCompletion::FramesDiscarded | WriteCompletion::Compacted(_) => None,
            WriteCompletion::Repaired(verified_frames, locations) => {
                let repair_result = process.frame_reader.record_repaired_frames(&verified_frames, locations);
                if let Err(error) = repair_result {
                    self.record_result(Invariant::NoAssertionFails, Err(error.to_string()));
                }
                return;
            }
            WriteCompletion::Frames(locations) => {
                let first_seq = host.unapplied_frames.front().map(|frame| frame.index_update.header.seq);
                let mut last_flushed = None;
                for (point, location) in locations {
                    let index = first_seq.and_then(|first_seq| point.seq.0.checked_sub(first_seq.0));
                    if let Some(frame) = index.and_then(|index| host.unapplied_frames.get_mut(index as usize))
                        && frame.index_update.header.chain_hash == point.chain_hash
                    {
                        frame.index_update.location = location;
                        frame.is_flushed = true;
                        last_flushed = Some(point);
                    }
                }
                last_flushed.map(|LogPoint { seq, chain_hash, .. }| ReplicaInput::Flushed { seq, chain_hash })
            }
        };
        if let Some(input) = input {
            self.step_replica(pid.node, shard, input);
        }
    }

    pub(super) fn flush_index(&mut self, pid: ProcessId) {
        let write_idle_round = self.percent_chance(30);
        if !self.make_index_durable(pid) {
            return;
        }
        let Some(process) = self.process(pid) else { return };
        if write_idle_round
            && process.write_queue.is_idle()
            && process.volume.write_empty_round_if_needed().is_err()
        {
            return self.crash(pid.node, true);
        }
        self.coverage.record_hit("disk: index flushed");
        self.preallocate_volume_files(pid);
        let flush_delay_us = self.randomised_config.index_flush_interval_us / 2
            + self.random_up_to(self.randomised_config.index_flush_interval_us);
        self.schedule_after(flush_delay_us, SimEvent::FlushIndex(pid));
    }

    /// Saves the volume's replay point in the index and flushes the index. Returns whether that succeeded.
    pub(super) fn make_index_durable(&mut self, pid: ProcessId) -> bool {
        let Some(process) = self.process(pid) else { return false };
        let is_damaged = !process.frame_reader.quarantine().first_damaged_seq_per_shard().is_empty();
        let save_result = process.volume.replay_points().save_latest_to_index(&process.index, is_damaged);
        let flush_result = save_result.and_then(|()| process.index.flush());
        let is_durable = flush_result.is_ok();
        self.record_result(Invariant::NoAssertionFails, flush_result.map_err(|error| error.to_string()));
        is_durable
    }

    /// Preallocates volume files, as the production background thread does.
    fn preallocate_volume_files(&mut self, pid: ProcessId) {
        let Some(process) = self.process(pid) else { return };
        let fill_result = process.volume.fill_spare_file_pool();
        let crashed = self.nodes.get(&pid.node).is_some_and(|node| node.disk.has_crashed());
        match fill_result {
            Ok(()) => {}
            Err(WriteError::NoSpace) if !crashed => {
                self.coverage.record_hit("disk: no room for a file ahead")
            }
            Err(_) => self.crash(pid.node, true),
        }
    }

    /// Ends a disk-full fault.
    pub(super) fn end_disk_full_fault(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.is_disk_full = false;
        node.disk.set_capacity(u64::MAX);
        if let Some(pid) = self.running_process(id) {
            self.preallocate_volume_files(pid);
        }
    }

    /// Returns the last seq of `shard` that is synced on a node's disk.
    pub(super) fn last_synced_seq(&self, id: NodeId, shard: ShardId) -> meridian_types::Seq {
        self.nodes
            .get(&id)
            .and_then(|node| node.stored_logs.get(&shard))
            .map_or_else(Default::default, stored::StoredLog::last_seq)
    }
}
