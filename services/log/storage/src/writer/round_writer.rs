//! Writes pending submissions as rounds, on the writer thread or inline.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;
use std::time::Instant;

use meridian_types::{Seq, ShardId};

use super::inline::MAX_INLINE_BYTES;
use super::{FlushedSubmission, Shared, Submission, into_io_error};
use crate::location::FrameLocation;
use crate::record::Entry;
use crate::volume::{StageResult, Volume, WriteError};

/// A submission that is not yet completely written.
struct PendingSubmission {
    submission: Submission,
    encoded_bytes: u64,
    /// Index of the first entry that is neither staged nor skipped.
    next_entry: usize,
    /// Number of this submission's entries whose locations in the volume are already known.
    written_entry_count: usize,
    /// For each entry, whether to skip writing it because a queued truncation drops the frame. Empty if no entry is
    /// skipped.
    skipped_entries: Vec<bool>,
    locations: Vec<Option<FrameLocation>>,
}

/// Owns the volume and the submissions being written to it.
pub(super) struct RoundWriter {
    volume: Volume,
    pending_submissions: VecDeque<PendingSubmission>,
    round_locations: Vec<Option<FrameLocation>>,
    max_round_bytes: usize,
}

impl RoundWriter {
    pub fn new(volume: Volume) -> Self {
        let max_round_bytes = volume.config().max_round_bytes;
        Self { volume, pending_submissions: VecDeque::new(), round_locations: Vec::new(), max_round_bytes }
    }

    /// Returns whether all accepted submissions are complete.
    pub fn is_drained(&self) -> bool {
        self.pending_submissions.is_empty()
    }

    /// Returns whether the last write round had no entries. Such a round is written as proof that the previous round
    /// was synced.
    pub fn last_round_is_empty(&self) -> bool {
        self.volume.last_round_is_empty()
    }

    /// Appends a round without entries, which proves to recovery that the previous round was synced. If the disk is
    /// full, the empty round is skipped, because any later round proves that too.
    pub fn write_idle_round(&mut self) -> io::Result<()> {
        match self.volume.write_idle_round() {
            Ok(_) | Err(WriteError::NoSpace) => Ok(()),
            Err(error) => Err(into_io_error(error)),
        }
    }

    /// See [`Volume::release`].
    pub fn release_files(
        &mut self,
        files: &[(u64, u64)],
        applied: &[(ShardId, Seq)],
    ) -> Result<Vec<u64>, WriteError> {
        self.volume.release_files(files, applied)
    }

    /// See [`Volume::erase_current_recycled_data`].
    pub fn erase_recycled_data(&mut self) -> Result<(), WriteError> {
        self.volume.erase_current_recycled_data()
    }

    /// See [`Volume::write_priority_entries`].
    pub fn write_priority_entries(
        &mut self,
        entries: &[Entry],
        may_borrow: bool,
    ) -> Result<Vec<Option<FrameLocation>>, WriteError> {
        self.volume.write_priority_entries(entries, may_borrow)
    }

    /// See [`Volume::files_blocking_release`].
    pub fn files_blocking_release(&self) -> Option<RangeInclusive<u64>> {
        self.volume.files_blocking_release()
    }

    /// See [`Volume::log_ends`].
    pub fn log_ends(&self) -> BTreeMap<ShardId, Seq> {
        self.volume.log_ends()
    }

    pub fn enqueue_all(&mut self, submissions: VecDeque<Submission>) {
        for submission in submissions {
            self.enqueue(submission);
        }
    }

    fn enqueue(&mut self, submission: Submission) {
        let entry_count = submission.entries.len();
        let encoded_bytes = submission.entries.iter().map(|entry| entry.encoded_len() as u64).sum();
        let mut pending_submission = PendingSubmission {
            submission,
            encoded_bytes,
            next_entry: 0,
            written_entry_count: 0,
            skipped_entries: Vec::new(),
            locations: vec![None; entry_count],
        };
        for index in 0..entry_count {
            if let Entry::Truncation { shard, from } = pending_submission.submission.entries[index] {
                self.pending_submissions.iter_mut().for_each(|earlier_submission| {
                    earlier_submission.skip_truncated_frames(shard, from, usize::MAX)
                });
                pending_submission.skip_truncated_frames(shard, from, index);
            }
        }
        self.pending_submissions.push_back(pending_submission);
    }

