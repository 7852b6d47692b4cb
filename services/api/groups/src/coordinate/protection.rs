//! Sets and enforces the deletion protection of a group or queue.

use meridian_coordination::group::Group;
use meridian_wire::{ApiError, Reason};

use super::super::errors::group_not_found_error;
use super::super::protection::disable_protection_hint;
use super::{GroupRequestContext, active_in_other_region_error};

impl GroupRequestContext<'_> {
    /// Turns deletion protection on or off. Returns whether the setting changed.
    pub(super) async fn set_deletion_protection(&self, enabled: bool) -> Result<bool, ApiError> {
        let (changed, ticket) = {
            let mut state = self.state()?;
            if let Some(region) = self.remote_active_region_name(&state) {
                return Err(active_in_other_region_error(&region));
            }
            let group = state.group.as_mut().ok_or_else(|| group_not_found_error(&self.id))?;
            let changed = group.deletion_protection != enabled;
            if changed {
                group.deletion_protection = enabled;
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
        let (catalog, local_region) =
            (self.manager.catalog().state(), self.manager.shard_host().local_origin().region);
        let message =
            disable_protection_hint(&catalog, &self.id, group.queue_settings.is_some(), local_region);
        Err(ApiError::new(Reason::CatalogRefused, message).with("group", &self.id.name))
    }
}
