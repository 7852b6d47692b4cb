//! Authorization for Kafka groups. Native permissions apply to a group on one stream, whereas a Kafka group belongs to
//! no stream.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::ResponseError;
use meridian_coordination::kafka::claims::Claim;
use meridian_types::{StreamId, StreamName};
use meridian_wire::{ApiError, v1};

use super::bus_groups::{at_once, get, stream_ref};
use super::kept;
use crate::coordinator::GroupName;
use crate::coordinator::group::{Group, Guest};
use crate::session::Session;
use crate::topic::names;
use crate::{Caller, refusals};

/// Native permission names.
pub(super) const CONSUME: &str = "consume";
pub(super) const VIEW: &str = "view";
/// Maximum number of streams tried in one permission check.
const STREAMS: usize = 100;
/// The stream that an audit record names when the client has named none and sees none.
const NO_STREAM: &str = "__consumer_offsets";

async fn may<C: Caller>(caller: &C, permission: &str, resource: String) -> Result<bool, ApiError> {
    let (principal, permission) = (String::new(), permission.to_owned());
    let request = v1::CheckAccessRequest { principal, permission, resource };
    let checked = caller.call(request).await?;
    Ok(checked.allowed)
}

fn resource(group: &GroupName, stream: &str) -> String {
    format!("{}/{stream}@{}", group.tenant, group.name)
}

/// Records a denial in the audit log. CheckAccess is not audited, so this makes the call that the client was denied.
/// Neither call changes anything if the permission has been granted meanwhile.
async fn audit_denial<C: Caller>(caller: &C, permission: &str, group: &GroupName, stream: &str) {
    if permission == VIEW {
        let _ = get(caller, stream, &group.name).await;
        return;
    }
    let leave = v1::HeartbeatRequest {
        stream: Some(stream_ref(stream)),
        group: group.name.to_string(),
        member: "denied".to_owned(),
        leaves: true,
        ..v1::HeartbeatRequest::default()
    };
    let _ = caller.call(leave).await;
}

/// Returns the streams to check a permission on: `streams`, or all visible streams if that is empty.
fn candidates<C: Caller>(caller: &C, streams: Vec<String>) -> Vec<String> {
    if !streams.is_empty() {
        return streams;
    }
    caller.streams().iter().map(|stream| stream.name.to_string()).collect()
}

/// Whether the client has a permission for the group on any of the streams, which need not exist.
async fn has_permission<C: Caller>(
    caller: &C,
    permission: &str,
    group: &GroupName,
    streams: &[String],
) -> Result<bool, ResponseError> {
    let mut resources: Vec<String> =
        streams.iter().take(STREAMS).map(|stream| resource(group, stream)).collect();
    if resources.is_empty() {
        resources.push(format!("{}/*", group.tenant));
    }
    let mut denied = Ok(false);
    for resource in resources {
        match may(caller, permission, resource).await {
            Ok(true) => return Ok(true),
            Err(error) if error.reason.is_passing() => denied = Err(refusals::of_group(&error)),
            // A permanent error, such as an invalid stream name, counts as a denial.
            Ok(false) | Err(_) => {}
        }
    }
    denied
}

/// Fails, and audits the denial, unless the client has the permission for the group on one of the streams.
async fn check<C: Caller>(
    caller: &C,
    permission: &str,
    group: &GroupName,
    streams: Vec<String>,
) -> Result<(), ResponseError> {
    let streams = candidates(caller, streams);
    if has_permission(caller, permission, group, &streams).await? {
        return Ok(());
    }
    audit_denial(caller, permission, group, streams.first().map_or(NO_STREAM, String::as_str)).await;
    Err(ResponseError::GroupAuthorizationFailed)
}

/// Returns the active groups with this id on which the client has a permission. The others belong to other teams.
///
/// # Errors
/// The backend is temporarily unavailable.
pub(super) async fn permitted<C: Caller>(
    session: &Session<C>,
    permission: &str,
    name: &GroupName,
) -> Result<Vec<Arc<Group<C>>>, ResponseError> {
    let (caller, mut permitted) = (session.caller(), Vec::new());
    session.groups().load(caller, name).await?;
    for group in session.groups().active(name) {
        let streams = candidates(caller, group.streams().iter().map(ToString::to_string).collect());
        if has_permission(caller, permission, name, &streams).await? {
            permitted.push(group);
        }
    }
    Ok(permitted)
}

/// Checks that the client may view the members of a group that reads these streams.
///
/// # Errors
/// GROUP_AUTHORIZATION_FAILED, or the backend is temporarily unavailable.
pub(super) async fn check_view<C: Caller>(
    caller: &C,
    group: &GroupName,
    streams: &[StreamName],
) -> Result<(), ResponseError> {
    check(caller, VIEW, group, streams.iter().map(ToString::to_string).collect()).await
}

/// Checks that the client may consume as a group that reads these streams.
///
/// # Errors
/// See [`check_view`].
pub(super) async fn check_consume<C: Caller>(
    caller: &C,
    group: &GroupName,
    streams: &[StreamName],
) -> Result<(), ResponseError> {
    check(caller, CONSUME, group, streams.iter().map(ToString::to_string).collect()).await
}

/// Builds a member's context from the requested topics that exist and that it may read as this group.
///
/// # Errors
/// The client may not consume as this group at all, or the backend is temporarily unavailable.
pub(super) async fn guest<C: Caller>(
    session: &Session<C>,
    group: &GroupName,
    member: &str,
    topics: &[&str],
) -> Result<Guest<C>, ResponseError> {
    let caller = session.caller();
    // An existing member's streams were authorized earlier, and are not checked again.
    let before = session.groups().find(group, caller, member).and_then(|group| group.read_by(member));
    let is_known = |stream: &StreamId| before.as_ref().is_some_and(|before| before.contains_key(stream));
    let wanted = topics.iter().filter_map(|topic| names::meant(topic, |stream| caller.known(stream)));
    let wanted = wanted.filter(|topic| !topic.is_internal());
    let mut streams: BTreeMap<StreamId, StreamName> =
        wanted.map(|topic| (topic.stream().id, topic.stream().name.clone())).collect();
    let new: Vec<(StreamId, String)> = streams
        .iter()
        .filter(|(stream, _)| !is_known(stream))
        .map(|(stream, name)| (*stream, resource(group, name.as_str())))
        .collect();
    let checks = new.iter().map(|(_, resource)| may(caller, CONSUME, resource.clone())).collect();
    let mut denied = Vec::new();
    for ((stream, _), checked) in new.iter().zip(at_once(checks).await) {
        if !checked.map_err(|error| refusals::of_group(&error))? {
            denied.extend(streams.remove(stream));
        }
    }
    if streams.is_empty() && before.is_none() {
        // Treat an invalid stream name as a missing topic. A group authorization error would stop the client.
        let possible = topics.iter().filter_map(|topic| StreamName::new(*topic).ok());
        check(caller, CONSUME, group, possible.map(|name| name.to_string()).collect()).await?;
    }
    for stream in denied {
        audit_denial(caller, CONSUME, group, stream.as_str()).await;
    }
    let claims =
        streams.keys().copied().map(Claim::Stream).chain([Claim::Principal(caller.sight().of)]).collect();
    Ok(Guest { caller: Some(caller.clone()), host: kept(&session.address().to_string()), streams, claims })
}
