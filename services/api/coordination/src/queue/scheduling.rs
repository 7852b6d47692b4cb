//! Moves a work queue's events into its schedule, and turns them into jobs at their delivery time.
//!
//! A lane records a scheduled event as settled, so the event holds back neither the lane's floor nor the reader. In a
//! key-ordered queue, the later events of its key follow it into the schedule, each with a later time than the last.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_batch::{DELIVER_AT_HEADER, parse_delivery_time};
use meridian_types::{Cursor, Lane, Offset, Timestamp};
use meridian_wire::v1;
use v1::get_queued_event_response::State;

use super::jobs::{EventPosition, Job, JobSource, JobState, KeyHash};
use super::lanes::LaneFilter;
use super::schedule::ScheduleCounts;
use super::schedule_page::{ScheduleEntry, ScheduleKey};
use super::{EventContent, MAX_BLOCKED_EVENTS, Queue, key_hash};
use crate::group::CurrentTime;

/// Number of due events that become jobs at once. Their rows then fit into one frame, so a crash cannot duplicate them.
pub(super) const DUE_JOBS_PER_STEP: usize = 128;
/// Due events of a key-ordered queue stay in the schedule while this many events wait for a key or a worker.
const MAX_JOBS_WAITING_IN_KEY_ORDER: usize = 2 * MAX_BLOCKED_EVENTS;
/// Limits a wait for a delivery time, so that a distant one cannot overflow an `Instant`.
const MAX_WAKE_DELAY: Duration = Duration::from_secs(3600);

/// Returns the time that an event's header names. A malformed value, which only a publish that was not checked can
/// store, names none.
pub fn delivery_time(event: &v1::StoredEvent) -> Option<Timestamp> {
    let header = event.headers.iter().rfind(|header| header.key == DELIVER_AT_HEADER)?;
    parse_delivery_time(header.value.as_ref()?).ok()
}

impl Queue {
    /// Schedules those of a lane's new events that can be scheduled before they reach the front of the buffer.
    pub(super) fn schedule_new_events(&mut self, lane: Lane, events: &[v1::StoredEvent], now: CurrentTime) {
        for event in events {
            let Some(due_at) = self.future_delivery_time(event, now) else { continue };
            self.has_read_delivery_times = true;
            let position = EventPosition { lane, offset: Offset(event.offset) };
            let outlasts_delay =
                Duration::from_millis(due_at.0 - now.wall_time.0) >= self.settings.delivery_delay;
            if !self.settings.ordered_by_key && outlasts_delay && self.can_settle_unread_event(position) {
                self.add_to_schedule(position, due_at, None);
            }
        }
    }

    /// Settles events that do not match the queue's filter. Call it before they are passed to [`Queue::on_events`]. An
    /// event too far ahead of the lane's floor stays unsettled, so the filter must be applied again at delivery.
    ///
    /// Returns the number of events that were settled.
    pub fn exclude_events(&mut self, lane: Lane, offsets: impl IntoIterator<Item = Offset>) -> u64 {
        let mut settled_count = 0;
        for offset in offsets {
            if self.can_settle_unread_event(EventPosition { lane, offset }) {
                self.update_lane(lane, |lane_state| lane_state.progress.settle(offset));
                settled_count += 1;
            }
        }
        settled_count
    }

    fn can_settle_unread_event(&mut self, position: EventPosition) -> bool {
        let lane_state = self.lane_state_mut(position.lane);
        position.offset >= lane_state.next_read_offset
            && lane_state.progress.is_in_bitmap_range(position.offset)
            && !lane_state.progress.is_settled(position.offset)
            && self.jobs.get(&position).is_none()
            && !self.blocked_events.contains_key(&position)
    }

    /// Schedules the waiting events at the front of the buffers, which a worker's request would otherwise do.
    pub fn schedule_buffered_events(&mut self, now: CurrentTime) {
        if self.has_read_delivery_times || self.schedule.has_keys() {
            self.next_never_leased_event(&LaneFilter::default(), false, now, &mut None);
        }
    }

    /// Returns an event's delivery time if the queue must wait for it.
    fn future_delivery_time(&self, event: &v1::StoredEvent, now: CurrentTime) -> Option<Timestamp> {
        delivery_time(event).filter(|time| *time > now.wall_time && !self.ignores_delivery_times)
    }

