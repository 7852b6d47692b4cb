//! The coordinator's state machine for a work queue: it buffers events from the stream, leases them to workers and
//! applies the outcomes.
//!
//! Changes must be written to the log before workers are notified. An event is never leased to two workers at once,
//! lost, or leased again once done. With key ordering, the events of a key are leased one at a time, in storage order.
//!
//! Events that were never tried are not stored, but read again from the stream. Only a read-ahead buffer of them is in
//! memory.

mod burial;
mod clock;
mod isolation;
pub mod jobs;
mod keys;
pub mod lanes;
pub mod letters;
mod losses;
mod merge;
mod progress;
pub mod redrive;
mod retention;
pub mod rows;
mod seen;
pub mod shown;
mod texts;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_types::{Cursor, Hlc, Lane, Offset, murmur2};
use meridian_wire::v1;

use self::jobs::{Job, Jobs, KeyHash, Place, Stand};
use self::keys::Keys;
use self::lanes::{Demand, Lanes, Line};
use self::letters::Letters;
use self::progress::Progress;
use self::seen::{MARKS_BYTES, Seen};
pub use self::texts::worker_key;
use self::texts::worker_name;
use super::group::Now;
use super::queue_settings::Settings;

/// Number of events that are buffered for future lease requests.
const AHEAD_EVENTS: usize = 4096;
const AHEAD_BYTES: usize = 1 << 20;
/// Maximum number of events that wait for an earlier event with the same key.
const BEHIND: usize = 65_536;
/// Maximum size of the blocked events' content in memory. Content beyond this is read again.
const BEHIND_BYTES: usize = 4 << 20;
/// Assumed size of an event whose content is not in memory.
const UNREAD_BYTES: usize = 16 * 1024;
/// Memory that an event uses in addition to its key, value and headers.
const EVENT_MEMORY: usize = 200;
/// A lane whose next event is delayed for longer than this is evicted from a full buffer, and read again later.
const WAITS_LONG: Duration = Duration::from_secs(5);
/// An evicted lane is read again this long before its next event is due.
const READ_BEFORE: Duration = Duration::from_secs(2);
/// Number of consecutive terms that the low bits of a lease id distinguish. Must be a power of two.
const LIVES: u64 = 16;
/// Failure reasons are truncated to this length.
const REASON_BYTES: usize = 500;
/// Maximum number of leases and delays that one tick expires, so that a mass expiry does not starve other work.
const PASSED_AT_ONCE: usize = 1000;
/// Estimated memory per lane and, below, per blocked event.
const LANE_BYTES: usize = 500;
const WAITING_BYTES: usize = 160;
/// Memory of an entry of `Queue::redriven_from`.
const REDRIVEN_BYTES: usize = 80;

/// An event and the HLC at which it was stored.
#[derive(Clone, Debug, PartialEq)]
pub struct Content {
    pub hlc: Hlc,
    pub event: v1::StoredEvent,
}

impl Content {
    pub fn bytes(&self) -> usize {
        let len = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
        let headers = self.event.headers.iter().map(|header| header.key.len() + len(&header.value) + 64);
        EVENT_MEMORY + len(&self.event.key) + len(&self.event.value) + headers.sum::<usize>()
    }
}

/// Copies an event's buffers, so that it does not keep the rest of its batch in memory.
pub fn set_apart(event: &mut v1::StoredEvent) {
    let parts = event.headers.iter_mut().map(|header| &mut header.value);
    for part in parts.chain([&mut event.key, &mut event.value]).flatten() {
        *part = Bytes::copy_from_slice(part);
    }
}

/// Hashes an event's key, if it has one.
pub fn hash_of(key: Option<&Bytes>) -> Option<KeyHash> {
    key.map(|key| KeyHash::new(u64::from(murmur2(key)) << 32 | u64::from(key.len() as u32)))
}

/// A worker's request for events.
#[derive(Clone, Debug)]
pub struct Wish {
    pub worker: Arc<str>,
    pub events: usize,
    /// Approximate limit on the total size of the events.
    pub bytes: usize,
    /// Lease duration, or `None` for the queue's setting.
    pub lease: Option<Duration>,
    pub lanes: Lanes,
}

