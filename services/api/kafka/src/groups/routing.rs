//! Decides where a group request of a tenant with a failover domain runs.
//!
//! The domain's home coordinates a group, unless the group reads an excluded stream. The topics and offsets of such a
//! stream differ between regions, so its groups stay in their members' region, and must not read covered streams.

use std::mem::take;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{self, ApiKey, GroupId};
use kafka_protocol::protocol::{Encodable, StrBytes};

use super::aliases::topics_in_subscription;
use super::all_regions::find_in_all_regions;
use super::native_groups::{is_on_excluded_stream, list_groups_and_queues};
use super::{CONSUMER_PROTOCOL_TYPE, copy_to_arc_str};
use crate::backend::{Caller, DomainView};
use crate::coordinator::GroupName;
use crate::coordinator::group::MemberContext;
use crate::error_codes;
use crate::messages::{CodecError, codec_error, decode_message};
use crate::session::Session;
use crate::topic::names;

/// A request that concerns one group.
#[derive(Debug)]
pub(crate) struct SingleGroupRequest {
    pub group_id: GroupId,
    pub body: Bytes,
    /// The topics that the request names. `None` stands for all topics on which the group has offsets.
    topics: Option<Vec<StrBytes>>,
    topic_pattern: Option<StrBytes>,
    deletes_group: bool,
}

/// Splits a request into one request per group. Returns none if the API does not need a group's coordinator.
///
/// # Errors
/// The request is malformed.
pub(crate) fn split_by_group(
    key: ApiKey,
    version: i16,
    body: &Bytes,
) -> Result<Vec<SingleGroupRequest>, CodecError> {
    // These are macros because the requests have the same fields in different types.
    macro_rules! names {
        ($topics:expr $(, $name:ident)?) => {
            $topics.iter().map(|topic| StrBytes::clone(&topic$(.$name)?)).collect()
        };
    }
    macro_rules! one_group {
        ($message:ident) => {
            one_group!($message, |request| Some(Vec::new()))
        };
        ($message:ident, |$request:ident| $topics:expr) => {
            one_group!($message, |$request| $topics, None)
        };
        ($message:ident, |$request:ident| $topics:expr, $pattern:expr) => {{
            let $request: messages::$message = decode_message(body.clone(), version)?;
            Ok(vec![SingleGroupRequest {
                topics: $topics,
                topic_pattern: $pattern,
                group_id: $request.group_id,
                body: body.clone(),
                deletes_group: false,
            }])
        }};
    }
    macro_rules! each_group {
        ($message:ident, $list:ident, |$group:ident| $id_and_topics:expr) => {{
            let mut request: messages::$message = decode_message(body.clone(), version)?;
            // Do not copy fields of unlimited size into every part.
            request.unknown_tagged_fields.clear();
            let mut parts = Vec::new();
            for $group in take(&mut request.$list) {
                let (group_id, topics) = $id_and_topics;
                request.$list = vec![$group];
                let body = encode_body(&request, version)?;
                parts.push(SingleGroupRequest {
                    group_id,
                    body,
                    topics,
                    topic_pattern: None,
                    deletes_group: key == ApiKey::DeleteGroups,
                });
            }
            Ok(parts)
        }};
    }
    match key {
        ApiKey::JoinGroup => one_group!(JoinGroupRequest, |request| Some(topics_of_join(&request))),
        ApiKey::SyncGroup => one_group!(SyncGroupRequest),
        ApiKey::Heartbeat => one_group!(HeartbeatRequest),
        ApiKey::LeaveGroup => one_group!(LeaveGroupRequest),
        ApiKey::ConsumerGroupHeartbeat => one_group!(
            ConsumerGroupHeartbeatRequest,
            |request| Some(names!(request.subscribed_topic_names.unwrap_or_default())),
            request.subscribed_topic_regex
        ),
        ApiKey::ShareGroupHeartbeat => one_group!(ShareGroupHeartbeatRequest, |request| Some(names!(
            request.subscribed_topic_names.unwrap_or_default()
        ))),
        ApiKey::OffsetCommit => one_group!(OffsetCommitRequest, |request| Some(names!(request.topics, name))),
        ApiKey::TxnOffsetCommit => {
            one_group!(TxnOffsetCommitRequest, |request| Some(names!(request.topics, name)))
        }
        ApiKey::OffsetDelete => one_group!(OffsetDeleteRequest, |request| Some(names!(request.topics, name))),
        ApiKey::AlterShareGroupOffsets => {
            one_group!(AlterShareGroupOffsetsRequest, |request| Some(names!(request.topics, topic_name)))
        }
        ApiKey::DeleteShareGroupOffsets => {
            one_group!(DeleteShareGroupOffsetsRequest, |request| Some(names!(request.topics, topic_name)))
        }
        ApiKey::OffsetFetch if version < 8 => {
            one_group!(OffsetFetchRequest, |request| request.topics.map(|topics| names!(topics, name)))
        }
        ApiKey::OffsetFetch => each_group!(OffsetFetchRequest, groups, |group| {
            (group.group_id.clone(), group.topics.as_ref().map(|topics| names!(topics, name)))
        }),
        ApiKey::DescribeShareGroupOffsets => each_group!(DescribeShareGroupOffsetsRequest, groups, |group| {
            (group.group_id.clone(), group.topics.as_ref().map(|topics| names!(topics, topic_name)))
        }),
        ApiKey::DescribeGroups => each_group!(DescribeGroupsRequest, groups, |id| (id.clone(), None)),
        ApiKey::DeleteGroups => each_group!(DeleteGroupsRequest, groups_names, |id| (id.clone(), None)),
        ApiKey::ConsumerGroupDescribe => {
            each_group!(ConsumerGroupDescribeRequest, group_ids, |id| (id.clone(), None))
        }
        ApiKey::ShareGroupDescribe => {
            each_group!(ShareGroupDescribeRequest, group_ids, |id| (id.clone(), None))
        }
        _ => Ok(Vec::new()),
    }
}

