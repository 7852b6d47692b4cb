//! Writes pending submissions as rounds, on the writer thread or inline.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;
use std::time::Instant;

use meridian_types::{Seq, ShardId};

use super::inline::SMALL_ROUND;
use super::{Flushed, Shared, Submission, into_io};
use crate::place::Place;
use crate::record::Entry;
use crate::volume::{Staged, Volume, WriteError};

/// A submission that is not yet completely written.
struct Pending {
    submission: Submission,
    bytes: u64,
    /// Index of the first entry that is neither staged nor skipped.
    next: usize,
    /// Number of entries whose locations are known.
    answered: usize,
    /// Marks the skipped entries; empty in the usual case that none is skipped.
    skipped: Vec<bool>,
    places: Vec<Option<Place>>,
}

/// Owns the volume and the submissions being written to it.
pub(super) struct Rounds {
    volume: Volume,
    pending: VecDeque<Pending>,
    placed: Vec<Option<Place>>,
    round_bytes: usize,
}

impl Rounds {
    pub fn of(volume: Volume) -> Self {
        let round_bytes = volume.config().max_round_bytes;
        Self { volume, pending: VecDeque::new(), placed: Vec::new(), round_bytes }
    }

    /// Returns whether all accepted submissions are complete.
    pub fn are_done(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether an empty round follows the last round with entries.
    pub fn are_proven(&self) -> bool {
        self.volume.is_proven()
    }

    /// Writes the empty round. A lack of space is ignored, since the next round proves the previous one just as well.
    pub fn write_idle(&mut self) -> io::Result<()> {
        match self.volume.write_idle_round() {
            Ok(_) | Err(WriteError::NoSpace) => Ok(()),
            Err(error) => Err(into_io(error)),
        }
    }

    /// See [`Volume::release`].
    pub fn release(
        &mut self,
        files: &[(u64, u64)],
        applied: &[(ShardId, Seq)],
    ) -> Result<Vec<u64>, WriteError> {
        self.volume.release(files, applied)
    }

    /// See [`Volume::erase_current_leftovers`].
    pub fn forget_leftovers(&mut self) -> Result<(), WriteError> {
        self.volume.forget_leftovers_in_file()
    }

    /// See [`Volume::write_priority`].
    pub fn write_beside(
        &mut self,
        entries: &[Entry],
        may_borrow: bool,
    ) -> Result<Vec<Option<Place>>, WriteError> {
        self.volume.write_beside(entries, may_borrow)
    }

    /// See [`Volume::files_blocking_release`].
    pub fn in_the_way(&self) -> Option<RangeInclusive<u64>> {
        self.volume.in_the_way()
    }

    /// See [`Volume::log_ends`].
    pub fn ends(&self) -> BTreeMap<ShardId, Seq> {
        self.volume.ends()
    }

    pub fn take(&mut self, arrived: VecDeque<Submission>) {
        for submission in arrived {
            self.arrive(submission);
        }
    }

    fn arrive(&mut self, submission: Submission) {
        let entries = submission.entries.len();
        let bytes = submission.entries.iter().map(|entry| entry.encoded_len() as u64).sum();
        let mut pending = Pending {
            submission,
            bytes,
            next: 0,
            answered: 0,
            skipped: Vec::new(),
            places: vec![None; entries],
        };
        for at in 0..entries {
            if let Entry::Truncation { shard, from } = pending.submission.entries[at] {
                self.pending.iter_mut().for_each(|earlier| earlier.skip(shard, from, usize::MAX));
                pending.skip(shard, from, at);
            }
        }
        self.pending.push_back(pending);
    }

    /// Writes the queue if it is small and can be written quickly. Returns whether the writer thread must be woken.
    pub fn write_small(&mut self, shared: &Shared) -> bool {
        if !self.are_done() {
            return true;
        }
        let mut queue = shared.queue.lock();
        if queue.dead {
            // The disk failed on another thread, so no submission may complete.
            return true;
        }
        if queue.submissions.is_empty() {
            return false;
        }
        // Rolling to a new file takes several syncs, which is too slow to do inline.
        if queue.bytes > SMALL_ROUND || !self.volume.has_room_in_file(2 * SMALL_ROUND) {
            return true;
        }
        let arrived = queue.take();
        drop(queue);
        self.take(arrived);
        let begun = Instant::now();
        let written = self.write(shared);
        let ended = Instant::now();
        let mut queue = shared.queue.lock();
        queue.inline.wrote(ended - begun, ended);
        queue.last_round = Some(ended);
        // The writer thread must retry and report a failure, and schedule the empty round.
        written.is_err() || !self.are_done() || !queue.submissions.is_empty() || queue.asleep
    }

    /// Writes one round and completes the finished submissions. Call it again after [`WriteError::NoSpace`].
    pub fn write(&mut self, shared: &Shared) -> Result<(), WriteError> {
        if self.volume.staged_bytes() == 0 {
            self.stage()?;
        }
        let empty = self.volume.staged_bytes() == 0;
        self.placed.clear();
        let committed = self.volume.check_lent().and_then(|()| self.volume.commit(&mut self.placed));
        shared.blocked.store(matches!(committed, Err(WriteError::NoSpace)), Ordering::Release);
        committed?;
        if !empty {
            shared.rounds.fetch_add(1, Ordering::Relaxed);
        }
        self.answer(shared);
        Ok(())
    }

    fn stage(&mut self) -> Result<(), WriteError> {
        for pending in &mut self.pending {
            while let Some(entry) = pending.submission.entries.get(pending.next) {
                if !pending.is_skipped(pending.next)
                    && self.volume.stage(entry, self.round_bytes)? == Staged::Full
                {
                    return Ok(());
                }
                pending.next += 1;
            }
        }
        Ok(())
    }

    /// Assigns the round's locations and runs the callbacks of finished submissions.
    fn answer(&mut self, shared: &Shared) {
        let mut placed = self.placed.drain(..);
        for pending in &mut self.pending {
            for at in pending.answered..pending.next {
                if !pending.is_skipped(at) {
                    pending.places[at] = placed.next().flatten();
                }
            }
            pending.answered = pending.next;
            if pending.next < pending.submission.entries.len() {
                break;
            }
        }
        drop(placed);
        while let Some(done) =
            self.pending.pop_front_if(|pending| pending.next == pending.submission.entries.len())
        {
            shared.queued_bytes.fetch_sub(done.bytes, Ordering::Relaxed);
            (done.submission.done)(Flushed { places: done.places });
        }
    }
}

impl Pending {
    fn is_skipped(&self, at: usize) -> bool {
        self.skipped.get(at).copied().unwrap_or(false)
    }

    /// Skips the shard's unstaged frames from seq `from` on, among the entries before `until`.
    fn skip(&mut self, shard: ShardId, from: Seq, until: usize) {
        let until = until.min(self.submission.entries.len());
        for at in self.next..until {
            if let Entry::Frame(frame) = &self.submission.entries[at]
                && frame.header.shard_id() == shard
                && frame.header.seq >= from
            {
                self.skipped.resize(self.submission.entries.len(), false);
                self.skipped[at] = true;
            }
        }
    }
}
