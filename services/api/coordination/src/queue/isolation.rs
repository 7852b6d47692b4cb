//! Prevents a job that crashes its worker from causing other jobs to be dead-lettered.
//!
//! When a worker crashes, the leases of all its jobs expire, and any of them may be the cause. A job whose lease has
//! expired repeatedly, or just before its last try, is a suspect: it runs on a worker that has no other job. An expired
//! lease fails a job only if it ran alone.

use std::time::Duration;

use super::jobs::{Job, Place, Stand};
use super::{Leased, Queue, Wish};
use crate::group::Now;

/// A single expiry does not make a suspect: most are restarts, and isolation costs throughput.
const SUSPECT_AFTER_TRIES: u32 = 2;
/// Another worker is drained if the chosen one has not polled for this long.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

impl Queue {
    pub(super) fn is_suspect(&self, job: &Job) -> bool {
        let tries = SUSPECT_AFTER_TRIES.min(self.settings.max_tries.saturating_sub(1));
        matches!(job.stand, Stand::Overdue { .. }) && u32::from(job.tries) >= tries
    }

    /// Whether isolation may withhold jobs from some workers that others would get.
    pub fn is_isolating(&self) -> bool {
        !self.suspects.is_empty() || !self.isolated.is_empty()
    }

    /// Returns the complete response for a worker affected by isolation: one suspect, or no events. Returns `None` if
    /// the worker may lease ordinary jobs.
    pub(super) fn take_isolated(&mut self, wish: &Wish, now: Now) -> Option<Vec<Leased>> {
        let jobs = &self.jobs;
        self.isolated.retain(|_, (place, number)| {
            jobs.get(place)
                .is_some_and(|job| job.number == *number && matches!(job.stand, Stand::Leased { .. }))
        });
        if self.isolated.contains_key(&wish.worker) {
            return Some(Vec::new());
        }
        let place = self.next_suspect(wish)?;
        if self.jobs.leased_to(&wish.worker) == 0 {
            let leased = self.lease(place, None, None, wish, now);
            self.isolated.insert(wish.worker.clone(), (place, leased.number));
            self.draining = None;
            return Some(vec![leased]);
        }
        self.offer(place);
        // Under load no worker is ever idle, so one of them gets no new jobs until it is.
        let is_another_draining = self
            .draining
            .as_ref()
            .is_some_and(|(worker, polled)| *worker != wish.worker && now.instant < *polled + DRAIN_TIMEOUT);
        if is_another_draining {
            return None;
        }
        self.draining = Some((wish.worker.clone(), now.instant));
        Some(Vec::new())
    }

    fn next_suspect(&mut self, wish: &Wish) -> Option<Place> {
        while let Some(place) = self.suspects.pop(&wish.lanes) {
            self.jobs.list(&place, false);
            match self.jobs.get(&place).filter(|job| job.is_free() && self.has_turn(place, job.key)) {
                Some(job) if self.is_suspect(&job) => return Some(place),
                Some(_) => self.offer(place),
                None => {}
            }
        }
        None
    }
}
