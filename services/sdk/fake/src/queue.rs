//! Implements work queues for the fake bus (the in-memory test server), including pending events and leases.
//!
//! An event is leased to one worker at a time, and is dead-lettered when its tries are used up. If the queue is ordered
//! by key, an event waits for all earlier events with the same key.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use meridian_batch::{DELIVER_AT_HEADER, parse_delivery_time};
use meridian_types::{Cursor, Hlc, Lane, Offset};
use meridian_wire::v1::get_queued_event_response::State as EventState;
use meridian_wire::v1::settlement::Outcome;
use meridian_wire::{ApiError, Reason, v1};

use super::stream::{ORIGIN, Stream, decode_batch_records};

const MS_PER_SECOND: u64 = 1000;
const MAX_LEASE_MS: u64 = 12 * 3600 * MS_PER_SECOND;
const MAX_DELIVERY_DELAY_MS: u64 = 15 * 60 * MS_PER_SECOND;
const MAX_DELIVERY_ATTEMPTS: u32 = 1000;
const MAX_EVENTS_PER_RECEIVE: usize = 1000;

#[derive(Debug)]
pub(super) struct Queue {
    /// The effective settings, with all defaults filled in.
    pub(super) settings: v1::QueueSettings,
    created_at_ms: u64,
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
    pub(super) delivery_attempts: u32,
    pub(super) reason: String,
}

#[derive(Debug)]
struct QueuedEvent {
    lane: Lane,
    hlc: Hlc,
    event: v1::StoredEvent,
    delivery_attempts: u32,
    state: DeliveryState,
    /// The token of the latest lease. The token is still accepted after the lease expires, until the event is leased
    /// again.
    lease_token: Bytes,
    worker: String,
    /// The reason for the last failed try.
    last_failure_reason: String,
}

#[derive(Debug)]
enum DeliveryState {
    /// Available to workers from `available_at_ms` on.
    Waiting {
        available_at_ms: u64,
    },
    Leased {
        expires_at_ms: u64,
    },
    DeadLettered,
}

impl QueuedEvent {
    fn is_dead_lettered(&self) -> bool {
        matches!(self.state, DeliveryState::DeadLettered)
    }
}

/// Fills in the defaults and validates the settings.
pub(super) fn effective_queue_settings(
    settings: v1::QueueSettings,
    stream: &str,
    queue: &str,
) -> Result<v1::QueueSettings, ApiError> {
    let invalid_argument = |message: &str| Err(ApiError::new(Reason::InvalidArgument, message));
    let default_if_zero = |value: u64, default: u64| if value == 0 { default } else { value };
    let dead_letters = match settings.dead_letters.as_str() {
        "" => format!("{stream}.{}.dead", queue.replace('.', "_")),
        name => name.to_owned(),
    };
    let settings = v1::QueueSettings {
        lease_ms: default_if_zero(settings.lease_ms, 30 * MS_PER_SECOND),
        max_tries: if settings.max_tries == 0 { 5 } else { settings.max_tries },
        dead_letters,
        retry_after_ms: default_if_zero(settings.retry_after_ms, MS_PER_SECOND),
        ..settings
    };
    if !(MS_PER_SECOND..=MAX_LEASE_MS).contains(&settings.lease_ms) {
        return invalid_argument("lease_ms must be between 1 s and 12 h");
    }
    if settings.max_tries > MAX_DELIVERY_ATTEMPTS {
        return invalid_argument("max_tries must be at most 1,000");
    }
    if settings.delay_ms.max(settings.retry_after_ms) > MAX_DELIVERY_DELAY_MS {
        return invalid_argument("delay_ms and retry_after_ms must be at most 15 min");
    }
    if settings.dead_letters == stream {
        return invalid_argument(
            "dead_letters must not be the queue's own stream: events would loop forever",
        );
    }
    Ok(settings)
}

impl Queue {
    pub(super) fn new(settings: v1::QueueSettings, start: Cursor, now_ms: u64) -> Self {
        Self {
            settings,
            created_at_ms: now_ms,
            cursor: start,
            events: BTreeMap::new(),
            last_event_id: 0,
            last_lease_id: 0,
            dead_letters: Vec::new(),
        }
    }

