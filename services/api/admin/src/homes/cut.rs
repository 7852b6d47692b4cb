//! Finds the cut when a stream's home moves. The cut is the offset in each lane at which the old home's events end.
//! Also finds the late events to append after the cut.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryStreamExt as _};
use meridian_coordination::commit_journal::journal_key_prefix;
use meridian_coordination::transactions::TRANSACTION_COORDINATOR_GROUP_NAME;
use meridian_groups::transactions::journal::have_shared_commits_settled;
use meridian_metadata::catalog::{FeatureLevel, StreamRow, regions_of_shard, survives_region_loss};
use meridian_reads::extents::{StoredLaneExtent, extents_from_wire};
use meridian_reads::gather::{SHARD_QUERY_TIMEOUT, parse_unserved_shards};
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::log_ends::{log_ends_in, wait_for_replicas};
use meridian_reads::lost_tails::lanes_with_lost_tail;
use meridian_reads::state_rows::StateRowQuery;
use meridian_region::LeaderLocation;
use meridian_shard::{PublishError, PublishRejection, ShardHandle, has_stream_keys};
use meridian_storage::StateRow;
use meridian_storage::partition_barrier::{BarrierRowKind, move_fence_rows};
use meridian_types::home::StreamHome;
use meridian_types::{
    Cursor, Lane, NodeId, Offset, Origin, Partition, RegionId, ShardId, StreamId, TenantId,
};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{sleep, timeout};

use crate::admin::Admin;

/// How long a node of the old home waits to learn of a home move, and then for its last batches to commit. Shorter than
/// the caller's timeout.
const FENCE_TIMEOUT: Duration = Duration::from_millis(900);
pub(super) const MAX_CONCURRENT_STREAM_QUERIES: usize = 256;
const INITIAL_MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(100);
const FENCE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns the shards with the lanes of the wanted origins. After a move, they can hold other lanes too.
pub(super) fn shards_of_stream(
    admin: &Admin,
    stream: &StreamRow,
    is_wanted: impl Fn(Origin) -> bool,
) -> BTreeSet<ShardId> {
    let catalog = admin.catalog().state();
    let wanted = catalog.origins_of(stream).filter(|origin| is_wanted(*origin));
    let custodians: BTreeSet<Origin> = wanted.map(|origin| stream.custodian(origin)).collect();
    admin
        .reads()
        .shards_of_stream(stream)
        .into_iter()
        .filter(|shard| custodians.contains(&shard.origin))
        .collect()
}

/// Implements `ReadFencedEnds` for a home move. Returns the stream's final lane offset ranges in the shards that this
/// node leads, and the IDs of the stream's other shards in this region. With `divides_coupled_set`, those include the
/// [`journal_to_fence`], unless this node has fenced it and the earlier commits have settled.
///
/// # Errors
/// NOT_READY if this node does not learn of the move in time.
pub(crate) async fn local_fenced_end_offsets(
    admin: &Admin,
    stream: StreamId,
    revision: u64,
    divides_coupled_set: bool,
) -> Result<(Vec<StoredLaneExtent>, BTreeSet<ShardId>), ApiError> {
    let is_fenced = |_: &u64| admin.catalog().state().homes().write_revision(stream) >= revision;
    let mut applied = admin.catalog().watch_applied_entry_count();
    let is_fenced =
        timeout(FENCE_TIMEOUT, applied.wait_for(is_fenced)).await.is_ok_and(|result| result.is_ok());
    let Some(row) = admin.catalog().state().stream(stream).filter(|_| is_fenced).cloned() else {
        return Err(ApiError::new(
            Reason::NotReady,
            "this node has not learnt of the move of the stream's home yet",
        ));
    };
    let shards = shards_of_stream(admin, &row, |origin| origin == admin.shard_host().local_origin());
    // The shards reject new batches from now on, but those that they accepted earlier may not be committed yet.
    let wait_for_appended = |shard: ShardId| async move {
        let LeaderLocation::Local(leader) = admin.region().leader_location(shard) else { return None };
        timeout(FENCE_TIMEOUT, fence_shard(admin, &leader, stream, revision)).await.ok()?.map(|()| shard)
    };
    let settled: Vec<ShardId> =
        join_all(shards.iter().copied().map(wait_for_appended)).await.into_iter().flatten().collect();
    let (extents, mut other_shards) = admin.reads().confirm_local_extents(stream, &settled).await?;
    other_shards.extend(shards.into_iter().filter(|shard| !settled.contains(shard)));
    if divides_coupled_set && let Some((journal, target)) = journal_to_fence(admin, &row) {
        let fence_journal = Box::pin(async {
            let LeaderLocation::Local(leader) = admin.region().leader_location(journal) else { return false };
            fence_shard(admin, &leader, stream, revision).await.is_some()
                && have_shared_commits_settled(admin.groups(), &leader, &row, target).await
        });
        if journal.origin != admin.shard_host().local_origin()
            || !timeout(FENCE_TIMEOUT, fence_journal).await.unwrap_or(false)
        {
            other_shards.insert(journal);
        }
    }
    Ok((extents, other_shards))
}

