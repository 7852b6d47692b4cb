//! Admin calls that create, inspect, reset and delete consumer groups. Group members need none of them.

use std::collections::BTreeSet;

use meridian_types::Cursor;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::{Reason, v1};
use tonic::{Response, Status};

use crate::admin::require_field;
use crate::calls::{all_rows, call, call_delete};
use crate::client::{CallOutcome, Channel, group_client};
use crate::error::explain_unimplemented_before_0_4;
use crate::groups::{scope_to_wire, start_position_to_wire};
use crate::{Admin, GroupScope, SdkError, StartFrom};

type GroupClient = GroupServiceClient<Channel>;

impl Admin {
    /// Creates a consumer group at a start position, before any member joins. Without a scope, a new group is regional
    /// and an existing group keeps its scope.
    ///
    /// The returned flag is `false` if the group already existed. Its position is then unchanged.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::GroupExists`] if the group exists with a different scope.
    pub async fn create_group(
        &self,
        stream: &str,
        group: &str,
        from: StartFrom,
        scope: Option<GroupScope>,
    ) -> Result<(v1::Group, bool), SdkError> {
        self.create_filtered_group(stream, group, from, scope, "").await
    }

    /// Like [`Admin::create_group`], for a group that receives only the events that match `filter`. See
    /// [`Consumer::filter`](crate::Consumer::filter).
    ///
    /// # Errors
    /// The errors of [`Admin::check_filter`], or [`Reason::GroupExists`] if the group has another scope or filter.
    pub async fn create_filtered_group(
        &self,
        stream: &str,
        group: &str,
        from: StartFrom,
        scope: Option<GroupScope>,
        filter: &str,
    ) -> Result<(v1::Group, bool), SdkError> {
        self.check_filter(filter).await?;
        let request = v1::CreateGroupRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: group.to_owned(),
            start: Some(start_position_to_wire(&from)),
            scope: scope_to_wire(scope).into(),
            filter: filter.to_owned(),
        };
        let response = call!(self.call_group_service, create_group, request)?;
        // If the call was retried, an interrupted earlier attempt may have created the group, so count it as new.
        let is_new = !response.value.existed || response.retried;
        Ok((require_field(response.value.group, "group")?, is_new))
    }

    /// Checks that a filter expression is valid, and that the cluster supports filters on groups and queues. An empty
    /// filter is always valid.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::InvalidArgument`] for an invalid expression, and with [`Reason::CatalogRefused`] or
    /// [`Reason::VersionUnsupported`] if the cluster has not been upgraded.
    pub async fn check_filter(&self, filter: &str) -> Result<(), SdkError> {
        if filter.is_empty() {
            return Ok(());
        }
        let request = v1::CheckFilterRequest { filter: filter.to_owned() };
        call!(self.call_group_service, check_filter, request)
            .map(drop)
            .map_err(|error| explain_unimplemented_before_0_4(error, "filter events"))
    }

    /// Replaces the filter of a group or work queue, or removes it if `filter` is empty. Returns `false` if it already
    /// had this filter.
    ///
    /// # Errors
    /// The errors of [`Admin::check_filter`], or [`Reason::GroupInUse`] if a consumer group has members.
    pub async fn set_group_filter(&self, stream: &str, group: &str, filter: &str) -> Result<bool, SdkError> {
        self.check_filter(filter).await?;
        let request = v1::UpdateGroupRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: group.to_owned(),
            filter: Some(filter.to_owned()),
            ..v1::UpdateGroupRequest::default()
        };
        let response = self.update_group(request).await?;
        Ok(response.value.changed || response.retried)
    }

    /// Changes the scope of a group or work queue in this region. Returns `false` if it already had this scope.
    ///
    /// A regional group keeps its positions and members when it becomes global. A global group cannot become regional.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::GroupExists`] if another region has its own group with that name.
    pub async fn set_group_scope(
        &self,
        stream: &str,
        group: &str,
        scope: GroupScope,
    ) -> Result<bool, SdkError> {
        let request = v1::UpdateGroupRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: group.to_owned(),
            scope: scope_to_wire(Some(scope)).into(),
            ..v1::UpdateGroupRequest::default()
        };
        let response = self.update_group(request).await?;
        // If the call was retried, an interrupted earlier attempt may have changed the scope, so report a change.
        Ok(response.value.changed || response.retried && scope == GroupScope::Global)
    }

    /// Enables or disables deletion protection for a group or work queue. While it is enabled, neither the group nor
    /// its stream can be deleted. [`Admin::get_group`] returns the current setting.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::GroupInUse`] if the group is global and active in another region.
    pub async fn set_group_deletion_protection(
        &self,
        stream: &str,
        group: &str,
        enabled: bool,
    ) -> Result<(), SdkError> {
        let request = v1::UpdateGroupRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: group.to_owned(),
            deletion_protection: Some(enabled),
            ..v1::UpdateGroupRequest::default()
        };
        self.update_group(request).await.map(|_| ())
    }

    /// Enables or disables the majority lease of a global group or work queue. While it is enabled, a region that is cut
    /// off from the majority of the regions and witnesses neither serves the group nor takes it over.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::InvalidArgument`] for a regional group or fewer than three regions and witnesses,
    /// and with [`Reason::GroupInUse`] if the group is active in another region.
    pub async fn set_group_majority_lease(
        &self,
        stream: &str,
        group: &str,
        enabled: bool,
    ) -> Result<(), SdkError> {
        let request = v1::UpdateGroupRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: group.to_owned(),
            majority_lease: Some(enabled),
            ..v1::UpdateGroupRequest::default()
        };
        let changed = self.update_group(request).await?.value.changed;
        // Nodes of earlier releases ignore the field.
        if enabled && !changed && !self.get_group(stream, group).await?.majority_lease {
            let message = "a majority lease requires feature level 14; upgrade all nodes, then run `meridian upgrade finalize`";
            return Err(meridian_wire::ApiError::new(Reason::CatalogRefused, message).into());
        }
        Ok(())
    }

    async fn update_group(
        &self,
        request: v1::UpdateGroupRequest,
    ) -> Result<CallOutcome<v1::UpdateGroupResponse>, SdkError> {
        call!(self.call_group_service, update_group, request)
    }

    /// Returns a group's members, positions and consumer lag, as seen by this region.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::GroupNotFound`] if the group does not exist.
    pub async fn get_group(&self, stream: &str, group: &str) -> Result<v1::Group, SdkError> {
        let request = v1::GetGroupRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: group.to_owned(),
        };
        require_field(call!(self.call_group_service, get_group, request)?.value.group, "group")
    }

    /// Lists the groups of one stream, or of all streams that the principal can see. Fetches every page.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_groups(&self, stream: Option<&str>) -> Result<Vec<v1::GroupSummary>, SdkError> {
        let stream = match stream {
            Some(stream) => self.client().stream_ref(stream).await?,
            None => v1::StreamRef { tenant: self.client().tenant().await?.into(), stream: String::new() },
        };
        let request = v1::ListGroupsRequest { stream: Some(stream), ..Default::default() };
        all_rows!(self.call_group_service.value, list_groups, request, groups)
    }

    /// Resets the position of a group that has no members. Reports how many events will be redelivered and how many
    /// skipped. With `dry_run`, changes nothing.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::GroupInUse`] if the group has members.
    pub async fn reset_group(
        &self,
        stream: &str,
        group: &str,
        to: StartFrom,
        dry_run: bool,
    ) -> Result<v1::ResetGroupResponse, SdkError> {
        let request = v1::ResetGroupRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: group.to_owned(),
            to: Some(start_position_to_wire(&to)),
            dry_run,
        };
        Ok(call!(self.call_group_service, reset_group, request)?.value)
    }

    /// Sets a group's position and note (application metadata) for each lane in the cursor. Other lanes are unchanged.
    ///
    /// Returns `false`, and changes nothing, if the group has members or does not exist.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn set_positions(
        &self,
        stream: &str,
        group: &str,
        cursor: &Cursor,
        notes: Vec<v1::LaneNote>,
    ) -> Result<bool, SdkError> {
        self.commit_positions(stream, group, cursor, notes, false).await
    }

    /// Like [`Admin::set_positions`]. Set `by_topic` for a Kafka group, so that only the topics for which it has
    /// positions count as its lag.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn commit_positions(
        &self,
        stream: &str,
        group: &str,
        cursor: &Cursor,
        notes: Vec<v1::LaneNote>,
        by_topic: bool,
    ) -> Result<bool, SdkError> {
        let partitions: BTreeSet<u32> = cursor.lanes().map(|(lane, _)| lane.partition.0).collect();
        let request = v1::CommitRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: group.to_owned(),
            member: String::new(),
            holds: partitions
                .into_iter()
                .map(|partition| v1::HeldPartition { partition, epoch: 0 })
                .collect(),
            cursor: cursor.to_bytes().into(),
            may_go_back: true,
            by_topic,
            notes,
        };
        Ok(call!(self.call_group_service, commit, request)?.value.lost.is_empty())
    }

    /// Deletes a group and its committed positions.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::GroupInUse`] if the group has members, or [`Reason::CatalogRefused`] if deletion
    /// protection is enabled.
    pub async fn delete_group(&self, stream: &str, group: &str) -> Result<(), SdkError> {
        let request = v1::DeleteGroupRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: group.to_owned(),
        };
        call_delete!(self.call_group_service, delete_group, request, Reason::GroupNotFound).map(|_| ())
    }

    async fn call_group_service<T, F>(
        &self,
        call: impl Fn(GroupClient) -> F,
    ) -> Result<CallOutcome<T>, SdkError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let timeout = self.client().options().attempt_timeout;
        self.client().call(timeout, |channel| call(group_client(channel))).await
    }
}
