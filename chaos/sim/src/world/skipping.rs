//! Simulates a replica that skips to a checkpoint because its source has deleted the frames, using the production skip
//! buffer. A shard does nothing else while it writes a checkpoint, so that is a single event here.

use meridian_shard::behind::{Next, Sender};
use meridian_shard::{Input, Message};
use meridian_storage::{Dropped, Entry, Frame, WriteError};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{Lane, LeaderEpoch, Seq, ShardId, Timestamp};

use super::{At, Event, World, keeping, sessions};
use crate::check::Law;

/// Buffers frames that must wait for an earlier checkpoint. Otherwise returns them.
pub(super) fn wait_behind(
    world: &mut World,
    at: At,
    shard: ShardId,
    epoch: LeaderEpoch,
    sender: Sender,
    frames: Vec<Frame>,
) -> Option<Vec<Frame>> {
    let host = world.process(at)?.hosts.get(&shard)?;
    if !host.behind.must_take(&frames) {
        return Some(frames);
    }
    if let Sender::Leader(node, seq) = sender {
        // Frames already in the log may be committed by now, and must be applied before a checkpoint is accepted.
        let message = Message::Committed { epoch, seq };
        world.step(at.node, shard, Input::From { node, message, held: None });
    }
    world.process(at)?.hosts.get_mut(&shard)?.behind.take(epoch, sender, frames);
    go_on_soon(world, at, shard);
    None
}

/// Schedules processing of the skip buffer, if it is not empty.
pub(super) fn go_on_soon(world: &mut World, at: At, shard: ShardId) {
    let Some(host) = world.process(at).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    if host.behind.must_take(&[]) && !std::mem::replace(&mut host.going_on, true) {
        let delay = world.some(1_000);
        world.after(delay, Event::GoOnBehind(at, shard));
    }
}

/// Processes buffered frames and checkpoints as far as currently possible.
pub(super) fn go_on_behind(world: &mut World, at: At, shard: ShardId) {
    let me = at.node;
    loop {
        if world.is_over() {
            return;
        }
        let Some(host) = world.process(at).and_then(|process| process.hosts.get_mut(&shard)) else {
            return;
        };
        host.going_on = false;
        let Some(next) = host.behind.take_next() else { return };
        let (epoch, checkpoint) = match next {
            Next::Frames(epoch, Sender::Link, frames) => {
                frames.into_iter().for_each(|frame| world.step(me, shard, Input::Copy { epoch, frame }));
                continue;
            }
            Next::Frames(epoch, Sender::Leader(node, committed), frames) => {
                let message = Message::Frames { epoch, frames, committed };
                world.step(me, shard, Input::From { node, message, held: None });
                continue;
            }
            Next::Checkpoint(epoch, frame) => (epoch, frame),
        };
        let next = host.replica.end().seq.next();
        if checkpoint.header.last_seq() < next {
            host.behind.is_taken();
            continue;
        }
        match host.replica.may_skip(epoch) {
            // A gap before the checkpoint means that a message was lost.
            Some(true) if checkpoint.header.seq <= next => {}
            None => return,
            Some(_) => {
                host.behind.forget();
                return world.step(me, shard, Input::Connected);
            }
        }
        if !skip(world, at, shard, &checkpoint, next) {
            return;
        }
    }
}

/// Writes a checkpoint and skips the frames that it replaces. Returns false if that is not possible now.
fn skip(world: &mut World, at: At, shard: ShardId, checkpoint: &Frame, next: Seq) -> bool {
    let again = world.swarm.sync / 2 + 500;
    let Some(process) = world.process(at) else { return false };
    if !process.queue.is_clear_of(shard) {
        // Earlier queued entries must be written first.
        let delay = world.some(again);
        world.after(delay, Event::GoOnBehind(at, shard));
        return false;
    }
    let index = process.index.clone();
    let run = match Dropped::of(checkpoint) {
        Ok(run) => run,
        Err(what) => {
            world.judge(Law::OwnChecks, Err(what.to_owned()));
            return false;
        }
    };
    let run = run.for_copy(next, |stream, partition| {
        let lane = index.lane(Lane { stream, partition, origin: shard.origin }).ok().flatten()?;
        (lane.start < lane.end).then_some(lane.start)
    });
    let entry = Entry::Frame(run.frame());
    process.aside = Some(entry.clone());
    let place = match process.volume.write_round(std::slice::from_ref(&entry)) {
        Ok(places) => places.first().copied().flatten(),
        Err(WriteError::NoSpace) => {
            process.aside = None;
            world.met.met("disk: a checkpoint waits for room");
            world.after(100_000, Event::GoOnBehind(at, shard));
            return false;
        }
        Err(_) => {
            world.crash(at.node, true);
            return false;
        }
    };
    process.aside = None;
    let Some(node) = world.nodes.get_mut(&at.node) else { return false };
    node.stored.entry(shard).or_default().take(&entry, &world.laws.truth);
    let verdict = world.laws.kept.stands_for(&world.laws.truth, &format!("node {}", at.node), shard, &run);
    world.judge(Law::Kept, verdict);
    let skipped = place.map(|place| index.skip(shard, &run, place));
    let Some(Ok(skipped)) = skipped else {
        world.judge(Law::OwnChecks, Err(format!("node {}: the index skips nothing: {skipped:?}", at.node)));
        return false;
    };
    let missed = world.laws.truth.between(shard, next, run.last()).to_vec();
    let Some(host) = world.process(at).and_then(|process| process.hosts.get_mut(&shard)) else {
        return false;
    };
    host.totals.events += skipped.events;
    host.totals.bytes += skipped.bytes;
    host.applied_hlc = run.end().hlc;
    host.marked = host.marked.max(run.last());
    (host.has_dropped, host.skipped) = (true, run.last());
    host.behind.is_taken();
    let last = missed.last().map(|frame| frame.header);
    host.view.extend(missed);
    world.met.met("dropping: a log goes on behind a checkpoint");
    world.trace.line(
        world.now,
        format_args!("{} goes on in {shard} behind {} to {}", at.node, run.first(), run.last()),
    );
    keeping::look_at_rows(world, at, shard);
    let told = match last.filter(|_| mutant::is(Mutant::SliceSkipped)) {
        Some(last) => Dropped::new(&last, Timestamp(0)),
        None => run,
    };
    world.step(at.node, shard, Input::Skipped(told));
    sessions::tell_sessions(world, at, shard);
    true
}
