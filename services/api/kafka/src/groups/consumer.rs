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
use meridian_coordination::kafka::classic::Who;
use meridian_coordination::kafka::modern::{AWAY, Beat, Matched, Member, Told};
use uuid::Uuid;

use super::{by_topic, kept, rights, text};
use crate::Caller;
use crate::coordinator::GroupName;
use crate::coordinator::group::Members;
use crate::session::Session;
use crate::topic::pattern::BadPattern;
use crate::topic::{find, names};

/// The epoch that a member sends to leave the group.
const LEAVES: i32 = -1;

/// A Kafka error code, with a message if the code alone is unclear.
struct Refused {
    error: ResponseError,
    message: Option<String>,
}

impl From<ResponseError> for Refused {
    fn from(error: ResponseError) -> Self {
        let others = "the group has members that use the classic protocol: stop those members first";
        Self { error, message: (error == ResponseError::GroupIdNotFound).then(|| others.to_owned()) }
    }
}

impl From<BadPattern> for Refused {
    fn from(why: BadPattern) -> Self {
        Self { error: ResponseError::InvalidRegularExpression, message: Some(why.to_string()) }
    }
}

fn invalid(message: &str) -> Refused {
    Refused { error: ResponseError::InvalidRequest, message: Some(message.to_owned()) }
}

/// Handles ConsumerGroupHeartbeat.
pub(crate) async fn consumer_group_heartbeat<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    let response = ConsumerGroupHeartbeatResponse::default();
    // Older clients expect the server to generate the member id.
    let is_nameless = request.member_id.is_empty() && request.member_epoch == 0;
    let member = if is_nameless { Uuid::new_v4().to_string().into() } else { kept(&request.member_id) };
    match hear(session, &member, &request).await {
        Ok(told) => response
            .with_member_id(Some(text(member)))
            .with_member_epoch(told.epoch)
            .with_heartbeat_interval_ms(i32::try_from(told.next.as_millis()).unwrap_or(i32::MAX))
            .with_assignment(told.has.map(|has| {
                let own = by_topic(has.iter()).into_iter();
                let own =
                    own.map(|(id, own)| TopicPartitions::default().with_topic_id(id).with_partitions(own));
                Assignment::default().with_topic_partitions(own.collect())
            })),
        Err(Refused { error, message }) => {
            response.with_error_code(error.code()).with_error_message(message.map(text))
        }
    }
}

async fn hear<C: Caller>(
    session: &Session<C>,
    member: &Arc<str>,
    request: &ConsumerGroupHeartbeatRequest,
) -> Result<Told, Refused> {
    let name = GroupName::of(session.caller(), &request.group_id)?;
    let (epoch, joins) = (request.member_epoch, request.member_epoch == 0);
    let who = Who { member: member.clone(), instance: request.instance_id.as_deref().map(kept) };
    if member.is_empty() {
        return Err(invalid(
            "the member id is empty: the client must generate a member id and reuse it until the client exits",
        ));
    }
    let membership = session.groups().load(session.caller(), &name).await?;
    if [LEAVES, AWAY].contains(&epoch) {
        let group = session.groups().find(&name, session.caller(), member);
        group.ok_or(ResponseError::UnknownMemberId)?.leave(&who, epoch == AWAY)?;
        membership.save(session.caller()).await?;
        return Ok(Told { epoch, has: None, next: Duration::ZERO });
    }
    if epoch < 0 {
        return Err(invalid("invalid member epoch: expected the epoch from the last response, or 0 to join"));
    }
    let says_what = request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some();
    let says_all = request.rebalance_timeout_ms >= 0 && says_what;
    if joins && !(says_all && request.topic_partitions.as_ref().is_some_and(Vec::is_empty)) {
        return Err(invalid(
            "a joining member must send its subscription, a rebalance timeout and an empty list of owned \
             partitions",
        ));
    }
    let assignor = match request.server_assignor.as_deref() {
        Some(name) => Some(Assignor::of(name).ok_or(ResponseError::UnsupportedAssignor)?),
        None => None,
    };
    let (named, matched) = reads(session, &name, member, request).await?;
    let all = named.iter().chain(matched.iter().flat_map(|matched| &*matched.names));
    let all: Vec<&str> = all.map(|name| &**name).collect();
    let guest = rights::guest(session, &name, member, &all).await?;
    let caller = session.caller();
    let (mut topics, mut may_read) = (BTreeMap::new(), HashSet::new());
    for name in all {
        let topic = names::meant(name, |stream| caller.known(stream));
        if let Some(topic) =
            topic.filter(|topic| topic.is_internal() || guest.streams.contains_key(&topic.stream().id))
        {
            topics.insert(topic.id(), topic.stream().partitions.cast_signed());
            may_read.insert(name);
        }
    }
    // Drop the topics that the member can see but not read, so that they are not checked again until the metadata
    // changes.
    let matched = matched.as_ref().map(|matched| {
        let names = matched.names.iter().filter(|name| may_read.contains(&***name));
        Matched { names: names.cloned().collect(), ..matched.clone() }
    });
    let beat = Beat {
        member: member.clone(),
        epoch,
        instance: who.instance,
        rack: request.rack_id.as_deref().map(kept),
        client: kept(session.client_id()),
        host: guest.host.clone(),
        patience: u64::try_from(request.rebalance_timeout_ms).ok().map(Duration::from_millis),
        topics,
        names: (joins || request.subscribed_topic_names.is_some()).then(|| named.clone()),
        matched,
        assignor,
        owns: request.topic_partitions.as_ref().map(|owns| {
            let of = |owns: &OwnPartitions| {
                let topic = owns.topic_id;
                owns.partitions
                    .iter()
                    .map(move |&partition| TopicPartition { topic, partition })
                    .collect::<Vec<_>>()
            };
            owns.iter().flat_map(of).collect()
        }),
    };
    let group = membership.open(&guest.claims)?;
    let response = group.hear(guest, beat).await?;
    membership.save(caller).await?;
    Ok(response)
}