    /// Whether an event must wait for its own delivery time or that of its key.
    pub fn must_schedule(&self, event: &v1::StoredEvent, now: CurrentTime) -> bool {
        self.future_delivery_time(event, now).is_some()
            || self.schedule.has_keys()
                && self.schedule_key(event).is_some_and(|key| self.schedule.last_time_of_key(key).is_some())
    }

    fn schedule_key(&self, event: &v1::StoredEvent) -> Option<ScheduleKey> {
        let key = event.key.as_ref().filter(|_| self.settings.ordered_by_key);
        Some(ScheduleKey::new(key_hash(key)?, key?))
    }

    /// Schedules a lane's first buffered event if it must wait. Returns whether it did.
    pub(super) fn schedule_first_buffered_event(&mut self, lane: Lane, now: CurrentTime) -> bool {
        let first = self.lanes.get(&lane).and_then(|lane_state| lane_state.read_ahead_buffer.front());
        if !first.is_some_and(|first| self.must_schedule(&first.event, now)) {
            return false;
        }
        let Some(EventContent { event, .. }) = self.pop_buffered_event(lane) else { return false };
        let (own_time, key) = (self.future_delivery_time(&event, now), self.schedule_key(&event));
        if let Some(key) = key.filter(|key| self.schedule.last_time_of_key(*key).is_none()) {
            self.schedule_blocked_events(key);
        }
        let position = EventPosition { lane, offset: Offset(event.offset) };
        self.add_to_schedule(position, own_time.unwrap_or_default(), key);
        true
    }

    /// Moves the blocked events of a key into the schedule, as due. They are only in memory, so after a restart they
    /// would otherwise follow the event that is scheduled next.
    fn schedule_blocked_events(&mut self, key: ScheduleKey) {
        for position in self.per_key_ordering.events_of_key(key.hash) {
            if let Some(blocked) = self.blocked_events.remove(&position) {
                self.blocked_event_bytes -= blocked.content.as_deref().map_or(0, EventContent::memory_bytes);
                self.release_key(Some(key.hash), position);
                self.add_to_schedule(position, Timestamp::default(), Some(key));
            }
        }
    }

    fn add_to_schedule(&mut self, position: EventPosition, own_time: Timestamp, key: Option<ScheduleKey>) {
        let key_time = key.and_then(|key| self.schedule.last_time_of_key(key));
        let due_at = key_time.map_or(own_time, |time| own_time.max(Timestamp(time.0.saturating_add(1))));
        self.schedule.add(position.lane, ScheduleEntry { offset: position.offset, due_at, key });
        self.update_lane(position.lane, |lane_state| lane_state.progress.settle(position.offset));
    }

    /// Turns some due events into jobs for a worker of `lanes`. Store the result as a change of its own, and then call
    /// [`Queue::lease_events`].
    pub fn release_due_events(&mut self, lanes: &LaneFilter, now: CurrentTime) {
        if self.schedule.is_empty() {
            return;
        }
        self.requested_lanes.record_request(lanes, |lane| self.lanes.contains_key(lane), now.instant);
        let mut remaining = DUE_JOBS_PER_STEP.min(self.jobs.free_capacity());
        while remaining > 0
            && let Some((_, lane)) = self.next_scheduled(lanes).filter(|(time, _)| *time <= now.wall_time)
        {
            // Key order needs the exact order of times. Other queues take all due events of a page, and rewrite it once.
            let next_time =
                self.schedule.earliest_in_other_pages(lane, |lane| self.releases_lane(lane, lanes));
            let until = next_time
                .filter(|_| self.settings.ordered_by_key)
                .map_or(now.wall_time, |time| time.min(now.wall_time));
            for entry in self.schedule.take_due(lane, until, remaining) {
                remaining -= 1;
                self.create_due_job(
                    EventPosition { lane, offset: entry.offset },
                    entry.key.map(|key| key.hash),
                    now,
                );
            }
        }
    }

