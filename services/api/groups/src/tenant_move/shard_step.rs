//! A shard leader's part in one step of a tenant move. Every part is safe to repeat, and ends by writing the fence row.

use futures::future::try_join_all;
use meridian_coordination::tenant_move::{TenantMoveFence, copy_of_row, row_owner, tenant_row_prefixes};
use meridian_metadata::catalog::{Catalog, TenantMove, TenantMovePhase};
use meridian_shard::ShardHandle;
use meridian_storage::StateRow;
use meridian_types::ShardId;
use meridian_wire::{ApiError, Reason};

use super::ended_logs::{Tombstones, adopt_from_ended_logs};
use crate::compaction::remove_tenant_rows;
use crate::errors::{commit_error_to_api, not_leader_error};
use crate::lookup::{RowSource, wait_until_commits_applied};
use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;

const ROWS_PER_WRITE: usize = 500;
const CONCURRENT_SOURCES: usize = 4;

/// `pending` must be from `catalog`.
pub(super) async fn complete_step(
    manager: &GroupManager,
    catalog: &Catalog,
    leader: ShardHandle,
    pending: &TenantMove,
) -> Result<(), ApiError> {
    let (shard, tenant) = (leader.id, pending.tenant);
    if read_fence(manager, shard.into(), pending).await?.is_some() {
        return Ok(());
    }
    let coordinator = manager.coordinators().for_shard(&leader).ok_or_else(not_leader_error)?;
    // An earlier attempt or leader may have written the fence. A copy that nodes may have confirmed must not start again.
    commit(&coordinator, Vec::new()).await?;
    wait_until_commits_applied(&leader).await?;
    if read_fence(manager, shard.into(), pending).await?.is_some() {
        return Ok(());
    }
    match pending.phase {
        TenantMovePhase::Preparing if shard.no.0 == pending.target.first => {
            Box::pin(adopt_from_ended_logs(manager, catalog, pending)).await?;
        }
        TenantMovePhase::Copying if pending.target.contains(shard.no) => {
            Box::pin(copy_rows(manager, catalog, &coordinator, pending)).await?;
        }
        TenantMovePhase::Copying => {
            coordinator.stop_tenant(tenant, manager.now()).await.map_err(commit_error_to_api)?
        }
        TenantMovePhase::Purging => {
            let transactions = manager.load_transactions(&coordinator).await?;
            transactions.lock().forget_tenant(tenant);
            commit(&coordinator, Vec::new()).await?;
            Box::pin(remove_tenant_rows(manager, shard, tenant)).await?;
        }
        _ => {}
    }
    let fence =
        TenantMoveFence { tenant, step: pending.step, work_end: coordinator.row_writer.committed_seq() };
    commit(&coordinator, vec![fence.to_row()]).await
}

/// Returns the tenant's fence in a log, unless it is from before the step of `pending`.
async fn read_fence(
    manager: &GroupManager,
    log: RowSource,
    pending: &TenantMove,
) -> Result<Option<TenantMoveFence>, ApiError> {
    let rows = manager.scan_rows_of(log, TenantMoveFence::key(pending.tenant)).await?;
    Ok(rows.first().and_then(TenantMoveFence::from_row).filter(|fence| fence.step >= pending.step))
}

/// Returns the fence with which a log has completed exactly the step of `pending`.
pub(super) async fn require_fence(
    manager: &GroupManager,
    log: RowSource,
    pending: &TenantMove,
) -> Result<TenantMoveFence, ApiError> {
    read_fence(manager, log, pending).await?.filter(|fence| fence.step == pending.step).ok_or_else(|| {
        let message = format!(
            "shard {} has not completed the step, or is not mirrored; check `meridian lag`",
            log.shard
        );
        ApiError::new(Reason::NotReady, message)
    })
}

async fn require_fences(
    manager: &GroupManager,
    logs: &[RowSource],
    pending: &TenantMove,
) -> Result<(), ApiError> {
    for logs in logs.chunks(CONCURRENT_SOURCES) {
        let reads: Vec<_> = logs.iter().map(|log| require_fence(manager, *log, pending)).collect();
        try_join_all(reads).await?;
    }
    Ok(())
}

/// Returns the leader's replica of a shard or mirror in this region.
pub(crate) fn leader_replica(manager: &GroupManager, shard: ShardId) -> Result<RowSource, ApiError> {
    let leader = manager.region().placement().shard(shard).and_then(|row| Some(row.leader()?.node));
    let node = leader.ok_or_else(|| manager.reads().shard_unreachable_error(shard))?;
    Ok(RowSource { shard, node: Some(node) })
}

async fn commit(coordinator: &Coordinator, rows: Vec<StateRow>) -> Result<(), ApiError> {
    let writer = &coordinator.row_writer;
    writer.wait_committed(writer.enqueue(rows)).await.map_err(commit_error_to_api)
}

/// Replaces all rows of a target shard with its share of the tenant's rows in this origin's source shards.
async fn copy_rows(
    manager: &GroupManager,
    catalog: &Catalog,
    coordinator: &Coordinator,
    pending: &TenantMove,
) -> Result<(), ApiError> {
    let ShardId { origin, no: target } = coordinator.shard_leader.id;
    let mut sources = Vec::new();
    for no in catalog.shard_range(origin, pending.source).ok_or_else(not_leader_error)?.iter() {
        sources.push(leader_replica(manager, ShardId { origin, no })?);
    }
    // A replica that has applied the fence has the tenant's final rows.
    require_fences(manager, &sources, pending).await?;
    let tombstones = Tombstones::of_ended_logs(manager, catalog, pending).await?;
    commit(coordinator, vec![StateRow::purge_marker(coordinator.shard_leader.progress().applied_seq)])
        .await?;
    let belongs_here = |row: &StateRow| {
        !row.value.is_empty()
            && row_owner(&row.key)
                .is_some_and(|(tenant, name)| pending.target.shard_of_group(tenant, name) == target)
    };
    for sources in sources.chunks(CONCURRENT_SOURCES) {
        let (mut shards, mut scans, mut rows) = (Vec::new(), Vec::new(), Vec::new());
        for &source in sources {
            for prefix in tenant_row_prefixes(pending.tenant) {
                shards.push(source.shard);
                scans.push(manager.scan_rows_of(source, prefix));
            }
        }
        let results = try_join_all(scans).await?;
        for (shard, found) in shards.into_iter().zip(results) {
            let found = found.into_iter().filter(belongs_here);
            rows.extend(found.map(|row| copy_of_row(tombstones.apply(shard, row))));
        }
        // A replica that was removed meanwhile may have returned empty pages.
        require_fences(manager, sources, pending).await?;
        for chunk in rows.chunks(ROWS_PER_WRITE) {
            commit(coordinator, chunk.to_vec()).await?;
        }
    }
    Ok(())
}
