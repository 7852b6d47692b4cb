//! The table of a queue's jobs: events that are leased, delayed or waiting for a retry.
//!
//! Jobs are stored in pages of slots, with one state row per page. A job keeps its slot until the job is removed, and
//! the slot is then reused. A queue may have a million jobs, so entries are small and frequently requested counts are
//! maintained incrementally.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroU64;
use std::time::Instant;

use meridian_types::{Lane, Offset};

use super::clock::{MillisecondTick, QueueClock};
use super::string_pool::{StringId, StringPool};

/// Number of jobs per page. Small, because a page is written whole, as one record in the log, and replicated to all
/// regions.
const JOBS_PER_PAGE: usize = 16;
/// Maximum number of job pages, because a page number takes two bytes in its row's key.
const MAX_JOB_PAGES: usize = 1 << 16;
/// Maximum number of jobs in one queue.
pub const MAX_JOBS: usize = MAX_JOB_PAGES * JOBS_PER_PAGE;

/// Estimated memory used by one page of jobs.
const JOB_PAGE_MEMORY_BYTES: usize = JOBS_PER_PAGE * BYTES_PER_JOB_SLOT + 32;
const BYTES_PER_JOB_SLOT: usize = 64;
/// The bytes of memory that a job uses in addition to its entry in a job page: its index entry, and its timer or retry
/// list entry.
const OVERHEAD_BYTES_PER_JOB: usize = 88;

/// The lane and offset of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EventPosition {
    pub lane: Lane,
    pub offset: Offset,
}

/// The hash of an event's key. Events whose keys have the same hash wait for each other as if they had the same key,
/// which delays them but does not affect correctness.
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
pub enum JobState {
    /// The job is waiting for a worker.
    WaitingForWorker,
    /// The job has come from the schedule and has never been leased. Its `lease_id` orders it among such jobs.
    Due,
    /// A worker holds the job's lease.
    Leased { worker: StringId, expires_at: MillisecondTick },
    /// The lease has expired. The worker may still settle the job until it is leased again. `is_try_refunded` is set
    /// if the expiry already removed this lease from the job's tries.
    LeaseExpired { worker: StringId, is_try_refunded: bool },
    /// The job is waiting for its retry delay to pass.
    Delayed { retry_at: MillisecondTick },
    /// The job has failed permanently and is waiting to be dead-lettered.
    Failed,
}

/// The source of a job's event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobSource {
    Stream,
    Schedule,
    /// The dead-letter queue.
    Redrive,
}

/// The delivery state of an event that is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job {
    pub state: JobState,
    /// Unique id of the job's last lease.
    pub lease_id: u64,
    pub key_hash: Option<KeyHash>,
    /// Reason for the last failed try.
    pub last_failure_reason: StringId,
    /// Number of times that the job has been leased. Saturates at `u16::MAX`, which exceeds any configurable limit on
    /// tries.
    pub tries: u16,
    pub source: JobSource,
    /// Whether the job is listed as ready for a worker to lease.
    is_in_ready_list: bool,
}

impl Job {
    /// Creates a job that has not been tried.
    pub fn new(key_hash: Option<KeyHash>) -> Self {
        let (state, last_failure_reason) = (JobState::WaitingForWorker, StringId::default());
        Self {
            state,
            lease_id: 0,
            key_hash,
            last_failure_reason,
            tries: 0,
            source: JobSource::Stream,
            is_in_ready_list: false,
        }
    }

    /// Whether the job can be leased.
    pub fn can_be_leased(&self) -> bool {
        matches!(self.state, JobState::WaitingForWorker | JobState::Due | JobState::LeaseExpired { .. })
    }

    /// Whether the lane's progress already counts the job's event as settled.
    pub fn is_event_settled(&self) -> bool {
        self.source != JobSource::Stream
    }

    /// Whether the job comes from `source` and has not failed.
    pub fn is_active_from(&self, source: JobSource) -> bool {
        self.source == source && self.state != JobState::Failed
    }

    fn string_ids(&self) -> [StringId; 2] {
        let worker = match self.state {
            JobState::Leased { worker, .. } | JobState::LeaseExpired { worker, .. } => worker,
            JobState::WaitingForWorker | JobState::Due | JobState::Delayed { .. } | JobState::Failed => {
                StringId::default()
            }
        };
        [worker, self.last_failure_reason]
    }
}

/// The index of a job's slot, counted across all pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct JobStorageSlot(u32);

impl JobStorageSlot {
    fn new(page: u16, index: usize) -> Self {
        Self((usize::from(page) * JOBS_PER_PAGE + index) as u32)
    }

    fn storage_page_number(self) -> u16 {
        (self.0 as usize / JOBS_PER_PAGE) as u16
    }

    fn index_in_page(self) -> usize {
        self.0 as usize % JOBS_PER_PAGE
    }
}

