//! Redrives dead letters: returns the events in a queue's dead-letter streams to the queue for another attempt. Each
//! dead letter is redriven once, and repeating a call has no further effect.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_types::{Cursor, Lane, Offset, StreamId};

use super::Queue;
use super::dead_letters::{DeadLetterStreamState, RedriveCall, RedriveResult};
use super::jobs::{EventPosition, Job, JobSource, JobState, KeyHash};
use super::losses::LossCertainty;
use super::restored_letters::RestoredLetters;

/// One of this queue's dead letters, read for a redrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadLetterToRedrive {
    pub original_position: EventPosition,
    pub key_hash: Option<KeyHash>,
    /// Whether the stream has deleted the event and the dead letter lacks its content.
    pub is_lost: bool,
}

/// Consecutive events of a dead-letter lane. A redrive may stop after any of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedriveBatch {
    pub lane: Lane,
    pub start_offset: Offset,
    /// For each event in the dead-letter stream: the offset after it, and its `DeadLetterToRedrive`, or `None` if the event is
    /// not a dead letter of this queue.
    pub dead_letters: Vec<(Offset, Option<DeadLetterToRedrive>)>,
}

/// The next step of a redrive after a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RedriveNextStep {
    Continue,
    /// The next dead letter is in the dead-letter stream, but the queue has not yet recorded the write. The dead letter
    /// can be redriven shortly.
    RetryLater,
    /// The job table is full, or the requested limit is reached.
    Done,
}

impl Queue {
    /// Returns the streams that have held the queue's dead letters, in order of id.
    pub fn dead_letter_streams(&self) -> Vec<StreamId> {
        self.dead_letter_state.streams.keys().copied().collect()
    }

    /// Replaces the record of a dead-letter stream that was restored together with the queue.
    pub fn restore_dead_letters(&mut self, letters: RestoredLetters) {
        let stream = letters.end.stream;
        *self.dead_letter_state.stream_mut(stream) = DeadLetterStreamState {
            dead_letter_count: letters.count,
            redrive_cursor: letters.start.clone(),
            end_cursor: letters.end.clone(),
            restored: Some(letters),
            ..DeadLetterStreamState::new(stream)
        };
        self.dead_letter_state.is_dirty = true;
    }

    /// Returns the number of dead letters that can be redriven.
    pub fn dead_letter_count(&self) -> u64 {
        self.dead_letter_state.streams.values().map(DeadLetterStreamState::retained_count).sum()
    }

    /// Records the first retained offsets of a dead-letter stream.
    pub fn set_first_retained_dead_letters(&mut self, stream: StreamId, lanes: &BTreeMap<Lane, Offset>) {
        let Some(stream_record) = self.dead_letter_state.streams.get_mut(&stream) else { return };
        stream_record.first_retained_cursor = Cursor::start(stream);
        for (lane, first) in lanes {
            stream_record.first_retained_cursor.set(lane.origin, lane.partition, *first);
        }
    }

    /// Returns the position up to which a stream's dead letters have been redriven.
    pub fn redrive_cursor(&self, stream: StreamId) -> Cursor {
        self.dead_letter_state
            .streams
            .get(&stream)
            .map_or_else(|| Cursor::start(stream), |stream_record| stream_record.redrive_cursor.clone())
    }

    /// Returns the queue's record of the events that it has moved to the dead-letter stream `stream`.
    pub fn dead_letter_stream_state(&self, stream: StreamId) -> DeadLetterStreamState {
        self.dead_letter_state
            .streams
            .get(&stream)
            .cloned()
            .unwrap_or_else(|| DeadLetterStreamState::new(stream))
    }

    /// Corrects the dead-letter count after the queue was reset. `snapshot` is the dead-letter stream's record from
    /// when the recount began, and `valid_count` is how many of the dead letters that it counted can still be redriven
    /// (queued again).
    pub fn recount_dead_letters(&mut self, snapshot: &DeadLetterStreamState, valid_count: u64) {
        let Some(stream_record) = self.dead_letter_state.streams.get_mut(&snapshot.redrive_cursor.stream)
        else {
            return;
        };
        if stream_record.needs_recount && stream_record.redrive_cursor == snapshot.redrive_cursor {
            stream_record.dead_letter_count =
                valid_count + stream_record.dead_letter_count.saturating_sub(snapshot.dead_letter_count);
            (stream_record.needs_recount, self.dead_letter_state.is_dirty) = (false, true);
        }
    }

    /// Returns the position of the dead letter from which the event at `position` was redriven (queued again), if any.
    pub fn dead_letter_position_of(&self, position: EventPosition) -> Option<EventPosition> {
        self.dead_letter_by_redriven_job.get(&position).copied()
    }

