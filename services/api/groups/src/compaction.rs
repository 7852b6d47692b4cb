//! Compacts the stored state of groups. Once many rows of deleted groups have accumulated in a log, the live rows are
//! rewritten and all older rows are discarded.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_coordination::compaction::CompactionPlan;
use meridian_coordination::tenant_move::row_owner;
use meridian_region::LeaderLocation;
use meridian_storage::StateRow;
use meridian_types::{ShardId, TenantId};
use meridian_wire::ApiError;
use tokio::time::MissedTickBehavior;

use super::errors::{commit_error_to_api, not_leader_error};
use super::lookup::wait_until_commits_applied;
use crate::content_keys::drop_unused_keys;
use crate::manager::GroupManager;
use meridian_reads::state_rows::StateRowQuery;

/// Interval at which the shards that this node leads are checked for group rows to compact.
const COMPACTION_SCAN_INTERVAL: Duration = Duration::from_secs(3600);
/// Rows that are read and rewritten per step. Other writers to the shard wait for at most one step.
const ROWS_PER_COMPACTION_STEP: usize = 500;
/// Maximum number of deleted groups that are looked up concurrently in the logs of other regions and incarnations.
const MAX_CONCURRENT_GROUP_LOOKUPS: usize = 16;

/// Periodically compacts the group state of the shards that this node leads. Never returns.
pub async fn run_group_compaction(manager: GroupManager) {
    let mut ticker = tokio::time::interval(COMPACTION_SCAN_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let local_origin = manager.shard_host().local_origin();
        for shard in manager.shard_host().all_shards() {
            if shard.id.origin != local_origin || shard.progress().leader_epoch.is_none() {
                continue;
            }
            if let Err(error) = Box::pin(compact_group_rows(&manager, shard.id, None)).await {
                tracing::debug!(shard = %shard.id, %error, "failed to remove the stored state of deleted groups; will retry");
            }
        }
    }
}

/// Compacts a shard's rows if that is worthwhile, or if the rows of `moved_tenant` must be removed.
pub(crate) async fn compact_group_rows(
    manager: &GroupManager,
    shard: ShardId,
    moved_tenant: Option<TenantId>,
) -> Result<(), ApiError> {
    compact(manager, shard, moved_tenant, moved_tenant.is_some()).await
}

/// Compacts a shard's rows, however few are obsolete.
pub(crate) async fn rewrite_group_rows(manager: &GroupManager, shard: ShardId) -> Result<(), ApiError> {
    compact(manager, shard, None, true).await
}

async fn compact(
    manager: &GroupManager,
    shard: ShardId,
    moved_tenant: Option<TenantId>,
    is_forced: bool,
) -> Result<(), ApiError> {
    // An incomplete copy has rows that look obsolete, and is purged by the next attempt.
    if manager.catalog().state().has_staged_rows(shard.no) {
        return if is_forced { Err(not_leader_error()) } else { Ok(()) };
    }
    let _guard = manager.row_compaction_lock().write().await;
    let has_moved =
        |row: &StateRow| row_owner(&row.key).is_some_and(|(tenant, _)| Some(tenant) == moved_tenant);
    let LeaderLocation::Local(leader) = manager.region().leader_location(shard) else {
        return Err(not_leader_error());
    };
    wait_until_commits_applied(&leader).await?;
    // Rows written after this point survive the compaction.
    let cutoff_seq = leader.progress().applied_seq;
    // An adoption can span several frames. The plan must see its main row, or it would discard the earlier rows.
    let running = manager.coordinators().all().into_iter().find(|other| other.shard_leader.id == shard);
    if let Some(coordinator) = running {
        let writer = &coordinator.row_writer;
        writer.wait_committed(writer.last_queued_ticket()).await.map_err(commit_error_to_api)?;
        wait_until_commits_applied(&leader).await?;
    }
    let compaction_plan = plan_compaction(manager, shard).await?;
    if !is_forced && !compaction_plan.should_compact() {
        return Ok(());
    }
    let coordinator = manager.coordinators().for_shard(&leader).ok_or_else(not_leader_error)?;
    let writer = &coordinator.row_writer;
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
    tracing::info!(%shard, "removed the stored state of deleted groups from the log");
    Ok(())
}

async fn plan_compaction(manager: &GroupManager, shard: ShardId) -> Result<CompactionPlan, ApiError> {
    let (state, mut compaction_plan, mut after) =
        (manager.catalog().state(), CompactionPlan::default(), None);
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
    let lookups = futures::stream::iter(compaction_plan.deleted_groups()).map(|id| async move {
        let exists_elsewhere = manager.exists_in_other_origins(&id).await?;
        Ok::<_, ApiError>((!exists_elsewhere).then_some(id))
    });
    let removable_groups: Vec<_> =
        lookups.buffer_unordered(MAX_CONCURRENT_GROUP_LOOKUPS).try_collect().await?;
    removable_groups.iter().flatten().for_each(|id| compaction_plan.drop_tombstone(id));
    drop_unused_keys(manager, shard, &mut compaction_plan).await?;
    Ok(compaction_plan)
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