    fn create_due_job(&mut self, position: EventPosition, key: Option<KeyHash>, now: CurrentTime) {
        if position.offset < self.lane_state_mut(position.lane).first_untrimmed_offset {
            self.update_lane(position.lane, |lane_state| {
                lane_state.progress.mark_settled_event_lost(position.offset)
            });
            return;
        }
        let mut job = Job::new(key);
        (job.source, job.state, job.lease_id) = (JobSource::Schedule, JobState::Due, self.next_lease_id(now));
        self.requeue_settled_event(position, job);
    }

    /// Whether a request for `lanes` releases the due events of `lane`. In a key-ordered queue, a key's earlier event can
    /// be in a lane of another worker.
    fn releases_lane(&self, lane: Lane, lanes: &LaneFilter) -> bool {
        match self.settings.ordered_by_key {
            true => self.requested_lanes.is_origin_requested(lane.origin),
            false => lanes.matches(lane),
        }
    }

    /// Returns the time and lane of the next event to release for `lanes`. `None` while enough jobs are waiting.
    fn next_scheduled(&self, lanes: &LaneFilter) -> Option<(Timestamp, Lane)> {
        let next = self.schedule.earliest(|lane| self.releases_lane(lane, lanes))?;
        let waiting_jobs =
            self.per_key_ordering.blocked_event_count() + self.jobs_to_retry.count(&LaneFilter::default());
        let has_room = self.jobs.has_capacity()
            && self.jobs_to_retry.count(lanes) < DUE_JOBS_PER_STEP
            && (!self.settings.ordered_by_key || waiting_jobs < MAX_JOBS_WAITING_IN_KEY_ORDER);
        has_room.then_some(next)
    }

    /// Returns when [`Queue::release_due_events`] next has work.
    pub(super) fn next_release_at(&self, lanes: &LaneFilter, now: CurrentTime) -> Option<Instant> {
        let (time, _) = self.next_scheduled(lanes)?;
        Some(now.instant + Duration::from_millis(time.0.saturating_sub(now.wall_time.0)).min(MAX_WAKE_DELAY))
    }

    /// Adds the scheduled events of a backup. Skips those that the queue already tracks or will read from the stream.
    pub(super) fn restore_schedule(&mut self, jobs: &[(EventPosition, v1::StoredJob)]) {
        let mut entries_by_lane: BTreeMap<Lane, BTreeMap<Offset, ScheduleEntry>> = BTreeMap::new();
        for (position, job) in jobs.iter().filter(|(_, job)| job.state() == v1::stored_job::State::Scheduled)
        {
            if self.is_settled(*position) && self.jobs.get(position).is_none() {
                let key = job.key.map(|hash| ScheduleKey { hash: KeyHash::new(hash), check: job.key_check });
                let entry = ScheduleEntry { offset: position.offset, due_at: Timestamp(job.until_ms), key };
                entries_by_lane.entry(position.lane).or_default().insert(position.offset, entry);
            }
        }
        for (lane, mut entries) in entries_by_lane {
            let (Some(&first), Some(&last)) = (entries.keys().next(), entries.keys().next_back()) else {
                continue;
            };
            for existing in self.schedule.entries_in(lane, first..=last) {
                entries.remove(&existing.offset);
            }
            self.lane_state_mut(lane);
            entries.into_values().for_each(|entry| self.schedule.add(lane, entry));
        }
    }

    /// Takes back a stored entry whose event a crash left unsettled. The reader will find the event again, unless that
    /// would put it behind a later event of its key.
    pub(super) fn recover_schedule_entry(&mut self, lane: Lane, entry: ScheduleEntry) {
        let is_followed = entry.key.and_then(|key| self.schedule.last_time_of_key(key)) > Some(entry.due_at);
        if is_followed && self.can_settle_unread_event(EventPosition { lane, offset: entry.offset }) {
            self.schedule.add(lane, entry);
            self.update_lane(lane, |lane_state| lane_state.progress.settle(entry.offset));
        }
    }

    /// Whether the event is in the schedule, or has left it and was never leased.
    pub fn is_scheduled(&self, position: EventPosition) -> bool {
        self.jobs.get(&position).is_some_and(|job| job.state == JobState::Due)
            || self.schedule.entries_in(position.lane, position.offset..=position.offset).next().is_some()
    }

