//! Removes a region, and decides which writes a region accepts while it leaves the cluster or a shard set.
//!
//! A planned removal first rejects clients' events, but lets transactions end and groups commit. It then stops all
//! writes in the region, and ends once the other regions have every frame. The region's row stays, so its lanes remain
//! readable.
//!
//! A forced removal never changes a restriction, and deletes no stream or tenant, because a client could create it again
//! without the restriction. One that loses its last region stays restricted to that region.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_types::feature_level::FeatureLevel;
use meridian_types::{RegionId, Seq, ShardId, ShardNo, TenantId, Timestamp, counted};

use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error};
use super::home_changes::regions_of_shard;
use super::region_state::RegionState;
use super::removal_step::{RegionRemoval, RegionRemovalStep};
use super::reply::{CommandOutcome, Reply};
use super::rows::{RegionRow, StreamRow};
use super::shard_set_rows::ShardSetMembership;
use super::state::Catalog;

/// The kinds of write to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardWriteKind {
    /// New events in a user's stream.
    UserEvents,
    /// A transaction marker, the state of a group, or events in a system stream.
    Internal,
}

/// Whether the shard's origin may still append a write of this kind.
pub fn shard_accepts_write(catalog: &Catalog, shard: ShardId, write: ShardWriteKind) -> bool {
    let region = shard.origin.region;
    let removal = catalog.region(region).and_then(|row| row.removal);
    if removal.is_some_and(|removal| removal.has_stopped_writes) || catalog.must_erase_shard(region, shard.no)
    {
        return false;
    }
    write == ShardWriteKind::Internal
        || (removal.is_none()
            && catalog.shard_set_membership(region, shard.no) != Some(ShardSetMembership::Draining))
}

pub(super) fn remove_region(catalog: &mut Catalog, id: RegionId, step: RegionRemovalStep) -> Reply {
    let region = catalog
        .region(id)
        .cloned()
        .ok_or_else(|| catalog_error(Code::RegionNotFound, format!("region {id} does not exist")))?;
    let next = RegionRemoval {
        last_step_revision: catalog.revision() + 1,
        ..region.removal.unwrap_or(RegionRemoval {
            was_joining: region.state == RegionState::Joining,
            ..RegionRemoval::default()
        })
    };
    let is_at = |revision, is_closed| {
        region.removal.is_some_and(|removal| {
            (removal.last_step_revision, removal.has_stopped_writes) == (revision, is_closed)
        })
    };
    match step {
        RegionRemovalStep::Cancel => cancel_region_removal(catalog, &region)?,
        _ if region.is_removed() => {}
        RegionRemovalStep::Begin { discard_history } if region.removal.is_none() => {
            check_region_removable(catalog, &region, discard_history)?;
            check_region_has_no_home_streams(catalog, &region)?;
            let next = RegionRemoval { discards_history: discard_history, ..next };
            if region.state == RegionState::Witness || has_region_never_started(catalog, &region) {
                finish_region_removal(catalog, id, next)?;
            } else {
                update_region_row(catalog, id, |row| {
                    (row.state, row.removal) = (RegionState::Draining, Some(next))
                });
            }
        }
        RegionRemovalStep::Begin { discard_history: true } => {
            update_region_row(catalog, id, |row| row.removal.get_or_insert(next).discards_history = true);
        }
        RegionRemovalStep::BeginForced if region.state != RegionState::Witness => {
            check_removal_can_be_forced(catalog, &region)?;
            let next = RegionRemoval { is_forced: true, discards_history: true, ..next };
            update_region_row(catalog, id, |row| {
                (row.state, row.removal) = (RegionState::Draining, Some(next))
            });
        }
        RegionRemovalStep::StopWrites { expected_revision } if is_at(expected_revision, false) => {
            update_region_row(catalog, id, |row| {
                row.removal = Some(RegionRemoval { has_stopped_writes: true, ..next })
            });
        }
        RegionRemovalStep::Finish { expected_revision } if is_at(expected_revision, true) => {
            finish_region_removal(catalog, id, next)?
        }
        RegionRemovalStep::Force { surviving_seqs } => {
            check_removal_can_be_forced(catalog, &region)?;
            finish_region_removal(catalog, id, RegionRemoval { is_forced: true, ..next })?;
            lower_recovery_targets(catalog, &surviving_seqs);
        }
        RegionRemovalStep::Begin { .. }
        | RegionRemovalStep::BeginForced
        | RegionRemovalStep::StopWrites { .. }
        | RegionRemovalStep::Finish { .. } => {}
    }
    Ok(CommandOutcome::RegionChanged(catalog.region(id).cloned().unwrap_or(region)))
}

fn update_region_row(catalog: &mut Catalog, id: RegionId, change: impl FnOnce(&mut RegionRow)) {
    if let Some(row) = catalog.regions.get_mut(&id) {
        change(Arc::make_mut(row));
    }
}

