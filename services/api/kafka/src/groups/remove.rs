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

use super::bus_groups::{both, delete_on, either, get, list, positions, stream_of, stream_ref};
use super::commit::{Positions, keep};
use super::share::has_members;
use super::{code, rights};
use crate::coordinator::GroupName;
use crate::session::Session;
use crate::topic::find;
use crate::{Caller, StreamView, refusals};

/// Handles DeleteGroups.
pub(crate) async fn delete_groups<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DeleteGroupsRequest,
) -> DeleteGroupsResponse {
    let mut results = Vec::with_capacity(request.groups_names.len());
    for id in request.groups_names {
        let deleted = delete(session, &id).await;
        results.push(DeletableGroupResult::default().with_error_code(code(deleted)).with_group_id(id));
    }
    DeleteGroupsResponse::default().with_results(results)
}

async fn delete<C: Caller>(session: &Session<C>, id: &str) -> Result<(), ResponseError> {
    let caller = session.caller();
    let name = GroupName::of(caller, id)?;
    if !rights::permitted(session, rights::VIEW, &name).await?.is_empty() {
        return Err(ResponseError::NonEmptyGroup);
    }
    for group in session.groups().all(&name) {
        group.until_left().await;
    }
    let of_group = |error| refusals::of_group(&error);
    let (groups, queues) = both(caller, name.name.as_str()).await.map_err(of_group)?;
    // As in ListGroups, a consumer group takes precedence over another stream's queue of the same name.
    if groups.is_empty() && has_members(session, &name) {
        return Err(ResponseError::NonEmptyGroup);
    }
    let listed = if groups.is_empty() { queues } else { groups };
    if listed.is_empty() {
        return Err(ResponseError::GroupIdNotFound);
    }
    // A protected group must not be partly deleted. The backend checks the first stream itself, before anything is
    // deleted.
    for group in listed.iter().skip(1) {
        let found = either(caller, stream_of(group), &name.name).await.map_err(of_group)?;
        if found.is_some_and(|found| found.deletion_protection) {
            return Err(ResponseError::PolicyViolation);
        }
    }
    for group in &listed {
        delete_on(caller, stream_of(group), &name.name).await.map_err(of_group)?;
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
    let name = match known(session, &request.group_id).await {
        Ok(name) => name,
        Err(error) => return response.with_error_code(error.code()),
    };
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let numbers: Vec<i32> = topic.partitions.iter().map(|partition| partition.partition_index).collect();
        let forgotten = code(forget(session, &name, &topic.name, &numbers).await);
        let partitions = numbers.into_iter().map(|number| {
            OffsetDeleteResponsePartition::default().with_partition_index(number).with_error_code(forgotten)
        });
        let partitions = partitions.collect();
        topics.push(OffsetDeleteResponseTopic::default().with_name(topic.name).with_partitions(partitions));
    }
    response.with_topics(topics)
}

/// Resolves a group id, and checks that the group exists on some stream.
async fn known<C: Caller>(session: &Session<C>, id: &str) -> Result<GroupName, ResponseError> {
    let name = GroupName::of(session.caller(), id)?;
    session.groups().load(session.caller(), &name).await?;
    let listed = list(session.caller(), name.name.as_str()).await;
    let is_none = listed.map_err(|error| refusals::of_group(&error))?.is_empty();
    if is_none { Err(ResponseError::GroupIdNotFound) } else { Ok(name) }
}

/// Deletes the committed offsets of some partitions of a topic.
async fn forget<C: Caller>(
    session: &Session<C>,
    name: &GroupName,
    topic: &str,
    partitions: &[i32],
) -> Result<(), ResponseError> {
    let caller = session.caller();
    let topic = find::by_name(caller, topic).await.map_err(|error| refusals::error(&error))?;
    if topic.is_internal() {
        return Ok(());
    }
    for group in session.groups().all(name) {
        if group.reads(topic.stream().id) {
            return Err(ResponseError::GroupSubscribedToTopic);
        }
        group.until_left().await;
    }
    let lanes = partitions.iter().filter_map(|partition| topic.lane(*partition)).collect();
    forget_lanes(caller, name, topic.stream(), &lanes).await.map_err(|error| refusals::of_group(&error))
}

async fn forget_lanes<C: Caller>(
    caller: &C,
    name: &GroupName,
    stream: &StreamView,
    gone: &BTreeSet<Lane>,
) -> Result<(), ApiError> {
    let known = positions(get(caller, stream.name.as_str(), &name.name).await?);
    if !known.keys().any(|lane| gone.contains(lane)) {
        return Ok(());
    }
    let others = known.into_iter().filter(|(lane, _)| !gone.contains(lane));
    let lanes: BTreeMap<Lane, (Offset, String)> =
        others.map(|(lane, known)| (lane, (Offset(known.next), known.note))).collect();
    // A reset clears all of a group's commits, so reset it to the remaining positions and commit them again. As in
    // Kafka, the group still exists if none remain.
    let mut cursor = Cursor::start(stream.id);
    lanes.iter().for_each(|(lane, (next, _))| cursor.set(lane.origin, lane.partition, *next));
    let from = v1::group_start::From::Cursor(cursor.to_bytes().into());
    let reset = v1::ResetGroupRequest {
        stream: Some(stream_ref(stream.name.as_str())),
        group: name.name.to_string(),
        to: Some(v1::GroupStart { from: Some(from) }),
        dry_run: false,
    };
    caller.call(reset).await?;
    if !lanes.is_empty() {
        keep(caller, None, name, &Positions { stream: stream.id, name: stream.name.clone(), lanes }).await?;
    }
    Ok(())
}
