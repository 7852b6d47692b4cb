//! Simulates a region that permanently loses a majority of its disks, and its restore by an operator: replacement
//! nodes, one catalog entry and a new placement group.

use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::catalog::{CatalogChange, CommandOutcome, PastIncarnation, RestoreRegion};
use meridian_types::{NodeId, Origin, Seq, ShardId};
use rand::RngExt as _;

use super::{ProcessId, SimCluster, SimEvent, damage, feeds};
use crate::catalog_rows::{node_row, region_id};
use crate::check::Invariant;
use crate::host::ShardHost;
use crate::node::Node;

/// Records which data of each restored region survived the restore. The invariant checkers use this record.
#[derive(Default)]
pub struct PastIncarnations {
    /// For each shard, the highest seq that any surviving node has durably applied.
    pub seqs_that_must_survive: BTreeMap<ShardId, Seq>,
    /// Highest applied seq of each shard among the nodes that responded to the operator.
    pub seqs_reported_to_operator: BTreeMap<ShardId, Seq>,
    /// For each shard, the chain hashes of the frames that existed when the shard's incarnation ended. No other frame
    /// may be committed to that shard.
    pub chain_hashes_at_incarnation_end: BTreeMap<ShardId, BTreeSet<[u8; 16]>>,
    /// Regions that were restored while one of their nodes was unreachable, so that the node's data is unknown.
    pub regions_with_unreachable_nodes: BTreeSet<usize>,
}

/// Schedules the loss of a majority of a region's disks, and drops its responses to clients until then. Returns false
/// if the fault is not allowed now.
pub(super) fn schedule_disk_loss(cluster: &mut SimCluster, region: usize) -> bool {
    if !cluster.spared_node_by_failing_region.is_empty()
        || !cluster.non_removed_regions().contains(&region)
        || !may_lose_disks(cluster)
    {
        return false;
    }
    let spared_node = if cluster.percent_chance(50) { isolate_leader(cluster, region) } else { None };
    cluster.spared_node_by_failing_region.insert(region, spared_node);
    let delay_us = cluster.random_up_to(400_000);
    cluster.schedule_after(delay_us, SimEvent::LoseDisks(region));
    true
}

/// Cuts a random leader off from the rest of its region. Frames that the leader then appends have not reached a
/// majority when the other nodes lose their disks.
fn isolate_leader(cluster: &mut SimCluster, region: usize) -> Option<NodeId> {
    let leader = cluster.random_leader_in(region)?;
    let peers = cluster.nodes.keys().filter(|id| SimCluster::region_of(**id) == region && **id != leader);
    let directions = peers.flat_map(|other| [(leader, *other), (*other, leader)]).collect();
    cluster.coverage.record_hit("fault: a leader is cut off, and the disks of others go");
    cluster.cut_network(directions, 1_500_000);
    Some(leader)
}

fn may_lose_disks(cluster: &mut SimCluster) -> bool {
    damage::remove_repaired_from_damaged_nodes(cluster);
    let has_damage = !cluster.last_id_at_damage_by_node.is_empty();
    // Allow disk loss at most once per run, and only if another region exists. After a loss, the surviving data may be
    // on a single node for a while.
    let is_any_region_lost = !cluster.lost_nodes_by_region.is_empty()
        || cluster.placement_group_index_by_region.len() < cluster.placement_groups.len();
    cluster.randomised_config.region_count >= 2 && !is_any_region_lost && !has_damage
}

