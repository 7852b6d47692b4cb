//! Records the commits that write to home streams, and settles each record once no forced move can exclude it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_coordination::commit_journal::{PendingCommit, Verdict, written_parts};
use meridian_coordination::stored::GroupId;
use meridian_coordination::transactions::{
    TRANSACTION_COORDINATOR_GROUP_NAME, TransactionKey, TransactionTable, positions_to_part,
};
use meridian_gateway::catalog_changes::CATALOG_PROPOSE_TIMEOUT;
use meridian_gateway::publish::durability::FramePosition;
use meridian_metadata::catalog::{
    Catalog, CatalogChange, HomeChange, StreamRow, possible_homes, regions_of_shard, survives_region_loss,
};
use meridian_reads::log_ends::{SURVEY_TIMEOUT, log_ends_in};
use meridian_shard::ShardHandle;
use meridian_types::home::SegmentKind;
use meridian_types::mutant::NodeMutant;
use meridian_types::{Lane, Origin, Partition, RegionId, Seq, ShardId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use tokio::time::Instant;
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;

use crate::group_service::unexpected_response_error;
use crate::manager::GroupManager;
use crate::routing::build_coordinator_request;
use crate::runtime::coordinator::Coordinator;
use crate::tenant_fence::check_serves_tenant;

/// The error detail that names the region to which a group has moved.
pub(crate) const MOVED_TO_KEY: &str = "moved_to";
const COUPLING_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the highest `min_regions` of the streams.
pub(super) fn required_regions(catalog: &Catalog, streams: impl Iterator<Item = u64>) -> u32 {
    streams
        .filter_map(|id| catalog.stream(StreamId(id)))
        .map(|row| row.settings.min_regions)
        .max()
        .unwrap_or(1)
}

/// Whether a stream's home has left `origin`, or is leaving it, in a cluster that can force a move without `origin`.
/// In any other, nothing could release a commit that waits for a failed region.
pub(super) fn has_left(catalog: &Catalog, origin: Origin, stream: u64) -> bool {
    catalog.homes().get(StreamId(stream)).is_some_and(|home| {
        home.origin != origin
            || home.pending_move.is_some_and(|pending_move| pending_move.to != origin.region)
    }) && survives_region_loss(catalog)
}

/// Whether an earlier coordinator was told of a planned move of the stream that `catalog` does not show yet.
pub(super) fn has_missed_move(catalog: &Catalog, coordinator: &Coordinator, stream: u64) -> bool {
    let fence = coordinator.inherited_move_fences.get().and_then(|fences| fences.get(&StreamId(stream)));
    let home = catalog.homes().get(StreamId(stream));
    fence.zip(home).is_some_and(|(revision, home)| u64::from(*revision) > home.revision)
        && survives_region_loss(catalog)
}

/// Whether a planned move may have separated a commit's streams, so that a forced move would cut only some of them.
pub(super) fn spans_planned_move(
    catalog: &Catalog,
    coordinator: &Coordinator,
    record: &v1::CommitRecord,
) -> bool {
    let origin = coordinator.shard_leader.id.origin;
    let streams: Vec<u64> = written_parts(record).map(|part| part.stream_id).collect();
    // A pending move can still be cancelled or forced, so its stream counts on both sides.
    let may_stay = |id: &u64| catalog.homes().get(StreamId(*id)).is_some_and(|home| home.origin == origin);
    let is_divided = streams.iter().any(|id| has_left(catalog, origin, *id)) && streams.iter().any(may_stay);
    streams.len() > 1
        && (is_divided || streams.iter().any(|id| has_missed_move(catalog, coordinator, *id)))
        && !NodeMutant::CommitWithoutMajority.is_enabled()
}

/// Whether the commits that wrote to `stream` and to other home streams without waiting have settled, so that it can
/// move to `target` alone. The caller must first commit a move fence to the journal's shard, which `leader` leads.
pub async fn have_shared_commits_settled(
    manager: &GroupManager,
    leader: &ShardHandle,
    stream: &StreamRow,
    target: RegionId,
) -> bool {
    let Some(coordinator) = manager.coordinators().for_shard(leader) else { return false };
    let Ok(table) = manager.load_transactions(&coordinator).await else { return false };
    let catalog = manager.catalog().state();
    if check_serves_tenant(&catalog, &coordinator, stream.tenant, TRANSACTION_COORDINATOR_GROUP_NAME).is_err()
    {
        return false;
    }
    // The move must not depend on one particular third region. Later records may depend on such a record.
    let needs_third_region = |part: &v1::CommitPart| {
        cut_regions(&catalog, part.stream_id)
            .is_some_and(|regions| regions.len() == 2 && !regions.contains(&target))
    };
    let is_shared = |record: &v1::CommitRecord| {
        written_parts(record).count() > 1 && written_parts(record).any(|part| part.stream_id == stream.id.0)
    };
    let shared: Vec<(String, u64)> = table
        .lock()
        .journal(stream.tenant)
        .pending()
        .take_while(|commit| !commit.record.parts.iter().any(needs_third_region))
        .filter(|commit| is_shared(&commit.record))
        .map(|commit| (commit.record.waiting_id.clone(), commit.record.number))
        .collect();
    // A commit that waited for a move is released if that move is cancelled, although its record has not settled.
    let is_pending = shared.into_iter().any(|(id, number)| {
        let table = table.lock();
        table
            .get(&(stream.tenant, id))
            .is_none_or(|stored| !stored.awaits_regions || stored.commit_number != number)
    });
    let writer = &coordinator.row_writer;
    !is_pending
        && writer.wait_committed(writer.last_queued_ticket()).await.is_ok()
        && coordinator.confirm_leadership().await.is_ok()
}

/// Returns the regions in which a forced move can cut a stream's commits, or `None` if the stream does not exist.
fn cut_regions(catalog: &Catalog, stream: u64) -> Option<Vec<RegionId>> {
    let row = catalog.stream(StreamId(stream))?;
    let has_journal = catalog.homes().has_journal(row.id);
    Some(possible_homes(catalog, row).filter(|_| has_journal).map(|region| region.id).collect())
}

/// Whether a commit must wait until it has settled, because it writes to streams that cannot all move together.
pub(super) fn is_mixed_commit(catalog: &Catalog, transaction: &v1::StoredTransaction) -> bool {
    let written: BTreeSet<u64> = transaction.lanes.iter().map(|lane| lane.stream_id).collect();
    if written.len() < 2 || !written.iter().any(|id| catalog.homes().has_journal(StreamId(*id))) {
        return false;
    }
    let outputs: Vec<_> = written.into_iter().filter_map(|id| cut_regions(catalog, id)).collect();
    let input_lanes = transaction.positions.iter().filter_map(|positions| positions.lanes.first()?.lane);
    let inputs: Vec<_> = input_lanes.filter_map(|lane| cut_regions(catalog, lane.stream_id)).collect();
    needs_majority(&outputs, &inputs)
}

/// Takes the [`cut_regions`] of a commit's streams. A majority of two regions needs both, so waiting for it would stop
/// the commits whenever one is down, also in the new home after a failover.
fn needs_majority(outputs: &[Vec<RegionId>], inputs: &[Vec<RegionId>]) -> bool {
    outputs.iter().any(|regions| regions.len() > 1)
        && outputs.windows(2).any(|pair| pair[0] != pair[1])
        && outputs.iter().chain(inputs).all(|regions| regions.len() != 2)
}

/// Returns the home streams of a commit, if a forced move could cut only some of them, or could overlook that a mixed
/// commit has settled. A commit with `min_regions` is safe, because it has no markers while a cut can exclude it.
fn uncoupled_streams(
    catalog: &Catalog,
    written: impl Iterator<Item = u64>,
    is_mixed: bool,
) -> Option<BTreeSet<u64>> {
    let homes = catalog.homes();
    let ids: BTreeSet<u64> = written
        .filter(|id| homes.has_journal(StreamId(*id)) && catalog.domain_of(StreamId(*id)).is_none())
        .collect();
    let sets: BTreeSet<StreamId> = ids.iter().map(|id| homes.coupled_set(StreamId(*id))).collect();
    let is_uncoupled = sets.len() > 1 || (is_mixed && ids.iter().any(|id| !homes.is_coupled(StreamId(*id))));
    (is_uncoupled && required_regions(catalog, ids.iter().copied()) <= 1).then_some(ids)
}

fn first_pending_coupling(
    catalog: &Catalog,
    table: &Mutex<TransactionTable>,
    tenant: TenantId,
) -> Option<BTreeSet<u64>> {
    table.lock().journal(tenant).pending().find_map(|commit| {
        uncoupled_streams(catalog, written_parts(&commit.record).map(|part| part.stream_id), false)
    })
}

async fn propose_coupling(manager: &GroupManager, streams: BTreeSet<u64>) -> bool {
    let change =
        HomeChange::CoupleStreams(v1::CatalogCoupleStreams { stream_ids: streams.into_iter().collect() });
    // The barrier keeps proposals from piling up in the log of a leader that has no majority.
    manager.catalog().read_barrier(CATALOG_PROPOSE_TIMEOUT).await.is_ok()
        && Box::pin(manager.gateway().propose_change(CatalogChange::from_home_change(change))).await.is_ok()
}

/// Couples a transaction's home streams before it commits. If the catalog stops with any one region, or the streams
/// cannot move, a failed attempt is left to [`couple_pending_commits`].
///
/// # Errors
/// NOT_READY if the catalog is unreachable, and the other regions could force a move.
pub(super) async fn couple_streams(
    manager: &GroupManager,
    table: &Mutex<TransactionTable>,
    tenant: TenantId,
    transaction: &v1::StoredTransaction,
) -> Result<(), ApiError> {
    let uncoupled = |catalog: &Catalog| {
        let written = transaction.lanes.iter().map(|lane| lane.stream_id);
        uncoupled_streams(catalog, written, is_mixed_commit(catalog, transaction))
    };
    let catalog = manager.catalog().state();
    let Some(streams) = uncoupled(&catalog) else { return Ok(()) };
    let can_move =
        streams.iter().filter_map(|id| cut_regions(&catalog, *id)).any(|regions| regions.len() > 1);
    if can_move && survives_region_loss(&catalog) {
        propose_coupling(manager, streams).await;
        // A catalog that has the coupling also shows every forced move that began without it.
        if uncoupled(&manager.catalog().state()).is_some() {
            let message = format!(
                "cannot commit the transaction of {:?} yet: the catalog is unreachable, and must first record which \
                 home streams it spans; repeat the commit",
                transaction.id
            );
            return Err(ApiError::new(Reason::NotReady, message));
        }
    } else if first_pending_coupling(&catalog, table, tenant).is_none() {
        let _ = tokio::time::timeout(COUPLING_TIMEOUT, propose_coupling(manager, streams)).await;
    }
    Ok(())
}

/// Couples the streams of the commits that were decided while the catalog was unavailable.
pub(super) async fn couple_pending_commits(
    manager: &GroupManager,
    table: &Mutex<TransactionTable>,
    tenant: TenantId,
) {
    loop {
        let Some(streams) = first_pending_coupling(&manager.catalog().state(), table, tenant) else { return };
        if !propose_coupling(manager, streams).await {
            return;
        }
    }
}

/// Rejects the commit of a transaction that wrote to a home stream before the stream's home was moved by force. Readers
/// treat the transaction's events in that stream as aborted, so the producer must not be told that they were committed.
pub(super) fn check_not_aborted_by_home_move(
    catalog: &Catalog,
    transaction: &v1::StoredTransaction,
) -> Result<(), ApiError> {
    let is_cut_off = |lane: &Lane| {
        let Some(home) = catalog.homes().get(lane.stream) else { return false };
        let mut segments = home.segments.iter().rev().filter(|segment| segment.origin == lane.origin);
        let first_term = transaction.home_terms.get(&lane.stream.0).copied().unwrap_or(u32::MAX);
        if segments
            .clone()
            .any(|segment| segment.kind == SegmentKind::Forced && u32::from(segment.term) >= first_term)
        {
            return true;
        }
        if home.origin == lane.origin {
            return home.pending_move.is_some_and(|pending_move| pending_move.is_forced);
        }
        segments
            .find(|segment| segment.kind != SegmentKind::Late)
            .is_some_and(|last| last.kind == SegmentKind::Forced)
    };
    let cut_off = transaction.lanes.iter().filter_map(|lane| Lane::try_from(lane).ok()).find(is_cut_off);
    let Some(stream) = cut_off.and_then(|lane| catalog.stream(lane.stream)) else { return Ok(()) };
    let message = format!(
        "cannot commit the transaction: the home of stream {} was moved by force; abort it, and repeat it in the new home",
        stream.name
    );
    Err(ApiError::new(Reason::PlacementRefused, message))
}

/// Whether a forced move has excluded a record of `origin` from any of its streams.
pub fn is_excluded(catalog: &Catalog, origin: Origin, record: &v1::CommitRecord) -> bool {
    written_parts(record).any(|part| catalog.homes().excludes_commit(&commit_id(origin, part)))
}

fn commit_id(origin: Origin, written: &v1::CommitPart) -> v1::CommitId {
    let v1::CommitPart { stream_id, term, number, .. } = *written;
    v1::CommitId { origin: Some(origin.into()), number, stream_id, home_term: term, ..Default::default() }
}

/// Returns the end offsets that a cut of `origin` must reach to contain a record's events and input.
pub fn needed_lane_ends(catalog: &Catalog, origin: Origin, record: &v1::CommitRecord) -> Vec<(Lane, u64)> {
    let mut ends = Vec::new();
    for part in record.parts.iter().filter(|part| catalog.homes().get(StreamId(part.stream_id)).is_some()) {
        let lane =
            |partition| Lane { stream: StreamId(part.stream_id), partition: Partition(partition), origin };
        ends.extend(part.lanes.iter().map(|(partition, commits)| (lane(*partition), commits.end)));
        for (&partition, commit) in &part.positions {
            let position = commit.lanes.iter().find(|position| position.lane == Some(lane(partition).into()));
            ends.extend(position.map(|position| (lane(partition), position.next.min(commit.input_end))));
        }
    }
    ends
}

/// Describes an open transaction for the journal. Returns `None` if it writes to no stream that has one.
///
/// A failover domain needs the record if its home is lost while out of sync, or after the domain has been deleted.
pub(super) async fn describe_commit(
    manager: &GroupManager,
    tenant: TenantId,
    transaction: &v1::StoredTransaction,
    domain_term: Option<u64>,
) -> Result<Option<v1::CommitRecord>, ApiError> {
    let (catalog, origin) = (manager.catalog().state(), manager.shard_host().local_origin());
    let mut written: BTreeMap<StreamId, BTreeSet<u32>> = BTreeMap::new();
    for lane in transaction.lanes.iter().filter(|lane| catalog.homes().has_journal(StreamId(lane.stream_id)))
    {
        written.entry(StreamId(lane.stream_id)).or_default().insert(lane.partition);
    }
    let producer = transaction.producer.unwrap_or_default().id;
    let describe_events = |(stream, partitions): (StreamId, BTreeSet<u32>)| {
        let term = catalog.homes().get(stream).map_or(0, |home| home.term.into());
        async move {
            let mut lanes = lane_bounds(manager, stream, partitions).await?;
            lanes.values_mut().for_each(|lane| lane.producer_ends = [(producer, lane.end)].into());
            Ok::<_, ApiError>(v1::CommitPart { stream_id: stream.0, term, lanes, ..Default::default() })
        }
    };
    let mut parts = try_join_all(written.into_iter().map(describe_events)).await?;
    let Some(id) = parts.first().map(|part| commit_id(origin, part)) else { return Ok(None) };
    let id = v1::CommitId { domain_term: catalog.homes().cut_lanes().last_term(tenant), ..id };
    let must_wait = domain_term.is_none()
        && (is_mixed_commit(&catalog, transaction)
            || required_regions(&catalog, parts.iter().map(|part| part.stream_id)) > 1)
        && !NodeMutant::CommitWithoutMajority.is_enabled();
    let mut groups: Vec<_> = transaction.positions.iter().map(positions_to_part).collect();
    groups.retain(|part| !part.positions.is_empty() && !catalog.is_stream_deleted(StreamId(part.stream_id)));
    parts.extend(
        try_join_all(
            groups.into_iter().map(|part| describe_positions(manager, tenant, part, id, domain_term)),
        )
        .await?,
    );
    let waiting_id = if must_wait { transaction.id.clone() } else { String::new() };
    Ok(Some(v1::CommitRecord { number: 0, parts, waiting_id }))
}

/// Applies the positions of `commit`, if any, and asks for the group's term.
pub(super) async fn send_to_group(
    manager: &GroupManager,
    group: &GroupId,
    commit: v1::CommitPart,
    domain_term: Option<u64>,
) -> Result<Answer, ApiError> {
    let request = v1::AskGroupRequest {
        transaction_term: domain_term,
        ..build_coordinator_request(group, Ask::JournalledCommit(commit))
    };
    Box::pin(manager.send_to_coordinator(group, request)).await
}

fn group_moved_error(group: &GroupId) -> ApiError {
    let message = format!(
        "cannot commit the transaction: group {} has moved to another region; abort it, and join the group again",
        group.name
    );
    ApiError::new(Reason::PlacementRefused, message)
}

/// Rejects a commit without a record if one of its groups has moved, and would therefore ignore the offsets.
pub(super) async fn check_groups_have_not_moved(
    manager: &GroupManager,
    tenant: TenantId,
    transaction: &v1::StoredTransaction,
) -> Result<(), ApiError> {
    let (catalog, mut calls) = (manager.catalog().state(), Vec::new());
    if transaction.positions.is_empty() || !manager.supports_handovers() || catalog.regions().count() < 2 {
        return Ok(());
    }
    for positions in &transaction.positions {
        let Some(lane) = positions.lanes.first().and_then(|first| first.lane) else { continue };
        let group = GroupId { tenant, name: positions.group.clone(), stream: StreamId(lane.stream_id) };
        if !catalog.is_stream_deleted(group.stream) {
            calls.push(async move {
                match manager.call_coordinator(&group, Vec::new(), Ask::ConfirmActive(true)).await {
                    Err(error) if error.metadata.contains_key(MOVED_TO_KEY) => Err(group_moved_error(&group)),
                    result => result.map(drop),
                }
            });
        }
    }
    try_join_all(calls).await.map(drop)
}

async fn describe_positions(
    manager: &GroupManager,
    tenant: TenantId,
    mut part: v1::CommitPart,
    id: v1::CommitId,
    domain_term: Option<u64>,
) -> Result<v1::CommitPart, ApiError> {
    let stream = StreamId(part.stream_id);
    let group = GroupId { tenant, name: part.group.clone(), stream };
    let output = v1::CommitPart { stream_id: id.stream_id, ..Default::default() };
    part.term = match send_to_group(manager, &group, output, domain_term).await? {
        Answer::GroupTerm(0) if domain_term.is_none() => return Err(group_moved_error(&group)),
        Answer::GroupTerm(term) => term,
        other => return Err(unexpected_response_error(&other)),
    };
    let inputs = lane_bounds(manager, stream, part.positions.keys().copied().collect()).await?;
    for (partition, commit) in &mut part.positions {
        commit.id = Some(v1::CommitId { group_term: part.term, ..id });
        commit.input_end = inputs.get(partition).map_or(0, |lane| lane.end);
    }
    Ok(part)
}

/// Returns the stable and end offsets of this region's lanes of a home stream, which cover every acknowledged batch.
async fn lane_bounds(
    manager: &GroupManager,
    stream: StreamId,
    partitions: BTreeSet<u32>,
) -> Result<BTreeMap<u32, v1::LaneCommits>, ApiError> {
    let (catalog, origin) = (manager.catalog().state(), manager.shard_host().local_origin());
    let lanes = partitions.iter().map(|&partition| Lane { stream, partition: Partition(partition), origin });
    let shards = lanes
        .filter(|_| catalog.homes().get(stream).is_some())
        .filter_map(|lane| catalog.shard_of(lane))
        .collect();
    let extents = Box::pin(manager.reads().leader_confirmed_extents(stream, shards)).await?.into_iter();
    let bounds = extents
        .filter(|extent| extent.lane.origin == origin && partitions.contains(&extent.lane.partition.0))
        .map(|extent| {
            let (stable, end) = (extent.last_stable_offset.0, extent.end_offset.0);
            (extent.lane.partition.0, v1::LaneCommits { stable, end, ..Default::default() })
        });
    Ok(bounds.collect())
}

/// Waits until other regions have a waiting commit, and settles it. If that fails, the monitor settles it later.
pub(super) async fn settle_waiting_commit(
    manager: &GroupManager,
    coordinator: &Arc<Coordinator>,
    table: &Mutex<TransactionTable>,
    (tenant, id): &TransactionKey,
    deadline: Instant,
) {
    look_up_log_ends(manager, coordinator, table, *tenant).await;
    let commit =
        table.lock().journal(*tenant).pending().find(|commit| commit.record.waiting_id == *id).cloned();
    let Some(PendingCommit { record, log_ends: Some(log_ends), .. }) = commit else { return };
    for (shard, seq) in log_ends {
        let regions = needed_copies(&manager.catalog().state(), shard, &record) as u32;
        manager
            .gateway()
            .wait_for_regions(
                FramePosition { shard, seq, shard_era: None, tenant_and_hlc: None },
                regions,
                deadline,
            )
            .await;
    }
    settle_commits(manager, coordinator, table, *tenant).await;
}

/// Finds the log positions that other regions must reach for each new record.
pub(super) async fn look_up_log_ends(
    manager: &GroupManager,
    coordinator: &Coordinator,
    table: &Mutex<TransactionTable>,
    tenant: TenantId,
) {
    let (catalog, origin) = (manager.catalog().state(), manager.shard_host().local_origin());
    let mut shards_by_number: Vec<(u64, BTreeSet<ShardId>)> = Vec::new();
    for PendingCommit { record, .. } in
        table.lock().journal(tenant).pending().filter(|commit| commit.log_ends.is_none())
    {
        if record
            .parts
            .iter()
            .any(|part| manager.check_knows_stream(&catalog, StreamId(part.stream_id)).is_err())
        {
            continue;
        }
        let lanes =
            needed_lane_ends(&catalog, origin, record).into_iter().map(|(lane, _)| catalog.shard_of(lane));
        let groups = record.parts.iter().filter(|part| !part.group.is_empty());
        let shards = lanes.chain(groups.map(|part| catalog.shard_of_group(origin, tenant, &part.group)));
        shards_by_number
            .push((record.number, shards.flatten().chain([coordinator.shard_leader.id]).collect()));
    }
    let (writer, all_shards) =
        (&coordinator.row_writer, shards_by_number.iter().flat_map(|(_, shards)| shards).copied().collect());
    if shards_by_number.is_empty() || writer.wait_committed(writer.last_queued_ticket()).await.is_err() {
        return;
    }
    let logs = log_ends_in(manager.reads(), origin.region, &all_shards, SURVEY_TIMEOUT).await;
    for (number, shards) in
        shards_by_number.into_iter().filter(|(_, shards)| shards.is_subset(&logs.confirmed))
    {
        table
            .lock()
            .journal(tenant)
            .set_log_ends(number, shards.into_iter().map(|shard| (shard, logs.ends[&shard])).collect());
    }
}

/// Settles the records that a majority of the regions stores, and deletes those that a forced move has excluded.
pub(super) async fn settle_commits(
    manager: &GroupManager,
    coordinator: &Arc<Coordinator>,
    table: &Mutex<TransactionTable>,
    tenant: TenantId,
) {
    let (catalog, origin) = (manager.catalog().state(), manager.shard_host().local_origin());
    let mut mirrored = BTreeMap::new();
    for PendingCommit { record, log_ends, .. } in table.lock().journal(tenant).pending() {
        let is_mirrored =
            |(&shard, &seq)| copies(manager, &catalog, shard, seq) >= needed_copies(&catalog, shard, record);
        if log_ends.as_ref().is_some_and(|ends| ends.iter().all(is_mirrored)) {
            mirrored.insert(record.number, log_ends.clone());
        }
    }
    // A forced move that the barrier does not reveal begins later, and so finds these records in some region.
    if !mirrored.is_empty() && manager.catalog().read_barrier(CATALOG_PROPOSE_TIMEOUT).await.is_err() {
        mirrored.clear();
    }
    let catalog = manager.catalog().state();
    let is_being_cut = |part: &v1::CommitPart| {
        let home = catalog.homes().get(StreamId(part.stream_id)).filter(|home| home.origin == origin);
        home.and_then(|home| home.pending_move).is_some_and(|pending_move| pending_move.is_forced)
    };
    let judge = |PendingCommit { record, log_ends, .. }: &PendingCommit| {
        if is_excluded(&catalog, origin, record) {
            Verdict::Exclude
        } else if mirrored.get(&record.number) == Some(log_ends) && !written_parts(record).any(is_being_cut) {
            Verdict::Keep
        } else {
            Verdict::Wait
        }
    };
    manager.update_transactions(coordinator, table, |table, now| table.settle_commits(tenant, judge, now));
}

/// Returns the number of regions that store a frame of this region and that a forced move can ask for it.
fn copies(manager: &GroupManager, catalog: &Catalog, shard: ShardId, seq: Seq) -> usize {
    let mirrors = manager.mirrored_positions().regions_with_frame(shard, seq);
    let regions = regions_of_shard(catalog, shard.no);
    regions
        .filter(|region| {
            region.id == shard.origin.region || mirrors.iter().any(|name| name == region.name.as_str())
        })
        .count()
}

fn needed_copies(catalog: &Catalog, shard: ShardId, record: &v1::CommitRecord) -> usize {
    let region_count = regions_of_shard(catalog, shard.no).count();
    let required = required_regions(catalog, written_parts(record).map(|part| part.stream_id)) as usize;
    required.max(region_count / 2 + 1).min(region_count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_needs_a_majority_if_its_streams_cannot_move_together() {
        // An ordinary stream has no region in which it can be cut.
        let regions = |count: u16| (0..count).map(RegionId).collect::<Vec<_>>();
        let waits = |outputs: [u16; 2]| needs_majority(&outputs.map(regions), &[]);
        assert_eq!([[3, 0], [0, 3], [3, 1], [3, 4]].map(waits), [true; 4]);
        assert_eq!([[0, 0], [3, 3], [1, 0], [2, 0], [3, 2]].map(waits), [false; 5]);
        assert!(!needs_majority(&[regions(3), regions(0)], &[regions(2)]));
    }
}
