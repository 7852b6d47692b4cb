//! The core of the volume writer. It groups the shards' pending writes (submissions) into rounds, and completes each
//! submission once its rounds are synced.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use meridian_types::{Seq, ShardId};

use super::{FlushedSubmission, MIN_OVERLAPPING_ROUND_BYTES, SharedWriterState, WriteSubmission};
use crate::location::FrameLocation;
use crate::record::VolumeEntry;
use crate::volume::{RoundWrite, Volume, WriteError, entry_count_and_bytes_that_fit};

/// A round contains at most half of the unacknowledged bytes, or this many bytes if that is more. If one round
/// contained them all, clients with a limited in-flight window would idle during its sync, and the disk would then idle
/// until they sent more.
const ROUND_SPLIT_THRESHOLD_BYTES: usize = 1024 * 1024;

/// A submission that is not yet completely written.
struct PendingSubmission {
    submission: WriteSubmission,
    encoded_bytes: u64,
    /// Index of the first entry that is neither in a round nor skipped.
    next_entry_index: usize,
    /// Number of this submission's entries whose locations in the volume are already known.
    written_entry_count: usize,
    /// For each entry, whether to skip writing it because a queued truncation drops the frame. Empty if no entry is
    /// skipped.
    skipped_entries: Vec<bool>,
    locations: Vec<Option<FrameLocation>>,
}

/// A round that is ready to be written.
pub(super) struct PreparedRound {
    pub write: RoundWrite,
    pub body_bytes: usize,
    pub frame_count: u64,
    /// The size of the new frames, except for the copies of a stream move.
    pub foreground_bytes: u64,
    /// Whether pending entries did not fit in the round.
    pub has_leftover_entries: bool,
}

/// Owns the volume and the submissions being written to it.
pub(super) struct RoundWriter {
    pub volume: Volume,
    pending_submissions: VecDeque<PendingSubmission>,
}

impl RoundWriter {
    pub fn new(volume: Volume) -> Self {
        Self { volume, pending_submissions: VecDeque::new() }
    }

    /// Returns whether all accepted submissions are complete.
    pub fn is_drained(&self) -> bool {
        self.pending_submissions.is_empty()
    }

    pub fn enqueue_all(&mut self, submissions: VecDeque<WriteSubmission>) {
        for submission in submissions {
            self.enqueue(submission);
        }
    }

    fn enqueue(&mut self, submission: WriteSubmission) {
        let entry_count = submission.entries.len();
        let encoded_bytes = submission.entries.iter().map(|entry| entry.encoded_len() as u64).sum();
        let mut pending_submission = PendingSubmission {
            submission,
            encoded_bytes,
            next_entry_index: 0,
            written_entry_count: 0,
            skipped_entries: Vec::new(),
            locations: vec![None; entry_count],
        };
        for index in 0..entry_count {
            if let VolumeEntry::Truncation { shard, first_dropped_seq } =
                pending_submission.submission.entries[index]
            {
                self.pending_submissions.iter_mut().for_each(|earlier_submission| {
                    earlier_submission.skip_truncated_frames(shard, first_dropped_seq, usize::MAX)
                });
                pending_submission.skip_truncated_frames(shard, first_dropped_seq, index);
            }
        }
        self.pending_submissions.push_back(pending_submission);
    }

    /// Assembles the next round. Returns `None` if there is nothing to write, or if the entries must wait for the round
    /// in flight. With `only_if_large`, also returns `None` instead of a small round.
    pub fn begin_round(
        &mut self,
        shared: &SharedWriterState,
        only_if_large: bool,
    ) -> Result<Option<PreparedRound>, WriteError> {
        // Check explicitly for a round that failed on another thread. It leaves no entries to write, so the code below
        // would not report the failure.
        self.volume.check_no_fatal_error()?;
        let half_of_backlog = (shared.queued_bytes.load(Ordering::Relaxed) / 2) as usize;
        let limit_bytes =
            half_of_backlog.max(ROUND_SPLIT_THRESHOLD_BYTES).min(self.volume.config().max_round_bytes);
        let entries = || self.pending_submissions.iter().flat_map(PendingSubmission::unwritten_entries);
        let (count, body_bytes) = entry_count_and_bytes_that_fit(entries(), limit_bytes);
        let has_leftover_entries = entries().nth(count).is_some();
        let is_large = has_leftover_entries || body_bytes as u64 >= MIN_OVERLAPPING_ROUND_BYTES;
        let can_begin = if self.volume.has_round_in_flight() {
            is_large
                && shared.may_overlap_rounds.load(Ordering::Relaxed)
                && self.volume.can_start_overlapping_round(body_bytes)
        } else {
            is_large || !only_if_large
        };
        if !can_begin {
            return Ok(None);
        }
        let (mut frame_count, mut foreground_bytes) = (0, 0);
        for entry in entries().take(count) {
            if let VolumeEntry::Frame(frame) = entry {
                frame_count += 1;
                if frame.header.extension.source.is_none() {
                    foreground_bytes += frame.encoded_len() as u64;
                }
            }
        }
        let result = match self.volume.reject_if_using_disk_reserve() {
            Ok(()) if count > 0 => self.volume.begin_round(entries().take(count)).map(Some),
            result => result.map(|()| None),
        };
        if matches!(result, Err(WriteError::NoSpace)) {
            shared.is_out_of_space.store(true, Ordering::Release);
        }
        let write = result?;
        self.advance_past_entries(count);
        if write.is_none() {
            self.complete_submissions(Vec::new(), shared);
        }
        Ok(write.map(|write| PreparedRound {
            write,
            body_bytes,
            frame_count,
            foreground_bytes,
            has_leftover_entries,
        }))
    }

