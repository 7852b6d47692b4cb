//! Moves failed jobs to the dead-letter stream, in batches that are published exactly once.

use meridian_types::{Lane, Offset};

use super::Queue;
use super::dead_letters::{DeadLetterBatch, FailedJob};
use super::jobs::{EventPosition, JobState};

impl Queue {
    /// Returns the jobs to move to the dead-letter stream next. If they belong to a batch that may already have been
    /// published, also returns that batch.
    pub fn pending_dead_letters(&self, limit: usize) -> Option<(Vec<FailedJob>, Option<DeadLetterBatch>)> {
        let failed_job = |position: EventPosition| {
            let job = self.jobs.get(&position).filter(|job| job.state == JobState::Failed)?;
            let (tries, reason) = (u32::from(job.tries), self.jobs.resolve_string(job.reason).to_owned());
            Some(FailedJob { position, lease_id: job.lease_id, tries, reason })
        };
        if let Some(batch) = &self.dead_letters.last_batch {
            let still_failed_job = |(position, lease_id): &(EventPosition, u64)| {
                failed_job(*position).filter(|failed_job| failed_job.lease_id == *lease_id)
            };
            if batch.letters.iter().any(|entry| still_failed_job(entry).is_some()) {
                // Use placeholders for the batch's jobs that are already finished. A finished job means that the batch
                // was published, so the resent batch is deduplicated and never stored.
                let settled_placeholder =
                    |position, lease_id| FailedJob { position, lease_id, tries: 0, reason: String::new() };
                let batch_jobs = batch.letters.iter().map(|entry| {
                    still_failed_job(entry).unwrap_or_else(|| settled_placeholder(entry.0, entry.1))
                });
                return Some((batch_jobs.collect(), Some(batch.clone())));
            }
        }
        let failed_jobs: Vec<FailedJob> =
            self.jobs.failed_jobs().iter().filter_map(|position| failed_job(*position)).take(limit).collect();
        (!failed_jobs.is_empty()).then_some((failed_jobs, None))
    }

    /// Returns the last batch prepared for publishing. It has been published unless [`Queue::pending_dead_letters`]
    /// returns it.
    pub fn last_dead_letter_batch(&self) -> Option<&DeadLetterBatch> {
        self.dead_letters.last_batch.as_ref()
    }

    /// Records the batch that is about to be published. `None` abandons the last batch.
    pub fn set_dead_letter_batch(&mut self, batch: Option<DeadLetterBatch>) {
        (self.dead_letters.last_batch, self.dead_letters.is_dirty) = (batch, true);
    }

    /// Settles the jobs of a batch that is now stored in the dead-letter stream, before offset `end` of `lane`.
    pub fn on_dead_letters_stored(&mut self, batch: &DeadLetterBatch, (lane, end): (Lane, Offset)) {
        for (position, lease_id) in &batch.letters {
            let job = self.jobs.get(position);
            if job.is_some_and(|job| job.state == JobState::Failed && job.lease_id == *lease_id) {
                self.finish(*position);
                let stream_record = self.dead_letters.stream_mut(batch.stream);
                stream_record.count += 1;
                stream_record.end_cursor.advance(lane.origin, lane.partition, end);
                self.dead_letters.is_dirty = true;
            }
        }
    }
}
