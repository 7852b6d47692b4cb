//! Handles OffsetFetch, which returns the offsets at which a group resumes.

use std::collections::{BTreeMap, BTreeSet};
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

use super::native_groups::{
    committed_positions, get_consumer_group, group_stream_name, list_consumer_groups, resume_positions,
    run_concurrently,
};
use super::notes::{self, CommittedOffset, NO_LEADER_EPOCH};
use super::str_bytes;
use crate::coordinator::GroupName;
use crate::coordinator::group::ProtocolMembership;
use crate::session::Session;
use crate::topic::names::{self, Topic};
use crate::topic::{find, internal};
use crate::{Caller, StreamView, error_codes, transactions};

/// A topic and the partitions whose offsets are requested.
#[derive(Clone)]
struct RequestedTopic {
    name: TopicName,
    partitions: Vec<i32>,
}

/// A group's offsets in one topic.
struct TopicOffsets {
    name: TopicName,
    partitions: Vec<PartitionOffset>,
}

/// A group's committed offset in one partition.
struct PartitionOffset {
    partition: i32,
    /// The committed offset, or -1 if nothing was committed.
    offset: i64,
    leader_epoch: i32,
    metadata: StrBytes,
    error_code: i16,
}

impl PartitionOffset {
    fn without_committed_offset(partition: i32, error_code: i16) -> Self {
        Self { partition, offset: -1, leader_epoch: NO_LEADER_EPOCH, metadata: StrBytes::new(), error_code }
    }

    /// Builds the response for a partition whose committed offset an open transaction is about to change. The error
    /// code makes the client retry.
    fn unstable_commit_error(partition: i32) -> Self {
        Self::without_committed_offset(partition, ResponseError::UnstableOffsetCommit.code())
    }

    fn from_committed(topic: &Topic, partition: i32, committed_lane: &v1::CommittedLane) -> Self {
        let CommittedOffset { offset, leader_epoch, metadata } =
            notes::decode_committed_offset(committed_lane.next, &committed_lane.note);
        // Omit the leader epoch for another region's topic. After a failover the group may be ahead of this region's
        // mirror, and a client that validates its offset by epoch would assume truncation instead of waiting. Omit it
        // for a home stream too: after a forced move, the offset has already been limited to the cut.
        let leader_epoch = if topic.is_writable_by_clients() && topic.stream().home.is_none() {
            leader_epoch
        } else {
            NO_LEADER_EPOCH
        };
        Self { partition, offset, leader_epoch, metadata: str_bytes(metadata), error_code: 0 }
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
            .map(|group| fetch_group_offsets(session, group, request.require_stable))
            .collect();
        return response.with_groups(run_concurrently(groups).await);
    }
    let requested = request.topics.map(|topics| {
        let to_requested_topic = |topic: OffsetFetchRequestTopic| RequestedTopic {
            name: topic.name,
            partitions: topic.partition_indexes,
        };
        topics.into_iter().map(to_requested_topic).collect::<Vec<RequestedTopic>>()
    });
    match fetch_offsets(session, &request.group_id, None, requested.clone(), request.require_stable).await {
        Ok(offsets) => response.with_topics(offsets.into_iter().map(topic_response).collect()),
        // Version 1 has no top-level error code.
        Err(error) if version == 1 => {
            let build_error_response = |requested: RequestedTopic| {
                let build_error_response =
                    |partition| PartitionOffset::without_committed_offset(partition, error.code());
                let partitions = requested.partitions.into_iter().map(build_error_response).collect();
                topic_response(TopicOffsets { name: requested.name, partitions })
            };
            response.with_topics(requested.into_iter().flatten().map(build_error_response).collect())
        }
        Err(error) => response.with_error_code(error.code()),
    }
}

async fn fetch_group_offsets<C: Caller>(
    session: &Session<C>,
    group: OffsetFetchRequestGroup,
    require_stable: bool,
) -> OffsetFetchResponseGroup {
    let requested = group.topics.map(|topics| {
        let to_requested_topic = |topic: OffsetFetchRequestTopics| RequestedTopic {
            name: topic.name,
            partitions: topic.partition_indexes,
        };
        topics.into_iter().map(to_requested_topic).collect()
    });
    let member = group.member_id.as_deref().map(|member| (member, group.member_epoch));
    let offsets = fetch_offsets(session, &group.group_id, member, requested, require_stable).await;
    let response = OffsetFetchResponseGroup::default().with_group_id(group.group_id);
    let offsets = match offsets {
        Ok(offsets) => offsets,
        Err(error) => return response.with_error_code(error.code()),
    };
    let topics = offsets.into_iter().map(|offsets| {
        let partitions = offsets.partitions.into_iter().map(|entry| {
            OffsetFetchResponsePartitions::default()
                .with_partition_index(entry.partition)
                .with_committed_offset(entry.offset)
                .with_committed_leader_epoch(entry.leader_epoch)
                .with_metadata(Some(entry.metadata))
                .with_error_code(entry.error_code)
        });
        OffsetFetchResponseTopics::default().with_name(offsets.name).with_partitions(partitions.collect())
    });
    response.with_topics(topics.collect())
}