    /// Marks the next `count` entries, and the skipped entries around them, as being in a round.
    fn advance_past_entries(&mut self, mut count: usize) {
        for pending in &mut self.pending_submissions {
            while pending.next_entry_index < pending.submission.entries.len() {
                if !pending.is_skipped(pending.next_entry_index) {
                    if count == 0 {
                        return;
                    }
                    count -= 1;
                }
                pending.next_entry_index += 1;
            }
        }
    }

    /// Records the result of a round, and completes the submissions that are now durable. After
    /// [`WriteError::NoSpace`], later rounds write the unsynced entries again.
    pub fn end_round(&mut self, write: RoundWrite, shared: &SharedWriterState) -> Result<(), WriteError> {
        self.volume.end_round(write)?;
        loop {
            match self.volume.take_synced_round() {
                Ok(None) => return Ok(()),
                Ok(Some(locations)) => {
                    shared.synced_round_count.fetch_add(1, Ordering::Relaxed);
                    self.complete_submissions(locations, shared);
                }
                Err(error) => {
                    shared.is_out_of_space.store(matches!(error, WriteError::NoSpace), Ordering::Release);
                    for pending in &mut self.pending_submissions {
                        pending.next_entry_index = pending.written_entry_count;
                    }
                    return Err(error);
                }
            }
        }
    }

    /// Assigns the entry locations of a synced round to the pending submissions, and runs the callbacks of the
    /// completed submissions.
    fn complete_submissions(&mut self, locations: Vec<Option<FrameLocation>>, shared: &SharedWriterState) {
        shared.is_out_of_space.store(false, Ordering::Release);
        let mut locations = locations.into_iter();
        while let Some(completed) =
            self.pending_submissions.pop_front_if(|pending| pending.take_locations(&mut locations))
        {
            shared.queued_bytes.fetch_sub(completed.encoded_bytes, Ordering::Relaxed);
            (completed.submission.on_flushed)(FlushedSubmission { locations: completed.locations });
        }
    }
}

impl PendingSubmission {
    /// Returns the entries that still need a round.
    fn unwritten_entries(&self) -> impl Iterator<Item = &VolumeEntry> {
        let indexes = self.next_entry_index..self.submission.entries.len();
        indexes.filter(|index| !self.is_skipped(*index)).map(|index| &self.submission.entries[index])
    }

    /// Takes this submission's entry locations from `locations`, the result of a synced round. Returns whether the
    /// submission is now complete.
    fn take_locations(&mut self, locations: &mut impl Iterator<Item = Option<FrameLocation>>) -> bool {
        while self.written_entry_count < self.next_entry_index {
            if !self.is_skipped(self.written_entry_count) {
                let Some(location) = locations.next() else { return false };
                self.locations[self.written_entry_count] = location;
            }
            self.written_entry_count += 1;
        }
        self.written_entry_count == self.submission.entries.len()
    }

    fn is_skipped(&self, index: usize) -> bool {
        self.skipped_entries.get(index).copied().unwrap_or(false)
    }

    /// Marks the frames of `shard` from seq `from` onwards as skipped, so that truncated frames are not written. Only
    /// entries before `end_index` that have not yet been added to a write round are affected.
    fn skip_truncated_frames(&mut self, shard: ShardId, from: Seq, end_index: usize) {
        let end_index = end_index.min(self.submission.entries.len());
        for index in self.next_entry_index..end_index {
            if let VolumeEntry::Frame(frame) = &self.submission.entries[index]
                && frame.header.shard_id() == shard
                && frame.header.seq >= from
            {
                self.skipped_entries.resize(self.submission.entries.len(), false);
                self.skipped_entries[index] = true;
            }
        }
    }
}
