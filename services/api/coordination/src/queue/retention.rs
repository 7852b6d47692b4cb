//! Detects when retention or a trim deletes a work queue's events before a worker has handled them.
//!
//! A loss is final once the queue's reader reaches the gap. A queue without workers reads nothing, so losses are also
//! inferred from each lane's first retained offset. Inferred losses are not stored, because the events may still exist
//! in a region that is currently unreachable.

use std::collections::BTreeMap;

use meridian_types::{Cursor, Lane, Offset, StreamId};
use meridian_wire::v1;

use super::jobs::{EventPosition, Job, JobState};
use super::losses::LossCertainty;
use super::{LaneState, Queue};
use crate::subscription::OriginFilter;

/// The queue state that is needed to compute the queue's lag.
#[derive(Clone, Debug, PartialEq)]
pub struct QueueBacklog {
    /// The position before which all events are settled.
    pub cursor: Cursor,
    /// Number of retained, settled events after the cursor, in the selected origins.
    pub settled_event_count: u64,
    pub counts: v1::QueueCounts,
}

impl LaneState {
    /// Skips the offsets up to `next`, except those with a job. Log compaction may have removed a job's event, and the job
    /// must then be finished by its worker or count as lost.
    pub(super) fn skip_to(&mut self, next: Offset, job_offsets: Vec<Offset>) {
        for offset in job_offsets {
            self.progress.mark_skipped(self.next_read_offset, offset);
            self.next_read_offset = offset.plus(1);
        }
        self.progress.mark_skipped(self.next_read_offset, next);
        self.next_read_offset = self.next_read_offset.max(next);
    }
}

impl Queue {
    /// Returns the queue's backlog, assuming that each lane in `first_retained` now starts at the given offset. The
    /// lanes may belong to the queue's stream or to its dead-letter streams. See [`Queue::counts`] for `is_deleted`.
    pub fn backlog(
        &self,
        first_retained: &BTreeMap<Lane, Offset>,
        origins: &OriginFilter,
        is_deleted: impl Fn(StreamId) -> bool,
    ) -> QueueBacklog {
        let (mut settled_event_count, mut dropped) = (0, 0);
        for (lane, lane_state) in &self.lanes {
            let retained = self.first_retained_offset(*lane, first_retained);
            if origins.matches(*lane) {
                settled_event_count += lane_state.progress.settled_count_from(retained);
            }
            dropped += self.count_losses(*lane, lane_state, retained);
        }
        for (lane, retained) in first_retained {
            if lane.stream == self.start_cursor.stream && !self.lanes.contains_key(lane) {
                dropped += retained.count_since(self.start_cursor.next(lane.origin, lane.partition));
            }
        }
        let records = self.dead_letter_state.streams.iter().filter(|(stream, _)| !is_deleted(**stream));
        let dead_letters: u64 = records.map(|(_, record)| record.retained_count_from(first_retained)).sum();
        let dead = dead_letters + self.jobs.failed_jobs().len() as u64;
        let schedule = self.schedule_counts(first_retained);
        let dropped = dropped + schedule.deleted;
        let counts = v1::QueueCounts { dead, dropped, ..self.counts_with(schedule, is_deleted) };
        QueueBacklog { cursor: self.settled_cursor(), settled_event_count, counts }
    }

    /// Returns a lane's first retained offset from `lookup`, or else as last recorded.
    pub(super) fn first_retained_offset(&self, lane: Lane, lookup: &BTreeMap<Lane, Offset>) -> Offset {
        let (retained, untrimmed) = self.lanes.get(&lane).map_or_else(Default::default, |lane_state| {
            (lane_state.first_retained_offset, lane_state.first_untrimmed_offset)
        });
        lookup.get(&lane).copied().unwrap_or(retained).max(untrimmed)
    }

    /// Records a gap: the lane's events from the read position up to `next` have been deleted.
    pub fn on_gap(&mut self, lane: Lane, next: Offset) {
        if self.is_lane_suspended(lane) {
            return;
        }
        let read_offset = self.lane_state_mut(lane).next_read_offset;
        // A deleted event that already has a job does not count as lost yet, because a worker may still finish it. If
        // none does, the job is abandoned at its next try.
        let job_offsets = self.jobs.offsets_in_range(lane, read_offset, next);
        self.update_lane(lane, |lane_state| {
            for offset in job_offsets {
                lane_state.progress.mark_lost(lane_state.next_read_offset, offset);
                lane_state.next_read_offset = offset.plus(1);
            }
            lane_state.progress.mark_lost(lane_state.next_read_offset, next);
            lane_state.next_read_offset = lane_state.next_read_offset.max(next);
        });
    }

    /// Counts a leased job as lost, because its event can no longer be read.
    pub fn mark_leased_job_lost(&mut self, position: EventPosition, lease_id: u64) {
        self.unsent_lease_ids.remove(&lease_id);
        // Skip a job that has failed since it was leased, because the job's dead letter reports the lost event.
        let is_unfailed_same_lease = |job: &Job| job.lease_id == lease_id && job.state != JobState::Failed;
        let Some(job) = self.jobs.get(&position).filter(is_unfailed_same_lease) else { return };
        self.update_lane(position.lane, |lane_state| match job.is_event_settled() {
            true => lane_state.progress.mark_settled_event_lost(position.offset),
            false => lane_state.progress.mark_lost(position.offset, position.offset.plus(1)),
        });
        self.settle_job(position);
    }

