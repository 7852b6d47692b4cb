//! Applies the commands of tiered storage.
//!
//! Every manifest's tenant key exists. Every row that has segments is compacted through its stream's last purge, so no
//! bucket holds a value whose tombstone is gone.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::{RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::v1;

use super::command::TierChange;
use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error, malformed_error};
use super::fields::field_to_u16;
use super::rows::StreamRow;
use super::state::Catalog;
use super::tier_rows::{StreamTier, parse_lane};
use super::tiers::{RegionTiers, TenantKey};

const MAX_FILL_ERROR_CHARS: usize = 500;

/// Returns whether anything changed.
pub(super) fn change_tiers(
    catalog: &mut Catalog,
    command: v1::CatalogTierChange,
    at: Timestamp,
) -> Result<bool, CatalogError> {
    let region = RegionId(field_to_u16("region", command.region)?);
    match command.change.ok_or_else(|| malformed_error("the tiered storage command is empty"))? {
        TierChange::RegisterStore(store_id) => register_store(catalog, region, store_id),
        TierChange::Commit(commit) => commit_tier(catalog, region, commit, at).map(|()| true),
        TierChange::ForgetStream(id) => {
            let streams = &mut require_bucket(catalog, region)?.streams;
            Ok(streams.get(&StreamId(id)).is_some_and(|tier| tier.is_erasing)
                && streams.remove_mut(&StreamId(id)))
        }
        TierChange::PutKey(key) => put_key(catalog, region, key, at).map(|()| true),
        TierChange::DropUnusedKeys(tenant) => {
            Ok(drop_unused_keys(require_bucket(catalog, region)?, TenantId(tenant)))
        }
        TierChange::RequestRotation(tenant) => {
            let tenant = require_tenant(catalog, tenant)?;
            let mut has_changed = false;
            catalog.tiers.update_regions(|tiers| has_changed |= retire_current_key(tiers, tenant, at));
            Ok(has_changed)
        }
        TierChange::RequestFill(request) => request_fill(catalog, &request, at).map(|()| true),
        TierChange::RecordFill(progress) => Ok(record_fill(require_bucket(catalog, region)?, &progress, at)),
    }
}

/// Starts the erasure of the streams that have left a region. A removed region has no node that could delete objects, so
/// it only loses their keys.
pub(super) fn erase_departed_tiers(catalog: &mut Catalog, at: Timestamp) {
    for (region, before) in &catalog.tiers.regions.clone() {
        if catalog.region(*region).is_none_or(|row| row.is_removed()) {
            catalog.tiers.regions.remove_mut(region);
            continue;
        }
        let mut tiers = before.clone();
        for stream in before.streams.keys().chain(before.fills.keys()) {
            if catalog.stream(*stream).is_some_and(|row| catalog.must_erase_shard(*region, row.first_shard()))
            {
                tiers.begin_erasure(*stream, at);
            }
        }
        catalog.tiers.regions.insert_mut(*region, tiers);
    }
}

fn region_name(catalog: &Catalog, region: RegionId) -> String {
    catalog.region(region).map_or_else(|| region.to_string(), |row| row.name.to_string())
}

fn require_bucket(catalog: &mut Catalog, region: RegionId) -> Result<&mut RegionTiers, CatalogError> {
    let name = region_name(catalog, region);
    catalog.tiers.regions.get_mut(&region).ok_or_else(|| {
        catalog_error(
            Code::Tiering,
            format!("region {name} has no bucket; add [tiering] to node.toml on each of its nodes"),
        )
    })
}

fn require_tenant(catalog: &Catalog, id: u32) -> Result<TenantId, CatalogError> {
    let tenant = catalog.tenant(TenantId(id)).map(|row| row.id);
    tenant.ok_or_else(|| catalog_error(Code::TenantNotFound, format!("tenant {id} does not exist")))
}

fn require_stream_in(
    catalog: &Catalog,
    stream: StreamId,
    region: RegionId,
) -> Result<Arc<StreamRow>, CatalogError> {
    let row = catalog.require_non_system_stream(stream)?;
    if !catalog.may_store_shard(region, row.first_shard()) {
        let message = format!(
            "region {} does not store stream {}; choose one of the stream's regions",
            region_name(catalog, region),
            row.name
        );
        return Err(catalog_error(Code::Tiering, message));
    }
    Ok(row)
}

fn register_store(catalog: &mut Catalog, region: RegionId, store_id: String) -> Result<bool, CatalogError> {
    let name = region_name(catalog, region);
    if store_id.is_empty() || !catalog.event_storing_regions().any(|row| row.id == region) {
        return Err(malformed_error(format!(
            "region {name} cannot claim store {store_id:?}: expected a store ID, and a region that stores events"
        )));
    }
    match catalog.tiers.store_id(region) {
        Some(known) if known == store_id => Ok(false),
        Some(known) => Err(catalog_error(
            Code::Tiering,
            format!(
                "region {name} uses store {known}, not {store_id}; give all of its nodes the same tiering.url"
            ),
        )),
        None => {
            catalog.tiers.regions.insert_mut(region, RegionTiers { store_id, ..RegionTiers::default() });
            Ok(true)
        }
    }
}

