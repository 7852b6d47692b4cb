//! Erases this node's replicas of retired shard sets and of the shard sets that its region has left. Then records the
//! erasure in the catalog.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use meridian_metadata::catalog::{
    Catalog, CatalogChange, ShardSetChange, ShardSetMembership, ShardSetOwner, ShardSetRow,
};
use meridian_metadata::placement::PlacementChange;
use meridian_types::{ShardId, ShardNo};

use crate::admin::Admin;

const ERASURE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before an erased shard is closed, so that metering can read its final usage, and links and readers can release
/// it.
const SHARD_CLOSE_DELAY: Duration = Duration::from_secs(3);
/// Maximum number of shards or sets in one Raft command.
const MAX_ERASURES_PER_RAFT_COMMAND: usize = 512;

/// Erases shards whenever the catalog requires it. Never returns.
pub async fn run_shard_set_erasure(admin: Admin) {
    let mut blocked_sets = BTreeSet::new();
    loop {
        tokio::time::sleep(ERASURE_POLL_INTERVAL).await;
        if let Err(error) = erase_due_shard_sets(&admin, &mut blocked_sets).await {
            tracing::warn!(%error, "failed to erase the shards that this region no longer stores; will retry");
        }
    }
}

/// Erases the shard sets that are due. A set that cannot be erased because of a corrupt file is added to
/// `blocked_sets`. It is retried only after a restart, because each attempt reads the whole volume.
async fn erase_due_shard_sets(
    admin: &Admin,
    blocked_sets: &mut BTreeSet<ShardNo>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (node, region) = (admin.local_node().node, admin.shard_host().local_origin().region);
    // Read the catalog before listing the shards, so that the list covers every set that is confirmed below.
    let catalog = admin.catalog().state();
    let mut due_sets: Vec<&ShardSetRow> = Vec::new();
    for set in catalog.shard_sets() {
        if set.membership(region) == Some(ShardSetMembership::Erasing)
            && !set.nodes_done_erasing.contains(&node)
        {
            due_sets.push(set);
        }
    }
    due_sets.retain(|set| set.owner == ShardSetOwner::Retired || !blocked_sets.contains(&set.id()));
    let (shards, removals) = (admin.shard_host().shards_to_erase(), shard_removal_changes(admin, &catalog));
    if due_sets.is_empty() && shards.is_empty() && removals.is_empty() {
        return Ok(());
    }
    tokio::time::sleep(SHARD_CLOSE_DELAY).await;
    admin.region().prune_saved_tails(Vec::new()).await?;
    if !shards.is_empty() {
        tracing::info!(shards = shards.len(), "erasing shards that this region no longer stores");
        admin.shard_host().erase_shards(&shards).await?;
    }
    for changes in removals.chunks(MAX_ERASURES_PER_RAFT_COMMAND) {
        admin.region().request_placement_changes(changes.to_vec()).await?;
    }
    let shards_to_purge = shards_to_purge(&catalog, &due_sets);
    if !shards_to_purge.is_empty() {
        if let Some(file) = admin.shard_host().purge_erased_shards(shards_to_purge).await? {
            tracing::error!(
                file,
                "cannot erase the streams that were removed from this region: a volume file may hold their \
                 events, and its headers or metadata records are corrupt. Replace this node, and destroy its disk"
            );
            due_sets.retain(|set| set.owner != ShardSetOwner::Retired);
            for sets in due_sets.chunks(MAX_ERASURES_PER_RAFT_COMMAND) {
                let report = ShardSetChange::ReportCorruptVolume { node, sets: shard_set_ids(sets) };
                admin.gateway().propose_change(CatalogChange::ShardSets(report)).await?;
                blocked_sets.extend(shard_set_ids(sets));
            }
            return Ok(());
        }
        tracing::info!("this node's disk no longer holds the streams that were removed from its region");
    }
    for sets in due_sets.chunks(MAX_ERASURES_PER_RAFT_COMMAND) {
        let confirmation = ShardSetChange::ConfirmErased { node, sets: shard_set_ids(sets) };
        admin.gateway().propose_change(CatalogChange::ShardSets(confirmation)).await?;
    }
    Ok(())
}

fn shard_set_ids(sets: &[&ShardSetRow]) -> Vec<ShardNo> {
    sets.iter().map(|set| set.id()).collect()
}

/// Returns the changes that remove erased shards from placement. Empty unless this node leads the placement group.
fn shard_removal_changes(admin: &Admin, catalog: &Catalog) -> Vec<PlacementChange> {
    if admin.region().placement_group_status().1 != Some(admin.local_node().node) {
        return Vec::new();
    }
    let (placement, region) = (admin.region().placement(), admin.shard_host().local_origin().region);
    let erased_shards = placement.shards().filter(|(shard, _)| catalog.must_erase_shard(region, shard.no));
    erased_shards.map(|(shard, _)| PlacementChange::RemoveShard(shard)).collect()
}

/// Returns the shards whose frames must be deleted from disk before the erasure is confirmed. Omits retired shard sets:
/// they hold only deleted streams, whose frames are deleted within `storage.dropped_leaves_within` anyway.
fn shards_to_purge(catalog: &Catalog, sets: &[&ShardSetRow]) -> BTreeSet<ShardId> {
    let numbers =
        sets.iter().filter(|set| set.owner != ShardSetOwner::Retired).flat_map(|set| set.shards.iter());
    let origins = || catalog.regions().flat_map(|region| region.origins());
    numbers.flat_map(|no| origins().map(move |origin| ShardId { origin, no })).collect()
}
