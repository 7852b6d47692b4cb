//! A shard leader's part in one step of a tenant move. Every part is safe to repeat, and ends by writing the fence row.

use meridian_coordination::tenant_move::{TenantMoveFence, copy_of_row, row_owner, tenant_row_prefixes};
use meridian_metadata::catalog::{Catalog, TenantMove, TenantMovePhase};
use meridian_reads::state_rows::StateRowQuery;
use meridian_region::LeaderLocation;
use meridian_shard::ShardHandle;
use meridian_storage::StateRow;
use meridian_types::{NodeId, ShardId};
use meridian_wire::ApiError;

use super::fence::{catalog_of_coordinator, read_fence};
use crate::compaction::compact_group_rows;
use crate::errors::{commit_error_to_api, not_leader_error};
use crate::lookup::{RowSource, wait_until_commits_applied};
use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;

const ROWS_PER_COPIED_PAGE: usize = 500;

pub(super) async fn complete_step(
    manager: &GroupManager,
    leader: ShardHandle,
    pending: &TenantMove,
) -> Result<(), ApiError> {
    let coordinator = manager.coordinators().for_shard(&leader).ok_or_else(not_leader_error)?;
    let catalog = catalog_of_coordinator(manager, &coordinator).await?;
    if catalog.tenant_move(pending.tenant).is_none_or(|current| current.step != pending.step) {
        return Err(not_leader_error());
    }
    // An interrupted attempt may have queued the fence row. A copy that nodes may have confirmed must not start again.
    commit(&coordinator, Vec::new()).await?;
    wait_until_commits_applied(&leader).await?;
    if read_fence(manager, leader.id.into()).await?.completed_step >= pending.step {
        return Ok(());
    }
    if pending.phase == TenantMovePhase::Purging {
        Box::pin(compact_group_rows(manager, leader.id, Some(pending.tenant))).await?;
    } else if pending.phase == TenantMovePhase::Copying && pending.target.contains(leader.id.no) {
        Box::pin(copy_rows(manager, &catalog, &coordinator, pending)).await?;
    }
    let fence = TenantMoveFence { generation: coordinator.generation, completed_step: pending.step };
    commit(&coordinator, vec![fence.to_row()]).await
}

async fn commit(coordinator: &Coordinator, rows: Vec<StateRow>) -> Result<(), ApiError> {
    let writer = &coordinator.row_writer;
    writer.wait_committed(writer.enqueue(rows)).await.map_err(commit_error_to_api)
}

/// Replaces all rows of a target shard with its share of the tenant's rows in this region's default shards.
async fn copy_rows(
    manager: &GroupManager,
    catalog: &Catalog,
    coordinator: &Coordinator,
    pending: &TenantMove,
) -> Result<(), ApiError> {
    let ShardId { origin, no: target } = coordinator.shard_leader.id;
    let mut sources = Vec::new();
    for no in catalog.shard_range(origin, None).ok_or_else(not_leader_error)?.iter() {
        let shard = ShardId { origin, no };
        let node = match manager.region().leader_location(shard) {
            LeaderLocation::Local(_) => manager.local_node().node,
            LeaderLocation::Remote(node) => node,
            LeaderLocation::NoLeader => return Err(not_leader_error()),
        };
        check_fenced(manager, shard, node, pending).await?;
        sources.push((shard, node));
    }
    let fence = TenantMoveFence { generation: coordinator.generation, completed_step: 0 };
    let purge = StateRow::purge_marker(coordinator.shard_leader.progress().applied_seq);
    commit(coordinator, vec![fence.to_row(), purge]).await?;
    let belongs_here = |row: &StateRow| {
        row_owner(&row.key)
            .is_some_and(|(tenant, name)| pending.target.shard_of_group(tenant, name) == target)
    };
    for (shard, node) in sources {
        for key_prefix in tenant_row_prefixes(pending.tenant) {
            let mut query =
                StateRowQuery { key_prefix, after_key: None, max_rows_per_shard: ROWS_PER_COPIED_PAGE };
            loop {
                let page = read_page(manager, shard, node, &query).await?;
                let Some(last) = page.last() else { break };
                query.after_key = Some(last.key.to_vec());
                let rows: Vec<StateRow> = page.into_iter().filter(belongs_here).map(copy_of_row).collect();
                commit(coordinator, rows).await?;
            }
        }
        // A replica that was removed meanwhile may have returned empty pages.
        check_fenced(manager, shard, node, pending).await?;
    }
    Ok(())
}

/// Checks that `node` has applied the shard's fence, and so has the tenant's final rows.
async fn check_fenced(
    manager: &GroupManager,
    shard: ShardId,
    node: NodeId,
    pending: &TenantMove,
) -> Result<(), ApiError> {
    let fence = read_fence(manager, RowSource { shard, node: Some(node) }).await?;
    if fence.completed_step == pending.step { Ok(()) } else { Err(not_leader_error()) }
}

async fn read_page(
    manager: &GroupManager,
    shard: ShardId,
    node: NodeId,
    query: &StateRowQuery,
) -> Result<Vec<StateRow>, ApiError> {
    let reads = manager.reads();
    let mut pages = if node == manager.local_node().node {
        reads.read_local_rows(vec![shard], query.clone()).await?
    } else {
        reads.read_remote_rows(node, vec![shard], query).await.unwrap_or_default().0
    };
    pages.pop().map(|(_, rows)| rows).ok_or_else(|| reads.shard_unreachable_error(shard))
}