/// An event that has just been leased to a worker.
#[derive(Clone, Debug, PartialEq)]
pub struct Leased {
    pub place: Place,
    pub number: u64,
    pub tries: u32,
    pub until: Instant,
    /// `None` if the event must be read from the stream.
    pub content: Option<Content>,
}

/// A worker's report on a leased event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// Extends the lease to this long from now.
    Extend(Duration),
    /// Retries the event after `delay`, or after the configured backoff. If `untried` is set, this try does not count.
    GiveBack {
        delay: Option<Duration>,
        reason: String,
        untried: bool,
    },
    /// The event can never be handled, and goes to the dead-letter stream.
    Reject(String),
}

/// The event is leased to another worker, or already settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseLost;

/// The next action for the task that reads the queue's stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wants {
    More,
    /// Stop reading until a worker has leased some events.
    Nothing,
    /// Read again from [`Queue::read_cursor`], because a suspended lane has resumed.
    Anew,
}

/// An event that was read, and waits for an earlier one of its key.
#[derive(Debug)]
struct Behind {
    key: KeyHash,
    content: Option<Box<Content>>,
}

/// An event that is about to be leased for the first time.
type Untried = (Place, Option<KeyHash>, Option<Content>);

/// Result of trying to admit a lane's next buffered event.
enum Admission {
    Free(Untried),
    /// The event now waits for an earlier event with the same key.
    Behind,
    /// The event stays in the buffer, or the buffer is empty.
    Stalled,
}

/// The read position, buffer and progress of one lane.
#[derive(Debug, Default)]
struct Reading {
    progress: Progress,
    /// The next offset expected from the reader.
    next: Offset,
    ahead: VecDeque<Content>,
    /// Start times of the delivery delay of untried events.
    seen: Seen,
    /// The lane is known to have events up to here.
    end: Offset,
    /// No event from `next` on was stored before this time.
    unread_since: Hlc,
    /// The lane's entry in `Queue::pending_lanes`.
    position: Option<Hlc>,
    /// See [`Queue::set_retained`].
    retained: Offset,
    untrimmed: Offset,
}

impl Reading {
    fn new(progress: Progress) -> Self {
        Self { next: progress.floor(), progress, ..Self::default() }
    }
}

/// Size of the read-ahead buffers of all lanes.
#[derive(Debug, Default)]
struct Load {
    events: usize,
    bytes: usize,
}

/// The state of a work queue on its coordinator.
#[derive(Debug)]
pub struct Queue {
    pub settings: Settings,
    /// The term in the group's row. Rows of other terms are ignored.
    pub term: u64,
    /// The start position of each lane.
    start: Cursor,
    lanes: BTreeMap<Lane, Reading>,
    /// Memory that the lanes use to track settled events.
    settled_bytes: usize,
    /// Lanes with events in their read-ahead buffer.
    filled: BTreeSet<Lane>,
    /// Round-robin position among the lanes.
    turn: Lane,
    /// Lanes that are not read for now, to leave buffer space for others, with the time since which their next event
    /// has waited.
    stuck: BTreeMap<Lane, Instant>,
    /// Lanes with buffered or unread events, by the earliest time at which their next event can have been stored.
    pending: BTreeSet<(Hlc, Lane)>,
    /// Lanes that are not read until the merge reaches them, and the size of their next batch.
    paused: BTreeMap<Lane, usize>,
    /// Whether partitions were ever added, in which case any two lanes may share keys.
    has_grown: bool,
    demand: Demand,
    /// The worker that polled last, and the time of that poll.
    last_poll: Option<(Arc<str>, Instant)>,
    /// When a worker last polled or settled, or a job's last lease expired.
    last_active: Option<Instant>,
    load: Load,
    jobs: Jobs,
    behind: BTreeMap<Place, Behind>,
    behind_bytes: usize,
    keys: Keys,
    /// Jobs that are leased before any untried event. Entries may be stale.
    free: Line,
    /// Formerly blocked events, which are leased once the job table has capacity. Entries may be stale.
    ready: Line,
    /// Jobs that wait for a worker without other jobs.
    suspects: Line,
    /// Workers that run a suspect, and its lease.
    isolated: BTreeMap<Arc<str>, (Place, u64)>,
    /// The worker that gets no jobs until it is free for a suspect, and the time of its last poll.
    draining: Option<(Arc<str>, Instant)>,
    letters: Letters,
    /// The dead letter of each redriven job.
    redriven_from: BTreeMap<Place, Place>,
    last: u64,
    /// Lanes with progress that is not yet in the log.
    touched: BTreeSet<Lane>,
}

