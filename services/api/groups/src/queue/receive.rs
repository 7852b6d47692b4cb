//! Leases events to a worker. Events are delivered only after their leases are persisted, and leases that do not reach
//! the worker are released.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use meridian_coordination::queue::jobs::EventPosition;
use meridian_coordination::queue::lanes::LaneFilter;
use meridian_coordination::queue::{JobOutcome, LeaseRequest, LeasedEvent, worker_key};
use meridian_coordination::queue_settings::saturating_millis;
use meridian_types::Lane;
use meridian_types::mutant::NodeMutant;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use super::super::errors::{CLIENT_RETRY_DELAY, not_leader_error};
use super::fetch::FetchedEvents;
use super::handle::{QueueHandle, encode_lease};
use crate::runtime::coordinator::GroupCell;
use crate::runtime::row_writer::WriteTicket;

/// No more events are added to a response once it reaches this size.
const TARGET_RESPONSE_BYTES: usize = 2 << 20;
/// Maximum size of a response with more than one event. It is below gRPC's default limit of 4 MiB.
const MAX_RESPONSE_BYTES: usize = 7 << 19;
/// While the queue has not yet read to the end of its stream, a receive request waits at least this long for events,
/// even if the worker did not ask to wait.
const MIN_WAIT_WHILE_CATCHING_UP: Duration = Duration::from_secs(1);
/// Delay before an event that could not be read is retried.
const UNREADABLE_EVENT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a waiting request checks that the stream still exists.
const STREAM_DELETION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Counts a worker as waiting for events. Dropping the guard wakes another waiting worker to check for events.
pub(crate) struct WaitingWorkerGuard(Arc<GroupCell>);

impl WaitingWorkerGuard {
    pub(crate) fn new(cell: &Arc<GroupCell>) -> Self {
        cell.waiting_worker_count.fetch_add(1, Ordering::Relaxed);
        Self(cell.clone())
    }
}

impl Drop for WaitingWorkerGuard {
    fn drop(&mut self) {
        self.0.waiting_worker_count.fetch_sub(1, Ordering::Relaxed);
        self.0.waiting_workers.notify_any_lane_worker();
    }
}

/// Leases whose events have not been delivered yet. On drop, the remaining leases are released without counting as
/// delivery attempts.
struct LeaseGuard<'a> {
    queue: &'a QueueHandle,
    undelivered_lease_ids: BTreeMap<EventPosition, u64>,
}

impl Drop for LeaseGuard<'_> {
    fn drop(&mut self) {
        if !self.undelivered_lease_ids.is_empty() {
            // Ignore a failure, which means that another coordinator now owns the leases.
            let _ = self.queue.release_without_counting_attempt(
                std::mem::take(&mut self.undelivered_lease_ids),
                Duration::ZERO,
            );
        }
    }
}