fn cancel_region_removal(catalog: &mut Catalog, region: &RegionRow) -> Result<(), CatalogError> {
    let Some(removal) = region.removal else { return Ok(()) };
    if removal.has_stopped_writes {
        let progress = if region.is_removed() { "has been removed" } else { "is closed to all writes" };
        let message = format!(
            "cannot cancel the removal of region {}: the region {progress}; add a region with a new name \
             instead",
            region.name
        );
        return Err(catalog_error(Code::RegionNotRemovable, message));
    }
    let state = if removal.was_joining { RegionState::Joining } else { RegionState::Active };
    update_region_row(catalog, region.id, |row| (row.state, row.removal) = (state, None));
    Ok(())
}

/// Removes the region's nodes and marks the region as removed. A witness stays in the state `Witness`, because it has
/// no lanes.
fn finish_region_removal(
    catalog: &mut Catalog,
    id: RegionId,
    removal: RegionRemoval,
) -> Result<(), CatalogError> {
    let nodes: Vec<_> = catalog.nodes.values().filter(|node| node.region == id).map(|node| node.id).collect();
    for node in nodes {
        catalog.remove_node(node)?;
    }
    if removal.is_forced && catalog.has_feature_level(FeatureLevel::V0_4) && !catalog.is_witness(id) {
        lower_min_regions(catalog, id);
        restart_drain_checks(catalog);
    }
    update_region_row(catalog, id, |row| {
        row.removal = Some(RegionRemoval { has_stopped_writes: true, ..removal });
        if row.state != RegionState::Witness {
            row.state = RegionState::Removed;
        }
    });
    Ok(())
}

/// Lowers each `min_regions` that cannot be met without `region`, which has just lost its nodes.
fn lower_min_regions(catalog: &mut Catalog, region: RegionId) {
    for stream in catalog.streams.clone().values().filter(|stream| stream.settings.min_regions > 0) {
        let no = catalog.destination_set(stream);
        let remaining = regions_of_shard(catalog, no).count() as u32;
        if catalog.may_store_shard(region, no) && remaining < stream.settings.min_regions {
            let mut row = StreamRow::clone(stream);
            (row.settings.min_regions, row.version) = (remaining, row.version + 1);
            catalog.streams.insert_mut(row.id, Arc::new(row));
        }
    }
}

/// Invalidates the steps that are being proposed for planned removals, which may rely on a copy that has just been lost.
fn restart_drain_checks(catalog: &mut Catalog) {
    let last_step_revision = catalog.revision() + 1;
    for region in catalog.regions.clone().values().filter(|row| row.state == RegionState::Draining) {
        let removal = region.removal.map(|removal| RegionRemoval { last_step_revision, ..removal });
        update_region_row(catalog, region.id, |row| row.removal = removal);
    }
}

/// Lowers the seqs that restored regions must recover before they accept publishes, so that they do not wait for frames
/// that only a forcibly removed region had.
fn lower_recovery_targets(catalog: &mut Catalog, surviving_seqs: &BTreeMap<ShardId, Seq>) {
    for (shard, seq) in surviving_seqs {
        update_region_row(catalog, shard.origin.region, |row| {
            let records = row.past_incarnations.iter_mut().filter(|past| past.origin == shard.origin);
            records.for_each(|past| past.limit_remote_seq(shard.no, *seq));
        });
    }
}

/// Checks that the region is not the home of any stream, so that it can stop accepting events. A forced removal skips
/// this check, and other regions take over the homes.
fn check_region_has_no_home_streams(catalog: &Catalog, region: &RegionRow) -> Result<(), CatalogError> {
    let homes = catalog.homes().iter().filter(|(_, home)| home.origin.region == region.id).count();
    if homes == 0 {
        return Ok(());
    }
    let message = format!(
        "cannot remove region {0}: it is the home of {1}; move the homes first, with `meridian region failover {0} --to \
         REGION`",
        region.name,
        counted(homes, "stream")
    );
    Err(catalog_error(Code::RegionNotRemovable, message))
}

/// Whether an added region has never started, because some of its founders were never registered.
fn has_region_never_started(catalog: &Catalog, region: &RegionRow) -> bool {
    region.state == RegionState::Joining
        && region.founders.iter().any(|node| catalog.node(*node).is_none() && !catalog.is_node_removed(*node))
}

fn not_removable_error(region: &RegionRow, problem: &str) -> CatalogError {
    catalog_error(Code::RegionNotRemovable, format!("cannot remove region {}: {problem}", region.name))
}

/// Returns the other active regions that have nodes. The catalog needs one of them for its voters.
fn require_other_active_regions<'a>(
    catalog: &'a Catalog,
    region: &RegionRow,
) -> Result<Vec<&'a RegionRow>, CatalogError> {
    let has_nodes = |id: RegionId| catalog.nodes.values().any(|node| node.region == id);
    let others: Vec<&RegionRow> = catalog
        .active_regions()
        .filter(|row| row.id != region.id && has_nodes(row.id))
        .map(Arc::as_ref)
        .collect();
    if others.is_empty() && region.state != RegionState::Witness {
        return Err(not_removable_error(
            region,
            "no other region is active; add a region with `meridian region add`, and wait until it is active",
        ));
    }
    Ok(others)
}

