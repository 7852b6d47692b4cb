//! Handles ConsumerGroupHeartbeat and ConsumerGroupDescribe, the APIs of Kafka's consumer protocol (KIP-848).

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::consumer_group_describe_response::{
    Assignment as ShownAssignment, DescribedGroup, Member as ShownMember, TopicPartitions as ShownPartitions,
};
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions as OwnPartitions;
use kafka_protocol::messages::consumer_group_heartbeat_response::{Assignment, TopicPartitions};
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse, TopicName,
};
use meridian_coordination::kafka::assignors::{Assignor, TopicPartition};
use meridian_coordination::kafka::classic::MemberIds;
use meridian_coordination::kafka::modern::{
    Heartbeat, HeartbeatResponse, Member, STATIC_LEAVE_EPOCH, TopicPatternMatch,
};
use uuid::Uuid;

use super::aliases::RedundantAliases;
use super::{copy_to_arc_str, partitions_by_topic, permissions, routing, str_bytes};
use crate::Caller;
use crate::coordinator::group::ProtocolMembership;
use crate::coordinator::{GroupName, wait_until_tenant_resumes};
use crate::session::Session;
use crate::topic::pattern::PatternError;
use crate::topic::{find, names};

/// The epoch that a member sends to leave the group.
const LEAVE_GROUP_MEMBER_EPOCH: i32 = -1;

/// A Kafka error code, with a message if the code alone is unclear.
struct HeartbeatError {
    error: ResponseError,
    message: Option<String>,
}

impl From<ResponseError> for HeartbeatError {
    fn from(error: ResponseError) -> Self {
        let error_hint = "the group has members that use the classic protocol: stop those members first";
        Self { error, message: (error == ResponseError::GroupIdNotFound).then(|| error_hint.to_owned()) }
    }
}

impl From<PatternError> for HeartbeatError {
    fn from(error: PatternError) -> Self {
        Self { error: ResponseError::InvalidRegularExpression, message: Some(error.to_string()) }
    }
}

fn invalid_request_error(message: &str) -> HeartbeatError {
    HeartbeatError { error: ResponseError::InvalidRequest, message: Some(message.to_owned()) }
}

/// Handles ConsumerGroupHeartbeat.
pub(crate) async fn consumer_group_heartbeat<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    let response = ConsumerGroupHeartbeatResponse::default();
    // Older clients expect the server to generate the member id.
    let needs_member_id = request.member_id.is_empty() && request.member_epoch == 0;
    let member =
        if needs_member_id { Uuid::new_v4().to_string().into() } else { copy_to_arc_str(&request.member_id) };
    match handle_heartbeat(session, &member, &request).await {
        Ok(result) => response
            .with_member_id(Some(str_bytes(member)))
            .with_member_epoch(result.epoch)
            .with_heartbeat_interval_ms(
                i32::try_from(result.heartbeat_interval.as_millis()).unwrap_or(i32::MAX),
            )
            .with_assignment(result.assignment.map(|assignment| {
                let partitions = partitions_by_topic(assignment.iter()).into_iter();
                let partitions = partitions.map(|(id, partitions)| {
                    TopicPartitions::default().with_topic_id(id).with_partitions(partitions)
                });
                Assignment::default().with_topic_partitions(partitions.collect())
            })),
        Err(HeartbeatError { error, message }) => {
            response.with_error_code(error.code()).with_error_message(message.map(str_bytes))
        }
    }
}

