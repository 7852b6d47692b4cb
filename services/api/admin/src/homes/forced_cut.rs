//! Finds the cut of a forced move: fetches what the surviving regions have of the old home's logs, and keeps the
//! greatest set of whole transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_coordination::commit_journal::{CommitJournal, Verdict, journal_key_prefix, written_parts};
use meridian_coordination::stored::{GroupId, decode_group};
use meridian_groups::transactions::journal::{is_excluded, needed_lane_ends};
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::lane_index::query_local_lane_index;
use meridian_reads::log_ends::{RegionLogEnds, extents_on, scan_rows, scan_rows_on, wait_for_replicas};
use meridian_types::home::StreamHome;
use meridian_types::mutant::NodeMutant;
use meridian_types::{Cursor, Lane, NodeId, Origin, RegionId, Seq, ShardId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::timeout;

use super::cut::{
    MAX_CONCURRENT_STREAM_QUERIES, choose_cut_offsets, has_commits, journal_shard, shards_of_stream,
};
use super::survey::{RemoteLanes, survey_log_ends, survey_remote_lanes, wait_for_majority};
use crate::admin::Admin;

/// How long a forced move waits for events that only the old home has. Those that it does not get become late events.
const OLD_HOME_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// A tenant's logs in the old home, as this region has mirrored them.
struct MirroredLogs<'a> {
    admin: &'a Admin,
    catalog: &'a Catalog,
    tenant: TenantId,
    origin: Origin,
    /// The node that has caught up with each shard.
    replicas: BTreeMap<ShardId, NodeId>,
}

/// Returns the commands that end the forced moves of streams with one tenant and one old home. Waits without a timeout.
///
/// # Errors
/// A shard of this region is unreachable.
pub(super) async fn find_forced_cut(
    admin: &Admin,
    streams: &[(Arc<StreamRow>, Arc<StreamHome>)],
) -> Result<Vec<v1::CatalogEndMove>, ApiError> {
    let (catalog, tenant, origin) = (&admin.catalog().state(), streams[0].0.tenant, streams[0].1.origin);
    let shards_of = |row: &StreamRow| shards_of_stream(admin, row, |other| other == origin);
    let mut shards: BTreeSet<ShardId> = streams.iter().flat_map(|(row, _)| shards_of(row)).collect();
    shards.extend(
        catalog.group_state_shards(origin.region, tenant).into_iter().filter(|shard| shard.origin == origin),
    );
    let needs_quorum =
        streams.iter().any(|(row, _)| row.settings.min_regions > 1 || catalog.homes().is_coupled(row.id))
            || has_commits(admin, origin, tenant).await?;
    if origin.is_past(admin.shard_host().local_origin()) {
        // Only the leaders know when a restore has recovered all surviving events.
        Box::pin(admin.reads().leader_confirmed_extents(meridian_types::StreamId(0), shards.clone())).await?;
    }
    let replicas = catch_up(admin, origin, &shards, needs_quorum).await;
    let mut logs = MirroredLogs { admin, catalog, tenant, origin, replicas };
    let (shard, prefix, mut rows) =
        (journal_shard(admin, origin, tenant), journal_key_prefix(tenant), Vec::new());
    if needs_quorum {
        rows = logs.rows(shard, prefix).await?;
    } else if let Some((&shard, &node)) = shard.and_then(|shard| logs.replicas.get_key_value(&shard))
        // Without a quorum, the cut may exclude any commit, so it can rely on an incomplete replica that has none.
        && !Box::pin(scan_rows(admin.reads(), Some(node), shard, prefix)).await?.rows.is_empty()
    {
        return Err(ApiError::new(
            Reason::NotReady,
            "the tenant's first commits arrived during the move, so it must ask the regions again",
        ));
    }
    let mut journal = CommitJournal::from_rows(tenant, &rows);

    // Streams that do not move count too, so that moving them later keeps the same transactions.
    let moving: BTreeSet<StreamId> = streams.iter().map(|(row, _)| row.id).collect();
    let lanes: BTreeSet<Lane> = journal
        .pending()
        .flat_map(|commit| needed_lane_ends(catalog, origin, &commit.record))
        .map(|(lane, _)| lane)
        .collect();
    let ids: BTreeSet<StreamId> =
        lanes.iter().map(|lane| lane.stream).chain(moving.iter().copied()).collect();
    let mut queries = Vec::new();
    for row in ids.into_iter().filter_map(|id| catalog.stream(id)) {
        queries.extend(shards_of(row).into_iter().map(|shard| (row.id, shard)));
    }
    let other_shards =
        queries.iter().map(|(_, shard)| *shard).filter(|shard| !shards.contains(shard)).collect();
    logs.replicas.extend(catch_up(admin, origin, &other_shards, needs_quorum).await);
    let extents = logs.extents(queries).await?;
    let divided_count = logs.count_divided_commits(&journal, &moving);
    let mut remote = RemoteLanes::default();
    if divided_count > 0 {
        remote = Box::pin(survey_remote_lanes(admin, origin, &lanes)).await?;
    }
    logs.settle_complete_commits(&mut journal, &extents, &remote.ends).await?;
    if logs.count_divided_commits(&journal, &moving) < divided_count {
        // A later cut of the other streams may ask other regions, and must keep these commits too.
        remote.replicas.extend(&logs.replicas);
        Box::pin(wait_for_majority(admin, origin, &remote.replicas)).await?;
    }

    let mut extents_by_stream: BTreeMap<StreamId, Vec<StoredLaneExtent>> = BTreeMap::new();
    extents
        .into_values()
        .for_each(|extent| extents_by_stream.entry(extent.lane.stream).or_default().push(extent));
    let mut commands = Vec::new();
    for (row, home) in streams {
        let mut extents = extents_by_stream.remove(&row.id).unwrap_or_default();
        let has_journal = catalog.homes().has_journal(row.id);
        let transactions = match has_journal {
            true => Some(transaction_cut(&logs, (row.id, home), &journal, &extents).await?),
            false => None,
        };
        let origins = home.origins();
        let earlier_homes = shards_of_stream(admin, row, |other| other != origin && origins.contains(&other));
        let earlier = admin.reads().lane_extents(row.id, earlier_homes, None).await?;
        extents.extend(earlier.into_iter().filter(|extent| extent.lane.origin != origin));
        let ends = choose_cut_offsets(row.id, home, !has_journal, &extents).to_bytes().into();
        commands.push(v1::CatalogEndMove {
            stream_id: row.id.0,
            revision: home.revision,
            ends,
            transactions,
            ..Default::default()
        });
    }
    Ok(commands)
}

