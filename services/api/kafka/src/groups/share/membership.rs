//! Handles ShareGroupHeartbeat and ShareGroupDescribe.

use std::collections::BTreeMap;
use std::time::Instant;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::share_group_describe_response::{self as describe_response, DescribedGroup};
use kafka_protocol::messages::share_group_heartbeat_response::{Assignment, TopicPartitions};
use kafka_protocol::messages::{
    ShareGroupDescribeRequest, ShareGroupDescribeResponse, ShareGroupHeartbeatRequest,
    ShareGroupHeartbeatResponse, TopicName,
};
use meridian_coordination::kafka::share::members::{Member, MemberProfile};
use meridian_types::StreamName;
use uuid::Uuid;

use super::settings::{initial_queue_settings, put_queue_settings};
use super::{ShareError, error_code_and_message};
use crate::Caller;
use crate::coordinator::GroupName;
use crate::groups::native_groups::{get_group_or_queue, list_queues};
use crate::groups::{copy_to_arc_str, permissions, str_bytes};
use crate::session::Session;
use crate::topic::{find, names};

/// The epoch that a member sends to leave the group.
const LEAVE_GROUP_MEMBER_EPOCH: i32 = -1;
/// Time between a member's heartbeats. A member discovers new topics and partitions through heartbeats, so this
/// interval also limits that delay.
const HEARTBEAT_INTERVAL_MS: i32 = 3_000;

/// Whether the client may see this member. A member whose topics are all hidden belongs to another team that uses the
/// same group id.
fn is_member_visible<C: Caller>(caller: &C, member: &Member) -> bool {
    let assigned_topics = &member.profile.assigned_partition_counts;
    assigned_topics.is_empty() || assigned_topics.keys().any(|id| find::topic_by_id(caller, *id).is_some())
}

/// Whether a share group has Kafka members that the client may see.
pub(in crate::groups) fn share_group_has_members<C: Caller>(session: &Session<C>, name: &GroupName) -> bool {
    let mut groups = session.groups().share_groups.members.lock();
    let mut members = groups.live_groups(Instant::now()).get(name).into_iter().flatten();
    members.any(|(_, member)| is_member_visible(session.caller(), member))
}

/// Handles ShareGroupHeartbeat.
pub(crate) async fn share_group_heartbeat<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ShareGroupHeartbeatRequest,
) -> ShareGroupHeartbeatResponse {
    let result = handle_heartbeat(session, &request).await;
    let (error, message) = error_code_and_message(&result);
    let response = ShareGroupHeartbeatResponse::default().with_error_code(error).with_error_message(message);
    let Ok((epoch, assigned_topics)) = result else { return response.with_assignment(None) };
    let assignment = assigned_topics.map(|assigned_topics| {
        let list_all_partitions = |(id, partition_count)| {
            TopicPartitions::default().with_topic_id(id).with_partitions((0..partition_count).collect())
        };
        Assignment::default()
            .with_topic_partitions(assigned_topics.into_iter().map(list_all_partitions).collect())
    });
    response
        .with_member_id(Some(request.member_id))
        .with_member_epoch(epoch)
        .with_heartbeat_interval_ms(HEARTBEAT_INTERVAL_MS)
        .with_assignment(assignment)
}

/// Returns the member's epoch, and its assignment unless the member already has it.
async fn handle_heartbeat<C: Caller>(
    session: &Session<C>,
    request: &ShareGroupHeartbeatRequest,
) -> Result<(i32, Option<BTreeMap<Uuid, i32>>), ShareError> {
    let (caller, members) = (session.caller(), &session.groups().share_groups.members);
    let name = GroupName::resolve(caller, &request.group_id)?;
    let (id, known_epoch) = (request.member_id.as_str(), request.member_epoch);
    if id.is_empty()
        || known_epoch < LEAVE_GROUP_MEMBER_EPOCH
        || known_epoch == 0 && request.subscribed_topic_names.is_none()
    {
        let message = "invalid heartbeat: a member must send a client-generated id, and must join with epoch 0 and its \
         subscribed topics";
        return Err(ShareError::new(ResponseError::InvalidRequest, message));
    }
    if known_epoch == LEAVE_GROUP_MEMBER_EPOCH {
        members.lock().leave(&name, id);
        return Ok((LEAVE_GROUP_MEMBER_EPOCH, None));
    }
    let existing_profile = members
        .lock()
        .live_groups(Instant::now())
        .get(&name)
        .and_then(|groups| Some(groups.get(id)?.profile.clone()));
    let previous_profile = existing_profile
        .or_else(|| (known_epoch == 0).then(MemberProfile::default))
        .ok_or(ResponseError::UnknownMemberId)?;
    let requested_topics = request.subscribed_topic_names.as_ref();
    let subscription = requested_topics.map_or(previous_profile.topic_names, |requested_topics| {
        requested_topics.iter().map(|name| copy_to_arc_str(name)).collect()
    });
    let topic_names: Vec<&str> = subscription.iter().map(|name| &**name).collect();
    let context = permissions::authorize_member(session, &name, id, &topic_names).await?;
    let mut topics: Vec<_> = topic_names
        .into_iter()
        .filter_map(|topic_name| names::resolve_topic_name(topic_name, |stream| caller.cached_stream(stream)))
        .filter(|topic| context.streams.contains_key(&topic.stream().id))
        .collect();
    names::remove_redundant_aliases(&mut topics);
    let mut assigned_topics = BTreeMap::new();
    for topic in topics {
        assigned_topics.insert(topic.id(), topic.stream().partition_count.cast_signed());
        if !previous_profile.assigned_partition_counts.contains_key(&topic.id()) {
            prepare_share_group_queue(caller, &topic.stream().name, &name).await?;
        }
    }
    let rack_id = request.rack_id.as_deref().map(copy_to_arc_str).or(previous_profile.rack);
    let profile = MemberProfile {
        client_id: copy_to_arc_str(session.client_id()),
        client_host: context.client_host,
        rack: rack_id,
        topic_names: subscription,
        assigned_partition_counts: assigned_topics.clone(),
    };
    let epoch = members.lock().handle_heartbeat(&name, (id, known_epoch), profile, Instant::now())?;
    Ok((epoch, (epoch != known_epoch || requested_topics.is_some()).then_some(assigned_topics)))
}

