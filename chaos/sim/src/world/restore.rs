//! Simulates a region that permanently loses a majority of its disks, and its restore by an operator: replacement
//! nodes, one catalog entry and a new placement group.

use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::catalog::{Change, Outcome, Past as Left, RestoreRegion};
use meridian_types::{NodeId, Origin, Seq, ShardId, ShardNo};
use rand::RngExt as _;

use super::catalog_rows::{node_row, region_id};
use super::{Event, World, damage};
use crate::check::Law;
use crate::host::Host;
use crate::node::{Node, Process};

/// Facts about past incarnations, for the checkers.
#[derive(Default)]
pub struct Past {
    /// Highest seq of each shard that a surviving node has durably applied.
    pub kept: BTreeMap<ShardId, Seq>,
    /// Highest applied seq of each shard among the nodes that responded to the operator.
    pub through: BTreeMap<ShardId, Seq>,
    /// Chain hashes of the frames that existed when the incarnation ended. No other frame may be committed under it.
    pub made: BTreeMap<ShardId, BTreeSet<[u8; 16]>>,
    /// Regions restored while one of their nodes was unreachable, so that its data is unknown.
    pub unheard: BTreeSet<usize>,
}

/// Schedules the loss of a majority of a region's disks, and drops its responses to clients until then. Returns false
/// if the fault is not allowed now.
pub(super) fn doom(world: &mut World, region: usize) -> bool {
    if !world.doomed.is_empty() || !may_lose_disks(world) {
        return false;
    }
    let spared = if world.chance(50) { cut_off_a_leader(world, region) } else { None };
    world.doomed.insert(region, spared);
    let later = world.some(400_000);
    world.after(later, Event::LoseDisks(region));
    true
}

/// Isolates a leader, so that its further appends have not reached a majority when the other disks are lost.
fn cut_off_a_leader(world: &mut World, region: usize) -> Option<NodeId> {
    let leader = world.leader_in(region)?;
    let others = world.nodes.keys().filter(|id| World::region_of(**id) == region && **id != leader);
    let ways = others.flat_map(|other| [(leader, *other), (*other, leader)]).collect();
    world.met.met("fault: a leader is cut off, and the disks of others go");
    world.cut_ways(ways, 1_500_000);
    Some(leader)
}

fn may_lose_disks(world: &mut World) -> bool {
    damage::forget_mended(world);
    let damaged = !world.damaged.is_empty();
    // Allow this once per history, and only with another region: a region's remaining data may be on a single node for
    // a while.
    let again = !world.lost.is_empty() || world.current.len() < world.groups.len();
    if world.swarm.regions < 2 || again || damaged {
        return false;
    }
    true
}

/// Permanently destroys the disks of a majority.
pub(super) fn lose_disks(world: &mut World, region: usize) {
    let Some(spared) = world.doomed.remove(&region) else { return };
    if !may_lose_disks(world) {
        return;
    }
    let placed = &world.groups[world.current[region]].state;
    let mut left: Vec<NodeId> = placed.nodes().map(|(id, _)| id).collect();
    // An unreachable node's data is unknown, so with more nodes than replicas it could be left out of the new set.
    let may_be_unheard = left.len() <= world.swarm.replication[region] as usize;
    // The placement group and every replica set must lose their majority, or they would keep running.
    let mut sets = vec![left.clone(), world.groups[world.current[region]].voters.clone()];
    for (_, row) in placed.shards() {
        sets.push(row.members.clone());
        sets.extend(row.previous.clone());
    }
    let mut lost = Vec::new();
    let goes_on = |set: &Vec<NodeId>, lost: &[NodeId]| {
        2 * set.iter().filter(|id| !lost.contains(id)).count() > set.len()
    };
    let mut more = world.rng.random_range(0..2);
    loop {
        if sets.iter().all(|set| !goes_on(set, &lost)) {
            if more == 0 {
                break;
            }
            more -= 1;
        }
        if left.is_empty() {
            break;
        }
        let mut at = world.rng.random_range(0..left.len());
        if Some(left[at]) == spared {
            at = (at + 1) % left.len();
        }
        lost.push(left.swap_remove(at));
    }
    world.met.met("fault: the disks of a majority are lost for good");
    world.trace.line(world.now, format_args!("the disks of {lost:?} are lost for good"));
    for id in &lost {
        world.crash_for(*id, true, 0);
        if let Some(node) = world.nodes.remove(id) {
            world.graves.insert(*id, node.stored);
        }
    }
    for id in left {
        if may_be_unheard && world.chance(40) {
            let until = world.now + world.rng.random_range(500_000..6_000_000);
            world.met.met("fault: a survivor stands still");
            world.freeze(id, until);
        }
    }
    world.lost.insert(region, lost);
    let later = 200_000 + world.some(3_000_000);
    world.after(later, Event::Restore(region));
}