fn check_removal_can_be_forced(catalog: &Catalog, region: &RegionRow) -> Result<(), CatalogError> {
    require_other_active_regions(catalog, region)?;
    if catalog.has_feature_level(FeatureLevel::V0_4) {
        return Ok(());
    }
    check_region_removable(catalog, region, true).map_err(|mut error| {
        error.message.push_str(". --force overrides this only after `meridian upgrade finalize`");
        error
    })
}

/// Checks that the cluster can do without `region`.
///
/// # Errors
/// The region is the last one of the cluster, a stream or a tenant, or a stream's `min_regions` needs it. Unless
/// `discard_history` is set, also if the region retains events that no other region does.
pub fn check_region_removable(
    catalog: &Catalog,
    region: &RegionRow,
    discard_history: bool,
) -> Result<(), CatalogError> {
    let reject = |problem: String| Err(not_removable_error(region, &problem));
    let others = require_other_active_regions(catalog, region)?;
    let remaining_for = |no: ShardNo| -> Vec<&RegionRow> {
        let is_member =
            |row: &&RegionRow| catalog.shard_set_membership(row.id, no) == Some(ShardSetMembership::Active);
        others.iter().copied().filter(is_member).collect()
    };
    let stores = |no: ShardNo| region.state.stores_events() && catalog.may_store_shard(region.id, no);
    for tenant in catalog.tenants.values() {
        let set = tenant.shard_set_shards.map(|shards| ShardNo(shards.first));
        let is_last_requested = catalog.tenant_move(tenant.id).is_some_and(|pending| {
            pending.regions.contains(&region.name)
                && !others.iter().any(|other| pending.regions.contains(&other.name))
        });
        if is_last_requested || set.is_some_and(|no| stores(no) && remaining_for(no).is_empty()) {
            return reject(format!(
                "it is the last active region of tenant {}; add another region to the tenant first",
                tenant.name
            ));
        }
    }
    for pending in catalog.moves.iter().filter(|pending| stores(pending.target_set())) {
        if let Some(stream) = catalog.stream(pending.stream)
            && remaining_for(pending.target_set()).len() < stream.settings.min_regions.max(1) as usize
        {
            return reject(format!(
                "stream {} is moving there, and needs it; change the stream's regions first",
                stream.name
            ));
        }
    }
    for stream in catalog.streams().filter(|stream| stream.tenant != TenantId::SYSTEM) {
        let no = ShardNo(stream.shard_set_shards.map_or(0, |shards| shards.first));
        if !stores(no) {
            continue;
        }
        let remaining = remaining_for(no);
        let name = || {
            let tenant = catalog.tenant(stream.tenant).map(|row| row.name.to_string()).unwrap_or_default();
            format!("stream {} of tenant {tenant}", stream.name)
        };
        if remaining.len() < stream.settings.min_regions.max(1) as usize
            && catalog.is_leaving_stream(stream.id, region.id)
        {
            return reject(format!(
                "{} is still moving out of it; wait with `meridian stream update --wait`",
                name()
            ));
        }
        if remaining.is_empty() {
            return reject(format!(
                "it is the last active region of {}; add another region to the stream with `meridian stream \
                 update --regions`, or delete the stream",
                name()
            ));
        }
        if region.state == RegionState::Active && remaining.len() < stream.settings.min_regions as usize {
            return reject(format!(
                "{} has min-regions {}, but would be left with {}; lower the setting with `meridian stream \
                 update --min-regions`, or add a region first",
                name(),
                stream.settings.min_regions,
                counted(remaining.len(), "active region")
            ));
        }
        if !discard_history
            && !has_region_never_started(catalog, region)
            && !remaining.iter().any(|other| retains_all_events_of_region(other, region, stream, None))
        {
            return reject(format!(
                "it retains older events of {} than any other region, because of a retention override or \
                 because the others were added with --from; back up the stream if you need those events, \
                 then use --discard-history",
                name()
            ));
        }
    }
    Ok(())
}

/// Whether `other` is set up to retain every event of the stream that `region` retains. If `now` is given, events that
/// have expired in `region` by then do not count.
pub(super) fn retains_all_events_of_region(
    other: &RegionRow,
    region: &RegionRow,
    stream: &StreamRow,
    now: Option<Timestamp>,
) -> bool {
    let limits = |row: &RegionRow| {
        let (millis, bytes) = stream.settings.retention_ms_and_bytes_in(&row.name);
        let first_time = row.history_start().map_or(stream.created_at, |time| time.max(stream.created_at));
        (millis.unwrap_or(u64::MAX), bytes.unwrap_or(u64::MAX), first_time)
    };
    let ((other_millis, other_bytes, other_first), (millis, bytes, first)) = (limits(other), limits(region));
    let first_unexpired = now.map_or(first, |now| first.max(Timestamp(now.0.saturating_sub(millis))));
    other_millis >= millis && other_bytes >= bytes && other_first <= first_unexpired
}