/// Permanently destroys the disks of a majority of the region's nodes.
pub(super) fn lose_disks(cluster: &mut SimCluster, region: usize) {
    let Some(spared_node) = cluster.spared_node_by_failing_region.remove(&region) else { return };
    if !may_lose_disks(cluster) {
        return;
    }
    let placement = &cluster.placement_groups[cluster.placement_group_index_by_region[region]].state;
    let mut survivors: Vec<NodeId> = placement.nodes().map(|(id, _)| id).collect();
    // Allow pausing the surviving nodes only if the region is so small that every node gets a replica. Otherwise the
    // new replica set could omit a paused node, and lose that node's data.
    let may_be_unreachable =
        survivors.len() <= cluster.randomised_config.replication_factors[region] as usize;
    // The placement group and every replica set must lose their majority, or they would keep running.
    let mut member_sets = vec![
        survivors.clone(),
        cluster.placement_groups[cluster.placement_group_index_by_region[region]].voters.clone(),
    ];
    for (_, row) in placement.shards() {
        member_sets.push(row.members.clone());
        member_sets.extend(row.previous_members.clone());
    }
    let mut lost_nodes = Vec::new();
    let has_majority = |set: &Vec<NodeId>, lost_nodes: &[NodeId]| {
        2 * set.iter().filter(|id| !lost_nodes.contains(id)).count() > set.len()
    };
    let mut extra_nodes_to_lose = cluster.rng.random_range(0..2);
    loop {
        if member_sets.iter().all(|set| !has_majority(set, &lost_nodes)) {
            if extra_nodes_to_lose == 0 {
                break;
            }
            extra_nodes_to_lose -= 1;
        }
        if survivors.is_empty() {
            break;
        }
        let mut victim_index = cluster.rng.random_range(0..survivors.len());
        if Some(survivors[victim_index]) == spared_node {
            victim_index = (victim_index + 1) % survivors.len();
        }
        lost_nodes.push(survivors.swap_remove(victim_index));
    }
    cluster.coverage.record_hit("fault: the disks of a majority are lost for good");
    cluster.trace.write_line(cluster.now_us, format_args!("the disks of {lost_nodes:?} are lost for good"));
    for id in &lost_nodes {
        cluster.destroy_node(*id);
    }
    for id in survivors {
        if may_be_unreachable && cluster.percent_chance(40) {
            let resume_at_us = cluster.now_us + cluster.rng.random_range(500_000..6_000_000);
            cluster.coverage.record_hit("fault: a survivor stands still");
            cluster.freeze_node(id, resume_at_us);
        }
    }
    cluster.lost_nodes_by_region.insert(region, lost_nodes);
    lower_seqs_that_must_survive(cluster);
    let delay_us = 200_000 + cluster.random_up_to(3_000_000);
    cluster.schedule_after(delay_us, SimEvent::RestoreRegion(region));
}