/// Adds replacement nodes and does what `meridian region restore` does.
pub(super) fn restore(world: &mut World, region: usize) {
    // With more nodes than replicas, an unreachable node could be left out along with data that only it has. Wait
    // until all survivors run.
    let survivors = world.nodes.values().filter(|node| node.region == region);
    let is_silent = |node: &Node| !node.is_up() || node.frozen_until > world.now;
    let count = survivors.clone().count() + world.lost.get(&region).map_or(0, Vec::len);
    let any_is_silent = survivors.clone().any(is_silent);
    if count > world.swarm.replication[region] as usize && any_is_silent {
        return world.after(300_000, Event::Restore(region));
    }
    let Some(lost) = world.lost.remove(&region) else { return };
    if any_is_silent {
        world.past.unheard.insert(region);
    }
    let group = world.current[region];
    let before = world.groups[group].origin;
    let voters = world.groups[group].voters.clone();
    flush_who_answers(world);
    let mut new = Vec::new();
    for _ in 0..lost.len().max(1) {
        let id = next_node(world, region, &new);
        world.decide(Change::RegisterNode(node_row(id, region)));
        new.push(id);
    }
    let shards: Vec<ShardId> =
        (0..world.swarm.shards).map(|no| ShardId { origin: before, no: ShardNo(no) }).collect();
    let recovered: Vec<Seq> = shards.iter().map(|shard| held_by_anyone(world, *shard)).collect();
    for (shard, through) in shards.iter().zip(&recovered) {
        world.past.through.insert(*shard, *through);
        let made = all_frames(world, *shard);
        world.past.made.insert(*shard, made);
        // An unreachable node may have recorded a higher applied mark.
        let written = world.nodes.values().filter_map(|node| {
            let log = node.stored.get(shard)?;
            // A mirror's only replica truncates at flipped bits and fetches the rest from its origin again.
            Some(if node.flipped { log.applied.min(log.last()) } else { log.applied })
        });
        let kept = written.max().unwrap_or_default().max(*through);
        keeps(world, *shard, kept);
    }
    world.trace.line(
        world.now,
        format_args!("region {region} is restored: {before} is over, {recovered:?} is left"),
    );
    let restore = RestoreRegion {
        region: region_id(region),
        incarnation: before.incarnation,
        voters,
        lost,
        past: vec![left_of(world, before, region)],
    };
    let Some(Outcome::RegionRestored(row)) = world.decide(Change::RestoreRegion(restore)) else { return };
    world.met.met("operator: a region is restored");
    let group = world.new_group(region, row.origin(), row.founders.clone(), row.holders());
    world.current[region] = group;
    for id in new {
        let catalog = (world.catalog.state.clone(), world.catalog.log.len());
        let node = Node::new(id, region, world.seed, catalog);
        world.nodes.insert(id, Node { group, home: row.origin(), ..node });
        let delay = world.some(500_000);
        world.after(delay, Event::Start(id));
    }
    world.after(0, Event::GroupTick(group));
}

