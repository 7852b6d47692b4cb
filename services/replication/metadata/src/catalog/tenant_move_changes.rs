//! Starts, advances and cancels tenant moves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::{NodeId, Priority, RegionName, ShardId, ShardRange, TenantId, Timestamp};
use meridian_wire::v1;

use super::command::CatalogChange;
use super::domain_guards::apply_with_domain_guards;
use super::domains::{FailoverDomain, log_ends_from_wire};
use super::error::CatalogError;
use super::home_changes::store_domain;
use super::region_state::RegionState;
use super::reply::CommandOutcome;
use super::rows::TenantRow;
use super::shard_set_changes::restrict_tenant;
use super::shard_set_rows::{ShardSetMembership, ShardSetOwner};
use super::shard_set_rules::{
    active_regions_of_shard_set, create_shard_set, shards_for_new_set, tenant_shard_set,
};
use super::shard_set_wire::ShardSetChange;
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
    let needs_move = catalog.tenant_needs_move(tenant, &regions);
    let pending = match catalog.tenant_move(tenant).cloned() {
        None if !needs_move => return change_regions(catalog, tenant, &regions, now),
        None => new_move(catalog, tenant)?,
        Some(pending) if pending.regions == regions => return Ok(false),
        Some(pending) if pending.phase == Phase::Restricting || !(needs_move || pending.has_switched()) => {
            remove_move(catalog, tenant);
            return change_regions(catalog, tenant, &regions, now).map(|_| true);
        }
        Some(pending) => pending,
    };
    let mut pending = TenantMove { regions, ..pending };
    // Reject now what would block the last step.
    let mut trial = catalog.clone();
    set_tenant_shards(&mut trial, tenant, pending.target);
    apply_requested_regions(&mut trial, &pending, now)?;
    if pending.step == 0 {
        pending.blocked_by = obstacle_to_copy(catalog, &pending).unwrap_or_default();
        begin_step(catalog, pending, Phase::Preparing);
    } else {
        store(catalog, pending);
    }
    Ok(true)
}

fn new_move(catalog: &mut Catalog, tenant: TenantId) -> Result<TenantMove, CatalogError> {
    let source = tenant_shard_set(catalog, tenant).cloned();
    let regions = source.as_ref().and_then(|set| active_regions_of_shard_set(catalog, set));
    let count = shards_for_new_set(catalog);
    Ok(TenantMove {
        tenant,
        regions: BTreeSet::new(),
        source: source.map(|set| set.shards),
        target: create_shard_set(catalog, count, regions, Priority::Normal, ShardSetOwner::Tenant(tenant))?,
        phase: Phase::Preparing,
        step: 0,
        confirmed_nodes: BTreeSet::new(),
        abandoned_copies: 0,
        blocked_by: String::new(),
        logs: v1::CatalogTenantLogs::default(),
        copy_ends: BTreeMap::new(),
    })
}

/// Applies a node's report, and takes the next step if it is due. Returns whether anything changed.
pub(super) fn advance_tenant_move(
    catalog: &mut Catalog,
    command: &v1::CatalogAdvanceTenantMove,
    now: Timestamp,
) -> Result<bool, CatalogError> {
    let tenant = TenantId(command.tenant_id);
    let Some(before) = catalog.tenant_move(tenant).filter(|row| row.step == command.step).cloned() else {
        return Ok(false);
    };
    let mut pending = before.clone();
    pending.confirmed_nodes.extend(command.confirming_node.map(NodeId));
    pending.copy_ends.extend(log_ends_from_wire(&command.copy_ends)?);
    if command.has_unerasable_rows {
        record_unerased_source(catalog, &pending);
    }
    let has_regions = catalog.regions().any(|region| pending.involves(catalog, region.id));
    if catalog.tenant(tenant).is_none() || !has_regions {
        remove_move(catalog, tenant);
    } else if command.abandon && pending.phase == Phase::Copying {
        pending.abandoned_copies = pending.abandoned_copies.saturating_add(1);
        begin_step(catalog, pending, Phase::Preparing);
    } else {
        advance(catalog, pending, now);
    }
    Ok(catalog.tenant_move(tenant) != Some(&before))
}

