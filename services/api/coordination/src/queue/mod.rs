//! A work queue as its coordinator has it. Pure: time comes in.
//!
//! In: events as they are read from the stream, workers that want some and say what became of them, the time. Out: events for workers, and what of
//! it the log must keep before anybody is told. Must never lease an event to two workers at a time, lose one, give one again that is done, or, where
//! that is asked for, give two events of a key at a time or out of the order in which they were stored.
//!
//! What waits and was never tried is not kept anywhere: it is read again from the stream. In memory is a part that was read ahead.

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

/// How much is read ahead for workers that come next.
const AHEAD_EVENTS: usize = 4096;
const AHEAD_BYTES: usize = 1 << 20;
/// Events that wait for an earlier one of their key.
const BEHIND: usize = 65_536;
/// So much of their content stays in memory. The others are read again.
const BEHIND_BYTES: usize = 4 << 20;
/// What an event is counted as whose content is not in memory.
const UNREAD_BYTES: usize = 16 * 1024;
/// What an event takes besides its bytes.
const EVENT_MEMORY: usize = 200;
/// A lane whose next event is to wait for longer is read again later where others need the room,
const WAITS_LONG: Duration = Duration::from_secs(5);
/// and so long before its time.
const READ_BEFORE: Duration = Duration::from_secs(2);
/// So many lives of a queue are told apart by the numbers of its leases. A power of two.
const LIVES: u64 = 16;
/// The longest reason that is kept.
const REASON_BYTES: usize = 500;
/// So many leases and delays are ended at once: of a million that end together the next ones wait until others had their turn.
const PASSED_AT_ONCE: usize = 1000;
/// Memory of a lane, and of an event that waits for another one of its key.
const LANE_BYTES: usize = 500;
const WAITING_BYTES: usize = 160;
/// Memory of an entry of `Queue::redriven_from`.
const REDRIVEN_BYTES: usize = 80;

/// An event and when it was stored.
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

/// Copies an event, so that it holds no others in memory that were read along with it.
pub fn set_apart(event: &mut v1::StoredEvent) {
    let parts = event.headers.iter_mut().map(|header| &mut header.value);
    for part in parts.chain([&mut event.key, &mut event.value]).flatten() {
        *part = Bytes::copy_from_slice(part);
    }
}

/// The hash of an event's key.
pub fn hash_of(key: Option<&Bytes>) -> Option<KeyHash> {
    key.map(|key| KeyHash::new(u64::from(murmur2(key)) << 32 | u64::from(key.len() as u32)))
}

/// What a worker wants.
#[derive(Clone, Debug)]
pub struct Wish {
    pub worker: Arc<str>,
    pub events: usize,
    /// About.
    pub bytes: usize,
    /// None: as the settings say.
    pub lease: Option<Duration>,
    pub lanes: Lanes,
}

/// An event that a worker has from now on.
#[derive(Clone, Debug, PartialEq)]
pub struct Leased {
    pub place: Place,
    pub number: u64,
    pub tries: u32,
    pub until: Instant,
    /// None: it is to be read.
    pub content: Option<Content>,
}

/// What became of a leased event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// It takes so much longer, from now on.
    Extend(Duration),
    /// It is to be tried again, after so long or as the settings say. `untried`: this try does not count.
    GiveBack {
        delay: Option<Duration>,
        reason: String,
        untried: bool,
    },
    /// It can never be handled.
    Reject(String),
}

/// The event is another worker's, or settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseLost;

/// What a queue wants of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wants {
    More,
    /// Nothing until a worker has taken some.
    Nothing,
    /// To be read from [`Queue::reading`] on: a lane goes on that could not for a while.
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
    /// It now waits for an earlier event of its key.
    Behind,
    /// It stays in the buffer, or there is none.
    Stalled,
}