    /// Writes the queued submissions on the calling thread, if they are small and can be written quickly. Returns
    /// whether the writer thread must be woken.
    pub fn write_inline(&mut self, shared: &Shared) -> bool {
        if !self.is_drained() {
            return true;
        }
        let mut queue = shared.queue.lock();
        if queue.stopped {
            // Another thread saw the disk fail, so no queued submission may be written or reported as durable.
            return true;
        }
        if queue.submissions.is_empty() {
            return false;
        }
        // Rolling to a new file takes several syncs, which is too slow to do inline.
        if queue.total_bytes > MAX_INLINE_BYTES || !self.volume.has_room_in_file(2 * MAX_INLINE_BYTES) {
            return true;
        }
        let submissions = queue.take();
        drop(queue);
        self.enqueue_all(submissions);
        let started_at = Instant::now();
        let result = self.write_next_round(shared);
        let ended_at = Instant::now();
        let mut queue = shared.queue.lock();
        queue.inline_writer.record_round(ended_at - started_at, ended_at);
        queue.last_write_at = Some(ended_at);
        // Wake the writer thread if it must retry, report a failure, write more, or start its idle timer.
        result.is_err() || !self.is_drained() || !queue.submissions.is_empty() || queue.is_parked
    }

    /// Writes one round and completes the finished submissions. Call it again after [`WriteError::NoSpace`].
    pub fn write_next_round(&mut self, shared: &Shared) -> Result<(), WriteError> {
        if self.volume.staged_bytes() == 0 {
            self.stage_entries()?;
        }
        let is_empty_round = self.volume.staged_bytes() == 0;
        self.round_locations.clear();
        let commit_result = self
            .volume
            .reject_if_file_borrowed()
            .and_then(|()| self.volume.commit_round(&mut self.round_locations));
        shared.is_out_of_space.store(matches!(commit_result, Err(WriteError::NoSpace)), Ordering::Release);
        commit_result?;
        if !is_empty_round {
            shared.synced_rounds.fetch_add(1, Ordering::Relaxed);
        }
        self.complete_submissions(shared);
        Ok(())
    }

    fn stage_entries(&mut self) -> Result<(), WriteError> {
        for pending in &mut self.pending_submissions {
            while let Some(entry) = pending.submission.entries.get(pending.next_entry) {
                if !pending.is_skipped(pending.next_entry)
                    && self.volume.stage(entry, self.max_round_bytes)? == StageResult::Full
                {
                    return Ok(());
                }
                pending.next_entry += 1;
            }
        }
        Ok(())
    }

    /// Gives each pending submission the disk locations of its newly written entries, and runs the callbacks of
    /// finished submissions.
    fn complete_submissions(&mut self, shared: &Shared) {
        let mut round_locations = self.round_locations.drain(..);
        for pending in &mut self.pending_submissions {
            for index in pending.written_entry_count..pending.next_entry {
                if !pending.is_skipped(index) {
                    pending.locations[index] = round_locations.next().flatten();
                }
            }
            pending.written_entry_count = pending.next_entry;
            if pending.next_entry < pending.submission.entries.len() {
                break;
            }
        }
        drop(round_locations);
        while let Some(completed_submission) = self
            .pending_submissions
            .pop_front_if(|pending| pending.next_entry == pending.submission.entries.len())
        {
            shared.queued_bytes.fetch_sub(completed_submission.encoded_bytes, Ordering::Relaxed);
            (completed_submission.submission.on_flushed)(FlushedSubmission {
                locations: completed_submission.locations,
            });
        }
    }
}

impl PendingSubmission {
    fn is_skipped(&self, index: usize) -> bool {
        self.skipped_entries.get(index).copied().unwrap_or(false)
    }

    /// Marks the frames of `shard` from seq `from` onwards as skipped, so that truncated frames are not written. Only
    /// entries before `end_index` that have not yet been added to a write round are affected.
    fn skip_truncated_frames(&mut self, shard: ShardId, from: Seq, end_index: usize) {
        let end_index = end_index.min(self.submission.entries.len());
        for index in self.next_entry..end_index {
            if let Entry::Frame(frame) = &self.submission.entries[index]
                && frame.header.shard_id() == shard
                && frame.header.seq >= from
            {
                self.skipped_entries.resize(self.submission.entries.len(), false);
                self.skipped_entries[index] = true;
            }
        }
    }
}
