//! Starts, advances and cancels tenant moves.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::feature_level::FeatureLevel;
use meridian_types::{NodeId, Priority, RegionName, ShardId, ShardRange, TenantId, Timestamp};
use meridian_wire::v1;

use super::error::CatalogError;
use super::region_state::RegionState;
use super::rows::TenantRow;
use super::shard_set_changes::restrict_tenant;
use super::shard_set_rows::ShardSetOwner;
use super::shard_set_rules::{SHARDS_PER_SET, create_shard_set, shard_set_error};
use super::state::Catalog;
use super::tenant_move_rows::{TenantMove, TenantMovePhase as Phase, TenantMoves};

/// Sets a tenant's regions, or starts the move that must come first. Returns whether anything changed. A failure may
/// have changed the catalog, so the caller passes a copy.
pub(super) fn set_tenant_regions(
    catalog: &mut Catalog,
    tenant: TenantId,
    regions: BTreeSet<RegionName>,
    now: Timestamp,
) -> Result<bool, CatalogError> {
    let unmoved = catalog
        .tenant(tenant)
        .filter(|row| row.shard_set_shards.is_none() && tenant != TenantId::SYSTEM)
        .cloned();
    let needs_move = catalog.has_feature_level(FeatureLevel::V0_4)
        && !regions.is_empty()
        && catalog.stream_count(tenant) > 0;
    let mut pending = match (catalog.tenant_move(tenant).cloned(), unmoved) {
        (Some(pending), _) if pending.regions == regions => return Ok(false),
        (Some(_), Some(_)) if regions.is_empty() => {
            remove_move(catalog, tenant);
            return Ok(true);
        }
        (Some(pending), _) => pending,
        (None, Some(row)) if needs_move => new_move(catalog, &row)?,
        (None, _) => return restrict_tenant(catalog, tenant, &regions, now),
    };
    // Reject now what would block the last step.
    let mut trial = catalog.clone();
    set_tenant_shards(&mut trial, tenant, pending.target);
    restrict_tenant(&mut trial, tenant, &regions, now)?;
    pending.regions = regions;
    advance(catalog, pending, now);
    Ok(true)
}

fn new_move(catalog: &mut Catalog, tenant: &TenantRow) -> Result<TenantMove, CatalogError> {
    if catalog.homes.domain(tenant.id).is_some() {
        return Err(shard_set_error(format!(
            "cannot restrict tenant {0} for the first time while it has --survive region; run `meridian tenant update {0} \
             --survive none`, and enable it again once the tenant is restricted",
            tenant.name
        )));
    }
    check_old_state_is_erasable(catalog)?;
    Ok(TenantMove {
        tenant: tenant.id,
        regions: BTreeSet::new(),
        target: create_shard_set(
            catalog,
            SHARDS_PER_SET,
            None,
            Priority::Normal,
            ShardSetOwner::Tenant(tenant.id),
        )?,
        phase: Phase::Queued,
        step: 0,
        confirmed_nodes: BTreeSet::new(),
        abandoned_copies: 0,
        blocked_by: String::new(),
        writers: Vec::new(),
        last_shard_restore: 0,
    })
}

/// Nothing can purge the logs of an ended origin, so an excluded region would keep the tenant's rows in them.
fn check_old_state_is_erasable(catalog: &Catalog) -> Result<(), CatalogError> {
    match catalog.regions().find(|region| region.origins().any(|origin| catalog.origin_has_ended(origin))) {
        Some(region) => Err(shard_set_error(format!(
            "cannot restrict a tenant that has streams: region {} was restored or removed, and the group state in its \
             old logs cannot be erased. Keep the tenant in all regions and restrict its streams, or create a new tenant \
             with `--regions`",
            region.name
        ))),
        None => Ok(()),
    }
}

/// Applies a node's report, and takes the next step if it is due. Returns whether anything changed.
pub(super) fn advance_tenant_move(
    catalog: &mut Catalog,
    command: v1::CatalogAdvanceTenantMove,
    now: Timestamp,
) -> bool {
    let tenant = TenantId(command.tenant_id);
    let Some(before) = catalog.tenant_move(tenant).filter(|row| row.step == command.step).cloned() else {
        return false;
    };
    let mut pending = before.clone();
    pending.confirmed_nodes.extend(command.confirming_node.map(NodeId));
    if catalog.tenant(tenant).is_none() {
        remove_move(catalog, tenant);
    } else if command.abandon && pending.phase == Phase::Copying {
        pending.abandoned_copies = pending.abandoned_copies.saturating_add(1);
        begin_step(catalog, pending, Phase::Preparing);
    } else {
        advance(catalog, pending, now);
    }
    catalog.tenant_move(tenant) != Some(&before)
}

