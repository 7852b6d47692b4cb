//! Handles DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets.
//!
//! A partition's start offset is the first unsettled offset of its lane. A queue is reset as a whole: lanes that the
//! request does not name also restart at their start offset, so events settled after it are redelivered.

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
use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::{ApiError, Reason, v1};
use uuid::Uuid;

use super::settings::preset;
use super::{Refused, has_members, told};
use crate::coordinator::GroupName;
use crate::groups::bus_groups::{delete_on, queue, queues, stream_of, stream_ref};
use crate::groups::text;
use crate::session::Session;
use crate::topic::find;
use crate::topic::names::{self, Topic};
use crate::{Caller, StreamView};

/// Start offset of a partition that the group does not read.
const NONE: i64 = -1;

/// Returns the cursor of a stream's queue, or `None` if the queue does not exist.
async fn start<C: Caller>(
    caller: &C,
    stream: &StreamView,
    name: &GroupName,
) -> Result<Option<Cursor>, ApiError> {
    let queue = queue(caller, stream.name.as_str(), &name.name).await?;
    let cursor = queue.map(|queue| Cursor::from_bytes(&queue.cursor)).transpose();
    cursor.map_err(|error| ApiError::new(Reason::Internal, error.to_string()))
}

async fn topic<C: Caller>(caller: &C, name: &str) -> Result<Topic, Refused> {
    find::by_name(caller, name).await.map_err(|error| Refused::of_partition(&error))
}

fn id_of(topic: &Result<Topic, Refused>) -> Uuid {
    topic.as_ref().map_or(Uuid::nil(), Topic::id)
}

fn partitions_of(topic: &Topic) -> std::ops::Range<i32> {
    0..topic.stream().partitions.cast_signed()
}

/// Handles DescribeShareGroupOffsets.
pub(crate) async fn describe_share_group_offsets<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    let mut groups = Vec::with_capacity(request.groups.len());
    for asked in request.groups {
        let group = DescribeShareGroupOffsetsResponseGroup::default().with_group_id(asked.group_id.clone());
        let topics = describe(session.caller(), asked).await;
        let (error, message) = told(&topics);
        groups.push(
            group.with_error_code(error).with_error_message(message).with_topics(topics.unwrap_or_default()),
        );
    }
    DescribeShareGroupOffsetsResponse::default().with_groups(groups)
}

async fn describe<C: Caller>(
    caller: &C,
    asked: DescribeShareGroupOffsetsRequestGroup,
) -> Result<Vec<DescribeShareGroupOffsetsResponseTopic>, Refused> {
    let name = GroupName::of(caller, &asked.group_id)?;
    let wanted: Vec<(TopicName, Vec<i32>)> = match asked.topics {
        Some(topics) => topics.into_iter().map(|topic| (topic.topic_name, topic.partitions)).collect(),
        // Include other regions' topics even if no member reads them, because their events wait in the queue.
        None => {
            let queues = queues(caller, name.name.as_str()).await?;
            let streams: Vec<_> = queues.iter().filter_map(|queue| caller.known(stream_of(queue))).collect();
            let all = names::all(&streams).into_iter().filter(|(_, topic)| !topic.is_hidden());
            all.map(|(name, topic)| (TopicName(text(name)), partitions_of(&topic).collect())).collect()
        }
    };
    let mut topics = Vec::with_capacity(wanted.len());
    for (called, partitions) in wanted {
        let topic = names::meant(&called, |stream| caller.known(stream));
        let cursor = match &topic {
            Some(topic) if !topic.is_internal() => start(caller, topic.stream(), &name).await?,
            _ => None,
        };
        let partitions = partitions.into_iter().map(|partition| {
            let lane = topic.as_ref().and_then(|topic| topic.lane(partition));
            let next =
                cursor.as_ref().zip(lane).map(|(cursor, lane)| cursor.next(lane.origin, lane.partition));
            DescribeShareGroupOffsetsResponsePartition::default()
                .with_partition_index(partition)
                .with_start_offset(next.map_or(NONE, |next| next.0.cast_signed()))
                .with_leader_epoch(topic.as_ref().map_or(-1, Topic::epoch))
        });
        let id = topic.as_ref().map_or(Uuid::nil(), Topic::id);
        let shown =
            DescribeShareGroupOffsetsResponseTopic::default().with_topic_name(called).with_topic_id(id);
        topics.push(shown.with_partitions(partitions.collect()));
    }
    Ok(topics)
}

/// Resolves a group id, and checks that the group has no members.
fn unused<C: Caller>(session: &Session<C>, id: &str) -> Result<GroupName, Refused> {
    let name = GroupName::of(session.caller(), id)?;
    if has_members(session, &name) {
        return Err(Refused::new(
            ResponseError::NonEmptyGroup,
            "the share group has active members: stop them first",
        ));
    }
    Ok(name)
}

