//! Compacts the stored state of groups. The live rows of a log are rewritten and all older rows are discarded, which
//! frees space and erases deleted content.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_coordination::commit_journal::{CommitJournal, journal_key_prefix};
use meridian_coordination::compaction::CompactionPlan;
use meridian_coordination::stored::GroupId;
use meridian_coordination::tenant_move::row_owner;
use meridian_coordination::transactions::TRANSACTION_COORDINATOR_GROUP_NAME;
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::log_ends::scan_rows;
use meridian_reads::state_rows::StateRowQuery;
use meridian_region::LeaderLocation;
use meridian_storage::StateRow;
use meridian_types::{Origin, ShardId, TenantId};
use meridian_wire::v1::ask_group_request::Ask;
use meridian_wire::{ApiError, v1};
use tokio::time::{Instant, sleep};

use super::errors::{commit_error_to_api, invalid_argument, not_leader_error};
use super::lookup::wait_until_commits_applied;
use crate::content_keys::drop_unused_keys;
use crate::manager::GroupManager;

/// Bounds of the interval at which a node looks for rows to compact.
const SCAN_INTERVAL_BOUNDS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3600));
/// Shorter than the longest interval, so that frequent restarts do not prevent all scans.
const FIRST_SCAN_DELAY: Duration = Duration::from_secs(600);
/// Limits the work of short intervals: a node rests for this multiple of a scan's duration, up to the longest interval.
const REST_TO_SCAN_DURATION_RATIO: u32 = 10;
/// Rows that are read and rewritten per step. Other writers to the shard wait for at most one step.
const ROWS_PER_COMPACTION_STEP: usize = 500;
/// Maximum number of deleted groups that are looked up concurrently in the logs of other regions and incarnations.
const MAX_CONCURRENT_GROUP_LOOKUPS: usize = 16;

/// Periodically compacts the group state of the shards that this node leads, so that deleted and replaced rows are
/// purged within `purge_within`. Removes the purged rows of all shards from this node's index files. Never returns.
pub async fn run_group_compaction(manager: GroupManager, purge_within: Duration) {
    let (min_interval, max_interval) = SCAN_INTERVAL_BOUNDS;
    let interval = (purge_within / 4).clamp(min_interval, max_interval);
    let mut delay = interval.min(FIRST_SCAN_DELAY);
    loop {
        sleep(delay).await;
        let (local_origin, reader) = (manager.shard_host().local_origin(), manager.shard_host().reader());
        let mut scan_duration = Duration::ZERO;
        for shard in manager.shard_host().all_shards() {
            if shard.id.origin != local_origin || shard.progress().leader_epoch.is_none() {
                continue;
            }
            let (start, age) = (Instant::now(), age_of_replaced_rows(&manager, shard.id).await);
            let is_old = age.is_some_and(|age| age >= purge_within / 2);
            match Box::pin(compact_if_due(&manager, shard.id, is_old)).await {
                // A failure mostly waits, and must not delay the next attempt.
                Ok(()) => scan_duration += start.elapsed(),
                Err(error) if age.is_some_and(|age| age >= purge_within.max(max_interval)) => {
                    tracing::warn!(shard = %shard.id, %error, "the erasure of deleted group state is overdue; will retry");
                }
                Err(error) => {
                    tracing::debug!(shard = %shard.id, %error, "failed to remove deleted group state; will retry");
                }
            }
        }
        if let Err(error) = run_blocking(move || reader.compact_purged_state_rows()).await {
            tracing::warn!(%error, "failed to remove deleted group state from the index's files; will retry");
        }
        delay = (scan_duration * REST_TO_SCAN_DURATION_RATIO).clamp(interval, max_interval);
    }
}

/// Returns for how long a shard's log has held replaced rows, if it has any and the index is readable.
async fn age_of_replaced_rows(manager: &GroupManager, shard: ShardId) -> Option<Duration> {
    let reader = manager.shard_host().reader();
    let since = run_blocking(move || reader.state_rows_superseded_since(shard)).await.ok()??;
    // The log's time is in the future if a clock was ahead, which must not postpone the purge.
    Some(Duration::from_millis(manager.reads().clock().now().0.abs_diff(since.0)))
}