/// Whether this node's replicas have any idempotency keys of a stream.
pub(crate) async fn has_local_keys(admin: &Admin, stream: StreamId) -> Result<bool, ApiError> {
    let (reader, row) = (admin.shard_host().reader(), admin.catalog().state().stream(stream).cloned());
    let shards = row.map(|row| admin.reads().shards_of_stream(&row)).unwrap_or_default();
    run_blocking(move || {
        shards
            .into_iter()
            .try_fold(false, |found, shard| Ok(found || has_stream_keys(&reader, shard, stream)?))
    })
    .await
}

/// Returns the shard of the old home's transaction coordinator and the move's target, if other regions could force away
/// the coupled streams that a stream's pending move leaves behind.
fn journal_to_fence(admin: &Admin, stream: &StreamRow) -> Option<(ShardId, RegionId)> {
    let catalog = admin.catalog().state();
    let home = catalog.homes().get(stream.id)?;
    let (target, journal) = (home.pending_move?.to, journal_shard(admin, home.origin, stream.tenant)?);
    let needs_fence = target != home.origin.region
        && catalog.domain_of(stream.id).is_none()
        && survives_region_loss(&catalog)
        && regions_of_shard(&catalog, journal.no).any(|region| region.id == home.origin.region);
    needs_fence.then_some((journal, target))
}

/// Commits a move fence, which also stops a later leader that does not know of the move. Waits until the batches before
/// it are applied.
async fn fence_shard(admin: &Admin, leader: &ShardHandle, stream: StreamId, revision: u64) -> Option<()> {
    let mut fence_seq = None;
    if admin.catalog().state().has_feature_level(FeatureLevel::V0_4) {
        let (reader, shard) = (admin.shard_host().reader(), leader.id);
        let prefix = BarrierRowKind::MoveFence.stream_prefix(stream);
        let stored = run_blocking(move || reader.state_rows(shard, &prefix, None, usize::MAX)).await.ok()?;
        let rows = move_fence_rows(stream, revision, &stored);
        if !rows.is_empty() {
            match leader.store_state_rows(TenantId(0), StateRow::encode_all(&rows)).await {
                Ok(ack) => fence_seq = Some(ack.seq),
                Err(PublishError::Rejected(PublishRejection::RegionLeaving)) => {}
                Err(_) => return None,
            }
        }
    }
    let appended = match fence_seq {
        Some(seq) => seq,
        None => leader.appended_seq().await?,
    };
    leader.watch_progress().wait_for(|progress| progress.applied_seq >= appended).await.ok().map(drop)
}

/// Asks the nodes of `writer` for the final end offsets of its lanes, until every shard's leader has responded. Also
/// returns whether the stream has idempotency keys.
pub(super) async fn fetch_fenced_end_offsets(
    admin: &Admin,
    stream: &StreamRow,
    writer: Origin,
    revision: u64,
    divides_coupled_set: bool,
) -> (BTreeMap<Lane, Offset>, bool) {
    let (mut pending_shards, mut ends, mut has_keys) =
        (shards_of_stream(admin, stream, |origin| origin == writer), BTreeMap::new(), false);
    pending_shards
        .extend(journal_to_fence(admin, stream).filter(|_| divides_coupled_set).map(|(journal, _)| journal));
    let query = |node: NodeId| async move {
        if node == admin.local_node().node {
            let (extents, other_shards) =
                local_fenced_end_offsets(admin, stream.id, revision, divides_coupled_set).await.ok()?;
            return Some((extents, other_shards, has_local_keys(admin, stream.id).await.ok()?));
        }
        let response = admin
            .reads()
            .peers()
            .final_extents_of_old_home(node, stream.id, revision, divides_coupled_set)
            .await
            .ok()?;
        Some((
            extents_from_wire(&response).ok()?,
            parse_unserved_shards(&response.not_here),
            response.has_idempotency_keys,
        ))
    };
    loop {
        let nodes = admin.reads().nodes_in(|region| region == writer.region);
        let mut responses: FuturesUnordered<_> = nodes.into_iter().map(query).collect();
        while let Some(response) = responses.next().await {
            let Some((extents, other_shards, node_has_keys)) = response else { continue };
            has_keys |= node_has_keys;
            ends.extend(extents.iter().map(|extent| (extent.lane, extent.end_offset)));
            pending_shards.retain(|shard| other_shards.contains(shard));
            if pending_shards.is_empty() {
                return (ends, has_keys);
            }
        }
        sleep(FENCE_RETRY_DELAY).await;
    }
}