/// Creates the share group's queue on a stream if the group has preset settings. Otherwise the first fetch would create
/// the queue with the default settings.
///
/// Fails if a consumer group already has the name. This is checked during the heartbeat because clients show a
/// heartbeat's error message, but only the error code of a failed fetch.
async fn prepare_share_group_queue<C: Caller>(
    caller: &C,
    stream: &StreamName,
    name: &GroupName,
) -> Result<(), ShareError> {
    let Some(group) = get_group_or_queue(caller, stream.as_str(), &name.name).await? else {
        if let Some(settings) = initial_queue_settings(caller, &name.name).await? {
            put_queue_settings(caller, name.name.as_str(), vec![(stream.to_string(), settings)]).await?;
        }
        return Ok(());
    };
    if group.queue.is_some() {
        return Ok(());
    }
    let message = format!(
        "the name {} is already used by a consumer group on stream {stream}: give the share group another name",
        name.name
    );
    // Kafka returns GROUP_ID_NOT_FOUND here, but that makes franz-go rejoin in an endless loop.
    Err(ShareError::new(ResponseError::InconsistentGroupProtocol, message))
}

/// Handles ShareGroupDescribe.
pub(crate) async fn share_group_describe<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ShareGroupDescribeRequest,
) -> ShareGroupDescribeResponse {
    let mut groups = Vec::with_capacity(request.group_ids.len());
    for id in request.group_ids {
        let description = describe_share_group(session, &id).await;
        let (error, message) = error_code_and_message(&description);
        groups.push(
            description
                .unwrap_or_default()
                .with_group_id(id)
                .with_error_code(error)
                .with_error_message(message),
        );
    }
    ShareGroupDescribeResponse::default().with_groups(groups)
}

async fn describe_share_group<C: Caller>(
    session: &Session<C>,
    id: &str,
) -> Result<DescribedGroup, ShareError> {
    let caller = session.caller();
    let name = GroupName::resolve(caller, id)?;
    // A client that can see one of the group's queues can see the group.
    if list_queues(caller, name.name.as_str()).await?.is_empty() {
        if !share_group_has_members(session, &name) {
            return Err(ShareError::new(
                ResponseError::GroupIdNotFound,
                format!("share group {id} does not exist"),
            ));
        }
        permissions::check_view_permission(caller, &name, &[]).await?;
    }
    let mut groups = session.groups().share_groups.members.lock();
    let members = groups.live_groups(Instant::now()).get(&name).into_iter().flatten();
    let members = members.filter(|(_, member)| is_member_visible(caller, member));
    let members: Vec<_> = members.map(|(id, member)| describe_member(caller, id, member)).collect();
    let epoch = members.iter().map(|member| member.member_epoch).max().unwrap_or(0);
    Ok(DescribedGroup::default()
        .with_group_state(str_bytes(if members.is_empty() { "Empty" } else { "Stable" }))
        .with_group_epoch(epoch)
        .with_assignment_epoch(epoch)
        .with_assignor_name(str_bytes("simple"))
        .with_members(members))
}

fn describe_member<C: Caller>(caller: &C, id: &str, member: &Member) -> describe_response::Member {
    let profile = &member.profile;
    let assigned_topics = profile.assigned_partition_counts.iter().filter_map(|(id, partition_count)| {
        let name = TopicName(str_bytes(find::topic_by_id(caller, *id)?.name()));
        let topic = describe_response::TopicPartitions::default().with_topic_id(*id).with_topic_name(name);
        Some(topic.with_partitions((0..*partition_count).collect()))
    });
    describe_response::Member::default()
        .with_member_id(str_bytes(id))
        .with_rack_id(profile.rack.as_ref().map(str_bytes))
        .with_member_epoch(member.epoch)
        .with_client_id(str_bytes(&profile.client_id))
        .with_client_host(str_bytes(&profile.client_host))
        .with_subscribed_topic_names(
            profile.topic_names.iter().map(|name| TopicName(str_bytes(name))).collect(),
        )
        .with_assignment(
            describe_response::Assignment::default().with_topic_partitions(assigned_topics.collect()),
        )
}