impl Queue {
    /// Creates an empty queue that reads from `start`.
    pub fn new(settings: Settings, term: u64, start: Cursor) -> Self {
        Self {
            settings,
            term,
            start,
            lanes: BTreeMap::new(),
            settled_bytes: 0,
            filled: BTreeSet::new(),
            turn: Lane::default(),
            stuck: BTreeMap::new(),
            pending: BTreeSet::new(),
            paused: BTreeMap::new(),
            has_grown: false,
            demand: Demand::default(),
            last_poll: None,
            last_active: None,
            load: Load::default(),
            jobs: Jobs::default(),
            behind: BTreeMap::new(),
            behind_bytes: 0,
            keys: Keys::default(),
            free: Line::default(),
            ready: Line::default(),
            suspects: Line::default(),
            isolated: BTreeMap::new(),
            draining: None,
            letters: Letters::default(),
            redriven_from: BTreeMap::new(),
            last: 0,
            touched: BTreeSet::new(),
        }
    }

    /// Returns a queue with the same settings and dead letters that reads from `start`.
    pub fn begin_at(&self, term: u64, start: Cursor) -> Self {
        let mut letters = Letters { changed: true, batch: None, ..self.letters.clone() };
        let reached = self.cursor();
        letters.graves.values_mut().for_each(|grave| grave.note_reset(&reached, &start));
        Self { letters, last: self.last, ..Self::new(self.settings.clone(), term, start) }
    }

    /// Replaces the settings, and rebuilds the lease order if key ordering was switched.
    pub fn set(&mut self, settings: Settings) {
        let is_ordered = settings.ordered_by_key != self.settings.ordered_by_key;
        self.settings = settings;
        if is_ordered {
            self.put_in_order();
        }
    }

    /// Buffers events of a lane, given in stream order. Each must have been passed to [`detach_buffers`].
    pub fn arrive(&mut self, lane: Lane, hlc: Hlc, events: Vec<v1::StoredEvent>, now: Now) {
        if let Some(last) = events.last() {
            let delay = self.settings.delay;
            self.reading_of(lane).seen.note(Offset(last.offset).plus(1), hlc, delay, now);
        }
        if self.is_suspended(lane) {
            return;
        }
        let Some(reading) = self.lanes.get_mut(&lane) else { return };
        let before = reading.progress.memory();
        for event in events {
            let offset = Offset(event.offset);
            if offset < reading.next {
                continue;
            }
            // Transaction markers and aborted events take offsets too.
            reading.progress.pass_over(reading.next, offset);
            (reading.next, reading.unread_since) = (offset.plus(1), hlc);
            let place = Place { lane, offset };
            let is_known = self.jobs.get(&place).is_some() || self.behind.contains_key(&place);
            if is_known || reading.progress.is_settled(offset) {
                continue;
            }
            let content = Content { hlc, event };
            self.load.events += 1;
            self.load.bytes += content.bytes();
            reading.ahead.push_back(content);
            self.filled.insert(lane);
        }
        self.settled_bytes = self.settled_bytes + reading.progress.memory() - before;
        self.reindex(lane);
    }

    /// Advances a lane's read position to `next`, over offsets that hold only transaction markers and aborted events.
    pub fn pass_over(&mut self, lane: Lane, next: Offset) {
        if self.is_suspended(lane) {
            return;
        }
        self.on_lane(lane, |reading| {
            reading.progress.pass_over(reading.next, next);
            reading.next = reading.next.max(next);
        });
    }

    /// Whether incoming events of a lane are currently ignored.
    fn is_suspended(&self, lane: Lane) -> bool {
        self.stuck.contains_key(&lane) || self.paused.contains_key(&lane)
    }

    /// Returns a lane's state. A new lane is created at the queue's start position.
    fn reading_of(&mut self, lane: Lane) -> &mut Reading {
        let begin = || Reading::new(Progress::new(self.start.next(lane.origin, lane.partition)));
        self.lanes.entry(lane).or_insert_with(begin)
    }

