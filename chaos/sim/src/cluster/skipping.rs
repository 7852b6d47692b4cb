//! Simulates how a replica catches up when its source has already deleted the frames that it needs. The replica skips
//! to a checkpoint, and production code buffers frames meanwhile. A shard does nothing else while it writes a
//! checkpoint, so the write is a single simulation event.

use meridian_shard::checkpoint_queue::{CheckpointQueueItem, FrameSource};
use meridian_shard::{ReplicaInput, ReplicaMessage};
use meridian_storage::{DroppedFrameRun, Frame, VolumeEntry, WriteError};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{Lane, LeaderEpoch, Seq, ShardId, Timestamp};

use super::{ProcessId, SimCluster, SimEvent, feeds, rows};
use crate::check::Invariant;

/// Buffers `frames` and returns `None` if they must wait for a checkpoint to be written. Otherwise returns them.
pub(super) fn buffer_if_awaiting_checkpoint(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    epoch: LeaderEpoch,
    sender: FrameSource,
    frames: Vec<Frame>,
) -> Option<Vec<Frame>> {
    let host = cluster.process(pid)?.shard_hosts.get(&shard)?;
    if !host.checkpoint_queue.must_queue_frames(&frames) {
        return Some(frames);
    }
    if let FrameSource::Leader(node, seq) = sender {
        // Pass on the commit position first: the replica must apply the committed frames in its log before it can
        // accept a checkpoint.
        let message = ReplicaMessage::Committed { epoch, seq };
        cluster.step_replica(
            pid.node,
            shard,
            ReplicaInput::PeerMessage { node, message, applied_point: None },
        );
    }
    cluster.process(pid)?.shard_hosts.get_mut(&shard)?.checkpoint_queue.enqueue(epoch, sender, frames);
    schedule_checkpoint_skip(cluster, pid, shard);
    None
}

/// Schedules processing of any frames and checkpoints buffered for the shard.
pub(super) fn schedule_checkpoint_skip(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
        return;
    };
    if host.checkpoint_queue.must_queue_frames(&[])
        && !std::mem::replace(&mut host.is_checkpoint_skip_scheduled, true)
    {
        let delay_us = cluster.random_up_to(1_000);
        cluster.schedule_after(delay_us, SimEvent::SkipToCheckpoint(pid, shard));
    }
}

/// Processes buffered frames and checkpoints as far as currently possible.
pub(super) fn drain_checkpoint_queue(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let local_node = pid.node;
    loop {
        if cluster.has_violation() {
            return;
        }
        let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
            return;
        };
        host.is_checkpoint_skip_scheduled = false;
        let Some(item) = host.checkpoint_queue.next_item() else { return };
        let (epoch, checkpoint) = match item {
            CheckpointQueueItem::Frames(epoch, FrameSource::Link, frames) => {
                frames.into_iter().for_each(|frame| {
                    cluster.step_replica(local_node, shard, ReplicaInput::AppendMirrored { epoch, frame })
                });
                continue;
            }
            CheckpointQueueItem::Frames(epoch, FrameSource::Leader(node, committed_seq), frames) => {
                let message = ReplicaMessage::Frames { epoch, frames, committed_seq };
                cluster.step_replica(
                    local_node,
                    shard,
                    ReplicaInput::PeerMessage { node, message, applied_point: None },
                );
                continue;
            }
            CheckpointQueueItem::Checkpoint(epoch, frame) => (epoch, frame),
        };
        let next_seq = host.replica.log_end().seq.next();
        if host.replica.contains_leader_frame(checkpoint.header.last_seq()) {
            host.checkpoint_queue.pop_checkpoint();
            continue;
        }
        match host.replica.may_install_checkpoint(epoch) {
            // Accept the checkpoint only if it starts no later than the log's next seq. A later start means that a
            // message was lost.
            Some(true) if checkpoint.header.seq <= next_seq => {}
            None => return,
            Some(_) => {
                host.checkpoint_queue.clear();
                return cluster.step_replica(local_node, shard, ReplicaInput::ReconnectedToLeader);
            }
        }
        if !skip_to_checkpoint(cluster, pid, shard, &checkpoint, next_seq) {
            return;
        }
    }
}

