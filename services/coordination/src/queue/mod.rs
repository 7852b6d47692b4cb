//! A work queue as its coordinator has it. Pure: time comes in.
//!
//! In: events as they are read from the stream, workers that want some and say what became of them, the time. Out: events for workers, and what of
//! it the log must keep before anybody is told. Must never lease an event to two workers at a time, lose one, give one again that is done, or, where
//! that is asked for, give two events of a key at a time or out of the order of their lane.
//!
//! What waits and was never tried is not kept anywhere: it is read again from the stream. In memory is a part that was read ahead.

mod clock;
pub mod jobs;
mod keys;
pub mod lanes;
pub mod letters;
mod progress;
pub mod redrive;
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
use self::letters::{Condemned, LetterBatch, Letters};
use self::progress::Progress;
use self::seen::{MARKS_BYTES, Seen};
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

/// A lane as it is read.
#[derive(Debug)]
struct Reading {
    progress: Progress,
    /// The next offset that is to come.
    next: Offset,
    ahead: VecDeque<Content>,
    /// Since when events wait that were never tried.
    seen: Seen,
}

impl Reading {
    fn new(progress: Progress) -> Self {
        Self { next: progress.floor(), progress, ahead: VecDeque::new(), seen: Seen::default() }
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
    demand: Demand,
    load: Load,
    jobs: Jobs,
    behind: BTreeMap<Place, Behind>,
    behind_bytes: usize,
    keys: Keys,
    /// What may go to a worker before anything that was never tried. Some may have gone otherwise since.
    free: Line,
    /// The same of what waited for its key, once there is room for it.
    ready: Line,
    letters: Letters,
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
            demand: Demand::default(),
            load: Load::default(),
            jobs: Jobs::default(),
            behind: BTreeMap::new(),
            behind_bytes: 0,
            keys: Keys::default(),
            free: Line::default(),
            ready: Line::default(),
            letters: Letters::default(),
            last: 0,
            touched: BTreeSet::new(),
        }
    }

    /// The same queue from another place on. Its dead letters stay.
    pub fn begin_at(&self, term: u64, start: Cursor) -> Self {
        let letters = Letters { changed: true, batch: None, ..self.letters.clone() };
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
        let reading = reading(&mut self.lanes, &self.start, lane);
        if let Some(last) = events.last() {
            reading.seen.note(Offset(last.offset).plus(1), hlc, self.settings.delay, now);
        }
        if self.stuck.contains_key(&lane) {
            return;
        }
        let before = reading.progress.memory();
        for event in events {
            let offset = Offset(event.offset);
            if offset < reading.next {
                continue;
            }
            // A reader is told of what is missing, so this should not be.
            reading.progress.pass_over(reading.next, offset);
            reading.next = offset.plus(1);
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
    }

    /// Nobody keeps what comes next in a lane, up to this offset.
    pub fn pass_over(&mut self, lane: Lane, next: Offset) {
        if self.stuck.contains_key(&lane) {
            return;
        }
        self.on_lane(lane, |reading| {
            reading.progress.pass_over(reading.next, next);
            reading.next = reading.next.max(next);
        });
    }

    /// Changes what is known of a lane.
    fn on_lane(&mut self, lane: Lane, change: impl FnOnce(&mut Reading)) {
        let reading = reading(&mut self.lanes, &self.start, lane);
        let before = reading.progress.memory();
        change(reading);
        self.settled_bytes = self.settled_bytes + reading.progress.memory() - before;
    }

    /// Forgets what was read ahead, as nobody asks for it. It is read again.
    pub fn rest(&mut self) {
        for lane in std::mem::take(&mut self.filled) {
            let Some(reading) = self.lanes.get_mut(&lane) else { continue };
            reading.next = reading.ahead.front().map_or(reading.next, |first| Offset(first.event.offset));
            reading.ahead = VecDeque::new();
        }
        self.load = Load::default();
    }

    /// About how much memory the queue takes.
    pub fn memory(&self) -> usize {
        let marks = if self.settings.delay.is_zero() { 0 } else { MARKS_BYTES };
        let lists = self.jobs.memory() + self.keys.memory() + self.lanes.len() * (LANE_BYTES + marks);
        let events = self.load.bytes + self.behind.len() * WAITING_BYTES + self.behind_bytes;
        lists + events + self.settled_bytes
    }

    /// Where the stream is to be read on.
    pub fn reading(&self) -> Cursor {
        let mut cursor = self.start.clone();
        for (lane, reading) in &self.lanes {
            cursor.set(lane.origin, lane.partition, reading.next);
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
        if !self.is_full() {
            return Wants::More;
        }
        for lane in self.filled.clone() {
            self.set_aside(lane, now);
        }
        if self.is_full() { Wants::Nothing } else { Wants::More }
    }

    fn is_full(&self) -> bool {
        self.load.events >= AHEAD_EVENTS || self.load.bytes >= AHEAD_BYTES
    }

    /// Forgets what was read ahead of a lane that cannot go on, or that no worker wants.
    fn set_aside(&mut self, lane: Lane, now: Now) {
        let Some(reading) = self.lanes.get_mut(&lane) else { return };
        let Some(first) = reading.ahead.front() else { return };
        let offset = Offset(first.event.offset);
        let key = hash_of(first.event.key.as_ref()).filter(|_| self.settings.ordered_by_key);
        let is_behind = key.is_some_and(|key| self.keys.first(key).is_some());
        let is_full = !reading.progress.has_room(offset) || is_behind && self.behind.len() >= BEHIND;
        let since = reading.seen.since(offset, first.hlc, now);
        if !is_full && self.demand.has(lane) && since + self.settings.delay <= now.instant + WAITS_LONG {
            return;
        }
        for content in reading.ahead.drain(..) {
            self.load.events -= 1;
            self.load.bytes -= content.bytes();
        }
        reading.next = offset;
        self.filled.remove(&lane);
        self.stuck.insert(lane, since);
    }

    /// Leases events to a worker. And when there may be more, where that is known.
    pub fn take(&mut self, wish: &Wish, now: Now) -> (Vec<Leased>, Option<Instant>) {
        self.pass(now);
        self.demand.note(&wish.lanes, |lane| self.lanes.contains_key(lane), now.instant);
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
    fn next_new(
        &mut self,
        lanes: &Lanes,
        now: Now,
        next_at: &mut Option<Instant>,
    ) -> Option<(Place, Option<KeyHash>, Option<Content>)> {
        for _ in 0..self.filled.len() {
            let after = (Bound::Excluded(self.turn), Bound::Unbounded);
            let lane = *self.filled.range(after).next().or_else(|| self.filled.first())?;
            self.turn = lane;
            if lanes.have(lane)
                && let Some(found) = self.next_of(lane, now, next_at)
            {
                return Some(found);
            }
        }
        None
    }

    fn next_of(
        &mut self,
        lane: Lane,
        now: Now,
        next_at: &mut Option<Instant>,
    ) -> Option<(Place, Option<KeyHash>, Option<Content>)> {
        let reading = self.lanes.get_mut(&lane)?;
        while let Some(first) = reading.ahead.front() {
            let place = Place { lane, offset: Offset(first.event.offset) };
            if !reading.progress.has_room(place.offset) {
                return None;
            }
            let at = reading.seen.since(place.offset, first.hlc, now) + self.settings.delay;
            if at > now.instant {
                *next_at = Some(next_at.map_or(at, |known| known.min(at)));
                return None;
            }
            let key = hash_of(first.event.key.as_ref());
            let ordered = key.filter(|_| self.settings.ordered_by_key);
            let is_behind = ordered.is_some_and(|key| self.keys.first(key).is_some());
            if is_behind && self.behind.len() >= BEHIND {
                return None;
            }
            let content = reading.ahead.pop_front()?;
            self.load.events -= 1;
            self.load.bytes -= content.bytes();
            if reading.ahead.is_empty() {
                self.filled.remove(&lane);
            }
            if let Some(key) = ordered {
                self.keys.enter(key, place);
                if is_behind {
                    let all = self.behind_bytes + content.bytes();
                    let content = (all <= BEHIND_BYTES).then(|| Box::new(content));
                    if content.is_some() {
                        self.behind_bytes = all;
                    }
                    self.behind.insert(place, Behind { key, content });
                    continue;
                }
            }
            return Some((place, key, Some(content)));
        }
        None
    }

    /// Takes what a worker says of an event. Also of one whose time is over, if nobody else has it yet.
    pub fn settle(&mut self, place: Place, number: u64, outcome: Outcome, now: Now) -> Result<(), LeaseLost> {
        self.pass(now);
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

    /// The event is gone: nobody keeps it, so it can be neither handled nor read.
    pub fn give_up(&mut self, place: Place, number: u64) {
        // What its last lease was over for meanwhile is on its way to the dead letters, which say at least that it was.
        let is_its = |job: Job| job.number == number && job.stand != Stand::Dying;
        if self.jobs.get(&place).is_some_and(is_its) {
            self.finish(place);
        }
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
            let was_last = self.jobs.look_at(&place, |job, texts| {
                let Stand::Leased { worker, .. } = job.stand else {
                    job.stand = Stand::Waiting;
                    return false;
                };
                let reason = format!("worker {} said nothing in time", texts.get(worker));
                (job.stand, job.reason) = (Stand::Overdue { worker }, texts.note(&reason));
                u32::from(job.tries) >= max_tries
            });
            if was_last == Some(true) { self.condemn(place) } else { self.offer(place) }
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
        if !job.again {
            self.on_lane(place.lane, |reading| reading.progress.settle(place.offset));
            self.touched.insert(place.lane);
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
            self.free.push(place);
        }
    }

    /// Makes anew whose turn it is, and what may go to a worker.
    fn put_in_order(&mut self) {
        self.keys.clear();
        (self.free, self.ready) = Default::default();
        self.jobs.list_none();
        let is_ordered = self.settings.ordered_by_key;
        // Who is at work has its turn.
        for is_at_work in [true, false] {
            for (place, job) in self.jobs.iter().filter(|(_, job)| job.stand != Stand::Dying) {
                if matches!(job.stand, Stand::Leased { .. }) != is_at_work {
                    continue;
                }
                let has_turn = !is_ordered || job.key.is_none_or(|key| self.keys.enter(key, place));
                if has_turn && job.is_free() {
                    self.free.push(place);
                }
            }
        }
        for place in self.free.iter() {
            self.jobs.list(&place, true);
        }
        for (place, behind) in &self.behind {
            if !is_ordered || self.keys.enter(behind.key, *place) {
                self.ready.push(*place);
            }
        }
    }

    /// Events for the dead letters, and the batch that they are in already where it may have been published.
    pub fn dying(&self, most: usize) -> Option<(Vec<Condemned>, Option<LetterBatch>)> {
        let condemned = |place: Place| {
            let job = self.jobs.get(&place).filter(|job| job.stand == Stand::Dying)?;
            let (tries, reason) = (u32::from(job.tries), self.jobs.text(job.reason).to_owned());
            Some(Condemned { place, number: job.number, tries, reason })
        };
        if let Some(batch) = &self.letters.batch {
            let letter = |(place, number): &(Place, u64)| {
                condemned(*place).filter(|condemned| condemned.number == *number)
            };
            if batch.letters.iter().any(|of| letter(of).is_some()) {
                // Where some are settled all were published, and this one only asks for that.
                let settled = |place, number| Condemned { place, number, tries: 0, reason: String::new() };
                let all = batch.letters.iter().map(|of| letter(of).unwrap_or_else(|| settled(of.0, of.1)));
                return Some((all.collect(), Some(batch.clone())));
            }
        }
        let some: Vec<Condemned> =
            self.jobs.dying().iter().filter_map(|place| condemned(*place)).take(most).collect();
        (!some.is_empty()).then_some((some, None))
    }

    /// The last batch that was to be published. Where [`Queue::dying`] does not give it, it was.
    pub fn last_letters(&self) -> Option<&LetterBatch> {
        self.letters.batch.as_ref()
    }

    /// These events are about to be published; none: the last batch never will be.
    pub fn bury(&mut self, batch: Option<LetterBatch>) {
        (self.letters.batch, self.letters.changed) = (batch, true);
    }

    /// A batch is in the dead letters, before the offset `end` of a lane.
    pub fn buried(&mut self, batch: &LetterBatch, (lane, end): (Lane, Offset)) {
        for (place, number) in &batch.letters {
            let job = self.jobs.get(place);
            if job.is_some_and(|job| job.stand == Stand::Dying && job.number == *number) {
                self.finish(*place);
                let grave = self.letters.grave(batch.stream);
                grave.dead += 1;
                grave.end.advance(lane.origin, lane.partition, end);
                self.letters.changed = true;
            }
        }
    }
}

/// A lane, from where the queue begins.
fn reading<'a>(lanes: &'a mut BTreeMap<Lane, Reading>, start: &Cursor, lane: Lane) -> &'a mut Reading {
    let begin = || Reading::new(Progress::new(start.next(lane.origin, lane.partition)));
    lanes.entry(lane).or_insert_with(begin)
}

fn shortened(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(REASON_BYTES)]
}

#[cfg(test)]
#[path = "queue_tests.rs"]
mod tests;
