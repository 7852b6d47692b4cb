//! The events of a queue that are under way: leased, delayed, or to be tried again. Pure.
//!
//! The log keeps them on pages, whose rows are used again and again: an event keeps its slot on a page for as long as it is under way. There may be a
//! million. So each takes little memory, and what is asked for often is counted as it changes.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroU64;
use std::time::Instant;

use meridian_types::{Lane, Offset};

use super::clock::{Clock, Tick};
use super::texts::{Text, Texts};

/// Few, as a page is written whole, and goes to all regions.
const ON_A_PAGE: usize = 16;
/// A page's number has two bytes in the key of its row.
const PAGES: usize = 1 << 16;
/// So many events of a queue are under way at most.
pub const EVENTS: usize = PAGES * ON_A_PAGE;

/// Memory of a page.
const PAGE_BYTES: usize = ON_A_PAGE * SLOT_BYTES + 32;
const SLOT_BYTES: usize = 64;
/// What an event takes besides: in the index, and among the times or those that are free.
const LISTED_BYTES: usize = 88;

/// Where an event is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    pub lane: Lane,
    pub offset: Offset,
}

/// The hash of an event's key. Two keys that share one wait for each other, which does no harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(NonZeroU64);

impl KeyHash {
    pub fn new(hash: u64) -> Self {
        Self(NonZeroU64::new(hash).unwrap_or(NonZeroU64::MAX))
    }

    pub fn get(self) -> u64 {
        self.0.get()
    }
}

/// What an event waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stand {
    /// A worker.
    Waiting,
    /// The worker that has it.
    Leased { worker: Text, until: Tick },
    /// A worker, too. Until another one has it, the one whose time is over may still settle it.
    Overdue { worker: Text },
    /// A time.
    Delayed { until: Tick },
    /// The dead letters.
    Dying,
}

/// An event that is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job {
    pub stand: Stand,
    /// Of the last lease: none has the same.
    pub number: u64,
    pub key: Option<KeyHash>,
    /// Of the last try that failed.
    pub reason: Text,
    /// More than any settings allow are not told apart.
    pub tries: u16,
    /// It comes from the dead letters: its lane has it as settled.
    pub again: bool,
    /// It is among those that a worker may have next.
    is_listed: bool,
}

impl Job {
    /// One that was never tried.
    pub fn new(key: Option<KeyHash>) -> Self {
        let (stand, reason) = (Stand::Waiting, Text::default());
        Self { stand, number: 0, key, reason, tries: 0, again: false, is_listed: false }
    }

    /// Whether a worker may have it.
    pub fn is_free(&self) -> bool {
        matches!(self.stand, Stand::Waiting | Stand::Overdue { .. })
    }

    fn texts(&self) -> [Text; 2] {
        let worker = match self.stand {
            Stand::Leased { worker, .. } | Stand::Overdue { worker } => worker,
            Stand::Waiting | Stand::Delayed { .. } | Stand::Dying => Text::default(),
        };
        [worker, self.reason]
    }
}

/// A place on a page, by its number over all pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Slot(u32);

impl Slot {
    fn new(page: u16, at: usize) -> Self {
        Self((usize::from(page) * ON_A_PAGE + at) as u32)
    }

    fn page(self) -> u16 {
        (self.0 as usize / ON_A_PAGE) as u16
    }

    fn at(self) -> usize {
        self.0 as usize % ON_A_PAGE
    }
}

#[derive(Clone, Copy, Debug)]
struct Kept {
    place: Place,
    job: Job,
}

type Page = [Option<Kept>; ON_A_PAGE];

/// A worker that has events.
#[derive(Clone, Copy, Debug, Default)]
struct AtWork {
    events: u32,
    /// The most events that it had at once since it last had none.
    peak: u32,
    /// When it has last asked for one, or for more time.
    heard: Tick,
}

/// How many events are under way, by what becomes of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub leased: u64,
    pub delayed: u64,
    /// Of all but the dying ones: they come from the dead letters.
    pub again: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Jobs {
    pub clock: Clock,
    texts: Texts,
    pages: BTreeMap<u16, Box<Page>>,
    slots: BTreeMap<Lane, BTreeMap<Offset, Slot>>,
    len: usize,
    /// Pages that were used, and have room.
    open: BTreeSet<u16>,
    /// From this page on none was ever used.
    unused: u32,
    /// Pages that the log is to keep.
    changed: BTreeSet<u16>,
    /// When leases and delays end.
    timers: BTreeSet<(Tick, Slot)>,
    dying: BTreeSet<Place>,
    workers: HashMap<Text, AtWork>,
    tally: Tally,
}

