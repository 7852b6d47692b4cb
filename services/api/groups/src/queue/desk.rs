//! Defines the handle through which requests and background tasks access a queue, and the encoding of leases.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _};
use meridian_coordination::group::Now;
use meridian_coordination::queue::jobs::Place;
use meridian_coordination::queue::{LeaseLost, Outcome};
use meridian_coordination::queue_settings::{check_lease, check_wait};
use meridian_coordination::stored::GroupId;
use meridian_types::{Lane, Offset, Origin, StreamId, Timestamp, murmur2};
use meridian_wire::{ApiError, Reason, v1};
use v1::get_queued_event_response::State;
use v1::settlement::Outcome as Said;

use super::super::refusals::{invalid, not_found, not_kept, not_leader};
use crate::manager::GroupManager;
use crate::queue::transactions::kept_by_transaction;
use crate::runtime::coordinator::{Cell, Coordinator, Work};
use crate::runtime::keeper::Ticket;

/// Size of an encoded lease: queue name hash u32 ‖ stream u64 ‖ partition u32 ‖ origin u32 ‖ offset u64 ‖ lease number
/// u64, all big-endian.
const LEASE_BYTES: usize = 36;

/// A handle to a queue, valid for one term.
#[derive(Clone)]
pub struct Desk {
    /// Acts as the node itself. Permissions were checked on the node that received the request.
    pub manager: GroupManager,
    pub coordinator: Arc<Coordinator>,
    pub cell: Arc<Cell>,
    pub id: GroupId,
    pub term: u64,
    /// The queue's creation time.
    pub created: Timestamp,
}

impl Desk {
    /// Runs a closure on the queue and writes any changes to the log. The ticket tells when they are persisted.
    ///
    /// # Errors
    /// NOT_LEADER if this node is no longer the coordinator. GROUP_NOT_FOUND if the queue was deleted or reset.
    pub fn change<T>(&self, change: impl FnOnce(&mut Work, Now) -> T) -> Result<(T, Ticket), ApiError> {
        let mut guard = self.cell.lock().ok_or_else(not_leader)?;
        let (state, now) = (&mut *guard, self.manager.now());
        let work = state.work.as_mut().filter(|work| work.queue.term == self.term);
        let told = change(work.ok_or_else(|| not_found(&self.id))?, now);
        self.coordinator.keep_work(&self.id, state);
        Ok((told, state.ticket))
    }

    pub async fn until_kept(&self, ticket: Ticket) -> Result<(), ApiError> {
        self.coordinator.keeper.until_kept(ticket).await.map_err(not_kept)
    }

    /// Applies a worker's settlements and persists them in one frame.
    pub async fn settle(&self, request: &v1::SettleRequest) -> Result<v1::SettleResponse, ApiError> {
        let state = self.manager.catalog().state();
        let read = |said| read_settlement(&self.id, said, |stream| state.is_deleted(stream));
        let said = request.settlements.iter().map(read).collect::<Result<Vec<_>, _>>()?;
        let (settled, ticket) = self.change(|work, now| {
            let settle = |(place, number, outcome)| work.queue.settle(place, number, outcome, now);
            said.into_iter().map(settle).collect::<Vec<_>>()
        })?;
        self.begin(false)?;
        self.cell.free.notify_one();
        self.cell.due.notify_one();
        self.until_kept(ticket).await?;
        let told = |settled: Result<(), LeaseLost>| v1::SettledLease {
            error: settled.err().map(|LeaseLost| lease_lost().into()),
        };
        Ok(v1::SettleResponse { leases: settled.into_iter().map(told).collect() })
    }

