//! Leases events to a worker. Events are delivered only after their leases are persisted, and leases that do not reach
//! the worker are released.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use meridian_coordination::queue::jobs::Place;
use meridian_coordination::queue::lanes::Lanes;
use meridian_coordination::queue::{Leased, Outcome, Wish, worker_key};
use meridian_coordination::queue_settings::millis;
use meridian_types::Lane;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use super::super::refusals::{RETRY_AFTER, not_leader};
use super::desk::{Desk, lease_of};
use super::events_at::Contents;
use crate::runtime::coordinator::Cell;
use crate::runtime::keeper::Ticket;

/// No more events are added to a response once it reaches this size.
const ANSWER_BYTES: usize = 2 << 20;
/// Maximum size of a response with more than one event. It is below gRPC's default limit of 4 MiB.
const MOST_BYTES: usize = 7 << 19;
/// Minimum wait for events while the reader has not caught up, even if the worker did not ask to wait.
const BEGIN_WITHIN: Duration = Duration::from_secs(1);
/// Delay before an event that could not be read is retried.
const AGAIN: Duration = Duration::from_secs(1);
/// Interval at which a waiting request checks that the stream still exists.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Counts a worker as waiting. On drop, it wakes another waiting worker to check for events.
struct PassOn(Arc<Cell>);

impl PassOn {
    fn new(cell: &Arc<Cell>) -> Self {
        cell.waiting.fetch_add(1, Ordering::Relaxed);
        Self(cell.clone())
    }
}

impl Drop for PassOn {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
        self.0.free.pass_on();
    }
}

/// Leases whose events have not been delivered yet. On drop, the remaining ones are released as untried.
struct Claim<'a> {
    desk: &'a Desk,
    leases: BTreeMap<Place, u64>,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        if !self.leases.is_empty() {
            // On failure, another coordinator owns the leases.
            let _ = self.desk.give_back(std::mem::take(&mut self.leases), Duration::ZERO);
        }
    }
}

impl Desk {
    /// Returns events for a worker, or none once its wait time has elapsed. The service has validated the request.
    pub async fn receive(&self, request: &v1::ReceiveRequest) -> Result<v1::ReceiveResponse, ApiError> {
        let _next = PassOn::new(&self.cell);
        let began = Instant::now();
        let until = began + Duration::from_millis(request.wait_ms);
        let wish = Wish {
            worker: worker_key(&request.worker, &request.worker_id),
            events: request.max_events.max(1) as usize,
            bytes: ANSWER_BYTES,
            lease: (request.lease_ms > 0).then(|| Duration::from_millis(request.lease_ms)),
            lanes: Lanes(request.lanes.iter().map(Lane::try_from).collect::<Result<_, _>>()?),
        };
        let mut was_isolating = false;
        loop {
            // A worker that may not be eligible for an event must not consume the wake-up of one that is.
            let news = self.cell.free.notified(wish.lanes.are_all() && !was_isolating);
            self.begin(true)?;
            let ((leased, next_at, has_caught_up, stalled, is_isolating), ticket) =
                self.change(|work, now| {
                    let (leased, next_at) = work.queue.take(&wish, now);
                    (leased, next_at, work.has_caught_up, work.stalled.clone(), work.queue.is_isolating())
                })?;
            // Events may also have left the buffer to wait for their keys.
            self.cell.taken.notify_one();
            if !leased.is_empty() {
                // The next worker need not wait until this one has its events.
                self.cell.free.pass_on();
                let events = self.deliver(leased, ticket).await?;
                if !events.is_empty() {
                    return Ok(v1::ReceiveResponse { events, stalled, ..Default::default() });
                }
            }
            if std::mem::replace(&mut was_isolating, is_isolating) != is_isolating {
                self.cell.free.pass_on();
                continue;
            }
            // The reader pauses when memory is full, so the queue cannot be reported as empty.
            if self.coordinator.memory.is_full() {
                return Err(self.coordinator.memory.full());
            }
            let until = if has_caught_up { until } else { until.max(began + BEGIN_WITHIN) };
            if self.manager.is_draining() {
                return Err(self.manager.not_ready());
            }
            if Instant::now() >= until {
                return Ok(v1::ReceiveResponse { stalled, ..Default::default() });
            }
            let wake = next_at.map_or(until, |at| until.min(at.into())).min(Instant::now() + LOOK_EVERY);
            tokio::select! {
                () = news => {}
                () = tokio::time::sleep_until(wake) => {}
                () = self.manager.until_draining() => {}
            }
            if self.coordinator.is_over() {
                return Err(not_leader());
            }
            if self.manager.catalog().state().stream(self.id.stream).is_none() {
                // The stream may have been recreated, in which case a retry receives its events.
                let message = "the stream was deleted while the worker waited for its events";
                return Err(ApiError::new(Reason::StreamNotFound, message).retry_after(RETRY_AFTER));
            }
        }
    }

