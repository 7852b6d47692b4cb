//! Checks whether a region can safely leave the cluster or a shard set. The region is *drained* once other regions have
//! mirrored its frames. The check queries all nodes for the ends of their logs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::catalog::{self, Catalog, NodeLogReport, RegionRow, ReplicaLogReport};
use meridian_reads::local_replicas::run_blocking;
use meridian_region::tier_coverage::{is_tiered_elsewhere, ranges_tiered_elsewhere, subtract_ranges};
use meridian_region::{Gap, GapStatus};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{NodeId, RegionId, Seq, ShardId};
use meridian_wire::{ApiError, Reason, v1};

use super::tier_drain::{TierGaps, is_archived_in, may_lose_end, missing_order_prefixes};
use crate::admin::Admin;

/// Time allowed for other regions to mirror the frames that a leaving region has reported. Consumer groups keep writing
/// offset commits during the drain, so the mirrors may never be fully caught up at any one instant.
const TIME_FOR_MIRRORS_TO_CATCH_UP: Duration = Duration::from_secs(1);
const LOG_ENDS_QUERY_TIMEOUT: Duration = Duration::from_secs(4);

/// The reports of the nodes that responded.
pub(super) type LogEndsByNode = BTreeMap<NodeId, v1::ReadLogEndsResponse>;

/// Checks that every node of `region` has applied catalog revision `revision`, and that other regions have mirrored the
/// frames of `region` in the shards that `is_included` selects, and have its tiered events. Takes at least a second.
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
    let responses = query_log_ends(admin, |_| true, None).await;
    let mut reports = node_log_reports_from_wire(&responses);
    let state = admin.catalog().state();
    for node in state.nodes().filter(|node| node.region == region) {
        // Take the log ends from the first query, but the open transactions from both queries. Only the second query
        // covers every frame that was mirrored.
        let (Some(mut report), Some(later)) = (earlier.get(&node.id).cloned(), reports.remove(&node.id))
        else {
            continue;
        };
        for (shard, log) in &mut report.shards {
            log.has_open_transaction |= later.shards.get(shard).is_some_and(|log| log.has_open_transaction);
        }
        reports.insert(node.id, report);
    }
    catalog::check_region_drained(&state, region, revision, &reports, &is_included)?;
    let discards_history =
        state.region(region).and_then(|row| row.removal).is_some_and(|removal| removal.discards_history);
    if let Some(row) = state.region(region).filter(|row| row.removal.is_some() && !discards_history) {
        check_not_only_copy_of_gaps(row, &responses)
            .map_err(|error| format!("an operator: {}", error.message))?;
    }
    let is_in_drain = |gap: &Gap| state.shard_of(gap.lane).is_some_and(&is_included);
    let gap = gaps_held_only_by(&state, region, &responses).find(is_in_drain).filter(|_| !discards_history);
    if let Some(stream) = gap.and_then(|gap| state.stream(gap.lane.stream)) {
        return Err(format!(
            "an operator: this region may have the only copy of events of stream {} that the other regions missed (see \
             `meridian gap list`); add the region again, or back up the stream and trim those events",
            stream.name
        ));
    }
    if discards_history || state.tiers().store_id(region).is_none() {
        return Ok(());
    }
    // The catalog must have the uploads that caused the reported gaps.
    let barrier = admin.catalog().read_barrier(LOG_ENDS_QUERY_TIMEOUT).await;
    barrier.map_err(|_| "a majority of the catalog's voters".to_owned())?;
    let state = admin.catalog().state();
    TierGaps::from_reports(&state, &responses).check_drained(&state, region, is_included)
}

/// Returns the gaps of other regions whose events `region` may be the last to have. Nodes repeat each other's gaps.
pub(super) fn gaps_held_only_by<'a>(
    catalog: &Catalog,
    region: RegionId,
    reports: &'a LogEndsByNode,
) -> impl Iterator<Item = Gap> + use<'a> {
    let name = catalog.region(region).map(|row| row.name.to_string()).unwrap_or_default();
    let gaps = reports.values().flat_map(|report| &report.unshared_gaps);
    gaps.filter(move |gap| gap.held_by.contains(&name)).filter_map(Gap::from_wire)
}

