//! Backend calls on Meridian's own (*native*) consumer groups and work queues. A Kafka group is stored as one native
//! group per stream, each with the Kafka group's name.

use std::collections::BTreeMap;

use futures::{StreamExt as _, stream};
use meridian_types::{Cursor, Lane, StreamName};
use meridian_wire::{ApiError, Reason, v1};

use crate::{Caller, DomainView};

const MAX_CONCURRENT_BACKEND_CALLS: usize = 16;

/// Builds a reference to a stream in the caller's tenant.
pub(super) fn stream_ref(stream: &str) -> v1::StreamRef {
    v1::StreamRef { tenant: String::new(), stream: stream.to_owned() }
}

/// Lists the consumer groups that the client may see, without work queues. A non-empty `name` filters by group name.
///
/// # Errors
/// The backend cannot list all groups at the moment.
pub(super) async fn list_consumer_groups<C: Caller>(
    caller: &C,
    name: &str,
) -> Result<Vec<v1::GroupSummary>, ApiError> {
    Ok(list_groups_and_queues(caller, name).await?.0)
}

/// Lists the work queues that the client may see. A non-empty `name` filters by queue name.
///
/// # Errors
/// Fails if the backend is temporarily unable to list all groups.
pub(super) async fn list_queues<C: Caller>(
    caller: &C,
    name: &str,
) -> Result<Vec<v1::GroupSummary>, ApiError> {
    Ok(list_groups_and_queues(caller, name).await?.1)
}

/// Lists the consumer groups and the work queues that the client may see, in that order.
///
/// # Errors
/// The backend cannot list all groups at the moment.
pub(super) async fn list_groups_and_queues<C: Caller>(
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
        let mut page = caller.call_rpc(request).await?;
        // The home's own groups on excluded streams are not part of the failover domain.
        if caller.bound_term().is_some()
            && let Some(domain) = caller.failover_domain()
        {
            page.groups.retain(|group| !is_on_excluded_stream(caller, &domain, group));
        }
        groups.extend(page.groups);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(groups.into_iter().partition(|group| !group.is_queue));
        }
    }
}

pub(super) fn is_on_excluded_stream<C: Caller>(
    caller: &C,
    domain: &DomainView,
    group: &v1::GroupSummary,
) -> bool {
    caller
        .cached_stream(group_stream_name(group))
        .is_some_and(|stream| domain.excluded_streams.contains(&stream.id))
}

pub(super) fn group_stream_name(group: &v1::GroupSummary) -> &str {
    group.stream.as_ref().map_or("", |stream| &stream.stream)
}

/// Returns a stream's consumer group, or `None` if it does not exist or is a work queue.
///
/// # Errors
/// The backend call fails.
pub(super) async fn get_consumer_group<C: Caller>(
    caller: &C,
    stream: &str,
    name: &StreamName,
) -> Result<Option<v1::Group>, ApiError> {
    Ok(get_group_or_queue(caller, stream, name).await?.filter(|group| group.queue.is_none()))
}

/// Returns a stream's work queue, or `None` if it does not exist or is a consumer group.
///
/// # Errors
/// The backend call fails.
pub(super) async fn get_queue<C: Caller>(
    caller: &C,
    stream: &str,
    name: &StreamName,
) -> Result<Option<v1::Group>, ApiError> {
    Ok(get_group_or_queue(caller, stream, name).await?.filter(|group| group.queue.is_some()))
}

/// Returns a stream's consumer group or work queue, if it exists.
///
/// # Errors
/// The backend call fails.
pub(super) async fn get_group_or_queue<C: Caller>(
    caller: &C,
    stream: &str,
    name: &StreamName,
) -> Result<Option<v1::Group>, ApiError> {
    let request = v1::GetGroupRequest { stream: Some(stream_ref(stream)), group: name.to_string() };
    let response = caller.call_rpc(request).await;
    match response {
        Ok(response) => Ok(response.group),
        Err(error) if error.reason == Reason::GroupNotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Deletes a stream's consumer group or work queue.
///
/// # Errors
/// The backend call fails.
pub(super) async fn delete_group<C: Caller>(
    caller: &C,
    stream: &str,
    name: &StreamName,
) -> Result<(), ApiError> {
    let request = v1::DeleteGroupRequest { stream: Some(stream_ref(stream)), group: name.to_string() };
    caller.call_rpc(request).await?;
    Ok(())
}

/// Returns a group's committed positions by lane.
pub(super) fn committed_positions(group: Option<v1::Group>) -> BTreeMap<Lane, v1::CommittedLane> {
    let lanes = group.into_iter().flat_map(|group| group.committed);
    lanes.filter_map(|committed| Some((Lane::try_from(committed.lane.as_ref()?).ok()?, committed))).collect()
}

/// Returns the offset at which a group resumes in each lane: the committed offset, or else the start chosen when the
/// group was created or reset.
pub(super) fn resume_positions(group: Option<v1::Group>) -> BTreeMap<Lane, v1::CommittedLane> {
    let cursor = group.as_ref().and_then(|group| Cursor::from_bytes(&group.cursor).ok());
    let mut lanes = committed_positions(group);
    for (lane, next_offset) in cursor.iter().flat_map(Cursor::lanes) {
        lanes
            .entry(lane)
            .or_insert_with(|| v1::CommittedLane { next: next_offset.0, ..v1::CommittedLane::default() });
    }
    lanes
}

/// Runs futures with bounded concurrency and returns their outputs in order.
pub(super) fn run_concurrently<F: Future>(calls: Vec<F>) -> impl Future<Output = Vec<F::Output>> {
    stream::iter(calls).buffered(MAX_CONCURRENT_BACKEND_CALLS).collect()
}