/// Returns the offset ranges that this region stores of the lanes of a stream's current and earlier homes.
///
/// # Errors
/// A shard is unreachable.
pub(super) async fn stored_lane_offset_ranges(
    admin: &Admin,
    stream: &StreamRow,
    home: &StreamHome,
) -> Result<Vec<StoredLaneExtent>, ApiError> {
    let origins = home.origins();
    admin
        .reads()
        .stored_lane_extents(
            stream.id,
            shards_of_stream(admin, stream, |origin| origins.contains(&origin)),
            None,
        )
        .await
}

/// Returns the commands that end the planned moves of streams with one tenant and one old home. Waits for the old home
/// without a timeout.
///
/// # Errors
/// A shard of this region is unreachable.
pub(super) async fn find_planned_cut(
    admin: &Admin,
    streams: &[(Arc<StreamRow>, Arc<StreamHome>)],
) -> Result<Vec<v1::CatalogEndMove>, ApiError> {
    // Only the moves that end in one command are sure to end together. Any other can be cancelled or forced.
    let initial_catalog = admin.catalog().state();
    let homes = initial_catalog.homes();
    let moving: BTreeSet<StreamId> = streams.iter().map(|(row, _)| row.id).collect();
    let divided_sets: &BTreeSet<StreamId> =
        &homes.coupled_streams(&moving).into_iter().map(|id| homes.coupled_set(id)).collect();
    let find_ends = |index: usize| async move {
        let (stream, home) = &streams[index];
        let is_divided = divided_sets.contains(&homes.coupled_set(stream.id));
        let ((mut wanted_ends, has_keys), mut interval) = (
            fetch_fenced_end_offsets(admin, stream, home.origin, home.revision, is_divided).await,
            INITIAL_MIRROR_POLL_INTERVAL,
        );
        // The new home also needs the earlier homes' lanes, to recognise retries.
        let catalog = admin.catalog().state();
        if has_keys {
            // Claims can follow the last event of their shard.
            let (origins, local) = (home.origins(), admin.shard_host().local_origin());
            let mut shards =
                shards_of_stream(admin, stream, |origin| origins.contains(&origin) && origin != local);
            shards.retain(|shard| !catalog.shard_has_ended(*shard));
            Box::pin(wait_for_logs(admin, home.origin.region, &shards)).await?;
        }
        for origin in home
            .origins()
            .into_iter()
            .filter(|origin| *origin != home.origin && !catalog.origin_has_ended(*origin))
        {
            let lanes = (0..stream.settings.partitions).map(|index| Lane {
                stream: stream.id,
                partition: Partition(index),
                origin,
            });
            wanted_ends.extend(lanes.map(|lane| (lane, home.ordered_end(lane.partition, origin))));
        }
        loop {
            let extents = stored_lane_offset_ranges(admin, stream, home).await?;
            if has_reached_end_offsets(&extents, &wanted_ends) {
                let ends = choose_cut_offsets(stream.id, home, false, &extents).to_bytes().into();
                return Ok::<_, ApiError>(v1::CatalogEndMove {
                    stream_id: stream.id.0,
                    revision: home.revision,
                    ends,
                    ..Default::default()
                });
            }
            let mut missing = Vec::new();
            for (&lane, &wanted) in wanted_ends.iter().filter(|(lane, _)| catalog.lane_has_ended(**lane)) {
                let extent = extents.iter().find(|extent| extent.lane == lane);
                let end = extent.map_or(Offset::ZERO, |extent| extent.end_offset);
                missing.extend((end < wanted).then_some((lane, end)));
            }
            for lane in lanes_with_lost_tail(admin.reads(), missing).await {
                wanted_ends.remove(&lane);
            }
            back_off(&mut interval).await;
        }
    };
    let commands = futures::stream::iter(0..streams.len())
        .map(find_ends)
        .buffered(MAX_CONCURRENT_STREAM_QUERIES)
        .try_collect()
        .await?;
    // The journal has the offsets of these streams' transactions, in case the old home fails before its groups move.
    let (tenant, origin) = (streams[0].0.tenant, streams[0].1.origin);
    if has_commits(admin, origin, tenant).await? {
        let mut shards = shards_of_shared_commits(admin, streams);
        shards.extend(journal_shard(admin, origin, tenant));
        wait_for_logs(admin, origin.region, &shards).await?;
    }
    Ok(commands)
}

