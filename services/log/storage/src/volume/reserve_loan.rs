//! Lets compaction borrow a file from the reserve when the disk is full.
//!
//! Until space is available again, the borrowed file accepts only entries that free space. Ordinary writes keep
//! waiting; otherwise they would exhaust the reserve.

use std::collections::HashMap;
use std::io;

use meridian_types::{Seq, ShardId};

use super::reserve::SpaceReserve;
use super::{MAX_RECORDS_PER_ROUND, ShardLogEnd, StageResult, Volume, padded_round_len};
use crate::location::FrameLocation;
use crate::record::{Entry, FIXED_RECORD_BYTES, Promise};
use crate::round::RoundBuilder;
use crate::volume::WriteError;

/// 1/16 of a file borrowed from the disk reserve is kept free, so that the node can write its empty rounds at the next
/// startup.
const STARTUP_SPACE_FRACTION_DIVISOR: u64 = 16;

/// Whether the current file is borrowed from the reserve, and by which process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReserveLoan {
    NotBorrowed,
    /// An earlier process took the space for the last volume file from the disk reserve. This is inferred at startup
    /// from the state of the disk.
    EarlierProcess,
    /// This process borrowed a file from the disk reserve, and must not borrow another.
    ThisProcess,
}

impl ReserveLoan {
    /// Infers at startup whether the last volume file was borrowed from the disk reserve. The file counts as borrowed
    /// if it has no newly appended frames and the reserve is incomplete.
    pub fn detect(has_new_frames: bool, reserve: &SpaceReserve) -> io::Result<Self> {
        Ok(if has_new_frames || reserve.leaves_room_for(0)? {
            Self::NotBorrowed
        } else {
            Self::EarlierProcess
        })
    }
}

/// A staged write that is set aside while it waits for disk space.
pub(super) struct SuspendedRound {
    round: RoundBuilder,
    frame_ranges: Vec<Option<(u64, u32)>>,
    log_ends: HashMap<ShardId, ShardLogEnd>,
    promises: Vec<Promise>,
    in_doubt_from_seqs: Vec<(ShardId, Option<Seq>)>,
}

impl Volume {
    /// Writes `entries` ahead of any write that is waiting for disk space. Uses the current file or, if `may_borrow`, a
    /// file borrowed from the disk reserve.
    ///
    /// # Errors
    /// See [`WriteError`]. After [`WriteError::NoSpace`] some entries may have been written.
    pub(crate) fn write_priority_entries(
        &mut self,
        entries: &[Entry],
        may_borrow: bool,
    ) -> Result<Vec<Option<FrameLocation>>, WriteError> {
        let suspended_round = self.suspend_round();
        let write_result = self.write_in_rounds(entries, may_borrow);
        self.resume_round(suspended_round);
        write_result
    }

    fn write_in_rounds(
        &mut self,
        entries: &[Entry],
        may_borrow: bool,
    ) -> Result<Vec<Option<FrameLocation>>, WriteError> {
        let (mut locations, limit_bytes) = (Vec::with_capacity(entries.len()), self.config.max_round_bytes);
        for entry in entries {
            if self.stage(entry, limit_bytes)? == StageResult::Full {
                self.commit_priority_round(&mut locations, may_borrow)?;
                self.stage(entry, limit_bytes)?;
            }
        }
        self.commit_priority_round(&mut locations, may_borrow)?;
        Ok(locations)
    }

    fn commit_priority_round(
        &mut self,
        locations: &mut Vec<Option<FrameLocation>>,
        may_borrow: bool,
    ) -> Result<(), WriteError> {
        // If the current file was borrowed from the disk reserve, leave room in it for the metadata records. Those
        // records must be rewritten before compacted files can be released.
        let record_count = self.promises.len() + self.doubt_start_seqs.len() + 2 * self.log_ends.len();
        let metadata_headroom_bytes = padded_round_len((record_count * FIXED_RECORD_BYTES) as u64)
            + self.config.file_bytes / STARTUP_SPACE_FRACTION_DIVISOR;
        let is_borrowed_file_full = self.is_file_still_borrowed()?
            && !self.has_room_in_file(self.staged_round.padded_len() + metadata_headroom_bytes);
        let commit_result =
            if is_borrowed_file_full { Err(WriteError::NoSpace) } else { self.commit_round(locations) };
        match commit_result {
            Err(WriteError::NoSpace) if may_borrow && self.reserve_loan != ReserveLoan::ThisProcess => {
                let next_file_bytes = self.config.file_bytes;
                let result = self
                    .file_pool
                    .borrow_from_reserve(next_file_bytes)
                    .and_then(|spare_name| self.roll_to(spare_name));
                self.poison_if_fatal(result)?;
                self.reserve_loan = ReserveLoan::ThisProcess;
                self.commit_round(locations)
            }
            commit_result => commit_result,
        }
    }

    /// Fails with `NoSpace` while the current file is borrowed from the disk space reserve, so that ordinary writes do
    /// not exhaust the reserve.
    pub(crate) fn reject_if_file_borrowed(&mut self) -> Result<(), WriteError> {
        if self.is_file_still_borrowed()? { Err(WriteError::NoSpace) } else { Ok(()) }
    }

    /// Returns whether the current volume file is still borrowed from the disk reserve. Ends the loan if the disk has
    /// space again.
    fn is_file_still_borrowed(&mut self) -> Result<bool, WriteError> {
        if self.reserve_loan != ReserveLoan::NotBorrowed
            && self.file_pool.space_reserve().leaves_room_for(0).map_err(WriteError::Fatal)?
        {
            self.reserve_loan = ReserveLoan::NotBorrowed;
        }
        Ok(self.reserve_loan != ReserveLoan::NotBorrowed)
    }

    pub(super) fn suspend_round(&mut self) -> SuspendedRound {
        let round_capacity_bytes =
            self.config.max_round_bytes.min(MAX_RECORDS_PER_ROUND * FIXED_RECORD_BYTES);
        SuspendedRound {
            round: std::mem::replace(&mut self.staged_round, RoundBuilder::new(round_capacity_bytes)),
            frame_ranges: std::mem::take(&mut self.staged_frame_ranges),
            log_ends: std::mem::take(&mut self.staged_log_ends),
            promises: std::mem::take(&mut self.staged_promises),
            in_doubt_from_seqs: std::mem::take(&mut self.staged_in_doubt_seqs),
        }
    }

    pub(super) fn resume_round(&mut self, suspended_round: SuspendedRound) {
        self.discard_round();
        let SuspendedRound { round, frame_ranges, log_ends, promises, in_doubt_from_seqs } = suspended_round;
        (self.staged_round, self.staged_frame_ranges) = (round, frame_ranges);
        (self.staged_log_ends, self.staged_promises, self.staged_in_doubt_seqs) =
            (log_ends, promises, in_doubt_from_seqs);
    }
}
