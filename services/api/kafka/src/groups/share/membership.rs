//! Handles ShareGroupHeartbeat and ShareGroupDescribe.

use std::collections::BTreeMap;
use std::time::Instant;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::share_group_describe_response::{self as shown, DescribedGroup};
use kafka_protocol::messages::share_group_heartbeat_response::{Assignment, TopicPartitions};
use kafka_protocol::messages::{
    ShareGroupDescribeRequest, ShareGroupDescribeResponse, ShareGroupHeartbeatRequest,
    ShareGroupHeartbeatResponse, TopicName,
};
use meridian_types::StreamName;
use uuid::Uuid;

use super::settings::{change_queues, preset};
use super::{Refused, told};
use crate::Caller;
use crate::coordinator::GroupName;
use crate::coordinator::share::members::{Member, Profile};
use crate::groups::bus_groups::{either, queues};
use crate::groups::{kept, rights, text};
use crate::session::Session;
use crate::topic::{find, names};

/// The epoch that a member sends to leave the group.
const LEAVES: i32 = -1;
/// Bounds how long a member takes to discover new topics and partitions.
const NEXT_MS: i32 = 3_000;

/// Whether a client may see a member. One whose topics are all hidden belongs to another team that uses the same group id.
fn is_visible<C: Caller>(caller: &C, member: &Member) -> bool {
    let topics = &member.profile.has;
    topics.is_empty() || topics.keys().any(|id| find::by_id(caller, *id).is_some())
}

/// Whether a share group has Kafka members that the client may see.
pub(in crate::groups) fn has_members<C: Caller>(session: &Session<C>, name: &GroupName) -> bool {
    let mut all = session.groups().shares.members.lock();
    let mut members = all.at(Instant::now()).get(name).into_iter().flatten();
    members.any(|(_, member)| is_visible(session.caller(), member))
}

/// Handles ShareGroupHeartbeat.
pub(crate) async fn share_group_heartbeat<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ShareGroupHeartbeatRequest,
) -> ShareGroupHeartbeatResponse {
    let heard = hear(session, &request).await;
    let (error, message) = told(&heard);
    let response = ShareGroupHeartbeatResponse::default().with_error_code(error).with_error_message(message);
    let Ok((epoch, has)) = heard else { return response.with_assignment(None) };
    let assignment = has.map(|has| {
        let all =
            |(id, count)| TopicPartitions::default().with_topic_id(id).with_partitions((0..count).collect());
        Assignment::default().with_topic_partitions(has.into_iter().map(all).collect())
    });
    response
        .with_member_id(Some(request.member_id))
        .with_member_epoch(epoch)
        .with_heartbeat_interval_ms(NEXT_MS)
        .with_assignment(assignment)
}

/// Returns the member's epoch, and its assignment unless the member already has it.
async fn hear<C: Caller>(
    session: &Session<C>,
    request: &ShareGroupHeartbeatRequest,
) -> Result<(i32, Option<BTreeMap<Uuid, i32>>), Refused> {
    let (caller, members) = (session.caller(), &session.groups().shares.members);
    let name = GroupName::of(caller, &request.group_id)?;
    let (id, knows) = (request.member_id.as_str(), request.member_epoch);
    if id.is_empty() || knows < LEAVES || knows == 0 && request.subscribed_topic_names.is_none() {
        let message = "invalid heartbeat: a member must send a client-generated id, and must join with epoch 0 and its \
         subscribed topics";
        return Err(Refused::new(ResponseError::InvalidRequest, message));
    }
    if knows == LEAVES {
        members.lock().leave(&name, id);
        return Ok((LEAVES, None));
    }
    let known =
        members.lock().at(Instant::now()).get(&name).and_then(|all| Some(all.get(id)?.profile.clone()));
    let before =
        known.or_else(|| (knows == 0).then(Profile::default)).ok_or(ResponseError::UnknownMemberId)?;
    let said = request.subscribed_topic_names.as_ref();
    let wanted = said.map_or(before.names, |said| said.iter().map(|name| kept(name)).collect());
    let words: Vec<&str> = wanted.iter().map(|name| &**name).collect();
    let guest = rights::guest(session, &name, id, &words).await?;
    let mut has = BTreeMap::new();
    for word in words {
        let topic = names::meant(word, |stream| caller.known(stream));
        let Some(topic) = topic.filter(|topic| guest.streams.contains_key(&topic.stream().id)) else {
            continue;
        };
        let is_new = has.insert(topic.id(), topic.stream().partitions.cast_signed()).is_none();
        if is_new && !before.has.contains_key(&topic.id()) {
            prepare_queue(caller, &topic.stream().name, &name).await?;
        }
    }
    let rack = request.rack_id.as_deref().map(kept).or(before.rack);
    let profile = Profile {
        client: kept(session.client_id()),
        host: guest.host,
        rack,
        names: wanted,
        has: has.clone(),
    };
    let epoch = members.lock().hear(&name, (id, knows), profile, Instant::now())?;
    Ok((epoch, (epoch != knows || said.is_some()).then_some(has)))
}

