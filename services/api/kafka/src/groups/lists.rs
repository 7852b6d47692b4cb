//! Handles ListGroups and DescribeGroups.
//!
//! The responses include groups created by Meridian's own clients, because those groups' positions are also valid Kafka
//! topic offsets. Work queues appear as share groups.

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
use meridian_coordination::kafka::modern::ConsumerGroup;
use meridian_coordination::kafka::stored::PROXY_MEMBER_INSTANCE_ID;
use meridian_wire::v1;

use super::native_groups::{
    get_consumer_group, group_stream_name, is_on_excluded_stream, list_consumer_groups,
    list_groups_and_queues,
};
use super::share::share_group_has_members;
use super::{CONSUMER_PROTOCOL_TYPE, partitions_by_topic, permissions, str_bytes};
use crate::coordinator::GroupName;
use crate::coordinator::group::ProtocolMembership;
use crate::session::Session;
use crate::topic::{find, names};
use crate::{Caller, error_codes, group_ids};

/// Group type and protocol type of share groups.
const SHARE_GROUP_TYPE: &str = "share";

/// One group in a ListGroups response.
struct GroupListing {
    protocol_type: String,
    state: &'static str,
    group_type: &'static str,
}

/// Handles ListGroups. Clients query every node, so each lists only the groups that it coordinates.
pub(crate) async fn list_groups<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ListGroupsRequest,
) -> ListGroupsResponse {
    let listings = match collect_group_listings(session).await {
        Ok(listings) => listings,
        Err(error) => return ListGroupsResponse::default().with_error_code(error.code()),
    };
    let matches_filter = |filter: &[StrBytes], value: &str| {
        filter.is_empty() || filter.iter().any(|wanted| wanted.eq_ignore_ascii_case(value))
    };
    let matching_listings = listings.into_iter().filter(|(_, listing)| {
        matches_filter(&request.states_filter, listing.state)
            && matches_filter(&request.types_filter, listing.group_type)
    });
    let listed_groups = matching_listings.map(|(name, listing)| {
        ListedGroup::default()
            .with_group_id(GroupId(str_bytes(group_ids::kafka_group_id_for(&name))))
            .with_protocol_type(str_bytes(listing.protocol_type))
            .with_group_state(str_bytes(listing.state))
            .with_group_type(str_bytes(listing.group_type))
    });
    ListGroupsResponse::default().with_groups(listed_groups.collect())
}

async fn collect_group_listings<C: Caller>(
    session: &Session<C>,
) -> Result<BTreeMap<String, GroupListing>, ResponseError> {
    let caller = session.caller();
    let to_group_error = |error| error_codes::to_kafka_group_error(&error);
    let (local_node, tenant) = (caller.cluster_info().local_node, caller.tenant().map_err(to_group_error)?);
    // Wait for proxy members to leave, so that a group whose last Kafka member has just left is listed as empty.
    for group in session.groups().tenant_groups(&tenant, caller.bound_term()) {
        group.wait_for_proxy_members_to_leave().await;
    }
    let mut listings: BTreeMap<String, GroupListing> = BTreeMap::new();
    let (mut groups, mut queues) = list_groups_and_queues(caller, "").await.map_err(to_group_error)?;
    // The home of a failover domain lists the other groups.
    if caller.bound_term().is_none()
        && let Some(domain) = caller.failover_domain()
    {
        groups.retain(|group| is_on_excluded_stream(caller, &domain, group));
        queues.retain(|queue| is_on_excluded_stream(caller, &domain, queue));
    }
    for group in groups {
        if caller.coordinator(&group.group) != Some(local_node) {
            continue;
        }
        let new_empty_listing = || GroupListing {
            protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(),
            state: "Empty",
            group_type: "classic",
        };
        let listing = listings.entry(group.group).or_insert_with(new_empty_listing);
        if group.members > 0 {
            listing.state = "Stable";
        }
    }
    for group in session.groups().tenant_groups(&tenant, caller.bound_term()) {
        let listing = group.with_members(|members| match members {
            _ if members.is_empty() => None,
            ProtocolMembership::Classic(classic_group) => {
                let (protocol_type, state) =
                    (classic_group.protocol_type_and_name().0.to_string(), classic_group.state());
                Some(GroupListing { protocol_type, state, group_type: "classic" })
            }
            ProtocolMembership::ConsumerProtocol(consumer_group) => Some(GroupListing {
                protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(),
                state: consumer_group.state(),
                group_type: "consumer",
            }),
        });
        let name = group.name.name.to_string();
        // List a Kafka group that reads streams only if the client may see the underlying Meridian group and at least
        // one of those streams.
        let streams = group.streams();
        let can_see_stream = streams.iter().any(|stream| caller.cached_stream(stream.as_str()).is_some());
        if let Some(listing) = listing
            && (listings.contains_key(&name) && can_see_stream || streams.is_empty())
        {
            listings.insert(name, listing);
        }
    }
    for queue in queues {
        // Skip queues that another node coordinates.
        let Ok(name) = GroupName::resolve(caller, &queue.group) else { continue };
        let state = if share_group_has_members(session, &name) { "Stable" } else { "Empty" };
        // Each name is listed once, and a consumer group takes precedence.
        listings.entry(queue.group).or_insert(GroupListing {
            protocol_type: SHARE_GROUP_TYPE.to_owned(),
            state,
            group_type: SHARE_GROUP_TYPE,
        });
    }
    Ok(listings)
}