/// Sets a queue's start offsets in the given lanes. Creates the queue if necessary.
async fn begin_at<C: Caller>(
    caller: &C,
    name: &GroupName,
    stream: &StreamView,
    lanes: impl Iterator<Item = (Lane, Offset)>,
) -> Result<(), ApiError> {
    let before = start(caller, stream, name).await?;
    let mut cursor = before.clone().unwrap_or_else(|| Cursor::start(stream.id));
    lanes.for_each(|(lane, next)| cursor.set(lane.origin, lane.partition, next));
    let (stream, group) = (Some(stream_ref(stream.name.as_str())), name.name.to_string());
    let cursor = cursor.to_bytes().into();
    if before.is_none() {
        let settings = preset(caller, &name.name).await?;
        let request =
            v1::PutQueueRequest { stream, group, settings, start_cursor: Some(cursor), ..Default::default() };
        caller.call(request).await?;
    } else {
        let to = Some(v1::GroupStart { from: Some(v1::group_start::From::Cursor(cursor)) });
        let request = v1::ResetGroupRequest { stream, group, to, dry_run: false };
        caller.call(request).await?;
    }
    Ok(())
}

/// Handles AlterShareGroupOffsets.
pub(crate) async fn alter_share_group_offsets<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: AlterShareGroupOffsetsRequest,
) -> AlterShareGroupOffsetsResponse {
    let topics = alter(session, request).await;
    let (error, message) = told(&topics);
    let response =
        AlterShareGroupOffsetsResponse::default().with_error_code(error).with_error_message(message);
    response.with_responses(topics.unwrap_or_default())
}

async fn alter<C: Caller>(
    session: &Session<C>,
    request: AlterShareGroupOffsetsRequest,
) -> Result<Vec<AlterShareGroupOffsetsResponseTopic>, Refused> {
    let (caller, name) = (session.caller(), unused(session, &request.group_id)?);
    let mut topics = Vec::with_capacity(request.topics.len());
    for asked in request.topics {
        let (topic, mut lanes, mut partitions) =
            (topic(caller, &asked.topic_name).await, Vec::new(), Vec::new());
        for one in asked.partitions {
            let moved = topic.clone().and_then(|topic| {
                let lane = topic.lane(one.partition_index).ok_or(ResponseError::UnknownTopicOrPartition)?;
                let next = u64::try_from(one.start_offset).map_err(|_| ResponseError::InvalidRequest)?;
                Ok((lane, Offset(next)))
            });
            let (error, message) = told(&moved);
            let answer =
                AlterShareGroupOffsetsResponsePartition::default().with_partition_index(one.partition_index);
            partitions.push(answer.with_error_code(error).with_error_message(message));
            lanes.extend(moved);
        }
        if let Some(topic) = topic.as_ref().ok().filter(|_| !lanes.is_empty()) {
            begin_at(caller, &name, topic.stream(), lanes.into_iter()).await?;
        }
        let answer = AlterShareGroupOffsetsResponseTopic::default().with_topic_name(asked.topic_name);
        topics.push(answer.with_topic_id(id_of(&topic)).with_partitions(partitions));
    }
    Ok(topics)
}

/// Handles DeleteShareGroupOffsets.
pub(crate) async fn delete_share_group_offsets<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    let topics = delete(session, request).await;
    let (error, message) = told(&topics);
    let response =
        DeleteShareGroupOffsetsResponse::default().with_error_code(error).with_error_message(message);
    response.with_responses(topics.unwrap_or_default())
}

async fn delete<C: Caller>(
    session: &Session<C>,
    request: DeleteShareGroupOffsetsRequest,
) -> Result<Vec<DeleteShareGroupOffsetsResponseTopic>, Refused> {
    let (caller, name) = (session.caller(), unused(session, &request.group_id)?);
    let queues = queues(caller, name.name.as_str()).await?;
    if queues.is_empty() {
        return Err(ResponseError::GroupIdNotFound.into());
    }
    let is_read = |topic: &Topic| queues.iter().any(|queue| stream_of(queue) == topic.stream().name.as_str());
    let mut streams: BTreeMap<_, (Arc<StreamView>, BTreeMap<Uuid, Topic>)> = BTreeMap::new();
    let mut topics = Vec::with_capacity(request.topics.len());
    for asked in request.topics {
        let unread =
            || Refused::new(ResponseError::UnknownTopicOrPartition, "the group does not consume this topic");
        let topic = topic(caller, &asked.topic_name)
            .await
            .and_then(|topic| Some(topic).filter(is_read).ok_or_else(unread));
        let (error, message) = told(&topic);
        let answer = DeleteShareGroupOffsetsResponseTopic::default().with_topic_name(asked.topic_name);
        topics.push(answer.with_topic_id(id_of(&topic)).with_error_code(error).with_error_message(message));
        if let Ok(topic) = topic {
            let of_stream =
                streams.entry(topic.stream().id).or_insert((topic.stream().clone(), BTreeMap::new()));
            of_stream.1.insert(topic.id(), topic);
        }
    }
    for (stream, named) in streams.into_values() {
        if named.len() == stream.writers.len() {
            delete_on(caller, stream.name.as_str(), &name.name).await?;
            continue;
        }
        // Keep the queue for the other regions' topics, and reset the named ones to the start.
        let mut lanes = Vec::new();
        for topic in named.values() {
            lanes.extend(
                partitions_of(topic).filter_map(|partition| Some((topic.lane(partition)?, Offset::ZERO))),
            );
        }
        begin_at(caller, &name, &stream, lanes.into_iter()).await?;
    }
    Ok(topics)
}
