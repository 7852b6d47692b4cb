//! Ends a work queue's leases when workers report their outcomes or the leases expire. Also ends retry delays, and
//! lists the jobs that can be leased.

use std::time::Duration;

use super::jobs::{EventPosition, JobState, KeyHash};
use super::string_pool::worker_name_from_key;
use super::{JobOutcome, LeaseLost, LeasedEvent, Queue, truncate_failure_reason};
use crate::group::CurrentTime;

/// Maximum number of leases and delays that one tick expires, so that a mass expiry does not starve other work.
const MAX_JOB_EXPIRIES_PER_TICK: usize = 1000;

impl Queue {
    /// Exempts new leases from the limit on tries if they expire before [`Queue::mark_lease_sent`].
    pub fn mark_leases_unsent(&mut self, leased: &[LeasedEvent]) {
        self.unsent_lease_ids.extend(leased.iter().map(|leased| leased.lease_id));
    }

    /// Makes an unsent lease count as a try. Returns `false` if it has ended, and so must not be sent.
    pub fn mark_lease_sent(&mut self, lease_id: u64) -> bool {
        self.unsent_lease_ids.remove(&lease_id)
    }

    /// Applies a worker's outcome for a lease. An expired lease is accepted until the event is leased again.
    pub fn settle(
        &mut self,
        position: EventPosition,
        lease_id: u64,
        outcome: JobOutcome,
        now: CurrentTime,
    ) -> Result<(), LeaseLost> {
        self.tick(now);
        self.unsent_lease_ids.remove(&lease_id);
        self.last_active_at = Some(now.instant);
        let job = self.jobs.get(&position).filter(|job| job.lease_id == lease_id).ok_or(LeaseLost)?;
        let (JobState::Leased { worker, .. } | JobState::LeaseExpired { worker, .. }) = job.state else {
            return Err(LeaseLost);
        };
        let tries = u32::from(job.tries);
        match outcome {
            JobOutcome::Done => self.settle_job(position),
            JobOutcome::ExtendLease(time) => {
                let lease_expires_at = self.jobs.clock.to_tick(now.instant + time);
                self.jobs.update(&position, |job, _| {
                    job.state = JobState::Leased { worker, expires_at: lease_expires_at }
                });
            }
            JobOutcome::Retry { delay, reason, is_exempt_from_try_limit } => {
                let retry_delay = if is_exempt_from_try_limit {
                    Duration::ZERO
                } else {
                    self.settings.retry_backoff(tries)
                };
                let is_last_try = !is_exempt_from_try_limit && tries >= self.settings.max_tries;
                self.jobs.update(&position, |job, strings| {
                    let is_refunded =
                        matches!(job.state, JobState::LeaseExpired { is_try_refunded: true, .. });
                    job.tries = job.tries.saturating_sub(u16::from(is_exempt_from_try_limit && !is_refunded));
                    if !reason.is_empty() {
                        job.last_failure_reason = strings.intern(truncate_failure_reason(&reason));
                    }
                });
                if is_last_try {
                    self.mark_failed(position)
                } else {
                    self.schedule_retry(position, delay.unwrap_or(retry_delay), now)
                }
            }
            JobOutcome::Reject(reason) => {
                self.jobs.update(&position, |job, strings| {
                    job.last_failure_reason = strings.intern(truncate_failure_reason(&reason))
                });
                self.mark_failed(position);
            }
        }
        Ok(())
    }

    fn schedule_retry(&mut self, position: EventPosition, retry_delay: Duration, now: CurrentTime) {
        if retry_delay.is_zero() {
            self.jobs.update(&position, |job, _| job.state = JobState::WaitingForWorker);
            self.make_leasable(position);
        } else {
            let retry_at = self.jobs.clock.to_tick(now.instant + retry_delay);
            self.jobs.update(&position, |job, _| job.state = JobState::Delayed { retry_at });
        }
    }

