//! Moves failed jobs to the dead letters, in batches that are published exactly once. Pure.

use meridian_types::{Lane, Offset};

use super::Queue;
use super::jobs::{Place, Stand};
use super::letters::{Condemned, LetterBatch};

impl Queue {
    /// Events for the dead letters, and the batch that they are in already where it may have been published.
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

    /// The last batch that was to be published. Where [`Queue::dying`] does not give it, it was.
    pub fn last_letters(&self) -> Option<&LetterBatch> {
        self.letters.batch.as_ref()
    }

    /// These events are about to be published; none: the last batch never will be.
    pub fn bury(&mut self, batch: Option<LetterBatch>) {
        (self.letters.batch, self.letters.changed) = (batch, true);
    }

    /// A batch is in the dead letters, before the offset `end` of a lane.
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
