//! Authorization for Kafka groups. Native permissions apply to a group on one stream, whereas a Kafka group belongs to
//! no stream.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::ResponseError;
use meridian_coordination::kafka::member_attributes::MemberAttribute;
use meridian_types::{StreamId, StreamName};
use meridian_wire::{ApiError, v1};

use super::copy_to_arc_str;
use super::native_groups::{get_consumer_group, run_concurrently, stream_ref};
use crate::coordinator::GroupName;
use crate::coordinator::group::{Group, MemberContext};
use crate::session::Session;
use crate::topic::names;
use crate::{Caller, error_codes};

/// Native permission names.
pub(super) const CONSUME_PERMISSION: &str = "consume";
pub(super) const VIEW_PERMISSION: &str = "view";
/// Maximum number of a group's streams on which one check looks for the caller's permission. Further streams are
/// ignored.
const MAX_STREAMS_PER_PERMISSION_CHECK: usize = 100;
/// Stream name used in a denial's audit record when the client named no stream and can see none.
const AUDIT_PLACEHOLDER_STREAM: &str = "__consumer_offsets";

pub(super) async fn has_permission<C: Caller>(
    caller: &C,
    permission: &str,
    resource: String,
) -> Result<bool, ApiError> {
    let (principal, permission) = (String::new(), permission.to_owned());
    let request = v1::CheckAccessRequest { principal, permission, resource };
    let result = caller.call_rpc(request).await?;
    Ok(result.allowed)
}

pub(super) fn group_resource_name(group: &GroupName, stream: &str) -> String {
    format!("{}/{stream}@{}", group.tenant, group.name)
}

/// Records a permission denial in the audit log. CheckAccess is not audited, so this function makes an audited backend
/// call that needs the same permission. That call is harmless if the permission has been granted meanwhile.
async fn audit_denial<C: Caller>(caller: &C, permission: &str, group: &GroupName, stream: &str) {
    if permission == VIEW_PERMISSION {
        let _ = get_consumer_group(caller, stream, &group.name).await;
        return;
    }
    let leave_request = v1::HeartbeatRequest {
        stream: Some(stream_ref(stream)),
        group: group.name.to_string(),
        member: "denied".to_owned(),
        leaves: true,
        ..v1::HeartbeatRequest::default()
    };
    let _ = caller.call_rpc(leave_request).await;
}

/// Returns the streams to check a permission on: `streams`, or all visible streams if that is empty.
fn streams_for_permission_check<C: Caller>(caller: &C, streams: Vec<String>) -> Vec<String> {
    if !streams.is_empty() {
        return streams;
    }
    caller.visible_stream_names().streams.iter().map(ToString::to_string).collect()
}

/// Whether the client has a permission for the group on any of the streams, which need not exist.
async fn has_group_permission<C: Caller>(
    caller: &C,
    permission: &str,
    group: &GroupName,
    streams: &[String],
) -> Result<bool, ResponseError> {
    let mut resources: Vec<String> = streams
        .iter()
        .take(MAX_STREAMS_PER_PERMISSION_CHECK)
        .map(|stream| group_resource_name(group, stream))
        .collect();
    if resources.is_empty() {
        resources.push(format!("{}/*", group.tenant));
    }
    let mut check_result = Ok(false);
    for resource in resources {
        match has_permission(caller, permission, resource).await {
            Ok(true) => return Ok(true),
            Err(error) if error.reason.is_passing() => {
                check_result = Err(error_codes::to_kafka_group_error(&error))
            }
            // A permanent error, such as an invalid stream name, counts as a denial.
            Ok(false) | Err(_) => {}
        }
    }
    check_result
}

/// Fails, and audits the denial, unless the client has the permission for the group on one of the streams.
async fn require_group_permission<C: Caller>(
    caller: &C,
    permission: &str,
    group: &GroupName,
    streams: Vec<String>,
) -> Result<(), ResponseError> {
    let streams = streams_for_permission_check(caller, streams);
    if has_group_permission(caller, permission, group, &streams).await? {
        return Ok(());
    }
    audit_denial(caller, permission, group, streams.first().map_or(AUDIT_PLACEHOLDER_STREAM, String::as_str))
        .await;
    Err(ResponseError::GroupAuthorizationFailed)
}

