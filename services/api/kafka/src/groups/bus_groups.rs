//! The bus's groups that Kafka's groups are: one of each stream, by the same name.

use std::collections::BTreeMap;

use futures::{StreamExt as _, stream};
use meridian_types::{Cursor, Lane, StreamName};
use meridian_wire::{ApiError, Reason, v1};

use crate::Caller;

/// So many are asked for at once.
const AT_ONCE: usize = 16;

/// How the bus is told of a stream.
pub(super) fn stream_ref(stream: &str) -> v1::StreamRef {
    v1::StreamRef { tenant: String::new(), stream: stream.to_owned() }
}

/// Those that a client may see, work queues aside. With a name, those of that name alone.
///
/// # Errors
/// The bus does not know them all now.
pub(super) async fn list<C: Caller>(caller: &C, name: &str) -> Result<Vec<v1::GroupSummary>, ApiError> {
    Ok(both(caller, name).await?.0)
}

/// The same of work queues.
///
/// # Errors
/// See [`list`].
pub(super) async fn queues<C: Caller>(caller: &C, name: &str) -> Result<Vec<v1::GroupSummary>, ApiError> {
    Ok(both(caller, name).await?.1)
}

/// [`list`] and [`queues`] at once.
///
/// # Errors
/// See [`list`].
pub(super) async fn both<C: Caller>(
    caller: &C,
    name: &str,
) -> Result<(Vec<v1::GroupSummary>, Vec<v1::GroupSummary>), ApiError> {
    let (mut groups, mut page_token) = (Vec::new(), String::new());
    loop {
        let request = v1::ListGroupsRequest {
            stream: Some(stream_ref("")),
            group: name.to_owned(),
            page_token,
            ..v1::ListGroupsRequest::default()
        };
        let page = caller.call(request).await?;
        groups.extend(page.groups);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(groups.into_iter().partition(|group| !group.is_queue));
        }
    }
}

/// The stream of a group's row.
pub(super) fn stream_of(group: &v1::GroupSummary) -> &str {
    group.stream.as_ref().map_or("", |stream| &stream.stream)
}

/// A group of a stream; none: there is none, or it is a work queue.
///
/// # Errors
/// Those of the call.
pub(super) async fn get<C: Caller>(
    caller: &C,
    stream: &str,
    name: &StreamName,
) -> Result<Option<v1::Group>, ApiError> {
    Ok(either(caller, stream, name).await?.filter(|group| group.queue.is_none()))
}

/// A work queue of a stream; none: there is none, or it is another group.
///
/// # Errors
/// Those of the call.
pub(super) async fn queue<C: Caller>(
    caller: &C,
    stream: &str,
    name: &StreamName,
) -> Result<Option<v1::Group>, ApiError> {
    Ok(either(caller, stream, name).await?.filter(|group| group.queue.is_some()))
}

/// A group or a work queue of a stream, if there is one.
///
/// # Errors
/// Those of the call.
pub(super) async fn either<C: Caller>(
    caller: &C,
    stream: &str,
    name: &StreamName,
) -> Result<Option<v1::Group>, ApiError> {
    let request = v1::GetGroupRequest { stream: Some(stream_ref(stream)), group: name.to_string() };
    let answer = caller.call(request).await;
    match answer {
        Ok(answer) => Ok(answer.group),
        Err(error) if error.reason == Reason::GroupNotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Deletes a group or a work queue of a stream.
///
/// # Errors
/// Those of the call.
pub(super) async fn delete_on<C: Caller>(
    caller: &C,
    stream: &str,
    name: &StreamName,
) -> Result<(), ApiError> {
    let request = v1::DeleteGroupRequest { stream: Some(stream_ref(stream)), group: name.to_string() };
    caller.call(request).await?;
    Ok(())
}

/// What is committed in a group of a stream.
pub(super) fn committed(group: Option<v1::Group>) -> BTreeMap<Lane, v1::CommittedLane> {
    let lanes = group.into_iter().flat_map(|group| group.committed);
    lanes.filter_map(|known| Some((Lane::try_from(known.lane.as_ref()?).ok()?, known))).collect()
}

/// The committed positions, and for other lanes the start that was chosen when the group was created or reset.
pub(super) fn positions(group: Option<v1::Group>) -> BTreeMap<Lane, v1::CommittedLane> {
    let cursor = group.as_ref().and_then(|group| Cursor::from_bytes(&group.cursor).ok());
    let mut lanes = committed(group);
    for (lane, next) in cursor.iter().flat_map(Cursor::lanes) {
        lanes
            .entry(lane)
            .or_insert_with(|| v1::CommittedLane { next: next.0, ..v1::CommittedLane::default() });
    }
    lanes
}

/// What comes of all, in their order.
pub(super) fn at_once<F: Future>(all: Vec<F>) -> impl Future<Output = Vec<F::Output>> {
    stream::iter(all).buffered(AT_ONCE).collect()
}