    /// Expires up to `MAX_JOB_EXPIRIES_PER_TICK` leases and delays. Returns whether any expired.
    pub fn tick(&mut self, now: CurrentTime) -> bool {
        self.jobs.clock.update(now);
        let (max_tries, mut has_expired) = (self.settings.max_tries, false);
        for _ in 0..MAX_JOB_EXPIRIES_PER_TICK {
            let Some(position) = self.jobs.next_due_job() else { break };
            has_expired = true;
            if self.jobs.get(&position).is_some_and(|job| self.unsent_lease_ids.remove(&job.lease_id)) {
                self.jobs.update(&position, |job, _| job.tries = job.tries.saturating_sub(1));
                self.schedule_retry(position, Duration::ZERO, now);
                continue;
            }
            let may_repeat_last_try = max_tries > 1 && self.jobs.worker_held_other_jobs(&position);
            let was_last_try = self.jobs.update_without_marking_dirty(&position, |job, strings| {
                let JobState::Leased { worker, .. } = job.state else {
                    job.state = JobState::WaitingForWorker;
                    return false;
                };
                let reason =
                    format!("the lease of worker {} expired", worker_name_from_key(strings.get(worker)));
                let is_last_try = u32::from(job.tries) >= max_tries;
                let is_try_refunded = is_last_try && may_repeat_last_try;
                (job.state, job.last_failure_reason) =
                    (JobState::LeaseExpired { worker, is_try_refunded }, strings.intern(&reason));
                is_last_try
            });
            if was_last_try != Some(true) {
                self.make_leasable(position);
            } else if may_repeat_last_try {
                // Another job may have crashed the worker, so repeat this job's last try on a worker with no other
                // jobs.
                self.jobs.update(&position, |job, _| job.tries -= 1);
                self.make_leasable(position);
            } else {
                self.last_active_at = Some(now.instant);
                self.mark_failed(position);
            }
        }
        has_expired
    }

    /// Whether the event was handled or dead-lettered, or lies before the queue's start.
    pub(super) fn is_settled(&self, position: EventPosition) -> bool {
        match self.lanes.get(&position.lane) {
            Some(lane_state) => lane_state.progress.is_settled(position.offset),
            None => position.offset < self.start_cursor.next(position.lane.origin, position.lane.partition),
        }
    }

    /// Removes a job and marks its event as settled.
    pub(super) fn settle_job(&mut self, position: EventPosition) {
        let Some(job) = self.jobs.remove(&position) else { return };
        if job.is_event_settled() {
            self.dead_letter_by_redriven_job.remove(&position);
        } else {
            self.update_lane(position.lane, |lane_state| lane_state.progress.settle(position.offset));
        }
        self.release_key(job.key_hash, position);
    }

    /// Marks a job for dead-lettering and unblocks the next event with the same key.
    fn mark_failed(&mut self, position: EventPosition) {
        let key = self.jobs.update(&position, |job, _| {
            job.state = JobState::Failed;
            job.key_hash
        });
        self.release_key(key.flatten(), position);
    }

    /// Removes an event from its key's queue, and makes the key's next event available.
    pub(super) fn release_key(&mut self, key: Option<KeyHash>, position: EventPosition) {
        if let Some(next) = key.and_then(|key| self.per_key_ordering.remove(key, position)) {
            self.make_leasable(next);
        }
    }

    /// Makes an event available for leasing.
    pub(super) fn make_leasable(&mut self, position: EventPosition) {
        if self.blocked_events.contains_key(&position) {
            self.unblocked_events.push(position);
        } else if !self.jobs.set_in_ready_list(&position, true) {
            let is_suspect = self.jobs.get(&position).is_some_and(|job| self.is_suspected_crashing_job(&job));
            if is_suspect {
                self.suspected_crashing_jobs.push(position)
            } else {
                self.jobs_to_retry.push(position)
            }
        }
    }

    /// Rebuilds the per-key order and the lists of events that can be leased.
    pub(super) fn rebuild_key_order_and_ready_lists(&mut self) {
        self.per_key_ordering.clear();
        (self.jobs_to_retry, self.unblocked_events, self.suspected_crashing_jobs) = Default::default();
        self.jobs.clear_ready_list_flags();
        let is_ordered = self.settings.ordered_by_key;
        // A leased job stays ahead of the other events with its key. Due jobs come last, in the order of their release.
        let mut jobs: Vec<(u64, EventPosition)> = Vec::new();
        for (position, job) in self.jobs.iter() {
            match job.state {
                JobState::Failed => {}
                JobState::Leased { .. } => jobs.push((0, position)),
                JobState::Due => jobs.push((job.lease_id.max(2), position)),
                _ => jobs.push((1, position)),
            }
        }
        jobs.sort_unstable();
        for (_, position) in jobs {
            let Some(job) = self.jobs.get(&position) else { continue };
            let is_first_for_key =
                !is_ordered || job.key_hash.is_none_or(|key| self.per_key_ordering.insert(key, position));
            if is_first_for_key && job.can_be_leased() {
                self.make_leasable(position);
            }
        }
        for (position, blocked) in &self.blocked_events {
            if !is_ordered || self.per_key_ordering.insert(blocked.key_hash, *position) {
                self.unblocked_events.push(*position);
            }
        }
    }
}
