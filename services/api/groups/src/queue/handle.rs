//! Defines the handle through which requests and background tasks access a queue, and the encoding of leases.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _};
use meridian_coordination::group::CurrentTime;
use meridian_coordination::queue::jobs::EventPosition;
use meridian_coordination::queue::{JobOutcome, LeaseLost};
use meridian_coordination::queue_settings::{check_delivery_or_retry_delay, check_lease_duration};
use meridian_coordination::stored::GroupId;
use meridian_types::{Hlc, Lane, Offset, Origin, StreamId, Timestamp, murmur2};
use meridian_wire::{ApiError, Reason, v1};
use v1::get_queued_event_response::State;
use v1::settlement::Outcome as WireOutcome;

use super::super::errors::{commit_error_to_api, group_not_found_error, invalid_argument, not_leader_error};
use crate::domain::confirm_queued_rows;
use crate::majority_lease::check_majority_lease;
use crate::manager::GroupManager;
use crate::queue::transactions::explain_if_withheld_by_transaction;
use crate::runtime::coordinator::{Coordinator, GroupCell, QueueState};
use crate::runtime::row_writer::WriteTicket;

/// Size of an encoded lease: queue name hash u32 ‖ stream u64 ‖ partition u32 ‖ origin u32 ‖ offset u64 ‖ lease number
/// u64, all big-endian.
const LEASE_TOKEN_BYTES: usize = 36;

/// A handle to a queue, valid for one term: until the queue is reset, deleted or taken over by another region.
#[derive(Clone)]
pub struct QueueHandle {
    /// A manager that acts with the node's own authority, not the client's. The client's permissions were already
    /// checked on the node that received the request.
    pub manager: GroupManager,
    pub coordinator: Arc<Coordinator>,
    pub group_cell: Arc<GroupCell>,
    pub id: GroupId,
    pub ownership_term: u64,
    /// The queue's creation time.
    pub created_at: Timestamp,
}

impl QueueHandle {
    /// Runs `change` on the queue and writes any changes to the log. Pass the returned ticket to `wait_persisted` to
    /// wait until the changes are durable.
    ///
    /// # Errors
    /// NOT_LEADER if this node is no longer the coordinator. GROUP_NOT_FOUND if the queue was deleted or reset.
    pub fn update<T>(
        &self,
        change: impl FnOnce(&mut QueueState, CurrentTime) -> T,
    ) -> Result<(T, WriteTicket), ApiError> {
        let mut guard = self.group_cell.lock().ok_or_else(not_leader_error)?;
        let (state, now) = (&mut *guard, self.manager.now());
        let queue_state =
            state.queue_state.as_mut().filter(|queue_state| queue_state.queue.term == self.ownership_term);
        let result = change(queue_state.ok_or_else(|| group_not_found_error(&self.id))?, now);
        self.coordinator.persist_queue(&self.id, state);
        Ok((result, state.last_write_ticket))
    }

    pub async fn wait_persisted(&self, ticket: WriteTicket) -> Result<(), ApiError> {
        self.coordinator.row_writer.wait_committed(ticket).await.map_err(commit_error_to_api)
    }

    /// Like [`Self::wait_persisted`], but in a failover domain also waits until the changes survive a failover.
    /// Fails if the queue has lost its majority lease.
    pub(super) async fn wait_confirmed(&self, ticket: WriteTicket) -> Result<(), ApiError> {
        self.wait_persisted(ticket).await?;
        check_majority_lease(&self.manager, &self.id, &self.group_cell)?;
        confirm_queued_rows(&self.manager, &self.coordinator, &self.id, self.group_cell.domain_term).await
    }