fn encode_body(request: &impl Encodable, version: i16) -> Result<Bytes, CodecError> {
    let mut body = BytesMut::new();
    request.encode(&mut body, version).map_err(codec_error)?;
    Ok(body.freeze())
}

fn topics_of_join(request: &messages::JoinGroupRequest) -> Vec<StrBytes> {
    let protocol =
        request.protocols.first().filter(|_| request.protocol_type.as_str() == CONSUMER_PROTOCOL_TYPE);
    protocol.map(|protocol| topics_in_subscription(protocol.metadata.clone())).unwrap_or_default()
}

pub(super) const MIXED_GROUP_MESSAGE: &str = "a group cannot read both streams that `--survive region` covers and \
     streams that it excludes; use a separate group ID for the excluded streams";

/// Checks that a consumer's streams belong where its group runs, so that no two regions read a covered stream.
///
/// # Errors
/// INCONSISTENT_GROUP_PROTOCOL if the group would read both excluded and covered streams.
pub(super) fn check_member_streams<C: Caller>(
    session: &Session<C>,
    name: &GroupName,
    member: &MemberContext<C>,
) -> Result<(), ResponseError> {
    let Some(domain) = session.caller().failover_domain() else { return Ok(()) };
    let excluded = &domain.excluded_streams;
    let misplaced =
        member.streams.iter().find(|(id, _)| excluded.contains(*id) == name.domain_term.is_some());
    let Some((_, stream)) = misplaced else { return Ok(()) };
    // The domain was created after this request was routed.
    if !member.streams.keys().any(|id| excluded.contains(id))
        && !reads_excluded_stream(session, &domain, name)
    {
        return Err(ResponseError::NotCoordinator);
    }
    tracing::warn!(group = %name.name, %stream, "rejected a Kafka consumer: {MIXED_GROUP_MESSAGE}");
    Err(ResponseError::InconsistentGroupProtocol)
}

fn reads_excluded_stream<C: Caller>(session: &Session<C>, domain: &DomainView, name: &GroupName) -> bool {
    let groups = session.groups().active_groups(name);
    groups.iter().any(|group| domain.excluded_streams.iter().any(|stream| group.reads_stream(*stream)))
}

