//! Handles ListGroups and DescribeGroups.
//!
//! Groups of native clients are included, because their positions are topic offsets like any other. Work queues appear
//! as share groups.

use std::collections::BTreeMap;

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    ConsumerProtocolAssignment, DescribeGroupsRequest, DescribeGroupsResponse, GroupId, ListGroupsRequest,
    ListGroupsResponse, TopicName,
};
use kafka_protocol::protocol::{Encodable as _, StrBytes};
use meridian_coordination::kafka::modern::Modern;
use meridian_wire::v1;

use super::bus_groups::{both, get, list, stream_of};
use super::share::has_members;
use super::{CONSUMER, by_topic, rights, text};
use crate::coordinator::GroupName;
use crate::coordinator::group::Members;
use crate::coordinator::seat::INSTANCE;
use crate::session::Session;
use crate::topic::{find, names};
use crate::{Caller, group_ids, refusals};

/// Group type and protocol type of share groups.
const SHARE: &str = "share";

/// One group in a ListGroups response.
struct Row {
    protocol_type: String,
    state: &'static str,
    kind: &'static str,
}

/// Handles ListGroups. Clients query every node, so each lists only the groups that it coordinates.
pub(crate) async fn list_groups<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ListGroupsRequest,
) -> ListGroupsResponse {
    let rows = match rows(session).await {
        Ok(rows) => rows,
        Err(error) => return ListGroupsResponse::default().with_error_code(error.code()),
    };
    let is_one = |wanted: &[StrBytes], word: &str| {
        wanted.is_empty() || wanted.iter().any(|wanted| wanted.eq_ignore_ascii_case(word))
    };
    let wanted = rows.into_iter().filter(|(_, row)| {
        is_one(&request.states_filter, row.state) && is_one(&request.types_filter, row.kind)
    });
    let listed = wanted.map(|(name, row)| {
        ListedGroup::default()
            .with_group_id(GroupId(text(group_ids::id_of(&name))))
            .with_protocol_type(text(row.protocol_type))
            .with_group_state(text(row.state))
            .with_group_type(text(row.kind))
    });
    ListGroupsResponse::default().with_groups(listed.collect())
}

async fn rows<C: Caller>(session: &Session<C>) -> Result<BTreeMap<String, Row>, ResponseError> {
    let caller = session.caller();
    let of_group = |error| refusals::of_group(&error);
    let (me, tenant) = (caller.world().me, caller.tenant().map_err(of_group)?);
    // Otherwise the backend would still count the proxy of a group whose last member has just left.
    for group in session.groups().of(&tenant) {
        group.until_left().await;
    }
    let mut rows: BTreeMap<String, Row> = BTreeMap::new();
    let (groups, queues) = both(caller, "").await.map_err(of_group)?;
    for group in groups {
        if caller.coordinator(&group.group) != Some(me) {
            continue;
        }
        let none = || Row { protocol_type: CONSUMER.to_owned(), state: "Empty", kind: "classic" };
        let row = rows.entry(group.group).or_insert_with(none);
        if group.members > 0 {
            row.state = "Stable";
        }
    }
    for group in session.groups().of(&tenant) {
        let row = group.look(|members| match members {
            _ if members.are_none() => None,
            Members::Classic(classic) => {
                let (protocol_type, state) = (classic.protocols().0.to_string(), classic.state());
                Some(Row { protocol_type, state, kind: "classic" })
            }
            Members::Modern(modern) => {
                Some(Row { protocol_type: CONSUMER.to_owned(), state: modern.state(), kind: "consumer" })
            }
        });
        let name = group.name.name.to_string();
        // Hide groups whose native group the client may not see.
        let streams = group.streams();
        let sees_stream = streams.iter().any(|stream| caller.known(stream.as_str()).is_some());
        if let Some(row) = row
            && (rows.contains_key(&name) && sees_stream || streams.is_empty())
        {
            rows.insert(name, row);
        }
    }
    for queue in queues {
        // Skip queues that another node coordinates.
        let Ok(name) = GroupName::of(caller, &queue.group) else { continue };
        let state = if has_members(session, &name) { "Stable" } else { "Empty" };
        // Each name is listed once, and a consumer group takes precedence.
        rows.entry(queue.group).or_insert(Row { protocol_type: SHARE.to_owned(), state, kind: SHARE });
    }
    Ok(rows)
}

/// Handles DescribeGroups.
pub(crate) async fn describe_groups<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let mut groups = Vec::with_capacity(request.groups.len());
    for id in request.groups {
        let shown = match describe(session, &id).await {
            Ok(shown) => shown,
            Err(error) => DescribedGroup::default().with_error_code(error.code()),
        };
        groups.push(shown.with_group_id(id));
    }
    DescribeGroupsResponse::default().with_groups(groups)
}

