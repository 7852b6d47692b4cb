//! Handles OffsetFetch, which returns the offsets at which a group resumes.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{OffsetFetchRequest, OffsetFetchResponse, TopicName};
use kafka_protocol::protocol::StrBytes;
use meridian_types::{Lane, Partition, StreamId};
use meridian_wire::{ApiError, Reason, v1};

use super::bus_groups::{at_once, committed, get, list, positions, stream_of};
use super::notes::{self, Committed, NO_EPOCH};
use super::text;
use crate::coordinator::GroupName;
use crate::coordinator::group::Members;
use crate::session::Session;
use crate::topic::names::Topic;
use crate::topic::{find, internal};
use crate::{Caller, StreamView, refusals, transactions};

/// A topic and the partitions whose offsets are requested.
#[derive(Clone)]
struct Wanted {
    name: TopicName,
    partitions: Vec<i32>,
}

/// A group's offsets in one topic.
struct Found {
    name: TopicName,
    partitions: Vec<Position>,
}

/// A group's committed offset in one partition.
struct Position {
    partition: i32,
    /// -1 if nothing was committed.
    next: i64,
    epoch: i32,
    note: StrBytes,
    error: i16,
}

impl Position {
    fn none(partition: i32, error: i16) -> Self {
        Self { partition, next: -1, epoch: NO_EPOCH, note: StrBytes::new(), error }
    }

    /// Reports that an open transaction is about to change the offset. The client retries.
    fn unstable(partition: i32) -> Self {
        Self::none(partition, ResponseError::UnstableOffsetCommit.code())
    }

    fn of(topic: &Topic, partition: i32, known: &v1::CommittedLane) -> Self {
        let Committed { offset, epoch, metadata } = notes::told(known.next, &known.note);
        // A client that gets an epoch asks where that epoch ends. A group that has moved here may be ahead of this
        // region's mirror; its members must wait for the rest, but would assume that the log was truncated.
        let epoch = if topic.is_own() { epoch } else { NO_EPOCH };
        Self { partition, next: offset, epoch, note: text(metadata), error: 0 }
    }
}

/// Handles OffsetFetch. From version 8, a request can name several groups.
pub(crate) async fn offset_fetch<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: OffsetFetchRequest,
) -> OffsetFetchResponse {
    let response = OffsetFetchResponse::default();
    if version >= 8 {
        let groups = request
            .groups
            .into_iter()
            .map(|group| of_group(session, group, request.require_stable))
            .collect();
        return response.with_groups(at_once(groups).await);
    }
    let wanted = request.topics.map(|topics| {
        let wanted =
            |topic: OffsetFetchRequestTopic| Wanted { name: topic.name, partitions: topic.partition_indexes };
        topics.into_iter().map(wanted).collect::<Vec<Wanted>>()
    });
    match fetch(session, &request.group_id, None, wanted.clone(), request.require_stable).await {
        Ok(found) => response.with_topics(found.into_iter().map(topic).collect()),
        // Version 1 has no top-level error code.
        Err(error) if version == 1 => {
            let none = |wanted: Wanted| {
                let none = |partition| Position::none(partition, error.code());
                let partitions = wanted.partitions.into_iter().map(none).collect();
                topic(Found { name: wanted.name, partitions })
            };
            response.with_topics(wanted.into_iter().flatten().map(none).collect())
        }
        Err(error) => response.with_error_code(error.code()),
    }
}

async fn of_group<C: Caller>(
    session: &Session<C>,
    group: OffsetFetchRequestGroup,
    only_stable: bool,
) -> OffsetFetchResponseGroup {
    let wanted = group.topics.map(|topics| {
        let wanted = |topic: OffsetFetchRequestTopics| Wanted {
            name: topic.name,
            partitions: topic.partition_indexes,
        };
        topics.into_iter().map(wanted).collect()
    });
    let member = group.member_id.as_deref().map(|member| (member, group.member_epoch));
    let found = fetch(session, &group.group_id, member, wanted, only_stable).await;
    let response = OffsetFetchResponseGroup::default().with_group_id(group.group_id);
    let found = match found {
        Ok(found) => found,
        Err(error) => return response.with_error_code(error.code()),
    };
    let topics = found.into_iter().map(|found| {
        let partitions = found.partitions.into_iter().map(|known| {
            OffsetFetchResponsePartitions::default()
                .with_partition_index(known.partition)
                .with_committed_offset(known.next)
                .with_committed_leader_epoch(known.epoch)
                .with_metadata(Some(known.note))
                .with_error_code(known.error)
        });
        OffsetFetchResponseTopics::default().with_name(found.name).with_partitions(partitions.collect())
    });
    response.with_topics(topics.collect())
}

fn topic(found: Found) -> OffsetFetchResponseTopic {
    let partitions = found.partitions.into_iter().map(|known| {
        OffsetFetchResponsePartition::default()
            .with_partition_index(known.partition)
            .with_committed_offset(known.next)
            .with_committed_leader_epoch(known.epoch)
            .with_metadata(Some(known.note))
            .with_error_code(known.error)
    });
    OffsetFetchResponseTopic::default().with_name(found.name).with_partitions(partitions.collect())
}