    /// Applies `change` to a lane's state, and updates the memory accounting and the indexes.
    fn on_lane(&mut self, lane: Lane, change: impl FnOnce(&mut Reading)) {
        let reading = self.reading_of(lane);
        let before = reading.progress.memory();
        change(reading);
        let after = reading.progress.memory();
        self.settled_bytes = self.settled_bytes + after - before;
        self.reindex(lane);
    }

    /// Updates `pending_lanes` and `dirty_lanes` after a lane has changed.
    fn reindex(&mut self, lane: Lane) {
        let Some(reading) = self.lanes.get_mut(&lane) else { return };
        if reading.progress.has_changed() {
            self.touched.insert(lane);
        }
        let unread = (reading.next < reading.end).then_some(reading.unread_since);
        let position = reading.ahead.front().map(|first| first.hlc).or(unread);
        let before = std::mem::replace(&mut reading.position, position);
        if before != position {
            if let Some(hlc) = before {
                self.pending.remove(&(hlc, lane));
            }
            self.pending.extend(position.map(|hlc| (hlc, lane)));
        }
    }

    /// Drops a lane's buffered events after the first `keep_count`. They are read again.
    fn rewind(&mut self, lane: Lane, kept: usize) {
        let Some(reading) = self.lanes.get_mut(&lane) else { return };
        let dropped = reading.ahead.split_off(kept);
        reading.ahead.shrink_to_fit();
        if let Some(first) = dropped.front() {
            reading.end = reading.end.max(reading.next);
            (reading.next, reading.unread_since) = (Offset(first.event.offset), first.hlc);
        }
        self.load.events -= dropped.len();
        self.load.bytes -= dropped.iter().map(Content::bytes).sum::<usize>();
        if kept == 0 {
            self.filled.remove(&lane);
        }
        self.reindex(lane);
    }

    /// Drops the read-ahead buffers of an idle queue. The events are read again when needed.
    pub fn rest(&mut self) {
        for lane in self.filled.clone() {
            self.rewind(lane, 0);
        }
    }

    /// Returns the queue's estimated memory use in bytes.
    pub fn memory(&self) -> usize {
        let marks = if self.settings.delay.is_zero() { 0 } else { MARKS_BYTES };
        let lists = self.jobs.memory() + self.keys.memory() + self.lanes.len() * (LANE_BYTES + marks);
        let events = self.load.bytes + self.behind.len() * WAITING_BYTES + self.behind_bytes;
        lists + events + self.settled_bytes + self.redriven_from.len() * REDRIVEN_BYTES
    }

    /// Returns the position from which to continue reading the stream.
    pub fn reading(&self) -> Cursor {
        let mut cursor = self.start.clone();
        for (lane, reading) in &self.lanes {
            // Events read from a paused lane would be discarded.
            let next = if self.paused.contains_key(lane) { reading.end } else { reading.next };
            cursor.set(lane.origin, lane.partition, next);
        }
        cursor
    }

    /// Suspends and resumes lanes as needed, and returns the reader's next action.
    pub fn wants(&mut self, now: Now) -> Wants {
        let goes_on = |(lane, since): &(&Lane, &Instant)| {
            let reading = self.lanes.get(*lane);
            **since + self.settings.delay <= now.instant + READ_BEFORE
                && self.demand.has(**lane)
                && self.behind.len() < BEHIND / 2
                && reading.is_none_or(|reading| reading.progress.has_room(reading.next))
        };
        let free: Vec<Lane> = self.stuck.iter().filter(goes_on).map(|(lane, _)| *lane).collect();
        if !free.is_empty() {
            self.stuck.retain(|lane, _| !free.contains(lane));
            return Wants::Anew;
        }
        if self.is_full() {
            for lane in self.filled.clone() {
                if let Some(since) = self.stalled_since(lane, now) {
                    self.rewind(lane, 0);
                    self.stuck.insert(lane, since);
                }
            }
        }
        let for_merge = self.balance(now);
        for_merge.unwrap_or(if self.is_full() { Wants::Nothing } else { Wants::More })
    }

    fn is_full(&self) -> bool {
        self.load.events >= AHEAD_EVENTS || self.load.bytes >= AHEAD_BYTES
    }

