//! Switches the volume to a new file, and releases old files that have been compacted.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use meridian_types::{Seq, ShardId};

use super::end_marker::encode_end_marker;
use super::error::WriteError;
use super::file_cache::is_out_of_descriptors;
use super::file_header::{FileHeader, volume_file_name};
use super::file_pool::is_recycled_file;
use super::recovery::WritePosition;
use super::released::ReleasedFiles;
use super::replay_point::{LAST_FRAME_PLACEHOLDER, ReplayPoint};
use super::reserve_loan::ReserveBorrowState;
use super::{MAX_METADATA_RECORDS_PER_ROUND, ShardLogEnd, Volume};
use crate::disk::is_disk_full_error;
use crate::invariants;
use crate::record::VolumeEntry;
use crate::round::CrcSeed;

impl Volume {
    /// Switches to a new volume file: syncs its header, renames the file, and syncs the rename before any entries are
    /// written.
    pub(super) fn roll_file(&mut self) -> Result<(), WriteError> {
        let spare_name = self.file_pool.take_spare_file()?;
        self.roll_to_spare_file(spare_name)?;
        self.reserve_borrow_state = ReserveBorrowState::NotBorrowed;
        Ok(())
    }

    pub(super) fn roll_to_spare_file(&mut self, spare_name: String) -> Result<(), WriteError> {
        assert!(!self.has_round_in_flight(), "a round is in flight");
        if let Err(error) = self.erase_discarded_rounds() {
            self.file_pool.put_back(spare_name);
            return Err(error);
        }
        self.zero_unused_space()?;
        let header = FileHeader {
            file_number: self.next_file_number,
            generation: self.next_file_number,
            first_round_number: self.next_round_number,
            file_len_bytes: self.config.file_bytes,
            released_files: self.released_files.clone(),
        };
        let name = volume_file_name(header.file_number);
        let mut blocks = header.to_blocks(&self.identity.crc_secret);
        if self.writes_end_markers {
            let seed = CrcSeed::new(&self.identity.crc_secret, header.generation);
            blocks.extend(encode_end_marker(seed, header.data_start_byte()));
        }
        let open_result = self.files.cache().retry_on_fd_limit(|| self.disk.open(&spare_name));
        let result = open_result.and_then(|file| {
            file.write_at(&blocks, 0)?;
            file.sync_data()?;
            self.disk.rename(&spare_name, &name)
        });
        match result {
            Err(error) if is_disk_full_error(&error) || is_out_of_descriptors(&error) => {
                self.file_pool.put_back(spare_name);
                return Err(WriteError::NoSpace);
            }
            other => other.map_err(WriteError::Fatal)?,
        }
        self.disk.sync_dir().map_err(WriteError::Fatal)?;
        // Reopen the file under its final name.
        let file = self
            .files
            .cache()
            .retry_on_fd_limit(|| self.disk.open_for_synced_writes(&name))
            .map_err(WriteError::Fatal)?;
        let (file_number, byte_offset) = (header.file_number, header.data_start_byte());
        self.files.add(file_number, byte_offset);
        self.first_round_by_file.insert(file_number, header.first_round_number);
        self.next_file_number += 1;
        if let Some(replay_point) = self.replay_point_at(&header) {
            self.replay_points.push(replay_point);
        }
        let (file_generation, file_len, may_have_stale_data) =
            (header.generation, self.config.file_bytes, is_recycled_file(&spare_name));
        self.write_position = Some(WritePosition {
            file_number,
            file_generation,
            file,
            byte_offset,
            file_len,
            may_have_stale_data,
            second_descriptor: None,
            discarded_round_byte_offsets: Vec::new(),
        });
        if self.writes_end_markers {
            // If the new file were lost, the previous one would look like the end of the volume.
            self.mark_file.note_round(None, file_number, may_have_stale_data);
            if let Err(error) = self.mark_file.store() {
                tracing::warn!(%error, "cannot record the new volume file in volume.mark; will retry");
            }
        }
        Ok(())
    }

    /// Returns the replay point at the start of a new file. `None` if the volume is damaged or the location of a
    /// shard's last frame is unknown.
    fn replay_point_at(&self, header: &FileHeader) -> Option<ReplayPoint> {
        // Include logs that were truncated to empty, so that recovery from this replay point does not treat their
        // truncated frames as valid.
        let resolve_location = |(shard, tail): (&ShardId, &ShardLogEnd)| match tail.seq {
            Seq::ZERO => Some((*shard, LAST_FRAME_PLACEHOLDER)),
            seq => Some((*shard, (seq, tail.location?))),
        };
        let log_tails = self.log_ends.iter().map(resolve_location).collect::<Option<BTreeMap<_, _>>>();
        let log_tails = log_tails.filter(|_| self.is_undamaged)?;
        Some(ReplayPoint {
            first_volume_file: self.first_file_number,
            replay_start_file: header.file_number,
            start_file_generation: header.generation,
            first_round_number: header.first_round_number,
            last_frame_by_shard: log_tails,
            epoch_promises: self.epoch_promises.clone(),
        })
    }

