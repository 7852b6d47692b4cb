//! Updates the settings of a group or queue, and creates queues. A group that becomes global keeps its positions and
//! members.

use std::collections::BTreeMap;

use meridian_coordination::group::Group;
use meridian_coordination::queue::Queue;
use meridian_coordination::queue_settings::{QueueSettings, resolve_queue_settings};
use meridian_coordination::stored::GroupId;
use meridian_types::RegionId;
use meridian_wire::{ApiError, Reason, v1};

use super::super::errors::{group_not_found_error, invalid_argument, not_a_queue_error};
use super::super::lookup::{GroupRecord, highest_group_term};
use super::super::protection::disable_protection_hint;
use super::all_regions::check_no_other_group;
use super::failover::{apply_region_statuses, regional_group_exists_error};
use super::filter::replace_filter;
use super::{GroupRequestContext, active_in_other_region_error};
use crate::manager::GroupManager;
use crate::routing::{RegionStatuses, find_active_region, unreachable_regions};
use crate::runtime::coordinator::{GroupState, QueueState};

impl GroupRequestContext<'_> {
    /// Handles `UpdateGroup`.
    pub(super) async fn update_group(
        &self,
        request: &v1::UpdateGroupRequest,
    ) -> Result<v1::UpdateGroupResponse, ApiError> {
        let mut was_changed = self.set_scope(request.scope()).await?;
        if request.deletion_protection.is_some()
            || request.majority_lease.is_some()
            || request.filter.is_some()
        {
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
        check_no_other_group(self, &unreachable_regions(&statuses))?;
        {
            let mut state = self.state()?;
            let group = state.group.as_mut().ok_or_else(|| group_not_found_error(&self.id))?;
            // A region that knows only the regional group would create a global one in the term after that group's.
            group.make_global(highest_group_term(&mirrored_records, &statuses).max(group.effective_term()));
            self.record_home_term(group);
            self.coordinator.persist_group(&self.id, &mut state, &self.group_cell);
        }
        apply_region_statuses((self.manager, &self.coordinator), (&self.id, &self.group_cell), &statuses);
        Ok(())
    }

    /// Sets deletion protection, the majority lease and the filter. Returns whether any changed.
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
            let mut changed = (group.deletion_protection, group.majority_lease) != (protection, lease);
            changed |= replace_filter(self, &mut state)?;
            if changed && let Some(group) = &mut state.group {
                (group.deletion_protection, group.majority_lease) = (protection, lease);
                self.coordinator.persist_group(&self.id, &mut state, &self.group_cell);
            }
            (changed, state.last_write_ticket)
        };
        self.wait_until_write_committed(ticket).await?;
        Ok(changed)
    }

    /// Creates a work queue or updates its settings. If `requested_settings` is `None`, an existing queue keeps its
    /// settings.
    pub(super) async fn put_queue(
        &self,
        requested_settings: Option<v1::QueueSettings>,
    ) -> Result<v1::PutQueueResponse, ApiError> {
        let filter_of =
            |state: &GroupState| state.group.as_ref().map(|group| group.filter.to_wire()).unwrap_or_default();
        let has_requested_settings = requested_settings.is_some();
        let settings =
            resolve_queue_settings(requested_settings.unwrap_or_default(), &self.stream_name, &self.id.name)
                .map_err(invalid_argument)?;
        let is_new_group = self.state()?.group.is_none();
        let group_start = if is_new_group {
            Box::pin(self.manager.advance_to_retained_events(&self.start_cursor)).await?
        } else {
            self.start_cursor.clone()
        };
        let (existed, filter, ticket) = {
            let mut state_guard = self.state()?;
            let state = &mut *state_guard;
            if let Some(region) = self.remote_active_region_name(state) {
                return Err(active_in_other_region_error(&region));
            }
            if state.group.is_some() && state.queue_state.is_none() {
                return Err(not_a_queue_error(&self.id));
            }
            if let Some(queue_state) = state.queue_state.as_ref().filter(|_| !has_requested_settings) {
                let settings = Some(queue_state.queue.settings.to_message());
                return Ok(v1::PutQueueResponse { settings, existed: true, filter: filter_of(state) });
            }
            let (group, existed) =
                self.get_or_create_group(state, v1::GroupScope::Unspecified, Reason::InvalidArgument)?;
            if !existed {
                group.start_cursor = group_start;
                group.start_compaction_generation = self.manager.compaction_generation(self.id.stream);
            }
            let queue_settings = QueueSettings::from_message(&settings);
            let (term, group_start) = (group.term, group.start_cursor.clone());
            group.queue_settings = Some(queue_settings.clone());
            match &mut state.queue_state {
                Some(queue_state) => queue_state.queue.set_settings(queue_settings),
                None => {
                    state.queue_state = Some(QueueState::new(Queue::new(queue_settings, term, group_start)))
                }
            }
            replace_filter(self, state)?;
            self.coordinator.persist_group(&self.id, state, &self.group_cell);
            (existed, filter_of(state), state.last_write_ticket)
        };
        self.group_cell.waiting_workers.notify_one();
        self.wait_until_write_committed(ticket).await?;
        Ok(v1::PutQueueResponse { settings: Some(settings), existed, filter })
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
    let unreachable_regions = unreachable_regions(statuses).into_iter();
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