/// Creates a stream's queue if the group has preset settings, because the first fetch would create it with the
/// defaults.
///
/// Also rejects the name of a consumer group. Clients show the error message of a heartbeat, but only the code of a
/// failed fetch.
async fn prepare_queue<C: Caller>(caller: &C, stream: &StreamName, name: &GroupName) -> Result<(), Refused> {
    let Some(group) = either(caller, stream.as_str(), &name.name).await? else {
        if let Some(settings) = preset(caller, &name.name).await? {
            change_queues(caller, name.name.as_str(), vec![(stream.to_string(), settings)]).await?;
        }
        return Ok(());
    };
    if group.queue.is_some() {
        return Ok(());
    }
    let message =
        format!("{} is a consumer group on stream {stream}: give the share group another name", name.name);
    // Kafka returns GROUP_ID_NOT_FOUND here, but that makes franz-go rejoin in an endless loop.
    Err(Refused::new(ResponseError::InconsistentGroupProtocol, message))
}

/// Handles ShareGroupDescribe.
pub(crate) async fn share_group_describe<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ShareGroupDescribeRequest,
) -> ShareGroupDescribeResponse {
    let mut groups = Vec::with_capacity(request.group_ids.len());
    for id in request.group_ids {
        let described = describe(session, &id).await;
        let (error, message) = told(&described);
        groups.push(
            described
                .unwrap_or_default()
                .with_group_id(id)
                .with_error_code(error)
                .with_error_message(message),
        );
    }
    ShareGroupDescribeResponse::default().with_groups(groups)
}

async fn describe<C: Caller>(session: &Session<C>, id: &str) -> Result<DescribedGroup, Refused> {
    let caller = session.caller();
    let name = GroupName::of(caller, id)?;
    // A client that can see one of the group's queues can see the group.
    if queues(caller, name.name.as_str()).await?.is_empty() {
        if !has_members(session, &name) {
            return Err(Refused::new(
                ResponseError::GroupIdNotFound,
                format!("share group {id} does not exist"),
            ));
        }
        rights::check_view(caller, &name, &[]).await?;
    }
    let mut all = session.groups().shares.members.lock();
    let members = all.at(Instant::now()).get(&name).into_iter().flatten();
    let members = members.filter(|(_, member)| is_visible(caller, member));
    let members: Vec<_> = members.map(|(id, member)| shown(caller, id, member)).collect();
    let epoch = members.iter().map(|member| member.member_epoch).max().unwrap_or(0);
    Ok(DescribedGroup::default()
        .with_group_state(text(if members.is_empty() { "Empty" } else { "Stable" }))
        .with_group_epoch(epoch)
        .with_assignment_epoch(epoch)
        .with_assignor_name(text("simple"))
        .with_members(members))
}

fn shown<C: Caller>(caller: &C, id: &str, member: &Member) -> shown::Member {
    let profile = &member.profile;
    let has = profile.has.iter().filter_map(|(id, count)| {
        let name = TopicName(text(find::by_id(caller, *id)?.name()));
        let topic = shown::TopicPartitions::default().with_topic_id(*id).with_topic_name(name);
        Some(topic.with_partitions((0..*count).collect()))
    });
    shown::Member::default()
        .with_member_id(text(id))
        .with_rack_id(profile.rack.as_ref().map(text))
        .with_member_epoch(member.epoch)
        .with_client_id(text(&profile.client))
        .with_client_host(text(&profile.host))
        .with_subscribed_topic_names(profile.names.iter().map(|name| TopicName(text(name))).collect())
        .with_assignment(shown::Assignment::default().with_topic_partitions(has.collect()))
}
