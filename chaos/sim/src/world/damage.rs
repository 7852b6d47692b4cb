//! Simulates disk corruption and its repair. Bits flip in synced data on at most a minority of a shard's replicas at a
//! time. Damaged replicas query placement and fetch frames from peers, as in production.

use std::collections::{BTreeSet, VecDeque};

use meridian_metadata::placement::ShardRow;
use meridian_shard::{DamagedRange, Input, Proof, Proven};
use meridian_storage::record::{RECORD_BYTES, RECORD_KIND_MIN};
use meridian_storage::round::{ROUND_HEADER_BYTES, RoundHeader};
use meridian_storage::volume::{file_name, file_number};
use meridian_storage::{BLOCK, Disk as _, DiskIdentity, FRAME_HEADER_BYTES, FrameHeader};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{NodeId, Seq, ShardId};
use rand::RngExt as _;

use super::{At, Event, World};
use crate::node::Node;

/// The location and header of a round on disk.
struct Lies {
    file: u64,
    at: u64,
    header: RoundHeader,
}

/// Flips bits on a disk in `region`, usually after crashing its process. Returns false if no disk could be damaged.
pub(super) fn flip_bits(world: &mut World, region: usize) -> bool {
    forget_mended(world);
    // After a region loss, another region may hold the only replica. Damaging it would be a double fault.
    if world.current.len() < world.groups.len() || !world.lost.is_empty() {
        return false;
    }
    let ids: Vec<NodeId> = world.nodes.values().filter(|node| node.is_up()).map(|node| node.id).collect();
    let ours: Vec<NodeId> = ids.into_iter().filter(|id| World::region_of(*id) == region).collect();
    let Some(id) = world.pick(&ours) else { return false };
    let whole = may_damage(world, id, |_| true);
    let copies: BTreeSet<ShardId> =
        world.shards().into_iter().filter(|shard| may_damage(world, id, |other| other == *shard)).collect();
    if !whole && copies.is_empty() {
        return false;
    }
    if world.chance(80) {
        let power = world.chance(50);
        world.crash(id, power);
    }
    let flips = world.rng.random_range(1..4);
    let Some(node) = world.nodes.get(&id) else { return false };
    let rounds = lie(node);
    let Some(last) = rounds.len().checked_sub(1) else { return false };
    let mut flipped = 0;
    for _ in 0..flips {
        // The most recent rounds are the most interesting to damage.
        let from = if world.chance(60) { last.saturating_sub(4) } else { 0 };
        let round = &rounds[world.rng.random_range(from..=last)];
        let mask = 1u8 << world.rng.random_range(0..8);
        let Some(node) = world.nodes.get(&id) else { return false };
        let body = u64::from(round.header.body_len);
        let at = if !whole {
            let payloads = payloads(node, round, &copies);
            let Some((at, len)) = world.pick(&payloads) else { continue };
            at + world.rng.random_range(0..len)
        } else if world.chance(4) {
            world.rng.random_range(0..64)
        } else if body == 0 || world.chance(20) {
            round.at + world.rng.random_range(0..ROUND_HEADER_BYTES as u64)
        } else {
            round.at + ROUND_HEADER_BYTES as u64 + world.rng.random_range(0..body)
        };
        let Some(node) = world.nodes.get(&id) else { return false };
        flipped += u64::from(node.disk.flip(&file_name(round.file), at, mask));
    }
    if flipped == 0 {
        return false;
    }
    world.met.met(if whole { "fault: bits flip" } else { "fault: bits flip in the only copy" });
    world.trace.line(world.now, format_args!("bits flip on the disk of {id}"));
    let life = world.next_number;
    if let Some(node) = world.nodes.get_mut(&id) {
        node.flipped = true;
    }
    world.damaged.insert(id, life);
    true
}

/// Returns whether damaging the selected shards on this node leaves each an undamaged majority. A mirror's only replica
/// may also be damaged, because its origin has the data.
fn may_damage(world: &World, id: NodeId, of: impl Fn(ShardId) -> bool) -> bool {
    let home = world.home(id);
    let placed = &world.groups[world.group_of(id)].state;
    let leaves_a_majority = |set: &Vec<NodeId>, shard: ShardId| {
        let others = set.iter().filter(|node| **node != id && world.damaged.contains_key(*node)).count();
        let alone = set.len() == 1 && shard.origin != home;
        !set.contains(&id) || alone || 2 * (others + 1) < set.len()
    };
    world.shards().into_iter().filter(|shard| of(*shard)).all(|shard| {
        placed.shard(shard).is_some_and(|row: &ShardRow| {
            leaves_a_majority(&row.members, shard)
                && row.previous.as_ref().is_none_or(|set| leaves_a_majority(set, shard))
                // A learner could become the whole replica set before it restarts and detects the damage.
                && (shard.origin != home || row.learner != Some(id))
        })
    })
}