    /// Returns the time since which a lane's next buffered event has waited, if it cannot be leased soon or no worker
    /// requests its lane.
    fn stalled_since(&self, lane: Lane, now: Now) -> Option<Instant> {
        let reading = self.lanes.get(&lane)?;
        let first = reading.ahead.front()?;
        let offset = Offset(first.event.offset);
        let key = hash_of(first.event.key.as_ref()).filter(|_| self.settings.ordered_by_key);
        let is_behind = key.is_some_and(|key| self.keys.first(key).is_some());
        let is_full = !reading.progress.has_room(offset) || is_behind && self.behind.len() >= BEHIND;
        let since = reading.seen.since(offset, first.hlc, now);
        let is_delayed = since + self.settings.delay > now.instant + WAITS_LONG;
        (is_full || is_delayed || !self.demand.has(lane)).then_some(since)
    }

    /// Leases events to a worker. Also returns the time at which more may become available, if known.
    pub fn take(&mut self, wish: &Wish, now: Now) -> (Vec<Leased>, Option<Instant>) {
        self.pass(now);
        self.demand.note(&wish.lanes, |lane| self.lanes.contains_key(lane), now.instant);
        self.last_poll = Some((wish.worker.clone(), now.instant));
        self.last_active = Some(now.instant);
        if let Some(leased) = self.take_isolated(wish, now) {
            return (leased, self.jobs.next_timer());
        }
        let (mut leased, mut bytes, mut next_at) = (Vec::new(), 0, None);
        while leased.len() < wish.events && bytes < wish.bytes {
            let found = match self.next_free(&wish.lanes) {
                Some(place) => {
                    let behind = self.behind.remove(&place);
                    let key = behind.as_ref().map(|behind| behind.key);
                    let content = behind.and_then(|behind| behind.content).map(|content| *content);
                    self.behind_bytes -= content.as_ref().map_or(0, Content::bytes);
                    Some((place, key, content))
                }
                None if self.jobs.has_room() => self.next_new(&wish.lanes, now, &mut next_at),
                None => None,
            };
            let Some((place, key, content)) = found else { break };
            bytes += content.as_ref().map_or(UNREAD_BYTES, Content::bytes);
            leased.push(self.lease(place, key, content, wish, now));
        }
        (leased, [next_at, self.jobs.next_timer()].into_iter().flatten().min())
    }

    fn lease(
        &mut self,
        place: Place,
        key: Option<KeyHash>,
        content: Option<Content>,
        wish: &Wish,
        now: Now,
    ) -> Leased {
        // Consecutive terms never share a lease id, even if the clock goes back.
        self.last = Hlc(self.last | (LIVES - 1)).tick(now.time).0 | (self.term % LIVES);
        let (number, until) = (self.last, now.instant + wish.lease.unwrap_or(self.settings.lease));
        if self.jobs.get(&place).is_none() {
            self.jobs.add(place, Job::new(key));
        }
        let ends = self.jobs.clock.tick(until);
        let tries = self.jobs.change(&place, |job, texts| {
            job.stand = Stand::Leased { worker: texts.note(&wish.worker), until: ends };
            (job.number, job.tries) = (number, job.tries.saturating_add(1));
            job.tries
        });
        Leased { place, number, tries: u32::from(tries.unwrap_or(1)), until, content }
    }

    /// Returns the next retry or unblocked event. A retry needs no free job slot, because a full queue would otherwise
    /// deadlock.
    fn next_free(&mut self, lanes: &Lanes) -> Option<Place> {
        while let Some(place) = self.free.pop(lanes) {
            self.jobs.list(&place, false);
            let job = self.jobs.get(&place).filter(Job::is_free);
            if job.is_some_and(|job| self.has_turn(place, job.key)) {
                return Some(place);
            }
        }
        while self.jobs.has_room()
            && let Some(place) = self.ready.pop(lanes)
        {
            let behind = self.behind.get(&place);
            if behind.is_some_and(|behind| self.has_turn(place, Some(behind.key))) {
                return Some(place);
            }
        }
        None
    }

    fn has_turn(&self, place: Place, key: Option<KeyHash>) -> bool {
        !self.settings.ordered_by_key || key.is_none_or(|key| self.keys.first(key) == Some(place))
    }