/// Adds the greatest set of whole transactions to the cut of a failover domain whose home `origin` was lost while out
/// of sync. `replicas` must cover the domain's shards in `origin`.
pub(super) async fn cut_lost_commits(
    admin: &Admin,
    catalog: &Catalog,
    (tenant, origin): (TenantId, Origin),
    replicas: &BTreeMap<ShardId, NodeId>,
    streams: &mut [v1::CatalogEndMove],
) -> Result<(), ApiError> {
    let logs = MirroredLogs { admin, catalog, tenant, origin, replicas: replicas.clone() };
    let rows = logs.rows(journal_shard(admin, origin, tenant), journal_key_prefix(tenant)).await?;
    let mut journal = CommitJournal::from_rows(tenant, &rows);
    let (mut queries, mut cursors) = (Vec::new(), BTreeMap::new());
    for end in &*streams {
        let Some(row) = catalog.stream(StreamId(end.stream_id)) else { continue };
        let shards = shards_of_stream(admin, row, |other| other == origin);
        queries.extend(shards.into_iter().map(|shard| (row.id, shard)));
        cursors.insert(row.id, Cursor::from_bytes(&end.ends).expect("this node encoded the cursor"));
    }
    let mut extents = logs.extents(queries).await?;
    // The mirrors may have grown since the lanes were cut. A cursor omits the lanes without new events.
    for (lane, extent) in &mut extents {
        let earlier = catalog.homes().get(lane.stream).map(|home| home.ordered_end(lane.partition, origin));
        let end = cursors[&lane.stream].next(origin, lane.partition);
        extent.end_offset = end.max(earlier.unwrap_or_default());
    }
    logs.settle_complete_commits(&mut journal, &extents, &BTreeMap::new()).await?;
    for end in streams {
        let stream = StreamId(end.stream_id);
        let (Some(home), Some(cursor)) = (catalog.homes().get(stream), cursors.get(&stream)) else {
            continue;
        };
        let mut cut = transaction_cut(&logs, (stream, home), &journal, &[]).await?;
        for (lane, lane_end) in cursor.lanes().filter(|(lane, _)| lane.origin == origin) {
            let settled = journal.settled(stream, "").and_then(|part| part.lanes.get(&lane.partition.0));
            let mut commits = settled.cloned().unwrap_or_default();
            // Other homes decided the transactions of earlier terms, whatever this journal says.
            let stable = commits.stable.max(catalog.excludable_from(lane).0);
            commits.producer_ends.retain(|_, end| *end > stable);
            (commits.stable, commits.end) = (stable, lane_end.0);
            if stable < commits.end {
                cut.lanes.insert(lane.partition.0, commits);
            }
        }
        end.transactions = Some(cut);
    }
    Ok(())
}