#[derive(Clone, Copy, Debug)]
struct JobEntry {
    position: EventPosition,
    job: Job,
}

type JobStoragePage = [Option<JobEntry>; JOBS_PER_PAGE];

/// Statistics of a worker that holds leases.
#[derive(Clone, Copy, Debug, Default)]
struct WorkerLoad {
    lease_count: u32,
    /// The highest number of leases that the worker has held at once since it last held none.
    peak_leases: u32,
    /// Time at which the worker last took or extended a lease.
    last_seen: MillisecondTick,
}

/// Numbers of jobs by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobCounts {
    pub leased_jobs: u64,
    pub delayed_jobs: u64,
    /// Number of jobs that were redriven from the dead-letter queue and have not failed again.
    pub redriven_jobs: u64,
    /// Number of jobs that came from the schedule and have not failed.
    pub due_jobs: u64,
}

/// A queue's jobs, with indexes by position, deadline and worker.
#[derive(Debug, Default)]
pub struct JobTable {
    pub clock: QueueClock,
    strings: StringPool,
    storage_pages: BTreeMap<u16, Box<JobStoragePage>>,
    slots_by_position: BTreeMap<Lane, BTreeMap<Offset, JobStorageSlot>>,
    job_count: usize,
    /// Pages that have been used and have a free slot.
    pages_with_space: BTreeSet<u16>,
    /// No page with this number or a higher one has ever been used.
    first_unused_page: u32,
    /// Pages that must be written to the log.
    dirty_pages: BTreeSet<u16>,
    /// Deadlines of leases and delays.
    deadlines: BTreeSet<(MillisecondTick, JobStorageSlot)>,
    failed_jobs: BTreeSet<EventPosition>,
    load_by_worker: HashMap<StringId, WorkerLoad>,
    counts: JobCounts,
}

impl JobTable {
    pub fn has_capacity(&self) -> bool {
        self.job_count < MAX_JOBS
    }

    pub fn free_capacity(&self) -> usize {
        MAX_JOBS.saturating_sub(self.job_count)
    }

    pub fn is_empty(&self) -> bool {
        self.job_count == 0
    }

    pub fn get(&self, position: &EventPosition) -> Option<Job> {
        Some(self.entry(self.slot(position)?)?.job)
    }

    /// Resolves a job's interned worker name or failure reason.
    pub fn resolve_string(&self, text: StringId) -> &str {
        self.strings.get(text)
    }

    /// Changes a job in memory only. The page that stores the job is not marked as needing to be written.
    pub fn update_without_marking_dirty<T>(
        &mut self,
        position: &EventPosition,
        change: impl FnOnce(&mut Job, &mut StringPool) -> T,
    ) -> Option<T> {
        let slot = self.slot(position)?;
        let old_job = self.entry(slot)?.job;
        let mut job = old_job;
        let result = change(&mut job, &mut self.strings);
        // Acquire the new strings before releasing the old ones, so that a string in both is not freed.
        job.string_ids().into_iter().for_each(|text| self.strings.add_reference(text));
        self.remove_from_counts_and_timers(slot, *position, &old_job);
        self.add_to_counts_and_timers(slot, *position, &job);
        old_job.string_ids().into_iter().for_each(|text| self.strings.release(text));
        if let Some(entry) = self.entry_mut(slot) {
            entry.job = job;
        }
        Some(result)
    }

    /// Changes a job and marks its page as dirty.
    pub fn update<T>(
        &mut self,
        position: &EventPosition,
        change: impl FnOnce(&mut Job, &mut StringPool) -> T,
    ) -> Option<T> {
        let page = self.slot(position)?.storage_page_number();
        self.dirty_pages.insert(page);
        self.update_without_marking_dirty(position, change)
    }

    pub fn mark_dirty(&mut self, position: &EventPosition) {
        if let Some(slot) = self.slot(position) {
            self.dirty_pages.insert(slot.storage_page_number());
        }
    }

    /// Adds a job that is not yet in the table. Returns `false` if the table is full.
    pub fn add(&mut self, position: EventPosition, job: Job) -> bool {
        let page =
            self.pages_with_space.first().copied().or_else(|| u16::try_from(self.first_unused_page).ok());
        let Some(page) = page else { return false };
        self.dirty_pages.insert(page);
        self.insert_into_page(page, position, job);
        true
    }

    /// Adds a job loaded from storage. If a job already has the same position, the job with the later lease is kept.
    pub fn restore(
        &mut self,
        page: u16,
        position: EventPosition,
        job: Job,
        init: impl FnOnce(&mut Job, &mut StringPool),
    ) {
        if let Some(slot) = self.slot(&position) {
            self.dirty_pages.extend([page, slot.storage_page_number()]);
            if self.entry(slot).is_some_and(|existing| existing.job.lease_id >= job.lease_id) {
                return;
            }
            self.remove(&position);
        }
        self.insert_into_page(page, position, job);
        self.update_without_marking_dirty(&position, init);
    }