/// Writes a checkpoint and skips the frames that it replaces. Returns false if that is not possible now.
fn skip_to_checkpoint(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    checkpoint: &Frame,
    next_seq: Seq,
) -> bool {
    let retry_delay = cluster.randomised_config.max_fsync_delay_us / 2 + 500;
    let Some(process) = cluster.process(pid) else { return false };
    if !process.write_queue.is_idle_for(shard) {
        // Retry later, because the entries already queued must be written before the checkpoint.
        let delay_us = cluster.random_up_to(retry_delay);
        cluster.schedule_after(delay_us, SimEvent::SkipToCheckpoint(pid, shard));
        return false;
    }
    let index = process.index.clone();
    let dropped_run = match DroppedFrameRun::from_checkpoint(checkpoint) {
        Ok(dropped_run) => dropped_run,
        Err(error) => {
            cluster.record_result(Invariant::NoAssertionFails, Err(error.to_owned()));
            return false;
        }
    };
    let dropped_run = dropped_run.narrow_to_missing_frames(next_seq, |stream, partition| {
        let lane = index.lane_state(Lane { stream, partition, origin: shard.origin }).ok().flatten()?;
        (lane.start_offset < lane.end_offset).then_some(lane.start_offset)
    });
    let entry = VolumeEntry::Frame(dropped_run.to_checkpoint());
    process.entry_bypassing_write_queue = Some(entry.clone());
    let location = match process.volume.write_round(std::slice::from_ref(&entry)) {
        Ok(locations) => locations.first().copied().flatten(),
        Err(WriteError::NoSpace) => {
            process.entry_bypassing_write_queue = None;
            cluster.coverage.record_hit("disk: a checkpoint waits for room");
            cluster.schedule_after(100_000, SimEvent::SkipToCheckpoint(pid, shard));
            return false;
        }
        Err(_) => {
            cluster.crash(pid.node, true);
            return false;
        }
    };
    process.entry_bypassing_write_queue = None;
    let Some(node) = cluster.nodes.get_mut(&pid.node) else { return false };
    node.stored_logs.entry(shard).or_default().apply(&entry, &cluster.checkers.reference_log);
    let result = cluster.checkers.retention.check_checkpoint(
        &cluster.checkers.reference_log,
        &format!("node {}", pid.node),
        shard,
        &dropped_run,
    );
    cluster.record_result(Invariant::RetainedEventsStayReadable, result);
    let skipped_totals = location.map(|location| index.skip_dropped_frames(shard, &dropped_run, location));
    let Some(Ok(skipped_totals)) = skipped_totals else {
        cluster.record_result(
            Invariant::NoAssertionFails,
            Err(format!("node {}: the index skips nothing: {skipped_totals:?}", pid.node)),
        );
        return false;
    };
    let skipped_frames =
        cluster.checkers.reference_log.frames_between(shard, next_seq, dropped_run.last_seq()).to_vec();
    let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
        return false;
    };
    host.totals.event_count += skipped_totals.skipped_events;
    host.totals.payload_bytes += skipped_totals.skipped_bytes;
    host.applied_hlc = dropped_run.end().hlc;
    host.last_written_applied_seq = host.last_written_applied_seq.max(dropped_run.last_seq());
    (host.has_dropped_frames, host.last_skipped_seq) = (true, dropped_run.last_seq());
    host.checkpoint_queue.pop_checkpoint();
    let last_header = skipped_frames.last().map(|frame| frame.header);
    host.log.extend(skipped_frames);
    cluster.coverage.record_hit("dropping: a log skips to a checkpoint");
    cluster.trace.write_line(
        cluster.now_us,
        format_args!(
            "{} goes on in {shard} behind {} to {}",
            pid.node,
            dropped_run.first_seq(),
            dropped_run.last_seq()
        ),
    );
    rows::check_state_rows(cluster, pid, shard);
    let reported_run = match last_header.filter(|_| mutant::is(Mutant::SliceSkipped)) {
        Some(last_header) => DroppedFrameRun::new(&last_header, Timestamp(0)),
        None => dropped_run,
    };
    cluster.step_replica(pid.node, shard, ReplicaInput::CheckpointInstalled(reported_run));
    feeds::notify_feed_sessions(cluster, pid, shard);
    true
}
