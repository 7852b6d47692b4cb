//! Handles JoinGroup, SyncGroup, Heartbeat and LeaveGroup, the APIs of Kafka's classic group protocol.

use std::time::Duration;

use bytes::{Buf as _, Bytes};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::{
    ConsumerProtocolSubscription, HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse,
    LeaveGroupRequest, LeaveGroupResponse, SyncGroupRequest, SyncGroupResponse,
};
use kafka_protocol::protocol::StrBytes;
use meridian_coordination::kafka::claims::Claim;
use meridian_coordination::kafka::classic::{Answer, Ask, Join, Profile, Protocol, Who};
use uuid::Uuid;

use super::{CONSUMER, code, kept, rights, text};
use crate::Caller;
use crate::coordinator::GroupName;
use crate::coordinator::group::Members;
use crate::messages;
use crate::session::Session;

/// Session timeouts that clients may request.
const SESSION: std::ops::RangeInclusive<i32> = 1_000..=1_800_000;

fn who(member: &str, instance: Option<&StrBytes>) -> Who {
    Who {
        member: kept(member),
        instance: instance.filter(|instance| !instance.is_empty()).map(|name| kept(name)),
    }
}

/// Passes a request to the member's group, and returns the answer once the change is stored.
async fn ask<C: Caller>(session: &Session<C>, group: &str, member: &str, ask: Ask) -> Answer {
    let caller = session.caller();
    let answer = async {
        let name = GroupName::of(caller, group)?;
        let membership = session.groups().load(caller, &name).await?;
        let group = session.groups().find(&name, caller, member).ok_or(ResponseError::UnknownMemberId)?;
        let is_heartbeat = matches!(ask, Ask::Beat { .. });
        let answer = group.ask(ask).await;
        if !is_heartbeat {
            membership.save(caller).await?;
        }
        Ok::<_, ResponseError>(answer)
    };
    answer.await.unwrap_or_else(Answer::Refused)
}

fn done(answer: Answer) -> Result<(), ResponseError> {
    match answer {
        Answer::Done => Ok(()),
        Answer::Refused(refused) => Err(refused),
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
    match join(session, version, &request).await.unwrap_or_else(Answer::Refused) {
        Answer::Joined(joined) => {
            let members = joined.members.into_iter().map(|(who, metadata)| {
                JoinGroupResponseMember::default()
                    .with_member_id(text(who.member))
                    .with_group_instance_id(who.instance.map(text))
                    .with_metadata(metadata)
            });
            response
                .with_generation_id(joined.generation)
                .with_protocol_type(Some(text(joined.protocol_type)))
                .with_protocol_name(Some(text(joined.protocol)))
                .with_leader(text(joined.leader))
                .with_skip_assignment(joined.skips)
                .with_member_id(text(joined.member))
                .with_members(members.collect())
        }
        Answer::Named(id) => {
            response.with_member_id(text(id)).with_error_code(ResponseError::MemberIdRequired.code())
        }
        answer => response.with_error_code(code(done(answer))),
    }
}

async fn join<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: &JoinGroupRequest,
) -> Result<Answer, ResponseError> {
    let name = GroupName::of(session.caller(), &request.group_id)?;
    if !SESSION.contains(&request.session_timeout_ms) {
        return Err(ResponseError::InvalidSessionTimeout);
    }
    let millis = |millis: i32| Duration::from_millis(u64::try_from(millis).unwrap_or_default());
    // Version 0 uses the session timeout as the rebalance timeout.
    let patience = if request.rebalance_timeout_ms > 0 {
        request.rebalance_timeout_ms
    } else {
        request.session_timeout_ms
    };
    let who = who(&request.member_id, request.group_instance_id.as_ref());
    let called = who.instance.as_deref().unwrap_or(session.client_id());
    let protocols = request.protocols.iter().map(|protocol| Protocol {
        name: kept(&protocol.name),
        metadata: Bytes::copy_from_slice(&protocol.metadata),
    });
    let join = Join {
        new_id: format!("{called}-{}", Uuid::new_v4()).into(),
        needs_id: version >= 4,
        may_skip: version >= 9,
        protocol_type: kept(&request.protocol_type),
        profile: Profile {
            client: kept(session.client_id()),
            host: kept(&session.address().to_string()),
            session: millis(request.session_timeout_ms),
            patience: millis(patience),
            protocols: protocols.collect(),
        },
        who,
    };
    let topics = subscribed(&join);
    let topics: Vec<&str> = topics.iter().map(|topic| &**topic).collect();
    let membership = session.groups().load(session.caller(), &name).await?;
    let mut guest = rights::guest(session, &name, &join.who.member, &topics).await?;
    if *join.protocol_type != *CONSUMER {
        guest.claims.insert(Claim::Protocol(join.protocol_type.clone()));
    }
    let group = membership.open(&guest.claims)?;
    let answer = group.join(guest, join).await;
    if matches!(answer, Answer::Joined(_)) {
        membership.save(session.caller()).await?;
    }
    Ok(answer)
}

