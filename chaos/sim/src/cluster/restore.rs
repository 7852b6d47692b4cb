//! Simulates a region that permanently loses a majority of its disks, and its restore by an operator: replacement
//! nodes, one catalog entry and a new placement group.

use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::catalog::{Change, Outcome, PastIncarnation, RestoreRegion};
use meridian_types::{NodeId, Origin, Seq, ShardId, ShardNo};
use rand::RngExt as _;

use super::catalog_rows::{node_row, region_id};
use super::{Event, SimCluster, damage};
use crate::check::Invariant;
use crate::host::ShardHost;
use crate::node::{Node, Process};

/// Facts about past incarnations, for the checkers.
#[derive(Default)]
pub struct PastIncarnations {
    /// Highest seq of each shard that a surviving node has durably applied.
    pub survived: BTreeMap<ShardId, Seq>,
    /// Highest applied seq of each shard among the nodes that responded to the operator.
    pub reported: BTreeMap<ShardId, Seq>,
    /// Chain hashes of the frames that existed when the incarnation ended. No other frame may be committed under it.
    pub known_chains: BTreeMap<ShardId, BTreeSet<[u8; 16]>>,
    /// Regions restored while one of their nodes was unreachable, so that its data is unknown.
    pub with_unreachable_nodes: BTreeSet<usize>,
}

/// Schedules the loss of a majority of a region's disks, and drops its responses to clients until then. Returns false
/// if the fault is not allowed now.
pub(super) fn schedule_disk_loss(world: &mut SimCluster, region: usize) -> bool {
    if !world.failing_regions.is_empty() || !may_lose_disks(world) {
        return false;
    }
    let spared = if world.chance(50) { isolate_leader(world, region) } else { None };
    world.failing_regions.insert(region, spared);
    let delay = world.random_up_to(400_000);
    world.schedule_after(delay, Event::LoseDisks(region));
    true
}

/// Isolates a leader, so that its further appends have not reached a majority when the other disks are lost.
fn isolate_leader(world: &mut SimCluster, region: usize) -> Option<NodeId> {
    let leader = world.leader_in(region)?;
    let others = world.nodes.keys().filter(|id| SimCluster::region_of(**id) == region && **id != leader);
    let directions = others.flat_map(|other| [(leader, *other), (*other, leader)]).collect();
    world.coverage.hit("fault: a leader is cut off, and the disks of others go");
    world.cut_network(directions, 1_500_000);
    Some(leader)
}

fn may_lose_disks(world: &mut SimCluster) -> bool {
    damage::clear_repaired_nodes(world);
    let damaged = !world.damaged_nodes.is_empty();
    // Allow this once per history, and only with another region: a region's remaining data may be on a single node for
    // a while.
    let already_lost = !world.lost_regions.is_empty() || world.current_groups.len() < world.groups.len();
    if world.swarm.regions < 2 || already_lost || damaged {
        return false;
    }
    true
}

/// Permanently destroys the disks of a majority.
pub(super) fn lose_disks(world: &mut SimCluster, region: usize) {
    let Some(spared) = world.failing_regions.remove(&region) else { return };
    if !may_lose_disks(world) {
        return;
    }
    let placement = &world.groups[world.current_groups[region]].state;
    let mut survivors: Vec<NodeId> = placement.nodes().map(|(id, _)| id).collect();
    // An unreachable node's data is unknown, so with more nodes than replicas it could be left out of the new set.
    let may_be_unreachable = survivors.len() <= world.swarm.replication[region] as usize;
    // The placement group and every replica set must lose their majority, or they would keep running.
    let mut sets = vec![survivors.clone(), world.groups[world.current_groups[region]].voters.clone()];
    for (_, row) in placement.shards() {
        sets.push(row.members.clone());
        sets.extend(row.previous_members.clone());
    }
    let mut lost = Vec::new();
    let has_majority = |set: &Vec<NodeId>, lost: &[NodeId]| {
        2 * set.iter().filter(|id| !lost.contains(id)).count() > set.len()
    };
    let mut extra_losses = world.rng.random_range(0..2);
    loop {
        if sets.iter().all(|set| !has_majority(set, &lost)) {
            if extra_losses == 0 {
                break;
            }
            extra_losses -= 1;
        }
        if survivors.is_empty() {
            break;
        }
        let mut index = world.rng.random_range(0..survivors.len());
        if Some(survivors[index]) == spared {
            index = (index + 1) % survivors.len();
        }
        lost.push(survivors.swap_remove(index));
    }
    world.coverage.hit("fault: the disks of a majority are lost for good");
    world.trace.line(world.now, format_args!("the disks of {lost:?} are lost for good"));
    for id in &lost {
        world.crash_for(*id, true, 0);
        if let Some(node) = world.nodes.remove(id) {
            world.lost_disks.insert(*id, node.stored);
        }
    }
    for id in survivors {
        if may_be_unreachable && world.chance(40) {
            let until = world.now + world.rng.random_range(500_000..6_000_000);
            world.coverage.hit("fault: a survivor stands still");
            world.freeze(id, until);
        }
    }
    world.lost_regions.insert(region, lost);
    let delay = 200_000 + world.random_up_to(3_000_000);
    world.schedule_after(delay, Event::Restore(region));
}