/// Returns an ID that no node of the region has ever used.
pub(super) fn next_node(world: &World, region: usize, new: &[NodeId]) -> NodeId {
    let known = world.nodes.keys().chain(world.graves.keys()).chain(new);
    let highest = known.copied().filter(|id| World::region_of(*id) == region).max().unwrap_or_default();
    NodeId(highest.0.max((region as u32 + 1) * 100) + 1)
}

/// Returns the processes that respond to the operator.
fn who_answers(world: &World) -> impl Iterator<Item = &Process> {
    let answers = world.nodes.values().filter(|node| node.frozen_until <= world.now);
    answers.filter_map(|node| node.process.as_ref())
}

/// Flushes their indexes, so that the reported data survives a power loss, as with `ListShardsRequest.durable`.
fn flush_who_answers(world: &mut World) {
    let flushed = who_answers(world).try_for_each(|process| process.index.flush());
    world.judge(Law::OwnChecks, flushed.map_err(|error| error.to_string()));
}

/// Collects what the reachable nodes report about the incarnation that is ending.
fn left_of(world: &World, origin: Origin, region: usize) -> Left {
    let answers = world.nodes.values().filter(|node| node.frozen_until <= world.now);
    let said: Vec<_> = answers
        .filter_map(|node| {
            let hosts = node.process.as_ref()?.hosts.iter();
            let applied = |shard: &ShardId, host: &Host| {
                ((shard.origin, u32::from(shard.no.0)), host.replica.marks().applied)
            };
            Some((node.id, node.region == region, hosts.map(|(shard, host)| applied(shard, host)).collect()))
        })
        .collect();
    Left::of(origin, world.swarm.shards, &said)
}

/// Returns the highest applied seq of `shard` among the reachable nodes.
fn held_by_anyone(world: &World, shard: ShardId) -> Seq {
    let hosts = who_answers(world).filter_map(|process| process.hosts.get(&shard));
    hosts.map(|host| host.replica.marks().applied).max().unwrap_or_default()
}

fn all_frames(world: &World, shard: ShardId) -> BTreeSet<[u8; 16]> {
    let views = world.nodes.values().filter_map(|node| node.process.as_ref()?.hosts.get(&shard));
    let views = views.flat_map(|host| host.view.iter());
    let ids = world.nodes.keys().chain(world.graves.keys());
    let stored = ids.filter_map(|id| world.stored(*id, shard)).flat_map(|log| log.frames.iter());
    views.chain(stored).map(|frame| frame.header.chain.0).collect()
}

/// Gracefully restarts a process under its region's next incarnation. Frames that it applied in the previous one must
/// survive.
pub(super) fn begin_anew(world: &mut World, id: NodeId) {
    let Some(node) = world.nodes.get(&id) else { return };
    let Some(process) = &node.process else { return };
    let flushed = process.index.flush();
    let home = node.home;
    let applied: Vec<(ShardId, Seq)> = process
        .hosts
        .iter()
        .filter(|(shard, _)| shard.origin == home)
        .map(|(shard, host)| (*shard, host.replica.marks().applied))
        .collect();
    if let Err(error) = flushed {
        return world.judge(Law::OwnChecks, Err(error.to_string()));
    }
    for (shard, applied) in applied {
        keeps(world, shard, applied);
    }
    world.crash_for(id, false, 10_000);
}

/// Records that a surviving node has durably applied `shard` up to `applied`.
pub(super) fn keeps(world: &mut World, shard: ShardId, applied: Seq) {
    let kept = world.past.kept.entry(shard).or_default();
    *kept = (*kept).max(applied);
}

/// Returns a shard's end: the committed end or, for a past incarnation, the highest seq that any node applied.
pub(super) fn end_of(world: &World, shard: ShardId) -> Seq {
    let region = usize::from(shard.origin.region.0) - 1;
    if world.origin(region) == shard.origin {
        return world.laws.truth.end(shard);
    }
    let hosts = world.nodes.values().filter_map(|node| node.process.as_ref()?.hosts.get(&shard));
    hosts.map(|host| host.replica.marks().applied).max().unwrap_or_default()
}
