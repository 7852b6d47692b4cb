//! Handles DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets.
//!
//! A partition's start offset is the first unsettled offset of its lane. A reset applies to the whole work queue: lanes
//! that the request does not name restart at their start offset, or at an earlier scheduled event, so settled events
//! beyond that offset are redelivered.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::alter_share_group_offsets_response::{
    AlterShareGroupOffsetsResponsePartition, AlterShareGroupOffsetsResponseTopic,
};
use kafka_protocol::messages::delete_share_group_offsets_response::DeleteShareGroupOffsetsResponseTopic;
use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use kafka_protocol::messages::describe_share_group_offsets_response::{
    DescribeShareGroupOffsetsResponseGroup, DescribeShareGroupOffsetsResponsePartition,
    DescribeShareGroupOffsetsResponseTopic,
};
use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, DeleteShareGroupOffsetsRequest,
    DeleteShareGroupOffsetsResponse, DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse,
    TopicName,
};
use meridian_types::{Cursor, Lane, Offset, Origin};
use meridian_wire::{ApiError, Reason, v1};
use uuid::Uuid;

use super::settings::initial_queue_settings;
use super::{ShareError, error_code_and_message, share_group_has_members};
use crate::coordinator::GroupName;
use crate::groups::all_regions::find_in_all_regions;
use crate::groups::native_groups::{delete_group, get_queue, group_stream_name, list_queues, stream_ref};
use crate::groups::str_bytes;
use crate::session::Session;
use crate::topic::find;
use crate::topic::names::{self, Topic};
use crate::{Caller, StreamView};

/// Start offset of a partition that the group does not read.
const NO_OFFSET: i64 = -1;

/// Returns the cursor of a stream's queue, or `None` if the queue does not exist.
async fn queue_cursor<C: Caller>(
    caller: &C,
    stream: &StreamView,
    name: &GroupName,
) -> Result<Option<Cursor>, ApiError> {
    let queue = get_queue(caller, stream.name.as_str(), &name.name).await?;
    queue.map(|queue| parse_cursor(&queue.cursor)).transpose()
}

fn parse_cursor(bytes: &[u8]) -> Result<Cursor, ApiError> {
    Cursor::from_bytes(bytes).map_err(|error| ApiError::new(Reason::Internal, error.to_string()))
}

async fn find_topic<C: Caller>(caller: &C, name: &str) -> Result<Topic, ShareError> {
    find::topic_by_name(caller, name).await.map_err(|error| ShareError::for_partition(&error))
}

fn topic_id_or_nil(topic: &Result<Topic, ShareError>) -> Uuid {
    topic.as_ref().map_or(Uuid::nil(), Topic::id)
}

fn topic_partition_range(topic: &Topic) -> std::ops::Range<i32> {
    0..topic.stream().partition_count.cast_signed()
}

/// Handles DescribeShareGroupOffsets.
pub(crate) async fn describe_share_group_offsets<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    let mut groups = Vec::with_capacity(request.groups.len());
    for requested in request.groups {
        let group =
            DescribeShareGroupOffsetsResponseGroup::default().with_group_id(requested.group_id.clone());
        let topics = describe_offsets(session.caller(), requested).await;
        let (error, message) = error_code_and_message(&topics);
        groups.push(
            group.with_error_code(error).with_error_message(message).with_topics(topics.unwrap_or_default()),
        );
    }
    DescribeShareGroupOffsetsResponse::default().with_groups(groups)
}