    /// Returns the next untried event, taking the lanes in turn. Sets `next_at` to the time at which a delayed event is
    /// due.
    fn next_new(&mut self, lanes: &Lanes, now: Now, next_at: &mut Option<Instant>) -> Option<Untried> {
        if self.settings.ordered_by_key {
            return self.next_in_order(lanes, now, next_at);
        }
        for _ in 0..self.filled.len() {
            let after = (Bound::Excluded(self.turn), Bound::Unbounded);
            let lane = *self.filled.range(after).next().or_else(|| self.filled.first())?;
            self.turn = lane;
            if lanes.have(lane)
                && let Admission::Free(untried) = self.admit(lane, now, next_at)
            {
                return Some(untried);
            }
        }
        None
    }

    /// Takes a lane's next event out of the buffer, unless it has to wait.
    fn admit(&mut self, lane: Lane, now: Now, next_at: &mut Option<Instant>) -> Admission {
        let Some(reading) = self.lanes.get_mut(&lane) else { return Admission::Stalled };
        let Some(first) = reading.ahead.front() else { return Admission::Stalled };
        let place = Place { lane, offset: Offset(first.event.offset) };
        if !reading.progress.has_room(place.offset) {
            return Admission::Stalled;
        }
        let at = reading.seen.since(place.offset, first.hlc, now) + self.settings.delay;
        if at > now.instant {
            *next_at = Some(next_at.map_or(at, |known| known.min(at)));
            return Admission::Stalled;
        }
        let key = hash_of(first.event.key.as_ref());
        let ordered = key.filter(|_| self.settings.ordered_by_key);
        let is_behind = ordered.is_some_and(|key| self.keys.first(key).is_some());
        if is_behind && self.behind.len() >= BEHIND {
            return Admission::Stalled;
        }
        let Some(content) = reading.ahead.pop_front() else { return Admission::Stalled };
        self.load.events -= 1;
        self.load.bytes -= content.bytes();
        if reading.ahead.is_empty() {
            self.filled.remove(&lane);
        }
        self.reindex(lane);
        if let Some(key) = ordered
            && !self.keys.enter(key, place)
        {
            let all = self.behind_bytes + content.bytes();
            let content = (all <= BEHIND_BYTES).then(|| Box::new(content));
            if content.is_some() {
                self.behind_bytes = all;
            }
            self.behind.insert(place, Behind { key, content });
            return Admission::Behind;
        }
        Admission::Free((place, key, Some(content)))
    }

    /// Applies a worker's outcome for a lease. An expired lease is accepted until the event is leased again.
    pub fn settle(&mut self, place: Place, number: u64, outcome: Outcome, now: Now) -> Result<(), LeaseLost> {
        self.pass(now);
        self.last_active = Some(now.instant);
        let job = self.jobs.get(&place).filter(|job| job.number == number).ok_or(LeaseLost)?;
        let (Stand::Leased { worker, .. } | Stand::Overdue { worker }) = job.stand else {
            return Err(LeaseLost);
        };
        let tries = u32::from(job.tries);
        match outcome {
            Outcome::Done => self.finish(place),
            Outcome::Extend(time) => {
                let until = self.jobs.clock.tick(now.instant + time);
                self.jobs.change(&place, |job, _| job.stand = Stand::Leased { worker, until });
            }
            Outcome::GiveBack { delay, reason, untried } => {
                let wait = if untried { Duration::ZERO } else { self.settings.retry_in(tries) };
                let is_last = !untried && tries >= self.settings.max_tries;
                self.jobs.change(&place, |job, texts| {
                    job.tries = job.tries.saturating_sub(u16::from(untried));
                    if !reason.is_empty() {
                        job.reason = texts.note(shortened(&reason));
                    }
                });
                if is_last { self.condemn(place) } else { self.delay(place, delay.unwrap_or(wait), now) }
            }
            Outcome::Reject(reason) => {
                self.jobs.change(&place, |job, texts| job.reason = texts.note(shortened(&reason)));
                self.condemn(place);
            }
        }
        Ok(())
    }

