//! Simulates regions that leave the cluster or the restricted stream, as planned or by force. The production code
//! decides when a region is drained, from the reports of the nodes that respond.

use std::collections::BTreeMap;

use meridian_metadata::catalog::{
    Change, Membership, NodeLogs, RemovalStep, ShardLog, ShardSetChange, check_drained,
};
use meridian_shard::ShardKind;
use meridian_types::mutant::{self, Mutant};
use meridian_types::{NodeId, Seq, ShardId, ShardNo};

use super::{SimCluster, restore, stream_regions};
use crate::catalog_rows::region_id;
use crate::check::Invariant;
use crate::node::Node;

/// Starts the planned removal of a random region, or cancels it if it is in progress.
pub(super) fn remove_region(cluster: &mut SimCluster) -> Option<()> {
    let region = cluster.pick_random(&cluster.live_regions())?;
    if !cluster.is_leaving(region) {
        return commit_step(cluster, region, RemovalStep::Begin { discard_history: false });
    }
    commit_step(cluster, region, RemovalStep::Cancel)?;
    cluster.coverage.record_hit("departure: a removal is cancelled");
    Some(())
}

/// Removes a random region at once. Its nodes are either destroyed, or keep running until they learn of the removal.
pub(super) fn force_remove_region(cluster: &mut SimCluster) -> Option<()> {
    let region = cluster.pick_random(&cluster.live_regions())?;
    let mut surviving_seqs = cluster.past_incarnations.reported_seqs.clone();
    for (shard, seq) in &mut surviving_seqs {
        let nodes = restore::reachable_nodes(cluster)
            .filter(|node| node.region != region && cluster.stores(node.region, *shard));
        let hosts = nodes.filter_map(|node| node.process.as_ref()?.hosts.get(shard));
        *seq = hosts.map(|host| host.replica.log_positions().applied).max().unwrap_or_default().min(*seq);
    }
    commit_step(cluster, region, RemovalStep::Force { surviving_seqs: surviving_seqs.clone() })?;
    cluster.past_incarnations.reported_seqs = surviving_seqs;
    on_removed(cluster, region);
    for shard in cluster.catalog.state.shards_of(cluster.origin(region)).collect::<Vec<_>>() {
        restore::record_surviving_seq(cluster, shard, Seq(u64::MAX));
    }
    restore::lower_surviving_seqs(cluster);
    if cluster.percent_chance(50) {
        let nodes = cluster.nodes.values().filter(|node| node.region == region);
        for id in nodes.map(|node| node.id).collect::<Vec<_>>() {
            cluster.destroy_node(id);
        }
    }
    Some(())
}

/// Takes the next step of each departure that is ready for it.
pub(super) fn advance_departures(cluster: &mut SimCluster) {
    for region in cluster.live_regions() {
        advance_removal(cluster, region);
    }
    for region in stream_regions::regions_with(cluster, Some(Membership::Draining)) {
        finish_leaving_stream(cluster, region);
    }
}

fn advance_removal(cluster: &mut SimCluster, region: usize) -> Option<()> {
    let removal = cluster.catalog.state.region(region_id(region))?.removal?;
    let revision = removal.revision;
    if !is_drained(cluster, region, revision, |_| true) {
        return None;
    }
    if !removal.is_closed {
        return commit_step(cluster, region, RemovalStep::Close { revision });
    }
    let shards = own_shards(cluster, region);
    commit_step(cluster, region, RemovalStep::Finish { revision })?;
    cluster.coverage.record_hit("departure: a drained region is removed");
    on_removed(cluster, region);
    check_nothing_lost(cluster, shards);
    Some(())
}

