//! Moves failed jobs to the dead-letter stream, in batches that are published exactly once.

use meridian_types::{Lane, Offset};

use super::Queue;
use super::jobs::{Place, Stand};
use super::letters::{Condemned, LetterBatch};

impl Queue {
    /// Returns the jobs to dead-letter next, with their batch if that may already have been published.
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
                // If some letters are settled, the whole batch was published, and resending it only confirms that.
                let settled = |place, number| Condemned { place, number, tries: 0, reason: String::new() };
                let all = batch.letters.iter().map(|of| letter(of).unwrap_or_else(|| settled(of.0, of.1)));
                return Some((all.collect(), Some(batch.clone())));
            }
        }
        let some: Vec<Condemned> =
            self.jobs.dying().iter().filter_map(|place| condemned(*place)).take(most).collect();
        (!some.is_empty()).then_some((some, None))
    }

    /// Returns the last batch prepared for publishing. It has been published unless [`Queue::pending_dead_letters`]
    /// returns it.
    pub fn last_letters(&self) -> Option<&LetterBatch> {
        self.letters.batch.as_ref()
    }

    /// Records the batch that is about to be published. `None` abandons the last batch.
    pub fn bury(&mut self, batch: Option<LetterBatch>) {
        (self.letters.batch, self.letters.changed) = (batch, true);
    }

    /// Settles the jobs of a batch that is now stored in the dead-letter stream, before offset `end` of `lane`.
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