/// Adds replacement nodes and does what `meridian region restore` does.
pub(super) fn restore(world: &mut SimCluster, region: usize) {
    // With more nodes than replicas, an unreachable node could be left out along with data that only it has. Wait
    // until all survivors run.
    let survivors = world.nodes.values().filter(|node| node.region == region);
    let is_unreachable = |node: &Node| !node.is_up() || node.frozen_until > world.now;
    let count = survivors.clone().count() + world.lost_regions.get(&region).map_or(0, Vec::len);
    let any_unreachable = survivors.clone().any(is_unreachable);
    if count > world.swarm.replication[region] as usize && any_unreachable {
        return world.schedule_after(300_000, Event::Restore(region));
    }
    let Some(lost) = world.lost_regions.remove(&region) else { return };
    if any_unreachable {
        world.past.with_unreachable_nodes.insert(region);
    }
    let group = world.current_groups[region];
    let old_origin = world.groups[group].origin;
    let voters = world.groups[group].voters.clone();
    flush_reachable(world);
    let mut new_nodes = Vec::new();
    for _ in 0..lost.len().max(1) {
        let id = next_node_id(world, region, &new_nodes);
        world.commit_catalog_change(Change::RegisterNode(node_row(id, region)));
        new_nodes.push(id);
    }
    let shards: Vec<ShardId> =
        (0..world.swarm.shards).map(|no| ShardId { origin: old_origin, no: ShardNo(no) }).collect();
    let recovered: Vec<Seq> = shards.iter().map(|shard| max_reachable_applied(world, *shard)).collect();
    for (shard, through) in shards.iter().zip(&recovered) {
        world.past.reported.insert(*shard, *through);
        let chains = all_chains(world, *shard);
        world.past.known_chains.insert(*shard, chains);
        // An unreachable node may have recorded a higher applied mark.
        let written = world.nodes.values().filter_map(|node| {
            let log = node.stored.get(shard)?;
            // A mirror's only replica truncates at flipped bits and fetches the rest from its origin again.
            Some(if node.bits_flipped { log.applied.min(log.last()) } else { log.applied })
        });
        let survived = written.max().unwrap_or_default().max(*through);
        record_survived(world, *shard, survived);
    }
    world.trace.line(
        world.now,
        format_args!("region {region} is restored: {old_origin} is over, {recovered:?} is left"),
    );
    let restore = RestoreRegion {
        region: region_id(region),
        incarnation: old_origin.incarnation,
        voters,
        lost,
        past: vec![surviving_data(world, old_origin, region)],
    };
    let Some(Outcome::RegionRestored(row)) = world.commit_catalog_change(Change::RestoreRegion(restore))
    else {
        return;
    };
    world.coverage.hit("operator: a region is restored");
    let group = world.new_group(region, row.origin(), row.founders.clone(), row.holders());
    world.current_groups[region] = group;
    for id in new_nodes {
        let catalog = (world.catalog.state.clone(), world.catalog.log.len());
        let node = Node::new(id, region, world.seed, catalog);
        world.nodes.insert(id, Node { group, origin: row.origin(), ..node });
        let delay = world.random_up_to(500_000);
        world.schedule_after(delay, Event::Start(id));
    }
    world.schedule_after(0, Event::GroupTick(group));
}