fn finish_leaving_stream(cluster: &mut SimCluster, region: usize) -> Option<()> {
    let (catalog, stream_shards) = (&cluster.catalog.state, cluster.stream_shards);
    let set = ShardNo(stream_shards.first);
    let (version, revision) = (catalog.shard_set(set)?.version, catalog.revision());
    if !is_drained(cluster, region, revision, |shard| stream_shards.contains(shard.no)) {
        return None;
    }
    let mut shards = own_shards(cluster, region);
    shards.retain(|shard| stream_shards.contains(shard.no));
    let finish = ShardSetChange::FinishDraining { set, region: region_id(region), version };
    cluster.commit_catalog_change(Change::ShardSets(finish))?;
    if cluster.catalog.state.may_store(region_id(region), set) {
        cluster.coverage.record_hit("departure: the catalog keeps a stream's last copy");
        return None;
    }
    cluster.trace.write_line(cluster.now_us, format_args!("region {region} has left the stream"));
    cluster.coverage.record_hit("departure: a drained region leaves the stream");
    cluster.checkers.residency.record_left(region, cluster.catalog.log.len());
    check_nothing_lost(cluster, shards);
    Some(())
}

/// Returns `None` if the catalog rejects the step.
fn commit_step(cluster: &mut SimCluster, region: usize, step: RemovalStep) -> Option<()> {
    let description = format!("removal of region {region}, {step:?}");
    let reply = cluster.try_catalog_change(Change::RemoveRegion(region_id(region), step)).map(drop);
    cluster.trace.write_line(cluster.now_us, format_args!("{description}: {reply:?}"));
    if reply.is_err() {
        cluster.coverage.record_hit("departure: the catalog rejects a removal");
    }
    reply.ok()
}

fn on_removed(cluster: &mut SimCluster, region: usize) {
    cluster.checkers.residency.record_left(region, cluster.catalog.log.len());
    cluster.failing_regions.remove(&region);
    cluster.lost_regions.remove(&region);
}

/// Returns the shards of the region's current incarnation that the region still stores.
fn own_shards(cluster: &SimCluster, region: usize) -> Vec<ShardId> {
    let shards = cluster.catalog.state.shards_of(cluster.origin(region));
    shards.filter(|shard| cluster.stores(region, *shard)).collect()
}

/// Checks that the remaining regions have the events of `shards`, and requires that they keep them.
fn check_nothing_lost(cluster: &mut SimCluster, shards: Vec<ShardId>) {
    for shard in shards {
        let nodes = cluster.nodes.values().filter(|node| cluster.stores(node.region, shard));
        let remaining_seq =
            nodes.map(|node| cluster.last_synced_seq(node.id, shard)).max().unwrap_or_default();
        match cluster.checkers.drains.check_drained(&cluster.checkers.reference_log, shard, remaining_seq) {
            Ok(last_seq) => restore::record_surviving_seq(cluster, shard, last_seq),
            Err(message) => cluster.record_result(Invariant::DrainLosesNothing, Err(message)),
        }
    }
}

fn is_drained(
    cluster: &mut SimCluster,
    region: usize,
    revision: u64,
    is_included: impl Fn(ShardId) -> bool,
) -> bool {
    let reports: BTreeMap<NodeId, NodeLogs> =
        restore::reachable_nodes(cluster).map(|node| (node.id, report(node))).collect();
    let result = check_drained(&cluster.catalog.state, region_id(region), revision, &reports, is_included);
    if let Err(reason) = &result {
        cluster.trace.write_line(cluster.now_us, format_args!("region {region} is waiting for {reason}"));
    }
    result.is_ok() || mutant::is(Mutant::DrainNotAwaited)
}

/// Builds a node's response to a survey, as the admin service does.
fn report(node: &Node) -> NodeLogs {
    let mut shards = BTreeMap::new();
    for (shard, host) in node.process.iter().flat_map(|process| &process.hosts) {
        let positions = host.replica.log_positions();
        let end = if host.kind == ShardKind::Origin { positions.appended } else { positions.applied };
        let durable = host.replica.leader_epoch().map_or(Seq::ZERO, |_| host.replica.durable_seq());
        shards.insert(*shard, ShardLog { end, durable, has_open_transaction: false });
    }
    NodeLogs { revision: node.catalog.revision(), shards }
}
