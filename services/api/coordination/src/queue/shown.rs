//! Read-only queries on a queue: its cursor, counts, workers and the status of single events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_types::{Cursor, Hlc, Partition, StreamId, Timestamp};
use meridian_wire::v1;
use v1::get_queued_event_response::State;

use super::jobs::{Job, KeyHash, Place, Stand};
use super::losses::Loss;
use super::seen::Seen;
use super::texts::worker_name;
use super::{Queue, hash_of};
use crate::group::Now;
use crate::queue_settings::millis;

impl Queue {
    /// Returns the position before which all events are settled.
    pub fn cursor(&self) -> Cursor {
        let mut cursor = self.start.clone();
        for (lane, reading) in &self.lanes {
            cursor.set(lane.origin, lane.partition, reading.progress.floor());
        }
        cursor
    }

    /// Returns the number of retained, settled events after the cursor, by partition.
    pub fn settled_behind(&self) -> BTreeMap<Partition, u64> {
        let mut settled = BTreeMap::new();
        for (lane, reading) in &self.lanes {
            *settled.entry(lane.partition).or_default() += reading.progress.settled_from(reading.retained);
        }
        settled
    }

    /// Returns the workers that hold leases, by name, with each one's lease count and last activity.
    pub fn workers(&self) -> BTreeMap<Arc<str>, (u32, Instant)> {
        let mut by_name: BTreeMap<Arc<str>, (u32, Instant)> = BTreeMap::new();
        for (worker, events, heard) in self.jobs.workers() {
            let known = by_name.entry(worker_name(worker).into()).or_insert((0, heard));
            *known = (known.0 + events, known.1.max(heard));
        }
        by_name
    }

    /// Returns the worker that polled last, and the time of that poll.
    pub fn last_poll(&self) -> Option<(&str, Instant)> {
        self.last_poll.as_ref().map(|(worker, polled)| (worker_name(worker), *polled))
    }

    /// Time since workers last used the queue. Zero if unknown, and while dead letters are pending: a takeover would publish them twice.
    pub fn idle_time(&self, now: Now) -> Duration {
        let since = self.last_active.filter(|_| !self.has_dying());
        since.map_or(Duration::ZERO, |since| now.instant.saturating_duration_since(since))
    }

    /// Whether any jobs are waiting to be dead-lettered.
    pub fn has_dying(&self) -> bool {
        !self.jobs.dying().is_empty()
    }

    /// Whether the queue has no jobs, and therefore no timers.
    pub fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Returns the earliest deadline of any lease or delay.
    pub fn next_timer(&self) -> Option<Instant> {
        self.jobs.next_timer()
    }

    /// Returns the queue's counts by state. Dead letters in streams for which `is_deleted` holds count as lost.
    pub fn counts(&self, is_deleted: impl Fn(StreamId) -> bool) -> v1::QueueCounts {
        let (tally, dying) = (self.jobs.tally(), self.jobs.dying().len() as u64);
        let lost = self.letters.graves.iter().filter(|(stream, _)| is_deleted(**stream));
        let lost: u64 = lost.map(|(_, grave)| grave.left()).sum();
        v1::QueueCounts {
            leased: tally.leased,
            delayed: tally.delayed,
            behind_keys: self.keys.waiting() as u64,
            dead: self.dead() - lost + dying,
            redriven: tally.again,
            lost,
            dropped: self.dropped(),
        }
    }

    /// Returns the active event of `key`, if it blocks the event at `position`.
    fn goes_before(&self, place: Place, key: Option<KeyHash>) -> Option<Place> {
        let first = key.filter(|_| self.settings.ordered_by_key).and_then(|key| self.keys.first(key));
        first.filter(|first| *first != place)
    }

    /// Returns an event's status. The queue does not know whether a settled event was dead-lettered, or whether a
    /// waiting event exists.
    pub fn look_up(&self, place: Place) -> v1::GetQueuedEventResponse {
        if let Some(loss) = self.loss(place) {
            let reason = match loss {
                Loss::Certain => {
                    "the event was removed by retention, a trim or a skipped transaction before a worker \
                     processed it"
                }
                Loss::Possible => {
                    "retention or a trim deleted unprocessed events near this offset; the queue no \
                     longer records whether this event was among them"
                }
            };
            let (state, reason) = (State::Lost.into(), reason.to_owned());
            return v1::GetQueuedEventResponse { state, reason, ..Default::default() };
        }
        if let Some(job) = self.jobs.get(&place) {
            return self.shown(place, &job);
        }
        if self.is_settled(place) {
            return v1::GetQueuedEventResponse { state: State::Done.into(), ..Default::default() };
        }
        let ahead = || {
            let ahead = &self.lanes.get(&place.lane)?.ahead;
            let at = ahead.binary_search_by_key(&place.offset.0, |content| content.event.offset).ok()?;
            hash_of(ahead[at].event.key.as_ref())
        };
        let key = self.behind.get(&place).map(|behind| behind.key).or_else(ahead);
        behind(self.goes_before(place, key), v1::GetQueuedEventResponse::default())
    }

    /// Returns the end of an untried event's delivery delay, or `None` if the event is not delayed.
    pub fn delayed_until(&self, place: Place, stored: Hlc, now: Now) -> Option<Timestamp> {
        let unseen = Seen::default();
        let seen = self.lanes.get(&place.lane).map_or(&unseen, |reading| &reading.seen);
        let until = seen.since(place.offset, stored, now) + self.settings.delay;
        let left = until.saturating_duration_since(now.instant);
        (!left.is_zero()).then(|| Timestamp(now.time.0 + millis(left)))
    }

    fn shown(&self, place: Place, job: &Job) -> v1::GetQueuedEventResponse {
        let shown = v1::GetQueuedEventResponse {
            tries: job.tries.into(),
            reason: self.jobs.text(job.reason).to_owned(),
            ..v1::GetQueuedEventResponse::default()
        };
        match job.stand {
            Stand::Waiting | Stand::Overdue { .. } => behind(self.goes_before(place, job.key), shown),
            Stand::Leased { worker, until } => v1::GetQueuedEventResponse {
                state: State::Leased.into(),
                worker: worker_name(self.jobs.text(worker)).to_owned(),
                until_ms: self.jobs.clock.time(until).0,
                ..shown
            },
            Stand::Delayed { until } => v1::GetQueuedEventResponse {
                state: State::Delayed.into(),
                until_ms: self.jobs.clock.time(until).0,
                ..shown
            },
            Stand::Dying => v1::GetQueuedEventResponse { state: State::Dead.into(), ..shown },
        }
    }
}

fn behind(first: Option<Place>, shown: v1::GetQueuedEventResponse) -> v1::GetQueuedEventResponse {
    match first {
        None => v1::GetQueuedEventResponse { state: State::Waiting.into(), ..shown },
        Some(first) => v1::GetQueuedEventResponse {
            state: State::BehindKey.into(),
            behind: Some(first.offset.0),
            behind_lane: Some(first.lane.into()),
            ..shown
        },
    }
}