impl TenantMove {
    /// Returns the shards, of all regions, whose leaders have a part in the current step.
    pub fn shards_of_step(&self, catalog: &Catalog) -> Vec<ShardId> {
        let sets = match self.phase {
            Phase::Preparing => vec![Some(self.target)],
            Phase::Copying => vec![None, Some(self.target)],
            Phase::Purging => vec![None],
            _ => Vec::new(),
        };
        let mut shards = Vec::new();
        for origin in catalog.event_storing_regions().map(|region| region.origin()) {
            let ranges = sets.iter().filter_map(|set| catalog.shard_range(origin, *set));
            shards.extend(ranges.flat_map(ShardRange::iter).map(|no| ShardId { origin, no }));
        }
        shards
    }

    /// Whether the move can continue without another confirmation.
    pub fn can_advance(&self, catalog: &Catalog, now: Timestamp) -> bool {
        advance_tenant_move(&mut catalog.clone(), self.command(), now)
    }
}

/// Stores `pending`, in its next phase if that is due.
fn advance(catalog: &mut Catalog, mut pending: TenantMove, now: Timestamp) {
    let changing = catalog.event_storing_regions().find(|region| region.state != RegionState::Active);
    pending.blocked_by = changing.map_or_else(String::new, |region| {
        format!("region {} is joining or leaving the cluster; finish or cancel that", region.name)
    });
    let tenant = pending.tenant;
    let is_confirmed = catalog.unconfirmed_nodes_of(&pending).is_empty();
    let have_logs_changed = pending.writers != writers(catalog)
        || pending.last_shard_restore != catalog.restores().last_shard_restore();
    let next = match pending.phase {
        Phase::Queued if catalog.active_tenant_move().is_none() => Phase::Preparing,
        Phase::Preparing | Phase::Copying if have_logs_changed => Phase::Preparing,
        Phase::Preparing
            if is_confirmed && pending.blocked_by.is_empty() && !has_moving_home(catalog, tenant) =>
        {
            Phase::Copying
        }
        Phase::Copying if has_moving_home(catalog, tenant) => Phase::Preparing,
        Phase::Copying if is_confirmed => {
            let origins = catalog.regions().flat_map(|region| region.origins()).map(v1::Origin::from);
            let ended = origins.filter(|origin| !pending.writers.contains(origin)).collect();
            moves(catalog).unmoved_origins.insert(tenant, ended);
            set_tenant_shards(catalog, tenant, pending.target);
            Phase::Switched
        }
        Phase::Switched if is_confirmed => Phase::Purging,
        Phase::Purging if is_confirmed => return finish(catalog, pending, now),
        Phase::Restricting => return finish(catalog, pending, now),
        _ => return store(catalog, pending),
    };
    begin_step(catalog, pending, next);
}

fn begin_step(catalog: &mut Catalog, pending: TenantMove, phase: Phase) {
    let state = moves(catalog);
    state.coordinator_generation += u64::from(pending.phase == Phase::Copying || phase == Phase::Copying);
    state.last_step += 1;
    let step = state.last_step;
    let (writers, last_shard_restore) = (writers(catalog), catalog.restores().last_shard_restore());
    store(
        catalog,
        TenantMove { phase, step, confirmed_nodes: BTreeSet::new(), writers, last_shard_restore, ..pending },
    );
}

/// Restricts the tenant, unless its streams or the regions have changed since the request in a way that forbids it.
fn finish(catalog: &mut Catalog, pending: TenantMove, now: Timestamp) {
    let mut next = catalog.clone();
    let erasable = if pending.regions.is_empty() { Ok(()) } else { check_old_state_is_erasable(catalog) };
    match erasable.and_then(|()| restrict_tenant(&mut next, pending.tenant, &pending.regions, now)) {
        Ok(_) => {
            *catalog = next;
            remove_move(catalog, pending.tenant);
        }
        Err(error) => {
            store(catalog, TenantMove { phase: Phase::Restricting, blocked_by: error.message, ..pending })
        }
    }
}

fn remove_move(catalog: &mut Catalog, tenant: TenantId) {
    let state = moves(catalog);
    let was_copying = state.pending.remove(&tenant).is_some_and(|row| row.phase == Phase::Copying);
    state.coordinator_generation += u64::from(was_copying);
}

/// Whether a home move or a conversion is pending. Those survey the shards that have the tenant's state.
fn has_moving_home(catalog: &Catalog, tenant: TenantId) -> bool {
    catalog.streams_of(tenant, None).any(|row| {
        catalog.homes.pending_conversion(row.id).is_some()
            || catalog.homes.home_of_any_stream(row.id).is_some_and(|home| home.pending_move.is_some())
    })
}

fn writers(catalog: &Catalog) -> Vec<v1::Origin> {
    catalog.event_storing_regions().map(|region| region.origin().into()).collect()
}

fn set_tenant_shards(catalog: &mut Catalog, tenant: TenantId, shards: ShardRange) {
    if let Some(row) = catalog.tenant(tenant).cloned() {
        catalog.insert_tenant(TenantRow { shard_set_shards: Some(shards), ..TenantRow::clone(&row) });
    }
}

fn store(catalog: &mut Catalog, pending: TenantMove) {
    moves(catalog).pending.insert(pending.tenant, pending);
}

fn moves(catalog: &mut Catalog) -> &mut TenantMoves {
    Arc::make_mut(&mut catalog.shard_sets.tenant_moves)
}