impl QueueHandle {
    /// Leases events to a worker. The response is empty if no event becomes available within the request's `wait_ms`.
    /// The caller must have validated the request, and must hold a [`WaitingWorkerGuard`].
    pub async fn receive(&self, request: &v1::ReceiveRequest) -> Result<v1::ReceiveResponse, ApiError> {
        let started_at = Instant::now();
        let deadline = started_at + Duration::from_millis(request.wait_ms);
        let lease_request = LeaseRequest {
            worker: worker_key(&request.worker, &request.worker_id),
            max_events: request.max_events.max(1) as usize,
            max_bytes: TARGET_RESPONSE_BYTES,
            lease_duration: (request.lease_ms > 0).then(|| Duration::from_millis(request.lease_ms)),
            lanes: LaneFilter(request.lanes.iter().map(Lane::try_from).collect::<Result<_, _>>()?),
        };
        let mut was_isolating = false;
        loop {
            // A new event wakes only one of the workers that accept any event. A worker that accepts only some events
            // must not compete for that wake-up, because it could consume the wake-up and leave the event unclaimed.
            let event_notification =
                self.group_cell.waiting_workers.notified(lease_request.lanes.matches_all() && !was_isolating);
            self.update(|queue_state, now| queue_state.queue.release_due_events(&lease_request.lanes, now))?;
            self.start_background_tasks(true)?;
            let ((leased, next_event_at, has_caught_up, stalled, is_isolating), ticket) =
                self.update(|queue_state, now| {
                    let (leased, next_event_at) = queue_state.queue.lease_events(&lease_request, now);
                    queue_state.queue.mark_leases_unsent(&leased);
                    (
                        leased,
                        next_event_at,
                        queue_state.has_caught_up,
                        queue_state.stalled_transactions.clone(),
                        queue_state.queue.has_suspected_crashing_jobs(),
                    )
                })?;
            // Wake the reader even if nothing was leased, because its prefetch buffer may have space again: an event
            // also leaves the buffer when it is blocked by an earlier event with the same key.
            self.group_cell.prefetch_consumed.notify_one();
            if !leased.is_empty() {
                // Wake the next worker now, so that it need not wait for this delivery.
                self.group_cell.waiting_workers.notify_any_lane_worker();
                let (events, has_filtered) = self.deliver_leased_events(leased, ticket).await?;
                if !events.is_empty() {
                    return Ok(v1::ReceiveResponse { events, stalled, ..Default::default() });
                }
                if has_filtered && Instant::now() < deadline.max(started_at + MIN_WAIT_WHILE_CATCHING_UP) {
                    continue;
                }
            }
            if std::mem::replace(&mut was_isolating, is_isolating) != is_isolating {
                self.group_cell.waiting_workers.notify_any_lane_worker();
                continue;
            }
            // Return an error instead of an empty response. The queue stops reading its stream while memory is full,
            // so unread events may remain.
            if self.coordinator.memory_budget.is_full() {
                return Err(self.coordinator.memory_budget.memory_limit_error());
            }
            let deadline =
                if has_caught_up { deadline } else { deadline.max(started_at + MIN_WAIT_WHILE_CATCHING_UP) };
            if self.manager.is_draining() {
                return Err(self.manager.not_ready_error());
            }
            if Instant::now() >= deadline {
                return Ok(v1::ReceiveResponse { stalled, ..Default::default() });
            }
            let wake_at = next_event_at
                .map_or(deadline, |at| deadline.min(at.into()))
                .min(Instant::now() + STREAM_DELETION_CHECK_INTERVAL);
            tokio::select! {
                () = event_notification => {}
                () = tokio::time::sleep_until(wake_at) => {}
                () = self.manager.wait_until_draining() => {}
            }
            if self.coordinator.is_deposed_or_failed() {
                return Err(not_leader_error());
            }
            if self.manager.catalog().state().stream(self.id.stream).is_none() {
                // Suggest a retry, because the stream may have been recreated and the worker can then receive the new
                // stream's events.
                let message = "the stream was deleted while the worker waited for its events";
                return Err(ApiError::new(Reason::StreamNotFound, message).retry_after(CLIENT_RETRY_DELAY));
            }
        }
    }

