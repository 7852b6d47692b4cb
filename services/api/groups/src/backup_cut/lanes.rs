//! Reads the ends of a tenant's lanes, and the transactions that are open there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::{BoxFuture, try_join_all};
use futures::{FutureExt as _, StreamExt as _};
use meridian_gateway::subscribe::latest::latest_cursor;
use meridian_metadata::catalog::{Catalog, CutOutcome, StreamRow};
use meridian_reads::generations::ReadGeneration;
use meridian_reads::known_barriers::{KnownBarriers, uses_barriers};
use meridian_reads::log_ends::{split_into_pages, stored_ends_on};
use meridian_reads::withheld_events::lower_to_deliverable_ends;
use meridian_types::{Cursor, Lane, NodeId, Offset, Origin, Partition, ProducerId, ShardId, StreamId};
use meridian_wire::{ApiError, Reason, v1};

use super::logs::Replicas;
use crate::manager::GroupManager;
use crate::transactions::cut::open_transactions_on;

const MAX_CONCURRENT_QUERIES: usize = 32;

/// Identifies a partition barrier by its stream, origin and partition count.
pub(super) type BarrierId = (StreamId, Origin, u32);

pub(super) struct StreamEnds {
    ends: Cursor,
    home_term: u32,
    open_transactions: Vec<v1::TransactionAtCut>,
}

impl StreamEnds {
    pub fn into_wire(self) -> v1::StreamAtCut {
        let Self { ends, home_term, open_transactions } = self;
        v1::StreamAtCut { ends: ends.to_bytes().into(), home_term, open_transactions }
    }
}

/// Reads the ends first, so that every transaction that starts before an end is either listed or finished.
pub(super) async fn read_ends(
    manager: &GroupManager,
    catalog: &Catalog,
    rows: &[Arc<StreamRow>],
    replicas: &Replicas,
) -> Result<Vec<StreamEnds>, ApiError> {
    let mut shards_by_node: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
    for (&shard, &node) in replicas {
        shards_by_node.entry(node).or_default().push(shard);
    }
    let pages = split_into_pages(rows.iter().map(|row| (row.id, row.settings.partitions)));
    let mut queries = Vec::new();
    for page in &pages {
        for (&node, shards) in &shards_by_node {
            queries.push(stored_ends_on(manager.reads(), node, page, shards).boxed());
        }
    }
    let responses = run_queries(queries).await?;
    let mut streams = BTreeMap::new();
    for row in rows {
        let home_term = catalog.homes().get(row.id).map_or(0, |home| home.term.into());
        streams.insert(
            row.id,
            StreamEnds { ends: Cursor::start(row.id), home_term, open_transactions: Vec::new() },
        );
    }
    let mut lane_by_shard = BTreeMap::new();
    for (lane, end) in responses.iter().flatten().flat_map(Cursor::lanes) {
        let Some((stream, shard)) = streams.get_mut(&lane.stream).zip(catalog.shard_of(lane)) else {
            continue;
        };
        stream.ends.set(lane.origin, lane.partition, end);
        lane_by_shard.insert(shard, lane);
    }
    let mut listings = Vec::new();
    for (shard, lane) in lane_by_shard {
        listings.push(Box::pin(open_transactions_on(manager, replicas, shard, lane)));
    }
    for open in try_join_all(listings).await?.concat() {
        let v1::OpenLaneTransaction { producer_id, first, lane_end, .. } = open;
        let lane = Lane::try_from(&open.lane.unwrap_or_default())?;
        // After a move, the catalog has the outcome in place of a marker.
        let outcome =
            catalog.homes().cut_outcome(lane, ProducerId(producer_id), Offset(first), Offset(lane_end));
        if let Some(stream) = streams.get_mut(&lane.stream).filter(|_| outcome != CutOutcome::CommittedIfOpen)
        {
            stream.open_transactions.push(v1::TransactionAtCut { lane: open.lane, producer_id, first });
        }
    }
    rows.iter().try_for_each(|row| ReadGeneration::of(row).check(manager.reads()))?;
    for stream in streams.values_mut() {
        follow_home_order(catalog, &mut stream.ends)?;
    }
    Ok(streams.into_values().collect())
}