/// Waits until this region has everything of `shards` that the surviving regions report. With `needs_quorum`, so many
/// regions must report that every majority contains one of them.
async fn catch_up(
    admin: &Admin,
    old_home: Origin,
    shards: &BTreeSet<ShardId>,
    needs_quorum: bool,
) -> BTreeMap<ShardId, NodeId> {
    let (mut reports, optional) = Box::pin(survey_log_ends(admin, old_home, shards, needs_quorum)).await;
    let required_ends = highest_ends(&reports);
    if let Some(report) = optional {
        reports.insert(old_home.region, report);
        let all_ends = highest_ends(&reports);
        if let Ok(replicas) =
            timeout(OLD_HOME_CATCH_UP_TIMEOUT, wait_for_replicas(admin.reads(), &all_ends)).await
        {
            return replicas;
        }
    }
    wait_for_replicas(admin.reads(), &required_ends).await
}

fn highest_ends(reports: &BTreeMap<RegionId, RegionLogEnds>) -> BTreeMap<ShardId, Seq> {
    let mut highest: BTreeMap<ShardId, Seq> = BTreeMap::new();
    for (&shard, &seq) in reports.values().flat_map(|report| &report.ends) {
        let end = highest.entry(shard).or_default();
        *end = seq.max(*end);
    }
    highest
}

