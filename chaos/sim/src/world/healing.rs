//! The end of a history: stops all faults, waits for the cluster to converge, and verifies every disk.

use std::collections::BTreeMap;

use meridian_shard::Home;
use meridian_types::{Lane, NodeId, Offset, Seq, ShardId};

use super::{Event, World, restore};
use crate::check::{Law, incarnations, kept_rows, same_bytes};

/// Stops injecting faults, restarts every node and heals the network.
pub(super) fn heal(world: &mut World) {
    world.calm = true;
    world.doomed.clear();
    world.trace.line(world.now, format_args!("all faults end"));
    let ids: Vec<NodeId> = world.nodes.keys().copied().collect();
    for id in &ids {
        let Some(node) = world.nodes.get_mut(id) else { continue };
        node.frozen_until = world.now;
        node.full = false;
        node.disk.set_capacity(u64::MAX);
        // Restart the node, so that any pending injected disk crash is cleared.
        if node.is_up() {
            world.crash(*id, false);
        }
    }
    let lost: Vec<usize> = world.lost.keys().copied().collect();
    for region in lost {
        restore::restore(world, region);
    }
    let cuts = world.network.mend_all();
    for (from, to) in cuts {
        world.reset(from, to);
    }
    for id in ids {
        world.after(50_000, Event::Start(id));
        world.after(100_000, Event::ApplyCatalog(id));
    }
}

/// Describes everything that has not recovered yet.
pub(super) fn missing(world: &World) -> Vec<String> {
    let mut missing = Vec::new();
    if world.clients.open() > 0 {
        missing.push(format!("{} batches are not acknowledged", world.clients.open()));
    }
    for (id, node) in &world.nodes {
        if node.group != world.current[node.region] {
            missing.push(format!("node {id} still writes as {}", node.home));
        }
    }
    for region in 0..world.swarm.regions {
        for shard in world.shards() {
            if let Some(what) = lacks(world, region, shard) {
                missing.push(format!("region {region}, shard {shard}: {what}"));
            }
        }
    }
    missing
}

fn lacks(world: &World, region: usize, shard: ShardId) -> Option<String> {
    let leader = world.groups[world.current[region]].leader.map(|(node, _)| node);
    let Some(view) = leader.and_then(|leader| world.nodes.get(&leader)) else {
        return Some("its placement group has no leader".into());
    };
    let Some(row) = view.placement.shard(shard) else { return Some("it is not placed".into()) };
    let Some(elected) = row.leader() else { return Some(format!("nobody is elected in {}", row.begun)) };
    // A set that shrank to damaged replicas cannot be repaired without another region. See the limits in
    // docs/internals/placement.md.
    let damaged = |id: &NodeId| {
        let process = world.nodes.get(id).and_then(|node| node.process.as_ref());
        process.map_or(0, |process| process.reader.quarantine().counts(shard).0)
    };
    if world.swarm.regions == 1 && row.members.iter().all(|id| damaged(id) > 0) {
        return None;
    }
    if row.previous.is_some() || row.learner.is_some() {
        return Some(format!("its set is changing: {row:?}"));
    }
    let end = restore::end_of(world, shard);
    for id in &row.members {
        let process = world.nodes.get(id).and_then(|node| node.process.as_ref());
        let Some(host) = process.and_then(|process| process.hosts.get(&shard)) else {
            return Some(format!("node {id} does not have it"));
        };
        let marks = host.replica.marks();
        if let Some(from) = host.replica.unsure_from() {
            return Some(format!("node {id} is in doubt from {from}"));
        }
        let damaged = damaged(id);
        if damaged > 0 {
            let first = process.and_then(|process| process.reader.quarantine().first_from(shard, Seq(1)));
            return Some(format!("{damaged} frames are damaged at node {id}, from {first:?}"));
        }
        if *id == elected.node && host.replica.leads() != Some(elected.epoch) {
            return Some(format!(
                "node {id} is elected in {} and leads {:?}",
                elected.epoch,
                host.replica.leads()
            ));
        }
        if *id == elected.node && host.home == Home::Origin && !host.replica.is_ready() {
            return Some(format!("node {id} is not ready: {marks:?}"));
        }
        if *id != elected.node && host.replica.follows() != Some((elected.node, elected.epoch)) {
            return Some(format!("node {id} does not follow"));
        }
        // For a past incarnation, a replica may hold extra frames that no node applied.
        let is_past = shard.origin != world.origin(usize::from(shard.origin.region.0) - 1);
        if marks.applied != end || (marks.appended != end && !is_past) {
            return Some(format!("node {id} is at {marks:?} of {end}"));
        }
    }
    None
}

