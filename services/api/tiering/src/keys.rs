//! Creates, rotates and drops the region's tenant keys.

use std::collections::BTreeSet;

use meridian_metadata::catalog::{TenantKey, TierChange};
use meridian_segments::SecretKey;
use meridian_types::{NodeId, TenantId};

use crate::context::TierContext;
use crate::error::TierError;

/// Returns the region's nodes, each with the ID of its first master key if it can use the bucket.
pub(crate) fn advertised_master_keys(context: &TierContext) -> Vec<(NodeId, Option<u64>)> {
    let nodes = context.gateway.reads().nodes_in(|region| region == context.region());
    nodes.into_iter().map(|node| (node, context.gateway.region().tiering_key_id(node))).collect()
}

/// Returns the tenant's newest key and its version. Creates the first key.
pub(crate) async fn current_tenant_key(
    context: &TierContext,
    tenant: TenantId,
) -> Result<(u32, SecretKey), TierError> {
    let mut catalog = context.catalog();
    if catalog.tiers().current_tenant_key(context.region(), tenant).is_none() {
        match create_key(context, tenant, 1).await {
            Ok(()) | Err(TierError::Conflict) => catalog = context.current_catalog().await?,
            Err(error) => return Err(error),
        }
    }
    let key = catalog.tiers().current_tenant_key(context.region(), tenant).ok_or(TierError::Conflict)?;
    Ok((key.version, context.access().master_keys().unwrap_key(tenant, &key.wrapped)?))
}

async fn create_key(context: &TierContext, tenant: TenantId, version: u32) -> Result<(), TierError> {
    let master_keys = context.access().master_keys();
    for (node, key_id) in advertised_master_keys(context) {
        if key_id.is_some_and(|key_id| master_keys.ids().all(|known| known != key_id)) {
            return Err(TierError::OtherMasterKey(node));
        }
    }
    let key = TenantKey {
        tenant_id: tenant.0,
        version,
        wrapped: master_keys.wrap_key(tenant, &SecretKey::generate()),
        master_key_id: format!("{:016x}", master_keys.current_id()),
        ..TenantKey::default()
    };
    context.propose(TierChange::PutKey(key)).await?;
    tracing::info!(%tenant, version, "created a tenant key for tiered storage");
    Ok(())
}

/// Replaces the keys that are due, and drops the old keys from which all streams' owners have moved their manifests.
pub(crate) async fn rotate_tenant_keys(context: &TierContext) -> Result<(), TierError> {
    let (catalog, region, master_keys) =
        (context.catalog(), context.region(), context.access().master_keys());
    // During a rolling change of the key file, nodes would otherwise undo each other's rotations.
    let is_master_agreed =
        advertised_master_keys(context).iter().all(|(_, id)| *id == Some(master_keys.current_id()));
    let used: BTreeSet<_> =
        catalog.tiers().in_region(region).map(|row| (row.tenant, row.key_version)).collect();
    let tenants: Vec<_> = catalog.tiers().tenants_with_keys(region).collect();
    for tenant in tenants {
        let Some((current, old)) = catalog.tiers().tenant_keys(region, tenant).split_last() else { continue };
        // A file that lacks the previous master key is more likely a mistake than a change.
        let has_old_master = is_master_agreed
            && !master_keys.is_current(&current.wrapped)
            && master_keys.unwrap_key(tenant, &current.wrapped).is_ok();
        if has_old_master || catalog.tiers().is_rotation_requested(region, tenant) {
            create_key(context, tenant, current.version + 1).await?;
        } else if old.iter().any(|key| !used.contains(&(tenant, key.version))) {
            context.propose(TierChange::DropUnusedKeys(tenant.0)).await?;
        }
    }
    Ok(())
}