async fn describe_offsets<C: Caller>(
    caller: &C,
    requested_group: DescribeShareGroupOffsetsRequestGroup,
) -> Result<Vec<DescribeShareGroupOffsetsResponseTopic>, ShareError> {
    let name = GroupName::resolve(caller, &requested_group.group_id)?;
    let requested_topics: Vec<(TopicName, Vec<i32>)> = match requested_group.topics {
        Some(topics) => topics.into_iter().map(|topic| (topic.topic_name, topic.partitions)).collect(),
        // Include other regions' topics even if no member reads them, because their events wait in the queue.
        None => {
            let queues = list_queues(caller, name.name.as_str()).await?;
            let streams: Vec<_> =
                queues.iter().filter_map(|queue| caller.cached_stream(group_stream_name(queue))).collect();
            let visible_topics =
                names::topics_by_name(&streams).into_iter().filter(|(_, topic)| !topic.is_hidden());
            visible_topics
                .map(|(name, topic)| (TopicName(str_bytes(name)), topic_partition_range(&topic).collect()))
                .collect()
        }
    };
    let mut topics = Vec::with_capacity(requested_topics.len());
    for (topic_name, partitions) in requested_topics {
        let topic = names::resolve_topic_name(&topic_name, |stream| caller.cached_stream(stream));
        let cursor = match &topic {
            Some(topic) if !topic.is_internal() => queue_cursor(caller, topic.stream(), &name).await?,
            _ => None,
        };
        let mut responses = Vec::with_capacity(partitions.len());
        for partition in partitions {
            let lane = topic.as_ref().and_then(|topic| topic.lane(partition));
            let start_offset = match (&topic, &cursor, lane) {
                (Some(topic), Some(cursor), Some(lane)) => {
                    topic.stream().topic_offset(caller, lane, cursor).await?.0.cast_signed()
                }
                _ => NO_OFFSET,
            };
            responses.push(
                DescribeShareGroupOffsetsResponsePartition::default()
                    .with_partition_index(partition)
                    .with_start_offset(start_offset)
                    .with_leader_epoch(topic.as_ref().map_or(-1, Topic::leader_epoch)),
            );
        }
        let id = topic.as_ref().map_or(Uuid::nil(), Topic::id);
        let topic_response =
            DescribeShareGroupOffsetsResponseTopic::default().with_topic_name(topic_name).with_topic_id(id);
        topics.push(topic_response.with_partitions(responses));
    }
    Ok(topics)
}

/// Resolves a group id, and checks that the group has no members.
fn require_empty_group<C: Caller>(session: &Session<C>, id: &str) -> Result<GroupName, ShareError> {
    let name = GroupName::resolve(session.caller(), id)?;
    if share_group_has_members(session, &name) {
        return Err(ShareError::new(
            ResponseError::NonEmptyGroup,
            "the share group has active members: stop them first",
        ));
    }
    Ok(name)
}

/// Sets a queue's start offsets in the given lanes. Creates the queue if necessary.
async fn set_start_offsets<C: Caller>(
    caller: &C,
    name: &GroupName,
    stream: &StreamView,
    lanes: impl Iterator<Item = (Lane, Offset)>,
) -> Result<(), ApiError> {
    let current_cursor = queue_cursor(caller, stream, name).await?;
    let (stream_id, stream, group) =
        (stream.id, Some(stream_ref(stream.name.as_str())), name.name.to_string());
    let reset_request = |cursor: &Cursor, dry_run| {
        let to = Some(v1::GroupStart { from: Some(v1::group_start::From::Cursor(cursor.to_bytes().into())) });
        v1::ResetGroupRequest { stream: stream.clone(), group: group.clone(), to, dry_run }
    };
    let mut cursor = match &current_cursor {
        // The queue's cursor is past its scheduled events, which a reset discards. A dry run's cursor stops at them.
        Some(current) => parse_cursor(&caller.call_rpc(reset_request(current, true)).await?.before)?,
        None => Cursor::start(stream_id),
    };
    lanes.for_each(|(lane, start_offset)| cursor.set(lane.origin, lane.partition, start_offset));
    if current_cursor.is_none() {
        let settings = initial_queue_settings(caller, &name.name).await?;
        let start_cursor = Some(cursor.to_bytes().into());
        caller
            .call_rpc(v1::PutQueueRequest { stream, group, settings, start_cursor, ..Default::default() })
            .await?;
    } else {
        caller.call_rpc(reset_request(&cursor, false)).await?;
    }
    Ok(())
}

/// Handles AlterShareGroupOffsets.
pub(crate) async fn alter_share_group_offsets<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: AlterShareGroupOffsetsRequest,
) -> AlterShareGroupOffsetsResponse {
    let topic_results = alter_offsets(session, request).await;
    let (error, message) = error_code_and_message(&topic_results);
    let response =
        AlterShareGroupOffsetsResponse::default().with_error_code(error).with_error_message(message);
    response.with_responses(topic_results.unwrap_or_default())
}

