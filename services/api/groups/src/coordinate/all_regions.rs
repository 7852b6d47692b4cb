//! Enforces [`GroupChanges::AllRegions`], with which no region starts a global group ahead of its confirmed positions.
//!
//! A *rewind* is a reset, a deletion, or a backward commit without a member.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::catalog::Catalog;
use meridian_reads::log_ends::{SURVEY_TIMEOUT, log_ends_in};
use meridian_types::settings::{GroupChanges, Setting as _};
use meridian_types::{RegionId, StreamId, listed};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{sleep, timeout};

use super::{GroupRequestContext, active_in_other_region_error};
use crate::errors::not_leader_error;
use crate::routing::{find_active_region, unreachable_regions};
use crate::runtime::coordinator::GroupState;

const MIRROR_TIMEOUT: Duration = Duration::from_secs(2);
const MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) fn has_all_regions_label(catalog: &Catalog, stream: StreamId) -> bool {
    catalog.stream(stream).and_then(|row| GroupChanges::get(&row.settings.labels))
        == Some(GroupChanges::AllRegions)
}

/// A failover domain confirms every change itself.
pub(super) fn needs_all_regions(call: &GroupRequestContext<'_>) -> bool {
    !call.is_covered() && has_all_regions_label(&call.manager.catalog().state(), call.id.stream)
}

/// Fails if the stream needs all regions, and `regions` may have another group of this name.
pub(super) fn check_no_other_group(
    call: &GroupRequestContext<'_>,
    regions: &[RegionId],
) -> Result<(), ApiError> {
    if regions.is_empty() || !needs_all_regions(call) {
        return Ok(());
    }
    fail_if_any(call, regions, Reason::NodeUnreachable, "may exist in regions that are unreachable or behind")
}

/// Whether a request that finds no group must be retried, because it has not asked the other regions. That happens if this
/// region was still on standby, or has deleted the group meanwhile.
pub(super) fn is_absence_unconfirmed(call: &GroupRequestContext<'_>, state: &GroupState) -> bool {
    state.group.is_none() && state.may_exist_elsewhere && needs_all_regions(call)
}

/// Checks that all regions mirror the group now, so that a rewind normally either fails without any effect or
/// succeeds. Returns whether the rewind must be confirmed.
pub(super) async fn prepare_rewind(call: &GroupRequestContext<'_>) -> Result<bool, ApiError> {
    {
        let mut state = call.state()?;
        if !needs_all_regions(call) || state.group.as_ref().is_none_or(|group| !group.is_global) {
            return Ok(false);
        }
        call.coordinator.persist_group(&call.id, &mut state, &call.group_cell);
    }
    let fault = "cannot be reset or deleted while regions are unreachable or behind";
    fail_if_any(call, &regions_behind(call).await?, Reason::NodeUnreachable, fault).map(|()| true)
}

/// Stores that a rewind follows, so that any coordinator confirms its retry, even if that moves nothing back.
pub(super) fn begin_rewind(call: &GroupRequestContext<'_>, state: &mut GroupState) {
    if let Some(group) = &mut state.group {
        group.has_unconfirmed_rewind = true;
        state.rewind_count += 1;
        call.coordinator.persist_group(&call.id, state, &call.group_cell);
    }
}

/// Waits until no failover can undo the rewinds so far.
pub(super) async fn confirm_rewind(call: &GroupRequestContext<'_>) -> Result<(), ApiError> {
    let rewind_count = call.state()?.rewind_count;
    let fault = "was changed, but a failover can undo that, because regions are unreachable or behind";
    fail_if_any(call, &regions_behind(call).await?, Reason::DeadlineExceeded, fault)?;
    // A region may have taken over before it mirrored the change. The query also ends a takeover in progress.
    let statuses = call.manager.query_group_statuses(&call.id, true).await;
    if let Some((region, _)) = find_active_region(&statuses, v1::GroupScope::Global) {
        return Err(active_in_other_region_error(&call.region_name(region)));
    }
    fail_if_any(call, &unreachable_regions(&statuses), Reason::DeadlineExceeded, fault)?;
    let mut state = call.state()?;
    if state.rewind_count == rewind_count
        && let Some(group) = &mut state.group
    {
        group.has_unconfirmed_rewind = false;
        call.coordinator.persist_group(&call.id, &mut state, &call.group_cell);
    }
    Ok(())
}

/// Returns the regions that have not mirrored the group's rows in time.
async fn regions_behind(call: &GroupRequestContext<'_>) -> Result<Vec<RegionId>, ApiError> {
    call.wait_until_rows_applied().await?;
    let leader = &call.coordinator.shard_leader;
    let seq = leader.read_committed_seq().await.map_err(|_| not_leader_error())?;
    let shards = &BTreeSet::from([leader.id]);
    let region_if_behind = |region| async move {
        let mirrored = async {
            loop {
                let ends = log_ends_in(call.manager.reads(), region, shards, SURVEY_TIMEOUT).await.ends;
                if ends.get(&leader.id).is_some_and(|end| *end >= seq) {
                    break;
                }
                sleep(MIRROR_POLL_INTERVAL).await;
            }
        };
        timeout(MIRROR_TIMEOUT, mirrored).await.is_err().then_some(region)
    };
    let regions = call.manager.other_regions_storing_stream(&call.id);
    Ok(join_all(regions.into_iter().map(region_if_behind)).await.into_iter().flatten().collect())
}

fn fail_if_any(
    call: &GroupRequestContext<'_>,
    regions: &[RegionId],
    reason: Reason,
    fault: &str,
) -> Result<(), ApiError> {
    if regions.is_empty() {
        return Ok(());
    }
    let message = format!(
        "group or queue {} {fault}: {}. Stream {} has the label {}={}, so check `meridian lag` and try again, or \
             set the label to `{}` to accept that consumers can skip events",
        call.id.name,
        listed(regions.iter().map(|region| call.region_name(*region))),
        call.stream_name,
        GroupChanges::LABEL,
        GroupChanges::AllRegions,
        GroupChanges::Reachable
    );
    call.manager.rejection_logger().log_refused_group(&call.id, &message);
    Err(ApiError::new(reason, message).retry_after(RETRY_DELAY))
}