/// Stops counting a node as damaged once it has restarted and has no damaged frames and no log in doubt.
pub(super) fn forget_mended(world: &mut World) {
    let nodes = &world.nodes;
    world.damaged.retain(|id, since| {
        let process = nodes.get(id).and_then(|node| node.process.as_ref());
        !process.is_some_and(|process| process.life > *since && process.is_sound())
    });
}

/// Starts a linearizable read of the latest epoch that placement has started, as a damaged replica does in production.
pub(super) fn ask_placement(world: &mut World, at: At, shard: ShardId) {
    let group = world.group_of(at.node);
    let Some(host) = world.process(at).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    if mutant::is(Mutant::DoubtFollowsAtOnce) {
        let epoch = host.replica.promised();
        return world.step(at.node, shard, Input::Begun { epoch, untouched: false });
    }
    if std::mem::replace(&mut host.asking, true) {
        return;
    }
    let upto = world.groups[group].log.len();
    let leader = world.groups[group].leader.map(|(leader, _)| leader);
    let answered = leader.is_some_and(|leader| {
        world.network.is_connected(leader, at.node) && world.reaches_majority(group, leader)
    });
    let delay = if answered { 500 + world.some(2 * world.swarm.way) } else { 1_000_000 };
    let upto = answered.then_some(upto);
    world.after(delay, Event::Begun { at, shard, upto });
}

/// Handles the result of a placement query. `read_index` is the number of commands to apply first, or `None` if the
/// query failed.
pub(super) fn begun(world: &mut World, at: At, shard: ShardId, upto: Option<usize>) {
    world.apply_placement(at.node);
    let Some(host) = world.process(at).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    host.asking = false;
    if !host.replica.awaits_begun() {
        return;
    }
    let Some(node) = world.nodes.get(&at.node) else { return };
    if upto.is_none_or(|upto| node.applied < upto) {
        return ask_placement(world, at, shard);
    }
    let Some(row) = node.placement.shard(shard).cloned() else { return };
    world.met.met("replica: asked placement what it has begun");
    world.step(at.node, shard, Input::Begun { epoch: row.begun, untouched: row.elected.is_none() });
    if let Some(elected) = row.leader() {
        world.elected(at.node, shard, elected, row.version, &row.members, row.learner);
    }
}

/// Requests each damaged range from the other local replicas, then from other regions, like the production repair task.
pub(super) fn look_for_repairs(world: &mut World, at: At) {
    let Some(process) = world.process(at) else { return };
    let mut ranges = Vec::new();
    for (shard, first) in process.reader.quarantine().first_of_each() {
        let mut next = Some(first);
        while let Some(seq) = next {
            let range = process.reader.damaged_range(shard, seq).ok().flatten();
            let after = range.as_ref().map_or(seq, |range| range.last).next();
            ranges.extend(range);
            next = process.reader.quarantine().first_from(shard, after);
        }
    }
    for range in ranges {
        if world.process(at).is_some_and(|process| process.reader.reread(&range)) {
            world.met.met("repair: the frames are whole");
            continue;
        }
        let sources = repair_sources(world, at.node, range.shard);
        ask_for_repair(world, at, sources, Box::new(range));
    }
    let delay = 200_000 + world.some(500_000);
    world.after(delay, Event::Repair(at));
}

/// Returns repair sources in production order: the shard's other local replicas, other local nodes, the origin's nodes,
/// then the rest.
fn repair_sources(world: &World, id: NodeId, shard: ShardId) -> VecDeque<NodeId> {
    let Some(node) = world.nodes.get(&id) else { return VecDeque::new() };
    let voters = node.placement.shard(shard).map(|row| row.voters()).unwrap_or_default();
    let origin = |region: usize| super::catalog_rows::region_id(region) == shard.origin.region;
    let mut others: Vec<&Node> = world.nodes.values().filter(|other| other.id != id).collect();
    others.sort_by_key(|other| {
        let is_here = other.region == node.region;
        (!is_here, is_here && !voters.contains(&other.id), !origin(other.region), other.region, other.id)
    });
    others.into_iter().map(|other| other.id).collect()
}

