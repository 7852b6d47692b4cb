//! A work queue of the fake bus, with its pending events and leases.
//!
//! An event is leased to one worker at a time, and is dead-lettered when its tries are used up. With key ordering, it
//! waits for all earlier events of its key.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use meridian_types::{Cursor, Hlc, Lane, Offset};
use meridian_wire::v1::get_queued_event_response::State as EventState;
use meridian_wire::v1::settlement::Outcome;
use meridian_wire::{ApiError, Reason, v1};

use super::stream::{ORIGIN, Stream, records};

const SECOND_MS: u64 = 1000;
const MAX_LEASE_MS: u64 = 12 * 3600 * SECOND_MS;
const MAX_DELAY_MS: u64 = 15 * 60 * SECOND_MS;
const MAX_TRIES: u32 = 1000;
const MAX_EVENTS_PER_CALL: usize = 1000;

#[derive(Debug)]
pub(super) struct Queue {
    /// The effective settings, with all defaults filled in.
    pub(super) settings: v1::QueueSettings,
    created_ms: u64,
    /// How far the stream has been read into `events`.
    cursor: Cursor,
    /// The unfinished events, in arrival order.
    events: BTreeMap<u64, QueuedEvent>,
    last_event_id: u64,
    last_lease_id: u64,
    /// Dead letters not yet published to the dead-letter stream.
    dead_letters: Vec<DeadLetter>,
}

/// An event that was dead-lettered.
#[derive(Debug)]
pub(super) struct DeadLetter {
    pub(super) lane: Lane,
    pub(super) event: v1::StoredEvent,
    pub(super) tries: u32,
    pub(super) reason: String,
}

#[derive(Debug)]
struct QueuedEvent {
    lane: Lane,
    hlc: Hlc,
    event: v1::StoredEvent,
    tries: u32,
    state: State,
    /// The latest lease. Even after it expires, it stays valid until the event is leased again.
    lease: Bytes,
    worker: String,
    /// The reason for the last failed try.
    reason: String,
}

#[derive(Debug)]
enum State {
    /// Available to workers from `available_at_ms` on.
    Waiting {
        from_ms: u64,
    },
    Leased {
        until_ms: u64,
    },
    Dead,
}

impl QueuedEvent {
    fn is_dead(&self) -> bool {
        matches!(self.state, State::Dead)
    }
}

/// Fills in the defaults and validates the settings.
pub(super) fn effective_settings(
    settings: v1::QueueSettings,
    stream: &str,
    queue: &str,
) -> Result<v1::QueueSettings, ApiError> {
    let invalid = |message: &str| Err(ApiError::new(Reason::InvalidArgument, message));
    let or_default = |value: u64, default: u64| if value == 0 { default } else { value };
    let dead_letters = match settings.dead_letters.as_str() {
        "" => format!("{stream}.{}.dead", queue.replace('.', "_")),
        name => name.to_owned(),
    };
    let settings = v1::QueueSettings {
        lease_ms: or_default(settings.lease_ms, 30 * SECOND_MS),
        max_tries: if settings.max_tries == 0 { 5 } else { settings.max_tries },
        dead_letters,
        retry_after_ms: or_default(settings.retry_after_ms, SECOND_MS),
        ..settings
    };
    if !(SECOND_MS..=MAX_LEASE_MS).contains(&settings.lease_ms) {
        return invalid("lease_ms must be between 1 s and 12 h");
    }
    if settings.max_tries > MAX_TRIES {
        return invalid("max_tries must be at most 1,000");
    }
    if settings.delay_ms.max(settings.retry_after_ms) > MAX_DELAY_MS {
        return invalid("delay_ms and retry_after_ms must be at most 15 min");
    }
    if settings.dead_letters == stream {
        return invalid("dead_letters must not be the queue's own stream: events would loop forever");
    }
    Ok(settings)
}

impl Queue {
    pub(super) fn new(settings: v1::QueueSettings, start: Cursor, now: u64) -> Self {
        Self {
            settings,
            created_ms: now,
            cursor: start,
            events: BTreeMap::new(),
            last_event_id: 0,
            last_lease_id: 0,
            dead_letters: Vec::new(),
        }
    }