    /// Applies a worker's settlements and persists them in one frame.
    pub async fn settle(&self, request: &v1::SettleRequest) -> Result<v1::SettleResponse, ApiError> {
        let state = self.manager.catalog().state();
        let parse_one_settlement =
            |settlements| parse_settlement(&self.id, settlements, |stream| state.is_stream_deleted(stream));
        let settlements =
            request.settlements.iter().map(parse_one_settlement).collect::<Result<Vec<_>, _>>()?;
        let (settle_results, ticket) = self.update(|queue_state, now| {
            let settle =
                |(position, lease_id, outcome)| queue_state.queue.settle(position, lease_id, outcome, now);
            settlements.into_iter().map(settle).collect::<Vec<_>>()
        })?;
        self.start_background_tasks(false)?;
        self.group_cell.waiting_workers.notify_one();
        self.group_cell.maintenance_due.notify_one();
        self.wait_persisted(ticket).await?;
        let to_response = |settle_result: Result<(), LeaseLost>| v1::SettledLease {
            error: settle_result.err().map(|LeaseLost| lease_lost_error().into()),
        };
        Ok(v1::SettleResponse { leases: settle_results.into_iter().map(to_response).collect() })
    }

    /// Returns the state of an event in the queue, with the reason for it.
    pub async fn look_up_event(
        &self,
        request: &v1::GetQueuedEventRequest,
    ) -> Result<v1::GetQueuedEventResponse, ApiError> {
        let lane =
            request.lane.as_ref().ok_or_else(|| invalid_argument("the request does not specify a lane"))?;
        let position = EventPosition {
            lane: Lane { stream: self.id.stream, ..Lane::try_from(lane)? },
            offset: Offset(request.offset),
        };
        Box::pin(self.manager.refresh_first_retained_offsets(&self.group_cell)).await;
        let ((response, dead_letters, is_redriven, is_scheduled), ticket) =
            self.update(|queue_state, now| {
                queue_state.queue.tick(now);
                let status = queue_state.queue.event_status(position);
                let is_scheduled =
                    status.state() == State::Waiting && queue_state.queue.is_scheduled(position);
                (
                    status,
                    queue_state.queue.dead_letter_count(),
                    queue_state.queue.dead_letter_position_of(position).is_some(),
                    is_scheduled,
                )
            })?;
        self.wait_persisted(ticket).await?;
        let response = self.explain_if_before_queue_start(position, response);
        // A dead letter outlives its event, so look for it before consulting the log.
        if matches!(response.state(), State::Done | State::Lost)
            && dead_letters > 0
            && let Some(letter) = self.find_dead_letter(position).await?
        {
            let (state, tries, reason) = (State::Dead.into(), letter.tries, letter.failure_reason);
            return Ok(v1::GetQueuedEventResponse { state, tries, reason, ..response });
        }
        let is_lost_if_compacted = response.state() == State::Waiting
            && self.manager.is_compacted_hole_lost(&self.group_cell, position.lane, position.offset.plus(1));
        let compacted_state = if is_lost_if_compacted { State::Lost } else { State::NoEvent };
        // An event that a transaction withholds from workers appears in the queue as waiting, and later as done. Check
        // whether a transaction is withholding this event.
        if matches!(response.state(), State::Waiting | State::Done)
            && response.tries == 0
            && response.reason.is_empty()
            && !is_scheduled
            && let Some(withheld) =
                Box::pin(explain_if_withheld_by_transaction(&self.manager, position, compacted_state)).await
        {
            return Ok(withheld);
        }
        let status = match response.state() {
            // The queue may not track an event that was never delivered, so look in the log to see whether the event
            // exists and is delayed.
            State::Waiting if response.tries == 0 && !is_redriven && !is_scheduled => {
                let (gateway, EventPosition { lane, offset }) = (self.manager.gateway(), position);
                let mut hlc = gateway.find_frame(lane, offset).await?.map(|(_, hlc)| hlc);
                if hlc.is_none() && gateway.reads().tier().is_some() {
                    let (batches, ..) = Box::pin(self.manager.read_batches(lane, offset)).await?;
                    let tiered =
                        batches.first().filter(|batch| batch.base_offset <= offset && !batch.is_filler());
                    hlc = tiered.map(|batch| Hlc(batch.hlc));
                }
                let Some(hlc) = hlc else {
                    let message = format!(
                        "offset {} of the requested lane has no event in this region",
                        position.offset
                    );
                    return Err(invalid_argument(message));
                };
                let (delayed_until, _) =
                    self.update(|queue_state, now| queue_state.queue.delayed_until(position, hlc, now))?;
                match delayed_until {
                    None => response,
                    Some(Timestamp(until_ms)) => {
                        v1::GetQueuedEventResponse { state: State::Delayed.into(), until_ms, ..response }
                    }
                }
            }
            _ => response,
        };
        let is_untried = status.tries == 0 && status.reason.is_empty() && !is_redriven;
        if is_untried
            && matches!(status.state(), State::Waiting | State::Delayed | State::BehindKey | State::Done)
        {
            return Box::pin(self.explain_from_content(position, status)).await;
        }
        Ok(status)
    }

