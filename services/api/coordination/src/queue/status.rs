//! Read-only queries on a queue: its cursor, counts, workers and the status of single events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_types::{Cursor, Hlc, Partition, StreamId, Timestamp};
use meridian_wire::v1;
use v1::get_queued_event_response::State;

use super::arrival_times::ArrivalTimes;
use super::jobs::{EventPosition, Job, JobState, KeyHash};
use super::losses::LossCertainty;
use super::schedule::ScheduleCounts;
use super::string_pool::worker_name_from_key;
use super::{Queue, key_hash};
use crate::group::CurrentTime;
use crate::queue_settings::saturating_millis;
use crate::subscription::OriginFilter;

impl Queue {
    /// Returns the position before which all events are settled, which includes those in the schedule.
    pub fn settled_cursor(&self) -> Cursor {
        let mut cursor = self.start_cursor.clone();
        for (lane, lane_state) in &self.lanes {
            cursor.set(lane.origin, lane.partition, lane_state.progress.first_unsettled_offset());
        }
        cursor
    }

    /// Returns the number of retained, settled events after the cursor, by partition.
    pub fn settled_counts_after_cursor(&self, origins: &OriginFilter) -> BTreeMap<Partition, u64> {
        let mut settled_counts = BTreeMap::new();
        for (lane, lane_state) in self.lanes.iter().filter(|(lane, _)| origins.matches(**lane)) {
            *settled_counts.entry(lane.partition).or_default() +=
                lane_state.progress.settled_count_from(lane_state.first_retained_offset);
        }
        settled_counts
    }

    /// Returns the workers that hold leases, by name, with each one's lease count and last activity.
    pub fn lease_holders(&self) -> BTreeMap<Arc<str>, (u32, Instant)> {
        let mut workers_by_name: BTreeMap<Arc<str>, (u32, Instant)> = BTreeMap::new();
        for (worker, leases, last_seen) in self.jobs.lease_holders() {
            let worker_totals =
                workers_by_name.entry(worker_name_from_key(worker).into()).or_insert((0, last_seen));
            *worker_totals = (worker_totals.0 + leases, worker_totals.1.max(last_seen));
        }
        workers_by_name
    }

    /// Returns the number of workers that hold a lease or have polled recently.
    pub fn worker_count(&self, now: Instant) -> usize {
        self.recent_workers.count(self.jobs.lease_holders().map(|(worker, ..)| worker), now)
    }

    /// Returns the worker that polled last, and the time of that poll.
    pub fn last_worker_poll(&self) -> Option<(&str, Instant)> {
        self.last_worker_poll.as_ref().map(|(worker, polled_at)| (worker_name_from_key(worker), *polled_at))
    }

    /// Returns the time since workers last used the queue, or zero if that is unknown.
    ///
    /// Also returns zero while events are waiting to be dead-lettered. This stops another region from taking over the
    /// queue as idle and publishing those dead letters a second time.
    pub fn idle_time(&self, now: CurrentTime) -> Duration {
        let idle_since = self.last_active_at.filter(|_| !self.has_failed_jobs());
        idle_since.map_or(Duration::ZERO, |idle_since| now.instant.saturating_duration_since(idle_since))
    }

    /// Whether any jobs are waiting to be dead-lettered.
    pub fn has_failed_jobs(&self) -> bool {
        !self.jobs.failed_jobs().is_empty()
    }

    /// Whether the queue has no jobs and no scheduled events, and therefore no timers.
    pub fn is_idle(&self) -> bool {
        self.jobs.is_empty() && self.schedule.is_empty()
    }