/// Returns the topics in a member's standard consumer subscription. Empty for other protocol types.
fn subscribed(join: &Join) -> Vec<StrBytes> {
    let first = join.profile.protocols.first().filter(|_| *join.protocol_type == *CONSUMER);
    let mut metadata = first.map(|protocol| protocol.metadata.clone()).unwrap_or_default();
    // Later versions only append fields, so decode as version 0.
    let subscription = metadata.try_get_i16().ok().and_then(|_| messages::read(metadata, 0).ok());
    subscription.map(|subscription: ConsumerProtocolSubscription| subscription.topics).unwrap_or_default()
}

/// Handles SyncGroup. Responds when the leader has sent the assignments.
pub(crate) async fn sync_group<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: SyncGroupRequest,
) -> SyncGroupResponse {
    let shares = request.assignments.iter();
    let shares = shares.map(|share| (kept(&share.member_id), Bytes::copy_from_slice(&share.assignment)));
    let asks = Ask::Share {
        who: who(&request.member_id, request.group_instance_id.as_ref()),
        generation: request.generation_id,
        protocols: [&request.protocol_type, &request.protocol_name].map(|said| said.as_deref().map(kept)),
        shares: shares.collect(),
    };
    let response = SyncGroupResponse::default();
    match ask(session, &request.group_id, &request.member_id, asks).await {
        Answer::Share { protocol_type, protocol, share } => response
            .with_protocol_type(Some(text(protocol_type)))
            .with_protocol_name(Some(text(protocol)))
            .with_assignment(share),
        answer => response.with_error_code(code(done(answer))),
    }
}

/// Handles Heartbeat.
pub(crate) async fn heartbeat<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: HeartbeatRequest,
) -> HeartbeatResponse {
    let who = who(&request.member_id, request.group_instance_id.as_ref());
    let beat = Ask::Beat { who, generation: request.generation_id };
    HeartbeatResponse::default()
        .with_error_code(code(done(ask(session, &request.group_id, &request.member_id, beat).await)))
}

/// Handles LeaveGroup. From version 3, admin tools can remove other members by instance id.
pub(crate) async fn leave_group<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: LeaveGroupRequest,
) -> LeaveGroupResponse {
    let response = LeaveGroupResponse::default();
    if version < 3 {
        let leave = Ask::Leave(who(&request.member_id, None));
        return response
            .with_error_code(code(done(ask(session, &request.group_id, &request.member_id, leave).await)));
    }
    match leave(session, &request.group_id, &request.members).await {
        Ok(members) => response.with_members(members),
        Err(refused) => response.with_error_code(refused.code()),
    }
}

async fn leave<C: Caller>(
    session: &Session<C>,
    group: &str,
    members: &[MemberIdentity],
) -> Result<Vec<MemberResponse>, ResponseError> {
    let name = GroupName::of(session.caller(), group)?;
    let membership = session.groups().load(session.caller(), &name).await?;
    let mut permitted = Vec::new();
    if members.iter().any(|member| member.member_id.is_empty()) {
        permitted = rights::permitted(session, rights::CONSUME, &name).await?;
        if permitted.is_empty() {
            let streams =
                session.groups().active(&name).pop().map(|group| group.streams()).unwrap_or_default();
            rights::check_consume(session.caller(), &name, &streams).await?;
        }
    }
    let mut told = Vec::with_capacity(members.len());
    for member in members {
        let who = who(&member.member_id, member.group_instance_id.as_ref());
        let groups = if who.member.is_empty() {
            permitted.clone()
        } else {
            Vec::from_iter(session.groups().find(&name, session.caller(), &who.member))
        };
        let mut left = Err(ResponseError::UnknownMemberId);
        for group in groups {
            left = if group.look(|members| matches!(members, Members::Modern(_))) {
                // Consumer-protocol members leave by heartbeat, so this is an admin tool removing one permanently.
                group.leave(&who, false)
            } else {
                done(group.ask(Ask::Leave(who.clone())).await)
            };
            if left != Err(ResponseError::UnknownMemberId) {
                break;
            }
        }
        let response = MemberResponse::default()
            .with_member_id(member.member_id.clone())
            .with_group_instance_id(member.group_instance_id.clone());
        told.push(response.with_error_code(code(left)));
    }
    membership.save(session.caller()).await?;
    Ok(told)
}