fn commit_tier(
    catalog: &mut Catalog,
    region: RegionId,
    commit: v1::CatalogTierCommit,
    at: Timestamp,
) -> Result<(), CatalogError> {
    let mut next = StreamTier::from_wire(&commit.tier.unwrap_or_default())?;
    let stream = require_stream_in(catalog, next.stream, region)?;
    let conflict = |fault: &str| {
        let message = format!(
            "cannot commit manifest {} of stream {}: {fault}; retry with the current catalog",
            next.version, stream.name
        );
        catalog_error(Code::VersionConflict, message)
    };
    let current = catalog.tier_or_empty(&stream, region);
    if next.version != current.version + 1 {
        return Err(conflict(&format!("the current version is {}", current.version)));
    }
    for lane in next.lanes.keys() {
        if lane.stream != stream.id || catalog.shard_of(*lane).is_none() {
            return Err(malformed_error(format!("stream {} has no lane {lane}", stream.name)));
        }
    }
    let mut lanes = current.lanes.clone();
    for lane in &commit.removed_lanes {
        lanes.remove(&parse_lane(lane)?);
    }
    lanes.append(&mut next.lanes);
    let has_segments = lanes.values().any(|lane| !lane.is_empty());
    if next.manifest.is_empty() {
        if has_segments {
            return Err(malformed_error(format!(
                "internal error: stream {} has tiered lanes, but no manifest",
                stream.name
            )));
        }
        next.key_version = 0;
    } else if catalog.tiers.tenant_key(region, stream.tenant, next.key_version).is_none() {
        return Err(conflict(&format!("version {} of the tenant's key does not exist", next.key_version)));
    }
    let purged = catalog.compaction_horizon(stream.id).map_or(0, |horizon| horizon.purge_generation);
    if has_segments && next.compacted_generation < purged {
        return Err(conflict("it may contain values whose tombstones have been purged"));
    }
    let StreamTier { tenant, first_shard, .. } = *current;
    let next = StreamTier { tenant, region, first_shard, changed_at: at, is_erasing: false, lanes, ..next };
    require_bucket(catalog, region)?.streams.insert_mut(stream.id, Arc::new(next));
    Ok(())
}

fn put_key(
    catalog: &mut Catalog,
    region: RegionId,
    key: TenantKey,
    at: Timestamp,
) -> Result<(), CatalogError> {
    let tenant = require_tenant(catalog, key.tenant_id)?;
    let current = catalog.tiers.current_tenant_key(region, tenant).map_or(0, |key| key.version);
    if key.version != current + 1 {
        let message = format!(
            "cannot add version {} of the key of tenant {tenant}: the current version is {current}; use that key",
            key.version
        );
        return Err(catalog_error(Code::VersionConflict, message));
    }
    let tiers = require_bucket(catalog, region)?;
    retire_current_key(tiers, tenant, at);
    let mut keys = tiers.keys.get(&tenant).cloned().unwrap_or_default();
    keys.push(TenantKey { created_at_ms: at.0, rotation_requested_at_ms: None, ..key });
    tiers.keys.insert_mut(tenant, keys);
    Ok(())
}

fn retire_current_key(tiers: &mut RegionTiers, tenant: TenantId, at: Timestamp) -> bool {
    let current = tiers.keys.get_mut(&tenant).and_then(|keys| keys.last_mut());
    let Some(key) = current.filter(|key| key.rotation_requested_at_ms.is_none()) else { return false };
    key.rotation_requested_at_ms = Some(at.0);
    true
}

fn drop_unused_keys(tiers: &mut RegionTiers, tenant: TenantId) -> bool {
    let Some(keys) = tiers.keys.get_mut(&tenant) else { return false };
    let rows = tiers.streams.values().filter(|tier| tier.tenant == tenant);
    let needed: BTreeSet<u32> =
        rows.map(|tier| tier.key_version).chain(keys.last().map(|key| key.version)).collect();
    let count_before = keys.len();
    keys.retain(|key| needed.contains(&key.version));
    keys.len() < count_before
}

fn request_fill(
    catalog: &mut Catalog,
    request: &v1::CatalogRequestFill,
    at: Timestamp,
) -> Result<(), CatalogError> {
    let fill = v1::StreamFill {
        id: catalog.revision + 1,
        requested_at_ms: at.0,
        accept_loss: request.accept_loss,
        ..Default::default()
    };
    let mut next = catalog.clone();
    for region in &request.regions {
        let region = RegionId(field_to_u16("region", *region)?);
        let stream = require_stream_in(catalog, StreamId(request.stream_id), region)?;
        require_bucket(&mut next, region)?.fills.insert_mut(stream.id, fill.clone());
    }
    *catalog = next;
    Ok(())
}

fn record_fill(tiers: &mut RegionTiers, progress: &v1::CatalogFillProgress, at: Timestamp) -> bool {
    let fill = tiers.fills.get_mut(&StreamId(progress.stream_id));
    let Some(fill) = fill.filter(|fill| fill.id == progress.fill_id && fill.finished_at_ms.is_none()) else {
        return false;
    };
    fill.filled_events = fill.filled_events.saturating_add(progress.added_events);
    fill.missing_offsets = progress.missing_offsets;
    fill.error = progress.error.chars().take(MAX_FILL_ERROR_CHARS).collect();
    fill.finished_at_ms = progress.is_finished.then_some(at.0);
    true
}