    /// Reads new events from the stream and expires overdue leases.
    pub(super) fn sync_with_stream(&mut self, stream: &Stream, now_ms: u64) {
        while let Some(batch) = stream.next_batch(&mut self.cursor, &[]) {
            let lane = stream.lane(batch.lane.as_ref().map_or(0, |lane| lane.partition));
            let hlc = Hlc(batch.hlc);
            for record in decode_batch_records(&batch) {
                self.last_event_id += 1;
                let event = event_to_wire(record.event, record.offset);
                let state = DeliveryState::Waiting {
                    available_at_ms: delivery_time_ms(&event).max(hlc.time().0 + self.settings.delay_ms),
                };
                let queued_event = QueuedEvent {
                    lane,
                    hlc,
                    event,
                    delivery_attempts: 0,
                    state,
                    lease_token: Bytes::new(),
                    worker: String::new(),
                    last_failure_reason: String::new(),
                };
                self.events.insert(self.last_event_id, queued_event);
            }
        }
        let is_expired = |queued_event: &QueuedEvent| matches!(queued_event.state, DeliveryState::Leased { expires_at_ms } if expires_at_ms <= now_ms);
        let expired_ids = self.events.iter().filter(|(_, queued_event)| is_expired(queued_event));
        let expired_ids: Vec<u64> = expired_ids.map(|(id, _)| *id).collect();
        for id in expired_ids {
            self.record_failure(id, "the lease expired".to_owned(), Some(now_ms));
        }
    }

    /// Leases ready events to a worker.
    pub(super) fn lease(&mut self, request: &v1::ReceiveRequest, now_ms: u64) -> Vec<v1::LeasedEvent> {
        let lease_ms = if request.lease_ms == 0 { self.settings.lease_ms } else { request.lease_ms };
        let max_events = (request.max_events as usize).clamp(1, MAX_EVENTS_PER_RECEIVE);
        let mut seen_keys = HashSet::new();
        let mut leased_events = Vec::new();
        let is_requested_lane = |lane: v1::Lane| request.lanes.is_empty() || request.lanes.contains(&lane);
        for queued_event in self.events.values_mut().filter(|queued_event| {
            !queued_event.is_dead_lettered() && is_requested_lane(queued_event.lane.into())
        }) {
            if leased_events.len() == max_events {
                break;
            }
            let is_first_for_key = match &queued_event.event.key {
                Some(key) if self.settings.ordered_by_key => seen_keys.insert(key.clone()),
                _ => true,
            };
            let is_ready = matches!(queued_event.state, DeliveryState::Waiting { available_at_ms } if available_at_ms <= now_ms);
            if !is_first_for_key || !is_ready {
                continue;
            }
            self.last_lease_id += 1;
            let lease = Bytes::copy_from_slice(&self.last_lease_id.to_be_bytes());
            queued_event.delivery_attempts += 1;
            queued_event.state = DeliveryState::Leased { expires_at_ms: now_ms + lease_ms };
            (queued_event.lease_token, queued_event.worker) = (lease.clone(), request.worker.clone());
            leased_events.push(v1::LeasedEvent {
                lease,
                lane: Some(queued_event.lane.into()),
                hlc: queued_event.hlc.0,
                event: Some(queued_event.event.clone()),
                tries: queued_event.delivery_attempts,
                lease_ms,
            });
        }
        leased_events
    }