async fn compact_if_due(manager: &GroupManager, shard: ShardId, has_old_rows: bool) -> Result<(), ApiError> {
    // This plan is made without the lock, for which a stream's move would wait.
    let is_due = has_old_rows || plan_compaction(manager, shard).await?.should_compact();
    if is_due { rewrite_group_rows(manager, shard).await } else { Ok(()) }
}

/// Removes the rows of a tenant that has moved to other shards.
pub(crate) async fn remove_tenant_rows(
    manager: &GroupManager,
    shard: ShardId,
    tenant: TenantId,
) -> Result<(), ApiError> {
    compact(manager, shard, Some(tenant)).await
}

/// Compacts a shard's rows, however few are obsolete.
pub(crate) async fn rewrite_group_rows(manager: &GroupManager, shard: ShardId) -> Result<(), ApiError> {
    compact(manager, shard, None).await
}

/// Has the leader of this region's shard `number` write all its rows again.
///
/// # Errors
/// A temporary error if the shard has no leader, or cannot write.
pub async fn request_rewrite(manager: &GroupManager, number: u32) -> Result<(), ApiError> {
    match manager.region().leader_location(local_shard(manager, number)?) {
        LeaderLocation::Local(_) => Box::pin(rewrite_led_shard(manager, number)).await,
        LeaderLocation::Remote(node) => {
            let request = v1::AskGroupRequest { ask: Some(Ask::RewriteShard(number)), ..Default::default() };
            manager.send_to_node(node, &request).await.map(drop)
        }
        LeaderLocation::NoLeader => Err(not_leader_error()),
    }
}

pub(crate) async fn rewrite_led_shard(manager: &GroupManager, number: u32) -> Result<(), ApiError> {
    let shard = local_shard(manager, number)?;
    // A tenant move may be waiting for the repair that asks for this, and its unfinished copy cannot be compacted.
    if manager.catalog().state().has_staged_rows(shard.no) {
        return Ok(());
    }
    rewrite_group_rows(manager, shard).await
}

fn local_shard(manager: &GroupManager, number: u32) -> Result<ShardId, ApiError> {
    let origin = manager.shard_host().local_origin();
    let shard = manager.catalog().state().shards_of(origin).find(|shard| u32::from(shard.no.0) == number);
    shard.ok_or_else(|| {
        invalid_argument(format!("this region has no shard {number}; see `meridian shard list`"))
    })
}

async fn compact(
    manager: &GroupManager,
    shard: ShardId,
    moved_tenant: Option<TenantId>,
) -> Result<(), ApiError> {
    // An incomplete copy has rows that look obsolete, and is purged by the next attempt.
    if manager.catalog().state().has_staged_rows(shard.no) {
        return Err(not_leader_error());
    }
    let _guard = manager.row_compaction_lock().write().await;
    let has_moved =
        |row: &StateRow| row_owner(&row.key).is_some_and(|(tenant, _)| Some(tenant) == moved_tenant);
    let LeaderLocation::Local(leader) = manager.region().leader_location(shard) else {
        return Err(not_leader_error());
    };
    // All steps use the coordinator of one epoch. Otherwise the marker could replace that of a leader in between, which has
    // a higher cutoff.
    let coordinator = manager.coordinators().for_shard(&leader).ok_or_else(not_leader_error)?;
    let writer = &coordinator.row_writer;
    wait_until_commits_applied(&leader).await?;
    // Rows written after this point survive the compaction.
    let cutoff_seq = leader.progress().applied_seq;
    // An adoption can span several frames. The plan must see its main row, or it would discard the earlier rows.
    writer.wait_committed(writer.last_queued_ticket()).await.map_err(commit_error_to_api)?;
    wait_until_commits_applied(&leader).await?;
    let compaction_plan = plan_compaction(manager, shard).await?;
    let mut after_key = None;
    loop {
        let rewrite = writer.begin_rewrite();
        rewrite.wait_for_earlier_writes().await.map_err(commit_error_to_api)?;
        wait_until_commits_applied(&leader).await?;
        let rows = read_row_page(manager, shard, after_key).await?;
        after_key = next_page_key(&rows);
        let rows: Vec<StateRow> = rows
            .into_iter()
            .filter(|row| !has_moved(row))
            .filter_map(|row| compaction_plan.rewrite(row))
            .collect();
        writer.wait_committed(rewrite.enqueue(rows)).await.map_err(commit_error_to_api)?;
        if after_key.is_none() {
            break;
        }
    }
    let write_ticket = writer.enqueue(vec![StateRow::purge_marker(cutoff_seq)]);
    writer.wait_committed(write_ticket).await.map_err(commit_error_to_api)?;
    tracing::info!(%shard, "removed deleted group state from the log");
    Ok(())
}