    /// Returns the state of an event in the queue, with the reason for it.
    pub async fn look_up(
        &self,
        request: &v1::GetQueuedEventRequest,
    ) -> Result<v1::GetQueuedEventResponse, ApiError> {
        let lane = request.lane.as_ref().ok_or_else(|| invalid("the request does not specify a lane"))?;
        let place = Place {
            lane: Lane { stream: self.id.stream, ..Lane::try_from(lane)? },
            offset: Offset(request.offset),
        };
        Box::pin(self.manager.refresh_retention(&self.cell)).await;
        let ((shown, dead, is_redriven), ticket) = self.change(|work, now| {
            work.queue.pass(now);
            (work.queue.look_up(place), work.queue.dead(), work.queue.redriven_from(place).is_some())
        })?;
        self.until_kept(ticket).await?;
        let shown = self.unless_before(place, shown);
        // An offset that a transaction hides from the queue appears as waiting, and later as done.
        if matches!(shown.state(), State::Waiting | State::Done)
            && shown.tries == 0
            && shown.reason.is_empty()
            && let Some(kept) = Box::pin(kept_by_transaction(&self.manager, place)).await
        {
            return Ok(kept);
        }
        match shown.state() {
            State::Done | State::Lost if dead > 0 => match self.find_letter(place).await? {
                Some(letter) => Ok(v1::GetQueuedEventResponse {
                    state: State::Dead.into(),
                    tries: letter.tries,
                    reason: letter.reason,
                    ..shown
                }),
                None => Ok(shown),
            },
            // The event was never delivered, so the queue may not be tracking it.
            State::Waiting if shown.tries == 0 && !is_redriven => {
                let Some((_, hlc)) = self.manager.gateway().find_frame(place.lane, place.offset).await?
                else {
                    let message =
                        format!("offset {} of the requested lane has no event in this region", place.offset);
                    return Err(invalid(message));
                };
                let (until, _) = self.change(|work, now| work.queue.delayed_until(place, hlc, now))?;
                Ok(match until {
                    None => shown,
                    Some(Timestamp(until_ms)) => {
                        v1::GetQueuedEventResponse { state: State::Delayed.into(), until_ms, ..shown }
                    }
                })
            }
            _ => Ok(shown),
        }
    }

    /// Adds a reason if the event precedes the queue's start. Such an event counts as settled although it was never
    /// processed.
    fn unless_before(&self, place: Place, shown: v1::GetQueuedEventResponse) -> v1::GetQueuedEventResponse {
        let begins = self.cell.lock().and_then(|state| {
            let start = &state.group.as_ref()?.start;
            Some(start.next(place.lane.origin, place.lane.partition))
        });
        if shown.state() != State::Done || begins.is_none_or(|begins| place.offset >= begins) {
            return shown;
        }
        v1::GetQueuedEventResponse {
            reason: "the event precedes the queue's start position".to_owned(),
            ..shown
        }
    }
}

pub(crate) fn lease_lost() -> ApiError {
    let message = "the lease expired, and the event was leased to another worker or already settled. Next time, \
     request a longer lease, or extend the lease before it expires";
    ApiError::new(Reason::LeaseLost, message)
}

/// Encodes the token that a worker presents to settle an event.
pub(super) fn lease_of(queue: &GroupId, place: Place, number: u64) -> Vec<u8> {
    let Place { lane, offset } = place;
    let mut lease = Vec::with_capacity(LEASE_BYTES);
    lease.put_u32(murmur2(queue.name.as_bytes()));
    lease.put_u64(lane.stream.0);
    lease.put_u32(lane.partition.0);
    lease.put_u32(lane.origin.to_u32());
    lease.put_u64(offset.0);
    lease.put_u64(number);
    lease
}

/// Decodes a lease into the hash of the queue's name, the event's position and the lease number.
fn read_lease(mut lease: &[u8]) -> Option<(u32, Place, u64)> {
    (lease.len() == LEASE_BYTES).then(|| {
        let (queue, stream, partition) = (lease.get_u32(), StreamId(lease.get_u64()), lease.get_u32().into());
        let lane = Lane { stream, partition, origin: Origin::from_u32(lease.get_u32()) };
        (queue, Place { lane, offset: Offset(lease.get_u64()) }, lease.get_u64())
    })
}

