//! Handles JoinGroup, SyncGroup, Heartbeat and LeaveGroup, the APIs of Kafka's classic group protocol.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::{
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest,
    LeaveGroupResponse, SyncGroupRequest, SyncGroupResponse,
};
use kafka_protocol::protocol::StrBytes;
use meridian_coordination::kafka::classic::{
    GroupRequest, GroupResponse, JoinRequest, MemberIds, MemberJoinSettings, Protocol,
};
use meridian_coordination::kafka::member_attributes::MemberAttribute;
use uuid::Uuid;

use super::aliases::{RedundantAliases, topics_in_subscription};
use super::{CONSUMER_PROTOCOL_TYPE, copy_to_arc_str, error_code, permissions, routing, str_bytes};
use crate::Caller;
use crate::coordinator::group::{Group, ProtocolMembership};
use crate::coordinator::{GroupName, wait_until_tenant_resumes};
use crate::session::Session;

/// Session timeouts that clients may request.
const SESSION_TIMEOUT_RANGE_MS: std::ops::RangeInclusive<i32> = 1_000..=1_800_000;

fn to_member_ids(member: &str, instance: Option<&StrBytes>) -> MemberIds {
    MemberIds {
        member_id: copy_to_arc_str(member),
        instance_id: instance.filter(|instance| !instance.is_empty()).map(|name| copy_to_arc_str(name)),
    }
}

/// Passes a request to the member's group, and returns the answer once the change is stored.
async fn send_to_group<C: Caller>(
    session: &Session<C>,
    group: &str,
    member: &str,
    mut request: GroupRequest,
) -> GroupResponse {
    let caller = session.caller();
    let group_response = async {
        let name = GroupName::resolve(caller, group)?;
        let membership = session.groups().load(caller, &name).await?;
        let group =
            session.groups().find_for_member(&name, caller, member).ok_or(ResponseError::UnknownMemberId)?;
        if let GroupRequest::Sync { assignments, .. } = &mut request
            && !assignments.is_empty()
        {
            unassign_redundant_aliases(caller, &group, assignments);
        }
        let is_heartbeat = matches!(request, GroupRequest::Heartbeat { .. });
        let group_response = group.handle_classic(request).await;
        if !is_heartbeat {
            membership.save(caller).await?;
        }
        Ok::<_, ResponseError>(group_response)
    };
    group_response.await.unwrap_or_else(GroupResponse::Rejected)
}

fn group_response_to_result(group_response: GroupResponse) -> Result<(), ResponseError> {
    match group_response {
        GroupResponse::Succeeded => Ok(()),
        GroupResponse::Rejected(error) => Err(error),
        _ => Err(ResponseError::UnknownServerError),
    }
}

/// Handles JoinGroup. Responds when the member's generation starts.
pub(crate) async fn join_group<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: JoinGroupRequest,
) -> JoinGroupResponse {
    let response = JoinGroupResponse::default().with_member_id(request.member_id.clone());
    match handle_join(session, version, &request).await.unwrap_or_else(GroupResponse::Rejected) {
        GroupResponse::JoinResult(mut join_result) => {
            if *join_result.protocol_type == *CONSUMER_PROTOCOL_TYPE {
                let subscriptions = join_result.members.iter().map(|(_, subscription)| subscription.clone());
                let aliases = RedundantAliases::in_subscriptions(session.caller(), subscriptions);
                for (_, subscription) in &mut join_result.members {
                    aliases.remove_from_subscription(subscription);
                }
            }
            let members = join_result.members.into_iter().map(|(member_ids, metadata)| {
                JoinGroupResponseMember::default()
                    .with_member_id(str_bytes(member_ids.member_id))
                    .with_group_instance_id(member_ids.instance_id.map(str_bytes))
                    .with_metadata(metadata)
            });
            response
                .with_generation_id(join_result.generation)
                .with_protocol_type(Some(str_bytes(join_result.protocol_type)))
                .with_protocol_name(Some(str_bytes(join_result.protocol)))
                .with_leader(str_bytes(join_result.leader))
                .with_skip_assignment(join_result.skip_assignment)
                .with_member_id(str_bytes(join_result.member_id))
                .with_members(members.collect())
        }
        GroupResponse::MemberIdRequired(id) => {
            response.with_member_id(str_bytes(id)).with_error_code(ResponseError::MemberIdRequired.code())
        }
        outcome => response.with_error_code(error_code(group_response_to_result(outcome))),
    }
}