/// Adds replacement nodes and does what `meridian region restore` does.
pub(super) fn restore_region(cluster: &mut SimCluster, region: usize) {
    // If the region has more nodes than its replication factor, the restore could leave out an unreachable node and
    // lose the data that only that node has. In that case, wait until all surviving nodes are running.
    let survivors = cluster.nodes.values().filter(|node| node.region == region);
    let is_unreachable = |node: &Node| !node.is_up() || node.frozen_until_us > cluster.now_us;
    let node_count =
        survivors.clone().count() + cluster.lost_nodes_by_region.get(&region).map_or(0, Vec::len);
    let any_unreachable = survivors.clone().any(is_unreachable);
    if node_count > cluster.randomised_config.replication_factors[region] as usize && any_unreachable {
        return cluster.schedule_after(300_000, SimEvent::RestoreRegion(region));
    }
    let Some(lost_nodes) = cluster.lost_nodes_by_region.remove(&region) else { return };
    if any_unreachable {
        cluster.past_incarnations.regions_with_unreachable_nodes.insert(region);
    }
    let placement_group = cluster.placement_group_index_by_region[region];
    let old_origin = cluster.placement_groups[placement_group].origin;
    let voters_without_quorum = cluster.placement_groups[placement_group].voters.clone();
    flush_indexes_of_reachable_nodes(cluster);
    let mut new_nodes = Vec::new();
    for _ in 0..lost_nodes.len().max(1) {
        let id = next_node_id(cluster, region, &new_nodes);
        cluster.commit_catalog_change(CatalogChange::RegisterNode(node_row(id, region)));
        new_nodes.push(id);
    }
    let shards: Vec<ShardId> = cluster.catalog.state.shards_of(old_origin).collect();
    let recovered_seqs: Vec<Seq> =
        shards.iter().map(|shard| max_reachable_applied_seq(cluster, *shard)).collect();
    for (shard, reported_seq) in shards.iter().zip(&recovered_seqs) {
        cluster.past_incarnations.seqs_reported_to_operator.insert(*shard, *reported_seq);
        let chain_hashes = all_chain_hashes(cluster, *shard);
        cluster.past_incarnations.chain_hashes_at_incarnation_end.insert(*shard, chain_hashes);
        // A node that was unreachable may have recorded a higher applied seq than `reported_seq`.
        let written_marks = cluster.nodes.values().filter_map(|node| {
            let log = node
                .stored_logs
                .get(shard)
                .filter(|_| cluster.region_must_store_shard(node.region, *shard))?;
            // After bit flips, count only the frames that are still in the log: a mirror's only replica truncates its
            // log at the damage, and fetches the rest from the origin again.
            Some(if node.has_flipped_bits { log.applied_seq.min(log.last_seq()) } else { log.applied_seq })
        });
        let surviving_seq = written_marks.max().unwrap_or_default().max(*reported_seq);
        record_seq_that_must_survive(cluster, *shard, surviving_seq);
    }
    cluster.trace.write_line(
        cluster.now_us,
        format_args!("region {region} is restored: {old_origin} is over, {recovered_seqs:?} is left"),
    );
    let past_origins =
        cluster.catalog.state.origins_with_ended_shards_after_restore(region_id(region)).into_iter();
    let restore = RestoreRegion {
        continues_offsets: false,
        region: region_id(region),
        expected_incarnation: old_origin.incarnation,
        voters_without_quorum,
        lost_nodes,
        past_incarnations: past_origins
            .map(|(origin, _)| collect_surviving_data(cluster, origin, region))
            .collect(),
    };
    let Some(CommandOutcome::RegionRestored(row)) =
        cluster.commit_catalog_change(CatalogChange::RestoreRegion(restore))
    else {
        return;
    };
    cluster.coverage.record_hit("operator: a region is restored");
    let placement_group = cluster.bootstrap_placement_group(
        region,
        row.origin(),
        row.founders.clone(),
        row.past_shard_seqs_by_node(),
    );
    cluster.placement_group_index_by_region[region] = placement_group;
    for id in new_nodes {
        let catalog = (cluster.catalog.state.clone(), cluster.catalog.log.len());
        let node = Node::new(id, region, cluster.seed, catalog);
        cluster.nodes.insert(id, Node { placement_group, origin: row.origin(), ..node });
        let start_delay_us = cluster.random_up_to(500_000);
        cluster.schedule_after(start_delay_us, SimEvent::StartNode(id));
    }
    cluster.schedule_after(0, SimEvent::PlacementGroupTick(placement_group));
}

/// Returns an ID that no node of the region has ever used.
pub(super) fn next_node_id(cluster: &SimCluster, region: usize, new_nodes: &[NodeId]) -> NodeId {
    let used_ids = cluster.nodes.keys().chain(cluster.logs_on_lost_disks.keys()).chain(new_nodes);
    let highest_id =
        used_ids.copied().filter(|id| SimCluster::region_of(*id) == region).max().unwrap_or_default();
    NodeId(highest_id.0.max((region as u32 + 1) * 100) + 1)
}

/// Returns the nodes that can respond to an operator's request: those that are running and not frozen.
pub(super) fn reachable_nodes(cluster: &SimCluster) -> impl Iterator<Item = &Node> {
    cluster.nodes.values().filter(|node| node.is_up() && node.frozen_until_us <= cluster.now_us)
}

/// Flushes the index of every reachable process, so that the data it reports survives a power loss, as with
/// `ListShardsRequest.durable`.
fn flush_indexes_of_reachable_nodes(cluster: &mut SimCluster) {
    let flush_result = reachable_nodes(cluster)
        .filter_map(|node| node.process.as_ref())
        .try_for_each(|process| process.index.flush());
    cluster.record_result(Invariant::NoAssertionFails, flush_result.map_err(|error| error.to_string()));
}

