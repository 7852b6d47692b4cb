//! Simulates planned and forced removals of a region, from the cluster or from a restricted stream. Production code
//! decides when a region is drained, from the reports of the reachable nodes.

use std::collections::BTreeMap;

use meridian_metadata::catalog::{
    CatalogChange, NodeLogReport, RegionRemovalStep, ReplicaLogReport, ShardSetChange, ShardSetMembership,
    check_region_drained, check_region_removable,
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
    let region = cluster.pick_random(&cluster.non_removed_regions())?;
    if !cluster.is_region_leaving(region) {
        return commit_removal_step(cluster, region, RegionRemovalStep::Begin { discard_history: false });
    }
    commit_removal_step(cluster, region, RegionRemovalStep::Cancel)?;
    cluster.coverage.record_hit("departure: a removal is cancelled");
    Some(())
}

/// Removes a random region at once. Its nodes are either destroyed, or keep running until they learn of the removal.
pub(super) fn force_remove_region(cluster: &mut SimCluster) -> Option<()> {
    let region = cluster.pick_random(&cluster.non_removed_regions())?;
    let catalog = &cluster.catalog.state;
    if check_region_removable(catalog, catalog.region(region_id(region))?, true).is_err() {
        // The clients' only stream must keep a region, so try a planned removal, which cannot take the last one.
        commit_removal_step(cluster, region, RegionRemovalStep::Begin { discard_history: false });
        return None;
    }
    let mut surviving_seqs = cluster.past_incarnations.seqs_reported_to_operator.clone();
    for (shard, seq) in &mut surviving_seqs {
        let nodes = restore::reachable_nodes(cluster)
            .filter(|node| node.region != region && cluster.region_must_store_shard(node.region, *shard));
        let hosts = nodes.filter_map(|node| node.process.as_ref()?.shard_hosts.get(shard));
        *seq = hosts.map(|host| host.replica.log_positions().applied_seq).max().unwrap_or_default().min(*seq);
    }
    commit_removal_step(
        cluster,
        region,
        RegionRemovalStep::Force { surviving_seqs: surviving_seqs.clone() },
    )?;
    cluster.past_incarnations.seqs_reported_to_operator = surviving_seqs;
    on_region_removed(cluster, region);
    for shard in cluster.catalog.state.shards_of(cluster.current_origin(region)).collect::<Vec<_>>() {
        restore::record_seq_that_must_survive(cluster, shard, Seq(u64::MAX));
    }
    restore::lower_seqs_that_must_survive(cluster);
    if cluster.percent_chance(50) {
        let nodes = cluster.nodes.values().filter(|node| node.region == region);
        for id in nodes.map(|node| node.id).collect::<Vec<_>>() {
            cluster.destroy_node(id);
        }
    }
    Some(())
}

/// Takes the next step of each departure that is ready for it.
pub(super) fn advance_region_departures(cluster: &mut SimCluster) {
    for region in cluster.non_removed_regions() {
        advance_region_removal(cluster, region);
    }
    for region in stream_regions::regions_with_membership(cluster, Some(ShardSetMembership::Draining)) {
        finish_region_removal_from_stream(cluster, region);
    }
}

fn advance_region_removal(cluster: &mut SimCluster, region: usize) -> Option<()> {
    let removal = cluster.catalog.state.region(region_id(region))?.removal?;
    let expected_revision = removal.last_step_revision;
    if !is_region_drained(cluster, region, expected_revision, |_| true) {
        return None;
    }
    if !removal.has_stopped_writes {
        return commit_removal_step(cluster, region, RegionRemovalStep::StopWrites { expected_revision });
    }
    let shards = shards_originating_in(cluster, region);
    commit_removal_step(cluster, region, RegionRemovalStep::Finish { expected_revision })?;
    cluster.coverage.record_hit("departure: a drained region is removed");
    on_region_removed(cluster, region);
    check_departure_lost_nothing(cluster, shards);
    Some(())
}