async fn handle_join<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: &JoinGroupRequest,
) -> Result<GroupResponse, ResponseError> {
    if request.member_id.is_empty() {
        wait_until_tenant_resumes(session.caller()).await?;
    }
    let name = GroupName::resolve(session.caller(), &request.group_id)?;
    if !SESSION_TIMEOUT_RANGE_MS.contains(&request.session_timeout_ms) {
        return Err(ResponseError::InvalidSessionTimeout);
    }
    let ms_to_duration = |ms: i32| Duration::from_millis(u64::try_from(ms).unwrap_or_default());
    // Version 0 uses the session timeout as the rebalance timeout.
    let rebalance_timeout_ms = if request.rebalance_timeout_ms > 0 {
        request.rebalance_timeout_ms
    } else {
        request.session_timeout_ms
    };
    let member_ids = to_member_ids(&request.member_id, request.group_instance_id.as_ref());
    let id_prefix = member_ids.instance_id.as_deref().unwrap_or(session.client_id());
    let protocols = request.protocols.iter().map(|protocol| Protocol {
        name: copy_to_arc_str(&protocol.name),
        metadata: Bytes::copy_from_slice(&protocol.metadata),
    });
    let join_request = JoinRequest {
        new_member_id: format!("{id_prefix}-{}", Uuid::new_v4()).into(),
        requires_member_id: version >= 4,
        can_skip_assignment: version >= 9,
        protocol_type: copy_to_arc_str(&request.protocol_type),
        join_settings: MemberJoinSettings {
            client_id: copy_to_arc_str(session.client_id()),
            client_host: copy_to_arc_str(&session.client_address().to_string()),
            session_timeout: ms_to_duration(request.session_timeout_ms),
            rebalance_timeout: ms_to_duration(rebalance_timeout_ms),
            protocols: protocols.collect(),
        },
        identity: member_ids,
    };
    let topics = subscribed_topics(&join_request);
    let topics: Vec<&str> = topics.iter().map(|topic| &**topic).collect();
    let membership = session.groups().load(session.caller(), &name).await?;
    let mut context =
        permissions::authorize_member(session, &name, &join_request.identity.member_id, &topics).await?;
    routing::check_member_streams(session, &name, &context)?;
    Box::pin(super::filtered::check_no_filter(session, &name, &context)).await?;
    if *join_request.protocol_type != *CONSUMER_PROTOCOL_TYPE {
        context.attributes.insert(MemberAttribute::Protocol(join_request.protocol_type.clone()));
    }
    let group = membership.find_or_create_group(&context.attributes)?;
    let group_response = group.join(context, join_request).await;
    if matches!(group_response, GroupResponse::JoinResult(_)) {
        membership.save(session.caller()).await?;
    }
    Ok(group_response)
}

/// Returns the topics in a member's standard consumer subscription. Empty for other protocol types.
fn subscribed_topics(join: &JoinRequest) -> Vec<StrBytes> {
    let first_protocol =
        join.join_settings.protocols.first().filter(|_| *join.protocol_type == *CONSUMER_PROTOCOL_TYPE);
    first_protocol.map(|protocol| topics_in_subscription(protocol.metadata.clone())).unwrap_or_default()
}

/// Removes the group's [`RedundantAliases`] from the assignments that its leader has sent.
fn unassign_redundant_aliases<C: Caller>(
    caller: &C,
    group: &Group<C>,
    assignments: &mut [(Arc<str>, Bytes)],
) {
    let subscriptions: Vec<Bytes> = group.with_members(|members| {
        let ProtocolMembership::Classic(classic) = members else { return Vec::new() };
        let (protocol_type, protocol) = classic.protocol_type_and_name();
        if **protocol_type != *CONSUMER_PROTOCOL_TYPE {
            return Vec::new();
        }
        classic.members().values().map(|member| member.protocol_metadata(protocol)).collect()
    });
    let aliases = RedundantAliases::in_subscriptions(caller, subscriptions.into_iter());
    for (_, assignment) in assignments {
        aliases.remove_from_assignment(assignment);
    }
}