    /// Applies the outcome of a leased event. Returns false if the lease is no longer valid.
    pub(super) fn apply_lease_outcome(&mut self, settlement: v1::Settlement, now_ms: u64) -> bool {
        let has_lease_token = |queued_event: &QueuedEvent| {
            queued_event.lease_token == settlement.lease && !queued_event.is_dead_lettered()
        };
        let matching_event = self.events.iter_mut().find(|(_, queued_event)| has_lease_token(queued_event));
        let Some((&id, queued_event)) = matching_event.filter(|_| !settlement.lease.is_empty()) else {
            return false;
        };
        let lease_token = std::mem::take(&mut queued_event.lease_token);
        match settlement.outcome {
            Some(Outcome::Done(_)) | None => {
                self.events.remove(&id);
            }
            Some(Outcome::ExtendMs(extension_ms)) => {
                (queued_event.lease_token, queued_event.state) =
                    (lease_token, DeliveryState::Leased { expires_at_ms: now_ms + extension_ms });
            }
            Some(Outcome::GiveBack(nack)) if nack.untried => {
                queued_event.delivery_attempts -= 1;
                queued_event.state =
                    DeliveryState::Waiting { available_at_ms: now_ms + nack.delay_ms.unwrap_or(0) };
            }
            Some(Outcome::GiveBack(nack)) => {
                let backoff_ms = self
                    .settings
                    .retry_after_ms
                    .saturating_mul(1 << (queued_event.delivery_attempts - 1).min(20));
                let retry_delay_ms = nack.delay_ms.unwrap_or(backoff_ms.min(MAX_DELIVERY_DELAY_MS));
                self.record_failure(id, nack.reason, Some(now_ms + retry_delay_ms));
            }
            Some(Outcome::Reject(reason)) => self.record_failure(id, reason, None),
        }
        true
    }

    /// Records a failed try. Schedules a retry at `retry_at_ms` if tries remain, and otherwise dead-letters the event.
    fn record_failure(&mut self, id: u64, reason: String, retry_at_ms: Option<u64>) {
        let Some(queued_event) = self.events.get_mut(&id) else { return };
        queued_event.last_failure_reason = reason;
        queued_event.state = match retry_at_ms {
            Some(available_at_ms) if queued_event.delivery_attempts < self.settings.max_tries => {
                DeliveryState::Waiting { available_at_ms }
            }
            _ => {
                self.dead_letters.push(DeadLetter {
                    lane: queued_event.lane,
                    event: queued_event.event.clone(),
                    delivery_attempts: queued_event.delivery_attempts,
                    reason: queued_event.last_failure_reason.clone(),
                });
                DeliveryState::DeadLettered
            }
        };
    }

    /// Takes the dead letters that are yet to be published.
    pub(super) fn take_dead_letters(&mut self) -> Vec<DeadLetter> {
        std::mem::take(&mut self.dead_letters)
    }

    /// Returns the next time at which a delay or lease ends.
    pub(super) fn next_deadline_ms(&self, now_ms: u64) -> Option<u64> {
        let deadline_ms = self.events.values().filter_map(|queued_event| match queued_event.state {
            DeliveryState::Waiting { available_at_ms } => Some(available_at_ms),
            DeliveryState::Leased { expires_at_ms } => Some(expires_at_ms),
            DeliveryState::DeadLettered => None,
        });
        deadline_ms.filter(|deadline_ms| *deadline_ms > now_ms).min()
    }