async fn describe<C: Caller>(session: &Session<C>, id: &str) -> Result<DescribedGroup, ResponseError> {
    let caller = session.caller();
    let name = GroupName::of(caller, id)?;
    let visible = rights::permitted(session, rights::VIEW, &name).await?;
    let shown = visible.iter().filter_map(|group| group.look(|members| of_members(caller, members)));
    let merged = shown.reduce(|mut all, more| {
        all.members.extend(more.members);
        all
    });
    if let Some(merged) = merged {
        return Ok(merged);
    }
    let of_group = |error| refusals::of_group(&error);
    let listed = list(caller, name.name.as_str()).await.map_err(of_group)?;
    if listed.is_empty() {
        if let Some(hidden) = session.groups().active(&name).pop() {
            rights::check_view(caller, &name, &hidden.streams()).await?;
        }
        return Ok(DescribedGroup::default().with_group_state(text("Dead")));
    }
    let mut members: BTreeMap<String, (String, Vec<TopicPartition>)> = BTreeMap::new();
    for group in listed.iter().filter(|group| group.members > 0) {
        let stream = stream_of(group);
        let Some(group) = get(caller, stream, &name.name).await.map_err(of_group)? else { continue };
        let topics: Vec<String> = caller
            .known(stream)
            .map(|stream| names::all(&[stream]).into_keys().collect())
            .unwrap_or_default();
        for member in group.members.iter().filter(|member| member.instance != INSTANCE) {
            let (_, has) = members.entry(member.member.clone()).or_insert((member.host.clone(), Vec::new()));
            has.extend(topics.iter().map(|topic| read_by(&group, member, topic)));
        }
    }
    let shown = DescribedGroup::default()
        .with_group_state(text(if members.is_empty() { "Empty" } else { "Stable" }))
        .with_protocol_type(text(CONSUMER));
    let members = members.into_iter().map(|(id, (host, has))| {
        DescribedGroupMember::default()
            .with_member_id(text(id))
            .with_client_host(text(host))
            .with_member_assignment(assignment(has))
    });
    Ok(shown.with_members(members.collect()))
}

/// Describes a group's Kafka members, or returns `None` if it has none. Newer tools use ConsumerGroupDescribe for
/// consumer-protocol groups.
fn of_members<C: Caller>(caller: &C, members: &Members) -> Option<DescribedGroup> {
    let classic = match members {
        _ if members.are_none() => return None,
        Members::Classic(classic) => classic,
        Members::Modern(modern) => return Some(of_modern(caller, modern)),
    };
    let (protocol_type, protocol) = classic.protocols();
    let members = classic.members().iter().map(|(id, member)| {
        DescribedGroupMember::default()
            .with_member_id(text(id))
            .with_group_instance_id(member.instance.as_ref().map(text))
            .with_client_id(text(&member.profile.client))
            .with_client_host(text(&member.profile.host))
            .with_member_metadata(member.metadata(protocol))
            .with_member_assignment(member.share.clone())
    });
    let shown = DescribedGroup::default()
        .with_group_state(text(classic.state()))
        .with_protocol_type(text(protocol_type))
        .with_protocol_data(text(protocol));
    Some(shown.with_members(members.collect()))
}

fn of_modern<C: Caller>(caller: &C, modern: &Modern) -> DescribedGroup {
    let members = modern.members().iter().map(|(id, member)| {
        let has = by_topic(member.has()).into_iter().filter_map(|(id, partitions)| {
            let name = TopicName(text(find::by_id(caller, id)?.name()));
            Some(TopicPartition::default().with_topic(name).with_partitions(partitions))
        });
        DescribedGroupMember::default()
            .with_member_id(text(id))
            .with_group_instance_id(member.instance.as_ref().map(text))
            .with_client_id(text(&member.client))
            .with_client_host(text(&member.host))
            .with_member_assignment(assignment(has.collect()))
    });
    DescribedGroup::default()
        .with_group_state(text(modern.state()))
        .with_protocol_type(text(CONSUMER))
        .with_protocol_data(text(modern.assignor().name()))
        .with_members(members.collect())
}

/// Returns the partitions of a topic that a native member owns.
fn read_by(group: &v1::Group, member: &v1::GroupMember, topic: &str) -> TopicPartition {
    let its = group.partitions.iter().filter(|partition| partition.member == member.member);
    let partitions = its.map(|partition| partition.partition.cast_signed()).collect();
    TopicPartition::default().with_topic(TopicName(text(topic))).with_partitions(partitions)
}

/// Encodes an assignment in the format that Kafka group leaders use.
fn assignment(has: Vec<TopicPartition>) -> Bytes {
    const VERSION: i16 = 0;
    let mut bytes = BytesMut::new();
    bytes.put_i16(VERSION);
    let assignment = ConsumerProtocolAssignment::default().with_assigned_partitions(has);
    // Encoding fails only for over-long strings, which topic names never are.
    let is_written = assignment.encode(&mut bytes, VERSION).is_ok();
    if is_written { bytes.freeze() } else { Bytes::new() }
}