    /// Reads new events from the stream and expires overdue leases.
    pub(super) fn sync(&mut self, stream: &Stream, now: u64) {
        while let Some(batch) = stream.next_batch(&mut self.cursor, &[]) {
            let lane = stream.lane(batch.lane.as_ref().map_or(0, |lane| lane.partition));
            let hlc = Hlc(batch.hlc);
            for record in records(&batch) {
                self.last_event_id += 1;
                let event = event_to_wire(record.event, record.offset);
                let state = State::Waiting { from_ms: hlc.time().0 + self.settings.delay_ms };
                let queued = QueuedEvent {
                    lane,
                    hlc,
                    event,
                    tries: 0,
                    state,
                    lease: Bytes::new(),
                    worker: String::new(),
                    reason: String::new(),
                };
                self.events.insert(self.last_event_id, queued);
            }
        }
        let is_expired =
            |queued: &QueuedEvent| matches!(queued.state, State::Leased { until_ms } if until_ms <= now);
        let expired = self.events.iter().filter(|(_, queued)| is_expired(queued));
        let expired: Vec<u64> = expired.map(|(id, _)| *id).collect();
        for id in expired {
            self.record_failure(id, "the lease expired".to_owned(), Some(now));
        }
    }

    /// Leases ready events to a worker.
    pub(super) fn lease(&mut self, request: &v1::ReceiveRequest, now: u64) -> Vec<v1::LeasedEvent> {
        let lease_ms = if request.lease_ms == 0 { self.settings.lease_ms } else { request.lease_ms };
        let limit = (request.max_events as usize).clamp(1, MAX_EVENTS_PER_CALL);
        let mut keys = HashSet::new();
        let mut leased = Vec::new();
        let is_requested = |lane: v1::Lane| request.lanes.is_empty() || request.lanes.contains(&lane);
        for queued in
            self.events.values_mut().filter(|queued| !queued.is_dead() && is_requested(queued.lane.into()))
        {
            if leased.len() == limit {
                break;
            }
            let is_first = match &queued.event.key {
                Some(key) if self.settings.ordered_by_key => keys.insert(key.clone()),
                _ => true,
            };
            let is_ready = matches!(queued.state, State::Waiting { from_ms } if from_ms <= now);
            if !is_first || !is_ready {
                continue;
            }
            self.last_lease_id += 1;
            let lease = Bytes::copy_from_slice(&self.last_lease_id.to_be_bytes());
            queued.tries += 1;
            queued.state = State::Leased { until_ms: now + lease_ms };
            (queued.lease, queued.worker) = (lease.clone(), request.worker.clone());
            leased.push(v1::LeasedEvent {
                lease,
                lane: Some(queued.lane.into()),
                hlc: queued.hlc.0,
                event: Some(queued.event.clone()),
                tries: queued.tries,
                lease_ms,
            });
        }
        leased
    }

    /// Applies the outcome of a leased event. Returns false if the lease is no longer valid.
    pub(super) fn settle(&mut self, settlement: v1::Settlement, now: u64) -> bool {
        let is_match = |queued: &QueuedEvent| queued.lease == settlement.lease && !queued.is_dead();
        let found = self.events.iter_mut().find(|(_, queued)| is_match(queued));
        let Some((&id, queued)) = found.filter(|_| !settlement.lease.is_empty()) else { return false };
        let lease = std::mem::take(&mut queued.lease);
        match settlement.outcome {
            Some(Outcome::Done(_)) | None => {
                self.events.remove(&id);
            }
            Some(Outcome::ExtendMs(time)) => {
                (queued.lease, queued.state) = (lease, State::Leased { until_ms: now + time });
            }
            Some(Outcome::GiveBack(nack)) if nack.untried => {
                queued.tries -= 1;
                queued.state = State::Waiting { from_ms: now + nack.delay_ms.unwrap_or(0) };
            }
            Some(Outcome::GiveBack(nack)) => {
                let doubled = self.settings.retry_after_ms.saturating_mul(1 << (queued.tries - 1).min(20));
                let delay = nack.delay_ms.unwrap_or(doubled.min(MAX_DELAY_MS));
                self.record_failure(id, nack.reason, Some(now + delay));
            }
            Some(Outcome::Reject(reason)) => self.record_failure(id, reason, None),
        }
        true
    }

    /// Records a failed try. Schedules a retry at `retry_at_ms` if tries remain, and otherwise dead-letters the event.
    fn record_failure(&mut self, id: u64, reason: String, retry_at_ms: Option<u64>) {
        let Some(queued) = self.events.get_mut(&id) else { return };
        queued.reason = reason;
        queued.state = match retry_at_ms {
            Some(from_ms) if queued.tries < self.settings.max_tries => State::Waiting { from_ms },
            _ => {
                self.dead_letters.push(DeadLetter {
                    lane: queued.lane,
                    event: queued.event.clone(),
                    tries: queued.tries,
                    reason: queued.reason.clone(),
                });
                State::Dead
            }
        };
    }

    /// Takes the dead letters that are yet to be published.
    pub(super) fn take_dead_letters(&mut self) -> Vec<DeadLetter> {
        std::mem::take(&mut self.dead_letters)
    }

