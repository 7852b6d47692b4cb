//! What a client may do as a group. The bus grants that on streams and on their groups; Kafka's groups are of no stream.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use meridian_types::{StreamId, StreamName};
use meridian_wire::{ApiError, v1};

use super::bus_groups::at_once;
use super::kept;
use crate::coordinator::GroupName;
use crate::coordinator::group::Guest;
use crate::session::Session;
use crate::topic::names;
use crate::{Caller, refusals};

/// Permissions of the bus.
const CONSUME: &str = "consume";
const VIEW: &str = "view";
/// The most streams that are tried.
const STREAMS: usize = 100;

async fn may<C: Caller>(caller: &C, permission: &str, resource: String) -> Result<bool, ApiError> {
    let (principal, permission) = (String::new(), permission.to_owned());
    let request = v1::CheckAccessRequest { principal, permission, resource };
    let checked: v1::CheckAccessResponse =
        caller.call("/meridian.v1.AccessService/CheckAccess", request).await?;
    Ok(checked.allowed)
}

fn resource(group: &GroupName, stream: &str) -> String {
    format!("{}/{stream}@{}", group.tenant, group.name)
}

/// Lets a client be a group if it may on one of some streams, whether they are there or not. Of a group that reads none: on any that it sees.
async fn check<C: Caller>(
    caller: &C,
    permission: &str,
    group: &GroupName,
    mut streams: Vec<String>,
) -> Result<(), ResponseError> {
    if streams.is_empty() {
        streams = caller.streams().iter().map(|stream| stream.name.to_string()).collect();
    }
    let mut resources: Vec<String> =
        streams.iter().take(STREAMS).map(|stream| resource(group, stream)).collect();
    if resources.is_empty() {
        resources.push(format!("{}/*", group.tenant));
    }
    let mut refused = ResponseError::GroupAuthorizationFailed;
    for resource in resources {
        match may(caller, permission, resource).await {
            Ok(true) => return Ok(()),
            Err(error) if error.reason.is_passing() => refused = refusals::of_group(&error),
            // Or no stream can have this name.
            Ok(false) | Err(_) => {}
        }
    }
    Err(refused)
}

/// Lets a client see who is in a group that reads these streams.
///
/// # Errors
/// GROUP_AUTHORIZATION_FAILED, or that the bus does not answer now.
pub(super) async fn check_view<C: Caller>(
    caller: &C,
    group: &GroupName,
    streams: &[StreamName],
) -> Result<(), ResponseError> {
    check(caller, VIEW, group, streams.iter().map(ToString::to_string).collect()).await
}

/// The same for acting on behalf of its members.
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

/// A member's part for the bus: of what it wants to read what there is, and what it may read as this group.
///
/// # Errors
/// It may do nothing as this group, or the bus does not answer now.
pub(super) async fn guest<C: Caller>(
    session: &Session<C>,
    group: &GroupName,
    member: &str,
    topics: &[&str],
) -> Result<Guest<C>, ResponseError> {
    let caller = session.caller();
    // Whoever has a member's id was let in before.
    let before = session.groups().find(group).and_then(|group| group.read_by(member));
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
    for ((stream, _), checked) in new.iter().zip(at_once(checks).await) {
        if !checked.map_err(|error| refusals::of_group(&error))? {
            streams.remove(stream);
        }
    }
    if streams.is_empty() && before.is_none() {
        // A name that no stream can have is of a topic that is not there. To refuse the group for it would end its client.
        let possible = topics.iter().filter_map(|topic| StreamName::new(*topic).ok());
        check(caller, CONSUME, group, possible.map(|name| name.to_string()).collect()).await?;
    }
    Ok(Guest { caller: caller.clone(), host: kept(&session.address().to_string()), streams })
}