async fn handle_heartbeat<C: Caller>(
    session: &Session<C>,
    member: &Arc<str>,
    request: &ConsumerGroupHeartbeatRequest,
) -> Result<HeartbeatResponse, HeartbeatError> {
    let joins_or_leaves = request.member_epoch <= 0;
    if joins_or_leaves {
        wait_until_tenant_resumes(session.caller()).await?;
    }
    let name = GroupName::resolve(session.caller(), &request.group_id)?;
    let (epoch, is_join) = (request.member_epoch, request.member_epoch == 0);
    let member_ids = MemberIds {
        member_id: member.clone(),
        instance_id: request.instance_id.as_deref().map(copy_to_arc_str),
    };
    if member.is_empty() {
        return Err(invalid_request_error(
            "the member id is empty: the client must generate a member id and reuse it until the client exits",
        ));
    }
    let membership = session.groups().load(session.caller(), &name).await?;
    if [LEAVE_GROUP_MEMBER_EPOCH, STATIC_LEAVE_EPOCH].contains(&epoch) {
        let group = session.groups().find_for_member(&name, session.caller(), member);
        group.ok_or(ResponseError::UnknownMemberId)?.leave(&member_ids, epoch == STATIC_LEAVE_EPOCH)?;
        membership.save(session.caller()).await?;
        return Ok(HeartbeatResponse { epoch, assignment: None, heartbeat_interval: Duration::ZERO });
    }
    if epoch < 0 {
        return Err(invalid_request_error(
            "invalid member epoch: expected the epoch from the last response, or 0 to join",
        ));
    }
    let has_subscription =
        request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some();
    let has_join_fields = request.rebalance_timeout_ms >= 0 && has_subscription;
    if is_join && !(has_join_fields && request.topic_partitions.as_ref().is_some_and(Vec::is_empty)) {
        return Err(invalid_request_error(
            "a joining member must send its subscription, a rebalance timeout and an empty list of owned \
             partitions",
        ));
    }
    let assignor = match request.server_assignor.as_deref() {
        Some(name) => Some(Assignor::from_name(name).ok_or(ResponseError::UnsupportedAssignor)?),
        None => None,
    };
    let (topic_names, pattern_match) = resolve_subscription(session, &name, member, request).await?;
    let all_topics =
        topic_names.iter().chain(pattern_match.iter().flat_map(|pattern_match| &*pattern_match.topic_names));
    let all_topics: Vec<&str> = all_topics.map(|name| &**name).collect();
    let context = permissions::authorize_member(session, &name, member, &all_topics).await?;
    routing::check_member_streams(session, &name, &context).map_err(|error| match error {
        ResponseError::InconsistentGroupProtocol => invalid_request_error(routing::MIXED_GROUP_MESSAGE),
        error => error.into(),
    })?;
    Box::pin(super::filtered::check_no_filter(session, &name, &context))
        .await
        .map_err(|_| invalid_request_error(super::filtered::FILTERED_GROUP_MESSAGE))?;
    let caller = session.caller();
    let (mut topics, mut readable_topics) = (Vec::new(), HashSet::new());
    for name in all_topics {
        let topic = names::resolve_topic_name(name, |stream| caller.cached_stream(stream));
        if let Some(topic) =
            topic.filter(|topic| topic.is_internal() || context.streams.contains_key(&topic.stream().id))
        {
            topics.push(topic);
            readable_topics.insert(name);
        }
    }
    let group = membership.find_or_create_group(&context.attributes)?;
    if topics.iter().any(names::Topic::is_alias) {
        let other_topics = group.with_members(|members| topics_of_other_members(members, member));
        let group_topics = other_topics.iter().map(|name| &**name).chain(readable_topics.iter().copied());
        let aliases = RedundantAliases::among(caller, group_topics);
        topics.retain(|topic| !aliases.contains(&topic.name()));
    }
    let partition_count_by_topic =
        topics.iter().map(|topic| (topic.id(), topic.stream().partition_count.cast_signed())).collect();
    // Remove the topics that the member may see but not read from the pattern's matches, so that their permissions are
    // not checked again until the metadata changes.
    let pattern_match = pattern_match.as_ref().map(|pattern_match| {
        let names = pattern_match.topic_names.iter().filter(|name| readable_topics.contains(&***name));
        TopicPatternMatch { topic_names: names.cloned().collect(), ..pattern_match.clone() }
    });
    let heartbeat = Heartbeat {
        member_id: member.clone(),
        epoch,
        instance_id: member_ids.instance_id,
        rack: request.rack_id.as_deref().map(copy_to_arc_str),
        client_id: copy_to_arc_str(session.client_id()),
        client_host: context.client_host.clone(),
        rebalance_timeout: u64::try_from(request.rebalance_timeout_ms).ok().map(Duration::from_millis),
        partition_count_by_topic,
        topic_names: (is_join || request.subscribed_topic_names.is_some()).then(|| topic_names.clone()),
        pattern_match,
        assignor,
        owned_partitions: request.topic_partitions.as_ref().map(|owned_partitions| {
            let to_partitions = |owned_partitions: &OwnPartitions| {
                let topic_id = owned_partitions.topic_id;
                owned_partitions
                    .partitions
                    .iter()
                    .map(move |&partition| TopicPartition { topic: topic_id, partition })
                    .collect::<Vec<_>>()
            };
            owned_partitions.iter().flat_map(to_partitions).collect()
        }),
    };
    let response = group.handle_heartbeat(context, heartbeat).await?;
    // Another member's change cannot be stored during a pause, which must not fail this member's heartbeats.
    if !(is_keep_alive(request, &response) && caller.is_tenant_paused()) {
        membership.save(caller).await?;
    }
    Ok(response)
}

/// Whether neither the member nor the coordinator reports a change.
fn is_keep_alive(request: &ConsumerGroupHeartbeatRequest, response: &HeartbeatResponse) -> bool {
    request.rebalance_timeout_ms < 0
        && request.subscribed_topic_names.is_none()
        && request.subscribed_topic_regex.is_none()
        && request.server_assignor.is_none()
        && request.topic_partitions.is_none()
        && response.epoch == request.member_epoch
        && response.assignment.is_none()
}

/// Returns the topics to which the members other than `member_id` subscribe, by name or by pattern.
fn topics_of_other_members(members: &ProtocolMembership, member_id: &Arc<str>) -> HashSet<Arc<str>> {
    let mut topic_names = HashSet::new();
    let ProtocolMembership::ConsumerProtocol(modern) = members else { return topic_names };
    for (_, member) in modern.members().iter().filter(|(id, _)| *id != member_id) {
        let matched_names = member.pattern_match.iter().flat_map(|matched| matched.topic_names.iter());
        topic_names.extend(member.topic_names.iter().chain(matched_names).cloned());
    }
    topic_names
}