fn ask_for_repair(world: &mut World, at: At, sources: VecDeque<NodeId>, range: Box<DamagedRange>) {
    let Some(source) = sources.front() else { return };
    world.trace.line(
        world.now,
        format_args!("{} asks {source} for {} to {} of {}", at.node, range.first, range.last, range.shard),
    );
    let delay = 500 + world.some(2 * world.swarm.wan);
    world.after(delay, Event::RepairFrom(at, sources, range));
}

/// Fetches the range from the first source, which serves only applied frames with a matching chain hash. Tries the next
/// source on failure.
pub(super) fn repair_from(
    world: &mut World,
    at: At,
    mut sources: VecDeque<NodeId>,
    range: Box<DamagedRange>,
) {
    let Some(source) = sources.pop_front() else { return };
    let DamagedRange { shard, first, last, before, .. } = *range;
    let is_connected = world.network.is_connected(at.node, source);
    let process = world.here(source).filter(|_| is_connected).and_then(|source| world.process(source));
    let proven = process.and_then(|process| {
        let applied = process.hosts.get(&shard).map_or(Seq::ZERO, |host| host.replica.marks().applied);
        let chain = process.reader.chain_at(shard, first.prev());
        let agrees = matches!(chain, Ok(Some(chain)) if chain == before);
        if applied < last || !agrees { None } else { prove(process, &range) }
    });
    let Some(proven) = proven else {
        world.met.met("repair: the source cannot help");
        let what = format_args!("{source} cannot help with {first} to {last} of {shard}");
        world.trace.line(world.now, what);
        return ask_for_repair(world, at, sources, range);
    };
    let Some(process) = world.process(at) else { return };
    process.queue.repair(shard, proven);
    world.met.met("repair: frames are stored again");
    world.wake_disk(at);
}

fn prove(source: &crate::node::Process, range: &DamagedRange) -> Option<Proven> {
    let mut proof = Proof::of(range.clone());
    let mut next = range.first;
    loop {
        for frame in source.reader.frames(range.shard, next, 2_000).ok()? {
            next = frame.header.seq.next();
            if proof.take(frame).ok()? {
                return proof.meet().ok();
            }
        }
    }
}

/// Returns the rounds that may be damaged: those that a later round's header proves were synced. Damage in the last
/// round is indistinguishable from a torn write.
fn lie(node: &Node) -> Vec<Lies> {
    let Ok(DiskIdentity { secret, .. }) = DiskIdentity::read(&node.disk) else { return Vec::new() };
    let running = node.process.as_ref().map(|process| process.volume.next_round() - 1);
    let proven = running.unwrap_or(node.proven);
    let mut rounds = Vec::new();
    for name in node.disk.list().unwrap_or_default() {
        let (Some(file), Some(bytes)) = (file_number(&name), node.disk.contents(&name)) else { continue };
        for (block, i) in bytes.chunks_exact(BLOCK).zip(0u64..) {
            let at = i * BLOCK as u64;
            let header = RoundHeader::decode_any(block, &secret, at).ok();
            if let Some(header) = header.filter(|header| header.number < proven) {
                rounds.push(Lies { file, at, header });
            }
        }
    }
    rounds.sort_by_key(|round| round.header.number);
    rounds
}

/// Returns the file offset and length of each payload of `shards` in a round.
fn payloads(node: &Node, round: &Lies, of: &BTreeSet<ShardId>) -> Vec<(u64, u64)> {
    let Some(bytes) = node.disk.contents(&file_name(round.file)) else { return Vec::new() };
    let from = round.at as usize + ROUND_HEADER_BYTES;
    let body = bytes.get(from..from + round.header.body_len as usize).unwrap_or_default();
    let (mut at, mut found) = (0, Vec::new());
    while let Some(kind) = body.get(at) {
        if *kind >= RECORD_KIND_MIN {
            at += RECORD_BYTES;
            continue;
        }
        let Ok(header) = FrameHeader::decode(&body[at..]) else { break };
        if of.contains(&header.shard_id()) && header.payload_len > 0 {
            found.push(((from + at + FRAME_HEADER_BYTES) as u64, u64::from(header.payload_len)));
        }
        at += header.frame_len();
    }
    found
}
