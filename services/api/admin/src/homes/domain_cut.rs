//! Finds the cut that ends a term of a failover domain. It contains every write that was or can still be confirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryStreamExt as _};
use meridian_groups::transactions::cut::{end_outdated_transactions, find_cut_lanes, is_sealed};
use meridian_metadata::catalog::{
    Catalog, FailoverDomain, StreamRow, log_ends_to_wire, majority_of_domain, regions_of_domain,
};
use meridian_reads::log_ends::{
    SURVEY_TIMEOUT, log_ends_in, split_into_pages, stored_ends_on, wait_for_replicas,
};
use meridian_types::home::StreamHome;
use meridian_types::mutant::NodeMutant;
use meridian_types::{Cursor, NodeId, Origin, RegionId, Seq, ShardId, StreamId};
use meridian_wire::{ApiError, v1};

use super::forced_cut::cut_lost_commits;
use super::voters::find_cut_and_next_voters;
use crate::admin::Admin;

const SURVEY_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_CONCURRENT_QUERIES: usize = 8;
const MAX_CONCURRENT_FREEZES: usize = 64;

type LogEnds = BTreeMap<ShardId, Seq>;

/// Asks a region until the leader of each shard has applied this node's catalog and has reported its log's end.
pub(super) async fn fenced_log_ends(admin: &Admin, region: RegionId, shards: &BTreeSet<ShardId>) -> LogEnds {
    let mut timeout = SURVEY_TIMEOUT;
    loop {
        let report = Box::pin(log_ends_in(admin.reads(), region, shards, timeout)).await;
        if report.confirmed == *shards {
            return report.ends;
        }
        timeout += SURVEY_TIMEOUT;
        tokio::time::sleep(SURVEY_RETRY_DELAY).await;
    }
}

/// Returns the cut for the pending move of `domain` to this region. Waits without a timeout.
///
/// # Errors
/// A shard of this region is unreachable. PLACEMENT_REFUSED if a transaction prevents the first move.
pub(super) async fn find_domain_cut(
    admin: &Admin,
    catalog: &Catalog,
    domain: &FailoverDomain,
) -> Result<v1::CatalogDomainCut, ApiError> {
    let local = admin.shard_host().local_origin();
    let shards_of = |origin| catalog.shards_of_domain(domain.tenant, origin);
    // This region's own lanes can continue past an earlier cut.
    let mut origins = BTreeSet::from([domain.home, local]);
    let mut coordinators = BTreeSet::from([domain.home]);
    // This comes first, so that the logs include the last cuts and their events.
    let frozen_orders = Box::pin(freeze_orders(admin, catalog, domain)).await?;
    if domain.has_started() {
        let replicas =
            wait_for_replicas(admin.reads(), &fenced_log_ends(admin, local.region, &shards_of(local)).await)
                .await;
        Box::pin(end_outdated_transactions(admin.groups(), catalog, domain.tenant, &replicas)).await?;
        catch_up_with_home(admin, catalog, domain).await;
    } else {
        origins.extend(catalog.regions().flat_map(|region| region.origins()));
        for region in catalog
            .event_storing_regions()
            .filter(|region| catalog.nodes().any(|node| node.region == region.id))
        {
            // The logs then include the markers and offsets of every transaction that the region has completed.
            while !Box::pin(is_sealed(admin.groups(), catalog, domain, region.origin())).await? {
                tokio::time::sleep(SURVEY_RETRY_DELAY).await;
            }
            coordinators.insert(region.origin());
            let mut shards = shards_of(region.origin());
            shards.retain(|shard| !catalog.shard_has_ended(*shard));
            if regions_of_domain(catalog, domain.tenant).contains(&region.id) {
                // Only that region may have the last events of an ended log, which no cut has ordered yet.
                shards.extend(
                    origins
                        .iter()
                        .copied()
                        .flat_map(shards_of)
                        .filter(|shard| catalog.shard_has_ended(*shard)),
                );
            }
            wait_for_replicas(admin.reads(), &fenced_log_ends(admin, region.id, &shards).await).await;
        }
    }
    // The end of an ended log may have been lost with its region, so it counts as far as this region has it.
    let (ended, mut log_ends): (LogEnds, LogEnds) = domain
        .log_ends
        .iter()
        .filter(|(shard, _)| catalog.may_store_shard(local.region, shard.no))
        .partition(|(shard, _)| catalog.shard_has_ended(**shard));
    wait_for_replicas(admin.reads(), &log_ends).await;

    let shards = origins.iter().copied().flat_map(shards_of).chain(ended.into_keys()).collect();
    let replicas =
        wait_for_replicas(admin.reads(), &fenced_log_ends(admin, local.region, &shards).await).await;
    let mut streams = cut_streams(admin, catalog, domain, &origins, &replicas).await?;
    if domain.has_started() && !domain.is_in_sync() && catalog.origin_has_ended(domain.home) {
        add_idle_streams(&mut streams, catalog.home_streams_of_domain(domain.tenant).map(|(row, _)| row.id));
        Box::pin(cut_lost_commits(admin, catalog, (domain.tenant, domain.home), &replicas, &mut streams))
            .await?;
    }
    let lanes =
        Box::pin(find_cut_lanes(admin.groups(), catalog, domain.tenant, &coordinators, &replicas)).await?;
    // The mirrors may have grown meanwhile, and the next home needs every event of the segments.
    log_ends.extend(fenced_log_ends(admin, local.region, &shards).await);
    log_ends.retain(|_, seq| *seq > Seq::ZERO);
    wait_until_own_logs_survive(admin, catalog, domain, &log_ends).await;
    let listed_origins = coordinators.into_iter().map(v1::Origin::from).collect();
    Ok(v1::CatalogDomainCut {
        streams,
        log_ends: log_ends_to_wire(&log_ends),
        listed_origins,
        lanes,
        frozen_orders,
    })
}

