//! Handles OffsetCommit. Each stream's offsets are stored in that stream's native (Meridian) consumer group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_protocol::messages::{OffsetCommitRequest, OffsetCommitResponse, TopicName};
use meridian_coordination::kafka::assignors::TopicPartition;
use meridian_coordination::kafka::classic::MemberIds;
use meridian_types::{Cursor, Lane, Offset, Partition, StreamId, StreamName};
use meridian_wire::{ApiError, Reason, v1};

use super::copy_to_arc_str;
use super::native_groups::{run_concurrently, stream_ref};
use super::notes::{self, CommittedOffset};
use crate::coordinator::GroupName;
use crate::coordinator::group::Group;
use crate::coordinator::proxy_member::{ProxyMember, ProxyMemberStatus, default_group_scope};
use crate::session::Session;
use crate::topic::find;
use crate::topic::names::Topic;
use crate::{Caller, error_codes};

/// How long a commit waits for the proxy member, which represents the Kafka group in the underlying Meridian consumer
/// group, to join that group.
const PROXY_JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of commit attempts, each with the proxy member's latest state.
const MAX_COMMIT_ATTEMPTS: usize = 3;

/// The offsets to commit for one stream: the next offset and a metadata note per lane.
pub(super) struct StreamOffsets {
    pub stream: StreamId,
    pub stream_name: StreamName,
    pub offsets_by_lane: BTreeMap<Lane, (Offset, String)>,
}

/// Handles OffsetCommit.
pub(crate) async fn offset_commit<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: OffsetCommitRequest,
) -> OffsetCommitResponse {
    let resolved_commit = ResolvedCommit::resolve(session.caller(), &request).await;
    let result = commit_all_offsets(session, &resolved_commit).await;
    let error_for_lane = |lane: &Lane| {
        result
            .as_ref()
            .map_or_else(|error| Some(*error), |errors| errors.get(&(lane.stream, lane.partition)).copied())
    };
    let topics = resolved_commit.error_codes(error_for_lane).map(|(name, partitions)| {
        let partition = |(index, code)| {
            OffsetCommitResponsePartition::default().with_partition_index(index).with_error_code(code)
        };
        let partitions = partitions.into_iter().map(partition).collect();
        OffsetCommitResponseTopic::default().with_name(name).with_partitions(partitions)
    });
    OffsetCommitResponse::default().with_topics(topics.collect())
}

/// A commit request whose topics have been looked up.
pub(super) struct ResolvedCommit<'a> {
    request: &'a OffsetCommitRequest,
    topics: Vec<Result<Topic, ApiError>>,
    /// The lane or error of each requested partition, by topic.
    lanes_by_topic: Vec<Vec<Result<Lane, ResponseError>>>,
}

/// A validated commit: the group's name, the `Group` (only if it has members on this node), and the offsets to commit
/// for each stream.
type ValidatedCommit<C> = (GroupName, Option<Arc<Group<C>>>, Vec<StreamOffsets>);

impl<'a> ResolvedCommit<'a> {
    pub async fn resolve<C: Caller>(caller: &C, request: &'a OffsetCommitRequest) -> Self {
        let resolved_topics =
            request.topics.iter().map(|topic| find::topic_by_name(caller, &topic.name)).collect();
        let resolved_topics: Vec<Result<Topic, ApiError>> = run_concurrently(resolved_topics).await;
        let lanes_by_topic = request.topics.iter().zip(&resolved_topics).map(resolve_lanes).collect();
        Self { request, topics: resolved_topics, lanes_by_topic }
    }

