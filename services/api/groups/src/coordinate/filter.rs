//! Sets the filter of a group or work queue, and checks it against what a client expects.
//!
//! A consumer group's filter changes only while the group has no members, so all members read with the same filter.

use meridian_coordination::group_filter::GroupFilter;
use meridian_coordination::stored::GroupId;
use meridian_wire::{ApiError, Reason, v1};
use v1::ask_group_request::Ask;

use super::GroupRequestContext;
use crate::content_keys::{decrypted_filter, encryption_key};
use crate::errors::{group_not_found_error, invalid_argument, not_leader_error};
use crate::runtime::coordinator::GroupState;

/// Completes "cannot … group NAME" in the error for a group that has members.
pub(super) const CHANGE_FILTER_ACTION: &str = "change the filter of";

/// Returns the filter that `operation` may store.
pub(super) async fn filter_to_store(
    call: &GroupRequestContext<'_>,
    operation: &Ask,
) -> Result<Option<GroupFilter>, ApiError> {
    let text = match operation {
        Ask::Heartbeat(join) if join.generation == 0 && !join.leaves => Some(&join.filter),
        Ask::Create(create) => Some(&create.filter),
        Ask::Update(update) => update.filter.as_ref(),
        Ask::PutQueue(put) => put.filter.as_ref(),
        _ => None,
    };
    let Some(text) = text else { return Ok(None) };
    let key = if text.is_empty() { None } else { encryption_key(call.manager, &call.id).await? };
    Ok(Some(GroupFilter::new(text, key.as_ref())))
}

/// Decrypts the group's filter, if `operation` reads it.
pub(super) async fn decrypt_filter_for(
    call: &GroupRequestContext<'_>,
    operation: &Ask,
) -> Result<(), ApiError> {
    let is_required = match operation {
        Ask::Heartbeat(heartbeat) if !heartbeat.leaves => true,
        Ask::Receive(_) => true,
        Ask::Create(create) if !create.filter.is_empty() => true,
        // These can replace a filter whose key is lost.
        Ask::Update(_) | Ask::PutQueue(_) => false,
        _ => return Ok(()),
    };
    match decrypted_filter(call.manager, &call.id, &call.group_cell).await {
        Err(error) if is_required => Err(error),
        _ => Ok(()),
    }
}

/// Gives an existing group the requested filter, if any. Returns whether the group must be persisted.
pub(super) fn replace_filter(
    call: &GroupRequestContext<'_>,
    state: &mut GroupState,
) -> Result<bool, ApiError> {
    let group = state.group.as_mut().ok_or_else(|| group_not_found_error(&call.id))?;
    let Some(filter) = call.requested_filter.clone().filter(|new| new.text() != group.filter.text()) else {
        return Ok(false);
    };
    if let Some(queue_state) = &mut state.queue_state {
        group.filter = filter;
        queue_state.on_filter_changed();
        call.group_cell.waiting_workers.notify_waiters();
    } else {
        call.require_unused_group(state, CHANGE_FILTER_ACTION)?.filter = filter;
    }
    Ok(true)
}

/// Checks that a group has the filter that a request expects. An empty `expected` accepts any filter.
pub(super) fn check_filter_matches(
    id: &GroupId,
    filter: &GroupFilter,
    expected: &str,
    reason: Reason,
) -> Result<(), ApiError> {
    if expected.is_empty() {
        return Ok(());
    }
    // A takeover may have loaded the group since its filter was decrypted.
    let fault = match filter.text().ok_or_else(not_leader_error)? {
        text if text == expected => return Ok(()),
        "" => "no filter".to_owned(),
        text => format!("the filter `{text}`"),
    };
    let message = format!(
        "group {} has {fault}, not `{expected}`; omit the filter, or stop the group's members and change it with \
         `meridian group update --filter`",
        id.name
    );
    Err(ApiError::new(reason, message))
}

/// Checks that a member will read exactly the events that match the group's filter.
pub(super) fn check_member_filter(
    id: &GroupId,
    filter: &GroupFilter,
    request: &v1::HeartbeatRequest,
) -> Result<(), ApiError> {
    if request.leaves {
        return Ok(());
    }
    if !filter.text().ok_or_else(not_leader_error)?.is_empty() && !request.applies_filter {
        return Err(invalid_argument(format!(
            "group {} has a filter, which this client cannot apply; use a Meridian client of release 0.4.0 or \
             later (Kafka consumers cannot apply filters), or use another group",
            id.name
        )));
    }
    check_filter_matches(id, filter, &request.filter, Reason::InvalidArgument)
}