/// Waits until this region has everything that `region` now stores of `shards`.
async fn wait_for_logs(admin: &Admin, region: RegionId, shards: &BTreeSet<ShardId>) -> Result<(), ApiError> {
    let logs = log_ends_in(admin.reads(), region, shards, SHARD_QUERY_TIMEOUT).await;
    if let Some(shard) = shards.difference(&logs.confirmed).next() {
        return Err(admin.reads().shard_unreachable_error(*shard));
    }
    wait_for_replicas(admin.reads(), &logs.ends).await;
    Ok(())
}

/// Returns the shards with the other parts of the streams' commits, if coupled streams stay in the old home. A later
/// forced move of those would exclude the parts that were not mirrored.
fn shards_of_shared_commits(
    admin: &Admin,
    streams: &[(Arc<StreamRow>, Arc<StreamHome>)],
) -> BTreeSet<ShardId> {
    let (catalog, local, origin) =
        (admin.catalog().state(), admin.shard_host().local_origin(), streams[0].1.origin);
    let moving: BTreeSet<StreamId> = streams.iter().map(|(row, _)| row.id).collect();
    if origin == local || catalog.homes().coupled_streams(&moving).is_empty() {
        return BTreeSet::new();
    }
    let mut shards: BTreeSet<ShardId> = catalog.shards_of(origin).collect();
    shards.retain(|shard| {
        catalog.may_store_shard(origin.region, shard.no)
            && catalog.may_store_shard(local.region, shard.no)
            && !catalog.shard_has_ended(*shard)
    });
    shards
}

pub(super) fn journal_shard(admin: &Admin, origin: Origin, tenant: TenantId) -> Option<ShardId> {
    admin.catalog().state().shard_of_group(origin, tenant, TRANSACTION_COORDINATOR_GROUP_NAME)
}

/// Whether this region has mirrored any commit to the tenant's home streams from `origin`.
pub(super) async fn has_commits(admin: &Admin, origin: Origin, tenant: TenantId) -> Result<bool, ApiError> {
    let query =
        StateRowQuery { key_prefix: journal_key_prefix(tenant), after_key: None, max_rows_per_shard: 1 };
    let rows = Box::pin(admin.reads().read_rows(journal_shard(admin, origin, tenant), &query)).await?;
    Ok(rows.iter().any(|(_, rows)| !rows.is_empty()))
}

async fn back_off(interval: &mut Duration) {
    sleep(*interval).await;
    *interval = (*interval * 2).min(MAX_MIRROR_POLL_INTERVAL);
}

pub(super) fn has_reached_end_offsets(
    extents: &[StoredLaneExtent],
    wanted_ends: &BTreeMap<Lane, Offset>,
) -> bool {
    let ends: BTreeMap<Lane, Offset> =
        extents.iter().map(|extent| (extent.lane, extent.end_offset)).collect();
    wanted_ends.iter().all(|(lane, wanted)| ends.get(lane).copied().unwrap_or_default() >= *wanted)
}

/// Returns the end offset of each lane that has events not yet placed in the home stream's order. A forced move
/// without a commit journal must stop at the first open transaction, because the old home may never end it.
pub(super) fn choose_cut_offsets(
    stream: StreamId,
    home: &StreamHome,
    stops_at_open_transaction: bool,
    extents: &[StoredLaneExtent],
) -> Cursor {
    let mut ends = Cursor::start(stream);
    for StoredLaneExtent { lane, end_offset, last_stable_offset, .. } in extents {
        let end = if stops_at_open_transaction && lane.origin == home.origin {
            *last_stable_offset
        } else {
            *end_offset
        };
        if end > home.ordered_end(lane.partition, lane.origin) {
            ends.set(lane.origin, lane.partition, end);
        }
    }
    ends
}

#[cfg(test)]
mod tests {
    use meridian_types::RegionId;

    use super::*;

    #[test]
    fn cut_can_stop_at_an_open_transaction() {
        let lane = Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        let extents = [StoredLaneExtent {
            lane,
            start_offset: Offset::ZERO,
            end_offset: Offset(9),
            retained_bytes: 0,
            offset_at_time: Offset(9),
            last_stable_offset: Offset(4),
            ..StoredLaneExtent::empty(lane)
        }];
        let home = StreamHome::new(lane.origin, false);
        let cut = |is_forced| {
            choose_cut_offsets(lane.stream, &home, is_forced, &extents).next(lane.origin, lane.partition)
        };
        assert_eq!((cut(false), cut(true)), (Offset(9), Offset(4)));
        assert!(has_reached_end_offsets(&extents, &[(lane, Offset(9))].into()));
        assert!(!has_reached_end_offsets(
            &extents,
            &[(Lane { partition: Partition(1), ..lane }, Offset(1))].into()
        ));
    }
}
