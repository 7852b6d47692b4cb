//! Simulates retention one step at a time: trims lanes, then settles and releases files.
//!
//! Production code decides what is retained, where a file's frames go and which files are released. The simulation
//! chooses which files to settle.

use meridian_shard::{Keeping, ReadError};
use meridian_storage::{Place, WriteError};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{Cursor, Lane, Offset, Seq, ShardId};

use super::{At, Event, World};
use crate::check::Law;

/// Maximum number of files settled in one pass.
const AT_ONCE: usize = 4;

/// Trims all lanes and chooses the files to settle.
pub(super) fn drop_events(world: &mut World, at: At) {
    if !world.calm && world.chance(2) {
        trim_by_hand(world);
    }
    let keeping = world.retention.as_ref().map(|retention| retention.of(World::region_of(at.node)));
    let Some(keeping) = keeping else { return };
    if let Err(what) = trim_lanes(world, at, &keeping) {
        if world.nodes.get(&at.node).is_some_and(|node| node.disk.crashed()) {
            return world.crash(at.node, true);
        }
        return world.judge(Law::OwnChecks, Err(format!("node {} trims nothing: {what}", at.node)));
    }
    let rolls = world.chance(20);
    let Some(process) = world.process(at) else { return };
    let (last, _) = process.volume.reader().end();
    let mut dead: Vec<(u64, u64)> =
        process.index.dead_files().into_iter().map(|(file, dead)| (dead.bytes, file)).collect();
    dead.retain(|(_, file)| *file < last && process.settler.empty.iter().all(|(empty, _)| empty != file));
    dead.sort_unstable();
    process.settler.due = dead.into_iter().rev().take(AT_ONCE).map(|(_, file)| file).collect();
    if rolls && matches!(process.volume.release(&[], &[]), Err(WriteError::Fatal(_))) {
        return world.crash(at.node, true);
    }
    if mutant::is(Mutant::ReleasedTooEarly) || world.make_index_durable(at) {
        settle(world, at);
    }
}

/// Simulates an operator trimming the stream at random offsets.
fn trim_by_hand(world: &mut World) {
    let lanes: Vec<(Lane, Offset)> = world.laws.kept.lanes().collect();
    let Some((Lane { stream, .. }, _)) = lanes.first() else { return };
    let mut cursor = Cursor::start(*stream);
    for (lane, end) in lanes {
        let next = Offset(world.some(end.0));
        cursor.set(lane.origin, lane.partition, next);
    }
    if let Some(retention) = &mut world.retention {
        world.met.met("operator: trim");
        retention.trim(&cursor);
    }
}

fn trim_lanes(world: &mut World, at: At, keeping: &Keeping) -> Result<(), ReadError> {
    let now = world.clock(at.node);
    let Some(process) = world.process(at) else { return Ok(()) };
    let (index, reader) = (process.index.clone(), process.reader.clone());
    for (lane, state) in index.all_lanes()? {
        if state.start == state.end {
            continue;
        }
        world.laws.kept.looked_at(lane, keeping, state.end, now);
        let mut start = keeping.start(&reader, lane, &state, now)?;
        if mutant::is(Mutant::TrimmedPastReader) {
            let kept = index.read_lane(lane, start, 1)?.pop();
            start = kept.map_or(start, |frame| frame.next_offset());
        }
        loop {
            let trimmed = index.trim(lane, start, now)?;
            world.met.add("dropping: event", trimmed.events);
            if !trimmed.more {
                break;
            }
        }
    }
    Ok(())
}

/// Queues a rewrite of the next live frames in a file that is being settled.
pub(super) fn settle(world: &mut World, at: At) {
    let Some(process) = world.process(at) else { return };
    match process.settler.next(&process.index, &process.volume) {
        Ok(Some((shard, entries))) => {
            process.queue.settle(shard, entries);
            world.met.met("dropping: frames are stored again");
            world.wake_disk(at);
        }
        Ok(None) => {
            let delay = world.some(20_000);
            world.after(delay, Event::Release(at));
        }
        Err(_) if world.nodes.get(&at.node).is_some_and(|node| node.disk.crashed()) => {
            world.crash(at.node, true);
        }
        Err(error) => {
            world.judge(Law::StoredLast, Err(format!("node {} cannot settle a file: {error}", at.node)));
        }
    }
}

/// Updates the index once the rewritten frames are synced.
pub(super) fn stored_again(world: &mut World, at: At, shard: ShardId, places: &[Option<Place>]) {
    let now = world.clock(at.node);
    let Some(process) = world.process(at) else { return };
    let settled = process.settler.written(places);
    if let Some(host) = process.hosts.get_mut(&shard) {
        host.has_dropped = true;
    }
    let told = settled.map_or(Ok(()), |settled| process.index.settle(shard, &settled, now));
    world.judge(Law::OwnChecks, told.map_err(|error| error.to_string()));
    let delay = world.some(5_000);
    world.after(delay, Event::Settle(at));
}

/// Releases the settled files.
pub(super) fn release(world: &mut World, at: At) {
    let is_early = mutant::is(Mutant::ReleasedTooEarly);
    if !is_early && !world.make_index_durable(at) {
        return;
    }
    let ends_here = !world.calm && world.chance(10);
    let ops = 1 + world.some(12);
    let Some(node) = world.nodes.get_mut(&at.node) else { return };
    let Some(process) = node.process.as_mut().filter(|process| process.life == at.life) else { return };
    let marks = match process.index.shards() {
        Ok(marks) => marks,
        Err(error) => return world.judge(Law::OwnChecks, Err(error.to_string())),
    };
    let applied: Vec<(ShardId, Seq)> = marks.into_iter().map(|(shard, mark)| (shard, mark.seq)).collect();
    let empty = std::mem::take(&mut process.settler.empty);
    let mut gone = Vec::new();
    if !empty.is_empty() {
        if ends_here {
            node.disk.crash_at(node.disk.ops() + ops);
            world.met.met("fault: crash while files are released");
        }
        match process.volume.release(&empty, &applied) {
            Ok(released) => gone = released,
            Err(WriteError::NoSpace) => world.met.met("dropping: no room to release files"),
            Err(_) => return world.crash(at.node, true),
        }
        world.met.add("dropping: file released", gone.len() as u64);
        world.trace.line(world.now, format_args!("{} releases {gone:?} of {empty:?}", at.node));
    }
    process.settler.empty = empty.into_iter().filter(|(file, _)| !gone.contains(file)).collect();
    // Flush again, so that the next startup replays from after the released files.
    if !is_early && !gone.is_empty() && !world.make_index_durable(at) {
        return;
    }
    let grace = world.retention.as_ref().map_or(0, |retention| retention.grace);
    world.after(grace, Event::Remove(at, gone));
}

/// Deletes released files after their grace period.
pub(super) fn remove_files(world: &mut World, at: At, files: &[u64]) {
    let Some(node) = world.nodes.get_mut(&at.node) else { return };
    let Some(process) = node.process.as_mut().filter(|process| process.life == at.life) else { return };
    for &file in files {
        if process.volume.give_back(file).is_err() {
            return world.crash(at.node, true);
        }
        if let Err(error) = process.index.forget_file(file) {
            return world.judge(Law::OwnChecks, Err(error.to_string()));
        }
    }
    let every = world.retention.as_ref().map_or(0, |retention| retention.every);
    let delay = every / 2 + world.some(every);
    world.after(delay, Event::Drop(at));
}