async fn alter_offsets<C: Caller>(
    session: &Session<C>,
    request: AlterShareGroupOffsetsRequest,
) -> Result<Vec<AlterShareGroupOffsetsResponseTopic>, ShareError> {
    let (caller, name) = (session.caller(), require_empty_group(session, &request.group_id)?);
    let mut topics = Vec::with_capacity(request.topics.len());
    for requested_topic in request.topics {
        let (topic, mut lanes, mut partitions) =
            (find_topic(caller, &requested_topic.topic_name).await, Vec::new(), Vec::new());
        for partition in requested_topic.partitions {
            let lane_and_offset = topic.clone().and_then(|topic| {
                let lane =
                    topic.lane(partition.partition_index).ok_or(ResponseError::UnknownTopicOrPartition)?;
                let start_offset =
                    u64::try_from(partition.start_offset).map_err(|_| ResponseError::InvalidRequest)?;
                Ok((topic, lane, Offset(start_offset)))
            });
            let (error, message) = error_code_and_message(&lane_and_offset);
            let response = AlterShareGroupOffsetsResponsePartition::default()
                .with_partition_index(partition.partition_index);
            partitions.push(response.with_error_code(error).with_error_message(message));
            if let Ok((topic, lane, offset)) = lane_and_offset {
                lanes.extend(topic.stream().stored_lane_offsets(caller, lane, offset).await?);
            }
        }
        if let Some(topic) = topic.as_ref().ok().filter(|_| !lanes.is_empty()) {
            set_start_offsets(caller, &name, topic.stream(), lanes.into_iter()).await?;
        }
        let response =
            AlterShareGroupOffsetsResponseTopic::default().with_topic_name(requested_topic.topic_name);
        topics.push(response.with_topic_id(topic_id_or_nil(&topic)).with_partitions(partitions));
    }
    Ok(topics)
}

/// Handles DeleteShareGroupOffsets.
pub(crate) async fn delete_share_group_offsets<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    let topics = delete_offsets(session, request).await;
    let (error, message) = error_code_and_message(&topics);
    let response =
        DeleteShareGroupOffsetsResponse::default().with_error_code(error).with_error_message(message);
    response.with_responses(topics.unwrap_or_default())
}

async fn delete_offsets<C: Caller>(
    session: &Session<C>,
    request: DeleteShareGroupOffsetsRequest,
) -> Result<Vec<DeleteShareGroupOffsetsResponseTopic>, ShareError> {
    let (caller, name) = (session.caller(), require_empty_group(session, &request.group_id)?);
    let (_, queues) = find_in_all_regions(caller, &name).await?;
    if queues.is_empty() {
        return Err(ResponseError::GroupIdNotFound.into());
    }
    let has_queue =
        |topic: &Topic| queues.iter().any(|queue| group_stream_name(queue) == topic.stream().name.as_str());
    let mut streams: BTreeMap<_, (Arc<StreamView>, BTreeMap<Origin, Topic>)> = BTreeMap::new();
    let mut topics = Vec::with_capacity(request.topics.len());
    for requested_topic in request.topics {
        let not_consumed_error = || {
            ShareError::new(ResponseError::UnknownTopicOrPartition, "the group does not consume this topic")
        };
        let topic = find_topic(caller, &requested_topic.topic_name)
            .await
            .and_then(|topic| Some(topic).filter(has_queue).ok_or_else(not_consumed_error));
        let (error, message) = error_code_and_message(&topic);
        let response =
            DeleteShareGroupOffsetsResponseTopic::default().with_topic_name(requested_topic.topic_name);
        topics.push(
            response
                .with_topic_id(topic_id_or_nil(&topic))
                .with_error_code(error)
                .with_error_message(message),
        );
        if let Ok(topic) = topic {
            let stream_entry =
                streams.entry(topic.stream().id).or_insert((topic.stream().clone(), BTreeMap::new()));
            stream_entry.1.insert(topic.writer_region().origin, topic);
        }
    }
    for (stream, stream_topics) in streams.into_values() {
        if stream.listed_writers().iter().all(|writer| stream_topics.contains_key(&writer.origin)) {
            delete_group(caller, stream.name.as_str(), &name.name).await?;
            continue;
        }
        // Do not delete the queue, because the topics for the stream's other regions still use it. Instead, reset the
        // requested topics to offset 0.
        let mut lanes = Vec::new();
        for topic in stream_topics.values() {
            lanes.extend(
                topic_partition_range(topic)
                    .filter_map(|partition| Some((topic.lane(partition)?, Offset::ZERO))),
            );
        }
        set_start_offsets(caller, &name, &stream, lanes.into_iter()).await?;
    }
    Ok(topics)
}