/// Handles SyncGroup. Responds when the leader has sent the assignments.
pub(crate) async fn sync_group<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: SyncGroupRequest,
) -> SyncGroupResponse {
    let assignments = request.assignments.iter();
    let assignments = assignments.map(|assignment| {
        (copy_to_arc_str(&assignment.member_id), Bytes::copy_from_slice(&assignment.assignment))
    });
    let sync_request = GroupRequest::Sync {
        identity: to_member_ids(&request.member_id, request.group_instance_id.as_ref()),
        generation: request.generation_id,
        protocol_type_and_name: [&request.protocol_type, &request.protocol_name]
            .map(|value| value.as_deref().map(copy_to_arc_str)),
        assignments: assignments.collect(),
    };
    let response = SyncGroupResponse::default();
    match send_to_group(session, &request.group_id, &request.member_id, sync_request).await {
        GroupResponse::Synced { protocol_type, protocol, assignment } => response
            .with_protocol_type(Some(str_bytes(protocol_type)))
            .with_protocol_name(Some(str_bytes(protocol)))
            .with_assignment(assignment),
        outcome => response.with_error_code(error_code(group_response_to_result(outcome))),
    }
}

/// Handles Heartbeat.
pub(crate) async fn heartbeat<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: HeartbeatRequest,
) -> HeartbeatResponse {
    let member_ids = to_member_ids(&request.member_id, request.group_instance_id.as_ref());
    let group_request = GroupRequest::Heartbeat { identity: member_ids, generation: request.generation_id };
    HeartbeatResponse::default().with_error_code(error_code(group_response_to_result(
        send_to_group(session, &request.group_id, &request.member_id, group_request).await,
    )))
}

/// Handles LeaveGroup. From version 3, admin tools can remove other members by instance id.
pub(crate) async fn leave_group<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: LeaveGroupRequest,
) -> LeaveGroupResponse {
    let response = LeaveGroupResponse::default();
    if let Err(error) = wait_until_tenant_resumes(session.caller()).await {
        return response.with_error_code(error.code());
    }
    if version < 3 {
        let leave_request = GroupRequest::Leave(to_member_ids(&request.member_id, None));
        return response.with_error_code(error_code(group_response_to_result(
            send_to_group(session, &request.group_id, &request.member_id, leave_request).await,
        )));
    }
    match remove_members(session, &request.group_id, &request.members).await {
        Ok(members) => response.with_members(members),
        Err(error) => response.with_error_code(error.code()),
    }
}

async fn remove_members<C: Caller>(
    session: &Session<C>,
    group: &str,
    members: &[MemberIdentity],
) -> Result<Vec<MemberResponse>, ResponseError> {
    let name = GroupName::resolve(session.caller(), group)?;
    let membership = session.groups().load(session.caller(), &name).await?;
    let mut permitted_groups = Vec::new();
    if members.iter().any(|member| member.member_id.is_empty()) {
        permitted_groups =
            permissions::permitted_groups(session, permissions::CONSUME_PERMISSION, &name).await?;
        if permitted_groups.is_empty() {
            let streams =
                session.groups().active_groups(&name).pop().map(|group| group.streams()).unwrap_or_default();
            permissions::check_consume_permission(session.caller(), &name, &streams).await?;
        }
    }
    let mut responses = Vec::with_capacity(members.len());
    for member in members {
        let member_ids = to_member_ids(&member.member_id, member.group_instance_id.as_ref());
        let groups = if member_ids.member_id.is_empty() {
            permitted_groups.clone()
        } else {
            Vec::from_iter(session.groups().find_for_member(&name, session.caller(), &member_ids.member_id))
        };
        let mut result = Err(ResponseError::UnknownMemberId);
        for group in groups {
            result = if group
                .with_members(|members| matches!(members, ProtocolMembership::ConsumerProtocol(_)))
            {
                // Members of the consumer protocol (KIP-848) leave through a heartbeat, so this request comes from an
                // admin tool that removes a member permanently.
                group.leave(&member_ids, false)
            } else {
                group_response_to_result(group.handle_classic(GroupRequest::Leave(member_ids.clone())).await)
            };
            if result != Err(ResponseError::UnknownMemberId) {
                break;
            }
        }
        let response = MemberResponse::default()
            .with_member_id(member.member_id.clone())
            .with_group_instance_id(member.group_instance_id.clone());
        responses.push(response.with_error_code(error_code(result)));
    }
    membership.save(session.caller()).await?;
    Ok(responses)
}
