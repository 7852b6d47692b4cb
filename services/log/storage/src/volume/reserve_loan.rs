//! Lets compaction run on a full disk, by borrowing space for one volume file from the disk space reserve.
//!
//! Until space is available again, the borrowed file accepts only entries that free space. Ordinary writes keep
//! waiting; otherwise they would exhaust the reserve.

use std::io;

use super::reserve::SpaceReserve;
use super::{Volume, entry_count_and_bytes_that_fit, padded_round_len};
use crate::location::FrameLocation;
use crate::record::{VOLUME_RECORD_BYTES, VolumeEntry};
use crate::volume::WriteError;

/// 1/16 of a file borrowed from the disk reserve is kept free, so that the node can write its empty rounds at the next
/// startup.
const STARTUP_SPACE_DIVISOR: u64 = 16;

/// Whether the current file is borrowed from the reserve, and by which process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReserveBorrowState {
    NotBorrowed,
    /// An earlier process took the space for the last volume file from the disk reserve. This is inferred at startup
    /// from the state of the disk.
    BorrowedByEarlierProcess,
    /// This process borrowed a file from the disk reserve, and must not borrow another.
    BorrowedByThisProcess,
}

impl ReserveBorrowState {
    /// Infers at startup whether the last volume file was borrowed from the disk reserve. The file counts as borrowed
    /// if it has no newly appended frames and the reserve is incomplete.
    pub fn detect(has_new_frames: bool, reserve: &SpaceReserve) -> io::Result<Self> {
        Ok(if has_new_frames || reserve.has_room_beyond_reserve(0)? {
            Self::NotBorrowed
        } else {
            Self::BorrowedByEarlierProcess
        })
    }
}

impl Volume {
    /// Writes `entries` ahead of any write that is waiting for disk space. Uses the current file or, if `may_borrow`, a
    /// file borrowed from the disk reserve.
    ///
    /// # Errors
    /// See [`WriteError`]. After [`WriteError::NoSpace`] some entries may have been written.
    pub(crate) fn write_priority_entries(
        &mut self,
        entries: &[VolumeEntry],
        may_borrow: bool,
    ) -> Result<Vec<Option<FrameLocation>>, WriteError> {
        let mut locations = Vec::with_capacity(entries.len());
        while locations.len() < entries.len() {
            let unwritten = &entries[locations.len()..];
            let (count, body_bytes) = entry_count_and_bytes_that_fit(unwritten, self.config.max_round_bytes);
            locations.extend(self.write_priority_round(&unwritten[..count], body_bytes, may_borrow)?);
        }
        Ok(locations)
    }

    fn write_priority_round(
        &mut self,
        entries: &[VolumeEntry],
        body_bytes: usize,
        may_borrow: bool,
    ) -> Result<Vec<Option<FrameLocation>>, WriteError> {
        // If the current file was borrowed from the disk reserve, leave room in it for the metadata records. Those
        // records must be rewritten before compacted files can be released.
        let record_count = self.epoch_promises.len() + self.doubt_start_seqs.len() + 2 * self.log_ends.len();
        let metadata_headroom_bytes = padded_round_len((record_count * VOLUME_RECORD_BYTES) as u64)
            + self.config.file_bytes / STARTUP_SPACE_DIVISOR;
        let is_borrowed_file_full = self.is_still_using_disk_reserve()?
            && !self.has_room_in_file(padded_round_len(body_bytes as u64) + metadata_headroom_bytes);
        let commit_result =
            if is_borrowed_file_full { Err(WriteError::NoSpace) } else { self.write_round(entries) };
        match commit_result {
            Err(WriteError::NoSpace)
                if may_borrow && self.reserve_borrow_state != ReserveBorrowState::BorrowedByThisProcess =>
            {
                let next_file_bytes = self.config.file_bytes;
                let result = self
                    .file_pool
                    .borrow_from_reserve(next_file_bytes)
                    .and_then(|spare_name| self.roll_to_spare_file(spare_name));
                self.record_error_if_fatal(result)?;
                self.reserve_borrow_state = ReserveBorrowState::BorrowedByThisProcess;
                self.write_round(entries)
            }
            commit_result => commit_result,
        }
    }

    /// Fails with `NoSpace` while the current file is borrowed from the disk space reserve, so that ordinary writes do
    /// not exhaust the reserve.
    pub(crate) fn reject_if_using_disk_reserve(&mut self) -> Result<(), WriteError> {
        if self.is_still_using_disk_reserve()? { Err(WriteError::NoSpace) } else { Ok(()) }
    }

    /// Returns whether the current volume file is still borrowed from the disk reserve. Ends the loan if the disk has
    /// space again.
    fn is_still_using_disk_reserve(&mut self) -> Result<bool, WriteError> {
        if self.reserve_borrow_state != ReserveBorrowState::NotBorrowed
            && self.file_pool.space_reserve().has_room_beyond_reserve(0).map_err(WriteError::Fatal)?
        {
            self.reserve_borrow_state = ReserveBorrowState::NotBorrowed;
        }
        Ok(self.reserve_borrow_state != ReserveBorrowState::NotBorrowed)
    }
}