/// Omits from ends that were read at their origins what `mirrors` lack although they have caught up: the events that
/// this region does not mirror.
pub(super) async fn lower_to_mirrors(
    manager: &GroupManager,
    streams: &mut [StreamEnds],
    mirrors: &Replicas,
) -> Result<(), ApiError> {
    let catalog = manager.catalog().state();
    let ids: BTreeSet<StreamId> = streams.iter().map(|stream| stream.ends.stream).collect();
    let rows: Vec<Arc<StreamRow>> = ids.iter().filter_map(|id| catalog.stream(*id)).cloned().collect();
    for row in rows.iter().filter(|row| row.generation() > 0) {
        // The stream would look empty in the shards that it has left.
        if !manager.reads().shards_of_stream(row).iter().all(|shard| mirrors.contains_key(shard)) {
            return Err(meridian_reads::generations::moved_error(row.id));
        }
    }
    let mirrored = Box::pin(read_ends(manager, &catalog, &rows, mirrors)).await?;
    let mirrored: BTreeMap<StreamId, Cursor> =
        mirrored.into_iter().map(|stream| (stream.ends.stream, stream.ends)).collect();
    for StreamEnds { ends, .. } in streams {
        let Some(stored) = mirrored.get(&ends.stream) else { continue };
        for (lane, end) in ends.clone().lanes() {
            ends.set(lane.origin, lane.partition, end.min(stored.next(lane.origin, lane.partition)));
        }
    }
    Ok(())
}

/// Ends the lanes of a stream's earlier homes at their last segments.
fn follow_home_order(catalog: &Catalog, ends: &mut Cursor) -> Result<(), ApiError> {
    let Some((home, row)) = catalog.homes().get(ends.stream).zip(catalog.stream(ends.stream)) else {
        return Ok(());
    };
    if catalog.domain_of(row.id).is_some() {
        for origin in home.origins() {
            for partition in (0..row.settings.partitions).map(Partition) {
                ends.advance(origin, partition, home.ordered_end(partition, origin));
            }
        }
    }
    let prefix = home.longest_prefix(ends);
    if ends
        .lanes()
        .any(|(lane, end)| lane.origin == home.origin && prefix.next(lane.origin, lane.partition) < end)
    {
        let message = format!("the events of an earlier home of stream {} are not mirrored yet", row.name);
        return Err(ApiError::new(Reason::NotReady, message));
    }
    *ends = prefix;
    Ok(())
}

/// Ends the lanes of origins outside `current` where readers stop. Returns the partition barriers that
/// some end has not reached.
pub(super) async fn check_ends(
    manager: &GroupManager,
    streams: &mut [StreamEnds],
    current: &BTreeSet<Origin>,
) -> Result<BTreeSet<BarrierId>, ApiError> {
    let mut checks = Vec::new();
    for stream in streams {
        checks.push(check_stream_ends(manager, &mut stream.ends, current).boxed());
    }
    Ok(run_queries(checks).await?.into_iter().flatten().collect())
}

async fn check_stream_ends(
    manager: &GroupManager,
    ends: &mut Cursor,
    current: &BTreeSet<Origin>,
) -> Result<Vec<BarrierId>, ApiError> {
    let (catalog, reads, mut unreached) = (manager.catalog().state(), manager.reads(), Vec::new());
    let Some(row) = catalog.stream(ends.stream) else { return Ok(unreached) };
    let is_current = catalog.origins_of(row).all(|origin| current.contains(&origin));
    if !is_current {
        let mut readable = ends.clone();
        match catalog.homes().home_of_ordered_stream(row.id) {
            Some(_) => readable = Box::pin(latest_cursor(manager.gateway(), row)).await?,
            None => Box::pin(lower_to_deliverable_ends(reads, row, &mut readable)).await,
        }
        for (lane, end) in readable.lanes().filter(|(lane, _)| !current.contains(&lane.origin)) {
            ends.set(lane.origin, lane.partition, end);
        }
    }
    if uses_barriers(reads, row) {
        let (mut barriers, lanes) = (KnownBarriers::default(), ends.lanes().collect::<Vec<_>>());
        Box::pin(barriers.load_up_to(reads, row, lanes)).await?;
        for origin in catalog.origins_of(row) {
            let barrier = barriers.first_unreached(origin, |partition| ends.next(origin, partition));
            unreached.extend(barrier.map(|barrier| (row.id, origin, barrier.partition_count())));
        }
    }
    Ok(unreached)
}

async fn run_queries<T>(queries: Vec<BoxFuture<'_, Result<T, ApiError>>>) -> Result<Vec<T>, ApiError> {
    let results: Vec<_> =
        futures::stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES).collect().await;
    results.into_iter().collect()
}