impl MirroredLogs<'_> {
    async fn rows(
        &self,
        shard: Option<ShardId>,
        prefix: Vec<u8>,
    ) -> Result<Vec<meridian_storage::StateRow>, ApiError> {
        match shard.and_then(|shard| self.replicas.get_key_value(&shard)) {
            Some((&shard, &node)) => Box::pin(scan_rows_on(self.admin.reads(), node, shard, prefix)).await,
            None => Ok(Vec::new()),
        }
    }

    async fn extents(
        &self,
        queries: Vec<(StreamId, ShardId)>,
    ) -> Result<BTreeMap<Lane, StoredLaneExtent>, ApiError> {
        let query = |(stream, shard): (StreamId, ShardId)| {
            extents_on(self.admin.reads(), self.replicas[&shard], shard, stream)
        };
        let extents =
            futures::stream::iter(queries).map(query).buffer_unordered(MAX_CONCURRENT_STREAM_QUERIES);
        Ok(extents.try_concat().await?.into_iter().map(|extent| (extent.lane, extent)).collect())
    }

    /// Returns the first offset of each open transaction by producer ID, in a lane that had one when it ended at `end`.
    async fn open_starts(&self, lane: Lane, end: u64) -> Result<BTreeMap<i64, u64>, ApiError> {
        let retry = || ApiError::new(Reason::NotReady, "cannot list the open transactions at the cut yet");
        let node =
            *self.catalog.shard_of(lane).and_then(|shard| self.replicas.get(&shard)).ok_or_else(retry)?;
        let reads = self.admin.reads();
        let request = v1::ReadLaneIndexRequest { lists_open_transactions: true, ..Default::default() };
        let response = if node == reads.local_node().node {
            query_local_lane_index(reads, lane, &request).await?
        } else {
            Box::pin(reads.peers().query_lane_index(node, lane, &request)).await.map_err(|_| retry())?
        };
        let mut transactions = response.open_transactions;
        transactions.retain(|open| open.lane == Some(lane.into()) && open.lane_end == end);
        if transactions.is_empty() {
            return Err(retry());
        }
        Ok(transactions.iter().map(|open| (open.producer_id, open.first)).collect())
    }

    /// Counts the waiting commits that wrote both to a `moving` stream and to a home stream that stays.
    fn count_divided_commits(&self, journal: &CommitJournal, moving: &BTreeSet<StreamId>) -> usize {
        let moves = |part: &v1::CommitPart| moving.contains(&StreamId(part.stream_id));
        let stays = |part: &v1::CommitPart| {
            let home = self.catalog.homes().get(StreamId(part.stream_id));
            !moves(part) && home.is_some_and(|home| home.origin == self.origin)
        };
        let waiting =
            journal.pending().map(|commit| &commit.record).filter(|record| !record.waiting_id.is_empty());
        waiting.filter(|record| written_parts(record).any(moves) && written_parts(record).any(stays)).count()
    }

    /// Settles the commits whose events, input and groups are all mirrored. A lane that this region does not store counts
    /// as mirrored, unless `remote_ends` has it.
    async fn settle_complete_commits(
        &self,
        journal: &mut CommitJournal,
        extents: &BTreeMap<Lane, StoredLaneExtent>,
        remote_ends: &BTreeMap<Lane, u64>,
    ) -> Result<(), ApiError> {
        let Self { catalog, tenant, origin, .. } = *self;
        let group_of = |part: &v1::CommitPart| GroupId {
            tenant,
            name: part.group.clone(),
            stream: StreamId(part.stream_id),
        };
        let mut group_terms = BTreeMap::new();
        for part in
            journal.pending().flat_map(|commit| &commit.record.parts).filter(|part| !part.group.is_empty())
        {
            group_terms.insert(group_of(part), 0);
        }
        group_terms.retain(|id, _| !catalog.is_stream_deleted(id.stream));
        for (id, term) in &mut group_terms {
            let rows = self.rows(catalog.shard_of_group(origin, tenant, &id.name), id.group_key()).await?;
            *term = rows.first().and_then(|row| decode_group(&row.value)).map_or(0, |group| group.term);
        }
        let is_mirrored = |(lane, end): (Lane, u64)| {
            let is_stored_here =
                catalog.shard_of(lane).is_some_and(|shard| self.replicas.contains_key(&shard));
            match is_stored_here {
                true => end <= extents.get(&lane).map_or(0, |extent| extent.end_offset.0),
                false => remote_ends.get(&lane).is_none_or(|stored| end <= *stored),
            }
        };
        journal.settle(|commit| {
            let is_complete = !is_excluded(catalog, origin, &commit.record)
                && needed_lane_ends(catalog, origin, &commit.record).into_iter().all(is_mirrored)
                && commit
                    .record
                    .parts
                    .iter()
                    .all(|part| group_terms.get(&group_of(part)).is_none_or(|term| *term >= part.term));
            if is_complete || NodeMutant::CutNotClosed.is_enabled() { Verdict::Keep } else { Verdict::Wait }
        });
        Ok(())
    }
}

/// Describes the settled commits of one stream for the catalog.
async fn transaction_cut(
    logs: &MirroredLogs<'_>,
    (stream, home): (StreamId, &StreamHome),
    journal: &CommitJournal,
    extents: &[StoredLaneExtent],
) -> Result<v1::CatalogTransactionCut, ApiError> {
    let settled = journal.settled(stream, "");
    let mut lanes = BTreeMap::new();
    for StoredLaneExtent { lane, end_offset, last_stable_offset, .. } in extents {
        let mut commits =
            settled.and_then(|part| part.lanes.get(&lane.partition.0)).cloned().unwrap_or_default();
        let stable = commits.stable.max(logs.catalog.excludable_from(*lane).0).min(end_offset.0);
        (commits.stable, commits.end) = (stable, end_offset.0);
        // A transaction from before the journal can still be open. The commits behind it have only their markers.
        if last_stable_offset.0 < stable {
            commits.open_starts = logs.open_starts(*lane, end_offset.0).await?;
            commits.open_starts.retain(|_, first| *first < stable);
        }
        if stable.min(last_stable_offset.0) < commits.end {
            lanes.insert(lane.partition.0, commits);
        }
    }
    Ok(v1::CatalogTransactionCut {
        origin: Some(home.origin.into()),
        term: home.term.into(),
        last_commit: settled.map_or(0, |part| part.number),
        journal_end: journal.last_number(),
        lanes,
    })
}