    /// Inserts a job into `page`. If the page is full, which happens only if the stored state is invalid, the job is
    /// dropped and its event is read again from the stream.
    fn insert_into_page(&mut self, page: u16, position: EventPosition, job: Job) {
        self.pages_with_space.extend((self.first_unused_page..=u32::from(page)).map(|page| page as u16));
        self.first_unused_page = self.first_unused_page.max(u32::from(page) + 1);
        let jobs = self.storage_pages.entry(page).or_insert_with(|| Box::new([None; JOBS_PER_PAGE]));
        let Some(index) = jobs.iter().position(Option::is_none) else { return };
        jobs[index] = Some(JobEntry { position, job });
        if jobs.iter().all(Option::is_some) {
            self.pages_with_space.remove(&page);
        }
        let slot = JobStorageSlot::new(page, index);
        self.slots_by_position.entry(position.lane).or_default().insert(position.offset, slot);
        self.job_count += 1;
        job.string_ids().into_iter().for_each(|text| self.strings.add_reference(text));
        self.add_to_counts_and_timers(slot, position, &job);
    }

    /// Removes a job and releases its strings from the string pool, so the string ids in the returned job may no longer
    /// be valid.
    pub fn remove(&mut self, position: &EventPosition) -> Option<Job> {
        let slot = self.slot(position)?;
        let page = self.storage_pages.get_mut(&slot.storage_page_number())?;
        let JobEntry { job, .. } = page[slot.index_in_page()].take()?;
        if page.iter().all(Option::is_none) {
            self.storage_pages.remove(&slot.storage_page_number());
        }
        if let Some(offsets) = self.slots_by_position.get_mut(&position.lane) {
            offsets.remove(&position.offset);
        }
        self.job_count -= 1;
        self.pages_with_space.insert(slot.storage_page_number());
        self.dirty_pages.insert(slot.storage_page_number());
        self.remove_from_counts_and_timers(slot, *position, &job);
        job.string_ids().into_iter().for_each(|text| self.strings.release(text));
        Some(job)
    }

    fn slot(&self, position: &EventPosition) -> Option<JobStorageSlot> {
        self.slots_by_position.get(&position.lane)?.get(&position.offset).copied()
    }

    fn entry(&self, slot: JobStorageSlot) -> Option<JobEntry> {
        self.storage_pages.get(&slot.storage_page_number())?[slot.index_in_page()]
    }

    fn entry_mut(&mut self, slot: JobStorageSlot) -> Option<&mut JobEntry> {
        self.storage_pages.get_mut(&slot.storage_page_number())?[slot.index_in_page()].as_mut()
    }

    /// Adds a job to the counts, timers and worker statistics.
    fn add_to_counts_and_timers(&mut self, slot: JobStorageSlot, position: EventPosition, job: &Job) {
        match job.state {
            JobState::WaitingForWorker | JobState::Due | JobState::LeaseExpired { .. } => {}
            JobState::Leased { worker, expires_at } => {
                self.deadlines.insert((expires_at, slot));
                self.counts.leased_jobs += 1;
                let load = self.load_by_worker.entry(worker).or_default();
                let lease_count = load.lease_count + 1;
                *load = WorkerLoad {
                    lease_count,
                    peak_leases: load.peak_leases.max(lease_count),
                    last_seen: self.clock.now(),
                };
            }
            JobState::Delayed { retry_at } => {
                self.deadlines.insert((retry_at, slot));
                self.counts.delayed_jobs += 1;
            }
            JobState::Failed => {
                self.failed_jobs.insert(position);
            }
        }
        self.counts.redriven_jobs += u64::from(job.is_active_from(JobSource::Redrive));
        self.counts.due_jobs += u64::from(job.is_active_from(JobSource::Schedule));
    }

    /// Removes a job from the counts, timers and worker statistics.
    fn remove_from_counts_and_timers(&mut self, slot: JobStorageSlot, position: EventPosition, job: &Job) {
        match job.state {
            JobState::WaitingForWorker | JobState::Due | JobState::LeaseExpired { .. } => {}
            JobState::Leased { worker, expires_at } => {
                self.deadlines.remove(&(expires_at, slot));
                self.counts.leased_jobs -= 1;
                if let Entry::Occupied(mut load) = self.load_by_worker.entry(worker) {
                    load.get_mut().lease_count -= 1;
                    if load.get().lease_count == 0 {
                        load.remove();
                    }
                }
            }
            JobState::Delayed { retry_at } => {
                self.deadlines.remove(&(retry_at, slot));
                self.counts.delayed_jobs -= 1;
            }
            JobState::Failed => {
                self.failed_jobs.remove(&position);
            }
        }
        self.counts.redriven_jobs -= u64::from(job.is_active_from(JobSource::Redrive));
        self.counts.due_jobs -= u64::from(job.is_active_from(JobSource::Schedule));
    }