    /// Returns the earliest deadline of any lease or delay.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.jobs.next_deadline()
    }

    /// Returns the number of the queue's events in each state. A dead letter counts as lost if `is_deleted` returns
    /// true for its dead-letter stream.
    pub fn counts(&self, is_deleted: impl Fn(StreamId) -> bool) -> v1::QueueCounts {
        self.counts_with(self.schedule_counts(&BTreeMap::new()), is_deleted)
    }

    pub(super) fn counts_with(
        &self,
        schedule: ScheduleCounts,
        is_deleted: impl Fn(StreamId) -> bool,
    ) -> v1::QueueCounts {
        let (job_counts, failed_count) = (self.jobs.counts(), self.jobs.failed_jobs().len() as u64);
        let lost_dead_letters =
            self.dead_letter_state.streams.iter().filter(|(stream, _)| is_deleted(**stream));
        let lost_dead_letters: u64 = lost_dead_letters.map(|(_, record)| record.retained_count()).sum();
        v1::QueueCounts {
            leased: job_counts.leased_jobs,
            delayed: job_counts.delayed_jobs,
            behind_keys: self.per_key_ordering.blocked_event_count() as u64,
            dead: self.dead_letter_count() - lost_dead_letters + failed_count,
            redriven: job_counts.redriven_jobs,
            lost: lost_dead_letters,
            dropped: self.lost_event_count() + schedule.deleted,
            scheduled: schedule.waiting,
            due: schedule.due + job_counts.due_jobs,
        }
    }

    /// Returns the position of another event with the same key that must be settled before the event at `position` can
    /// be leased. Always `None` unless the queue is ordered by key.
    fn blocking_event(&self, position: EventPosition, key: Option<KeyHash>) -> Option<EventPosition> {
        let active_event = key
            .filter(|_| self.settings.ordered_by_key)
            .and_then(|key| self.per_key_ordering.active_event_for_key(key));
        active_event.filter(|active_event| *active_event != position)
    }

    /// Returns an event's status. For a settled event, the queue does not know whether it was dead-lettered. For an
    /// event reported as waiting, the queue does not know whether the stream contains it.
    pub fn event_status(&self, position: EventPosition) -> v1::GetQueuedEventResponse {
        if let Some(status) = self.scheduled_event_status(position) {
            return status;
        }
        if let Some(loss) = self.find_loss(position) {
            let reason = match loss {
                LossCertainty::Certain => {
                    "retention, a trim or a skipped transaction removed the event before a worker \
                     processed it"
                }
                LossCertainty::Possible => {
                    "retention or a trim deleted unprocessed events near this offset; the queue no \
                     longer records whether this event was among them"
                }
            };
            let (state, reason) = (State::Lost.into(), reason.to_owned());
            return v1::GetQueuedEventResponse { state, reason, ..Default::default() };
        }
        if let Some(job) = self.jobs.get(&position) {
            return self.job_status(position, &job);
        }
        if self.is_settled(position) {
            return v1::GetQueuedEventResponse { state: State::Done.into(), ..Default::default() };
        }
        let find_buffered = || {
            let buffer = &self.lanes.get(&position.lane)?.read_ahead_buffer;
            let index =
                buffer.binary_search_by_key(&position.offset.0, |content| content.event.offset).ok()?;
            key_hash(buffer[index].event.key.as_ref())
        };
        let key = self.blocked_events.get(&position).map(|blocked| blocked.key_hash).or_else(find_buffered);
        waiting_event_status(self.blocking_event(position, key), v1::GetQueuedEventResponse::default())
    }

    /// Returns the end of an untried event's delivery delay, or `None` if the event is not delayed.
    pub fn delayed_until(
        &self,
        position: EventPosition,
        stored_at: Hlc,
        now: CurrentTime,
    ) -> Option<Timestamp> {
        let empty_arrival_times = ArrivalTimes::default();
        let arrivals = self
            .lanes
            .get(&position.lane)
            .map_or(&empty_arrival_times, |lane_state| &lane_state.arrival_times);
        let delay_end =
            arrivals.delivery_delay_start(position.offset, stored_at, now) + self.settings.delivery_delay;
        let remaining_delay = delay_end.saturating_duration_since(now.instant);
        (!remaining_delay.is_zero()).then(|| Timestamp(now.wall_time.0 + saturating_millis(remaining_delay)))
    }

    fn job_status(&self, position: EventPosition, job: &Job) -> v1::GetQueuedEventResponse {
        let status = v1::GetQueuedEventResponse {
            tries: job.tries.into(),
            reason: self.jobs.resolve_string(job.last_failure_reason).to_owned(),
            ..v1::GetQueuedEventResponse::default()
        };
        match job.state {
            JobState::WaitingForWorker | JobState::Due | JobState::LeaseExpired { .. } => {
                waiting_event_status(self.blocking_event(position, job.key_hash), status)
            }
            JobState::Leased { worker, expires_at } => v1::GetQueuedEventResponse {
                state: State::Leased.into(),
                worker: worker_name_from_key(self.jobs.resolve_string(worker)).to_owned(),
                until_ms: self.jobs.clock.wall_time(expires_at).0,
                ..status
            },
            JobState::Delayed { retry_at } => v1::GetQueuedEventResponse {
                state: State::Delayed.into(),
                until_ms: self.jobs.clock.wall_time(retry_at).0,
                ..status
            },
            JobState::Failed => v1::GetQueuedEventResponse { state: State::Dead.into(), ..status },
        }
    }
}

fn waiting_event_status(
    active_event: Option<EventPosition>,
    status: v1::GetQueuedEventResponse,
) -> v1::GetQueuedEventResponse {
    match active_event {
        None => v1::GetQueuedEventResponse { state: State::Waiting.into(), ..status },
        Some(active_event) => v1::GetQueuedEventResponse {
            state: State::BehindKey.into(),
            behind: Some(active_event.offset.0),
            behind_lane: Some(active_event.lane.into()),
            ..status
        },
    }
}