impl Jobs {
    pub fn has_room(&self) -> bool {
        self.len < EVENTS
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn get(&self, place: &Place) -> Option<Job> {
        Some(self.kept(self.slot(place)?)?.job)
    }

    /// What a text says that an event has.
    pub fn text(&self, text: Text) -> &str {
        self.texts.get(text)
    }

    /// For a change that the log need not keep.
    pub fn look_at<T>(&mut self, place: &Place, change: impl FnOnce(&mut Job, &mut Texts) -> T) -> Option<T> {
        let slot = self.slot(place)?;
        let before = self.kept(slot)?.job;
        let mut job = before;
        let told = change(&mut job, &mut self.texts);
        // What it has before and after is not to be forgotten between.
        job.texts().into_iter().for_each(|text| self.texts.hold(text));
        self.count_off(slot, *place, &before);
        self.count(slot, *place, &job);
        before.texts().into_iter().for_each(|text| self.texts.release(text));
        if let Some(kept) = self.kept_mut(slot) {
            kept.job = job;
        }
        Some(told)
    }

    /// For a change that it must.
    pub fn change<T>(&mut self, place: &Place, change: impl FnOnce(&mut Job, &mut Texts) -> T) -> Option<T> {
        let page = self.slot(place)?.page();
        self.changed.insert(page);
        self.look_at(place, change)
    }

    /// Adds one that is not there. False: there is no room.
    pub fn add(&mut self, place: Place, job: Job) -> bool {
        let page = self.open.first().copied().or_else(|| u16::try_from(self.unused).ok());
        let Some(page) = page else { return false };
        self.changed.insert(page);
        self.put(page, place, job);
        true
    }

    /// Adds one as it was kept. Of two with one place the later lease counts.
    pub fn restore(&mut self, page: u16, place: Place, job: Job, texts: impl FnOnce(&mut Job, &mut Texts)) {
        if let Some(slot) = self.slot(&place) {
            self.changed.extend([page, slot.page()]);
            if self.kept(slot).is_some_and(|known| known.job.number >= job.number) {
                return;
            }
            self.remove(&place);
        }
        self.put(page, place, job);
        self.look_at(&place, texts);
    }

    /// On a page without room, which no log has, it is left out: it is read again from the stream.
    fn put(&mut self, page: u16, place: Place, job: Job) {
        self.open.extend((self.unused..=u32::from(page)).map(|page| page as u16));
        self.unused = self.unused.max(u32::from(page) + 1);
        let jobs = self.pages.entry(page).or_insert_with(|| Box::new([None; ON_A_PAGE]));
        let Some(at) = jobs.iter().position(Option::is_none) else { return };
        jobs[at] = Some(Kept { place, job });
        if jobs.iter().all(Option::is_some) {
            self.open.remove(&page);
        }
        let slot = Slot::new(page, at);
        self.slots.entry(place.lane).or_default().insert(place.offset, slot);
        self.len += 1;
        job.texts().into_iter().for_each(|text| self.texts.hold(text));
        self.count(slot, place, &job);
    }

    /// Its texts may be gone with it.
    pub fn remove(&mut self, place: &Place) -> Option<Job> {
        let slot = self.slot(place)?;
        let page = self.pages.get_mut(&slot.page())?;
        let Kept { job, .. } = page[slot.at()].take()?;
        if page.iter().all(Option::is_none) {
            self.pages.remove(&slot.page());
        }
        if let Some(offsets) = self.slots.get_mut(&place.lane) {
            offsets.remove(&place.offset);
        }
        self.len -= 1;
        self.open.insert(slot.page());
        self.changed.insert(slot.page());
        self.count_off(slot, *place, &job);
        job.texts().into_iter().for_each(|text| self.texts.release(text));
        Some(job)
    }

    fn slot(&self, place: &Place) -> Option<Slot> {
        self.slots.get(&place.lane)?.get(&place.offset).copied()
    }

    fn kept(&self, slot: Slot) -> Option<Kept> {
        self.pages.get(&slot.page())?[slot.at()]
    }

    fn kept_mut(&mut self, slot: Slot) -> Option<&mut Kept> {
        self.pages.get_mut(&slot.page())?[slot.at()].as_mut()
    }

    /// Counts an event, and has its time watched.
    fn count(&mut self, slot: Slot, place: Place, job: &Job) {
        match job.stand {
            Stand::Waiting | Stand::Overdue { .. } => {}
            Stand::Leased { worker, until } => {
                self.timers.insert((until, slot));
                self.tally.leased += 1;
                let at_work = self.workers.entry(worker).or_default();
                let events = at_work.events + 1;
                *at_work = AtWork { events, peak: at_work.peak.max(events), heard: self.clock.now() };
            }
            Stand::Delayed { until } => {
                self.timers.insert((until, slot));
                self.tally.delayed += 1;
            }
            Stand::Dying => {
                self.dying.insert(place);
            }
        }
        self.tally.again += u64::from(job.again && job.stand != Stand::Dying);
    }

    /// The inverse.
    fn count_off(&mut self, slot: Slot, place: Place, job: &Job) {
        match job.stand {
            Stand::Waiting | Stand::Overdue { .. } => {}
            Stand::Leased { worker, until } => {
                self.timers.remove(&(until, slot));
                self.tally.leased -= 1;
                if let Entry::Occupied(mut at_work) = self.workers.entry(worker) {
                    at_work.get_mut().events -= 1;
                    if at_work.get().events == 0 {
                        at_work.remove();
                    }
                }
            }
            Stand::Delayed { until } => {
                self.timers.remove(&(until, slot));
                self.tally.delayed -= 1;
            }
            Stand::Dying => {
                self.dying.remove(&place);
            }
        }
        self.tally.again -= u64::from(job.again && job.stand != Stand::Dying);
    }

    /// In the order of their places.
    pub fn iter(&self) -> impl Iterator<Item = (Place, Job)> {
        let slots = self.slots.values().flat_map(|offsets| offsets.values());
        slots.filter_map(move |slot| self.kept(*slot)).map(|kept| (kept.place, kept.job))
    }

    /// The jobs of a lane from `first` to before `next`.
    pub fn within(&self, lane: Lane, first: Offset, next: Offset) -> impl Iterator<Item = (Offset, Job)> {
        let slots =
            self.slots.get(&lane).into_iter().flat_map(move |slots| slots.range(first..next.max(first)));
        slots.filter_map(move |(offset, slot)| Some((*offset, self.kept(*slot)?.job)))
    }

    /// Number of jobs that are leased to a worker.
    pub fn leased_to(&self, worker: &str) -> u32 {
        self.texts.find(worker).and_then(|text| self.workers.get(&text)).map_or(0, |at_work| at_work.events)
    }

    /// Whether a leased job has shared its worker with other jobs.
    pub fn was_shared(&self, place: &Place) -> bool {
        let Some(Job { stand: Stand::Leased { worker, .. }, .. }) = self.get(place) else { return false };
        self.workers.get(&worker).is_some_and(|at_work| at_work.peak > 1)
    }

    pub fn tally(&self) -> Tally {
        self.tally
    }

    /// Those for the dead letters.
    pub fn dying(&self) -> &BTreeSet<Place> {
        &self.dying
    }

    /// Workers that have events: how many each, and when it was last heard.
    pub fn workers(&self) -> impl Iterator<Item = (&str, u32, Instant)> {
        self.workers.iter().filter_map(move |(worker, at_work)| {
            Some((self.text(*worker), at_work.events, self.clock.instant(at_work.heard)?))
        })
    }

    /// An event whose lease or delay is over.
    pub fn due(&self) -> Option<Place> {
        let (at, slot) = self.timers.first()?;
        if *at > self.clock.now() {
            return None;
        }
        Some(self.kept(*slot)?.place)
    }

    /// When the next lease or delay ends.
    pub fn next_timer(&self) -> Option<Instant> {
        self.clock.instant(self.timers.first()?.0)
    }

    /// Notes whether an event is among those that a worker may have next. Whether it was.
    pub fn list(&mut self, place: &Place, is_listed: bool) -> bool {
        let kept = self.slot(place).and_then(|slot| self.kept_mut(slot));
        kept.is_some_and(|kept| std::mem::replace(&mut kept.job.is_listed, is_listed))
    }

    /// The same of all: none is.
    pub fn list_none(&mut self) {
        let kept = self.pages.values_mut().flat_map(|page| page.iter_mut().flatten());
        kept.for_each(|kept| kept.job.is_listed = false);
    }

    /// The pages that have changed since the last call.
    pub fn take_changed(&mut self) -> Vec<(u16, Vec<(Place, Job)>)> {
        let jobs = |page: u16| {
            let kept = self.pages.get(&page).into_iter().flat_map(|page| page.iter().flatten());
            kept.map(|kept| (kept.place, kept.job)).collect()
        };
        std::mem::take(&mut self.changed).into_iter().map(|page| (page, jobs(page))).collect()
    }

    /// Has the log keep all of them.
    pub fn keep_all(&mut self) {
        self.changed.extend(self.pages.keys());
    }

    /// About how much memory they take.
    pub fn memory(&self) -> usize {
        self.pages.len() * PAGE_BYTES + self.len * LISTED_BYTES + self.texts.memory()
    }
}

#[cfg(test)]
#[path = "jobs_tests.rs"]
mod tests;