/// Returns the topic names and the topic pattern to which a member subscribes after this heartbeat. A field that the
/// request omits keeps its previous value, and an empty pattern removes the previous pattern.
async fn resolve_subscription<C: Caller>(
    session: &Session<C>,
    group: &GroupName,
    member: &Arc<str>,
    request: &ConsumerGroupHeartbeatRequest,
) -> Result<(Vec<Arc<str>>, Option<TopicPatternMatch>), HeartbeatError> {
    let current_subscription = |members: &ProtocolMembership| {
        let ProtocolMembership::ConsumerProtocol(modern) = members else { return None };
        modern.members().get(member).map(|member| (member.topic_names.clone(), member.pattern_match.clone()))
    };
    let (topic_names, previous_match) = if request.member_epoch == 0 {
        (Vec::new(), None)
    } else {
        let group = session.groups().find_for_member(group, session.caller(), member);
        group
            .and_then(|group| group.with_members(current_subscription))
            .ok_or(ResponseError::UnknownMemberId)?
    };
    let requested_names = request.subscribed_topic_names.as_ref();
    let topic_names =
        requested_names.map_or(topic_names, |names| names.iter().map(|name| copy_to_arc_str(name)).collect());
    let requested_pattern = request.subscribed_topic_regex.as_deref().map(copy_to_arc_str);
    let pattern = requested_pattern
        .or_else(|| previous_match.as_ref().map(|previous_match| previous_match.pattern.clone()));
    let Some(pattern) = pattern.filter(|pattern| !pattern.is_empty()) else { return Ok((topic_names, None)) };
    Ok((
        topic_names,
        Some(
            session
                .groups()
                .pattern_cache
                .find_matching_topics(session.caller(), pattern, previous_match)
                .await?,
        ),
    ))
}

/// Handles ConsumerGroupDescribe.
pub(crate) async fn consumer_group_describe<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let mut groups = Vec::with_capacity(request.group_ids.len());
    for id in request.group_ids {
        let description = match describe_group(session, &id).await {
            Ok(description) => description,
            Err(error) => DescribedGroup::default().with_error_code(error.code()),
        };
        groups.push(description.with_group_id(id));
    }
    ConsumerGroupDescribeResponse::default().with_groups(groups)
}

async fn describe_group<C: Caller>(session: &Session<C>, id: &str) -> Result<DescribedGroup, ResponseError> {
    let caller = session.caller();
    let name = GroupName::resolve(caller, id)?;
    let describe_members = |members: &ProtocolMembership| {
        let ProtocolMembership::ConsumerProtocol(modern) = members else { return None };
        let members =
            modern.members().iter().map(|(id, member)| describe_member(caller, id, member)).collect();
        let description = DescribedGroup::default()
            .with_group_state(str_bytes(modern.state()))
            .with_group_epoch(modern.epoch())
            .with_assignment_epoch(modern.epoch())
            .with_assignor_name(str_bytes(modern.assignor().name()));
        Some(description.with_members(members))
    };
    let visible_groups = permissions::permitted_groups(session, permissions::VIEW_PERMISSION, &name).await?;
    let merged_description = visible_groups
        .iter()
        .filter_map(|group| group.with_members(describe_members))
        .reduce(|mut merged, other_description| {
            merged.members.extend(other_description.members);
            merged
        });
    // GROUP_ID_NOT_FOUND makes clients fall back to DescribeGroups, which handles classic groups.
    merged_description.ok_or(ResponseError::GroupIdNotFound)
}

fn describe_member<C: Caller>(caller: &C, id: &str, member: &Member) -> ShownMember {
    /// Kafka's member type code for the consumer protocol.
    const CONSUMER_MEMBER_TYPE: i8 = 1;
    let to_topic_partitions = |topics: BTreeMap<Uuid, Vec<i32>>| {
        let topics = topics.into_iter().filter_map(|(id, partitions)| {
            let name = TopicName(str_bytes(find::topic_by_id(caller, id)?.name()));
            let description = ShownPartitions::default().with_topic_id(id).with_topic_name(name);
            Some(description.with_partitions(partitions))
        });
        ShownAssignment::default().with_topic_partitions(topics.collect())
    };
    ShownMember::default()
        .with_member_id(str_bytes(id))
        .with_instance_id(member.instance_id.as_ref().map(str_bytes))
        .with_rack_id(member.rack.as_ref().map(str_bytes))
        .with_member_epoch(member.epoch)
        .with_client_id(str_bytes(&member.client_id))
        .with_client_host(str_bytes(&member.client_host))
        .with_subscribed_topic_names(
            member.topic_names.iter().map(|name| TopicName(str_bytes(name))).collect(),
        )
        .with_subscribed_topic_regex(member.pattern_match.as_ref().map(|matched| str_bytes(&matched.pattern)))
        .with_assignment(to_topic_partitions(partitions_by_topic(member.assignment())))
        .with_target_assignment(to_topic_partitions(partitions_by_topic(member.target_assignment.iter())))
        .with_member_type(CONSUMER_MEMBER_TYPE)
}
