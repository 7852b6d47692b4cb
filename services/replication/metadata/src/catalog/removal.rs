//! Removes a region, and decides which writes a region accepts while it leaves the cluster or a shard set.
//!
//! A planned removal first rejects clients' events, but lets transactions end and groups commit. It then closes the
//! region to all writes, and ends once the other regions have every frame. The region's row stays, so its lanes remain
//! readable.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_types::{RegionId, Seq, ShardId, ShardNo, TenantId, Timestamp, counted};

use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error};
use super::region_state::RegionState;
use super::removal_step::{Removal, RemovalStep};
use super::reply::{Outcome, Reply};
use super::rows::{RegionRow, StreamRow};
use super::shard_set_rows::Membership;
use super::state::Catalog;

/// The kinds of write to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardWrite {
    /// New events in a user's stream.
    Events,
    /// A transaction marker, the state of a group, or events in a system stream.
    Internal,
}

/// Whether the shard's origin may still append a write of this kind.
pub fn accepts_write(catalog: &Catalog, shard: ShardId, write: ShardWrite) -> bool {
    let region = shard.origin.region;
    let removal = catalog.region(region).and_then(|row| row.removal);
    if removal.is_some_and(|removal| removal.is_closed) || catalog.must_erase(region, shard.no) {
        return false;
    }
    write == ShardWrite::Internal
        || (removal.is_none() && catalog.membership(region, shard.no) != Some(Membership::Draining))
}

pub(super) fn remove_region(catalog: &mut Catalog, id: RegionId, step: RemovalStep) -> Reply {
    let region = catalog
        .region(id)
        .cloned()
        .ok_or_else(|| catalog_error(Code::RegionNotFound, format!("region {id} does not exist")))?;
    let next = Removal {
        revision: catalog.revision() + 1,
        ..region
            .removal
            .unwrap_or(Removal { was_joining: region.state == RegionState::Joining, ..Removal::default() })
    };
    let is_at = |revision, is_closed| {
        region.removal.is_some_and(|removal| (removal.revision, removal.is_closed) == (revision, is_closed))
    };
    match step {
        RemovalStep::Cancel => cancel(catalog, &region)?,
        _ if region.is_removed() => {}
        RemovalStep::Begin { discard_history } if region.removal.is_none() => {
            check_removal(catalog, &region, discard_history)?;
            check_has_no_homes(catalog, &region)?;
            let next = Removal { discards_history: discard_history, ..next };
            if region.state == RegionState::Witness || has_never_started(catalog, &region) {
                finish(catalog, id, next)?;
            } else {
                update(catalog, id, |row| (row.state, row.removal) = (RegionState::Draining, Some(next)));
            }
        }
        RemovalStep::Begin { discard_history: true } => {
            update(catalog, id, |row| row.removal.get_or_insert(next).discards_history = true);
        }
        RemovalStep::Close { revision } if is_at(revision, false) => {
            update(catalog, id, |row| row.removal = Some(Removal { is_closed: true, ..next }));
        }
        RemovalStep::Finish { revision } if is_at(revision, true) => finish(catalog, id, next)?,
        RemovalStep::Force { surviving_seqs } => {
            check_removal(catalog, &region, true)?;
            finish(catalog, id, Removal { is_forced: true, ..next })?;
            lower_recovery_targets(catalog, &surviving_seqs);
        }
        RemovalStep::Begin { .. } | RemovalStep::Close { .. } | RemovalStep::Finish { .. } => {}
    }
    Ok(Outcome::RegionChanged(catalog.region(id).cloned().unwrap_or(region)))
}

fn update(catalog: &mut Catalog, id: RegionId, change: impl FnOnce(&mut RegionRow)) {
    if let Some(row) = catalog.regions.get_mut(&id) {
        change(Arc::make_mut(row));
    }
}

fn cancel(catalog: &mut Catalog, region: &RegionRow) -> Result<(), CatalogError> {
    let Some(removal) = region.removal else { return Ok(()) };
    if removal.is_closed {
        let progress = if region.is_removed() { "has been removed" } else { "is closed to all writes" };
        let message = format!(
            "cannot cancel the removal of region {}: the region {progress}; add a region with a new name \
             instead",
            region.name
        );
        return Err(catalog_error(Code::RegionNotRemovable, message));
    }
    let state = if removal.was_joining { RegionState::Joining } else { RegionState::Active };
    update(catalog, region.id, |row| (row.state, row.removal) = (state, None));
    Ok(())
}