    /// Adds an explanation to `response` if the event precedes the queue's start position. Such an event is reported as
    /// done although it was never processed.
    fn explain_if_before_queue_start(
        &self,
        position: EventPosition,
        response: v1::GetQueuedEventResponse,
    ) -> v1::GetQueuedEventResponse {
        let start_offset = self.group_cell.lock().and_then(|state| {
            let start = &state.group.as_ref()?.start_cursor;
            Some(start.next(position.lane.origin, position.lane.partition))
        });
        if response.state() != State::Done
            || start_offset.is_none_or(|start_offset| position.offset >= start_offset)
        {
            return response;
        }
        v1::GetQueuedEventResponse {
            reason: "the event precedes the queue's start position".to_owned(),
            ..response
        }
    }
}

pub(crate) fn lease_lost_error() -> ApiError {
    let message = "the worker's lease on the event expired, and the event has since been completed, rejected or leased \
     to another worker. Next time, request a longer lease, or extend the lease before it expires";
    ApiError::new(Reason::LeaseLost, message)
}

/// Encodes the lease token, which a worker presents to report the outcome of a leased event.
pub(super) fn encode_lease(queue: &GroupId, position: EventPosition, lease_id: u64) -> Vec<u8> {
    let EventPosition { lane, offset } = position;
    let mut lease_token = Vec::with_capacity(LEASE_TOKEN_BYTES);
    lease_token.put_u32(murmur2(queue.name.as_bytes()));
    lease_token.put_u64(lane.stream.0);
    lease_token.put_u32(lane.partition.0);
    lease_token.put_u32(lane.origin.to_u32());
    lease_token.put_u64(offset.0);
    lease_token.put_u64(lease_id);
    lease_token
}

/// Decodes a lease into the hash of the queue's name, the event's position and the lease number.
fn decode_lease(mut lease: &[u8]) -> Option<(u32, EventPosition, u64)> {
    (lease.len() == LEASE_TOKEN_BYTES).then(|| {
        let (queue, stream, partition) = (lease.get_u32(), StreamId(lease.get_u64()), lease.get_u32().into());
        let lane = Lane { stream, partition, origin: Origin::from_u32(lease.get_u32()) };
        (queue, EventPosition { lane, offset: Offset(lease.get_u64()) }, lease.get_u64())
    })
}

