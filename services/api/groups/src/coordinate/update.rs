//! Updates the scope, the deletion protection and the majority lease of a group or queue. One that becomes global keeps
//! its positions and members.

use std::collections::BTreeMap;

use meridian_coordination::group::Group;
use meridian_coordination::stored::GroupId;
use meridian_types::RegionId;
use meridian_wire::{ApiError, Reason, v1};

use super::super::errors::{group_not_found_error, invalid_argument};
use super::super::lookup::{GroupRecord, highest_group_term};
use super::super::protection::disable_protection_hint;
use super::failover::{apply_region_statuses, find_active_region, regional_group_exists_error};
use super::{GroupRequestContext, active_in_other_region_error};
use crate::manager::GroupManager;
use crate::routing::RegionStatuses;

impl GroupRequestContext<'_> {
    /// Handles `UpdateGroup`.
    pub(super) async fn update_group(
        &self,
        request: &v1::UpdateGroupRequest,
    ) -> Result<v1::UpdateGroupResponse, ApiError> {
        let mut was_changed = self.set_scope(request.scope()).await?;
        if request.deletion_protection.is_some() || request.majority_lease.is_some() {
            was_changed |= self.set_options(request).await?;
        }
        Ok(v1::UpdateGroupResponse { changed: was_changed })
    }

    /// Sets the group's scope, and returns whether it changed. Requesting the current scope is not an error.
    async fn set_scope(&self, scope: v1::GroupScope) -> Result<bool, ApiError> {
        let is_global = {
            let state = self.state()?;
            match &state.group {
                Some(group) => group.is_global,
                None if self.remote_active_region_name(&state).is_some() => true,
                None => return Err(group_not_found_error(&self.id)),
            }
        };
        check_scope_change(&self.id, is_global, scope, self.is_covered())?;
        let becomes_global = !is_global && scope == v1::GroupScope::Global;
        if becomes_global {
            self.make_global().await?;
        }
        let write_ticket = self.state()?.last_write_ticket;
        self.wait_until_write_committed(write_ticket).await?;
        Ok(becomes_global)
    }

    async fn make_global(&self) -> Result<(), ApiError> {
        let statuses = self.manager.query_group_statuses(&self.id, false).await;
        let mirrored_records = self.manager.same_name_groups(&self.id).await?;
        check_name_unused_elsewhere(self.manager, &self.id, &statuses, &mirrored_records)?;
        {
            let mut state = self.state()?;
            let group = state.group.as_mut().ok_or_else(|| group_not_found_error(&self.id))?;
            group.make_global(highest_group_term(&mirrored_records, &statuses));
            self.record_home_term(group);
            self.coordinator.persist_group(&self.id, &mut state, &self.group_cell);
        }
        apply_region_statuses((self.manager, &self.coordinator), (&self.id, &self.group_cell), &statuses);
        Ok(())
    }

    /// Turns deletion protection and the majority lease on or off. Returns whether either changed.
    async fn set_options(&self, request: &v1::UpdateGroupRequest) -> Result<bool, ApiError> {
        let (changed, ticket) = {
            let mut state = self.state()?;
            if let Some(region) = self.remote_active_region_name(&state) {
                return Err(active_in_other_region_error(&region));
            }
            let group = state.group.as_mut().ok_or_else(|| group_not_found_error(&self.id))?;
            let protection = request.deletion_protection.unwrap_or(group.deletion_protection);
            let lease = request.majority_lease.unwrap_or(group.majority_lease);
            check_lease_scope(&self.id, lease, group.is_global)?;
            let changed = (group.deletion_protection, group.majority_lease) != (protection, lease);
            if changed {
                (group.deletion_protection, group.majority_lease) = (protection, lease);
                self.coordinator.persist_group(&self.id, &mut state, &self.group_cell);
            }
            (changed, state.last_write_ticket)
        };
        self.wait_until_write_committed(ticket).await?;
        Ok(changed)
    }

    /// Rejects the deletion of a protected group.
    pub(super) fn check_no_deletion_protection(&self, group: Option<&Group>) -> Result<(), ApiError> {
        let Some(group) = group.filter(|group| group.deletion_protection) else { return Ok(()) };
        Err(protected_group_error(self.manager, &self.id, group.queue_settings.is_some()))
    }
}

pub(super) fn check_scope_change(
    id: &GroupId,
    is_global: bool,
    scope: v1::GroupScope,
    is_covered: bool,
) -> Result<(), ApiError> {
    if is_global && scope == v1::GroupScope::Region && !is_covered {
        return Err(invalid_argument(format!(
            "group {} is global and cannot become regional. Instead, save the group's cursor, delete \
             the group, and create a group from that cursor in each region",
            id.name
        )));
    }
    Ok(())
}

/// Checks that no other region has a group with the name of one that becomes global.
pub(super) fn check_name_unused_elsewhere(
    manager: &GroupManager,
    id: &GroupId,
    statuses: &RegionStatuses,
    mirrored_records: &BTreeMap<RegionId, GroupRecord>,
) -> Result<(), ApiError> {
    // For an unreachable region, use the last record of the group that was mirrored from there.
    let has_mirrored_group =
        |region: &RegionId| mirrored_records.get(region).is_some_and(|record| !record.stored_group.deleted);
    let unreachable_regions =
        statuses.iter().filter(|(_, status)| status.is_err()).map(|(region, _)| *region);
    let active_regions = [v1::GroupScope::Region, v1::GroupScope::Global]
        .into_iter()
        .filter_map(|scope| Some(find_active_region(statuses, scope)?.0));
    if let Some(region) = active_regions.chain(unreachable_regions.filter(has_mirrored_group)).next() {
        let name = manager
            .catalog()
            .state()
            .region(region)
            .map_or_else(|| region.to_string(), |row| row.name.to_string());
        return Err(regional_group_exists_error(&name, &id.name));
    }
    Ok(())
}

pub(super) fn check_lease_scope(id: &GroupId, lease: bool, is_global: bool) -> Result<(), ApiError> {
    if lease && !is_global {
        return Err(invalid_argument(format!(
            "group or queue {} is regional, so it cannot use a majority lease; set its scope to global",
            id.name
        )));
    }
    Ok(())
}

pub(super) fn protected_group_error(manager: &GroupManager, id: &GroupId, is_queue: bool) -> ApiError {
    let (catalog, local_region) = (manager.catalog().state(), manager.shard_host().local_origin().region);
    let message = disable_protection_hint(&catalog, id, is_queue, local_region);
    ApiError::new(Reason::CatalogRefused, message).with("group", &id.name)
}