/// Parses and validates a settlement. A lease from a deleted stream is accepted here and later reported as lost.
///
/// # Errors
/// INVALID_ARGUMENT if the lease or the outcome is invalid.
fn read_settlement(
    queue: &GroupId,
    said: &v1::Settlement,
    is_deleted: impl Fn(StreamId) -> bool,
) -> Result<(Place, u64, Outcome), ApiError> {
    let (name, place, number) = read_lease(&said.lease)
        .ok_or_else(|| invalid("invalid `lease`: use the value that Receive returned"))?;
    let stream = place.lane.stream;
    if name != murmur2(queue.name.as_bytes()) || stream != queue.stream && !is_deleted(stream) {
        return Err(invalid(
            "`lease` belongs to another queue or stream: settle the lease on the queue that issued the lease",
        ));
    }
    let outcome = match said.outcome.as_ref() {
        Some(Said::Done(true)) => Outcome::Done,
        None | Some(Said::Done(false)) => {
            return Err(invalid("a settlement has no outcome: specify done, extend_ms, give_back or reject"));
        }
        Some(Said::ExtendMs(time)) => {
            check_lease(*time, "extend_ms").map_err(invalid)?;
            Outcome::Extend(Duration::from_millis(*time))
        }
        Some(Said::GiveBack(v1::GiveBack { delay_ms, reason, untried })) => {
            check_wait(delay_ms.unwrap_or(0), "give_back.delay_ms").map_err(invalid)?;
            let delay = delay_ms.map(Duration::from_millis);
            Outcome::GiveBack { delay, reason: reason.clone(), untried: *untried }
        }
        Some(Said::Reject(reason)) => Outcome::Reject(reason.clone()),
    };
    Ok((place, number, outcome))
}

#[cfg(test)]
mod tests {
    use meridian_types::{Partition, RegionId, TenantId};

    use super::*;

    fn queue(name: &str, stream: u64) -> GroupId {
        GroupId { tenant: TenantId::DEFAULT, name: name.to_owned(), stream: StreamId(stream) }
    }

    #[test]
    fn a_lease_names_its_event_and_counts_in_its_own_queue_alone() {
        let lane = Lane { stream: StreamId(5), partition: Partition(3), origin: Origin::first(RegionId(2)) };
        let place = Place { lane, offset: Offset(77) };
        let lease = lease_of(&queue("mails", 5), place, 9);
        let read = |queue: GroupId, lease: &[u8], is_deleted| {
            let said = v1::Settlement { lease: lease.to_vec().into(), outcome: Some(Said::Done(true)) };
            read_settlement(&queue, &said, |_| is_deleted).map_err(|error| error.message)
        };
        assert_eq!(read(queue("mails", 5), &lease, false), Ok((place, 9, Outcome::Done)));
        assert_eq!(read(queue("mails", 6), &lease, true), Ok((place, 9, Outcome::Done)), "it is lost there");
        for other in [queue("bills", 5), queue("mails", 6)] {
            assert!(read(other, &lease, false).unwrap_err().contains("another queue or stream"));
        }
        assert!(
            read(queue("mails", 5), &lease[1..], false)
                .unwrap_err()
                .contains("the value that Receive returned")
        );
    }

    #[test]
    fn a_settlement_that_says_nothing_is_refused() {
        let read = |outcome| {
            let queue = queue("mails", 0);
            let lease = lease_of(&queue, Place { lane: Lane::default(), offset: Offset(0) }, 1).into();
            read_settlement(&queue, &v1::Settlement { lease, outcome }, |_| false)
                .map(|(_, _, outcome)| outcome)
        };
        assert_eq!(read(Some(Said::Done(true))), Ok(Outcome::Done));
        assert_eq!(read(Some(Said::ExtendMs(5_000))), Ok(Outcome::Extend(Duration::from_secs(5))));
        for bad in [None, Some(Said::Done(false)), Some(Said::ExtendMs(10))] {
            assert_eq!(read(bad).unwrap_err().reason, Reason::InvalidArgument);
        }
        let late = v1::GiveBack { delay_ms: Some(900_001), ..v1::GiveBack::default() };
        assert!(read(Some(Said::GiveBack(late))).unwrap_err().message.contains("give_back.delay_ms"));
    }
}