    /// Waits until the leases are persisted, and then returns the leased events with their contents. Also returns
    /// whether the filter has removed any.
    async fn deliver_leased_events(
        &self,
        mut leased: Vec<LeasedEvent>,
        ticket: WriteTicket,
    ) -> Result<(Vec<v1::LeasedEvent>, bool), ApiError> {
        let undelivered_lease_ids = leased.iter().map(|leased| (leased.position, leased.lease_id)).collect();
        let mut lease_guard = LeaseGuard { queue: self, undelivered_lease_ids };
        // Start the maintenance task if it is not running, because that task expires the leases that were just
        // granted.
        self.start_background_tasks(true)?;
        let mut first_untrimmed_offsets = BTreeMap::new();
        for LeasedEvent { position, content, .. } in &mut leased {
            // Discard the prefetched content if the event has been trimmed since it was prefetched.
            if position.offset
                < *first_untrimmed_offsets
                    .entry(position.lane)
                    .or_insert_with(|| self.manager.reads().first_untrimmed_offset(position.lane))
            {
                *content = None;
            }
        }
        let positions_to_fetch: Vec<EventPosition> =
            leased.iter().filter(|leased| leased.content.is_none()).map(|leased| leased.position).collect();
        let ticket = if NodeMutant::LeasedBeforeKept.is_enabled() { WriteTicket::default() } else { ticket };
        let (persisted, fetched) = tokio::join!(
            self.wait_confirmed(ticket),
            self.fetch_events(positions_to_fetch, TARGET_RESPONSE_BYTES)
        );
        persisted?;
        let FetchedEvents { mut contents, hidden_positions, unavailable_lanes, positions_over_byte_limit } =
            fetched;
        for leased in &mut leased {
            leased.content = leased.content.take().or_else(|| contents.remove(&leased.position));
        }
        let filtered = self.apply_filter(events_to_filter(&leased)).await?;
        if !filtered.is_empty() {
            self.settle_filtered_events(&filtered, &mut lease_guard.undelivered_lease_ids)?;
            leased.retain(|leased| !filtered.contains_key(&leased.position));
        }
        let (mut events, mut response_bytes, mut lost_events, mut delayed_leases) =
            (Vec::new(), 0, Vec::new(), BTreeMap::<EventPosition, u64>::new());
        let now = std::time::Instant::now();
        for LeasedEvent { position, lease_id, tries, expires_at, content, .. } in leased {
            // If persisting was slow, the lease may have expired and gone to another worker.
            if positions_over_byte_limit.contains(&position) || expires_at <= now {
                continue;
            }
            let Some(content) = content else {
                lease_guard.undelivered_lease_ids.remove(&position);
                if unavailable_lanes.contains(&position.lane) {
                    delayed_leases.insert(position, lease_id);
                } else if hidden_positions.contains(&position) {
                    self.update(|queue_state, now| {
                        // If the lease has expired, the job's next lease settles it.
                        let _ = queue_state.queue.settle(position, lease_id, JobOutcome::Done, now);
                    })?;
                } else {
                    lost_events.push((position, lease_id));
                }
                continue;
            };
            if !fits_in_response(response_bytes, content.memory_bytes()) {
                // This event does not fit. Treat the response as full, so that a later, smaller event cannot overtake
                // this event.
                response_bytes = TARGET_RESPONSE_BYTES;
                continue;
            }
            response_bytes += content.memory_bytes();
            lease_guard.undelivered_lease_ids.remove(&position);
            let event = v1::LeasedEvent {
                lease: encode_lease(&self.id, position, lease_id).into(),
                lane: Some(position.lane.into()),
                hlc: content.hlc.0,
                event: Some(content.event),
                tries,
                lease_ms: saturating_millis(expires_at.saturating_duration_since(now)),
            };
            events.push((lease_id, event));
        }
        if !delayed_leases.is_empty() {
            self.release_without_counting_attempt(delayed_leases, UNREADABLE_EVENT_RETRY_DELAY)?;
        }
        if !lost_events.is_empty() {
            tracing::warn!(queue = %self.id.name, events = lost_events.len(), "a queue lost events: the stream deleted them before a worker processed them");
            self.update(|queue_state, _| {
                lost_events.into_iter().for_each(|(position, lease_id)| {
                    queue_state.queue.mark_leased_job_lost(position, lease_id)
                });
            })?;
        }
        self.update(|queue_state, _| {
            events.retain(|(lease_id, _)| queue_state.queue.mark_lease_sent(*lease_id));
        })?;
        Ok((events.into_iter().map(|(_, event)| event).collect(), !filtered.is_empty()))
    }

    /// Releases leases without counting them as delivery attempts.
    fn release_without_counting_attempt(
        &self,
        leases: BTreeMap<EventPosition, u64>,
        delay: Duration,
    ) -> Result<(), ApiError> {
        self.update(|queue_state, now| {
            for (position, lease_id) in leases {
                let outcome = JobOutcome::Retry {
                    delay: Some(delay),
                    reason: String::new(),
                    is_exempt_from_try_limit: true,
                };
                // Ignore errors, because the lease may have expired already.
                let _ = queue_state.queue.settle(position, lease_id, outcome, now);
            }
        })?;
        self.group_cell.waiting_workers.notify_one();
        Ok(())
    }
}

/// A redrive bypasses the filter, which may be what failed on the event.
fn events_to_filter(leased: &[LeasedEvent]) -> impl Iterator<Item = (Lane, &v1::StoredEvent)> + Send {
    let leased = leased.iter().filter(|leased| !leased.is_redriven);
    leased.filter_map(|leased| Some((leased.position.lane, &leased.content.as_ref()?.event)))
}

/// Returns whether another event fits into a response of the given size.
const fn fits_in_response(response_bytes: usize, event_bytes: usize) -> bool {
    response_bytes == 0
        || (response_bytes < TARGET_RESPONSE_BYTES && response_bytes + event_bytes <= MAX_RESPONSE_BYTES)
}

#[cfg(test)]
mod tests {
    use meridian_types::limits::{BATCH_BYTES, EVENT_BYTES};

    use super::*;

    #[test]
    fn large_event_gets_its_own_response() {
        assert!(
            fits_in_response(TARGET_RESPONSE_BYTES - 1, EVENT_BYTES)
                && !fits_in_response(TARGET_RESPONSE_BYTES, 1)
        );
        assert!(
            fits_in_response(0, BATCH_BYTES)
                && !fits_in_response(1, BATCH_BYTES)
                && !fits_in_response(BATCH_BYTES, 1)
        );
    }
}