/// Returns a member's subscription by name and by pattern. Omitted fields keep their values, and an empty pattern
/// removes the pattern.
async fn reads<C: Caller>(
    session: &Session<C>,
    group: &GroupName,
    member: &Arc<str>,
    request: &ConsumerGroupHeartbeatRequest,
) -> Result<(Vec<Arc<str>>, Option<Matched>), Refused> {
    let of = |members: &Members| {
        let Members::Modern(modern) = members else { return None };
        modern.members().get(member).map(|member| (member.names.clone(), member.matched.clone()))
    };
    let (named, had) = if request.member_epoch == 0 {
        (Vec::new(), None)
    } else {
        let group = session.groups().find(group, session.caller(), member);
        group.and_then(|group| group.look(of)).ok_or(ResponseError::UnknownMemberId)?
    };
    let said = request.subscribed_topic_names.as_ref();
    let named = said.map_or(named, |names| names.iter().map(|name| kept(name)).collect());
    let said = request.subscribed_topic_regex.as_deref().map(kept);
    let pattern = said.or_else(|| had.as_ref().map(|had| had.pattern.clone()));
    let Some(pattern) = pattern.filter(|pattern| !pattern.is_empty()) else { return Ok((named, None)) };
    Ok((named, Some(session.groups().patterns.find(session.caller(), pattern, had).await?)))
}

/// Handles ConsumerGroupDescribe.
pub(crate) async fn consumer_group_describe<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let mut groups = Vec::with_capacity(request.group_ids.len());
    for id in request.group_ids {
        let shown = match describe(session, &id).await {
            Ok(shown) => shown,
            Err(error) => DescribedGroup::default().with_error_code(error.code()),
        };
        groups.push(shown.with_group_id(id));
    }
    ConsumerGroupDescribeResponse::default().with_groups(groups)
}

async fn describe<C: Caller>(session: &Session<C>, id: &str) -> Result<DescribedGroup, ResponseError> {
    let caller = session.caller();
    let name = GroupName::of(caller, id)?;
    let of_members = |members: &Members| {
        let Members::Modern(modern) = members else { return None };
        let members = modern.members().iter().map(|(id, member)| shown(caller, id, member)).collect();
        let shown = DescribedGroup::default()
            .with_group_state(text(modern.state()))
            .with_group_epoch(modern.epoch())
            .with_assignment_epoch(modern.epoch())
            .with_assignor_name(text(modern.assignor().name()));
        Some(shown.with_members(members))
    };
    let visible = rights::permitted(session, rights::VIEW, &name).await?;
    let merged = visible.iter().filter_map(|group| group.look(of_members)).reduce(|mut all, more| {
        all.members.extend(more.members);
        all
    });
    // Clients fall back to DescribeGroups, which describes a classic group or rejects the request.
    merged.ok_or(ResponseError::GroupIdNotFound)
}

fn shown<C: Caller>(caller: &C, id: &str, member: &Member) -> ShownMember {
    /// Kafka's member type code for the consumer protocol.
    const MODERN: i8 = 1;
    let partitions = |of: BTreeMap<Uuid, Vec<i32>>| {
        let of = of.into_iter().filter_map(|(id, partitions)| {
            let name = TopicName(text(find::by_id(caller, id)?.name()));
            let shown = ShownPartitions::default().with_topic_id(id).with_topic_name(name);
            Some(shown.with_partitions(partitions))
        });
        ShownAssignment::default().with_topic_partitions(of.collect())
    };
    ShownMember::default()
        .with_member_id(text(id))
        .with_instance_id(member.instance.as_ref().map(text))
        .with_rack_id(member.rack.as_ref().map(text))
        .with_member_epoch(member.epoch)
        .with_client_id(text(&member.client))
        .with_client_host(text(&member.host))
        .with_subscribed_topic_names(member.names.iter().map(|name| TopicName(text(name))).collect())
        .with_subscribed_topic_regex(member.matched.as_ref().map(|matched| text(&matched.pattern)))
        .with_assignment(partitions(by_topic(member.has())))
        .with_target_assignment(partitions(by_topic(member.target.iter())))
        .with_member_type(MODERN)
}
