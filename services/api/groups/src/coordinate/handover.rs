//! The active region's part of a handover, which moves a global group or queue to another region without losing state.
//!
//! The coordinator first offers the group, with a seq that covers the group's last row. The other region returns the
//! offer once it has mirrored that seq. If the group is still unchanged, the coordinator stores the offer in the group's
//! row and becomes a standby. A group is therefore never given to a region that cannot run it.

use futures::FutureExt as _;
use futures::future::{BoxFuture, try_join_all};
use meridian_coordination::stored::GroupId;
use meridian_types::{RegionId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use v1::ask_group_request::Ask;
use v1::hand_over_group_response::Status;

use super::GroupRequestContext;
use super::queue::workers_as_members;
use crate::domain::is_covered;
use crate::errors::{CLIENT_RETRY_DELAY, commit_error_to_api, invalid_argument, not_leader_error};
use crate::lookup::wait_until_commits_applied;
use crate::manager::GroupManager;
use crate::runtime::coordinator::{ActiveRegion, GroupState};
use crate::transactions::journal::MOVED_TO_KEY;

fn response(status: Status, handover: Option<v1::GroupHandover>) -> v1::HandOverGroupResponse {
    v1::HandOverGroupResponse { status: status.into(), handover }
}

/// Returns why the group cannot be handed over now, if there is a reason.
fn refusal(state: &GroupState, min_term: u64) -> Option<Status> {
    let group = state.group.as_ref().filter(|group| group.is_global && group.effective_term() >= min_term);
    let Some(group) = group else { return Some(Status::Inactive) };
    let queue = state.queue_state.as_ref().map(|queue_state| &queue_state.queue);
    if !group.members.is_empty() || queue.is_some_and(|queue| !workers_as_members(queue, true).is_empty()) {
        return Some(Status::HasMembers);
    }
    // Dead letters are deduplicated only within a region.
    queue.is_some_and(|queue| queue.has_failed_jobs()).then_some(Status::PendingDeadLetters)
}

/// Confirms that the groups are active in this region, after their offsets were added to a transaction. Any later
/// handover waits for that transaction.
///
/// # Errors
/// NOT_READY if a group is active in another region.
pub async fn confirm_groups_active(
    manager: &GroupManager,
    tenant: TenantId,
    positions: &[v1::TransactionPositions],
) -> Result<(), ApiError> {
    if !manager.supports_handovers() {
        return Ok(());
    }
    let mut calls = Vec::new();
    for positions in positions {
        let Some(lane) = positions.lanes.first().and_then(|first| first.lane) else { continue };
        let id = GroupId { tenant, name: positions.group.clone(), stream: StreamId(lane.stream_id) };
        if is_covered(manager, &id) {
            continue;
        }
        calls.push(async move { manager.call_coordinator(&id, Vec::new(), Ask::ConfirmActive(true)).await });
    }
    try_join_all(calls).await.map(drop)
}

impl GroupRequestContext<'_> {
    /// Handles another region's request for the group. Safe to repeat.
    pub(super) async fn hand_over(
        &self,
        request: v1::HandOverGroupRequest,
    ) -> Result<v1::HandOverGroupResponse, ApiError> {
        let origin = self.manager.shard_host().local_origin();
        let target =
            u16::try_from(request.region).ok().map(RegionId).filter(|region| *region != origin.region);
        let target = target.ok_or_else(|| invalid_argument("a handover must name another region"))?;
        if !self.manager.supports_handovers() || self.is_covered() {
            return Err(not_leader_error());
        }
        let _handover_guard = self.group_cell.handover_lock.lock().await;
        let (is_standby, status, term, ticket, last_offer) = {
            let mut state = self.state()?;
            let is_standby = state.active_region != ActiveRegion::Local;
            let status = refusal(&state, request.min_term);
            if let Some(queue_state) = state.queue_state.as_mut().filter(|_| status.is_none()) {
                queue_state.offered_at = Some(self.manager.now().instant);
            }
            (is_standby, status, state.term, state.last_write_ticket, state.offered_seq)
        };
        if is_standby {
            return self.report_stored_handover(request.min_term).await;
        }
        if let Some(status) = status {
            return Ok(response(status, None));
        }
        // Keep the seq while the group is unchanged, so that a lagging mirror of a busy shard can reach it.
        let seq = match last_offer {
            Some((offered_ticket, seq)) if offered_ticket == ticket => seq,
            _ => {
                self.wait_until_rows_applied().await?;
                self.coordinator.shard_leader.read_committed_seq().await.map_err(|_| not_leader_error())?
            }
        };
        self.state()?.offered_seq = Some((ticket, seq));
        let offer =
            v1::GroupHandover { region: request.region, term, origin: Some(origin.into()), seq: seq.0 };
        if request.mirrored_offer != Some(offer) {
            return Ok(response(Status::Offered, Some(offer)));
        }
        if self.has_pending_transaction().await? {
            return Ok(response(Status::PendingTransaction, None));
        }
        {
            let mut state = self.state()?;
            let is_unchanged = state.last_write_ticket == ticket;
            let Some(group) = state.group.as_ref().filter(|_| is_unchanged) else {
                return Ok(response(Status::Changed, None));
            };
            let row = group.encode_row_with_handover(&self.id, Some(offer));
            state.last_write_ticket = self.coordinator.row_writer.enqueue(vec![row]);
            self.become_standby(&mut state, target);
        }
        self.report_stored_handover(request.min_term).await
    }

    /// Reports the handover in this region's log, which is the same for every coordinator of this region.
    async fn report_stored_handover(&self, min_term: u64) -> Result<v1::HandOverGroupResponse, ApiError> {
        self.wait_until_rows_applied().await?;
        let record =
            self.manager.read_group_record(&self.id, self.coordinator.shard_leader.id.into()).await?;
        let is_active = self.state()?.active_region == ActiveRegion::Local;
        Ok(match record.and_then(|record| record.stored_group.handover) {
            _ if is_active => response(Status::Changed, None),
            Some(handover) if handover.term >= min_term => response(Status::HandedOver, Some(handover)),
            _ => response(Status::Inactive, None),
        })
    }

    /// Waits until a read of the local log includes all changes to the group so far.
    pub(super) async fn wait_until_rows_applied(&self) -> Result<(), ApiError> {
        let ticket = self.state()?.last_write_ticket;
        self.wait_until_write_committed(ticket).await?;
        wait_until_commits_applied(&self.coordinator.shard_leader).await
    }

    /// Whether an unfinished transaction has offsets for the group. Boxed, because calls to coordinators are recursive.
    pub(super) fn has_pending_transaction(&self) -> BoxFuture<'_, Result<bool, ApiError>> {
        async move {
            let ask = Some(v1::transaction_request::Ask::MovingGroup(self.id.name.clone()));
            let request = v1::TransactionRequest { ask, ..v1::TransactionRequest::default() };
            let pending = self.manager.call_transaction_coordinator(self.id.tenant, request).await?;
            Ok(pending.moving.iter().any(|lane| lane.stream_id == self.id.stream.0))
        }
        .boxed()
    }

    /// Implements [`GroupManager::confirm_groups_active`] for one group.
    pub(super) async fn confirm_active(&self) -> Result<bool, ApiError> {
        // A handover in progress may already have looked for transactions, so wait for its result.
        drop(self.group_cell.handover_lock.lock().await);
        let is_global = {
            let state = self.state()?;
            if let Some(region) = self.remote_active_region_name(&state) {
                let message = format!("group {} has moved to region {region}", self.id.name);
                return Err(ApiError::new(Reason::NotReady, message)
                    .with(MOVED_TO_KEY, region)
                    .retry_after(CLIENT_RETRY_DELAY));
            }
            state.group.as_ref().is_some_and(|group| group.is_global)
        };
        if is_global {
            self.coordinator.confirm_leadership().await.map_err(commit_error_to_api)?;
        }
        Ok(true)
    }
}
