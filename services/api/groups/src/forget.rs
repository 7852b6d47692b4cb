//! Compacts the stored state of groups. Once many rows of deleted groups have accumulated in a log, the live rows are
//! rewritten and all older rows are discarded.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_coordination::census::Census;
use meridian_region::Route;
use meridian_storage::KeptRow;
use meridian_types::ShardId;
use meridian_wire::ApiError;
use tokio::time::MissedTickBehavior;

use super::find::until_applied;
use super::refusals::{not_kept, not_leader};
use crate::manager::GroupManager;
use meridian_reads::kept_rows::Wanted;

/// Interval between row counts of the shards that this node leads.
const COUNT_EVERY: Duration = Duration::from_secs(3600);
/// Rows that are read and rewritten per step. Other writers to the shard wait for at most one step.
const ROWS_AT_ONCE: usize = 500;
/// Maximum number of groups that are looked up in other logs concurrently.
const ASKS: usize = 16;

/// Periodically compacts the group state of the shards that this node leads. Never returns.
pub async fn keep_logs_of_groups_short(manager: GroupManager) {
    let mut counts = tokio::time::interval(COUNT_EVERY);
    counts.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        counts.tick().await;
        let home = manager.host().home();
        for shard in manager.host().all() {
            if shard.id.origin != home || shard.progress().leads.is_none() {
                continue;
            }
            if let Err(error) = Box::pin(forget_rows(&manager, shard.id)).await {
                tracing::debug!(shard = %shard.id, %error, "failed to remove the stored state of deleted groups; will retry");
            }
        }
    }
}

async fn forget_rows(manager: &GroupManager, shard: ShardId) -> Result<(), ApiError> {
    let Route::Here(leader) = manager.region().route(shard) else { return Err(not_leader()) };
    until_applied(&leader).await?;
    // Rows written after this point survive the compaction.
    let through = leader.progress().applied;
    let census = count_rows(manager, shard).await?;
    if !census.is_worth_it() {
        return Ok(());
    }
    let coordinator = manager.coordinators().of(&leader).ok_or_else(not_leader)?;
    let keeper = &coordinator.keeper;
    let mut after = None;
    loop {
        let again = keeper.keep_again();
        again.until_readable().await.map_err(not_kept)?;
        until_applied(&leader).await?;
        let mut rows = rows_after(manager, shard, after).await?;
        after = next_of(&rows);
        rows.retain(|row| census.stays(row));
        keeper.until_kept(again.keep(rows)).await.map_err(not_kept)?;
        if after.is_none() {
            break;
        }
    }
    let ticket = keeper.keep(vec![KeptRow::forget(through)]);
    keeper.until_kept(ticket).await.map_err(not_kept)?;
    tracing::info!(%shard, "removed the stored state of deleted groups from the log");
    Ok(())
}

async fn count_rows(manager: &GroupManager, shard: ShardId) -> Result<Census, ApiError> {
    let (state, mut census, mut after) = (manager.catalog().state(), Census::default(), None);
    loop {
        let rows = rows_after(manager, shard, after).await?;
        rows.iter().for_each(|row| census.add(row, |stream| state.is_deleted(stream)));
        after = next_of(&rows);
        if after.is_none() {
            break;
        }
    }
    let asked = futures::stream::iter(census.deleted()).map(|id| async move {
        let is_known = manager.is_in_other_logs(&id).await?;
        Ok::<_, ApiError>((!is_known).then_some(id))
    });
    let forgotten: Vec<_> = asked.buffer_unordered(ASKS).try_collect().await?;
    forgotten.iter().flatten().for_each(|id| census.forget(id));
    Ok(census)
}

/// Returns the next page of rows of a shard that this node leads.
async fn rows_after(
    manager: &GroupManager,
    shard: ShardId,
    after: Option<Vec<u8>>,
) -> Result<Vec<KeptRow>, ApiError> {
    let wanted = Wanted { prefix: Vec::new(), after, limit: ROWS_AT_ONCE };
    let rows = manager.reads().kept_here(vec![shard], wanted).await?;
    Ok(rows.into_iter().flat_map(|(_, rows)| rows).collect())
}

/// Returns the key after which the next page starts, or `None` if `rows` is the last page.
fn next_of(rows: &[KeptRow]) -> Option<Vec<u8>> {
    rows.last().filter(|_| rows.len() == ROWS_AT_ONCE).map(|row| row.key.to_vec())
}
