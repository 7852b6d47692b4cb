//! Keeps coordinators from serving a tenant whose state is being copied, or has moved to other shards.

use std::sync::Arc;

use meridian_coordination::tenant_move::{TENANT_MOVE_FENCE_KEY, TenantMoveFence};
use meridian_metadata::catalog::Catalog;
use meridian_types::TenantId;
use meridian_wire::{ApiError, Reason};

use crate::errors::{CLIENT_RETRY_DELAY, not_leader_error};
use crate::lookup::{RowSource, wait_until_commits_applied};
use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;

pub(super) async fn read_fence(
    manager: &GroupManager,
    source: RowSource,
) -> Result<TenantMoveFence, ApiError> {
    let rows = manager.scan_rows_of(source, TENANT_MOVE_FENCE_KEY.to_vec()).await?;
    rows.first().map_or(Some(TenantMoveFence::default()), TenantMoveFence::from_row).ok_or_else(|| {
        let message =
            format!("cannot read the tenant move fence of shard {}; upgrade the node", source.shard);
        ApiError::new(Reason::Internal, message)
    })
}

/// Returns a catalog that decides which tenants `coordinator` serves for its whole life.
///
/// # Errors
/// NOT_LEADER if the shard's log or this node's catalog has a later generation than the coordinator.
pub(crate) async fn catalog_of_coordinator(
    manager: &GroupManager,
    coordinator: &Coordinator,
) -> Result<Arc<Catalog>, ApiError> {
    let load = || {
        Box::pin(async {
            wait_until_commits_applied(&coordinator.shard_leader).await?;
            read_fence(manager, coordinator.shard_leader.id.into()).await.map(|fence| fence.generation)
        })
    };
    let inherited = *coordinator.inherited_generation.get_or_try_init(load).await?;
    let catalog = manager.catalog().state();
    if inherited > coordinator.generation || catalog.coordinator_generation() != coordinator.generation {
        return Err(not_leader_error());
    }
    Ok(catalog)
}

/// Checks that no tenant move keeps `coordinator` from serving the groups called `name`.
pub(crate) async fn check_serves_group(
    manager: &GroupManager,
    coordinator: &Coordinator,
    tenant: TenantId,
    name: &str,
) -> Result<(), ApiError> {
    let catalog = catalog_of_coordinator(manager, coordinator).await?;
    if catalog.may_coordinate(coordinator.shard_leader.id, tenant, name) {
        return Ok(());
    }
    let message = "the tenant's groups, queues and transactions are moving to other shards: try again";
    Err(ApiError::new(Reason::NotLeader, message).retry_after(CLIENT_RETRY_DELAY))
}