impl TenantMove {
    /// Whether the move can continue without another confirmation.
    pub fn can_advance(&self, catalog: &Catalog, now: Timestamp) -> bool {
        advance_tenant_move(&mut catalog.clone(), &self.command(), now).unwrap_or(false)
    }
}

/// Stores `pending`, in its next phase if that is due.
fn advance(catalog: &mut Catalog, mut pending: TenantMove, now: Timestamp) {
    let mut is_void = pending.logs != current_logs(catalog, &pending);
    if !pending.has_switched() {
        let obstacle = obstacle_to_copy(catalog, &pending).unwrap_or_default();
        // The preparation must also follow whatever has removed an obstacle.
        is_void |= obstacle.is_empty() != pending.blocked_by.is_empty();
        pending.blocked_by = obstacle;
    }
    let next = match pending.phase {
        Phase::Preparing | Phase::Copying if is_void => Phase::Preparing,
        Phase::Purging | Phase::Erasing if is_void => Phase::Purging,
        Phase::Restricting => return finish(catalog, pending, now),
        _ if !pending.blocked_by.is_empty() || !catalog.unconfirmed_nodes_of(&pending).is_empty() => {
            return store(catalog, pending);
        }
        Phase::Unspecified | Phase::Preparing => Phase::Copying,
        Phase::Copying => {
            switch_to_target(catalog, &pending);
            Phase::Switched
        }
        Phase::Switched => Phase::Purging,
        Phase::Purging => Phase::Erasing,
        Phase::Erasing => return finish(catalog, pending, now),
    };
    begin_step(catalog, pending, next);
}

fn begin_step(catalog: &mut Catalog, pending: TenantMove, phase: Phase) {
    moves(catalog).last_step += 1;
    let (step, logs) = (catalog.last_tenant_move_step(), current_logs(catalog, &pending));
    let (confirmed_nodes, copy_ends) = Default::default();
    store(catalog, TenantMove { phase, step, confirmed_nodes, logs, copy_ends, ..pending });
}

fn current_logs(catalog: &Catalog, pending: &TenantMove) -> v1::CatalogTenantLogs {
    let regions = catalog.regions().filter(|region| pending.involves(catalog, region.id));
    v1::CatalogTenantLogs {
        writers: regions.map(|region| region.origin().into()).collect(),
        last_shard_restore: catalog.restores().last_shard_restore(),
        domain_term: catalog.homes.cut_lanes.last_term(pending.tenant),
    }
}

/// Describes an unfinished change that depends on the source shards.
fn obstacle_to_copy(catalog: &Catalog, pending: &TenantMove) -> Option<String> {
    for region in catalog.event_storing_regions() {
        let problem = match catalog.shard_set_membership(region.id, pending.first_source_shard()) {
            Some(ShardSetMembership::Draining | ShardSetMembership::Erasing) => {
                "is still leaving the tenant; wait for that"
            }
            Some(ShardSetMembership::Active) if region.state != RegionState::Active => {
                "is joining or leaving the cluster; finish or cancel that"
            }
            _ => continue,
        };
        return Some(format!("region {} {problem}", region.name));
    }
    let domain = catalog.homes.domain(pending.tenant);
    if domain.is_some_and(|domain| domain.pending_move.is_some() || catalog.origin_has_ended(domain.home)) {
        return Some("the tenant's home is moving; wait for that".to_owned());
    }
    catalog.streams_of(pending.tenant, None).find_map(|row| {
        let problem = if catalog.homes.pending_conversion(row.id).is_some() {
            "is being converted; wait for that"
        } else if catalog.homes.home_of_any_stream(row.id)?.pending_move.is_some() {
            "is changing its home; wait for that"
        } else if catalog.origin_has_ended(catalog.homes.get(row.id)?.origin) {
            "has lost its home; give it a new one"
        } else {
            return None;
        };
        Some(format!("stream {} {problem}", row.name))
    })
}