/// Collects what the reachable nodes report about the incarnation that is ending.
fn collect_surviving_data(cluster: &SimCluster, origin: Origin, region: usize) -> PastIncarnation {
    let reports: Vec<_> = reachable_nodes(cluster)
        .filter_map(|node| {
            let hosts = node
                .process
                .as_ref()?
                .shard_hosts
                .iter()
                .filter(|(shard, _)| cluster.region_must_store_shard(node.region, **shard));
            let to_applied_seq_entry = |shard: &ShardId, host: &ShardHost| {
                ((shard.origin, u32::from(shard.no.0)), host.replica.log_positions().applied_seq)
            };
            Some((
                node.id,
                node.region == region,
                hosts.map(|(shard, host)| to_applied_seq_entry(shard, host)).collect(),
            ))
        })
        .collect();
    PastIncarnation::from_reports(origin, cluster.randomised_config.shard_count, &reports)
}

/// Returns the highest applied seq of `shard` among the reachable nodes.
fn max_reachable_applied_seq(cluster: &SimCluster, shard: ShardId) -> Seq {
    let nodes = reachable_nodes(cluster).filter(|node| cluster.region_must_store_shard(node.region, shard));
    let hosts = nodes.filter_map(|node| node.process.as_ref()?.shard_hosts.get(&shard));
    hosts.map(|host| host.replica.log_positions().applied_seq).max().unwrap_or_default()
}

/// Copies the frames that a restore entry lists and that no replica set has, as `region/late_frames.rs` does. All other
/// frames are left to the links.
pub(super) fn copy_from_former_replicas(cluster: &mut SimCluster, pid: ProcessId) {
    let Some(node) = cluster.nodes.get(&pid.node) else { return };
    for (shard, listed_seq) in node.catalog.recovery_targets(node.origin) {
        let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get(&shard)) else {
            continue;
        };
        let (next_seq, Some(epoch)) = (host.replica.log_end().seq.next(), host.replica.leader_epoch()) else {
            continue;
        };
        if next_seq > listed_seq || host.checkpoint_queue.must_queue_frames(&[]) {
            continue;
        }
        let has_next_frame = |source: &ProcessId| {
            let process = cluster.nodes[&source.node].process.as_ref();
            let host = process.and_then(|process| process.shard_hosts.get(&shard));
            cluster.region_must_store_shard(SimCluster::region_of(source.node), shard)
                && host.is_some_and(|host| host.replica.log_positions().applied_seq >= next_seq)
        };
        let processes = reachable_nodes(cluster).filter_map(|node| cluster.running_process(node.id));
        let sources: Vec<ProcessId> = processes.filter(has_next_frame).collect();
        if !sources.iter().all(|source| feeds::is_shard_only_on_other_nodes(cluster, *source, shard)) {
            continue;
        }
        let source = sources.into_iter().find(|source| cluster.network.is_connected(pid.node, source.node));
        let Some(source) = source.and_then(|source| cluster.process(source)) else { continue };
        if let Ok(frames) = source.frame_reader.read_applied_frames(shard, next_seq, 4_000) {
            cluster.coverage.record_hit("restore: frames are copied from a former replica");
            cluster.append_mirrored(pid, shard, epoch, frames);
        }
    }
}

fn all_chain_hashes(cluster: &SimCluster, shard: ShardId) -> BTreeSet<[u8; 16]> {
    let in_memory_hosts =
        cluster.nodes.values().filter_map(|node| node.process.as_ref()?.shard_hosts.get(&shard));
    let in_memory_frames = in_memory_hosts.flat_map(|host| host.log.iter());
    let ids = cluster.nodes.keys().chain(cluster.logs_on_lost_disks.keys());
    let stored_frames = ids.filter_map(|id| cluster.stored_log(*id, shard)).flat_map(|log| log.frames.iter());
    in_memory_frames.chain(stored_frames).map(|frame| frame.header.chain_hash.0).collect()
}

