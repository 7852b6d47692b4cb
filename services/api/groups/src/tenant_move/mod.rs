//! Runs this node's part of the first restriction of a tenant that has streams. See docs/internals/tenant-moves.md.

pub(crate) mod fence;
mod shard_step;

use std::time::Duration;

use futures::future::join_all;
use meridian_coordination::tenant_move::{TENANT_MOVE_FENCE_KEY, TenantMoveFence};
use meridian_metadata::catalog::{CatalogChange, ShardSetChange, TenantMove, TenantMovePhase};
use meridian_reads::state_rows::StateRowQuery;
use meridian_types::ShardId;
use meridian_wire::{ApiError, Reason, v1};

use self::shard_step::complete_step;
use crate::domain::wait_for_catalog;
use crate::manager::GroupManager;

/// Interval between attempts while the tenant's requests wait.
const COPY_POLL_INTERVAL: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// It is long because each attempt reads the whole volume.
const PURGE_RETRY_DELAY: Duration = Duration::from_secs(600);
/// Time after which the first copy is abandoned, so that the tenant's groups continue. It doubles with each attempt.
const FIRST_COPY_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_COPY_TIMEOUT_DOUBLINGS: u32 = 5;

/// Never returns.
pub async fn run_tenant_mover(manager: GroupManager) {
    tokio::join!(move_state(&manager), advance_waiting_moves(&manager));
}

async fn move_state(manager: &GroupManager) {
    let active = || manager.catalog().state().active_tenant_move().cloned();
    loop {
        wait_for_catalog(manager, || active().is_some()).await;
        let Some(pending) = active() else {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        tracing::info!(tenant = %pending.tenant, step = pending.phase.as_str_name(), "tenant move step");
        tokio::select! {
            biased;
            () = wait_for_catalog(manager, || active().is_none_or(|current| current.step != pending.step)) => {}
            () = Box::pin(run_step(manager, &pending)) => {}
            () = Box::pin(abandon_slow_copy(manager, &pending)), if pending.phase == TenantMovePhase::Copying => {}
        }
    }
}

/// Never returns, because this node may become a shard's leader at any time.
async fn run_step(manager: &GroupManager, pending: &TenantMove) {
    let interval = if pending.phase == TenantMovePhase::Copying { COPY_POLL_INTERVAL } else { POLL_INTERVAL };
    let mut must_purge_files = pending.phase == TenantMovePhase::Purging;
    loop {
        if manager.is_ready()
            && let Err(error) = attempt_step(manager, pending, &mut must_purge_files).await
        {
            tracing::debug!(tenant = %pending.tenant, %error, "a step of a tenant move is incomplete; will retry");
        }
        tokio::time::sleep(interval).await;
    }
}

async fn attempt_step(
    manager: &GroupManager,
    pending: &TenantMove,
    must_purge_files: &mut bool,
) -> Result<(), ApiError> {
    let (catalog, host) = (manager.catalog().state(), manager.shard_host());
    let mut shards = pending.shards_of_step(&catalog);
    let mut parts = Vec::new();
    for shard in &shards {
        if shard.origin == host.local_origin()
            && let Some(leader) = host.get(*shard)
            && leader.progress().leader_epoch.is_some()
        {
            parts.push(complete_step(manager, leader, pending));
        }
    }
    join_all(parts).await.into_iter().collect::<Result<(), _>>()?;
    if pending.phase == TenantMovePhase::Copying {
        // A complete copy implies that its sources are fenced, and their mirrors may lag behind other tenants' events.
        shards.retain(|shard| pending.target.contains(shard.no));
    }
    let node = manager.local_node().node;
    let is_confirmed =
        catalog.tenant_move(pending.tenant).is_none_or(|row| row.confirmed_nodes.contains(&node));
    if !is_confirmed && has_completed(manager, shards.clone(), pending.step).await? {
        if *must_purge_files {
            purge_files(manager, shards).await?;
            *must_purge_files = false;
        }
        propose(manager, v1::CatalogAdvanceTenantMove { confirming_node: Some(node.0), ..pending.command() })
            .await?;
    }
    Ok(())
}

/// Removes the purged rows from this node's disk.
async fn purge_files(manager: &GroupManager, shards: Vec<ShardId>) -> Result<(), ApiError> {
    let problem = match manager.shard_host().purge_dead_state_rows(shards.into_iter().collect()).await {
        Ok(None) => return Ok(()),
        Ok(Some(file)) => format!("volume file {file} is corrupt; wait for the scrub, or replace the node"),
        Err(error) => error.to_string(),
    };
    tracing::warn!(problem, "cannot erase a restricted tenant's old group state");
    tokio::time::sleep(PURGE_RETRY_DELAY).await;
    Err(ApiError::new(Reason::Internal, problem))
}

/// Whether all `shards` show that they have completed `step`. Those that this node stores are read locally.
async fn has_completed(manager: &GroupManager, shards: Vec<ShardId>, step: u64) -> Result<bool, ApiError> {
    let query =
        StateRowQuery { key_prefix: TENANT_MOVE_FENCE_KEY.to_vec(), after_key: None, max_rows_per_shard: 1 };
    let pages = manager.reads().read_rows(shards.clone(), &query).await?;
    let fences = pages.iter().filter_map(|(_, rows)| TenantMoveFence::from_row(rows.first()?));
    Ok(fences.filter(|fence| fence.completed_step == step).count() == shards.len())
}

/// Never returns.
async fn abandon_slow_copy(manager: &GroupManager, pending: &TenantMove) {
    tokio::time::sleep(
        FIRST_COPY_TIMEOUT * 2_u32.pow(pending.abandoned_copies.min(MAX_COPY_TIMEOUT_DOUBLINGS)),
    )
    .await;
    loop {
        if let Err(error) =
            propose(manager, v1::CatalogAdvanceTenantMove { abandon: true, ..pending.command() }).await
        {
            tracing::warn!(tenant = %pending.tenant, %error, "the tenant's groups are paused until the catalog is available");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Continues the moves that have waited for something other than a node's confirmation. Never returns.
async fn advance_waiting_moves(manager: &GroupManager) {
    loop {
        wait_for_catalog(manager, || manager.catalog().state().tenant_moves().next().is_some()).await;
        tokio::time::sleep(POLL_INTERVAL).await;
        if manager.region().placement_group_status().1 != Some(manager.local_node().node) {
            continue;
        }
        let (catalog, now) = (manager.catalog().state(), manager.clock().now());
        let commands: Vec<_> = catalog
            .tenant_moves()
            .filter(|row| row.can_advance(&catalog, now))
            .map(TenantMove::command)
            .collect();
        for command in commands {
            if let Err(error) = propose(manager, command).await {
                tracing::debug!(%error, "cannot continue a tenant move; will retry");
            }
        }
    }
}

async fn propose(manager: &GroupManager, command: v1::CatalogAdvanceTenantMove) -> Result<(), ApiError> {
    let change = CatalogChange::ShardSets(ShardSetChange::AdvanceTenantMove(command));
    Box::pin(manager.gateway().propose_change(change)).await.map(drop)
}