    fn delay(&mut self, place: Place, wait: Duration, now: Now) {
        if wait.is_zero() {
            self.jobs.change(&place, |job, _| job.stand = Stand::Waiting);
            self.offer(place);
        } else {
            let until = self.jobs.clock.tick(now.instant + wait);
            self.jobs.change(&place, |job, _| job.stand = Stand::Delayed { until });
        }
    }

    /// Expires up to `MAX_EXPIRIES_PER_TICK` leases and delays. Returns whether any expired.
    pub fn pass(&mut self, now: Now) -> bool {
        self.jobs.clock.hear(now);
        let (max_tries, mut any) = (self.settings.max_tries, false);
        for _ in 0..PASSED_AT_ONCE {
            let Some(place) = self.jobs.due() else { break };
            any = true;
            let was_shared = self.jobs.was_shared(&place);
            let was_last = self.jobs.look_at(&place, |job, texts| {
                let Stand::Leased { worker, .. } = job.stand else {
                    job.stand = Stand::Waiting;
                    return false;
                };
                let reason = format!("the lease of worker {} expired", worker_name(texts.get(worker)));
                (job.stand, job.reason) = (Stand::Overdue { worker }, texts.note(&reason));
                u32::from(job.tries) >= max_tries
            });
            if was_last != Some(true) {
                self.offer(place);
            } else if was_shared && max_tries > 1 {
                // Another job may have crashed the worker: the last try is repeated in isolation.
                self.jobs.change(&place, |job, _| job.tries -= 1);
                self.offer(place);
            } else {
                self.last_active = Some(now.instant);
                self.condemn(place);
            }
        }
        any
    }

    /// Whether the event was handled or dead-lettered, or lies before the queue's start.
    fn is_settled(&self, place: Place) -> bool {
        match self.lanes.get(&place.lane) {
            Some(reading) => reading.progress.is_settled(place.offset),
            None => place.offset < self.start.next(place.lane.origin, place.lane.partition),
        }
    }

    /// Removes a job and marks its event as settled.
    fn finish(&mut self, place: Place) {
        let Some(job) = self.jobs.remove(&place) else { return };
        if job.again {
            self.redriven_from.remove(&place);
        } else {
            self.on_lane(place.lane, |reading| reading.progress.settle(place.offset));
        }
        self.leave(job.key, place);
    }

    /// Marks a job for dead-lettering and releases its key.
    fn condemn(&mut self, place: Place) {
        let key = self.jobs.change(&place, |job, _| {
            job.stand = Stand::Dying;
            job.key
        });
        self.leave(key.flatten(), place);
    }

    /// Removes an event from its key's queue, and makes the key's next event available.
    fn leave(&mut self, key: Option<KeyHash>, place: Place) {
        if let Some(next) = key.and_then(|key| self.keys.leave(key, place)) {
            self.offer(next);
        }
    }

    /// Makes an event available for leasing.
    fn offer(&mut self, place: Place) {
        if self.behind.contains_key(&place) {
            self.ready.push(place);
        } else if !self.jobs.list(&place, true) {
            let is_suspect = self.jobs.get(&place).is_some_and(|job| self.is_suspect(&job));
            if is_suspect { self.suspects.push(place) } else { self.free.push(place) }
        }
    }

    /// Rebuilds the per-key order and the lists of events that can be leased.
    fn put_in_order(&mut self) {
        self.keys.clear();
        (self.free, self.ready, self.suspects) = Default::default();
        self.jobs.list_none();
        let is_ordered = self.settings.ordered_by_key;
        let mut free = Vec::new();
        // Leased jobs are inserted first, so that they stay first for their key.
        for is_at_work in [true, false] {
            for (place, job) in self.jobs.iter().filter(|(_, job)| job.stand != Stand::Dying) {
                if matches!(job.stand, Stand::Leased { .. }) != is_at_work {
                    continue;
                }
                let has_turn = !is_ordered || job.key.is_none_or(|key| self.keys.enter(key, place));
                if has_turn && job.is_free() {
                    free.push(place);
                }
            }
        }
        for place in free {
            self.offer(place);
        }
        for (place, behind) in &self.behind {
            if !is_ordered || self.keys.enter(behind.key, *place) {
                self.ready.push(*place);
            }
        }
    }
}

fn shortened(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(REASON_BYTES)]
}

#[cfg(test)]
#[path = "queue_tests.rs"]
mod tests;
