//! Groups a volume's entries into rounds (one write and fsync each), and tracks each round until it is synced.
//!
//! [`Volume::begin_round`] assembles a round, [`RoundWrite::run`] writes and syncs it, and [`Volume::end_round`] records
//! the result. Two rounds can be in flight, and may end in either order, but [`Volume::take_synced_round`] reports them
//! in order. The volume's state changes only then. All other writes require that no round is in flight.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use meridian_types::{Seq, ShardId};

use super::end_marker::{clear_durably, encode_end_marker};
use super::error::WriteError;
use super::file_header::volume_file_name;
use super::recovery::{WritePosition, max_round_len, padded_round_len};
use super::round_write::{RoundWrite, classify_write_error};
use super::{ShardLogEnd, Volume};
use crate::aligned::BLOCK_BYTES;
use crate::invariants;
use crate::location::FrameLocation;
use crate::record::{EpochPromise, VolumeEntry};
use crate::round::RoundBuilder;

/// A round that has begun but is not yet reported as synced, and the changes it will make to the volume's state.
/// Locations are relative to the start of the round.
#[derive(Default)]
pub(super) struct RoundInFlight {
    state: RoundWriteState,
    padded_len: u64,
    /// Whether another round was in flight at any time during this one.
    overlapped_another_round: bool,
    /// One item per entry; `None` for an entry that is not a frame.
    locations: Vec<Option<FrameLocation>>,
    log_ends: BTreeMap<ShardId, ShardLogEnd>,
    epoch_promises: Vec<EpochPromise>,
    doubt_changes: Vec<(ShardId, Option<Seq>)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RoundWriteState {
    #[default]
    Running,
    Synced,
    NoSpace,
}

/// Returns the number and size of the leading entries that fit in `limit_bytes`. The first entry is included even if it
/// exceeds the limit.
pub(crate) fn entry_count_and_bytes_that_fit<'a>(
    entries: impl IntoIterator<Item = &'a VolumeEntry>,
    limit_bytes: usize,
) -> (usize, usize) {
    let (mut count, mut bytes) = (0, 0);
    for len in entries.into_iter().map(VolumeEntry::encoded_len) {
        if count > 0 && bytes + len > limit_bytes {
            break;
        }
        (count, bytes) = (count + 1, bytes + len);
    }
    (count, bytes)
}

impl Volume {
    /// Writes the entries as one round and syncs the round. Returns one item per entry: the location of a frame, or
    /// `None` for an entry that is not a frame.
    ///
    /// # Errors
    /// After [`WriteError::Fatal`] every later call fails too. After any other error nothing was written.
    pub fn write_round(&mut self, entries: &[VolumeEntry]) -> Result<Vec<Option<FrameLocation>>, WriteError> {
        if entries.is_empty() {
            return self.check_no_fatal_error().map(|()| Vec::new());
        }
        self.write_round_without_overlap(entries)
    }

    /// Appends an empty write round, as proof for recovery that the previous rounds were synced. Does nothing if the
    /// previous round was empty too. Call this after 20 ms without writes. Returns whether a round was written.
    ///
    /// # Errors
    /// [`WriteError::Fatal`].
    pub fn write_empty_round_if_needed(&mut self) -> Result<bool, WriteError> {
        self.check_no_fatal_error()?;
        if self.last_round_empty || self.has_round_in_flight() {
            return Ok(false);
        }
        self.write_empty_round()
    }

    /// Appends an empty write round, or returns `false` if the current file has no space for one. Every non-empty round
    /// leaves one block free for an empty round.
    pub(super) fn write_empty_round(&mut self) -> Result<bool, WriteError> {
        if !self.fits_in_file(BLOCK_BYTES as u64) {
            return Ok(false);
        }
        self.write_round_without_overlap(&[]).map(|_| true)
    }

    fn write_round_without_overlap(
        &mut self,
        entries: &[VolumeEntry],
    ) -> Result<Vec<Option<FrameLocation>>, WriteError> {
        assert!(!self.has_round_in_flight(), "a round is in flight");
        let mut write = self.begin_round(entries)?;
        write.run();
        self.end_round(write)?;
        Ok(self.take_synced_round()?.expect("the only round in flight has ended"))
    }