fn topic_response(offsets: TopicOffsets) -> OffsetFetchResponseTopic {
    let partitions = offsets.partitions.into_iter().map(|entry| {
        OffsetFetchResponsePartition::default()
            .with_partition_index(entry.partition)
            .with_committed_offset(entry.offset)
            .with_committed_leader_epoch(entry.leader_epoch)
            .with_metadata(Some(entry.metadata))
            .with_error_code(entry.error_code)
    });
    OffsetFetchResponseTopic::default().with_name(offsets.name).with_partitions(partitions.collect())
}

async fn fetch_offsets<C: Caller>(
    session: &Session<C>,
    group: &str,
    member: Option<(&str, i32)>,
    requested_topics: Option<Vec<RequestedTopic>>,
    require_stable: bool,
) -> Result<Vec<TopicOffsets>, ResponseError> {
    let caller = session.caller();
    let name = GroupName::resolve(caller, group)?;
    if let Some((member, epoch)) = member.filter(|(_, epoch)| *epoch >= 0) {
        session.groups().load(caller, &name).await?;
        let group =
            session.groups().find_for_member(&name, caller, member).ok_or(ResponseError::UnknownMemberId)?;
        group.with_members(|members| match members {
            ProtocolMembership::ConsumerProtocol(modern) => modern.check_offset_fetch(member, epoch),
            // Classic members do not identify themselves in this request.
            ProtocolMembership::Classic(_) => Ok(()),
        })?;
    }
    // Look for pending transactions before reading the offsets, so that the offsets reflect any transaction that ends
    // between the two steps.
    let unstable_lanes = match require_stable && !are_all_excluded(caller, requested_topics.as_deref()) {
        true => transactions::lanes_with_pending_commits(caller, name.name.as_str())
            .await
            .map_err(|error| error_codes::to_kafka_group_error(&error))?,
        false => Vec::new(),
    };
    let Some(requested_topics) = requested_topics else {
        return fetch_all_offsets(caller, &name, &unstable_lanes)
            .await
            .map_err(|error| error_codes::to_kafka_group_error(&error));
    };
    let topics =
        requested_topics.iter().map(|requested| find::topic_by_name(caller, &requested.name)).collect();
    let topics: Vec<Result<Topic, ApiError>> = run_concurrently(topics).await;
    let stream_topics = topics.iter().flatten().filter(|topic| !topic.is_internal());
    let streams: BTreeMap<StreamId, &Arc<StreamView>> =
        stream_topics.map(|topic| (topic.stream().id, topic.stream())).collect();
    let groups =
        run_concurrently(streams.values().map(|stream| resume_offsets(caller, stream, &name)).collect())
            .await;
    let mut offsets_by_stream: BTreeMap<StreamId, Result<BTreeMap<Lane, v1::CommittedLane>, ApiError>> =
        BTreeMap::from([(internal::INTERNAL_STREAM_ID, Ok(BTreeMap::new()))]);
    for (stream, group) in streams.into_keys().zip(groups) {
        if let Err(error) = &group
            && error.reason.is_passing()
        {
            return Err(error_codes::to_kafka_group_error(error));
        }
        offsets_by_stream.insert(stream, group);
    }
    let offsets = requested_topics.into_iter().zip(&topics).map(|(requested, topic)| {
        let topic_and_offsets = topic.as_ref().map(|topic| (topic, &offsets_by_stream[&topic.stream().id]));
        let offset_of_partition = |partition| match topic_and_offsets {
            Ok((topic, Ok(_)))
                if topic
                    .lane(partition)
                    .is_some_and(|lane| has_pending_offset_commit(topic, lane, &unstable_lanes)) =>
            {
                PartitionOffset::unstable_commit_error(partition)
            }
            Ok((topic, Ok(lanes))) => {
                let committed = topic.lane(partition).and_then(|lane| lanes.get(&lane));
                committed.map_or_else(
                    || PartitionOffset::without_committed_offset(partition, 0),
                    |committed| PartitionOffset::from_committed(topic, partition, committed),
                )
            }
            Ok((_, Err(error))) => {
                PartitionOffset::without_committed_offset(partition, error_codes::kafka_error_code(error))
            }
            Err(error) if error.reason == Reason::PermissionDenied => {
                PartitionOffset::without_committed_offset(partition, error_codes::kafka_error_code(error))
            }
            // An unknown topic has no committed offset. Do not return an error, because clients would stop.
            Err(_) => PartitionOffset::without_committed_offset(partition, 0),
        };
        TopicOffsets {
            name: requested.name,
            partitions: requested.partitions.into_iter().map(offset_of_partition).collect(),
        }
    });
    Ok(offsets.collect())
}

