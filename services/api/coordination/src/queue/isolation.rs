//! Prevents a job that crashes its worker from causing other jobs to be dead-lettered.
//!
//! When a worker crashes, the leases of all its jobs expire, and any of them may be the cause. A job whose lease has
//! expired repeatedly, or just before its last try, is a suspect: it runs on a worker that has no other job. An expired
//! lease fails a job only if it ran alone.

use std::time::Duration;

use super::jobs::{EventPosition, Job, JobState};
use super::{LeaseRequest, LeasedEvent, Queue};
use crate::group::Now;

/// The number of tries after which a job with an expired lease is suspected of crashing its worker, and is run alone.
/// One try is not enough: most leases expire because a worker restarted, and running a job alone reduces throughput.
const SUSPECT_AFTER_TRIES: u32 = 2;
/// A job suspected of crashing workers is reserved for one worker. If that worker has not polled for this long, another
/// worker is chosen.
const CHOSEN_WORKER_POLL_TIMEOUT: Duration = Duration::from_secs(3);

impl Queue {
    pub(super) fn is_crash_suspect(&self, job: &Job) -> bool {
        let min_suspect_tries = SUSPECT_AFTER_TRIES.min(self.settings.max_tries.saturating_sub(1));
        matches!(job.state, JobState::Expired { .. }) && u32::from(job.tries) >= min_suspect_tries
    }

    /// Whether a job that is suspected of crashing workers is waiting or running. Such a job runs alone on its worker,
    /// so that worker is denied other jobs.
    pub fn is_isolating_crash_suspects(&self) -> bool {
        !self.crash_suspects.is_empty() || !self.isolated_workers.is_empty()
    }

    /// Handles a lease request if the worker is reserved for a job that is suspected of crashing workers. Returns
    /// either that single job or an empty list. Returns `None` if the worker is not reserved, and so may lease ordinary
    /// jobs.
    pub(super) fn lease_isolated_job(
        &mut self,
        request: &LeaseRequest,
        now: Now,
    ) -> Option<Vec<LeasedEvent>> {
        let jobs = &self.jobs;
        self.isolated_workers.retain(|_, (position, lease_id)| {
            jobs.get(position)
                .is_some_and(|job| job.lease_id == *lease_id && matches!(job.state, JobState::Leased { .. }))
        });
        if self.isolated_workers.contains_key(&request.worker) {
            return Some(Vec::new());
        }
        let position = self.pop_crash_suspect(request)?;
        if self.jobs.lease_count(&request.worker) == 0 {
            let leased = self.lease(position, None, None, request, now);
            self.isolated_workers.insert(request.worker.clone(), (position, leased.lease_id));
            self.draining_worker = None;
            return Some(vec![leased]);
        }
        self.enqueue(position);
        // A job suspected of crashing workers must run alone on an idle worker. Under load no worker is idle, so
        // withhold new jobs from one worker until that worker becomes idle.
        let is_another_draining = self.draining_worker.as_ref().is_some_and(|(worker, polled_at)| {
            *worker != request.worker && now.instant < *polled_at + CHOSEN_WORKER_POLL_TIMEOUT
        });
        if is_another_draining {
            return None;
        }
        self.draining_worker = Some((request.worker.clone(), now.instant));
        Some(Vec::new())
    }

    fn pop_crash_suspect(&mut self, request: &LeaseRequest) -> Option<EventPosition> {
        while let Some(position) = self.crash_suspects.pop(&request.lanes) {
            self.jobs.set_enqueued(&position, false);
            match self
                .jobs
                .get(&position)
                .filter(|job| job.is_available() && self.is_first_for_key(position, job.key))
            {
                Some(job) if self.is_crash_suspect(&job) => return Some(position),
                Some(_) => self.enqueue(position),
                None => {}
            }
        }
        None
    }
}