fn finish_region_removal_from_stream(cluster: &mut SimCluster, region: usize) -> Option<()> {
    let (catalog, stream_shards) = (&cluster.catalog.state, cluster.client_stream_shards);
    let set = ShardNo(stream_shards.first);
    let (expected_version, revision) = (catalog.shard_set(set)?.version, catalog.revision());
    if !is_region_drained(cluster, region, revision, |shard| stream_shards.contains(shard.no)) {
        return None;
    }
    let mut shards = shards_originating_in(cluster, region);
    shards.retain(|shard| stream_shards.contains(shard.no));
    let finish = ShardSetChange::FinishDraining { set, region: region_id(region), expected_version };
    cluster.commit_catalog_change(CatalogChange::ShardSets(finish))?;
    if cluster.catalog.state.may_store_shard(region_id(region), set) {
        cluster.coverage.record_hit("departure: the catalog keeps a stream's last copy");
        return None;
    }
    cluster.trace.write_line(cluster.now_us, format_args!("region {region} has left the stream"));
    cluster.coverage.record_hit("departure: a drained region leaves the stream");
    cluster.checkers.residency.record_region_left(region, cluster.catalog.log.len());
    check_departure_lost_nothing(cluster, shards);
    Some(())
}

/// Commits one step of a region's removal to the catalog. Returns `None` if the catalog rejects the step.
fn commit_removal_step(cluster: &mut SimCluster, region: usize, step: RegionRemovalStep) -> Option<()> {
    let description = format!("removal of region {region}, {step:?}");
    let reply = cluster.try_catalog_change(CatalogChange::RemoveRegion(region_id(region), step)).map(drop);
    cluster.trace.write_line(cluster.now_us, format_args!("{description}: {reply:?}"));
    if reply.is_err() {
        cluster.coverage.record_hit("departure: the catalog rejects a removal");
    }
    reply.ok()
}

fn on_region_removed(cluster: &mut SimCluster, region: usize) {
    cluster.checkers.residency.record_region_left(region, cluster.catalog.log.len());
    cluster.spared_node_by_failing_region.remove(&region);
    cluster.lost_nodes_by_region.remove(&region);
}

/// Returns the shards of the region's current incarnation that the region still stores.
fn shards_originating_in(cluster: &SimCluster, region: usize) -> Vec<ShardId> {
    let shards = cluster.catalog.state.shards_of(cluster.current_origin(region));
    shards.filter(|shard| cluster.region_must_store_shard(region, *shard)).collect()
}

/// Checks that the remaining regions have all events of `shards`, and records that these events must survive.
fn check_departure_lost_nothing(cluster: &mut SimCluster, shards: Vec<ShardId>) {
    for shard in shards {
        let nodes = cluster.nodes.values().filter(|node| cluster.region_must_store_shard(node.region, shard));
        let remaining_seq =
            nodes.map(|node| cluster.last_synced_seq(node.id, shard)).max().unwrap_or_default();
        match cluster.checkers.region_departures.check_no_events_lost(
            &cluster.checkers.reference_log,
            shard,
            remaining_seq,
        ) {
            Ok(last_seq) => restore::record_seq_that_must_survive(cluster, shard, last_seq),
            Err(message) => cluster.record_result(Invariant::DrainLosesNothing, Err(message)),
        }
    }
}

fn is_region_drained(
    cluster: &mut SimCluster,
    region: usize,
    revision: u64,
    is_included: impl Fn(ShardId) -> bool,
) -> bool {
    let reports: BTreeMap<NodeId, NodeLogReport> =
        restore::reachable_nodes(cluster).map(|node| (node.id, build_node_log_report(node))).collect();
    let result =
        check_region_drained(&cluster.catalog.state, region_id(region), revision, &reports, is_included);
    if let Err(reason) = &result {
        cluster.trace.write_line(cluster.now_us, format_args!("region {region} is waiting for {reason}"));
    }
    result.is_ok() || mutant::is(Mutant::DrainNotAwaited)
}

/// Builds a node's report of each shard's end seq and durable seq, as the admin service does.
fn build_node_log_report(node: &Node) -> NodeLogReport {
    let mut shards = BTreeMap::new();
    for (shard, host) in node.process.iter().flat_map(|process| &process.shard_hosts) {
        let positions = host.replica.log_positions();
        let end_seq =
            if host.kind == ShardKind::Origin { positions.appended_seq } else { positions.applied_seq };
        let durable_seq = host.replica.leader_epoch().map_or(Seq::ZERO, |_| host.replica.durable_seq());
        shards.insert(*shard, ReplicaLogReport { end_seq, durable_seq, has_open_transaction: false });
    }
    NodeLogReport { catalog_revision: node.catalog.revision(), shards }
}