/// Removes the region's nodes. A witness keeps its state, because it has no lanes.
fn finish(catalog: &mut Catalog, id: RegionId, removal: Removal) -> Result<(), CatalogError> {
    let nodes: Vec<_> = catalog.nodes.values().filter(|node| node.region == id).map(|node| node.id).collect();
    for node in nodes {
        catalog.remove_node(node)?;
    }
    update(catalog, id, |row| {
        row.removal = Some(Removal { is_closed: true, ..removal });
        if row.state != RegionState::Witness {
            row.state = RegionState::Removed;
        }
    });
    Ok(())
}

/// Lets restored regions accept publishes without the frames that only a forcibly removed region had.
fn lower_recovery_targets(catalog: &mut Catalog, surviving_seqs: &BTreeMap<ShardId, Seq>) {
    for (shard, seq) in surviving_seqs {
        update(catalog, shard.origin.region, |row| {
            let records = row.past_incarnations.iter_mut().filter(|past| past.origin == shard.origin);
            records.for_each(|past| past.limit_remote_seq(shard.no, *seq));
        });
    }
}

/// Checks that a region can stop accepting events. After a forced removal, other regions take over its homes instead.
fn check_has_no_homes(catalog: &Catalog, region: &RegionRow) -> Result<(), CatalogError> {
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

/// An added region starts only once all its founders are registered.
fn has_never_started(catalog: &Catalog, region: &RegionRow) -> bool {
    region.state == RegionState::Joining
        && region.founders.iter().any(|node| catalog.node(*node).is_none() && !catalog.is_removed(*node))
}

/// Checks that the cluster can do without `region`.
///
/// # Errors
/// The region is the last one of the cluster, a stream or a tenant, or a stream's `min_regions` needs it. Unless
/// `discard_history` is set, also if the region retains events that no other region does.
pub fn check_removal(
    catalog: &Catalog,
    region: &RegionRow,
    discard_history: bool,
) -> Result<(), CatalogError> {
    let reject = |problem: String| {
        let message = format!("cannot remove region {}: {problem}", region.name);
        Err(catalog_error(Code::RegionNotRemovable, message))
    };
    let has_nodes = |id: RegionId| catalog.nodes.values().any(|node| node.region == id);
    let others: Vec<&RegionRow> = catalog
        .active_regions()
        .filter(|row| row.id != region.id && has_nodes(row.id))
        .map(Arc::as_ref)
        .collect();
    if others.is_empty() && region.state != RegionState::Witness {
        return reject(
            "no other region is active; add a region with `meridian region add`, and wait until it is active"
                .to_owned(),
        );
    }
    let remaining_for = |no: ShardNo| -> Vec<&RegionRow> {
        let is_member = |row: &&RegionRow| catalog.membership(row.id, no) == Some(Membership::Active);
        others.iter().copied().filter(is_member).collect()
    };
    let stores = |no: ShardNo| region.state.is_live() && catalog.may_store(region.id, no);
    for tenant in catalog.tenants.values() {
        let set = tenant.shards.map(|shards| ShardNo(shards.first));
        if set.is_some_and(|no| stores(no) && remaining_for(no).is_empty()) {
            return reject(format!(
                "it is the last active region of tenant {}; add another region to the tenant first",
                tenant.name
            ));
        }
    }
    for stream in catalog.streams().filter(|stream| stream.tenant != TenantId::SYSTEM) {
        let no = ShardNo(stream.shards.map_or(0, |shards| shards.first));
        if !stores(no) {
            continue;
        }
        let remaining = remaining_for(no);
        let name = || {
            let tenant = catalog.tenant(stream.tenant).map(|row| row.name.to_string()).unwrap_or_default();
            format!("stream {} of tenant {tenant}", stream.name)
        };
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
            && !has_never_started(catalog, region)
            && !remaining.iter().any(|other| retains_as_much(other, region, stream, None))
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
pub(super) fn retains_as_much(
    other: &RegionRow,
    region: &RegionRow,
    stream: &StreamRow,
    now: Option<Timestamp>,
) -> bool {
    let limits = |row: &RegionRow| {
        let (millis, bytes) = stream.settings.retention_in(&row.name);
        let first_time = row.history_start().map_or(stream.created_at, |time| time.max(stream.created_at));
        (millis.unwrap_or(u64::MAX), bytes.unwrap_or(u64::MAX), first_time)
    };
    let ((other_millis, other_bytes, other_first), (millis, bytes, first)) = (limits(other), limits(region));
    let first_unexpired = now.map_or(first, |now| first.max(Timestamp(now.0.saturating_sub(millis))));
    other_millis >= millis && other_bytes >= bytes && other_first <= first_unexpired
}
