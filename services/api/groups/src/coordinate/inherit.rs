//! Preserves a group's settings when its stream is deleted and created again. The new group inherits the old group's
//! scope (regional or global), filter and work queue settings.
//!
//! Members and workers refer to their stream by name, so their next request creates a group on the new stream. If that
//! group had default settings, a global group would run in every region and an ordered queue would lose its order.

use meridian_coordination::group_filter::GroupFilter;
use meridian_coordination::queue::Queue;
use meridian_coordination::queue_settings::QueueSettings;
use meridian_coordination::stored::GroupId;
use meridian_types::StreamId;
use meridian_wire::{ApiError, Reason, v1};
use v1::ask_group_request::Ask;

use super::GroupRequestContext;
use crate::runtime::coordinator::{ActiveRegion, QueueState};

/// Maximum number of deleted streams, with the same name as the current stream, to search for group settings to
/// inherit.
const MAX_DELETED_STREAMS_TO_SEARCH: usize = 4;

impl GroupRequestContext<'_> {
    /// If this request would create the group implicitly, creates the group with the scope and queue settings that it
    /// had on a deleted stream of the same name. Positions are not inherited.
    pub(super) async fn inherit_from_deleted_stream(&self, operation: &Ask) -> Result<(), ApiError> {
        let (is_queue, scope) = match operation {
            Ask::Heartbeat(heartbeat) if !heartbeat.leaves => (false, heartbeat.scope()),
            // A Kafka client that commits without joining sends this request. In this case, settings are inherited
            // only if the previous group was global.
            Ask::Create(create)
                if create.start.is_none() && create.scope() == v1::GroupScope::Unspecified =>
            {
                (false, v1::GroupScope::Global)
            }
            Ask::Receive(_) => (true, v1::GroupScope::Unspecified),
            _ => return Ok(()),
        };
        if !self.has_never_existed()? {
            return Ok(());
        }
        let is_compatible = |previous_group: &v1::StoredGroup| {
            !previous_group.deleted
                && previous_group.queue.is_some() == is_queue
                && (self.is_covered()
                    || [v1::GroupScope::Unspecified, previous_group.scope()].contains(&scope))
        };
        let Some(previous_group) = self.find_group_on_deleted_stream().await?.filter(is_compatible) else {
            return Ok(());
        };
        self.query_regions_before_activation(previous_group.scope() == v1::GroupScope::Global).await?;

        let mut state = self.state()?;
        if state.group.is_some() || state.active_region != ActiveRegion::Local {
            return Ok(());
        }
        let (group, _) = self.get_or_create_group(&mut state, previous_group.scope(), Reason::GroupExists)?;
        group.majority_lease = previous_group.majority_lease;
        if group.filter.stored().is_empty() {
            group.filter = GroupFilter::from_stored(&previous_group.filter);
        }
        group.queue_settings = previous_group.queue.as_ref().map(QueueSettings::from_message);
        let queue = group
            .queue_settings
            .clone()
            .map(|settings| Queue::new(settings, group.term, group.start_cursor.clone()));
        state.queue_state = queue.map(QueueState::new);
        self.coordinator.persist_group(&self.id, &mut state, &self.group_cell);
        tracing::info!(stream = %self.stream_name, group = %self.id.name, "a stream was deleted and created again; copied the group's settings from the deleted stream to \
         the new stream");
        Ok(())
    }

    /// Whether the group has never existed on this stream. A group that was deleted from this stream does not count as
    /// new, so it inherits nothing and starts with default settings.
    fn has_never_existed(&self) -> Result<bool, ApiError> {
        let state = self.state()?;
        Ok(state.term == 0 && state.group.is_none() && state.active_region == ActiveRegion::Local)
    }

    /// Searches deleted streams that had this stream's name, newest first, and returns the first stored group with this
    /// group's name.
    async fn find_group_on_deleted_stream(&self) -> Result<Option<v1::StoredGroup>, ApiError> {
        let streams: Vec<StreamId> = {
            let catalog = self.manager.catalog().state();
            let Some(row) = catalog.stream(self.id.stream) else { return Ok(None) };
            catalog.deleted_streams_with_same_name(row).take(MAX_DELETED_STREAMS_TO_SEARCH).collect()
        };
        for stream in streams {
            let id = GroupId { stream, ..self.id.clone() };
            if let Some(record) = self.manager.find_group(&id).await? {
                return Ok(Some(record.stored_group));
            }
        }
        Ok(None)
    }
}