async fn fetch<C: Caller>(
    session: &Session<C>,
    group: &str,
    member: Option<(&str, i32)>,
    wanted: Option<Vec<Wanted>>,
    only_stable: bool,
) -> Result<Vec<Found>, ResponseError> {
    let caller = session.caller();
    let name = GroupName::of(caller, group)?;
    if let Some((member, epoch)) = member.filter(|(_, epoch)| *epoch >= 0) {
        session.groups().load(caller, &name).await?;
        let group = session.groups().find(&name, caller, member).ok_or(ResponseError::UnknownMemberId)?;
        group.look(|members| match members {
            Members::Modern(modern) => modern.check_fetch(member, epoch),
            // Classic members do not identify themselves in this request.
            Members::Classic(_) => Ok(()),
        })?;
    }
    // Check transactions before reading offsets, so that the offsets include any transaction that ends in between.
    let moving = match only_stable {
        true => transactions::moving(caller, name.name.as_str())
            .await
            .map_err(|error| refusals::of_group(&error))?,
        false => Vec::new(),
    };
    let Some(wanted) = wanted else {
        return fetch_all(caller, &name, &moving).await.map_err(|error| refusals::of_group(&error));
    };
    let topics = wanted.iter().map(|wanted| find::by_name(caller, &wanted.name)).collect();
    let topics: Vec<Result<Topic, ApiError>> = at_once(topics).await;
    let of_the_bus = topics.iter().flatten().filter(|topic| !topic.is_internal());
    let streams: BTreeMap<StreamId, &Arc<StreamView>> =
        of_the_bus.map(|topic| (topic.stream().id, topic.stream())).collect();
    let groups = at_once(streams.values().map(|stream| resume_at(caller, stream, &name)).collect()).await;
    let mut by_stream: BTreeMap<StreamId, Result<BTreeMap<Lane, v1::CommittedLane>, ApiError>> =
        BTreeMap::from([(internal::ID, Ok(BTreeMap::new()))]);
    for (stream, group) in streams.into_keys().zip(groups) {
        if let Err(error) = &group
            && error.reason.is_passing()
        {
            return Err(refusals::of_group(error));
        }
        by_stream.insert(stream, group);
    }
    let found = wanted.into_iter().zip(&topics).map(|(wanted, topic)| {
        let known = topic.as_ref().map(|topic| (topic, &by_stream[&topic.stream().id]));
        let position = |partition| match known {
            Ok((topic, Ok(_))) if topic.lane(partition).is_some_and(|lane| moving.contains(&lane)) => {
                Position::unstable(partition)
            }
            Ok((topic, Ok(lanes))) => {
                let known = topic.lane(partition).and_then(|lane| lanes.get(&lane));
                known.map_or_else(
                    || Position::none(partition, 0),
                    |known| Position::of(topic, partition, known),
                )
            }
            Ok((_, Err(error))) => Position::none(partition, refusals::code(error)),
            Err(error) if error.reason == Reason::PermissionDenied => {
                Position::none(partition, refusals::code(error))
            }
            // An unknown topic has no committed offset. Do not return an error, because clients would stop.
            Err(_) => Position::none(partition, 0),
        };
        Found { name: wanted.name, partitions: wanted.partitions.into_iter().map(position).collect() }
    });
    Ok(found.collect())
}

/// A group's resume offsets in the lanes of a stream. For omitted lanes, the client applies its `auto.offset.reset`.
///
/// A global group has a position in every lane. A lane may have been empty until a failover, and `latest` would skip what it has received since.
async fn resume_at<C: Caller>(
    caller: &C,
    stream: &Arc<StreamView>,
    name: &GroupName,
) -> Result<BTreeMap<Lane, v1::CommittedLane>, ApiError> {
    let group = get(caller, stream.name.as_str(), &name.name).await?;
    let Some(global) = group.as_ref().filter(|group| group.scope() == v1::GroupScope::Global) else {
        return Ok(positions(group));
    };
    if global.cursor.is_empty() {
        let message =
            "the group's active region is unreachable, and this region has not taken over the group yet";
        return Err(ApiError::new(Reason::NotReady, message));
    }
    let mut lanes = positions(group);
    for writer in &stream.writers {
        for partition in (0..stream.partitions).map(Partition) {
            lanes.entry(Lane { stream: stream.id, partition, origin: writer.origin }).or_default();
        }
    }
    let is_uncommitted = |position: &v1::CommittedLane| position.committed_ms == 0;
    if lanes.values().any(is_uncommitted) {
        // An offset that retention has dropped is out of range, which also leads to `auto.offset.reset`.
        for extent in caller.extents(stream, None).await? {
            if let Some(position) = lanes.get_mut(&extent.lane).filter(|position| is_uncommitted(position)) {
                position.next = position.next.max(extent.start.0);
            }
        }
    }
    Ok(lanes)
}

/// Returns all committed offsets of a group, except for deleted topics and those that the client may not see.
async fn fetch_all<C: Caller>(caller: &C, name: &GroupName, moving: &[Lane]) -> Result<Vec<Found>, ApiError> {
    let streams = list(caller, name.name.as_str()).await?;
    let groups = streams.iter().map(|group| get(caller, stream_of(group), &name.name)).collect();
    let mut topics: BTreeMap<String, Vec<Position>> = BTreeMap::new();
    for group in at_once(groups).await {
        for (lane, known) in committed(group?) {
            let Some(topic) = find::by_lane(caller, lane.stream, lane.origin) else { continue };
            let partition = lane.partition.0.cast_signed();
            let position = if moving.contains(&lane) {
                Position::unstable(partition)
            } else {
                Position::of(&topic, partition, &known)
            };
            topics.entry(topic.name()).or_default().push(position);
        }
    }
    let found =
        topics.into_iter().map(|(name, partitions)| Found { name: TopicName(text(name)), partitions });
    Ok(found.collect())
}