/// A lane as it is read.
#[derive(Debug, Default)]
struct Reading {
    progress: Progress,
    /// The next offset that is to come.
    next: Offset,
    ahead: VecDeque<Content>,
    /// Since when events wait that were never tried.
    seen: Seen,
    /// The lane is known to have events up to here.
    end: Offset,
    /// No event from `next` on was stored before this time.
    unread_since: Hlc,
    /// The lane's entry in `Queue::pending`.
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

/// How much of the stream is in memory.
#[derive(Debug, Default)]
struct Load {
    events: usize,
    bytes: usize,
}

/// See the module.
#[derive(Debug)]
pub struct Queue {
    pub settings: Settings,
    /// Of the group's row: rows of another term do not count.
    pub term: u64,
    /// Where lanes begin.
    start: Cursor,
    lanes: BTreeMap<Lane, Reading>,
    /// Memory of what they know of settled events.
    settled_bytes: usize,
    /// Lanes with events that were read ahead.
    filled: BTreeSet<Lane>,
    /// The lane that had its turn last.
    turn: Lane,
    /// Lanes of which nothing is read for now, so that they are not in the way of others, and since when their next event waits.
    stuck: BTreeMap<Lane, Instant>,
    /// Lanes with buffered or unread events, by the earliest time at which their next event can have been stored.
    pending: BTreeSet<(Hlc, Lane)>,
    /// Lanes that are not read until the merge reaches them, and the size of their next batch.
    paused: BTreeMap<Lane, usize>,
    /// Partitions were added, so any two lanes may share keys.
    has_grown: bool,
    demand: Demand,
    /// The worker that asked for events last, and when.
    last_poll: Option<(Arc<str>, Instant)>,
    /// When a worker last polled or settled, or a job's last lease expired.
    last_active: Option<Instant>,
    load: Load,
    jobs: Jobs,
    behind: BTreeMap<Place, Behind>,
    behind_bytes: usize,
    keys: Keys,
    /// What may go to a worker before anything that was never tried. Some may have gone otherwise since.
    free: Line,
    /// The same of what waited for its key, once there is room for it.
    ready: Line,
    /// Jobs that wait for a worker without other jobs.
    suspects: Line,
    /// Workers that run a suspect, and its lease.
    isolated: BTreeMap<Arc<str>, (Place, u64)>,
    /// The worker that gets no jobs until it is free for a suspect, and when it last asked.
    draining: Option<(Arc<str>, Instant)>,
    letters: Letters,
    /// The dead letter of each redriven job.
    redriven_from: BTreeMap<Place, Place>,
    /// The number of the last lease.
    last: u64,
    /// Lanes of whose progress the log lacks something.
    touched: BTreeSet<Lane>,
}

impl Queue {
    /// One that has not begun.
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

    /// The same queue from another place on. Its dead letters stay.
    pub fn begin_at(&self, term: u64, start: Cursor) -> Self {
        let mut letters = Letters { changed: true, batch: None, ..self.letters.clone() };
        let reached = self.cursor();
        letters.graves.values_mut().for_each(|grave| grave.note_reset(&reached, &start));
        Self { letters, last: self.last, ..Self::new(self.settings.clone(), term, start) }
    }

    /// Changes its settings.
    pub fn set(&mut self, settings: Settings) {
        let is_ordered = settings.ordered_by_key != self.settings.ordered_by_key;
        self.settings = settings;
        if is_ordered {
            self.put_in_order();
        }
    }

    /// Takes events of a lane, as the stream has them, and each [set apart](set_apart).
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

    /// The lane has nothing for workers from the read position up to `next`: only transaction markers and aborted events.
    pub fn pass_over(&mut self, lane: Lane, next: Offset) {
        if self.is_suspended(lane) {
            return;
        }
        self.on_lane(lane, |reading| {
            reading.progress.pass_over(reading.next, next);
            reading.next = reading.next.max(next);
        });
    }

    /// Whether what arrives for a lane is ignored for now.
    fn is_suspended(&self, lane: Lane) -> bool {
        self.stuck.contains_key(&lane) || self.paused.contains_key(&lane)
    }

    /// A lane's state. A new lane begins where the queue does.
    fn reading_of(&mut self, lane: Lane) -> &mut Reading {
        let begin = || Reading::new(Progress::new(self.start.next(lane.origin, lane.partition)));
        self.lanes.entry(lane).or_insert_with(begin)
    }