/// Finds the last cut of each ordered stream that the domain's first move converts.
async fn freeze_orders(
    admin: &Admin,
    catalog: &Catalog,
    domain: &FailoverDomain,
) -> Result<Vec<v1::CatalogFrozenOrder>, ApiError> {
    let mut freezes = Vec::new();
    for (row, home) in catalog.home_streams_of_domain(domain.tenant).filter(|(_, home)| home.is_ordered()) {
        freezes.push(Box::pin(freeze_order(admin, row, StreamHome::clone(home))));
    }
    let orders: Vec<Option<v1::CatalogFrozenOrder>> =
        futures::stream::iter(freezes).buffered(MAX_CONCURRENT_FREEZES).try_collect().await?;
    Ok(orders.into_iter().flatten().collect())
}

/// Ends an ordered stream's term as any move does, after every cut that can be decided. `None` if it was deleted.
pub(super) async fn freeze_order(
    admin: &Admin,
    row: &StreamRow,
    mut home: StreamHome,
) -> Result<Option<v1::CatalogFrozenOrder>, ApiError> {
    let Some((order_ends, _)) = Box::pin(find_cut_and_next_voters(admin, row, &home)).await else {
        return Ok(None);
    };
    home.finish_move(admin.shard_host().local_origin(), &order_ends, admin.reads().clock().now());
    let last_cut = admin.gateway().sequencer().last_finished_cut(row.id, &home).await?;
    Ok(Some(v1::CatalogFrozenOrder {
        stream_id: row.id.0,
        order_ends: order_ends.to_bytes().into(),
        last_cut: last_cut.to_bytes().into(),
        first_record: 0,
    }))
}

/// The next home waits for all of `log_ends`, so they must not be lost if this region fails just after the move.
async fn wait_until_own_logs_survive(
    admin: &Admin,
    catalog: &Catalog,
    domain: &FailoverDomain,
    log_ends: &LogEnds,
) {
    let copies = domain.guaranteed_copies.min(majority_of_domain(catalog, domain.tenant));
    let leaves_sync = domain.pending_move.is_some_and(|requested| requested.is_forced)
        && regions_of_domain(catalog, domain.tenant).len() <= 2;
    if copies < 2 || leaves_sync {
        return;
    }
    for shard in catalog.shards_of_domain(domain.tenant, admin.shard_host().local_origin()) {
        let mut receipts = admin.receipts().watch(shard);
        while admin.receipts().stored_seq(catalog, domain.tenant, shard, copies)
            < log_ends.get(&shard).copied()
        {
            let _ = receipts.changed().await;
        }
    }
}

/// A confirmed write has the receipts of the home and of other regions. It is therefore enough to fence and fetch the
/// home, or else so many other regions that one of them has each write.
async fn catch_up_with_home(admin: &Admin, catalog: &Catalog, domain: &FailoverDomain) {
    let shards = &catalog.shards_of_domain(domain.tenant, domain.home);
    let fetch = |region| async move {
        wait_for_replicas(admin.reads(), &fenced_log_ends(admin, region, shards).await).await;
    };
    let is_home_gone = shards.iter().any(|shard| catalog.shard_has_ended(*shard));
    let mirrors =
        regions_of_domain(catalog, domain.tenant).into_iter().filter(|region| *region != domain.home.region);
    let mirrors: FuturesUnordered<_> = mirrors.map(fetch).collect();
    let needed = match NodeMutant::CutWithoutSurvey.is_enabled() {
        true => 0,
        false => mirrors.len().saturating_sub(domain.guaranteed_copies.saturating_sub(2) as usize),
    };
    let is_forced = domain.pending_move.is_some_and(|requested| requested.is_forced);
    tokio::select! {
        () = fetch(domain.home.region), if !is_home_gone => {}
        _ = mirrors.take(needed).count(), if is_home_gone || (is_forced && domain.is_in_sync()) => {}
    }
}