/// Returns the active groups with this id on which the client has the permission. Several teams can use the same group
/// id on different streams.
///
/// # Errors
/// The backend is temporarily unavailable.
pub(super) async fn permitted_groups<C: Caller>(
    session: &Session<C>,
    permission: &str,
    name: &GroupName,
) -> Result<Vec<Arc<Group<C>>>, ResponseError> {
    let (caller, mut allowed_groups) = (session.caller(), Vec::new());
    session.groups().load(caller, name).await?;
    for group in session.groups().active_groups(name) {
        let streams =
            streams_for_permission_check(caller, group.streams().iter().map(ToString::to_string).collect());
        if has_group_permission(caller, permission, name, &streams).await? {
            allowed_groups.push(group);
        }
    }
    Ok(allowed_groups)
}

/// Checks that the client may view the members of a group that reads these streams.
///
/// # Errors
/// GROUP_AUTHORIZATION_FAILED, or the backend is temporarily unavailable.
pub(super) async fn check_view_permission<C: Caller>(
    caller: &C,
    group: &GroupName,
    streams: &[StreamName],
) -> Result<(), ResponseError> {
    require_group_permission(
        caller,
        VIEW_PERMISSION,
        group,
        streams.iter().map(ToString::to_string).collect(),
    )
    .await
}

/// Checks that the client may consume as a group that reads these streams.
///
/// # Errors
/// The same errors as [`check_view_permission`], if the permission is denied or cannot be checked.
pub(super) async fn check_consume_permission<C: Caller>(
    caller: &C,
    group: &GroupName,
    streams: &[StreamName],
) -> Result<(), ResponseError> {
    require_group_permission(
        caller,
        CONSUME_PERMISSION,
        group,
        streams.iter().map(ToString::to_string).collect(),
    )
    .await
}

/// Builds a member's context. The context includes only the requested topics that exist and that the client may read
/// through `group`.
///
/// # Errors
/// Fails if the client may not consume through `group` at all, or the backend is temporarily unavailable.
pub(super) async fn authorize_member<C: Caller>(
    session: &Session<C>,
    group: &GroupName,
    member: &str,
    topics: &[&str],
) -> Result<MemberContext<C>, ResponseError> {
    let caller = session.caller();
    // An existing member's streams were authorized earlier, and are not checked again.
    let previous_streams = session
        .groups()
        .find_for_member(group, caller, member)
        .and_then(|group| group.member_streams(member));
    let is_already_authorized = |stream: &StreamId| {
        previous_streams.as_ref().is_some_and(|previous_streams| previous_streams.contains_key(stream))
    };
    let requested_topics = topics
        .iter()
        .filter_map(|topic| names::resolve_topic_name(topic, |stream| caller.cached_stream(stream)));
    let requested_topics: Vec<_> = requested_topics.filter(|topic| !topic.is_internal()).collect();
    let mut streams: BTreeMap<StreamId, StreamName> =
        requested_topics.iter().map(|topic| (topic.stream().id, topic.stream().name.clone())).collect();
    let unchecked_streams: Vec<(StreamId, String)> = streams
        .iter()
        .filter(|(stream, _)| !is_already_authorized(stream))
        .map(|(stream, name)| (*stream, group_resource_name(group, name.as_str())))
        .collect();
    let permission_checks = unchecked_streams
        .iter()
        .map(|(_, resource)| has_permission(caller, CONSUME_PERMISSION, resource.clone()))
        .collect();
    let mut denied_streams = Vec::new();
    for ((stream, _), result) in unchecked_streams.iter().zip(run_concurrently(permission_checks).await) {
        if !result.map_err(|error| error_codes::to_kafka_group_error(&error))? {
            denied_streams.extend(streams.remove(stream));
        }
    }
    if streams.is_empty() && previous_streams.is_none() {
        // Treat an invalid stream name as a missing topic. A group authorization error would stop the client.
        let valid_names = topics.iter().filter_map(|topic| StreamName::new(*topic).ok());
        require_group_permission(
            caller,
            CONSUME_PERMISSION,
            group,
            valid_names.map(|name| name.to_string()).collect(),
        )
        .await?;
    }
    for stream in denied_streams {
        audit_denial(caller, CONSUME_PERMISSION, group, stream.as_str()).await;
    }
    let attributes = streams
        .keys()
        .copied()
        .map(MemberAttribute::Stream)
        .chain([MemberAttribute::Principal(caller.stream_visibility_key().principal)])
        .collect();
    Ok(MemberContext {
        caller: Some(caller.clone()),
        client_host: copy_to_arc_str(&session.client_address().to_string()),
        streams,
        topics: requested_topics
            .iter()
            .map(|topic| (topic.stream().id, topic.writer_region().origin))
            .collect(),
        attributes,
    })
}
