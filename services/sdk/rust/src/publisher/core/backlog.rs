//! Queues the events that have idempotency keys, and sends them in `PublishOnce` calls, one call at a time.
//!
//! The backlog is in submission order, and its first event always has a key. Events without one join it while it is not
//! empty, and move to their partitions when they reach the front. A call starts only once the partitions' events are
//! resolved, and events stay in the backlog until they are resolved.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_batch::{BatchBuilder, BatchLimits, Codec, Event, MAX_TIMESTAMP_MS};
use meridian_types::{Hlc, Lane, Offset, Partition, StreamId};
use meridian_wire::backoff::{apply_jitter, exponential_delay};
use meridian_wire::fault::{self, CallFailure};
use meridian_wire::v1::event_result::Result as Outcome;
use meridian_wire::{ApiError, MAX_PUBLISH_EVENTS, MAX_PUBLISH_HEADERS, Message as _, Reason, v1};

use super::failover::is_region_removal_error;
use super::repartition::MAX_CONSECUTIVE_CONTRACT_VIOLATIONS;
use super::response::STREAM_RECREATION_TIMEOUT;
use super::{BatchPosition, PublisherCore};
use crate::client::{NodeIndex, PublishOnceFailure};
use crate::publisher::error::{PublishError, Stored};
use crate::publisher::event::PreparedEvent;
use crate::publisher::partition::DiscardedBatch;
use crate::publisher::receipt::BatchWaiters;

/// Maximum size of a call, unless its first event is larger. Only one call is in flight, so this limits the throughput.
const MAX_CALL_BYTES: usize = 4_000_000;

enum Content {
    Idempotent(v1::IdempotentEvent),
    Ordinary(Event, Option<Partition>),
}

struct QueuedEvent<W> {
    content: Content,
    waiters: W,
    /// Whether a call that has ended may have stored the event.
    may_be_stored: bool,
}

pub(super) struct Backlog<W> {
    events: VecDeque<QueuedEvent<W>>,
    /// The call in flight contains this many events from the front.
    in_flight_count: usize,
    /// Number of consecutive calls that had to be repeated after a delay.
    retry_count: u32,
    /// Number of consecutive calls that were rejected because of an invalid event.
    violation_count: u32,
}

impl<W> Default for Backlog<W> {
    fn default() -> Self {
        Self { events: VecDeque::new(), in_flight_count: 0, retry_count: 0, violation_count: 0 }
    }
}

impl<W> Backlog<W> {
    pub(super) fn waiters(&self) -> impl Iterator<Item = &W> {
        self.events.iter().map(|event| &event.waiters)
    }

    pub(super) fn possibly_stored_count(&self) -> usize {
        self.in_flight_count
            + self.events.iter().skip(self.in_flight_count).filter(|event| event.may_be_stored).count()
    }

    /// Gives up on the call in flight, if any.
    pub(super) fn abandon_call(&mut self) {
        let in_flight_count = std::mem::take(&mut self.in_flight_count);
        self.events.iter_mut().take(in_flight_count).for_each(|event| event.may_be_stored = true);
    }

    /// Removes all events, or only those that may be stored.
    pub(super) fn discard(&mut self, only_possibly_stored: bool) -> Vec<DiscardedBatch<W>> {
        self.abandon_call();
        let (discarded, kept): (VecDeque<_>, _) =
            self.events.drain(..).partition(|event| event.may_be_stored || !only_possibly_stored);
        self.events = kept;
        let to_batch = |event: QueuedEvent<W>| DiscardedBatch {
            waiters: event.waiters,
            event_count: 1,
            send_attempts: event.may_be_stored.into(),
        };
        discarded.into_iter().map(to_batch).collect()
    }
}

/// The action for an event for which the node has returned an error.
enum Verdict {
    /// Another event caused the error.
    Resend,
    RetryAfter(Duration),
    Fail(PublishError),
}

