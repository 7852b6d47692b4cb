//! Accounts for events that the stream deleted before a worker handled them.
//!
//! A loss is final once the reader reaches the gap. Without workers nothing is read, so losses are also derived from
//! the lanes' first retained offsets. Those losses are not stored: the events may still exist in a region that is
//! unreachable now.

use meridian_types::{Cursor, Lane, Offset};

use super::jobs::{Job, Place, Stand};
use super::losses::Loss;
use super::{Queue, Reading};

impl Queue {
    /// Records a gap: the lane's events from the read position up to `next` have been deleted.
    pub fn lose(&mut self, lane: Lane, next: Offset) {
        if self.is_suspended(lane) {
            return;
        }
        let from = self.reading_of(lane).next;
        // A worker may still finish a job in progress. Otherwise the job is abandoned at its next try.
        let under_way: Vec<Offset> = self.jobs.within(lane, from, next).map(|(offset, _)| offset).collect();
        self.on_lane(lane, |reading| {
            for offset in under_way {
                reading.progress.lose(reading.next, offset);
                reading.next = offset.plus(1);
            }
            reading.progress.lose(reading.next, next);
            reading.next = reading.next.max(next);
        });
    }

    /// Counts a leased job as lost, because its event can no longer be read.
    pub fn give_up(&mut self, place: Place, number: u64) {
        // If its last lease has expired meanwhile, the dead letter reports it.
        let is_its = |job: &Job| job.number == number && job.stand != Stand::Dying;
        let Some(job) = self.jobs.get(&place).filter(is_its) else { return };
        self.on_lane(place.lane, |reading| match job.again {
            true => reading.progress.lose_settled(place.offset),
            false => reading.progress.lose(place.offset, place.offset.plus(1)),
        });
        self.finish(place);
    }

    /// Records the first offset of a lane that any reachable region still has, and the first that was not trimmed.
    pub fn set_retained(&mut self, lane: Lane, retained: Offset, untrimmed: Offset) {
        let reading = self.reading_of(lane);
        (reading.retained, reading.untrimmed) = (retained.max(untrimmed), untrimmed);
    }

    /// Skips the offsets in `first..next`, which hold only transaction markers and aborted events. Has no effect unless
    /// the lane's read position is `first`.
    pub fn skip_hidden(&mut self, lane: Lane, first: Offset, next: Offset) {
        if self.reading_of(lane).next == first {
            self.pass_over(lane, next);
        }
    }

    /// Like [`Queue::cursor`], but past lost events that the reader has not met yet.
    pub fn next_offsets(&self) -> Cursor {
        let mut cursor = self.cursor();
        for (lane, reading) in &self.lanes {
            let next = self.surviving(*lane, reading).fold(reading.retained, Offset::min);
            cursor.set(lane.origin, lane.partition, next.max(reading.progress.floor()));
        }
        cursor
    }

    /// Number of events that were dropped before they were handled. It includes any unread markers and aborted events among them.
    pub(super) fn dropped(&self) -> u64 {
        let of_lane =
            |(lane, reading): (&Lane, &Reading)| reading.progress.lost() + self.unread_losses(*lane, reading);
        self.lanes.iter().map(of_lane).sum()
    }

    pub(super) fn loss(&self, place: Place) -> Option<Loss> {
        let reading = self.lanes.get(&place.lane)?;
        let is_lost = match self.jobs.get(&place) {
            Some(job) => !job.again && !is_taken(&job),
            None if reading.progress.is_settled(place.offset) => return reading.progress.loss(place.offset),
            None => {
                let ahead =
                    reading.ahead.binary_search_by_key(&place.offset.0, |content| content.event.offset);
                let is_behind = self.behind.get(&place).is_some_and(|behind| behind.content.is_some());
                place.offset < reading.untrimmed || !(ahead.is_ok() || is_behind)
            }
        };
        (is_lost && place.offset < reading.retained).then_some(Loss::Certain)
    }

    /// Counts the unsettled offsets for which [`Queue::loss`] reports a loss.
    fn unread_losses(&self, lane: Lane, reading: &Reading) -> u64 {
        let (floor, retained) = (reading.progress.floor(), reading.retained);
        if retained <= floor {
            return 0;
        }
        let open: u64 =
            reading.progress.open_runs(floor, retained).iter().map(|(first, next)| next - first).sum();
        open.saturating_sub(self.surviving(lane, reading).count() as u64)
    }

    /// The unsettled offsets that the stream has dropped, but that a worker can still finish.
    fn surviving(&self, lane: Lane, reading: &Reading) -> impl Iterator<Item = Offset> {
        let (floor, retained) = (reading.progress.floor(), reading.retained);
        let taken = self.jobs.within(lane, floor, retained).filter(|(_, job)| !job.again && is_taken(job));
        // Events in memory are still delivered, unless they were trimmed.
        let deliverable = reading.untrimmed..retained;
        let ahead = reading.ahead.iter().map(|content| Offset(content.event.offset));
        let ahead = ahead.filter(move |offset| deliverable.contains(offset));
        let behind =
            self.behind.range(Place { lane, offset: reading.untrimmed }..Place { lane, offset: retained });
        let behind = behind.filter(|(_, behind)| behind.content.is_some()).map(|(place, _)| place.offset);
        taken.map(|(offset, _)| offset).chain(ahead).chain(behind)
    }
}

/// Whether a job can end without its event being read again.
fn is_taken(job: &Job) -> bool {
    matches!(job.stand, Stand::Leased { .. } | Stand::Dying)
}