    /// Returns the offsets to commit. With `check_membership`, also checks that the sender may commit now.
    ///
    /// # Errors
    /// The Kafka error to return to the client.
    pub async fn validate<C: Caller>(
        &self,
        session: &Session<C>,
        check_membership: bool,
    ) -> Result<ValidatedCommit<C>, ResponseError> {
        let Self { request, topics: resolved_topics, lanes_by_topic } = self;
        let name = GroupName::resolve(session.caller(), &request.group_id)?;
        let (mut offsets_by_stream, mut partitions) =
            (BTreeMap::<StreamId, StreamOffsets>::new(), Vec::new());
        for ((topic, resolved_topic), lanes) in request.topics.iter().zip(resolved_topics).zip(lanes_by_topic)
        {
            // Ignore a commit for the internal topic, which has no events. Consumers that subscribe by pattern commit
            // offsets for that topic together with other topics, so the request must not fail.
            let Some(resolved_topic) =
                resolved_topic.as_ref().ok().filter(|resolved_topic| !resolved_topic.is_internal())
            else {
                continue;
            };
            let stream = resolved_topic.stream();
            let offsets = offsets_by_stream.entry(stream.id).or_insert_with(|| StreamOffsets {
                stream: stream.id,
                stream_name: stream.name.clone(),
                offsets_by_lane: BTreeMap::new(),
            });
            for (partition, lane) in topic.partitions.iter().zip(lanes) {
                let Ok(lane) = lane else { continue };
                let (offset, note) = notes::encode_committed_offset(committed_offset(partition));
                let epoch = partition.committed_leader_epoch;
                let positions = stream.committed_lane_offsets(session.caller(), *lane, offset, epoch).await;
                let positions =
                    positions.map_err(|error| error_codes::to_kafka_group_error(&error))?.into_iter();
                offsets
                    .offsets_by_lane
                    .extend(positions.map(|(lane, position)| (lane, (position, note.clone()))));
                partitions.push(TopicPartition {
                    topic: resolved_topic.id(),
                    partition: partition.partition_index,
                });
            }
        }
        // Load the group only if the commit has a member id. A commit without one needs no check here: the backend
        // rejects it while the native group still has a proxy member.
        if !request.member_id.is_empty() {
            session.groups().load(session.caller(), &name).await?;
        }
        // A client that is not a member, such as an admin tool, commits through the group of this name that reads one
        // of the committed streams.
        let reads_any_committed_stream = |group: &Arc<Group<C>>| {
            offsets_by_stream.keys().any(|stream| group.proxy_member(*stream).is_some())
        };
        let group = session.groups().find_for_member(&name, session.caller(), &request.member_id);
        let group = group
            .or_else(|| session.groups().groups_named(&name).into_iter().find(reads_any_committed_stream));
        let generation = request.generation_id_or_member_epoch;
        let member_ids = MemberIds {
            member_id: copy_to_arc_str(&request.member_id),
            instance_id: request.group_instance_id.as_deref().map(copy_to_arc_str),
        };
        match &group {
            _ if !check_membership => {}
            Some(group) => group.check_commit(&member_ids, generation, &partitions)?,
            None if generation < 0 => {}
            None => return Err(ResponseError::UnknownMemberId),
        }
        offsets_by_stream.retain(|_, stream_offsets| !stream_offsets.offsets_by_lane.is_empty());
        Ok((name, group, offsets_by_stream.into_values().collect()))
    }

    /// Returns the error code of each partition, grouped by topic.
    pub fn error_codes(
        &self,
        errors: impl Fn(&Lane) -> Option<ResponseError>,
    ) -> impl Iterator<Item = (TopicName, Vec<(i32, i16)>)> {
        self.request.topics.iter().zip(&self.lanes_by_topic).map(move |(topic, lanes)| {
            let partitions = topic.partitions.iter().zip(lanes).map(|(partition, lane)| {
                let error = lane.map_or_else(Some, |lane| errors(&lane));
                (partition.partition_index, error.map_or(0, |error| error.code()))
            });
            (topic.name.clone(), partitions.collect())
        })
    }
}

fn committed_offset(partition: &OffsetCommitRequestPartition) -> CommittedOffset<'_> {
    CommittedOffset {
        offset: partition.committed_offset,
        leader_epoch: partition.committed_leader_epoch,
        metadata: partition.committed_metadata.as_deref().unwrap_or_default(),
    }
}

fn resolve_lanes(
    (topic, resolved_topic): (&OffsetCommitRequestTopic, &Result<Topic, ApiError>),
) -> Vec<Result<Lane, ResponseError>> {
    let lane = |partition: &OffsetCommitRequestPartition| {
        let resolved_topic = resolved_topic.as_ref().map_err(error_codes::to_kafka_error)?;
        if !notes::is_commit_storable(committed_offset(partition)) {
            return Err(ResponseError::OffsetMetadataTooLarge);
        }
        resolved_topic.lane(partition.partition_index).ok_or(ResponseError::UnknownTopicOrPartition)
    };
    topic.partitions.iter().map(lane).collect()
}

/// Commits the offsets of all streams. Returns the errors of the partitions that failed.
async fn commit_all_offsets<C: Caller>(
    session: &Session<C>,
    resolved_commit: &ResolvedCommit<'_>,
) -> Result<BTreeMap<(StreamId, Partition), ResponseError>, ResponseError> {
    let (name, group, streams) = resolved_commit.validate(session, true).await?;
    let result = streams
        .iter()
        .map(|stream_offsets| {
            commit_stream_offsets(session.caller(), group.as_deref(), &name, stream_offsets)
        })
        .collect();
    let mut errors = BTreeMap::new();
    for (stream_offsets, result) in streams.iter().zip(run_concurrently(result).await) {
        let partitions = stream_offsets.offsets_by_lane.keys().map(|lane| (lane.stream, lane.partition));
        match result {
            // Reject the commits of partitions that this coordinator no longer owns. Those partitions now belong to
            // native Meridian members, or to the group's next coordinator.
            Ok(lost_partitions) => errors.extend(
                partitions
                    .filter(|(_, partition)| lost_partitions.contains(&partition.0))
                    .map(|key| (key, ResponseError::UnknownMemberId)),
            ),
            Err(error) => {
                errors.extend(partitions.map(|key| (key, error_codes::to_kafka_group_error(&error))))
            }
        }
    }
    Ok(errors)
}