/// Fails if `region` may have the only copy of events that are missing (a gap) in another region.
pub(super) fn check_not_only_copy_of_gaps(
    region: &RegionRow,
    reports: &LogEndsByNode,
) -> Result<(), ApiError> {
    if !reports.values().flat_map(|report| &report.sole_gap_holders).any(|name| name == region.name.as_str())
    {
        return Ok(());
    }
    let message = format!(
        "cannot remove region {}: it may have the only copy of events that the other regions missed (see `meridian gap \
         list`); back up the streams if you need those events, then use --discard-history",
        region.name
    );
    Err(ApiError::new(Reason::CatalogRefused, message))
}

/// Queries the log ends of every node in the regions that `is_asked` selects. If `lanes_of` is set, the nodes also
/// report the lanes affected by the loss of that region.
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
                admin.reads().peers().log_end_positions(node, lanes_of, &BTreeSet::new()).await.ok()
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

/// Reports the end of each shard log on this node, and the node's catalog revision. Any frame that the node appends
/// later is subject to that revision.
pub(crate) async fn local_log_ends(
    admin: &Admin,
    lanes_of: Option<RegionId>,
) -> Result<v1::ReadLogEndsResponse, ApiError> {
    let (state, local_origin) = (admin.catalog().state(), admin.shard_host().local_origin());
    let mut logs = Vec::new();
    // Omit replicas that are being erased, because no other region can fetch their frames.
    let is_stored = |shard: ShardId| state.may_store_shard(local_origin.region, shard.no);
    for shard in admin.shard_host().all_shards() {
        if !is_stored(shard.id) {
            continue;
        }
        // `None` means that the shard's task has stopped, because the shard was erased or the node is stopping.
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
    let (local_region, catalog, now) = (admin.region().clone(), state.clone(), admin.reads().clock().now());
    let (open_transactions, lanes) = run_blocking(move || {
        meridian_region::tier_recovery::record_recovery_gaps(&local_region, &catalog, now)?;
        let lanes = if lanes_of.is_some() { reader.all_lanes()? } else { Vec::new() };
        Ok((reader.open_transactions()?, lanes))
    })
    .await?;
    let order_gaps = missing_order_prefixes(admin).await?;
    // Ignore shards that are now placed on other nodes. Their transactions would look open forever, because this node
    // no longer receives the markers.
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
        confirmed: false,
    });
    let lanes = lanes
        .into_iter()
        .filter(|(lane, row)| is_stored(row.shard) && lane.partition != ORDER_PARTITION)
        .filter(|(lane, row)| {
            lanes_of
                .is_some_and(|id| may_lose_end(&state, id, row.shard) || is_archived_in(&state, id, *lane))
        })
        .map(|(lane, row)| v1::LaneLogEnd {
            lane: Some(lane.into()),
            start: row.start_offset.0,
            end: row.end_offset.0,
            hlc: row.last_hlc.0,
            outside_replica_set: admin.is_placed_elsewhere(row.shard),
        });
    // A mirror records a gap before it skips the frames, so the gaps must be read after the ends of the logs.
    let (gaps, region) = (admin.reads().active_gaps(), local_origin.region);
    let tier_gaps = gaps.iter().filter(|(gap, _)| is_tiered_elsewhere(&state, gap.lane.stream, region));
    // A drain waits for these gaps to be filled, so they need not prevent its start.
    let is_being_filled = |gap: &Gap| {
        state.tiering_policy(gap.lane.stream, region).is_some()
            && subtract_ranges(Some(gap.offsets()), &ranges_tiered_elsewhere(&state, gap.lane, region))
                .is_empty()
    };
    let lasting_gaps =
        gaps.iter().filter(|(gap, status)| *status == GapStatus::WithinRetention && !is_being_filled(gap));
    let with_holders = |(gap, _): &(Gap, GapStatus)| {
        let mut holders = admin.regions_by_gap().possible_sole_holders(&state, gap);
        holders.remove(&admin.local_node().region);
        let held_by: Vec<String> = holders.iter().map(ToString::to_string).collect();
        (!held_by.is_empty()).then(|| v1::RegionGap { held_by, ..gap.to_wire() })
    };
    let unshared_gaps: Vec<v1::RegionGap> = lasting_gaps.filter_map(with_holders).collect();
    let sole_gap_holders: BTreeSet<String> =
        unshared_gaps.iter().flat_map(|gap| gap.held_by.clone()).collect();
    Ok(v1::ReadLogEndsResponse {
        sole_gap_holders: sole_gap_holders.into_iter().collect(),
        unshared_gaps,
        tier_gaps: tier_gaps.map(|(gap, _)| gap.to_wire()).chain(order_gaps).collect(),
        catalog_revision: state.revision(),
        shards: shards.collect(),
        lanes: lanes.collect(),
    })
}
