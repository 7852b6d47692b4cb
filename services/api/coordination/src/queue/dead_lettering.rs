//! Moves a work queue's failed jobs to its dead-letter stream, in batches that are published exactly once.

use meridian_types::{Lane, Offset};

use super::Queue;
use super::dead_letters::{DeadLetterBatch, FailedJob};
use super::jobs::{EventPosition, JobState};

impl Queue {
    /// Returns the next jobs to move to the dead-letter stream. If the jobs belong to a dead-letter batch that may
    /// already have been published, that batch is returned too.
    pub fn pending_dead_letters(&self, limit: usize) -> Option<(Vec<FailedJob>, Option<DeadLetterBatch>)> {
        let failed_job_at = |position: EventPosition| {
            let job = self.jobs.get(&position).filter(|job| job.state == JobState::Failed)?;
            let (tries, failure_reason) =
                (u32::from(job.tries), self.jobs.resolve_string(job.last_failure_reason).to_owned());
            Some(FailedJob { position, lease_id: job.lease_id, tries, failure_reason })
        };
        if let Some(batch) = &self.dead_letter_state.last_batch {
            let find_still_failed_job = |(position, lease_id): &(EventPosition, u64)| {
                failed_job_at(*position).filter(|failed_job| failed_job.lease_id == *lease_id)
            };
            if batch.job_positions_and_lease_ids.iter().any(|entry| find_still_failed_job(entry).is_some()) {
                // The resent batch needs an entry for every job, so use a placeholder for each job that has already
                // finished. The placeholders are never stored: a finished job means that the batch was published, so
                // the resend is dropped as a duplicate.
                let build_settled_placeholder = |position, lease_id| FailedJob {
                    position,
                    lease_id,
                    tries: 0,
                    failure_reason: String::new(),
                };
                let batch_jobs = batch.job_positions_and_lease_ids.iter().map(|entry| {
                    find_still_failed_job(entry)
                        .unwrap_or_else(|| build_settled_placeholder(entry.0, entry.1))
                });
                return Some((batch_jobs.collect(), Some(batch.clone())));
            }
        }
        let failed_jobs: Vec<FailedJob> = self
            .jobs
            .failed_jobs()
            .iter()
            .filter_map(|position| failed_job_at(*position))
            .take(limit)
            .collect();
        (!failed_jobs.is_empty()).then_some((failed_jobs, None))
    }

    /// Returns the latest batch prepared for the dead-letter stream. The batch is already published, unless
    /// [`Queue::pending_dead_letters`] also returns it.
    pub fn last_dead_letter_batch(&self) -> Option<&DeadLetterBatch> {
        self.dead_letter_state.last_batch.as_ref()
    }

    /// Records the batch of dead letters that is about to be published. Passing `None` abandons the previously recorded
    /// batch.
    pub fn set_dead_letter_batch(&mut self, batch: Option<DeadLetterBatch>) {
        (self.dead_letter_state.last_batch, self.dead_letter_state.is_dirty) = (batch, true);
    }

    /// Settles the jobs of `batch`, which is now stored in the dead-letter stream. `lane` is the lane that stores the
    /// batch, and `end` is the batch's end offset.
    pub fn on_dead_letters_stored(&mut self, batch: &DeadLetterBatch, (lane, end): (Lane, Offset)) {
        for (position, lease_id) in &batch.job_positions_and_lease_ids {
            let job = self.jobs.get(position);
            if job.is_some_and(|job| job.state == JobState::Failed && job.lease_id == *lease_id) {
                self.settle_job(*position);
                let stream_record = self.dead_letter_state.stream_mut(batch.stream);
                stream_record.dead_letter_count += 1;
                stream_record.end_cursor.advance(lane.origin, lane.partition, end);
                self.dead_letter_state.is_dirty = true;
            }
        }
    }
}