/// Handles DescribeGroups.
pub(crate) async fn describe_groups<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let mut groups = Vec::with_capacity(request.groups.len());
    for id in request.groups {
        let description = match describe_group(session, &id).await {
            Ok(description) => description,
            Err(error) => DescribedGroup::default().with_error_code(error.code()),
        };
        groups.push(description.with_group_id(id));
    }
    DescribeGroupsResponse::default().with_groups(groups)
}

async fn describe_group<C: Caller>(session: &Session<C>, id: &str) -> Result<DescribedGroup, ResponseError> {
    let caller = session.caller();
    let name = GroupName::resolve(caller, id)?;
    let visible_groups = permissions::permitted_groups(session, permissions::VIEW_PERMISSION, &name).await?;
    let description = visible_groups
        .iter()
        .filter_map(|group| group.with_members(|members| describe_members(caller, members)));
    let merged_description = description.reduce(|mut combined, other_description| {
        combined.members.extend(other_description.members);
        combined
    });
    if let Some(merged_description) = merged_description {
        return Ok(merged_description);
    }
    let to_group_error = |error| error_codes::to_kafka_group_error(&error);
    let listed_groups = list_consumer_groups(caller, name.name.as_str()).await.map_err(to_group_error)?;
    if listed_groups.is_empty() {
        if let Some(hidden_group) = session.groups().active_groups(&name).pop() {
            permissions::check_view_permission(caller, &name, &hidden_group.streams()).await?;
        }
        return Ok(DescribedGroup::default().with_group_state(str_bytes("Dead")));
    }
    let mut members: BTreeMap<String, (String, Vec<TopicPartition>)> = BTreeMap::new();
    for group in listed_groups.iter().filter(|group| group.members > 0) {
        let stream = group_stream_name(group);
        let Some(group) = get_consumer_group(caller, stream, &name.name).await.map_err(to_group_error)?
        else {
            continue;
        };
        let topics: Vec<String> = caller
            .cached_stream(stream)
            .map(|stream| names::topics_by_name(&[stream]).into_keys().collect())
            .unwrap_or_default();
        for member in group.members.iter().filter(|member| member.instance != PROXY_MEMBER_INSTANCE_ID) {
            let (_, assigned_partitions) =
                members.entry(member.member.clone()).or_insert((member.host.clone(), Vec::new()));
            assigned_partitions
                .extend(topics.iter().map(|topic| native_member_assignment(&group, member, topic)));
        }
    }
    let description = DescribedGroup::default()
        .with_group_state(str_bytes(if members.is_empty() { "Empty" } else { "Stable" }))
        .with_protocol_type(str_bytes(CONSUMER_PROTOCOL_TYPE));
    let members = members.into_iter().map(|(id, (host, assigned_partitions))| {
        DescribedGroupMember::default()
            .with_member_id(str_bytes(id))
            .with_client_host(str_bytes(host))
            .with_member_assignment(encode_assignment(assigned_partitions))
    });
    Ok(description.with_members(members.collect()))
}