/// Whether a started failover domain excludes all the topics. No transaction can then hold their offsets, and their
/// consumers must not depend on the domain's home.
fn are_all_excluded<C: Caller>(caller: &C, topics: Option<&[RequestedTopic]>) -> bool {
    let domain = caller.failover_domain().filter(|_| caller.domain_term() > Some(0));
    domain.zip(topics).is_some_and(|(domain, topics)| {
        topics.iter().all(|topic| {
            names::resolve_topic_name(&topic.name, |stream| caller.cached_stream(stream)).is_some_and(
                |topic| topic.is_internal() || domain.excluded_streams.contains(&topic.stream().id),
            )
        })
    })
}

/// Whether an open transaction is about to change a group's offset in a topic's lane.
fn has_pending_offset_commit(topic: &Topic, lane: Lane, unstable_lanes: &[Lane]) -> bool {
    !unstable_lanes.is_empty()
        && topic.stream().stored_lanes(lane).any(|stored| unstable_lanes.contains(&stored))
}

/// Returns a group's resume offset in each lane of a stream. For omitted lanes, the client applies its
/// `auto.offset.reset`.
///
/// No lane is omitted for a global group. Otherwise, if a lane was empty until a failover, a client with
/// `auto.offset.reset=latest` would skip that lane's first events. This does not apply in a failover domain, whose
/// groups are all global, and whose topics are the same in all regions.
async fn resume_offsets<C: Caller>(
    caller: &C,
    stream: &Arc<StreamView>,
    name: &GroupName,
) -> Result<BTreeMap<Lane, v1::CommittedLane>, ApiError> {
    let group = get_consumer_group(caller, stream.name.as_str(), &name.name).await?;
    let is_covered =
        caller.failover_domain().is_some_and(|domain| !domain.excluded_streams.contains(&stream.id));
    let Some(global_group) =
        group.as_ref().filter(|group| !is_covered && group.scope() == v1::GroupScope::Global)
    else {
        return stream.topic_positions(caller, resume_positions(group)).await;
    };
    if global_group.cursor.is_empty() {
        let message = "cannot fetch the group's offsets: the region where the group is active is unreachable, and \
             the group has not failed over to this region yet";
        return Err(ApiError::new(Reason::NotReady, message));
    }
    let mut lanes = stream.topic_positions(caller, resume_positions(group)).await?;
    for writer in &stream.writer_regions {
        for partition in (0..stream.partition_count).map(Partition) {
            lanes.entry(Lane { stream: stream.id, partition, origin: writer.origin }).or_default();
        }
    }
    let is_uncommitted = |position: &v1::CommittedLane| position.committed_ms == 0;
    if lanes.values().any(is_uncommitted) {
        // Move each uncommitted position forward to at least the lane's start offset. Returning an offset that
        // retention has deleted would trigger the client's `auto.offset.reset`.
        for extent in caller.lane_offsets(stream, None).await? {
            if let Some(position) = lanes.get_mut(&extent.lane).filter(|position| is_uncommitted(position)) {
                position.next = position.next.max(extent.start_offset.0);
            }
        }
    }
    Ok(lanes)
}

/// Returns all committed offsets of a group, except for deleted topics and those that the client may not see.
async fn fetch_all_offsets<C: Caller>(
    caller: &C,
    name: &GroupName,
    unstable_lanes: &[Lane],
) -> Result<Vec<TopicOffsets>, ApiError> {
    let streams = list_consumer_groups(caller, name.name.as_str()).await?;
    let group_lookups = streams
        .iter()
        .map(|group| get_consumer_group(caller, group_stream_name(group), &name.name))
        .collect();
    let mut offsets_by_topic: BTreeMap<String, Vec<PartitionOffset>> = BTreeMap::new();
    for group in run_concurrently(group_lookups).await {
        let group = group?;
        let mut positions = committed_positions(group.clone());
        let Some(stream) = positions.keys().next().and_then(|lane| caller.cached_stream_by_id(lane.stream))
        else {
            continue;
        };
        if stream.regional_history.is_some() {
            let committed: BTreeSet<_> = positions.keys().map(|lane| lane.partition).collect();
            positions = resume_positions(group);
            positions.retain(|lane, _| committed.contains(&lane.partition));
        }
        for (lane, entry) in stream.topic_positions(caller, positions).await? {
            let topic = find::topic_for_lane(caller, lane.stream, lane.origin);
            let Some(topic) = topic.filter(|topic| topic.writer_region().origin == lane.origin) else {
                continue;
            };
            let partition = lane.partition.0.cast_signed();
            let position = if has_pending_offset_commit(&topic, lane, unstable_lanes) {
                PartitionOffset::unstable_commit_error(partition)
            } else {
                PartitionOffset::from_committed(&topic, partition, &entry)
            };
            offsets_by_topic.entry(topic.name()).or_default().push(position);
        }
    }
    let offsets = offsets_by_topic
        .into_iter()
        .map(|(name, partitions)| TopicOffsets { name: TopicName(str_bytes(name)), partitions });
    Ok(offsets.collect())
}