    /// Returns the next time at which a delay or lease ends.
    pub(super) fn next_due(&self, now: u64) -> Option<u64> {
        let due = self.events.values().filter_map(|queued| match queued.state {
            State::Waiting { from_ms } => Some(from_ms),
            State::Leased { until_ms } => Some(until_ms),
            State::Dead => None,
        });
        due.filter(|due| *due > now).min()
    }

    /// Reports an event's state in the queue and the reason for it.
    pub(super) fn explain(&self, lane: Lane, offset: Offset, now: u64) -> v1::GetQueuedEventResponse {
        let is_match = |queued: &QueuedEvent| queued.lane == lane && queued.event.offset == offset.0;
        let Some((id, queued)) = self.events.iter().find(|(_, queued)| is_match(queued)) else {
            let is_ingested = offset < self.cursor.next(ORIGIN, lane.partition);
            let state = if is_ingested { EventState::Done } else { EventState::Unspecified };
            return v1::GetQueuedEventResponse { state: state.into(), ..Default::default() };
        };
        let response = v1::GetQueuedEventResponse {
            tries: queued.tries,
            reason: queued.reason.clone(),
            ..v1::GetQueuedEventResponse::default()
        };
        let is_earlier = |other: &QueuedEvent| !other.is_dead() && other.event.key == queued.event.key;
        let earlier = self.events.range(..*id).map(|(_, other)| other).find(|other| is_earlier(other));
        let earlier = earlier.filter(|_| self.settings.ordered_by_key && queued.event.key.is_some());
        match &queued.state {
            State::Dead => v1::GetQueuedEventResponse { state: EventState::Dead.into(), ..response },
            State::Leased { until_ms } => v1::GetQueuedEventResponse {
                state: EventState::Leased.into(),
                worker: queued.worker.clone(),
                until_ms: *until_ms,
                ..response
            },
            State::Waiting { from_ms } if *from_ms > now => v1::GetQueuedEventResponse {
                state: EventState::Delayed.into(),
                until_ms: *from_ms,
                ..response
            },
            State::Waiting { .. } => match earlier {
                None => v1::GetQueuedEventResponse { state: EventState::Waiting.into(), ..response },
                Some(other) => v1::GetQueuedEventResponse {
                    state: EventState::BehindKey.into(),
                    behind: Some(other.event.offset),
                    behind_lane: Some(other.lane.into()),
                    ..response
                },
            },
        }
    }

    /// Requeues up to `limit` dead events, or all if it is 0. Returns how many.
    pub(super) fn redrive(&mut self, limit: u32, now: u64) -> u32 {
        let limit = if limit == 0 { usize::MAX } else { limit as usize };
        let mut redriven = 0;
        for queued in self.events.values_mut().filter(|queued| queued.is_dead()).take(limit) {
            (queued.tries, queued.state) = (0, State::Waiting { from_ms: now });
            queued.lease = Bytes::new();
            redriven += 1;
        }
        redriven
    }

    /// Moves the queue to another position and discards its unfinished events.
    pub(super) fn reset(&mut self, to: Cursor) -> Result<(), ApiError> {
        self.ensure_no_leases()?;
        self.cursor = to;
        self.events.clear();
        Ok(())
    }

    pub(super) fn ensure_no_leases(&self) -> Result<(), ApiError> {
        let is_leased = |queued: &QueuedEvent| matches!(queued.state, State::Leased { .. });
        if self.events.values().any(is_leased) {
            return Err(ApiError::new(Reason::GroupInUse, "the queue has events leased to workers"));
        }
        Ok(())
    }

    /// Returns the position after the last event read from the stream.
    pub(super) fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    pub(super) fn describe(&self, now: u64) -> v1::Group {
        let mut counts = v1::QueueCounts::default();
        for queued in self.events.values() {
            match queued.state {
                State::Dead => counts.dead += 1,
                State::Leased { .. } => counts.leased += 1,
                State::Waiting { from_ms } => counts.delayed += u64::from(from_ms > now),
            }
        }
        let unfinished = self.events.values().filter(|queued| !queued.is_dead()).count();
        v1::Group {
            scope: v1::GroupScope::Region.into(),
            cursor: self.cursor.to_bytes().into(),
            lag: Some(v1::GroupLag { events: unfinished as u64, ..v1::GroupLag::default() }),
            created_ms: self.created_ms,
            queue: Some(self.settings.clone()),
            queue_counts: Some(counts),
            ..v1::Group::default()
        }
    }
}

fn event_to_wire(event: meridian_batch::Event, offset: Offset) -> v1::StoredEvent {
    let headers = event.headers.into_iter().map(|header| v1::Header { key: header.key, value: header.value });
    v1::StoredEvent {
        offset: offset.0,
        timestamp_ms: event.timestamp.0,
        key: event.key,
        value: event.value,
        headers: headers.collect(),
    }
}
