//! Drains a shard set that this region is leaving. Marks the set as drained once the remaining regions have mirrored
//! this region's events, so that this region can erase its replicas. Runs on the region's placement leader.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use meridian_metadata::catalog::{
    CatalogChange, ShardSetChange, ShardSetMembership, check_shard_set_keeps_history,
};
use meridian_types::{ShardId, ShardNo, ShardRange};

use super::drain::check_region_drained;
use crate::admin::Admin;

const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Limits concurrent drain checks, because each one queries every node of the cluster.
const MAX_CONCURRENT_DRAIN_CHECKS: usize = 16;

/// Marks each shard set that this region is leaving as drained, as soon as that is safe. Never returns.
pub async fn run_shard_set_draining(admin: Admin) {
    let mut logged_reasons: BTreeMap<ShardNo, String> = BTreeMap::new();
    loop {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        if !admin.is_ready() || admin.region().placement_group_status().1 != Some(admin.local_node().node) {
            continue;
        }
        let (catalog, region) = (admin.catalog().state(), admin.shard_host().local_origin().region);
        let mut attempts = Vec::new();
        for set in catalog.shard_sets() {
            if set.membership(region) == Some(ShardSetMembership::Draining) {
                attempts.push(finish_draining_shard_set(
                    admin.clone(),
                    set.shards,
                    set.version,
                    catalog.revision(),
                ));
            }
        }
        let results: Vec<_> =
            futures::stream::iter(attempts).buffer_unordered(MAX_CONCURRENT_DRAIN_CHECKS).collect().await;
        let reasons: BTreeMap<ShardNo, String> = results.into_iter().filter_map(Result::err).collect();
        for (set, waiting_for) in
            reasons.iter().filter(|(set, reason)| logged_reasons.get(*set) != Some(*reason))
        {
            tracing::info!(
                first_shard = set.0,
                waiting_for,
                "this region cannot erase a removed stream's shards yet"
            );
        }
        logged_reasons = reasons;
    }
}

/// Marks a shard set as drained in this region, if other regions have mirrored its frames. `expected_version` is the
/// set's version at catalog revision `revision`. The error holds the set's ID and the unmet condition.
async fn finish_draining_shard_set(
    admin: Admin,
    shards: ShardRange,
    expected_version: u64,
    revision: u64,
) -> Result<(), (ShardNo, String)> {
    let (set, region) = (ShardNo(shards.first), admin.shard_host().local_origin().region);
    let is_in_set = move |shard: ShardId| shards.contains(shard.no);
    check_region_drained(&admin, region, revision, is_in_set).await.map_err(|reason| (set, reason))?;
    let catalog = admin.catalog().state();
    if let Some(row) = catalog.shard_set(set) {
        check_shard_set_keeps_history(&catalog, row, admin.clock().now())
            .map_err(|error| (set, format!("an operator: {}", error.message)))?;
    }
    let change = CatalogChange::ShardSets(ShardSetChange::FinishDraining { set, region, expected_version });
    admin
        .gateway()
        .propose_change(change)
        .await
        .map_err(|error| (set, format!("the catalog: {}", error.message)))?;
    Ok(())
}
