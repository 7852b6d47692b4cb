//! The table of a queue's jobs: events that are leased, delayed or waiting for a retry.
//!
//! Jobs are stored in pages, whose rows are reused, and a job keeps its slot until it is removed. A queue may have a
//! million jobs, so entries are small and frequently requested counts are maintained incrementally.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroU64;
use std::time::Instant;

use meridian_types::{Lane, Offset};

use super::clock::{Clock, Tick};
use super::texts::{Text, Texts};

/// Pages are small because each is written whole and replicated to all regions.
const ON_A_PAGE: usize = 16;
/// A page's number has two bytes in the key of its row.
const PAGES: usize = 1 << 16;
/// Maximum number of jobs in one queue.
pub const EVENTS: usize = PAGES * ON_A_PAGE;

/// Memory of a page.
const PAGE_BYTES: usize = ON_A_PAGE * SLOT_BYTES + 32;
const SLOT_BYTES: usize = 64;
/// Memory that a job uses outside its page: in the index, and in the timers or the retry list.
const LISTED_BYTES: usize = 88;

/// The lane and offset of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    pub lane: Lane,
    pub offset: Offset,
}

/// The hash of an event's key. Colliding keys block each other, which is harmless.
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

/// The stage of a job's life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stand {
    /// The job is waiting for a worker.
    Waiting,
    /// A worker holds the job's lease.
    Leased { worker: Text, until: Tick },
    /// The lease has expired. The worker may still settle the job until it is leased again.
    Overdue { worker: Text },
    /// The job is waiting for its retry delay to pass.
    Delayed { until: Tick },
    /// The job has failed permanently and is waiting to be dead-lettered.
    Dying,
}

/// The delivery state of an event that is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job {
    pub stand: Stand,
    /// Unique id of the job's last lease.
    pub number: u64,
    pub key: Option<KeyHash>,
    /// Reason for the last failed try.
    pub reason: Text,
    /// Number of tries. Saturates above the highest value that the settings allow.
    pub tries: u16,
    /// Whether the job was redriven from a dead letter. Its lane already counts the event as settled.
    pub again: bool,
    /// Whether the job is in one of the lists from which workers lease.
    is_listed: bool,
}

impl Job {
    /// Creates a job that has not been tried.
    pub fn new(key: Option<KeyHash>) -> Self {
        let (stand, reason) = (Stand::Waiting, Text::default());
        Self { stand, number: 0, key, reason, tries: 0, again: false, is_listed: false }
    }

    /// Whether the job can be leased.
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

/// The index of a job's slot, counted across all pages.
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

/// Statistics of a worker that holds leases.
#[derive(Clone, Copy, Debug, Default)]
struct AtWork {
    events: u32,
    /// The highest number of leases that the worker has held at once since it last held none.
    peak: u32,
    /// Time at which the worker last took or extended a lease.
    heard: Tick,
}

/// Numbers of jobs by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub leased: u64,
    pub delayed: u64,
    /// Number of redriven jobs, excluding failed ones.
    pub again: u64,
}

/// A queue's jobs, with indexes by position, deadline and worker.
#[derive(Debug, Default)]
pub struct Jobs {
    pub clock: Clock,
    texts: Texts,
    pages: BTreeMap<u16, Box<Page>>,
    slots: BTreeMap<Lane, BTreeMap<Offset, Slot>>,
    len: usize,
    /// Pages that have been used and have a free slot.
    open: BTreeSet<u16>,
    /// This page and all later ones have never been used.
    unused: u32,
    /// Pages that must be written to the log.
    changed: BTreeSet<u16>,
    /// Deadlines of leases and delays.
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

    /// Resolves a job's interned worker name or failure reason.
    pub fn text(&self, text: Text) -> &str {
        self.texts.get(text)
    }