async fn plan_compaction(manager: &GroupManager, shard: ShardId) -> Result<CompactionPlan, ApiError> {
    let (state, mut after) = (manager.catalog().state(), None);
    let mut compaction_plan =
        CompactionPlan::new(state.recently_deleted_streams().map(|row| row.id).collect());
    loop {
        let rows = read_row_page(manager, shard, after).await?;
        for row in &rows {
            compaction_plan
                .drop_if_discarded(row, |stream, number| state.is_generation_discarded(stream, number));
            compaction_plan.add_row(row, |stream| state.is_stream_deleted(stream));
        }
        after = next_page_key(&rows);
        if after.is_none() {
            break;
        }
    }
    let deleted_groups = without_journalled_groups(manager, compaction_plan.deleted_groups()).await;
    let lookups = futures::stream::iter(deleted_groups).map(|id| async move {
        let exists_elsewhere = manager.exists_in_other_origins(&id).await?;
        Ok::<_, ApiError>((!exists_elsewhere).then_some(id))
    });
    let removable_groups: Vec<_> =
        lookups.buffer_unordered(MAX_CONCURRENT_GROUP_LOOKUPS).try_collect().await?;
    compaction_plan.drop_tombstones(&Vec::from_iter(removable_groups.into_iter().flatten()));
    drop_unused_keys(manager, shard, &mut compaction_plan).await?;
    Ok(compaction_plan)
}

/// Omits the groups that a commit journal may name. Without its tombstone, a new group of the same name would repeat
/// the term of the journal's positions, and a failover would move it to them.
async fn without_journalled_groups(manager: &GroupManager, groups: Vec<GroupId>) -> BTreeSet<GroupId> {
    let (catalog, mut groups) = (manager.catalog().state(), BTreeSet::from_iter(groups));
    let origins: Vec<Origin> = catalog.regions().flat_map(|region| region.origins()).collect();
    for tenant in groups.iter().map(|id| id.tenant).collect::<BTreeSet<_>>() {
        for &origin in &origins {
            let shard = catalog.shard_of_group(origin, tenant, TRANSACTION_COORDINATOR_GROUP_NAME);
            let Some(shard) = shard.filter(|shard| manager.has_replicas(*shard)) else { continue };
            match Box::pin(scan_rows(manager.reads(), None, shard, journal_key_prefix(tenant))).await {
                Ok(replica) if replica.is_complete => {
                    CommitJournal::with_later_records(tenant, &replica.rows)
                        .groups()
                        .for_each(|id| _ = groups.remove(&id))
                }
                _ => groups.retain(|id| id.tenant != tenant),
            }
        }
    }
    groups
}

/// Returns the next page of rows of a shard that this node leads.
async fn read_row_page(
    manager: &GroupManager,
    shard: ShardId,
    after_key: Option<Vec<u8>>,
) -> Result<Vec<StateRow>, ApiError> {
    let query =
        StateRowQuery { key_prefix: Vec::new(), after_key, max_rows_per_shard: ROWS_PER_COMPACTION_STEP };
    let rows = manager.reads().read_local_rows(vec![shard], query).await?;
    Ok(rows.into_iter().flat_map(|(_, rows)| rows).collect())
}

/// Returns the key after which the next page starts, or `None` if `rows` is the last page.
fn next_page_key(rows: &[StateRow]) -> Option<Vec<u8>> {
    rows.last().filter(|_| rows.len() == ROWS_PER_COMPACTION_STEP).map(|row| row.key.to_vec())
}
