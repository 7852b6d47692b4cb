//! Applies the commands for region failovers and failbacks.
//!
//! Every move of a home counts as a failover, unless `AssignHome` began it. The command that finishes the move also
//! updates the home's path, so no crash can separate the two.

use meridian_types::{StreamId, TenantId, Timestamp};
use meridian_wire::v1;

use super::command::{FailoverChange, HomeChange};
use super::domain_changes::change_domain;
use super::error::{CatalogError, malformed_error};
use super::failovers::{FailoverOperation, StoredFailover, StreamFailoverPaths, parse_region_id};
use super::home_changes::{change_homes, require_stream_home, stream_home_error};
use super::reply::{CommandOutcome, Reply};
use super::rows::StreamRow;
use super::state::Catalog;

pub(super) fn change_failovers(
    catalog: &mut Catalog,
    change: Option<FailoverChange>,
    now: Timestamp,
) -> Reply {
    match change.ok_or_else(|| malformed_error("the command contains no change of a failover"))? {
        FailoverChange::Begin(wire) => begin_operation(catalog, FailoverOperation::from_wire(wire)?, now),
        FailoverChange::Renew(wire) => match find_operation(catalog, FailoverOperation::from_wire(wire)?) {
            // An ended operation is renewed too, because a repeated request may still be running it.
            Some(stored) if !stored.has_expired(now) => stored.renewed_at = now,
            _ => return Ok(CommandOutcome::HomesChanged(false)),
        },
        FailoverChange::End(wire) => match find_operation(catalog, FailoverOperation::from_wire(wire)?) {
            Some(stored) if stored.operation.is_forced == wire.forced => stored.has_ended = true,
            _ => return Ok(CommandOutcome::HomesChanged(false)),
        },
        FailoverChange::AssignHome(begin) => assign_home(catalog, begin, now)?,
        FailoverChange::LocateGroups(locations) => locate_groups(catalog, locations)?,
        FailoverChange::KeepDomainHome(tenant) => {
            catalog.failovers.domain_paths.remove_mut(&TenantId(tenant));
        }
    }
    Ok(CommandOutcome::HomesChanged(true))
}

/// Changes a failover domain, and updates its path if its home has moved.
pub(super) fn change_domain_and_path(
    catalog: &mut Catalog,
    command: v1::CatalogDomainChange,
    now: Timestamp,
) -> Reply {
    let tenant = TenantId(command.tenant_id);
    let old_home = catalog.homes.domain(tenant).map(|domain| domain.home.region);
    let outcome = change_domain(catalog, command, now)?;
    let mut path = catalog.failovers.domain_path(tenant).cloned().unwrap_or_default();
    catalog.failovers.domain_paths.remove_mut(&tenant);
    if let Some((old_home, domain)) = old_home.zip(catalog.homes.domain(tenant)) {
        path.locate(old_home, Some(domain.home.region));
        path.locate(domain.home.region, None);
        if !path.is_empty() {
            catalog.failovers.domain_paths.insert_mut(tenant, path);
        }
    }
    Ok(outcome)
}

/// Checks that a stream's home can move without the tenant's other streams.
///
/// # Errors
/// A failover domain covers the home stream.
pub fn check_stream_moves_alone(catalog: &Catalog, stream: &StreamRow) -> Result<(), CatalogError> {
    match catalog.domain_of(stream.id).and_then(|domain| catalog.tenant(domain.tenant)) {
        Some(tenant) => Err(stream_home_error(format!(
            "cannot move the home of stream {} alone, because its tenant has --survive region; move the whole tenant \
             with `meridian tenant update {} --home REGION`",
            stream.name, tenant.name
        ))),
        None => Ok(()),
    }
}

fn begin_operation(catalog: &mut Catalog, operation: FailoverOperation, now: Timestamp) {
    let operations = &mut catalog.failovers.operations;
    // An earlier operation in the opposite direction would undo this one. Without its row, it is neither renewed nor resumed.
    operations.retain(|_, earlier| {
        earlier.operation.region != operation.to
            && (earlier.operation.to != operation.region || operation.is_failback())
    });
    operations.insert(operation.region, StoredFailover { operation, renewed_at: now, has_ended: false });
}

/// Finds the stored operation with the same regions. A repeated request shares it with the first one.
fn find_operation(catalog: &mut Catalog, operation: FailoverOperation) -> Option<&mut StoredFailover> {
    catalog
        .failovers
        .operations
        .get_mut(&operation.region)
        .filter(|stored| stored.operation.to == operation.to)
}

fn assign_home(
    catalog: &mut Catalog,
    begin: v1::CatalogBeginMove,
    now: Timestamp,
) -> Result<(), CatalogError> {
    let (stream, to) = (StreamId(begin.stream_id), parse_region_id(begin.region)?);
    let (row, home) = require_stream_home(catalog, stream)?;
    if home.origin.region == to && home.pending_move.is_none_or(|pending_move| pending_move.to == to) {
        catalog.failovers.update_paths(stream, StreamFailoverPaths::keep_home);
    } else {
        check_stream_moves_alone(catalog, &row)?;
        change_homes(catalog, Some(HomeChange::BeginMove(begin)), now)?;
        let coupled = if begin.forced { catalog.homes.coupled_streams(&[stream].into()) } else { Vec::new() };
        for stream in coupled.into_iter().chain([stream]) {
            let revision = catalog.homes.home_of_any_stream(stream).map(|home| home.revision);
            catalog.failovers.update_paths(stream, |paths| paths.assigned_revision = revision);
        }
    }
    Ok(())
}

fn locate_groups(
    catalog: &mut Catalog,
    mut locations: v1::CatalogGroupLocations,
) -> Result<(), CatalogError> {
    let region = parse_region_id(locations.region)?;
    let moving_to = locations.moving_to.map(parse_region_id).transpose()?;
    locations.groups.retain(|group| catalog.stream(StreamId(group.stream_id)).is_some());
    for group in locations.groups {
        let key = (group.name, group.created_ms);
        catalog.failovers.update_paths(StreamId(group.stream_id), |paths| {
            let mut path = paths.groups.get(&key).cloned().unwrap_or_default();
            path.locate(region, moving_to);
            if path.is_empty() {
                paths.groups.remove_mut(&key);
            } else {
                paths.groups.insert_mut(key, path);
            }
        });
    }
    Ok(())
}