    /// Reports an event's state in the queue and the reason for it.
    pub(super) fn describe_event(
        &self,
        lane: Lane,
        offset: Offset,
        now_ms: u64,
    ) -> v1::GetQueuedEventResponse {
        let is_requested_event =
            |queued_event: &QueuedEvent| queued_event.lane == lane && queued_event.event.offset == offset.0;
        let Some((id, queued_event)) =
            self.events.iter().find(|(_, queued_event)| is_requested_event(queued_event))
        else {
            let has_entered_queue = offset < self.cursor.next(ORIGIN, lane.partition);
            let state = if has_entered_queue { EventState::Done } else { EventState::Unspecified };
            return v1::GetQueuedEventResponse { state: state.into(), ..Default::default() };
        };
        let response = v1::GetQueuedEventResponse {
            tries: queued_event.delivery_attempts,
            reason: queued_event.last_failure_reason.clone(),
            ..v1::GetQueuedEventResponse::default()
        };
        let is_live_same_key =
            |other: &QueuedEvent| !other.is_dead_lettered() && other.event.key == queued_event.event.key;
        let blocking_event =
            self.events.range(..*id).map(|(_, other)| other).find(|other| is_live_same_key(other));
        let blocking_event =
            blocking_event.filter(|_| self.settings.ordered_by_key && queued_event.event.key.is_some());
        match &queued_event.state {
            DeliveryState::DeadLettered => {
                v1::GetQueuedEventResponse { state: EventState::Dead.into(), ..response }
            }
            DeliveryState::Leased { expires_at_ms } => v1::GetQueuedEventResponse {
                state: EventState::Leased.into(),
                worker: queued_event.worker.clone(),
                until_ms: *expires_at_ms,
                ..response
            },
            DeliveryState::Waiting { available_at_ms } if *available_at_ms > now_ms => {
                v1::GetQueuedEventResponse {
                    state: EventState::Delayed.into(),
                    until_ms: *available_at_ms,
                    ..response
                }
            }
            DeliveryState::Waiting { .. } => match blocking_event {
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

    /// Returns the events that are waiting for their own delivery time, the earliest first.
    pub(super) fn scheduled_events(&self, now_ms: u64) -> Vec<v1::ScheduledEvent> {
        let events = self.events.values().map(|QueuedEvent { lane, event, .. }| v1::ScheduledEvent {
            lane: Some((*lane).into()),
            offset: event.offset,
            deliver_at_ms: delivery_time_ms(event),
        });
        let mut events: Vec<_> = events.filter(|event| event.deliver_at_ms > now_ms).collect();
        events.sort_by_key(|event| event.deliver_at_ms);
        events
    }

    /// Requeues up to `limit` dead events, or all if it is 0. Returns how many.
    pub(super) fn redrive(&mut self, limit: u32, now_ms: u64) -> u32 {
        let limit = if limit == 0 { usize::MAX } else { limit as usize };
        let mut redriven_count = 0;
        for queued_event in
            self.events.values_mut().filter(|queued_event| queued_event.is_dead_lettered()).take(limit)
        {
            (queued_event.delivery_attempts, queued_event.state) =
                (0, DeliveryState::Waiting { available_at_ms: now_ms });
            queued_event.lease_token = Bytes::new();
            redriven_count += 1;
        }
        redriven_count
    }

    /// Moves the queue to another position and discards its unfinished events.
    pub(super) fn reset(&mut self, new_cursor: Cursor) -> Result<(), ApiError> {
        self.ensure_no_leases()?;
        self.cursor = new_cursor;
        self.events.clear();
        Ok(())
    }

    pub(super) fn ensure_no_leases(&self) -> Result<(), ApiError> {
        let is_leased =
            |queued_event: &QueuedEvent| matches!(queued_event.state, DeliveryState::Leased { .. });
        if self.events.values().any(is_leased) {
            return Err(ApiError::new(Reason::GroupInUse, "the queue has events leased to workers"));
        }
        Ok(())
    }

    /// Returns the position after the last event read from the stream.
    pub(super) fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    pub(super) fn describe(&self, now_ms: u64) -> v1::Group {
        let mut counts = v1::QueueCounts::default();
        for queued_event in self.events.values() {
            match queued_event.state {
                DeliveryState::DeadLettered => counts.dead += 1,
                DeliveryState::Leased { .. } => counts.leased += 1,
                DeliveryState::Waiting { .. } if delivery_time_ms(&queued_event.event) > now_ms => {
                    counts.scheduled += 1
                }
                DeliveryState::Waiting { available_at_ms } => {
                    counts.delayed += u64::from(available_at_ms > now_ms)
                }
            }
        }
        let unfinished_count =
            self.events.values().filter(|queued_event| !queued_event.is_dead_lettered()).count();
        v1::Group {
            scope: v1::GroupScope::Region.into(),
            cursor: self.cursor.to_bytes().into(),
            lag: Some(v1::GroupLag {
                events: unfinished_count as u64 - counts.scheduled,
                ..v1::GroupLag::default()
            }),
            created_ms: self.created_at_ms,
            queue: Some(self.settings.clone()),
            queue_counts: Some(counts),
            ..v1::Group::default()
        }
    }
}

/// Returns an event's own delivery time, or 0 if it has none.
fn delivery_time_ms(event: &v1::StoredEvent) -> u64 {
    let header = event.headers.iter().rfind(|header| header.key == DELIVER_AT_HEADER);
    header.and_then(|header| parse_delivery_time(header.value.as_ref()?).ok()).map_or(0, |time| time.0)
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
