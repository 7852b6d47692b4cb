//! Prevents the deletion of a stream while one of its groups or queues, in any region, has deletion protection.
//! Deleting the stream would also delete them.
//!
//! The groups are read from this region's mirrors of the logs, so the check works while another region is down. The
//! check misses a protection set in another region until the setting has been replicated.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use meridian_coordination::stored::{GroupId, decode_group, tenant_groups_key_prefix};
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_reads::residency::stores_tenant;
use meridian_types::{RegionId, ShardId};
use meridian_wire::{ApiError, Reason};

use super::lookup::{GroupRecord, is_group_record_superseded};
use crate::manager::GroupManager;
use meridian_reads::gather::SHARD_QUERY_TIMEOUT;
use meridian_reads::state_rows::StateRowQuery;

/// Number of group rows that fit into one message.
const GROUP_ROWS_PER_PAGE: usize = 200;
const GROUP_SCAN_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a message that names a protected group and the command that turns its protection off.
pub(super) fn disable_protection_hint(
    catalog: &Catalog,
    id: &GroupId,
    is_queue: bool,
    region: RegionId,
) -> String {
    let (kind, name) = (if is_queue { "queue" } else { "group" }, &id.name);
    let stream = catalog.stream(id.stream).map(|row| row.name.to_string()).unwrap_or_default();
    let tenant = catalog.tenant(id.tenant).map(|row| row.name.to_string()).unwrap_or_default();
    let region = catalog.region(region).map(|row| row.name.to_string()).unwrap_or_default();
    format!(
        "{kind} {name} has deletion protection; to turn the protection off, run `meridian {kind} update \
         {stream} {name} --tenant {tenant} --region {region} --deletion-protection=false`"
    )
}

/// Checks that no group or queue of `stream` has deletion protection.
///
/// # Errors
/// CATALOG_REFUSED if a group or queue is protected. SHARD_UNREACHABLE if a shard that may store a group or queue
/// cannot be read.
pub async fn check_no_protected_groups(manager: &GroupManager, stream: &StreamRow) -> Result<(), ApiError> {
    let catalog = manager.catalog().state();
    // Skip the check below the feature level that supports group protection. Also skip it for a protected stream,
    // because the catalog rejects that deletion anyway.
    if !catalog.has_feature_level(FeatureLevel::V0_3) || stream.settings.deletion_protection {
        return Ok(());
    }
    // The groups were lost with the tenant's last region.
    if !catalog.event_storing_regions().any(|row| stores_tenant(&catalog, row.id, stream.tenant)) {
        return Ok(());
    }
    manager.check_stores_tenant(stream.tenant).map_err(|mut error| {
        error.message.push_str(". If its regions are lost, first run `meridian region remove --force`");
        error
    })?;
    let local_region = manager.shard_host().local_origin().region;
    let refusal = |id: &GroupId, is_queue: bool, region: RegionId| {
        let hint = disable_protection_hint(&catalog, id, is_queue, region);
        let message = format!("cannot delete stream {}: its {hint}", stream.name);
        ApiError::new(Reason::CatalogRefused, message).with("group", &id.name)
    };
    let proposed =
        manager.gateway().dry_run().map(|dry_run| dry_run.groups_of(stream.id)).unwrap_or_default();
    for (name, group) in &proposed {
        if let Some(group) = group.as_ref().filter(|group| group.deletion_protection) {
            let id = GroupId { tenant: stream.tenant, name: name.clone(), stream: stream.id };
            return Err(refusal(&id, group.queue.is_some(), local_region));
        }
    }
    if manager.gateway().is_proposed_stream(stream.id) {
        return Ok(());
    }
    // A region that only a dry run has added has no mirrors to read.
    manager.reads().check_stores_tenant(stream.tenant)?;
    let mut shards: Vec<ShardId> = Vec::new();
    for region in catalog.regions() {
        shards.extend(catalog.group_state_shards(region.id, stream.tenant));
    }
    let shard_reads: Vec<_> =
        shards.into_iter().map(|shard| groups_in_shard(manager, stream, shard)).collect();
    let mut groups: BTreeMap<GroupId, Vec<GroupRecord>> = BTreeMap::new();
    for (id, record) in try_join_all(shard_reads).await?.into_iter().flatten() {
        groups.entry(id).or_default().push(record);
    }
    for (id, rows) in &groups {
        for row in rows {
            let region = row.shard.origin.region;
            // Ignore the deletion protection of a group in a region that has no nodes or has left the stream, because
            // nobody could turn that protection off.
            if !row.stored_group.deletion_protection
                || is_group_record_superseded(row, rows)
                || !row.is_served(&catalog, stream.id)
            {
                continue;
            }
            if proposed.contains_key(&id.name)
                && (region == local_region || catalog.domain_of(stream.id).is_some())
            {
                continue;
            }
            if region == local_region || !region_confirms_unprotected(manager, id, region).await {
                return Err(refusal(id, row.stored_group.queue.is_some(), region));
            }
        }
    }
    Ok(())
}

/// Returns the records of a stream's groups that one shard stores.
pub(crate) async fn groups_in_shard(
    manager: &GroupManager,
    stream: &StreamRow,
    shard: ShardId,
) -> Result<Vec<(GroupId, GroupRecord)>, ApiError> {
    let mut groups = scan_groups(manager, tenant_groups_key_prefix(stream.tenant), shard).await?;
    groups.retain(|(id, _)| id.stream == stream.id);
    Ok(groups)
}

/// Returns the records of one shard's groups whose keys start with `key_prefix`.
pub(crate) async fn scan_groups(
    manager: &GroupManager,
    key_prefix: Vec<u8>,
    shard: ShardId,
) -> Result<Vec<(GroupId, GroupRecord)>, ApiError> {
    let mut query = StateRowQuery { key_prefix, after_key: None, max_rows_per_shard: GROUP_ROWS_PER_PAGE };
    let (mut groups, deadline) = (Vec::new(), Instant::now() + SHARD_QUERY_TIMEOUT);
    loop {
        let Some((_, rows)) = manager.reads().read_rows_from_leaders([shard].into(), &query).await?.pop()
        else {
            // A shard of a new region has no replicas here yet, so treat it as empty.
            if manager.region().readable_replicas(shard).replica_set_members.is_empty() {
                return Ok(groups);
            }
            if Instant::now() >= deadline {
                return Err(manager.reads().shard_unreachable_error(shard));
            }
            tokio::time::sleep(GROUP_SCAN_RETRY_INTERVAL).await;
            continue;
        };
        groups.extend(rows.iter().filter_map(|row| {
            let id = GroupId::from_group_key(&row.key)?;
            Some((id, GroupRecord { shard, stored_group: decode_group(&row.value)? }))
        }));
        let Some(last_row) = rows.get(GROUP_ROWS_PER_PAGE - 1) else { return Ok(groups) };
        query.after_key = Some(last_row.key.to_vec());
    }
}

/// Returns whether `region` confirms that its group is deleted or no longer has deletion protection. The region is
/// asked directly, because the local mirror of its log may lag.
async fn region_confirms_unprotected(manager: &GroupManager, id: &GroupId, region: RegionId) -> bool {
    let region_statuses = manager.query_group_statuses(id, false).await;
    let Some((_, Ok(reply))) =
        region_statuses.into_iter().find(|(replying_region, _)| *replying_region == region)
    else {
        return false;
    };
    reply.is_none_or(|reply| reply.is_active && !reply.group.deletion_protection)
}