/// Commits one stream's offsets to the stream's Meridian consumer group. The commit is made as the `ProxyMember` that
/// represents the Kafka group, or without a member if there is no proxy. Returns the partitions that other members own.
///
/// # Errors
/// A backend call fails.
pub(super) async fn commit_stream_offsets<C: Caller>(
    caller: &C,
    group: Option<&Group<C>>,
    name: &GroupName,
    stream_offsets: &StreamOffsets,
) -> Result<BTreeSet<u32>, ApiError> {
    let partitions: BTreeSet<u32> =
        stream_offsets.offsets_by_lane.keys().map(|lane| lane.partition.0).collect();
    let mut lost_partitions = partitions.clone();
    for _ in 0..MAX_COMMIT_ATTEMPTS {
        let proxy: Option<Arc<ProxyMember>> =
            group.and_then(|group| group.proxy_member(stream_offsets.stream));
        let proxy_status = match &proxy {
            Some(proxy) => {
                proxy.wait_for(|status| status.allows_commit(&partitions), PROXY_JOIN_TIMEOUT).await
            }
            None => (String::new(), ProxyMemberStatus::NoLongerNeeded),
        };
        let (member, epochs) = match proxy_status {
            (member, ProxyMemberStatus::Joined { partition_epochs, .. }) => (member, partition_epochs),
            (_, ProxyMemberStatus::NoLongerNeeded) => Default::default(),
            _ => {
                return Err(ApiError::new(
                    Reason::NotReady,
                    "cannot commit offsets: the consumer group is not active on this node at the moment; \
                     try again",
                ));
            }
        };
        let has_no_member = member.is_empty();
        let request = commit_request(name, stream_offsets, member, &partitions, &epochs);
        let response = caller.call_rpc(request).await?;
        if response.lost.is_empty() {
            return Ok(BTreeSet::new());
        }
        if group.is_some_and(Group::is_unloaded) || name.has_coordinator_moved(caller) {
            // Return a retriable error, because the member keeps its partitions at the new coordinator.
            return Err(ApiError::new(
                Reason::NotLeader,
                "cannot commit offsets: another node now coordinates the consumer group; try again",
            ));
        }
        lost_partitions = response.lost.into_iter().collect();
        if has_no_member {
            // Create the Meridian consumer group that backs the Kafka group on this stream, because that group may not
            // exist yet.
            let create_request = v1::CreateGroupRequest {
                stream: Some(stream_ref(stream_offsets.stream_name.as_str())),
                group: name.name.to_string(),
                scope: default_group_scope(caller, &stream_offsets.stream_name, name.name.as_str())
                    .await?
                    .into(),
                ..v1::CreateGroupRequest::default()
            };
            caller.call_rpc(create_request).await?;
        }
    }
    Ok(lost_partitions)
}

fn commit_request(
    name: &GroupName,
    stream_offsets: &StreamOffsets,
    member: String,
    partitions: &BTreeSet<u32>,
    epochs: &BTreeMap<u32, u64>,
) -> v1::CommitRequest {
    let mut cursor = Cursor::start(stream_offsets.stream);
    let mut lane_notes = Vec::new();
    for (lane, (next_offset, note)) in &stream_offsets.offsets_by_lane {
        cursor.set(lane.origin, lane.partition, *next_offset);
        if !note.is_empty() {
            lane_notes.push(v1::LaneNote { lane: Some((*lane).into()), note: note.clone() });
        }
    }
    // A partition that the proxy member does not own gets epoch 0. Such partitions are still included, so that the
    // backend reports them as lost.
    let held_partition = |&partition: &u32| v1::HeldPartition {
        partition,
        epoch: epochs.get(&partition).copied().unwrap_or_default(),
    };
    v1::CommitRequest {
        stream: Some(stream_ref(stream_offsets.stream_name.as_str())),
        group: name.name.to_string(),
        member,
        holds: partitions.iter().map(held_partition).collect(),
        cursor: cursor.to_bytes().into(),
        may_go_back: true,
        notes: lane_notes,
        by_topic: true,
    }
}
