//! Surveys the logs of all nodes, to find out whether a region that leaves the cluster or a shard set has handed over
//! its frames.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::catalog::{self, NodeLogReport, ReplicaLogReport};
use meridian_reads::local_replicas::run_blocking;
use meridian_region::GapStatus;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{NodeId, RegionId, Seq, ShardId};
use meridian_wire::{ApiError, v1};

use crate::admin::Admin;

/// Time that the other regions get to mirror the frames that a leaving region has reported. Groups keep committing
/// while a region drains, so the regions may never be level at one instant.
const TIME_FOR_MIRRORS_TO_CATCH_UP: Duration = Duration::from_secs(1);
const LOG_ENDS_QUERY_TIMEOUT: Duration = Duration::from_secs(4);

/// The reports of the nodes that responded.
pub(super) type LogEndsByNode = BTreeMap<NodeId, v1::ReadLogEndsResponse>;

/// Checks that every node of `region` has applied the catalog's `revision`, and that the other regions have its frames
/// of the shards that `is_included` selects. Takes at least a second.
///
/// # Errors
/// The unmet condition, as a phrase that follows "waiting for".
pub async fn check_region_drained(
    admin: &Admin,
    region: RegionId,
    revision: u64,
    is_included: impl Fn(ShardId) -> bool,
) -> Result<(), String> {
    let earlier = node_log_reports_from_wire(&query_log_ends(admin, |other| other == region, None).await);
    tokio::time::sleep(TIME_FOR_MIRRORS_TO_CATCH_UP).await;
    let mut reports = node_log_reports_from_wire(&query_log_ends(admin, |_| true, None).await);
    let state = admin.catalog().state();
    for node in state.nodes().filter(|node| node.region == region) {
        // Use the earlier log ends, but also the later transactions: those include every frame that was mirrored.
        let (Some(mut report), Some(later)) = (earlier.get(&node.id).cloned(), reports.remove(&node.id))
        else {
            continue;
        };
        for (shard, log) in &mut report.shards {
            log.has_open_transaction |= later.shards.get(shard).is_some_and(|log| log.has_open_transaction);
        }
        reports.insert(node.id, report);
    }
    catalog::check_region_drained(&state, region, revision, &reports, is_included)
}

/// Asks the nodes of the regions that `is_asked` selects for their log ends, and for the lanes that would be lost with
/// the region `lanes_of`.
pub(super) async fn query_log_ends(
    admin: &Admin,
    is_asked: impl Fn(RegionId) -> bool,
    lanes_of: Option<RegionId>,
) -> LogEndsByNode {
    let queries = admin.reads().nodes_in(is_asked).into_iter().map(|node| async move {
        let query = async {
            if node == admin.local_node().node {
                local_log_ends(admin, lanes_of).await.ok()
            } else {
                admin.reads().peers().log_end_positions(node, lanes_of).await.ok()
            }
        };
        Some((node, tokio::time::timeout(LOG_ENDS_QUERY_TIMEOUT, query).await.ok()??))
    });
    join_all(queries).await.into_iter().flatten().collect()
}

pub(super) fn node_log_reports_from_wire(survey: &LogEndsByNode) -> BTreeMap<NodeId, NodeLogReport> {
    let mut reports = BTreeMap::new();
    for (node, response) in survey {
        let mut shards = BTreeMap::new();
        for row in &response.shards {
            let Some(Ok(shard)) = row.shard.as_ref().map(ShardId::try_from) else { continue };
            let (end_seq, durable_seq) = (Seq(row.end), Seq(row.durable));
            shards.insert(
                shard,
                ReplicaLogReport { end_seq, durable_seq, has_open_transaction: row.open_transaction },
            );
        }
        reports.insert(*node, NodeLogReport { catalog_revision: response.catalog_revision, shards });
    }
    reports
}

/// Reports this node's logs. Anything that it appends afterwards obeys the reported revision of the catalog.
pub(crate) async fn local_log_ends(
    admin: &Admin,
    lanes_of: Option<RegionId>,
) -> Result<v1::ReadLogEndsResponse, ApiError> {
    let (state, local_origin) = (admin.catalog().state(), admin.shard_host().local_origin());
    let mut logs = Vec::new();
    // A copy that is being erased can never be fetched.
    let is_stored = |shard: ShardId| state.may_store_shard(local_origin.region, shard.no);
    for shard in admin.shard_host().all_shards() {
        if !is_stored(shard.id) {
            continue;
        }
        // A stopped task belongs to an erased shard, or to a node that is stopping.
        let Some(appended) = shard.appended_seq().await else {
            admin.check_ready()?;
            continue;
        };
        let progress = shard.progress();
        let end = if shard.id.origin == local_origin { appended } else { progress.applied_seq };
        let durable = if progress.leader_epoch.is_some() { progress.majority_durable_seq } else { Seq::ZERO };
        logs.push((shard.id, end, durable));
    }
    let reader = admin.shard_host().reader();
    let (open_transactions, lanes) = run_blocking(move || {
        let lanes = if lanes_of.is_some() { reader.all_lanes()? } else { Vec::new() };
        Ok((reader.open_transactions()?, lanes))
    })
    .await?;
    // A node that has left a replica set never sees the end of the transactions that were open at the time.
    let shards_in_transaction: BTreeSet<ShardId> = open_transactions
        .into_iter()
        .filter(|(lane, _)| lane.origin == local_origin && state.stream(lane.stream).is_some())
        .filter_map(|(lane, _)| state.shard_of(lane))
        .filter(|shard| !admin.is_placed_elsewhere(*shard))
        .collect();
    let shards = logs.into_iter().map(|(shard, end, durable)| v1::ShardLogEnd {
        shard: Some(shard.into()),
        end: end.0,
        durable: durable.0,
        open_transaction: shards_in_transaction.contains(&shard),
    });
    let lanes = lanes
        .into_iter()
        .filter(|(lane, row)| is_stored(row.shard) && lane.partition != ORDER_PARTITION)
        .filter(|(lane, row)| Some(lane.origin.region) == lanes_of || state.shard_has_ended(row.shard))
        .map(|(lane, row)| v1::LaneLogEnd {
            lane: Some(lane.into()),
            start: row.start_offset.0,
            end: row.end_offset.0,
            hlc: row.last_hlc.0,
            outside_replica_set: admin.is_placed_elsewhere(row.shard),
        });
    let gap_holders =
        admin.reads().active_gaps().into_iter().filter(|(_, status)| *status == GapStatus::WithinRetention);
    let sole_gap_holders: BTreeSet<String> = gap_holders
        .map(|(gap, _)| admin.regions_by_gap().regions_holding(&gap))
        .filter(|holders| holders.len() == 1)
        .flatten()
        .map(|region| region.to_string())
        .collect();
    Ok(v1::ReadLogEndsResponse {
        sole_gap_holders: sole_gap_holders.into_iter().collect(),
        catalog_revision: state.revision(),
        shards: shards.collect(),
        lanes: lanes.collect(),
    })
}