    /// Iterates over the jobs in order of position.
    pub fn iter(&self) -> impl Iterator<Item = (EventPosition, Job)> {
        let slots = self.slots_by_position.values().flat_map(|offsets| offsets.values());
        slots.filter_map(move |slot| self.entry(*slot)).map(|entry| (entry.position, entry.job))
    }

    /// Iterates over a lane's jobs with offsets in `start_offset..end_offset`.
    pub fn jobs_in_range(
        &self,
        lane: Lane,
        start_offset: Offset,
        end_offset: Offset,
    ) -> impl Iterator<Item = (Offset, Job)> {
        let slots = self
            .slots_by_position
            .get(&lane)
            .into_iter()
            .flat_map(move |slots| slots.range(start_offset..end_offset.max(start_offset)));
        slots.filter_map(move |(offset, slot)| Some((*offset, self.entry(*slot)?.job)))
    }

    /// Returns the offsets of [`Self::jobs_in_range`].
    pub fn offsets_in_range(&self, lane: Lane, start_offset: Offset, end_offset: Offset) -> Vec<Offset> {
        self.jobs_in_range(lane, start_offset, end_offset).map(|(offset, _)| offset).collect()
    }

    /// Returns the number of jobs that are leased to `worker`.
    pub fn lease_count(&self, worker: &str) -> u32 {
        self.strings
            .find(worker)
            .and_then(|text| self.load_by_worker.get(&text))
            .map_or(0, |load| load.lease_count)
    }

    /// Whether a leased job has shared its worker with other jobs.
    pub fn worker_held_other_jobs(&self, position: &EventPosition) -> bool {
        let Some(Job { state: JobState::Leased { worker, .. }, .. }) = self.get(position) else {
            return false;
        };
        self.load_by_worker.get(&worker).is_some_and(|load| load.peak_leases > 1)
    }

    pub fn counts(&self) -> JobCounts {
        self.counts
    }

    /// Returns the jobs that are waiting to be dead-lettered.
    pub fn failed_jobs(&self) -> &BTreeSet<EventPosition> {
        &self.failed_jobs
    }

    /// Iterates over the workers that hold leases, with each one's lease count and last activity.
    pub fn lease_holders(&self) -> impl Iterator<Item = (&str, u32, Instant)> {
        self.load_by_worker.iter().filter_map(move |(worker, load)| {
            Some((self.resolve_string(*worker), load.lease_count, self.clock.to_instant(load.last_seen)?))
        })
    }

    /// Returns a job whose lease or delay has expired.
    pub fn next_due_job(&self) -> Option<EventPosition> {
        let (deadline, slot) = self.deadlines.first()?;
        if *deadline > self.clock.now() {
            return None;
        }
        Some(self.entry(*slot)?.position)
    }

    /// Returns the earliest deadline of any lease or delay.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.clock.to_instant(self.deadlines.first()?.0)
    }

    /// Sets a job's `is_in_ready_list` flag and returns the previous value.
    pub fn set_in_ready_list(&mut self, position: &EventPosition, is_in_ready_list: bool) -> bool {
        let entry = self.slot(position).and_then(|slot| self.entry_mut(slot));
        entry.is_some_and(|entry| std::mem::replace(&mut entry.job.is_in_ready_list, is_in_ready_list))
    }

    /// Clears the `is_in_ready_list` flag of all jobs.
    pub fn clear_ready_list_flags(&mut self) {
        let entry = self.storage_pages.values_mut().flat_map(|page| page.iter_mut().flatten());
        entry.for_each(|entry| entry.job.is_in_ready_list = false);
    }

    /// Takes the pages of jobs that have changed since the last call.
    pub fn take_dirty_pages(&mut self) -> Vec<(u16, Vec<(EventPosition, Job)>)> {
        let jobs_in_page = |page: u16| {
            let page_entries =
                self.storage_pages.get(&page).into_iter().flat_map(|page| page.iter().flatten());
            page_entries.map(|entry| (entry.position, entry.job)).collect()
        };
        std::mem::take(&mut self.dirty_pages).into_iter().map(|page| (page, jobs_in_page(page))).collect()
    }

    /// Marks all pages for writing to the log.
    pub fn mark_all_dirty(&mut self) {
        self.dirty_pages.extend(self.storage_pages.keys());
    }

    /// Returns the table's estimated memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.storage_pages.len() * JOB_PAGE_MEMORY_BYTES
            + self.job_count * OVERHEAD_BYTES_PER_JOB
            + self.strings.memory_bytes()
    }
}

#[cfg(test)]
#[path = "jobs_tests.rs"]
mod tests;