/// Gracefully restarts a process under its region's next incarnation. Frames that it applied in the previous
/// incarnation must survive.
pub(super) fn restart_in_new_incarnation(cluster: &mut SimCluster, id: NodeId) {
    let Some(node) = cluster.nodes.get(&id) else { return };
    let Some(process) = &node.process else { return };
    let flush_result = process.index.flush();
    let origin = node.origin;
    let applied_seqs: Vec<(ShardId, Seq)> = process
        .shard_hosts
        .iter()
        .filter(|(shard, _)| shard.origin == origin)
        .map(|(shard, host)| (*shard, host.replica.log_positions().applied_seq))
        .collect();
    if let Err(error) = flush_result {
        return cluster.record_result(Invariant::NoAssertionFails, Err(error.to_string()));
    }
    for (shard, applied_seq) in applied_seqs {
        record_survivor_applied_seq(cluster, id, shard, applied_seq);
    }
    cluster.crash_for(id, false, 10_000);
}

/// Records that a node has durably applied `shard` up to `applied`, unless its region no longer stores the shard.
pub(super) fn record_survivor_applied_seq(
    cluster: &mut SimCluster,
    id: NodeId,
    shard: ShardId,
    applied: Seq,
) {
    if cluster.region_must_store_shard(SimCluster::region_of(id), shard) {
        record_seq_that_must_survive(cluster, shard, applied);
    }
}

/// Records that `shard` must survive up to `applied`.
pub(super) fn record_seq_that_must_survive(cluster: &mut SimCluster, shard: ShardId, applied: Seq) {
    let surviving_seq = cluster.past_incarnations.seqs_that_must_survive.entry(shard).or_default();
    *surviving_seq = (*surviving_seq).max(applied);
}

/// Handles the loss of a region that may have had the only copy of some frames. From now on, only the frames that a
/// healthy region has on a majority of its replicas must survive.
pub(super) fn lower_seqs_that_must_survive(cluster: &mut SimCluster) {
    let mut surviving_seqs = std::mem::take(&mut cluster.past_incarnations.seqs_that_must_survive);
    for (shard, surviving_seq) in &mut surviving_seqs {
        let healthy_nodes = cluster.nodes.values().filter(|node| {
            cluster.region_must_store_shard(node.region, *shard)
                && !cluster.lost_nodes_by_region.contains_key(&node.region)
                && node.origin == cluster.current_origin(node.region)
        });
        let replicas =
            healthy_nodes.filter_map(|node| Some(&node.process.as_ref()?.shard_hosts.get(shard)?.replica));
        let leaders = replicas.filter(|replica| replica.leader_epoch().is_some());
        *surviving_seq =
            leaders.map(|leader| leader.durable_seq()).max().unwrap_or_default().min(*surviving_seq);
    }
    cluster.past_incarnations.seqs_that_must_survive = surviving_seqs;
}

/// Returns a shard's end: the committed end or, if the origin no longer writes to the shard, the highest seq that any
/// node applied in a region that stores the shard.
pub(super) fn shard_end_seq(cluster: &SimCluster, shard: ShardId) -> Seq {
    if !cluster.catalog.state.shard_has_ended(shard) {
        return cluster.checkers.reference_log.last_seq(shard);
    }
    let nodes = cluster.nodes.values().filter(|node| cluster.region_must_store_shard(node.region, shard));
    let applied_seqs = nodes.filter_map(|node| {
        let applied_seq = node.process.as_ref()?.shard_hosts.get(&shard)?.replica.log_positions().applied_seq;
        // A mirror's replica can skip deleted frames without a majority. Ignore the frames that a former replica
        // skipped: the current replicas may end before those frames without lacking any event.
        let is_member = node.placement.shard(shard).is_some_and(|row| row.members.contains(&node.id));
        let former_members_log = node.stored_logs.get(&shard).filter(|_| !is_member);
        Some(former_members_log.map_or(applied_seq, |log| log.last_unskipped_seq(applied_seq)))
    });
    applied_seqs.max().unwrap_or_default()
}