fn switch_to_target(catalog: &mut Catalog, pending: &TenantMove) {
    let (before, tenant) = (catalog.clone(), pending.tenant);
    for origin in before.regions().flat_map(|region| region.origins()) {
        if before.shard_has_ended(ShardId { origin, no: pending.first_source_shard() }) {
            for row in before.streams_of(tenant, None) {
                catalog.homes.forget_journal(row.id, origin, !before.origin_has_ended(origin));
            }
        }
    }
    set_tenant_shards(catalog, tenant, pending.target);
    moves(catalog).moved.entry(tenant.0).or_default().move_count += 1;
    // Later homes adopt only from the logs that the domain lists.
    if let Some(domain) = before.homes.domain(tenant) {
        let mut domain = FailoverDomain::clone(domain);
        domain.log_ends.extend(&pending.copy_ends);
        store_domain(catalog, domain);
    }
}

/// A tenant's own set is not recorded, because all regions erase it once the streams have left.
fn record_unerased_source(catalog: &mut Catalog, pending: &TenantMove) {
    let no = pending.first_source_shard();
    if catalog.shard_set(no).is_none_or(|set| set.owner == ShardSetOwner::Pool) {
        let sets = &mut moves(catalog).moved.entry(pending.tenant.0).or_default().unerased_sets;
        sets.push(no.0.into());
        sets.dedup();
    }
}

/// Changes the tenant's regions, unless something has happened since the request that forbids it.
fn finish(catalog: &mut Catalog, pending: TenantMove, now: Timestamp) {
    match apply_requested_regions(catalog, &pending, now) {
        Ok(()) => remove_move(catalog, pending.tenant),
        Err(error) => {
            store(catalog, TenantMove { phase: Phase::Restricting, blocked_by: error.message, ..pending })
        }
    }
}

/// Repeats the checks of the original command. A failure changes nothing.
fn apply_requested_regions(
    catalog: &mut Catalog,
    pending: &TenantMove,
    now: Timestamp,
) -> Result<(), CatalogError> {
    let (tenant, regions) = (pending.tenant, &pending.regions);
    let change =
        CatalogChange::ShardSets(ShardSetChange::RestrictTenant { tenant, regions: regions.clone() });
    apply_with_domain_guards(catalog, change, |next, _| {
        change_regions(next, tenant, regions, now).map(CommandOutcome::ShardSetsChanged)
    })
    .map(drop)
}

fn change_regions(
    catalog: &mut Catalog,
    tenant: TenantId,
    regions: &BTreeSet<RegionName>,
    now: Timestamp,
) -> Result<bool, CatalogError> {
    let changed = restrict_tenant(catalog, tenant, regions, now)?;
    record_joining_regions(catalog, tenant);
    Ok(changed)
}

/// Lets the regions that were added to a failover domain count once they store its streams. Runs after every command.
pub(super) fn admit_joined_regions(catalog: &mut Catalog) {
    for tenant in Vec::from_iter(catalog.shard_sets.tenant_moves.joining_regions.keys().copied()) {
        record_joining_regions(catalog, TenantId(tenant));
    }
}

fn record_joining_regions(catalog: &mut Catalog, tenant: TenantId) {
    let mut regions = BTreeSet::<u32>::new();
    for stream in catalog.moves.iter().map(|pending| pending.stream) {
        if catalog.domain_of(stream).is_some_and(|domain| domain.tenant == tenant) {
            let joining = catalog.regions().filter(|region| catalog.is_joining_stream(stream, region.id));
            regions.extend(joining.map(|region| u32::from(region.id.0)));
        }
    }
    let joining_regions = &mut moves(catalog).joining_regions;
    if regions.is_empty() {
        joining_regions.remove(&tenant.0);
    } else {
        joining_regions.insert(tenant.0, v1::CatalogJoiningRegions { regions: Vec::from_iter(regions) });
    }
}

fn remove_move(catalog: &mut Catalog, tenant: TenantId) {
    let tenants = catalog.tenants.clone();
    let state = moves(catalog);
    state.pending.remove(&tenant);
    state.moved.retain(|id, _| tenants.contains_key(&TenantId(*id)));
    state.last_step += 1;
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
