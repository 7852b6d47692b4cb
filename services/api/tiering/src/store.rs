//! Claims the region's bucket, tells the other nodes whether this node can use it, and does the work of the whole region.

use std::time::Duration;

use meridian_metadata::catalog::{FeatureLevel, TierChange};
use meridian_reads::tier::access::bucket_owner;
use meridian_types::{NodeId, StreamId};
use tokio::time::{Instant, sleep};

use crate::context::TierContext;
use crate::error::TierError;
use crate::keys::{advertised_master_keys, rotate_tenant_keys};
use crate::plan::schedule::owner_of;
use crate::sweep::{sweep_erased_streams, sweep_interval};

const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// No stream has this ID. Its owner rotates the keys and sweeps the whole bucket.
const REGION_WORK: StreamId = StreamId(u64::MAX);

/// Returns the nodes that can use the bucket. If there are none, returns all live nodes, which then report the backlog.
pub(crate) fn eligible_owners(context: &TierContext) -> Vec<NodeId> {
    let mut nodes = advertised_master_keys(context);
    let is_usable = nodes.iter().any(|(_, key_id)| key_id.is_some());
    nodes
        .retain(|(node, key_id)| key_id.is_some() || (!is_usable && context.gateway.region().is_live(*node)));
    nodes.into_iter().map(|(node, _)| node).collect()
}

/// Never returns.
pub(crate) async fn monitor_store(context: &TierContext) {
    let (gateway, mut failure_count) = (&context.gateway, 0_u32);
    loop {
        if !gateway.is_ready() || !context.catalog().has_feature_level(FeatureLevel::V0_4) {
            gateway.region().advertise_tiering_key(None);
            sleep(READINESS_POLL_INTERVAL).await;
            continue;
        }
        let result = Box::pin(check_store(context)).await;
        gateway
            .region()
            .advertise_tiering_key(result.is_ok().then(|| context.access().master_keys().current_id()));
        context.access().set_fault(result.as_ref().err().map(ToString::to_string));
        gateway.metrics().tier_store_usable.set(Some(result.is_ok().into()));
        if let Err(error) = result {
            failure_count += 1;
            if failure_count.is_power_of_two() {
                tracing::error!(%error, "this node cannot use tiered storage");
            }
        } else if std::mem::take(&mut failure_count) > 0 {
            tracing::info!("this node can use tiered storage again");
        }
        sleep(context.settings.round_interval).await;
    }
}

/// Claims the bucket if the region has none. Checks the claim, and that this node can decrypt every tenant key.
async fn check_store(context: &TierContext) -> Result<(), TierError> {
    let (access, region) = (context.access(), context.region());
    if context.catalog().tiers().store_id(region).is_none()
        && context.current_catalog().await?.tiers().store_id(region).is_none()
    {
        let (owner, new_id) = (bucket_owner(context.gateway.reads()), rand::random());
        let store_id = format!("{:032x}", Box::pin(access.bucket().claim(&owner, new_id)).await?);
        context.propose(TierChange::RegisterStore(store_id.clone())).await?;
        context.current_catalog().await?;
        tracing::info!(store_id, "claimed the region's bucket for tiered storage");
    }
    if !access.is_claim_verified() {
        context.check_claim().await?;
    }
    let catalog = context.catalog();
    for tenant in catalog.tiers().tenants_with_keys(region) {
        for key in catalog.tiers().tenant_keys(region, tenant) {
            access.master_keys().unwrap_key(tenant, &key.wrapped)?;
        }
    }
    Ok(())
}

/// Never returns.
pub(crate) async fn maintain_region(context: &TierContext) {
    let (gateway, region) = (&context.gateway, context.region());
    let (mut swept_at, mut failure_count) = (None::<Instant>, 0_u32);
    loop {
        sleep(context.settings.round_interval).await;
        let tiers = context.catalog().tiers().clone();
        let old_key_count: usize = tiers
            .tenants_with_keys(region)
            .flat_map(|tenant| tiers.tenant_keys(region, tenant))
            .filter(|key| {
                key.rotation_requested_at_ms.is_some()
                    || !context.access().master_keys().is_current(&key.wrapped)
            })
            .count();
        gateway.metrics().tier_old_keys.set(old_key_count as i64);
        let is_owner = owner_of(REGION_WORK, &eligible_owners(context)) == Some(gateway.local_node().node);
        if !is_owner || !gateway.is_ready() || tiers.store_id(region).is_none() {
            continue;
        }
        let mut result = Box::pin(rotate_tenant_keys(context)).await;
        if swept_at.is_none_or(|time| time.elapsed() >= sweep_interval(context)) {
            let sweep = Box::pin(sweep_erased_streams(context)).await;
            swept_at = sweep.is_ok().then(Instant::now);
            result = result.and(sweep);
        }
        failure_count = if result.is_ok() { 0 } else { failure_count + 1 };
        if let Some(error) = result.err().filter(|_| failure_count > 1 && failure_count.is_power_of_two()) {
            tracing::warn!(%error, "cannot rotate the tenant keys or sweep the bucket");
        }
    }
}