    /// Records two offsets of a lane: the first that any reachable region still stores, and the first that no trim has
    /// deleted.
    pub fn set_first_retained_offsets(
        &mut self,
        lane: Lane,
        first_retained: Offset,
        first_untrimmed: Offset,
    ) {
        let lane_state = self.lane_state_mut(lane);
        (lane_state.first_retained_offset, lane_state.first_untrimmed_offset) =
            (first_retained.max(first_untrimmed), first_untrimmed);
    }

    /// Skips the offsets in `first..next`, which hold only transaction markers and aborted events. Has no effect unless
    /// the lane's read position is `first`.
    pub fn skip_markers_and_aborted_events(&mut self, lane: Lane, first: Offset, next: Offset) {
        if self.lane_state_mut(lane).next_read_offset == first {
            self.advance_read_offset(lane, next);
        }
    }

    /// Like [`Queue::settled_cursor`], but also skips deleted events that the queue's reader has not reached yet.
    pub fn cursor_past_deleted_events(&self) -> Cursor {
        let mut cursor = self.settled_cursor();
        for (lane, lane_state) in &self.lanes {
            let retained = lane_state.first_retained_offset;
            let next_offset =
                self.deleted_offsets_not_lost(*lane, lane_state, retained).fold(retained, Offset::min);
            cursor.set(
                lane.origin,
                lane.partition,
                next_offset.max(lane_state.progress.first_unsettled_offset()),
            );
        }
        cursor
    }

    /// Returns the number of events that were dropped before they were handled. For dropped ranges that the queue never
    /// read, the count also includes transaction markers and aborted events.
    pub(super) fn lost_event_count(&self) -> u64 {
        let count_lane_losses = |(lane, lane_state): (&Lane, &LaneState)| {
            self.count_losses(*lane, lane_state, lane_state.first_retained_offset)
        };
        self.lanes.iter().map(count_lane_losses).sum()
    }

    pub(super) fn find_loss(&self, position: EventPosition) -> Option<LossCertainty> {
        let lane_state = self.lanes.get(&position.lane)?;
        let is_lost = match self.jobs.get(&position) {
            Some(job) => !job.is_event_settled() && !is_leased_or_failed(&job),
            None if lane_state.progress.is_settled(position.offset) => {
                return lane_state.progress.loss_at(position.offset);
            }
            None => {
                let buffer_index = lane_state
                    .read_ahead_buffer
                    .binary_search_by_key(&position.offset.0, |content| content.event.offset);
                let is_blocked =
                    self.blocked_events.get(&position).is_some_and(|blocked| blocked.content.is_some());
                position.offset < lane_state.first_untrimmed_offset || !(buffer_index.is_ok() || is_blocked)
            }
        };
        (is_lost && position.offset < lane_state.first_retained_offset).then_some(LossCertainty::Certain)
    }

    /// Counts a lane's events that the stream deleted before a worker could finish them: the recorded losses, and the
    /// unsettled offsets before `retained` for which [`Queue::find_loss`] reports a loss.
    fn count_losses(&self, lane: Lane, lane_state: &LaneState, retained: Offset) -> u64 {
        let (floor, recorded_count) =
            (lane_state.progress.first_unsettled_offset(), lane_state.progress.lost_count());
        if retained <= floor {
            return recorded_count;
        }
        let unsettled_count: u64 = lane_state
            .progress
            .unsettled_ranges(floor, retained)
            .iter()
            .map(|(first, next)| Offset(*next).count_since(Offset(*first)))
            .sum();
        let surviving_count = self.deleted_offsets_not_lost(lane, lane_state, retained).count() as u64;
        recorded_count + unsettled_count.saturating_sub(surviving_count)
    }

    /// Returns the offsets of deleted events (those before `retained`) that are not lost, because a worker can still
    /// finish them.
    fn deleted_offsets_not_lost(
        &self,
        lane: Lane,
        lane_state: &LaneState,
        retained: Offset,
    ) -> impl Iterator<Item = Offset> {
        let floor = lane_state.progress.first_unsettled_offset();
        let claimed_jobs = self
            .jobs
            .jobs_in_range(lane, floor, retained)
            .filter(|(_, job)| !job.is_event_settled() && is_leased_or_failed(job));
        // An event that is already in memory is still delivered after retention deletes it, but not after an explicit
        // trim.
        let deliverable_offsets = lane_state.first_untrimmed_offset..retained;
        let buffered_offsets =
            lane_state.read_ahead_buffer.iter().map(|content| Offset(content.event.offset));
        let buffered_offsets = buffered_offsets.filter(move |offset| deliverable_offsets.contains(offset));
        let blocked_events = self.blocked_events.range(
            EventPosition { lane, offset: lane_state.first_untrimmed_offset }..EventPosition {
                lane,
                offset: retained,
            },
        );
        let blocked_offsets = blocked_events
            .filter(|(_, blocked)| blocked.content.is_some())
            .map(|(position, _)| position.offset);
        claimed_jobs.map(|(offset, _)| offset).chain(buffered_offsets).chain(blocked_offsets)
    }
}

/// Whether a job is leased or has failed. Such a job can finish even if the stream has since deleted its event.
fn is_leased_or_failed(job: &Job) -> bool {
    matches!(job.state, JobState::Leased { .. } | JobState::Failed)
}