/// Cuts the lanes of `origins` at their ends in `replicas`. Omits the streams without new events.
async fn cut_streams(
    admin: &Admin,
    catalog: &Catalog,
    domain: &FailoverDomain,
    origins: &BTreeSet<Origin>,
    replicas: &BTreeMap<ShardId, NodeId>,
) -> Result<Vec<v1::CatalogEndMove>, ApiError> {
    let mut shards_by_node: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
    for (&shard, &node) in replicas.iter().filter(|(shard, _)| origins.contains(&shard.origin)) {
        shards_by_node.entry(node).or_default().push(shard);
    }
    let pages = split_into_pages(
        catalog.home_streams_of_domain(domain.tenant).map(|(row, _)| (row.id, row.settings.partitions)),
    );
    let mut queries = Vec::new();
    for page in &pages {
        for (&node, shards) in &shards_by_node {
            queries.push(Box::pin(stored_ends_on(admin.reads(), node, page, shards)));
        }
    }
    let responses: Vec<Vec<Cursor>> =
        futures::stream::iter(queries).buffered(MAX_CONCURRENT_QUERIES).try_collect().await?;
    let mut cuts = BTreeMap::new();
    for stored_ends in responses.iter().flatten() {
        if let Some(home) = catalog.homes().home_of_any_stream(stored_ends.stream) {
            add_grown_lanes(&mut cuts, home, stored_ends);
        }
    }
    Ok(cuts.values().map(cut_to_wire).collect())
}

fn cut_to_wire(ends: &Cursor) -> v1::CatalogEndMove {
    v1::CatalogEndMove { stream_id: ends.stream.0, ends: ends.to_bytes().into(), ..Default::default() }
}

/// Adds the streams that `cuts` omits. A lost home's commits may have read them, or written events that were lost.
fn add_idle_streams(cuts: &mut Vec<v1::CatalogEndMove>, streams: impl Iterator<Item = StreamId>) {
    let grown: BTreeSet<u64> = cuts.iter().map(|cut| cut.stream_id).collect();
    cuts.extend(streams.filter(|id| !grown.contains(&id.0)).map(|id| cut_to_wire(&Cursor::start(id))));
}

/// Adds the lanes of a stream's current and earlier homes that continue past its segments, or all of an ordered stream.
fn add_grown_lanes(cuts: &mut BTreeMap<StreamId, Cursor>, home: &StreamHome, stored_ends: &Cursor) {
    let origins = home.origins();
    for (lane, end) in stored_ends.lanes() {
        let has_grown = match home.is_ordered() {
            true => end.0 > 0,
            false => origins.contains(&lane.origin) && end > home.ordered_end(lane.partition, lane.origin),
        };
        if has_grown {
            let cut = cuts.entry(lane.stream).or_insert_with(|| Cursor::start(lane.stream));
            cut.set(lane.origin, lane.partition, end);
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Offset, Partition};

    use super::*;

    #[test]
    fn cut_of_a_lost_home_names_each_stream_once() {
        let mut cuts = vec![cut_to_wire(&Cursor::start(StreamId(2)))];
        add_idle_streams(&mut cuts, (1..=3).map(StreamId));
        assert_eq!(Vec::from_iter(cuts.iter().map(|cut| cut.stream_id)), [2, 1, 3]);
    }

    #[test]
    fn ten_thousand_streams_take_ten_queries() {
        let streams: Vec<StreamId> = (0..10_000).map(StreamId).collect();
        let pages = split_into_pages(streams.iter().map(|stream| (*stream, 4)));
        assert_eq!((pages.len(), pages.concat()), (10, streams));
    }

    #[test]
    fn cut_merges_the_nodes_lanes_and_omits_idle_streams() {
        let origin = Origin::first(RegionId(1));
        let cursor = |stream: u64, ends: &[(u32, u64)]| {
            let mut cursor = Cursor::start(StreamId(stream));
            for &(partition, end) in ends {
                cursor.set(origin, Partition(partition), Offset(end));
            }
            cursor
        };
        let (home, mut cuts) = (StreamHome::new(origin, true), BTreeMap::new());
        for stored_ends in [cursor(1, &[(0, 3)]), cursor(2, &[(0, 0)]), cursor(1, &[(1, 5)])] {
            add_grown_lanes(&mut cuts, &home, &stored_ends);
        }
        assert_eq!(Vec::from_iter(cuts.into_values()), [cursor(1, &[(0, 3), (1, 5)])]);
    }
}