    pub fn has_round_in_flight(&self) -> bool {
        !self.rounds_in_flight.is_empty()
    }

    /// Returns whether a round with `body_bytes` of entries can begin while the current round is in flight.
    ///
    /// Release 0.2.0 cannot read a volume with such a round.
    pub fn can_start_overlapping_round(&mut self, body_bytes: usize) -> bool {
        self.rounds_in_flight.len() == 1
            && self.rounds_in_flight[0].state == RoundWriteState::Running
            && self.fits_in_file(padded_round_len(body_bytes as u64) + BLOCK_BYTES as u64)
            && self.open_second_descriptor()
    }

    /// Opens a second descriptor for the current file, and returns whether one is open. Each round in flight needs its
    /// own, because Linux reports a failed writeback only once per descriptor. With a shared one, a round could consume
    /// the other round's error.
    fn open_second_descriptor(&mut self) -> bool {
        let Some(position) = &mut self.write_position else { return false };
        if position.second_descriptor.is_none() {
            position.second_descriptor =
                self.disk.open_for_synced_writes(&volume_file_name(position.file_number)).ok();
        }
        position.second_descriptor.is_some()
    }

    /// Assembles the entries as the next round. If a round is in flight, [`Volume::can_start_overlapping_round`] must have allowed this
    /// one.
    ///
    /// # Errors
    /// Same as [`Volume::write_round`].
    pub fn begin_round<'a>(
        &mut self,
        entries: impl IntoIterator<Item = &'a VolumeEntry>,
    ) -> Result<RoundWrite, WriteError> {
        self.check_no_fatal_error()?;
        let mut builder =
            self.spare_round_builders.pop().unwrap_or_else(|| RoundBuilder::new(self.config.max_round_bytes));
        builder.clear();
        let mut round = RoundInFlight::default();
        let result = entries
            .into_iter()
            .try_for_each(|entry| self.add_entry_to_round(entry, &mut builder, &mut round))
            .and_then(|()| self.make_room_for(&builder));
        if let Err(error) = self.record_error_if_fatal(result) {
            self.spare_round_builders.push(builder);
            return Err(error);
        }
        let round_number = self.next_round_number + self.rounds_in_flight.len() as u64;
        let (bytes_in_flight, marker_seed) = (self.bytes_in_flight(), self.end_marker_seed());
        let position = self.write_position.as_mut().expect("the volume has room for the round");
        if let Some(previous) = self.rounds_in_flight.back_mut() {
            let other_descriptor =
                position.second_descriptor.as_mut().expect("`can_start_overlapping_round` opened it");
            std::mem::swap(&mut position.file, other_descriptor);
            (previous.overlapped_another_round, round.overlapped_another_round) = (true, true);
            builder.set_overlaps_previous_round(true);
        } else {
            // The numbers of discarded rounds are used again.
            *self.last_started_round.lock() = 0;
        }
        let byte_offset = position.byte_offset + bytes_in_flight;
        builder.finalise(&self.identity.crc_secret, position.file_generation, round_number, byte_offset);
        round.padded_len = builder.padded_len();
        let end_byte = byte_offset + round.padded_len;
        if let Some(seed) = marker_seed.filter(|_| end_byte < position.file_len) {
            builder.append_trailer(&encode_end_marker(seed, end_byte));
        }
        self.rounds_in_flight.push_back(round);
        Ok(RoundWrite {
            file: Arc::clone(&position.file),
            builder,
            round_number,
            byte_offset,
            marker_seed,
            last_started_round: Arc::clone(&self.last_started_round),
            result: None,
        })
    }

    fn add_entry_to_round(
        &mut self,
        entry: &VolumeEntry,
        builder: &mut RoundBuilder,
        round: &mut RoundInFlight,
    ) -> Result<(), WriteError> {
        let bytes = padded_round_len((builder.body_len() + entry.encoded_len()) as u64);
        let max_bytes = max_round_len(self.config.file_bytes);
        if bytes > max_bytes {
            return Err(WriteError::TooLarge { bytes, max_bytes });
        }
        let shard = entry.shard();
        let last_seq = (round.log_ends.get(&shard))
            .or_else(|| self.rounds_in_flight.back()?.log_ends.get(&shard))
            .or_else(|| self.log_ends.get(&shard))
            .map(|log_end| log_end.seq);
        let byte_offset = builder.push(entry);
        let mut location = None;
        match entry {
            VolumeEntry::Frame(frame) | VolumeEntry::MovedFrame(frame) => {
                let (is_new, found_seq) = (matches!(entry, VolumeEntry::Frame(_)), frame.header.seq);
                // A last seq of 0 means that the log is empty or fully truncated, so it may start at any seq.
                if let Some(last) = last_seq.filter(|last| is_new && *last > Seq::ZERO)
                    && found_seq != last.next()
                {
                    return Err(WriteError::OutOfOrder { shard, last_seq: last, found_seq });
                }
                location =
                    Some(FrameLocation { file_number: 0, byte_offset, len: frame.encoded_len() as u32 });
                // If compaction moves a shard's last frame, record its new location too, because replay points (where
                // recovery resumes) refer to that location.
                if is_new || last_seq == Some(frame.header.last_seq()) {
                    round.log_ends.insert(shard, ShardLogEnd { seq: frame.header.last_seq(), location });
                }
            }
            VolumeEntry::Truncation { first_dropped_seq, .. } => {
                if last_seq.is_some_and(|last| *first_dropped_seq <= last) {
                    round
                        .log_ends
                        .insert(shard, ShardLogEnd { seq: first_dropped_seq.prev(), location: None });
                }
            }
            VolumeEntry::EpochPromise(promise) => round.epoch_promises.push(*promise),
            VolumeEntry::InDoubtStateChange { doubt_start_seq, .. } => {
                round.doubt_changes.push((shard, *doubt_start_seq));
                self.is_undamaged = false;
            }
            VolumeEntry::AppliedSeq { .. } => {}
        }
        round.locations.push(location);
        Ok(())
    }

    /// Rolls to a new file if the round does not fit in the current one.
    fn make_room_for(&mut self, builder: &RoundBuilder) -> Result<(), WriteError> {
        assert!(self.rounds_in_flight.len() < 2, "two rounds are in flight");
        self.erase_discarded_rounds()?;
        // Leave one block of the file free for the empty write round that may follow this write.
        let empty_round_bytes = if builder.entry_count() > 0 { BLOCK_BYTES as u64 } else { 0 };
        if !self.fits_in_file(builder.padded_len() + empty_round_bytes) {
            self.roll_file()?;
            self.file_pool.record_file_filled();
        }
        Ok(())
    }

    fn fits_in_file(&self, bytes: u64) -> bool {
        let has_room = |position: &WritePosition| {
            position.byte_offset + self.bytes_in_flight() + bytes <= position.file_len
        };
        self.write_position.as_ref().is_some_and(has_room)
    }

    fn bytes_in_flight(&self) -> u64 {
        self.rounds_in_flight.iter().map(|round| round.padded_len).sum()
    }

    /// Erases the headers of discarded rounds. Must precede any other write, because new rounds reuse their numbers,
    /// and recovery could then accept a discarded round as part of the log.
    pub(super) fn erase_discarded_rounds(&mut self) -> Result<(), WriteError> {
        let marker_seed = self.end_marker_seed();
        let Some(position) = &mut self.write_position else { return Ok(()) };
        while let Some(&byte_offset) = position.discarded_round_byte_offsets.last() {
            clear_durably(&*position.file, marker_seed, byte_offset, BLOCK_BYTES as u64)
                .map_err(classify_write_error)?;
            position.discarded_round_byte_offsets.pop();
        }
        Ok(())
    }

    /// Records the result of a round that has run. Call [`Volume::take_synced_round`] next.
    ///
    /// # Errors
    /// [`WriteError::Fatal`]. No round in flight is then reported as synced.
    pub fn end_round(&mut self, write: RoundWrite) -> Result<(), WriteError> {
        self.check_no_fatal_error()?;
        let RoundWrite { builder, round_number, byte_offset, result, .. } = write;
        let is_empty = builder.entry_count() == 0;
        self.spare_round_builders.push(builder);
        let result =
            result.unwrap_or_else(|| Err(WriteError::Fatal(io::Error::other("a round ended before it ran"))));
        let timing = match self.record_error_if_fatal(result) {
            Ok(timing) => Some(timing),
            Err(WriteError::NoSpace) => None,
            Err(error) => return Err(error),
        };
        let index = round_number.checked_sub(self.next_round_number);
        let Some(round) = index.and_then(|index| self.rounds_in_flight.get_mut(index as usize)) else {
            return Ok(());
        };
        let Some(timing) = timing else {
            round.state = RoundWriteState::NoSpace;
            return Ok(());
        };
        round.state = RoundWriteState::Synced;
        let disk_time =
            if round.overlapped_another_round { timing.total_time / 2 } else { timing.total_time };
        let file_len = self.write_position.as_ref().map_or(0, |position| position.file_len);
        self.file_pool.record_round_write(round.padded_len, disk_time, file_len.saturating_sub(byte_offset));
        if is_empty {
            self.file_pool.record_volume_idle();
        } else if let Some(observer) = &self.round_observer {
            observer(timing);
        }
        Ok(())
    }

    /// If the oldest round in flight is synced, returns the locations of its entries, which may now be acknowledged.
    /// Call this until it returns `None`.
    ///
    /// # Errors
    /// [`WriteError::NoSpace`] if the oldest round did not fit on the disk. All rounds in flight are then discarded, and
    /// their entries can be written again.
    pub fn take_synced_round(&mut self) -> Result<Option<Vec<Option<FrameLocation>>>, WriteError> {
        self.check_no_fatal_error()?;
        let (Some(oldest), Some(newest), Some(position)) =
            (self.rounds_in_flight.front(), self.rounds_in_flight.back(), &mut self.write_position)
        else {
            return Ok(None);
        };
        match (oldest.state, newest.state) {
            (RoundWriteState::Synced, _) => {}
            (_, RoundWriteState::Synced) if !invariants::must_ack_rounds_in_order() => {}
            (RoundWriteState::Running, _) | (RoundWriteState::NoSpace, RoundWriteState::Running) => {
                return Ok(None);
            }
            (RoundWriteState::NoSpace, _) => {
                position.discarded_round_byte_offsets.push(position.byte_offset);
                if self.rounds_in_flight.len() > 1 {
                    position.discarded_round_byte_offsets.push(position.byte_offset + oldest.padded_len);
                }
                self.rounds_in_flight.clear();
                return Err(WriteError::NoSpace);
            }
        }
        let (file_number, round_start_byte) = (position.file_number, position.byte_offset);
        position.byte_offset += oldest.padded_len;
        let round_number = (!oldest.locations.is_empty()).then_some(self.next_round_number);
        self.mark_file.note_round(round_number, file_number, position.may_have_stale_data);
        if let Some(open) = self.files.get(file_number) {
            open.set_synced_len(position.byte_offset);
        }
        let round = self.rounds_in_flight.pop_front();
        Ok(round.map(|round| self.apply_synced_round(round, file_number, round_start_byte)))
    }

    fn apply_synced_round(
        &mut self,
        round: RoundInFlight,
        file_number: u64,
        round_start_byte: u64,
    ) -> Vec<Option<FrameLocation>> {
        let resolve = |location: Option<FrameLocation>| {
            location.map(|location| FrameLocation {
                file_number,
                byte_offset: round_start_byte + location.byte_offset,
                ..location
            })
        };
        self.next_round_number += 1;
        self.last_round_empty = round.locations.is_empty();
        for (shard, log_end) in round.log_ends {
            self.log_ends.insert(shard, ShardLogEnd { location: resolve(log_end.location), ..log_end });
        }
        for promise in round.epoch_promises {
            self.shards_that_may_have_lost_promise.remove(&promise.shard);
            self.epoch_promises.insert(promise.shard, promise);
        }
        for (shard, from) in round.doubt_changes {
            match from {
                Some(from) => self.doubt_start_seqs.insert(shard, from),
                None => self.doubt_start_seqs.remove(&shard),
            };
        }
        round.locations.into_iter().map(resolve).collect()
    }
}
