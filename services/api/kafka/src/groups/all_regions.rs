//! Finds a group before it is deleted, on streams with the label `meridian.group-changes=all-regions`.

use meridian_types::StreamName;
use meridian_wire::{ApiError, Reason, v1};

use super::native_groups::{get_group_or_queue, group_stream_name, list_groups_and_queues, run_concurrently};
use super::permissions::{VIEW_PERMISSION, group_resource_name, has_permission};
use crate::Caller;
use crate::coordinator::GroupName;

/// Like [`list_groups_and_queues`], but also asks the other regions about the streams that need all regions. A listing
/// omits a group that is not mirrored here yet, and one whose deletion a failover can still undo.
///
/// # Errors
/// A backend call fails, for example because a region that may have the group is unreachable or behind.
pub(super) async fn find_in_all_regions<C: Caller>(
    caller: &C,
    name: &GroupName,
) -> Result<(Vec<v1::GroupSummary>, Vec<v1::GroupSummary>), ApiError> {
    let (mut groups, mut queues) = list_groups_and_queues(caller, name.name.as_str()).await?;
    // A failover domain confirms every change itself, and its groups use no other streams.
    let mut streams = if caller.bound_term().is_some() { Vec::new() } else { caller.all_regions_streams() };
    streams.retain(|stream| {
        groups.iter().chain(&queues).all(|group| group_stream_name(group) != stream.as_str())
    });
    let lookups = streams.iter().map(|stream| get_if_permitted(caller, stream, name)).collect();
    for result in run_concurrently(lookups).await {
        if let Some(v1::Group { stream, group, queue, .. }) = result? {
            let is_queue = queue.is_some();
            let list = if is_queue { &mut queues } else { &mut groups };
            list.push(v1::GroupSummary { stream, group, is_queue, ..v1::GroupSummary::default() });
        }
    }
    Ok((groups, queues))
}

/// Omits what a listing omits. Checks the permission first, because a denied lookup would be audited.
async fn get_if_permitted<C: Caller>(
    caller: &C,
    stream: &StreamName,
    name: &GroupName,
) -> Result<Option<v1::Group>, ApiError> {
    if !has_permission(caller, VIEW_PERMISSION, group_resource_name(name, stream.as_str())).await? {
        return Ok(None);
    }
    match get_group_or_queue(caller, stream.as_str(), &name.name).await {
        Err(error) if error.reason == Reason::StreamNotFound || error.allowed_regions().is_some() => Ok(None),
        result => result,
    }
}