impl<W: BatchWaiters> PublisherCore<W> {
    /// Whether all further events must be queued with [`PublisherCore::push_to_backlog`].
    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.events.is_empty()
    }

    /// Queues an event that has an idempotency key, or must wait for one that has.
    pub(in crate::publisher) fn push_to_backlog(
        &mut self,
        now: Instant,
        PreparedEvent { event, partition, idempotency_key }: PreparedEvent,
        waiter: W::EventEntry,
    ) -> Result<W::ResultHandle, PublishError> {
        self.check_accepts_events(partition)?;
        let limits = BatchLimits { max_event_bytes: self.settings.max_event_bytes, ..BatchLimits::DEFAULT };
        if event.payload_bytes() > limits.max_event_bytes
            || event.headers.len() > limits.max_headers_per_event
            || event.timestamp.0 > MAX_TIMESTAMP_MS.cast_unsigned()
        {
            // The builder describes the fault.
            BatchBuilder::new(Codec::None).with_limits(limits).push(&event).map_err(PublishError::Event)?;
        }
        let content = match idempotency_key {
            Some(idempotency_key) => {
                let Event { key, value, headers, timestamp } = event;
                let event = v1::Event {
                    key,
                    value,
                    headers: headers
                        .into_iter()
                        .map(|header| v1::Header { key: header.key, value: header.value })
                        .collect(),
                    timestamp_ms: Some(timestamp.0),
                    partition: partition.map(|partition| partition.0),
                };
                Content::Idempotent(v1::IdempotentEvent { idempotency_key, event: Some(event) })
            }
            None => Content::Ordinary(event, partition),
        };
        let mut waiters = W::default();
        let result_handle = waiters.add(waiter);
        self.backlog.events.push_back(QueuedEvent { content, waiters, may_be_stored: false });
        self.count_pending_event(now);
        Ok(result_handle)
    }

    pub(crate) fn is_idempotent_call_ready(&self) -> bool {
        self.has_backlog()
            && self.backlog.in_flight_count == 0
            && self.pending_event_count == self.backlog.events.len() as u64
    }

    /// Takes the next call, with its timeout. The caller must pass its result to
    /// [`PublisherCore::on_idempotent_result`], unless the publisher fails over.
    pub(crate) fn next_idempotent_call(&mut self) -> Option<(v1::PublishOnceRequest, Duration)> {
        // A retry takes no new events, because a failover would then have to fail those too.
        let is_retry = self.backlog.events.front().filter(|_| self.is_idempotent_call_ready())?.may_be_stored;
        let (mut events, mut call_bytes, mut header_count) = (Vec::new(), 0, 0);
        for queued in self.backlog.events.iter().take(MAX_PUBLISH_EVENTS) {
            let Content::Idempotent(event) = &queued.content else { break };
            call_bytes += event.encoded_len();
            header_count += event.event.as_ref().map_or(0, |event| event.headers.len());
            let is_full = call_bytes > MAX_CALL_BYTES || header_count > MAX_PUBLISH_HEADERS;
            if (is_full && !events.is_empty()) || (is_retry && !queued.may_be_stored) {
                break;
            }
            events.push(event.clone());
        }
        self.backlog.in_flight_count = events.len();
        let request = v1::PublishOnceRequest {
            stream: Some(self.settings.stream.clone()),
            events,
            durability: Some(self.durability.to_wire()),
            deadline_ms: self.durability.deadline_ms(),
            stream_id: self.settings.stream_id.0,
        };
        Some((request, self.settings.response_timeout))
    }

    /// Applies the result of the call in flight. Returns the delay before the next call.
    pub(crate) fn on_idempotent_result(
        &mut self,
        now: Instant,
        node: NodeIndex,
        result: Result<v1::PublishResponse, PublishOnceFailure>,
    ) -> Duration {
        if self.fatal_error.is_some() {
            return Duration::ZERO;
        }
        let event_count = self.backlog.in_flight_count;
        let retry_after = match result {
            Ok(response) if response.results.len() == event_count => {
                self.apply_results(now, node, response.results)
            }
            Ok(response) => {
                let fault = format!("received {} results for {event_count} events", response.results.len());
                self.fail_all(now, PublishError::Protocol(fault));
                None
            }
            Err(PublishOnceFailure::Refused(error)) => {
                let result = v1::EventResult { result: Some(Outcome::Error(error.into())), duplicate: false };
                self.apply_results(now, node, vec![result; event_count])
            }
            Err(PublishOnceFailure::Interrupted(fault)) => {
                self.backlog.abandon_call();
                self.on_transient_error(node, &fault);
                Some(Duration::ZERO)
            }
        };
        self.release_ordinary_events(now);
        let Some(retry_after) = retry_after else {
            self.backlog.retry_count = 0;
            return Duration::ZERO;
        };
        let delay =
            exponential_delay(self.settings.min_backoff, self.settings.max_backoff, self.backlog.retry_count);
        self.backlog.retry_count = self.backlog.retry_count.saturating_add(1);
        apply_jitter(delay, &mut self.rng).max(retry_after)
    }

    /// Resolves the events in flight, except those to send again. Returns the minimum delay if a backoff is needed.
    fn apply_results(
        &mut self,
        now: Instant,
        node: NodeIndex,
        results: Vec<v1::EventResult>,
    ) -> Option<Duration> {
        let (event_count, mut unresolved) = (std::mem::take(&mut self.backlog.in_flight_count), Vec::new());
        let (mut retry_after, mut has_violation, mut regions) = (None, false, Arc::<[String]>::default());
        for (index, v1::EventResult { result, duplicate }) in results.into_iter().enumerate() {
            let Some(mut event) = self.backlog.events.pop_front() else { break };
            let result = match result {
                Some(Outcome::Position(position)) => {
                    (self.last_progress_at, self.stream_missing_since) = (now, None);
                    self.region_health.on_result(now, None);
                    self.node_errors.clear();
                    parse_position(position, duplicate, &mut regions)
                }
                Some(Outcome::Error(error)) => {
                    self.region_health.on_result(now, Some(&error));
                    match self.judge_error(now, node, (index, &mut event.may_be_stored), &error) {
                        Verdict::Fail(error) => Err(error),
                        Verdict::Resend => {
                            has_violation = true;
                            unresolved.push(event);
                            continue;
                        }
                        Verdict::RetryAfter(delay) => {
                            retry_after = retry_after.max(Some(delay));
                            unresolved.push(event);
                            continue;
                        }
                    }
                }
                None => Err(PublishError::Protocol("an event has no result".to_owned())),
            };
            self.record_outcome(event.waiters, 1, result);
        }
        self.backlog.violation_count =
            if has_violation { self.backlog.violation_count.saturating_add(1) } else { 0 };
        let has_stalled = unresolved.len() == event_count;
        unresolved.into_iter().rev().for_each(|event| self.backlog.events.push_front(event));
        retry_after.or(has_stalled.then_some(Duration::ZERO))
    }

    /// Handles the error of the event at `index` in its call, and updates whether the event may be stored.
    fn judge_error(
        &mut self,
        now: Instant,
        node: NodeIndex,
        (index, may_be_stored): (usize, &mut bool),
        wire_error: &v1::Error,
    ) -> Verdict {
        let error = ApiError::from_message(wire_error);
        let number = |key: &str| error.metadata.get(key).and_then(|text| text.parse::<u64>().ok());
        let is_transient =
            matches!(fault::classify_embedded_error(wire_error), CallFailure::Retryable { .. })
                || matches!(error.reason, Reason::Internal | Reason::Damaged);
        let should_retry = match error.reason {
            _ if is_transient => {
                *may_be_stored |= !is_region_removal_error(wire_error);
                true
            }
            Reason::StreamNotFound => {
                now < *self.stream_missing_since.get_or_insert(now) + STREAM_RECREATION_TIMEOUT
            }
            Reason::StreamRecreated => {
                number("stream_id").zip(number("partitions")).is_some_and(|(id, partitions)| {
                    self.on_stream_metadata(now, StreamId(id), u32::try_from(partitions).unwrap_or(0));
                    !*may_be_stored
                })
            }
            // This region no longer stores the stream.
            _ => self.settings.can_fail_over && error.allowed_regions().is_some(),
        };
        if should_retry {
            self.node_errors.record_rejection(node, error.to_string());
            return Verdict::RetryAfter(error.retry_after.unwrap_or_default());
        }
        // The message describes only the first invalid event, so the others are sent again while that is affordable.
        let is_listed = |indexes: &String| indexes.split(',').any(|listed| listed.parse() == Ok(index));
        let fails_with_first = self.backlog.violation_count >= MAX_CONSECUTIVE_CONTRACT_VIOLATIONS
            && error.metadata.get("event_indexes").is_some_and(is_listed);
        if number("event_index").is_some_and(|first| first != index as u64) && !fails_with_first {
            return Verdict::Resend;
        }
        let is_key_reused =
            error.metadata.get("cause").is_some_and(|cause| cause == "idempotency_key_reused");
        let stored = if *may_be_stored && !is_key_reused { Stored::Unknown } else { Stored::No };
        Verdict::Fail(PublishError::Refused { error, stored })
    }

    /// Moves the events without an idempotency key from the front of the backlog to their partitions.
    pub(super) fn release_ordinary_events(&mut self, now: Instant) {
        while let Some(QueuedEvent { content: Content::Ordinary(event, partition), waiters, .. }) =
            self.backlog.events.pop_front_if(|event| matches!(event.content, Content::Ordinary(..)))
        {
            let push = |entry| Ok(self.push(now, &event, partition, entry)?.result_handle);
            match waiters.to_entries(now).into_iter().map(push).collect::<Result<Vec<_>, PublishError>>() {
                Ok(tickets) => {
                    self.pending_event_count -= 1;
                    waiters.redirect_to_new_batches(tickets);
                }
                Err(error) => self.record_outcome(waiters, 1, Err(error)),
            }
            self.should_wake_tasks = true;
        }
    }
}

/// Converts an event's position. It shares `regions`, the list of the previous event, if that is equal.
fn parse_position(
    position: v1::Position,
    is_duplicate: bool,
    regions: &mut Arc<[String]>,
) -> Result<BatchPosition, PublishError> {
    let lane =
        position.lane.ok_or_else(|| PublishError::Protocol("an acknowledgement has no lane".to_owned()))?;
    if regions[..] != position.regions[..] {
        *regions = position.regions.into();
    }
    Ok(BatchPosition {
        lane: Lane::try_from(&lane).map_err(|error| PublishError::Protocol(error.to_string()))?,
        first_offset: Offset(position.offset),
        hlc: Hlc(position.hlc),
        confirmed_regions: Arc::clone(regions),
        unconfirmed_region_count: position.missing_regions,
        is_duplicate,
    })
}