    /// Releases compacted files and rolls to a new file. Before the call, the live frames of those files must have been
    /// rewritten, and the index must have been flushed.
    ///
    /// First rewrites each shard's metadata records: its epoch promise, log end, possibly lost frames and `applied`
    /// seq. `files` pairs each file's number with the last write round that compaction saw in that file. If `files` is
    /// empty, the volume only rolls. Returns the released files, which the caller recycles once they have no readers.
    ///
    /// # Errors
    /// See [`WriteError`]. After [`WriteError::NoSpace`] nothing is released.
    pub fn release_files(
        &mut self,
        files: &[(u64, u64)],
        applied: &[(ShardId, Seq)],
    ) -> Result<Vec<u64>, WriteError> {
        self.check_no_fatal_error()?;
        let (mut released, mut released_files) = (self.released_files.clone(), Vec::new());
        for &(file, last_round) in files {
            // Keep the file if it has writes that compaction did not see, or if a corrupt part of the volume may hold
            // a replica's promise to ignore earlier epochs. Releasing the file would lose that data.
            let file_round_range =
                self.first_and_last_round(file).filter(|file_round_range| file_round_range.1 == last_round);
            if self.shards_that_may_have_lost_promise.is_empty()
                && file_round_range
                    .is_some_and(|file_round_range| released.try_add_file(file, file_round_range))
            {
                released_files.push(file);
            }
        }
        if released_files.is_empty() && !files.is_empty() {
            return Ok(released_files);
        }
        self.persist_file_release(released, applied)?;
        if !released_files.is_empty() {
            self.file_pool.update_recycle_limit();
        }
        for file in &released_files {
            self.first_round_by_file.remove(file);
        }
        Ok(released_files)
    }

    pub(super) fn persist_file_release(
        &mut self,
        released: ReleasedFiles,
        applied_entries: &[(ShardId, Seq)],
    ) -> Result<(), WriteError> {
        let promises = self.epoch_promises.values().map(|promise| VolumeEntry::EpochPromise(*promise));
        let log_ends =
            self.log_ends.iter().filter(|_| invariants::must_record_log_ends_before_file_release());
        let log_ends = log_ends.map(|(shard, tail)| (*shard, tail.seq.next()));
        let log_ends =
            log_ends.map(|(shard, from)| VolumeEntry::Truncation { shard, first_dropped_seq: from });
        let doubt_entries = self.doubt_start_seqs.iter().map(|(shard, from)| {
            VolumeEntry::InDoubtStateChange { shard: *shard, doubt_start_seq: Some(*from) }
        });
        let applied_entries = applied_entries
            .iter()
            .map(|(shard, through)| VolumeEntry::AppliedSeq { shard: *shard, through_seq: *through });
        let records: Vec<VolumeEntry> =
            promises.chain(log_ends).chain(doubt_entries).chain(applied_entries).collect();
        for entries in records.chunks(MAX_METADATA_RECORDS_PER_ROUND) {
            match self.write_round(entries) {
                Err(WriteError::NoSpace) => {
                    self.roll_file_using_reserve_if_full().and_then(|()| self.write_round(entries))
                }
                write_result => write_result,
            }?;
        }
        let previous_released_files = std::mem::replace(&mut self.released_files, released);
        self.roll_file_using_reserve_if_full().inspect_err(|_| self.released_files = previous_released_files)
    }

    /// Returns the live files to compact when the file header's list of released file ranges is almost full. These
    /// files lie between two released ranges, so releasing the files merges the ranges and shortens the list.
    pub fn files_to_compact_for_header_space(&self) -> Option<RangeInclusive<u64>> {
        self.released_files.files_to_compact_for_header_space()
    }

    /// Returns the last seq of each known shard's log; 0 if it was fully truncated.
    pub fn log_ends(&self) -> BTreeMap<ShardId, Seq> {
        self.log_ends.iter().map(|(shard, tail)| (*shard, tail.seq)).collect()
    }

    fn roll_file_using_reserve_if_full(&mut self) -> Result<(), WriteError> {
        let (spare_name, loan) = match self.file_pool.take_spare_file() {
            Err(WriteError::NoSpace) => {
                (self.file_pool.borrow_from_reserve(0), ReserveBorrowState::BorrowedByThisProcess)
            }
            taken => (taken, ReserveBorrowState::NotBorrowed),
        };
        let roll_result = spare_name.and_then(|spare_name| self.roll_to_spare_file(spare_name));
        self.reserve_borrow_state = if roll_result.is_ok() { loan } else { self.reserve_borrow_state };
        self.record_error_if_fatal(roll_result)
    }

    /// Returns the first and last round of a sealed file, or `None` if they are unknown.
    fn first_and_last_round(&self, file: u64) -> Option<(u64, u64)> {
        let first_round = *self.first_round_by_file.get(&file)?;
        if self.write_position.as_ref().is_none_or(|position| position.file_number == file) {
            return None;
        }
        let next_file_first_round =
            self.first_round_by_file.range(file + 1..).next().map(|(_, round)| *round)?;
        let last_round = self
            .released_files
            .next_released_round(first_round + 1)
            .map_or(next_file_first_round, |released| released.min(next_file_first_round))
            - 1;
        Some((first_round, last_round))
    }
}