/// Returns an ID that no node of the region has ever used.
pub(super) fn next_node_id(world: &SimCluster, region: usize, new_nodes: &[NodeId]) -> NodeId {
    let used_ids = world.nodes.keys().chain(world.lost_disks.keys()).chain(new_nodes);
    let highest =
        used_ids.copied().filter(|id| SimCluster::region_of(*id) == region).max().unwrap_or_default();
    NodeId(highest.0.max((region as u32 + 1) * 100) + 1)
}

/// Returns the processes that respond to the operator.
fn reachable_processes(world: &SimCluster) -> impl Iterator<Item = &Process> {
    let reachable = world.nodes.values().filter(|node| node.frozen_until <= world.now);
    reachable.filter_map(|node| node.process.as_ref())
}

/// Flushes their indexes, so that the reported data survives a power loss, as with `ListShardsRequest.durable`.
fn flush_reachable(world: &mut SimCluster) {
    let flushed = reachable_processes(world).try_for_each(|process| process.index.flush());
    world.record_result(Invariant::CoreAssertions, flushed.map_err(|error| error.to_string()));
}

/// Collects what the reachable nodes report about the incarnation that is ending.
fn surviving_data(world: &SimCluster, origin: Origin, region: usize) -> PastIncarnation {
    let reachable = world.nodes.values().filter(|node| node.frozen_until <= world.now);
    let reports: Vec<_> = reachable
        .filter_map(|node| {
            let hosts = node.process.as_ref()?.hosts.iter();
            let applied = |shard: &ShardId, host: &ShardHost| {
                ((shard.origin, u32::from(shard.no.0)), host.replica.marks().applied)
            };
            Some((node.id, node.region == region, hosts.map(|(shard, host)| applied(shard, host)).collect()))
        })
        .collect();
    PastIncarnation::from_reports(origin, world.swarm.shards, &reports)
}

/// Returns the highest applied seq of `shard` among the reachable nodes.
fn max_reachable_applied(world: &SimCluster, shard: ShardId) -> Seq {
    let hosts = reachable_processes(world).filter_map(|process| process.hosts.get(&shard));
    hosts.map(|host| host.replica.marks().applied).max().unwrap_or_default()
}

fn all_chains(world: &SimCluster, shard: ShardId) -> BTreeSet<[u8; 16]> {
    let views = world.nodes.values().filter_map(|node| node.process.as_ref()?.hosts.get(&shard));
    let views = views.flat_map(|host| host.log.iter());
    let ids = world.nodes.keys().chain(world.lost_disks.keys());
    let stored = ids.filter_map(|id| world.stored_log(*id, shard)).flat_map(|log| log.frames.iter());
    views.chain(stored).map(|frame| frame.header.chain.0).collect()
}

/// Gracefully restarts a process under its region's next incarnation. Frames that it applied in the previous one must
/// survive.
pub(super) fn restart_in_new_incarnation(world: &mut SimCluster, id: NodeId) {
    let Some(node) = world.nodes.get(&id) else { return };
    let Some(process) = &node.process else { return };
    let flushed = process.index.flush();
    let origin = node.origin;
    let applied: Vec<(ShardId, Seq)> = process
        .hosts
        .iter()
        .filter(|(shard, _)| shard.origin == origin)
        .map(|(shard, host)| (*shard, host.replica.marks().applied))
        .collect();
    if let Err(error) = flushed {
        return world.record_result(Invariant::CoreAssertions, Err(error.to_string()));
    }
    for (shard, applied) in applied {
        record_survived(world, shard, applied);
    }
    world.crash_for(id, false, 10_000);
}

/// Records that a surviving node has durably applied `shard` up to `applied`.
pub(super) fn record_survived(world: &mut SimCluster, shard: ShardId, applied: Seq) {
    let survived = world.past.survived.entry(shard).or_default();
    *survived = (*survived).max(applied);
}

/// Returns a shard's end: the committed end or, for a past incarnation, the highest seq that any node applied.
pub(super) fn end_of(world: &SimCluster, shard: ShardId) -> Seq {
    let region = usize::from(shard.origin.region.0) - 1;
    if world.origin(region) == shard.origin {
        return world.checkers.reference.end(shard);
    }
    let hosts = world.nodes.values().filter_map(|node| node.process.as_ref()?.hosts.get(&shard));
    hosts.map(|host| host.replica.marks().applied).max().unwrap_or_default()
}