    /// Removes the records of dead-letter streams that have been deleted.
    pub fn remove_dead_letter_streams(&mut self, is_deleted: impl Fn(StreamId) -> bool) {
        let old_len = self.dead_letter_state.streams.len();
        self.dead_letter_state.streams.retain(|stream, _| !is_deleted(*stream));
        self.dead_letter_state.is_dirty |= self.dead_letter_state.streams.len() < old_len;
    }

    /// Finishes a redrive call and returns its result. Repeats of the call get the same result.
    pub fn finish_redrive(&mut self, call_id: &Bytes) -> RedriveResult {
        self.dead_letter_state.is_dirty = true;
        let RedriveCall { result, is_finished, .. } =
            self.dead_letter_state.get_or_insert_redrive_call(call_id);
        *is_finished = true;
        *result
    }

    /// Requeues the events of a batch, up to `limit` across all batches of the call. Returns `None` if another call has
    /// already redriven this batch.
    pub fn redrive(&mut self, batch: RedriveBatch, limit: u32, call_id: &Bytes) -> Option<RedriveNextStep> {
        let RedriveBatch { lane, start_offset, dead_letters } = batch;
        let mut cursor = self.redrive_cursor(lane.stream);
        if cursor.next(lane.origin, lane.partition) > start_offset {
            return None;
        }
        let RedriveCall { mut result, is_finished, .. } =
            self.dead_letter_state.get_or_insert_redrive_call(call_id).clone();
        if is_finished {
            return Some(RedriveNextStep::Done);
        }
        let (mut processed_letters, mut step) = (0, RedriveNextStep::Continue);
        for (next, letter) in dead_letters {
            if let Some(DeadLetterToRedrive { original_position, key_hash, is_lost }) = letter {
                // Stop at a dead letter whose job is still marked as failed. The job cannot be queued again yet, and
                // advancing the cursor would skip its dead letter permanently.
                if self.jobs.get(&original_position).is_some_and(|job| job.state == JobState::Failed) {
                    step = RedriveNextStep::RetryLater;
                    break;
                }
                if result.redriven_count >= limit || !self.jobs.has_capacity() {
                    step = RedriveNextStep::Done;
                    break;
                }
                processed_letters += 1;
                let mut job = Job::new(key_hash);
                job.source = JobSource::Redrive;
                if is_lost {
                    result.already_deleted_count += 1;
                    self.mark_dead_letter_lost(original_position);
                } else if self.requeue_settled_event(original_position, job) {
                    self.dead_letter_by_redriven_job.insert(
                        original_position,
                        EventPosition { lane, offset: Offset(next.0.saturating_sub(1)) },
                    );
                    result.redriven_count += 1;
                }
            }
            cursor.set(lane.origin, lane.partition, next);
        }
        let stream_record = self.dead_letter_state.stream_mut(lane.stream);
        // If the redrive has reached the end of the dead-letter stream, reset the count to zero. Subtracting is not
        // enough, because the count still includes dead letters that retention has deleted.
        let is_fully_redriven = stream_record.end_cursor.lanes().next().is_some()
            && cursor.has_reached(&stream_record.end_cursor);
        stream_record.dead_letter_count = if is_fully_redriven {
            0
        } else {
            stream_record.dead_letter_count.saturating_sub(processed_letters)
        };
        stream_record.redrive_cursor = cursor;
        self.dead_letter_state.get_or_insert_redrive_call(call_id).result = result;
        self.dead_letter_state.is_dirty = true;
        Some(step)
    }

    /// Records a dead-lettered event as lost, because its content is in neither the original stream nor the dead-letter
    /// stream.
    fn mark_dead_letter_lost(&mut self, position: EventPosition) {
        let is_already_lost = self.find_loss(position) == Some(LossCertainty::Certain);
        if self.is_settled(position) && self.jobs.get(&position).is_none() && !is_already_lost {
            self.update_lane(position.lane, |lane_state| {
                lane_state.progress.mark_settled_event_lost(position.offset)
            });
        }
    }

    /// Adds a job for a settled event. Returns `false` if the event is unsettled or already has a job, or if the
    /// table is full.
    pub(super) fn requeue_settled_event(&mut self, position: EventPosition, job: Job) -> bool {
        if !self.is_settled(position) || self.jobs.get(&position).is_some() {
            return false;
        }
        if !self.jobs.add(position, job) {
            return false;
        }
        let ordering_key = job.key_hash.filter(|_| self.settings.ordered_by_key);
        if ordering_key.is_none_or(|key| self.per_key_ordering.insert(key, position)) {
            self.make_leasable(position);
        }
        true
    }
}
