//! Simulates a replica that skips to a checkpoint because its source has deleted the frames, using the production skip
//! buffer. A shard does nothing else while it writes a checkpoint, so that is a single event here.

use meridian_shard::checkpoint_queue::{FrameSource, QueueItem};
use meridian_shard::{Input, Message};
use meridian_storage::{DroppedRun, Entry, Frame, WriteError};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{Lane, LeaderEpoch, Seq, ShardId, Timestamp};

use super::{Event, ProcessId, SimCluster, rows, sessions};
use crate::check::Invariant;

/// Buffers `frames` and returns `None` if they must wait for a checkpoint to be written. Otherwise returns them.
pub(super) fn buffer_if_skipping(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    epoch: LeaderEpoch,
    sender: FrameSource,
    frames: Vec<Frame>,
) -> Option<Vec<Frame>> {
    let host = cluster.process(pid)?.hosts.get(&shard)?;
    if !host.skip_buffer.must_queue(&frames) {
        return Some(frames);
    }
    if let FrameSource::Leader(node, seq) = sender {
        // Frames already in the log may be committed by now, and must be applied before a checkpoint is accepted.
        let message = Message::Committed { epoch, seq };
        cluster.step_replica(pid.node, shard, Input::PeerMessage { node, message, applied_point: None });
    }
    cluster.process(pid)?.hosts.get_mut(&shard)?.skip_buffer.enqueue(epoch, sender, frames);
    schedule_skip(cluster, pid, shard);
    None
}

/// Schedules processing of any frames and checkpoints buffered for the shard.
pub(super) fn schedule_skip(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let Some(host) = cluster.process(pid).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    if host.skip_buffer.must_queue(&[]) && !std::mem::replace(&mut host.skip_scheduled, true) {
        let delay = cluster.random_up_to(1_000);
        cluster.schedule_after(delay, Event::SkipToCheckpoint(pid, shard));
    }
}

/// Processes buffered frames and checkpoints as far as currently possible.
pub(super) fn drain_skip_buffer(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let local_node = pid.node;
    loop {
        if cluster.has_violation() {
            return;
        }
        let Some(host) = cluster.process(pid).and_then(|process| process.hosts.get_mut(&shard)) else {
            return;
        };
        host.skip_scheduled = false;
        let Some(next) = host.skip_buffer.next_item() else { return };
        let (epoch, checkpoint) = match next {
            QueueItem::Frames(epoch, FrameSource::Link, frames) => {
                frames.into_iter().for_each(|frame| {
                    cluster.step_replica(local_node, shard, Input::Mirror { epoch, frame })
                });
                continue;
            }
            QueueItem::Frames(epoch, FrameSource::Leader(node, committed), frames) => {
                let message = Message::Frames { epoch, frames, committed };
                cluster.step_replica(
                    local_node,
                    shard,
                    Input::PeerMessage { node, message, applied_point: None },
                );
                continue;
            }
            QueueItem::Checkpoint(epoch, frame) => (epoch, frame),
        };
        let next = host.replica.end().seq.next();
        if host.replica.contains(checkpoint.header.last_seq()) {
            host.skip_buffer.pop_checkpoint();
            continue;
        }
        match host.replica.may_skip(epoch) {
            // Accept the checkpoint only if it adjoins the log, because a gap before it means that a message was lost.
            Some(true) if checkpoint.header.seq <= next => {}
            None => return,
            Some(_) => {
                host.skip_buffer.clear();
                return cluster.step_replica(local_node, shard, Input::Connected);
            }
        }
        if !skip_to_checkpoint(cluster, pid, shard, &checkpoint, next) {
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
    next: Seq,
) -> bool {
    let retry_delay = cluster.swarm.max_sync_delay / 2 + 500;
    let Some(process) = cluster.process(pid) else { return false };
    if !process.queue.is_idle_for(shard) {
        // Earlier queued entries must be written first.
        let delay = cluster.random_up_to(retry_delay);
        cluster.schedule_after(delay, Event::SkipToCheckpoint(pid, shard));
        return false;
    }
    let index = process.index.clone();
    let dropped = match DroppedRun::from_checkpoint(checkpoint) {
        Ok(dropped) => dropped,
        Err(error) => {
            cluster.record_result(Invariant::CoreAssertions, Err(error.to_owned()));
            return false;
        }
    };
    let dropped = dropped.for_replica(next, |stream, partition| {
        let lane = index.lane(Lane { stream, partition, origin: shard.origin }).ok().flatten()?;
        (lane.start < lane.end).then_some(lane.start)
    });
    let entry = Entry::Frame(dropped.frame());
    process.direct_write = Some(entry.clone());
    let location = match process.volume.write_round(std::slice::from_ref(&entry)) {
        Ok(locations) => locations.first().copied().flatten(),
        Err(WriteError::NoSpace) => {
            process.direct_write = None;
            cluster.coverage.hit("disk: a checkpoint waits for room");
            cluster.schedule_after(100_000, Event::SkipToCheckpoint(pid, shard));
            return false;
        }
        Err(_) => {
            cluster.crash(pid.node, true);
            return false;
        }
    };
    process.direct_write = None;
    let Some(node) = cluster.nodes.get_mut(&pid.node) else { return false };
    node.stored.entry(shard).or_default().apply(&entry, &cluster.checkers.reference);
    let result = cluster.checkers.retention.check_checkpoint(
        &cluster.checkers.reference,
        &format!("node {}", pid.node),
        shard,
        &dropped,
    );
    cluster.record_result(Invariant::Retention, result);
    let skipped = location.map(|location| index.skip(shard, &dropped, location));
    let Some(Ok(skipped)) = skipped else {
        cluster.record_result(
            Invariant::CoreAssertions,
            Err(format!("node {}: the index skips nothing: {skipped:?}", pid.node)),
        );
        return false;
    };
    let missed = cluster.checkers.reference.between(shard, next, dropped.last()).to_vec();
    let Some(host) = cluster.process(pid).and_then(|process| process.hosts.get_mut(&shard)) else {
        return false;
    };
    host.totals.events += skipped.events;
    host.totals.bytes += skipped.bytes;
    host.applied_hlc = dropped.end().hlc;
    host.written_mark = host.written_mark.max(dropped.last());
    (host.has_dropped, host.last_skipped) = (true, dropped.last());
    host.skip_buffer.pop_checkpoint();
    let last = missed.last().map(|frame| frame.header);
    host.log.extend(missed);
    cluster.coverage.hit("dropping: a log skips to a checkpoint");
    cluster.trace.line(
        cluster.now,
        format_args!("{} goes on in {shard} behind {} to {}", pid.node, dropped.first(), dropped.last()),
    );
    rows::check_rows(cluster, pid, shard);
    let reported = match last.filter(|_| mutant::is(Mutant::SliceSkipped)) {
        Some(last) => DroppedRun::new(&last, Timestamp(0)),
        None => dropped,
    };
    cluster.step_replica(pid.node, shard, Input::Skipped(reported));
    sessions::notify_sessions(cluster, pid, shard);
    true
}