    /// Changes what is known of a lane.
    fn on_lane(&mut self, lane: Lane, change: impl FnOnce(&mut Reading)) {
        let reading = self.reading_of(lane);
        let before = reading.progress.memory();
        change(reading);
        let after = reading.progress.memory();
        self.settled_bytes = self.settled_bytes + after - before;
        self.reindex(lane);
    }

    /// Updates `pending` and `touched` after a lane has changed.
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

    /// Drops a lane's buffered events after the first `kept`. They are read again.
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

    /// Forgets what was read ahead, as nobody asks for it. It is read again.
    pub fn rest(&mut self) {
        for lane in self.filled.clone() {
            self.rewind(lane, 0);
        }
    }

    /// About how much memory the queue takes.
    pub fn memory(&self) -> usize {
        let marks = if self.settings.delay.is_zero() { 0 } else { MARKS_BYTES };
        let lists = self.jobs.memory() + self.keys.memory() + self.lanes.len() * (LANE_BYTES + marks);
        let events = self.load.bytes + self.behind.len() * WAITING_BYTES + self.behind_bytes;
        lists + events + self.settled_bytes + self.redriven_from.len() * REDRIVEN_BYTES
    }

    /// Where the stream is to be read on.
    pub fn reading(&self) -> Cursor {
        let mut cursor = self.start.clone();
        for (lane, reading) in &self.lanes {
            // Events read from a paused lane would be discarded.
            let next = if self.paused.contains_key(lane) { reading.end } else { reading.next };
            cursor.set(lane.origin, lane.partition, next);
        }
        cursor
    }

    /// Whether more of the stream is to be read.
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

    /// If a lane's next buffered event cannot be handed out soon, or no worker wants it: since when it waits.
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

    /// Leases events to a worker. And when there may be more, where that is known.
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
        // Lives of a queue that follow each other have no number in common, also where the clock goes back.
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

    /// The next event that was tried before, or waited for its key. What is under way already needs no room: otherwise a full queue would stand still.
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

    /// The next event that was never tried, from one lane after the other. `next_at`: when there may be one.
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

    /// Takes what a worker says of an event. Also of one whose time is over, if nobody else has it yet.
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

    /// Ends leases and delays whose time is over, or the first of them. Whether there were any.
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

    /// Whether the event was handled, or is dead, or came before the queue.
    fn is_settled(&self, place: Place) -> bool {
        match self.lanes.get(&place.lane) {
            Some(reading) => reading.progress.is_settled(place.offset),
            None => place.offset < self.start.next(place.lane.origin, place.lane.partition),
        }
    }

    /// The event is settled.
    fn finish(&mut self, place: Place) {
        let Some(job) = self.jobs.remove(&place) else { return };
        if job.again {
            self.redriven_from.remove(&place);
        } else {
            self.on_lane(place.lane, |reading| reading.progress.settle(place.offset));
        }
        self.leave(job.key, place);
    }

    /// The event goes to the dead letters.
    fn condemn(&mut self, place: Place) {
        let key = self.jobs.change(&place, |job, _| {
            job.stand = Stand::Dying;
            job.key
        });
        self.leave(key.flatten(), place);
    }

    /// The next event of its key has its turn.
    fn leave(&mut self, key: Option<KeyHash>, place: Place) {
        if let Some(next) = key.and_then(|key| self.keys.leave(key, place)) {
            self.offer(next);
        }
    }

    /// A worker may have it next.
    fn offer(&mut self, place: Place) {
        if self.behind.contains_key(&place) {
            self.ready.push(place);
        } else if !self.jobs.list(&place, true) {
            let is_suspect = self.jobs.get(&place).is_some_and(|job| self.is_suspect(&job));
            if is_suspect { self.suspects.push(place) } else { self.free.push(place) }
        }
    }

    /// Makes anew whose turn it is, and what may go to a worker.
    fn put_in_order(&mut self) {
        self.keys.clear();
        (self.free, self.ready, self.suspects) = Default::default();
        self.jobs.list_none();
        let is_ordered = self.settings.ordered_by_key;
        let mut free = Vec::new();
        // Who is at work has its turn.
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
