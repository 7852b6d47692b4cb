//! Handles DeleteGroups and OffsetDelete.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_protocol::messages::{
    DeleteGroupsRequest, DeleteGroupsResponse, OffsetDeleteRequest, OffsetDeleteResponse,
};
use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::{ApiError, v1};

use super::all_regions::find_in_all_regions;
use super::commit::{StreamOffsets, commit_stream_offsets};
use super::native_groups::{
    delete_group, get_consumer_group, get_group_or_queue, group_stream_name, resume_positions, stream_ref,
};
use super::share::{load_share_group_settings, share_group_has_members};
use super::{error_code, permissions};
use crate::coordinator::GroupName;
use crate::session::Session;
use crate::topic::find;
use crate::{Caller, StreamView, error_codes};

/// Handles DeleteGroups.
pub(crate) async fn delete_groups<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DeleteGroupsRequest,
) -> DeleteGroupsResponse {
    let mut results = Vec::with_capacity(request.groups_names.len());
    for id in request.groups_names {
        let delete_result = delete_idle_group(session, &id).await;
        results.push(
            DeletableGroupResult::default().with_error_code(error_code(delete_result)).with_group_id(id),
        );
    }
    DeleteGroupsResponse::default().with_results(results)
}

async fn delete_idle_group<C: Caller>(session: &Session<C>, id: &str) -> Result<(), ResponseError> {
    let caller = session.caller();
    let name = GroupName::resolve(caller, id)?;
    if !permissions::permitted_groups(session, permissions::VIEW_PERMISSION, &name).await?.is_empty() {
        return Err(ResponseError::NonEmptyGroup);
    }
    for group in session.groups().groups_named(&name) {
        group.wait_for_proxy_members_to_leave().await;
    }
    let to_group_error = |error| error_codes::to_kafka_group_error(&error);
    let (groups, queues) = find_in_all_regions(caller, &name).await.map_err(to_group_error)?;
    // Check for share group members only if no consumer group has this name. As in ListGroups, a consumer group takes
    // precedence over a queue of the same name on another stream.
    if groups.is_empty() && share_group_has_members(session, &name) {
        return Err(ResponseError::NonEmptyGroup);
    }
    let native_groups = if groups.is_empty() { queues } else { groups };
    if native_groups.is_empty() {
        // A share group that has been configured can be deleted before it has a queue. Its settings always remain.
        return match load_share_group_settings(caller, &name.name).await {
            Ok(Some(_)) => Ok(()),
            Err(error) if error.reason.is_passing() => Err(to_group_error(error)),
            Ok(None) | Err(_) => Err(ResponseError::GroupIdNotFound),
        };
    }
    // A Kafka group consists of one native (Meridian) group per stream. Check their deletion protection before
    // deleting any, so that the Kafka group is never partly deleted. The first needs no check: if it is protected, its
    // deletion fails before anything has changed.
    for group in native_groups.iter().skip(1) {
        let group_details =
            get_group_or_queue(caller, group_stream_name(group), &name.name).await.map_err(to_group_error)?;
        if group_details.is_some_and(|group_details| group_details.deletion_protection) {
            return Err(ResponseError::PolicyViolation);
        }
    }
    for group in &native_groups {
        delete_group(caller, group_stream_name(group), &name.name).await.map_err(to_group_error)?;
    }
    Ok(())
}

/// Handles OffsetDelete.
pub(crate) async fn offset_delete<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: OffsetDeleteRequest,
) -> OffsetDeleteResponse {
    let response = OffsetDeleteResponse::default();
    let name = match resolve_existing_group(session, &request.group_id).await {
        Ok(name) => name,
        Err(error) => return response.with_error_code(error.code()),
    };
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let partition_indexes: Vec<i32> =
            topic.partitions.iter().map(|partition| partition.partition_index).collect();
        let status = error_code(delete_offsets(session, &name, &topic.name, &partition_indexes).await);
        let partitions = partition_indexes.into_iter().map(|index| {
            OffsetDeleteResponsePartition::default().with_partition_index(index).with_error_code(status)
        });
        let partitions = partitions.collect();
        topics.push(OffsetDeleteResponseTopic::default().with_name(topic.name).with_partitions(partitions));
    }
    response.with_topics(topics)
}