    /// Drops the buffered events that a restore has settled or turned into jobs.
    pub(super) fn drop_restored_events_from_buffers(&mut self) {
        for lane in self.buffered_lanes.clone() {
            let buffered: Vec<EventContent> = std::iter::from_fn(|| self.pop_buffered_event(lane)).collect();
            for content in buffered {
                let position = EventPosition { lane, offset: Offset(content.event.offset) };
                if !self.is_settled(position) && self.jobs.get(&position).is_none() {
                    self.buffer_usage.event_count += 1;
                    self.buffer_usage.bytes += content.memory_bytes();
                    self.buffered_lanes.insert(lane);
                    self.update_lane(lane, |lane_state| lane_state.read_ahead_buffer.push_back(content));
                }
            }
        }
    }

    pub fn has_scheduled_events(&self) -> bool {
        !self.schedule.is_empty()
    }

    /// Like [`Queue::settled_cursor`], but stops at events that are in the schedule or have come from it.
    pub fn unfinished_cursor(&self) -> Cursor {
        let mut cursor = self.settled_cursor();
        let job_count = if self.jobs.counts().due_jobs > 0 { usize::MAX } else { 0 };
        let due_jobs = self.jobs.iter().take(job_count).filter(|(_, job)| job.source == JobSource::Schedule);
        let due_jobs = due_jobs.map(|(position, _)| (position.lane, position.offset));
        for (Lane { origin, partition, .. }, offset) in self.schedule.first_offsets().chain(due_jobs) {
            if offset < cursor.next(origin, partition) {
                cursor.set(origin, partition, offset);
            }
        }
        cursor
    }

    /// Counts the schedule's events. `first_retained` overrides the offsets that the queue has recorded.
    pub(super) fn schedule_counts(&self, first_retained: &BTreeMap<Lane, Offset>) -> ScheduleCounts {
        let now = self.jobs.clock.wall_time(self.jobs.clock.now());
        self.schedule.counts(now, |lane| self.first_retained_offset(lane, first_retained))
    }

    /// Returns the first `limit` events that wait for their delivery time.
    pub fn scheduled_events(&self, limit: usize, now: CurrentTime) -> Vec<v1::ScheduledEvent> {
        let first_retained = |lane| self.first_retained_offset(lane, &BTreeMap::new());
        let to_message = |(time, position): (Timestamp, EventPosition)| v1::ScheduledEvent {
            lane: Some(position.lane.into()),
            offset: position.offset.0,
            deliver_at_ms: time.0,
        };
        self.schedule.next_waiting(limit, now.wall_time, first_retained).into_iter().map(to_message).collect()
    }

    /// Returns `None` if the event is not in the schedule.
    pub(super) fn scheduled_event_status(
        &self,
        position: EventPosition,
    ) -> Option<v1::GetQueuedEventResponse> {
        let entry = self.schedule.entries_in(position.lane, position.offset..=position.offset).next()?;
        if position.offset < self.first_retained_offset(position.lane, &BTreeMap::new()) {
            return Some(deleted_before_delivery_status());
        }
        let is_due = entry.due_at <= self.jobs.clock.wall_time(self.jobs.clock.now());
        let active =
            entry.key.filter(|_| is_due).and_then(|key| self.per_key_ordering.active_event_for_key(key.hash));
        let behind = active.or_else(|| self.schedule.first_of_key_before(entry));
        let state = match behind {
            Some(_) => State::BehindKey,
            None if is_due => State::Waiting,
            None => State::Delayed,
        };
        Some(v1::GetQueuedEventResponse {
            state: state.into(),
            until_ms: if is_due { 0 } else { entry.due_at.0 },
            behind: behind.map(|behind| behind.offset.0),
            behind_lane: behind.map(|behind| behind.lane.into()),
            ..v1::GetQueuedEventResponse::default()
        })
    }
}

/// Returns the status of a scheduled event that the stream no longer has.
pub fn deleted_before_delivery_status() -> v1::GetQueuedEventResponse {
    let reason =
        "retention, a trim or compaction deleted the event while it waited for its delivery time".to_owned();
    v1::GetQueuedEventResponse { state: State::Lost.into(), reason, ..v1::GetQueuedEventResponse::default() }
}