    /// Changes a job without marking its page as dirty.
    pub fn look_at<T>(&mut self, place: &Place, change: impl FnOnce(&mut Job, &mut Texts) -> T) -> Option<T> {
        let slot = self.slot(place)?;
        let before = self.kept(slot)?.job;
        let mut job = before;
        let told = change(&mut job, &mut self.texts);
        // Acquire the new strings before releasing the old ones, so that a string in both is not freed.
        job.texts().into_iter().for_each(|text| self.texts.hold(text));
        self.count_off(slot, *place, &before);
        self.count(slot, *place, &job);
        before.texts().into_iter().for_each(|text| self.texts.release(text));
        if let Some(kept) = self.kept_mut(slot) {
            kept.job = job;
        }
        Some(told)
    }

    /// Changes a job and marks its page as dirty.
    pub fn change<T>(&mut self, place: &Place, change: impl FnOnce(&mut Job, &mut Texts) -> T) -> Option<T> {
        let page = self.slot(place)?.page();
        self.changed.insert(page);
        self.look_at(place, change)
    }

    /// Adds a job that is not yet in the table. Returns `false` if the table is full.
    pub fn add(&mut self, place: Place, job: Job) -> bool {
        let page = self.open.first().copied().or_else(|| u16::try_from(self.unused).ok());
        let Some(page) = page else { return false };
        self.changed.insert(page);
        self.put(page, place, job);
        true
    }

    /// Adds a stored job. Of two jobs with the same position, the one with the later lease wins.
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

    /// Inserts a job into a page. If the page is full, which no valid log causes, the job is dropped and its event is
    /// read again from the stream.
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

    /// Removes a job. The string ids in the returned job may no longer be valid.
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

    /// Adds a job to the counts, timers and worker statistics.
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

    /// Removes a job from the counts, timers and worker statistics.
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

    /// Iterates over the jobs in order of position.
    pub fn iter(&self) -> impl Iterator<Item = (Place, Job)> {
        let slots = self.slots.values().flat_map(|offsets| offsets.values());
        slots.filter_map(move |slot| self.kept(*slot)).map(|kept| (kept.place, kept.job))
    }

    /// Iterates over a lane's jobs with offsets in `first..next`.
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

    /// Returns the jobs that are waiting to be dead-lettered.
    pub fn dying(&self) -> &BTreeSet<Place> {
        &self.dying
    }

    /// Iterates over the workers that hold leases, with each one's lease count and last activity.
    pub fn workers(&self) -> impl Iterator<Item = (&str, u32, Instant)> {
        self.workers.iter().filter_map(move |(worker, at_work)| {
            Some((self.text(*worker), at_work.events, self.clock.instant(at_work.heard)?))
        })
    }

    /// Returns a job whose lease or delay has expired.
    pub fn due(&self) -> Option<Place> {
        let (at, slot) = self.timers.first()?;
        if *at > self.clock.now() {
            return None;
        }
        Some(self.kept(*slot)?.place)
    }

    /// Returns the earliest deadline of any lease or delay.
    pub fn next_timer(&self) -> Option<Instant> {
        self.clock.instant(self.timers.first()?.0)
    }

    /// Sets a job's `is_enqueued` flag and returns the previous value.
    pub fn list(&mut self, place: &Place, is_listed: bool) -> bool {
        let kept = self.slot(place).and_then(|slot| self.kept_mut(slot));
        kept.is_some_and(|kept| std::mem::replace(&mut kept.job.is_listed, is_listed))
    }

    /// Clears the `is_enqueued` flag of all jobs.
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

    /// Marks all pages for writing to the log.
    pub fn keep_all(&mut self) {
        self.changed.extend(self.pages.keys());
    }

    /// Returns the table's estimated memory use in bytes.
    pub fn memory(&self) -> usize {
        self.pages.len() * PAGE_BYTES + self.len * LISTED_BYTES + self.texts.memory()
    }
}

#[cfg(test)]
#[path = "jobs_tests.rs"]
mod tests;