/// Resolves a group id, and checks that the group exists on some stream.
async fn resolve_existing_group<C: Caller>(
    session: &Session<C>,
    id: &str,
) -> Result<GroupName, ResponseError> {
    let name = GroupName::resolve(session.caller(), id)?;
    session.groups().load(session.caller(), &name).await?;
    let native_groups = find_in_all_regions(session.caller(), &name).await;
    let is_missing = native_groups.map_err(|error| error_codes::to_kafka_group_error(&error))?.0.is_empty();
    if is_missing { Err(ResponseError::GroupIdNotFound) } else { Ok(name) }
}

/// Deletes the committed offsets of some partitions of a topic.
async fn delete_offsets<C: Caller>(
    session: &Session<C>,
    name: &GroupName,
    topic: &str,
    partitions: &[i32],
) -> Result<(), ResponseError> {
    let caller = session.caller();
    let topic =
        find::topic_by_name(caller, topic).await.map_err(|error| error_codes::to_kafka_error(&error))?;
    if topic.is_internal() {
        return Ok(());
    }
    for group in session.groups().groups_named(name) {
        if group.reads_stream(topic.stream().id) {
            return Err(ResponseError::GroupSubscribedToTopic);
        }
        group.wait_for_proxy_members_to_leave().await;
    }
    let lanes = partitions.iter().filter_map(|partition| topic.lane(*partition));
    let lanes = lanes.flat_map(|lane| topic.stream().stored_lanes(lane)).collect();
    delete_lane_offsets(caller, name, topic.stream(), &lanes)
        .await
        .map_err(|error| error_codes::to_kafka_group_error(&error))
}

async fn delete_lane_offsets<C: Caller>(
    caller: &C,
    name: &GroupName,
    stream: &StreamView,
    lanes_to_delete: &BTreeSet<Lane>,
) -> Result<(), ApiError> {
    let group = get_consumer_group(caller, stream.name.as_str(), &name.name).await?;
    let is_global = group.as_ref().is_some_and(|group| group.scope() == v1::GroupScope::Global);
    let committed_positions = resume_positions(group);
    if !committed_positions.keys().any(|lane| lanes_to_delete.contains(lane)) {
        // This may be the retry of a deletion that other regions have not confirmed. An empty commit waits for them.
        if is_global {
            let commit = v1::CommitRequest {
                stream: Some(stream_ref(stream.name.as_str())),
                group: name.name.to_string(),
                cursor: Cursor::start(stream.id).to_bytes().into(),
                may_go_back: true,
                ..Default::default()
            };
            caller.call_rpc(commit).await?;
        }
        return Ok(());
    }
    let remaining_positions =
        committed_positions.into_iter().filter(|(lane, _)| !lanes_to_delete.contains(lane));
    let offsets_by_lane: BTreeMap<Lane, (Offset, String)> =
        remaining_positions.map(|(lane, position)| (lane, (Offset(position.next), position.note))).collect();
    // Individual offsets cannot be deleted. Instead, reset the whole group to the offsets that remain, and commit
    // those offsets again. As in Kafka, the group still exists if no offsets remain.
    let mut cursor = Cursor::start(stream.id);
    offsets_by_lane
        .iter()
        .for_each(|(lane, (next_offset, _))| cursor.set(lane.origin, lane.partition, *next_offset));
    let start_position = match offsets_by_lane.is_empty() {
        true => v1::group_start::From::Earliest(v1::Earliest {}),
        false => v1::group_start::From::Cursor(cursor.to_bytes().into()),
    };
    let reset_request = v1::ResetGroupRequest {
        stream: Some(stream_ref(stream.name.as_str())),
        group: name.name.to_string(),
        to: Some(v1::GroupStart { from: Some(start_position) }),
        dry_run: false,
    };
    caller.call_rpc(reset_request).await?;
    if !offsets_by_lane.is_empty() {
        commit_stream_offsets(
            caller,
            None,
            name,
            &StreamOffsets { stream: stream.id, stream_name: stream.name.clone(), offsets_by_lane },
        )
        .await?;
    }
    Ok(())
}