/// Returns whether the group runs in this region. Removes the members from before the domain that must not stay here, so
/// that they rejoin.
///
/// # Errors
/// This node cannot tell, so the client must look up the coordinator again.
pub(crate) async fn keep_or_release_group<C: Caller>(
    session: &Session<C>,
    domain: &DomainView,
    request: &SingleGroupRequest,
) -> Result<bool, ResponseError> {
    let (caller, excluded) = (session.caller(), &domain.excluded_streams);
    let name = match GroupName::resolve(caller, &request.group_id) {
        // Any node forwards, because a region that redirects its clients does not know the others' coordinators.
        Err(ResponseError::NotCoordinator) if !domain.sees_excluded_streams => return Ok(false),
        name => name?,
    };
    let membership = session.groups().load(caller, &name).await?;
    let is_regional = reads_excluded_stream(session, domain, &name)
        || (domain.sees_excluded_streams
            && concerns_excluded_stream(session, domain, &name, request).await?);
    for group in session.groups().active_groups(&name) {
        if !is_regional || !group.reads_only(excluded) {
            group.force_members_to_rejoin();
        }
    }
    if !is_regional {
        membership.save(caller).await?;
    }
    Ok(is_regional)
}

async fn concerns_excluded_stream<C: Caller>(
    session: &Session<C>,
    domain: &DomainView,
    name: &GroupName,
    request: &SingleGroupRequest,
) -> Result<bool, ResponseError> {
    let caller = session.caller();
    let is_excluded = |topic: &str| {
        names::resolve_topic_name(topic, |stream| caller.cached_stream(stream))
            .is_some_and(|topic| domain.excluded_streams.contains(&topic.stream().id))
    };
    let has_share_member = {
        let mut groups = session.groups().share_groups.members.lock();
        let mut members = groups.live_groups(Instant::now()).get(name).into_iter().flatten();
        members.any(|(_, member)| member.profile.topic_names.iter().any(|topic| is_excluded(topic)))
    };
    if has_share_member || request.topics.iter().flatten().any(|topic| is_excluded(topic)) {
        return Ok(true);
    }
    if let Some(pattern) = &request.topic_pattern
        && !pattern.is_empty()
    {
        let matched =
            session.groups().pattern_cache.find_matching_topics(caller, copy_to_arc_str(pattern), None).await;
        // The local handler reports an invalid pattern.
        let Ok(matched) = matched else { return Ok(true) };
        return Ok(matched.topic_names.iter().any(|topic| is_excluded(topic)));
    }
    if request.topics.is_some() {
        return Ok(false);
    }
    let found = match request.deletes_group {
        true => Box::pin(find_in_all_regions(caller, name)).await,
        false => list_groups_and_queues(caller, name.name.as_str()).await,
    };
    match found {
        Ok((groups, queues)) => {
            Ok(groups.iter().chain(&queues).any(|group| is_on_excluded_stream(caller, domain, group)))
        }
        Err(error) if error.reason.is_passing() => Err(error_codes::to_kafka_group_error(&error)),
        // The home's handler reports the error.
        Err(_) => Ok(false),
    }
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
    use kafka_protocol::messages::{OffsetFetchRequest, TopicName};

    use super::*;
    use crate::groups::str_bytes;

    #[test]
    fn each_part_keeps_the_options_of_the_request() {
        let orders = OffsetFetchRequestTopics::default().with_name(TopicName(str_bytes("orders")));
        let groups = [("a", Some(vec![orders])), ("b", None)].map(|(id, topics)| {
            OffsetFetchRequestGroup::default().with_group_id(GroupId(str_bytes(id))).with_topics(topics)
        });
        let request = OffsetFetchRequest::default().with_require_stable(true).with_groups(groups.to_vec());
        let body = encode_body(&request, 9).unwrap();
        let parts = split_by_group(ApiKey::OffsetFetch, 9, &body).unwrap();
        let topics: Vec<_> = parts.iter().map(|part| part.topics.clone()).collect();
        assert_eq!(topics, [Some(vec![str_bytes("orders")]), None]);
        for (part, group) in parts.into_iter().zip(groups) {
            let decoded: OffsetFetchRequest = decode_message(part.body, 9).unwrap();
            assert_eq!((decoded.require_stable, decoded.groups), (true, vec![group]));
        }
        assert!(split_by_group(ApiKey::OffsetFetch, 9, &body.slice(..3)).is_err());
    }
}
