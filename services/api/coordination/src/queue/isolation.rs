//! Isolates work queue jobs that may crash their worker, so that the worker's other jobs are not dead-lettered too.
//!
//! When a worker crashes, the leases of all its jobs expire, and any of them may be the cause. A job whose lease has
//! expired repeatedly, or just before its last try, is a suspect: it runs on a worker that has no other job. An expired
//! lease fails a job only if it ran alone.

use std::time::Duration;

use super::jobs::{EventPosition, Job, JobState};
use super::{LeaseRequest, LeasedEvent, Queue};
use crate::group::CurrentTime;

/// The number of tries after which a job with an expired lease is suspected of crashing its worker, and is run alone.
/// One try is not enough: most leases expire because a worker restarted, and running a job alone reduces throughput.
const TRIES_BEFORE_SUSPECTING_CRASH: u32 = 2;
/// A job suspected of crashing workers is reserved for one worker. If that worker has not polled for this long, another
/// worker is chosen.
const RESERVED_WORKER_POLL_TIMEOUT: Duration = Duration::from_secs(3);

impl Queue {
    pub(super) fn is_suspected_crashing_job(&self, job: &Job) -> bool {
        let min_suspect_tries = TRIES_BEFORE_SUSPECTING_CRASH.min(self.settings.max_tries.saturating_sub(1));
        matches!(job.state, JobState::LeaseExpired { .. }) && u32::from(job.tries) >= min_suspect_tries
    }

    /// Whether a job that is suspected of crashing workers is waiting or running. Such a job runs alone on its worker,
    /// so that worker is denied other jobs.
    pub fn has_suspected_crashing_jobs(&self) -> bool {
        !self.suspected_crashing_jobs.is_empty() || !self.suspected_crashing_job_by_worker.is_empty()
    }

    /// Handles a lease request if the worker is reserved for a job that is suspected of crashing workers. Returns
    /// either that single job or an empty list. Returns `None` if the worker is not reserved, and so may lease ordinary
    /// jobs.
    pub(super) fn lease_suspected_crashing_job(
        &mut self,
        request: &LeaseRequest,
        now: CurrentTime,
    ) -> Option<Vec<LeasedEvent>> {
        let jobs = &self.jobs;
        self.suspected_crashing_job_by_worker.retain(|_, (position, lease_id)| {
            jobs.get(position)
                .is_some_and(|job| job.lease_id == *lease_id && matches!(job.state, JobState::Leased { .. }))
        });
        if self.suspected_crashing_job_by_worker.contains_key(&request.worker) {
            return Some(Vec::new());
        }
        let position = self.pop_suspected_crashing_job(request)?;
        if self.jobs.lease_count(&request.worker) == 0 {
            let leased = self.lease_event(position, None, None, request, now);
            self.suspected_crashing_job_by_worker.insert(request.worker.clone(), (position, leased.lease_id));
            self.draining_worker = None;
            return Some(vec![leased]);
        }
        self.make_leasable(position);
        // A job suspected of crashing workers must run alone on an idle worker. Under load no worker is idle, so
        // withhold new jobs from one worker until that worker becomes idle.
        let is_another_draining = self.draining_worker.as_ref().is_some_and(|(worker, polled_at)| {
            *worker != request.worker && now.instant < *polled_at + RESERVED_WORKER_POLL_TIMEOUT
        });
        if is_another_draining {
            return None;
        }
        self.draining_worker = Some((request.worker.clone(), now.instant));
        Some(Vec::new())
    }

    fn pop_suspected_crashing_job(&mut self, request: &LeaseRequest) -> Option<EventPosition> {
        while let Some(position) = self.suspected_crashing_jobs.pop(&request.lanes) {
            self.jobs.set_in_ready_list(&position, false);
            match self
                .jobs
                .get(&position)
                .filter(|job| job.can_be_leased() && self.is_first_for_key(position, job.key_hash))
            {
                Some(job) if self.is_suspected_crashing_job(&job) => return Some(position),
                Some(_) => self.make_leasable(position),
                None => {}
            }
        }
        None
    }
}