    /// Returns the contents of leased events once their leases are persisted.
    async fn deliver(
        &self,
        mut leased: Vec<Leased>,
        ticket: Ticket,
    ) -> Result<Vec<v1::LeasedEvent>, ApiError> {
        let leases = leased.iter().map(|leased| (leased.place, leased.number)).collect();
        let mut claim = Claim { desk: self, leases };
        // The maintenance task must run to expire these leases.
        self.begin(true)?;
        let mut trimmed = BTreeMap::new();
        for Leased { place, content, .. } in &mut leased {
            // The event may have been prefetched before it was trimmed.
            if place.offset
                < *trimmed
                    .entry(place.lane)
                    .or_insert_with(|| self.manager.reads().first_untrimmed(place.lane))
            {
                *content = None;
            }
        }
        let unread: Vec<Place> =
            leased.iter().filter(|leased| leased.content.is_none()).map(|leased| leased.place).collect();
        let (kept, read) = tokio::join!(self.until_kept(ticket), self.contents(unread, ANSWER_BYTES));
        kept?;
        let Contents { mut found, late, left } = read;
        let (mut events, mut bytes, mut gone, mut delayed) =
            (Vec::new(), 0, Vec::new(), BTreeMap::<Place, u64>::new());
        let now = std::time::Instant::now();
        for Leased { place, number, tries, until, content } in leased {
            // If persisting was slow, the lease may have expired and gone to another worker.
            if left.contains(&place) || until <= now {
                continue;
            }
            let Some(content) = content.or_else(|| found.remove(&place)) else {
                claim.leases.remove(&place);
                if late.contains(&place.lane) {
                    delayed.insert(place, number);
                } else {
                    gone.push((place, number));
                }
                continue;
            };
            if !has_room(bytes, content.bytes()) {
                // Mark the response as full, so that no later event overtakes this one.
                bytes = ANSWER_BYTES;
                continue;
            }
            bytes += content.bytes();
            claim.leases.remove(&place);
            events.push(v1::LeasedEvent {
                lease: lease_of(&self.id, place, number).into(),
                lane: Some(place.lane.into()),
                hlc: content.hlc.0,
                event: Some(content.event),
                tries,
                lease_ms: millis(until.saturating_duration_since(now)),
            });
        }
        if !delayed.is_empty() {
            self.give_back(delayed, AGAIN)?;
        }
        if !gone.is_empty() {
            tracing::warn!(queue = %self.id.name, events = gone.len(), "a queue lost events: the stream deleted them before a worker processed them");
            self.change(|work, _| {
                gone.into_iter().for_each(|(place, number)| work.queue.give_up(place, number));
            })?;
        }
        Ok(events)
    }

    /// Releases leases without counting them as delivery attempts.
    fn give_back(&self, leases: BTreeMap<Place, u64>, delay: Duration) -> Result<(), ApiError> {
        self.change(|work, now| {
            for (place, number) in leases {
                let outcome = Outcome::GiveBack { delay: Some(delay), reason: String::new(), untried: true };
                // The lease may have expired already.
                let _ = work.queue.settle(place, number, outcome, now);
            }
        })?;
        self.cell.free.notify_one();
        Ok(())
    }
}

/// Returns whether another event fits into a response of the given size.
const fn has_room(held: usize, event: usize) -> bool {
    held == 0 || (held < ANSWER_BYTES && held + event <= MOST_BYTES)
}

#[cfg(test)]
mod tests {
    use meridian_types::limits::{BATCH_BYTES, EVENT_BYTES};

    use super::*;

    #[test]
    fn a_large_event_has_an_answer_to_itself() {
        assert!(has_room(ANSWER_BYTES - 1, EVENT_BYTES) && !has_room(ANSWER_BYTES, 1));
        assert!(has_room(0, BATCH_BYTES) && !has_room(1, BATCH_BYTES) && !has_room(BATCH_BYTES, 1));
    }
}