/// Checks that the disk of every replica and mirror holds the committed log, byte for byte.
pub(super) fn last_checks(world: &mut World) {
    let (mut frames, mut kept) = (0, 0);
    for region in 0..world.swarm.regions {
        for shard in world.shards() {
            let current = world.nodes.values().filter(|node| node.group == world.current[region]);
            let row = current.max_by_key(|node| node.applied);
            let members = row.and_then(|node| node.placement.shard(shard)).map(|row| row.members.clone());
            for id in members.unwrap_or_default() {
                let process = world.nodes.get(&id).and_then(|node| node.process.as_ref());
                if process.is_some_and(|process| process.reader.quarantine().counts(shard).0 > 0) {
                    world.met.met("end: damaged, and nobody to repair it");
                    continue;
                }
                let mut rows = Vec::new();
                let verdict = read_all(world, id, shard).and_then(|read| {
                    frames += read.len() as u64;
                    rows = kept_rows::said_by(&read);
                    let laws = (&world.laws.truth, &world.laws.kept);
                    same_bytes::whole(laws, id, shard, restore::end_of(world, shard), &read)
                });
                world.judge(Law::SameBytes, verdict);
                let (who, log) = (format!("the disk of node {id}"), (shard, restore::end_of(world, shard)));
                let verdict = world.laws.rows.has(&who, log, &rows, true);
                world.judge(Law::KeptRows, verdict);
                kept += rows.len() as u64;
                let verdict = reads_what_is_kept(world, id, shard);
                world.judge(Law::Kept, verdict);
            }
        }
    }
    world.met.add("end: frame compared", frames);
    world.met.add("end: kept row compared", kept);
    let past: Vec<(ShardId, Seq)> = world.past.kept.iter().map(|(shard, kept)| (*shard, *kept)).collect();
    for (shard, kept) in past {
        let verdict = incarnations::survives(shard, kept, restore::end_of(world, shard));
        world.judge(Law::Survives, verdict);
    }
    let logs: Vec<(ShardId, Seq, Seq)> = world
        .shards()
        .into_iter()
        .map(|shard| {
            let end = restore::end_of(world, shard);
            (shard, end, world.past.through.get(&shard).copied().unwrap_or(end).min(end))
        })
        .collect();
    let verdict = incarnations::no_twin(&world.laws.truth, &logs);
    world.judge(Law::NoHoleNoTwin, verdict);
}

fn read_all(world: &World, id: NodeId, shard: ShardId) -> Result<Vec<meridian_storage::Frame>, String> {
    let process = world.nodes.get(&id).and_then(|node| node.process.as_ref()).ok_or("it is down")?;
    let (mut frames, mut from) = (Vec::new(), Seq(1));
    loop {
        let more = process.reader.frames(shard, from, 1 << 20).map_err(|error| error.to_string())?;
        let Some(last) = more.last() else { return Ok(frames) };
        from = last.header.last_seq().next();
        frames.extend(more);
    }
}

/// Checks that a node can read every event of `shard` that all regions retain.
fn reads_what_is_kept(world: &World, id: NodeId, shard: ShardId) -> Result<(), String> {
    let process = world.nodes.get(&id).and_then(|node| node.process.as_ref()).ok_or("it is down")?;
    let committed = world.laws.truth.between(shard, Seq(1), restore::end_of(world, shard));
    let events = committed.iter().map(|frame| frame.header).filter(|header| header.events > 0);
    let ends: BTreeMap<Lane, Offset> = events.map(|header| (header.lane(), header.next_offset())).collect();
    for (lane, end) in ends.into_iter().filter(|_| world.retention.is_some()) {
        let mut next = world.laws.kept.from(lane);
        while next < end {
            let read = process.reader.lane_frames(lane, next, 1 << 20).map_err(|error| error.to_string())?;
            let first = read.frames.first().map_or(end, |frame| frame.header.base_offset);
            if first > next {
                return world.laws.kept.lacks(&format!("node {id}"), lane, next, first);
            }
            next = read.frames.iter().map(|frame| frame.header.next_offset()).fold(next, Offset::max);
        }
    }
    Ok(())
}