/// Parses and validates a settlement. A lease from a deleted stream is accepted here and later reported as lost.
///
/// # Errors
/// INVALID_ARGUMENT if the lease or the outcome is invalid.
fn parse_settlement(
    queue: &GroupId,
    settlement: &v1::Settlement,
    is_deleted: impl Fn(StreamId) -> bool,
) -> Result<(EventPosition, u64, JobOutcome), ApiError> {
    let (queue_name_hash, position, lease_id) = decode_lease(&settlement.lease)
        .ok_or_else(|| invalid_argument("invalid `lease`: use the value that Receive returned"))?;
    let stream = position.lane.stream;
    if queue_name_hash != murmur2(queue.name.as_bytes()) || stream != queue.stream && !is_deleted(stream) {
        return Err(invalid_argument(
            "`lease` belongs to another queue or stream; send the request to the queue that delivered the event",
        ));
    }
    let outcome = match settlement.outcome.as_ref() {
        Some(WireOutcome::Done(true)) => JobOutcome::Done,
        None | Some(WireOutcome::Done(false)) => {
            return Err(invalid_argument(
                "the Settle request does not specify an outcome for an event: set done, extend_ms, give_back \
             or reject",
            ));
        }
        Some(WireOutcome::ExtendMs(time)) => {
            check_lease_duration(*time, "extend_ms").map_err(invalid_argument)?;
            JobOutcome::ExtendLease(Duration::from_millis(*time))
        }
        Some(WireOutcome::GiveBack(v1::GiveBack { delay_ms, reason, untried })) => {
            check_delivery_or_retry_delay(delay_ms.unwrap_or(0), "give_back.delay_ms")
                .map_err(invalid_argument)?;
            let delay = delay_ms.map(Duration::from_millis);
            JobOutcome::Retry { delay, reason: reason.clone(), is_exempt_from_try_limit: *untried }
        }
        Some(WireOutcome::Reject(reason)) => JobOutcome::Reject(reason.clone()),
    };
    Ok((position, lease_id, outcome))
}

#[cfg(test)]
mod tests {
    use meridian_types::{Partition, RegionId, TenantId};

    use super::*;

    fn queue(name: &str, stream: u64) -> GroupId {
        GroupId { tenant: TenantId::DEFAULT, name: name.to_owned(), stream: StreamId(stream) }
    }

    #[test]
    fn lease_identifies_event_and_is_valid_only_in_its_queue() {
        let lane = Lane { stream: StreamId(5), partition: Partition(3), origin: Origin::first(RegionId(2)) };
        let position = EventPosition { lane, offset: Offset(77) };
        let lease = encode_lease(&queue("mails", 5), position, 9);
        let parse_one_settlement = |queue: GroupId, lease: &[u8], is_deleted| {
            let settlement =
                v1::Settlement { lease: lease.to_vec().into(), outcome: Some(WireOutcome::Done(true)) };
            parse_settlement(&queue, &settlement, |_| is_deleted).map_err(|error| error.message)
        };
        assert_eq!(
            parse_one_settlement(queue("mails", 5), &lease, false),
            Ok((position, 9, JobOutcome::Done))
        );
        assert_eq!(
            parse_one_settlement(queue("mails", 6), &lease, true),
            Ok((position, 9, JobOutcome::Done)),
            "it is lost there"
        );
        for other in [queue("bills", 5), queue("mails", 6)] {
            assert!(
                parse_one_settlement(other, &lease, false).unwrap_err().contains("another queue or stream")
            );
        }
        assert!(
            parse_one_settlement(queue("mails", 5), &lease[1..], false)
                .unwrap_err()
                .contains("the value that Receive returned")
        );
    }

    #[test]
    fn rejects_settlement_without_valid_outcome() {
        let parse_one_settlement = |outcome| {
            let queue = queue("mails", 0);
            let lease =
                encode_lease(&queue, EventPosition { lane: Lane::default(), offset: Offset(0) }, 1).into();
            parse_settlement(&queue, &v1::Settlement { lease, outcome }, |_| false)
                .map(|(_, _, outcome)| outcome)
        };
        assert_eq!(parse_one_settlement(Some(WireOutcome::Done(true))), Ok(JobOutcome::Done));
        assert_eq!(
            parse_one_settlement(Some(WireOutcome::ExtendMs(5_000))),
            Ok(JobOutcome::ExtendLease(Duration::from_secs(5)))
        );
        for invalid_outcome in [None, Some(WireOutcome::Done(false)), Some(WireOutcome::ExtendMs(10))] {
            assert_eq!(parse_one_settlement(invalid_outcome).unwrap_err().reason, Reason::InvalidArgument);
        }
        let excessive_delay = v1::GiveBack { delay_ms: Some(900_001), ..v1::GiveBack::default() };
        assert!(
            parse_one_settlement(Some(WireOutcome::GiveBack(excessive_delay)))
                .unwrap_err()
                .message
                .contains("give_back.delay_ms")
        );
    }
}
