//! Asks the surviving regions how much they store of an old home's logs, for the cut of a forced move.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_metadata::catalog::{Catalog, FeatureLevel, regions_of_shard};
use meridian_reads::log_ends::{
    RegionLogEnds, SURVEY_TIMEOUT, applied_ends_on, log_ends_by_region, stored_ends_on,
};
use meridian_types::{Lane, NodeId, Origin, RegionId, ShardId, StreamId};
use meridian_wire::ApiError;
use tokio::time::sleep;

use crate::admin::Admin;

const SURVEY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Whether every majority of a shard's regions contains a member.
fn is_quorum(catalog: &Catalog, shard: ShardId, is_member: impl Fn(RegionId) -> bool) -> bool {
    let (members, others): (Vec<_>, Vec<_>) =
        regions_of_shard(catalog, shard.no).partition(|region| is_member(region.id));
    // A removed home still belongs to the majorities that confirmed its commits.
    let is_removed = members.iter().chain(&others).all(|region| region.id != shard.origin.region);
    members.len() >= others.len() + usize::from(is_removed)
}

/// Returns the reports that a cut must cover, and separately the old home's if the others are enough. With
/// `needs_quorum`, waits until so many regions report that every majority contains one of them.
pub(super) async fn survey_log_ends(
    admin: &Admin,
    old_home: Origin,
    shards: &BTreeSet<ShardId>,
    needs_quorum: bool,
) -> (BTreeMap<RegionId, RegionLogEnds>, Option<RegionLogEnds>) {
    let (local_region, mut survey_timeout) = (admin.shard_host().local_origin().region, SURVEY_TIMEOUT);
    loop {
        let (catalog, unreachable) =
            (admin.catalog().state(), admin.unreachable_home_regions().lock().clone());
        let is_asked = |region| region != old_home.region || !unreachable.contains(&region);
        let reports = log_ends_by_region(admin.reads(), shards, is_asked, survey_timeout).await;
        let is_enough = |reports: &BTreeMap<RegionId, RegionLogEnds>| {
            shards.iter().all(|shard| {
                // Nodes of release 0.3.0 do not confirm their reports.
                let has_reported = |region: RegionId| {
                    reports.get(&region).is_some_and(|report| {
                        match catalog.has_feature_level(FeatureLevel::V0_4) {
                            true => report.confirmed.contains(shard),
                            false => report.ends.contains_key(shard),
                        }
                    })
                };
                (has_reported(local_region) || !catalog.may_store_shard(local_region, shard.no))
                    && (!needs_quorum || is_quorum(&catalog, *shard, has_reported))
            })
        };
        if is_enough(&reports) {
            let mut survivors = reports.clone();
            let optional = survivors.remove(&old_home.region);
            return if is_enough(&survivors) { (survivors, optional) } else { (reports, None) };
        }
        survey_timeout += SURVEY_TIMEOUT;
        sleep(SURVEY_RETRY_DELAY).await;
    }
}

/// The longest surviving copies of lanes that this region may not store.
#[derive(Default)]
pub(super) struct RemoteLanes {
    pub ends: BTreeMap<Lane, u64>,
    /// The node from which each shard's ends were read.
    pub replicas: BTreeMap<ShardId, NodeId>,
}

/// Surveys those of the old home's `lanes` that only other regions mirror.
///
/// # Errors
/// A node fails after its report.
pub(super) async fn survey_remote_lanes(
    admin: &Admin,
    old_home: Origin,
    lanes: &BTreeSet<Lane>,
) -> Result<RemoteLanes, ApiError> {
    let (catalog, local_region) = (admin.catalog().state(), admin.shard_host().local_origin().region);
    let mut lanes_by_shard: BTreeMap<ShardId, Vec<Lane>> = BTreeMap::new();
    for &lane in lanes {
        if let Some(shard) = catalog.shard_of(lane)
            && !catalog.may_store_shard(local_region, shard.no)
            && regions_of_shard(&catalog, shard.no).any(|region| region.id != old_home.region)
        {
            lanes_by_shard.entry(shard).or_default().push(lane);
        }
    }
    let shards: BTreeSet<ShardId> = lanes_by_shard.keys().copied().collect();
    let (reports, _) = survey_log_ends(admin, old_home, &shards, true).await;
    let mut remote = RemoteLanes::default();
    for (shard, lanes) in lanes_by_shard {
        let longest = reports
            .values()
            .filter_map(|report| report.ends.get(&shard).zip(report.leaders.get(&shard)))
            .max();
        let (_, &node) = longest.ok_or_else(|| admin.reads().shard_unreachable_error(shard))?;
        let streams = Vec::from_iter(lanes.iter().map(|lane| lane.stream).collect::<BTreeSet<StreamId>>());
        // A cursor omits the lanes without events.
        remote.ends.extend(lanes.into_iter().map(|lane| (lane, 0)));
        let cursors = Box::pin(stored_ends_on(admin.reads(), node, &streams, &[shard])).await?;
        for cursor in cursors {
            remote.ends.extend(cursor.lanes().map(|(lane, end)| (lane, end.0)));
        }
        remote.replicas.insert(shard, node);
    }
    Ok(remote)
}

/// Waits until every later survey with a quorum finds what `replicas` store now. The old home counts as having it.
///
/// # Errors
/// One of the replicas is unreachable.
pub(super) async fn wait_for_majority(
    admin: &Admin,
    old_home: Origin,
    replicas: &BTreeMap<ShardId, NodeId>,
) -> Result<(), ApiError> {
    let (mut wanted, mut copies) = (BTreeMap::new(), BTreeSet::new());
    let nodes: BTreeSet<NodeId> = replicas.values().copied().collect();
    for node in nodes {
        let shards: BTreeSet<ShardId> =
            replicas.keys().copied().filter(|shard| replicas[shard] == node).collect();
        let region = admin.catalog().state().node(node).map_or(old_home.region, |row| row.region);
        let ends = Box::pin(applied_ends_on(admin.reads(), node, &shards)).await;
        for (shard, seq, _) in ends {
            wanted.insert(shard, seq);
            copies.extend([(shard, region), (shard, old_home.region)]);
        }
    }
    if let Some(shard) = replicas.keys().find(|shard| !wanted.contains_key(*shard)) {
        return Err(admin.reads().shard_unreachable_error(*shard));
    }
    let mut shards: BTreeSet<ShardId> = replicas.keys().copied().collect();
    loop {
        let catalog = admin.catalog().state();
        shards.retain(|shard| is_quorum(&catalog, *shard, |region| !copies.contains(&(*shard, region))));
        if shards.is_empty() {
            return Ok(());
        }
        sleep(SURVEY_RETRY_DELAY).await;
        let is_asked = |region: RegionId| region != old_home.region;
        let reports = Box::pin(log_ends_by_region(admin.reads(), &shards, is_asked, SURVEY_TIMEOUT)).await;
        for (region, report) in reports {
            let reached = report.ends.into_iter().filter(|(shard, seq)| *seq >= wanted[shard]);
            copies.extend(reached.map(|(shard, _)| (shard, region)));
        }
    }
}