/// Describes a group's Kafka members, or returns `None` if it has none. Newer tools use ConsumerGroupDescribe for
/// consumer-protocol groups.
fn describe_members<C: Caller>(caller: &C, members: &ProtocolMembership) -> Option<DescribedGroup> {
    let classic_group = match members {
        _ if members.is_empty() => return None,
        ProtocolMembership::Classic(classic_group) => classic_group,
        ProtocolMembership::ConsumerProtocol(consumer_group) => {
            return Some(describe_consumer_group(caller, consumer_group));
        }
    };
    let (protocol_type, protocol) = classic_group.protocol_type_and_name();
    let members = classic_group.members().iter().map(|(id, member)| {
        DescribedGroupMember::default()
            .with_member_id(str_bytes(id))
            .with_group_instance_id(member.instance_id.as_ref().map(str_bytes))
            .with_client_id(str_bytes(&member.join_settings.client_id))
            .with_client_host(str_bytes(&member.join_settings.client_host))
            .with_member_metadata(member.protocol_metadata(protocol))
            .with_member_assignment(member.assignment.clone())
    });
    let description = DescribedGroup::default()
        .with_group_state(str_bytes(classic_group.state()))
        .with_protocol_type(str_bytes(protocol_type))
        .with_protocol_data(str_bytes(protocol));
    Some(description.with_members(members.collect()))
}

fn describe_consumer_group<C: Caller>(caller: &C, consumer_group: &ConsumerGroup) -> DescribedGroup {
    let members = consumer_group.members().iter().map(|(id, member)| {
        let assigned_partitions =
            partitions_by_topic(member.assignment()).into_iter().filter_map(|(id, partitions)| {
                let name = TopicName(str_bytes(find::topic_by_id(caller, id)?.name()));
                Some(TopicPartition::default().with_topic(name).with_partitions(partitions))
            });
        DescribedGroupMember::default()
            .with_member_id(str_bytes(id))
            .with_group_instance_id(member.instance_id.as_ref().map(str_bytes))
            .with_client_id(str_bytes(&member.client_id))
            .with_client_host(str_bytes(&member.client_host))
            .with_member_assignment(encode_assignment(assigned_partitions.collect()))
    });
    DescribedGroup::default()
        .with_group_state(str_bytes(consumer_group.state()))
        .with_protocol_type(str_bytes(CONSUMER_PROTOCOL_TYPE))
        .with_protocol_data(str_bytes(consumer_group.assignor().name()))
        .with_members(members.collect())
}

/// Returns the partitions of a topic that a native member owns.
fn native_member_assignment(group: &v1::Group, member: &v1::GroupMember, topic: &str) -> TopicPartition {
    let owned_partitions = group.partitions.iter().filter(|partition| partition.member == member.member);
    let partitions = owned_partitions.map(|partition| partition.partition.cast_signed()).collect();
    TopicPartition::default().with_topic(TopicName(str_bytes(topic))).with_partitions(partitions)
}

/// Encodes an assignment in the format that Kafka group leaders use.
fn encode_assignment(assigned_partitions: Vec<TopicPartition>) -> Bytes {
    const ASSIGNMENT_ENCODING_VERSION: i16 = 0;
    let mut bytes = BytesMut::new();
    bytes.put_i16(ASSIGNMENT_ENCODING_VERSION);
    let assignment = ConsumerProtocolAssignment::default().with_assigned_partitions(assigned_partitions);
    // Encoding fails only for over-long strings, which topic names never are.
    let is_encoded = assignment.encode(&mut bytes, ASSIGNMENT_ENCODING_VERSION).is_ok();
    if is_encoded { bytes.freeze() } else { Bytes::new() }
}
