//! Recovers a volume: finds each shard's frames, the next write position and any damage. Recovery never writes.
//!
//! Round n+1 is written only after round n is synced, unless n+1 is marked as overlapping. Round n+2 is always written
//! after round n is synced. The header of such a later round, or a later file, therefore proves that all rounds up to n
//! were once intact. A bad round among those is corrupt: its readable entries are kept and the rest are reported as
//! damage.
//!
//! The high-water mark in `volume.mark` is the same kind of proof. A bad round without proof is discarded whole,
//! together with an overlapping round that follows it. It is probably a torn write, but may have been acknowledged and
//! damaged later, so the volume's replicas become *unsure* (docs/internals/replication.md). So they do if no end marker
//! follows the last round.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use meridian_types::checksum::crc32c;
use meridian_types::{Boot, Seq, ShardId, counted};

use super::end_marker::starts_with_end_marker;
use super::error::VolumeError;
use super::file_cache::VolumeFiles;
use super::file_header::{FileHeader, FileHeaderError, volume_file_name};
use super::file_loader::{LoadedFile, MIN_REMAINING_BYTES_FOR_READ_AHEAD, load_files};
use super::frame_prefixes::FramePrefixes;
use super::integrity::RoundIntegrity;
use super::mark::VolumeMark;
use super::released::ReleasedFiles;
use super::replay::{RecoveredShard, VolumeReplay};
use super::replay_point::{LAST_FRAME_PLACEHOLDER, ReplayPoint};
use super::rewinds::Rewinds;
use crate::aligned::{BLOCK_BYTES, round_up_to_block};
use crate::disk::{Disk, DiskFile};
use crate::frame::{FRAME_HEADER_BYTES, FrameError, FrameHeader, MAX_FRAME_HEADER_BYTES};
use crate::identity::VolumeCrcSecret;
use crate::location::FrameLocation;
use crate::record::{EpochPromise, MIN_RECORD_KIND_BYTE, RecordError, VOLUME_RECORD_BYTES, VolumeRecord};
use crate::round::{CrcSeed, ROUND_HEADER_BYTES, RoundHeader, RoundHeaderError};

/// The result of recovering a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredVolume {
    pub shards: BTreeMap<ShardId, RecoveredShard>,
    /// The parts of the shards' unapplied frames that the index needs.
    pub frame_prefixes: FramePrefixes,
    /// Each shard's last promise to reject lower leader epochs.
    pub epoch_promises: BTreeMap<ShardId, EpochPromise>,
    /// All damage found; empty on a healthy disk.
    pub damage: Vec<VolumeDamage>,
    /// Whether damage left some entries of the volume unidentifiable. The lost entries may include promises to reject
    /// lower leader epochs, truncations or all frames of a shard.
    pub has_unidentified_damage: bool,
    /// Number of intact write rounds read.
    pub intact_round_count: u64,
    /// Number of files not read because the index fully covers them.
    pub skipped_file_count: usize,
    /// The invalid last write, if a round header shows where it is.
    pub torn_tail: Option<TornTail>,
    /// Whether this recovery found any sign that the last writes are lost.
    pub has_discarded_tail: bool,
    /// A replica is unsure until it has written a promise with at least this boot number. Zero if the volume has never
    /// lost its last writes.
    pub min_sure_boot: Boot,
}

impl RecoveredVolume {
    /// Returns a test for whether a shard's replica is unsure: a tail that this or an earlier recovery discarded may
    /// have held frames or a promise that the replica had reported as synced.
    pub fn unsure_shards(&self) -> UnsureShards {
        let sure_promises =
            self.epoch_promises.values().filter(|promise| promise.boot_count >= self.min_sure_boot);
        UnsureShards {
            all_except: (self.min_sure_boot > Boot(0))
                .then(|| sure_promises.map(|promise| promise.shard).collect()),
        }
    }
}

/// The shards whose replicas are unsure when they are opened. This can include shards of which the volume has no trace.
#[derive(Clone, Debug)]
pub struct UnsureShards {
    all_except: Option<BTreeSet<ShardId>>,
}

impl UnsureShards {
    pub fn contains(&self, shard: ShardId) -> bool {
        self.all_except.as_ref().is_some_and(|sure_shards| !sure_shards.contains(&shard))
    }
}

/// The volume's final write, if it reached the disk only partly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TornTail {
    pub file_number: u64,
    /// Byte offset of the round in the file.
    pub byte_offset: u64,
    /// The intended length of the partly written round, as far as recovery can determine it.
    pub intended_round_bytes: u64,
}

/// A part of the volume that was once intact on disk and is now corrupt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeDamage {
    pub file_number: u64,
    /// Byte offset at which the damage starts.
    pub byte_offset: u64,
    pub kind: DamageKind,
}

/// The kind of structure that is damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DamageKind {
    /// A file's header block is damaged. The write rounds in the file were read nevertheless.
    DamagedFileHeader,
    /// A range of rounds that is completely unreadable, possibly because their file is missing.
    UnreadableRounds { first_round_number: u64, last_round_number: u64 },
    /// A write round whose header is intact, but some of whose entries are damaged.
    DamagedRound {
        round_number: u64,
        /// The damaged frames. The other frames of the same write are kept.
        damaged_frames: Vec<(ShardId, Seq)>,
        /// Whether the damage also made some entries of the round unidentifiable, so that `damaged_frames` may be incomplete.
        has_unidentified_entries: bool,
    },
}

impl fmt::Display for VolumeDamage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            DamageKind::DamagedFileHeader => f.write_str("the header")?,
            DamageKind::UnreadableRounds { first_round_number, last_round_number } => {
                write!(f, "rounds {first_round_number} to {last_round_number}")?
            }
            DamageKind::DamagedRound {
                round_number,
                damaged_frames,
                has_unidentified_entries: has_hidden_entries,
            } => {
                write!(f, "{} of round {round_number}", counted(damaged_frames.len(), "frame"))?;
                for (index, (shard, seq)) in damaged_frames.iter().enumerate() {
                    write!(f, "{} {shard} at {seq}", if index == 0 { ":" } else { "," })?;
                }
                if *has_hidden_entries {
                    f.write_str(", and any other data in that round")?;
                }
            }
        }
        write!(f, ", in file {} starting at byte {}", self.file_number, self.byte_offset)
    }
}

/// The position at which the next round is written.
pub(super) struct WritePosition {
    pub file_number: u64,
    pub file_generation: u64,
    /// The file descriptor through which the newest round is written.
    pub file: Arc<dyn DiskFile>,
    /// A second descriptor of the file, opened when two rounds are first in flight in this file at once.
    pub second_descriptor: Option<Arc<dyn DiskFile>>,
    pub byte_offset: u64,
    pub file_len: u64,
    /// Whether the rest of the file may hold old data from before the file was recycled.
    pub may_have_stale_data: bool,
    /// The offsets of discarded rounds whose headers are not yet erased: an overlapping round whose predecessor was
    /// torn, or the rounds that were in flight when the disk became full.
    pub discarded_round_byte_offsets: Vec<u64>,
}

pub(super) struct RecoveryOutcome {
    pub recovered_volume: RecoveredVolume,
    pub files: Arc<VolumeFiles>,
    /// The position of the next write. `None` if the volume must roll to a new file first.
    pub next_write_position: Option<WritePosition>,
    pub next_round_number: u64,
    pub last_round_empty: bool,
    /// Whether the last file holds newly appended frames, not only copies of older frames.
    pub has_new_frames: bool,
    /// The number of each file's first write round, if known, keyed by file number.
    pub first_round_by_file: BTreeMap<u64, u64>,
    pub released_files: ReleasedFiles,
    /// The mark, updated for a discarded tail but not yet stored.
    pub mark: VolumeMark,
    pub rewinds: Rewinds,
}

/// Bytes that are not an intact write round. They are damage if a later round follows, and otherwise a torn write or
/// free space.
struct PossiblyDamagedRange {
    file_number: u64,
    byte_offset: u64,
    /// The header and body of the damaged write round. `None` if the header is also damaged.
    bad_round: Option<(RoundHeader, Vec<u8>)>,
}

pub(super) struct VolumeRecovery<'a> {
    crc_secret: &'a VolumeCrcSecret,
    files: VolumeFiles,
    replay: VolumeReplay<'a>,
    recovered_volume: RecoveredVolume,
    /// Number of the next write round that recovery expects to find.
    expected_round_number: u64,
    possibly_damaged_range: Option<PossiblyDamagedRange>,
    last_round_empty: bool,
    /// Whether the file being read holds new frames.
    current_file_has_new_frames: bool,
    first_round_by_file: BTreeMap<u64, u64>,
    released_files: ReleasedFiles,
    mark: VolumeMark,
    rewinds: Rewinds,
    /// Called with the number and contents of each file read.
    on_file_read: &'a dyn Fn(u64, &[u8]),
}

impl<'a> VolumeRecovery<'a> {
    /// Reads the files in `file_numbers` (ascending), starting at `replay_point` if that is valid.
    pub fn run(
        disk: &Arc<dyn Disk>,
        crc_secret: &'a VolumeCrcSecret,
        file_numbers: &[u64],
        released: &ReleasedFiles,
        replay_point: Option<&ReplayPoint>,
        applied_seq_of: &'a dyn Fn(ShardId) -> Seq,
        on_file_read: &'a dyn Fn(u64, &[u8]),
    ) -> Result<RecoveryOutcome, VolumeError> {
        let mark = VolumeMark::read(&**disk);
        let rewinds = Rewinds::read_effective(&**disk, applied_seq_of)?;
        let create_recovery = || Self {
            crc_secret,
            files: VolumeFiles::new(Arc::clone(disk)),
            replay: VolumeReplay::new(applied_seq_of),
            recovered_volume: RecoveredVolume::default(),
            expected_round_number: 1,
            possibly_damaged_range: None,
            last_round_empty: false,
            current_file_has_new_frames: false,
            first_round_by_file: BTreeMap::new(),
            released_files: released.clone(),
            mark: mark.unwrap_or_default(),
            rewinds: rewinds.clone(),
            on_file_read,
        };
        let mut recovery = create_recovery();
        let replay_point = replay_point.filter(|replay_point| replay_point.is_fully_applied(applied_seq_of));
        if replay_point.is_some_and(|replay_point| recovery.skip_to(replay_point, file_numbers).is_none()) {
            recovery = create_recovery();
        }
        let mut position = None;
        let cache = Arc::clone(recovery.files.cache());
        let unread_files = &file_numbers[recovery.recovered_volume.skipped_file_count..];
        load_files(&cache, unread_files, MIN_REMAINING_BYTES_FOR_READ_AHEAD, |loaded| {
            position = recovery.recover_file(loaded, file_numbers.last() == Some(&loaded.file_number))?;
            Ok(())
        })?;
        // Leave a file that lacks synced rounds as it is. The next file's header then proves the damage permanently.
        let mut position = position.filter(|position| {
            position.file_number >= recovery.mark.file_number && recovery.is_past_high_water_mark()
        });
        // An unreadable mark may have recorded a discarded tail.
        recovery.recovered_volume.has_discarded_tail |=
            mark.is_none() || (position.is_none() && !file_numbers.is_empty());
        if let Some(position) = &mut position {
            let file_name = volume_file_name(position.file_number);
            let open_result =
                recovery.files.cache().retry_on_fd_limit(|| disk.open_for_synced_writes(&file_name));
            position.file =
                open_result.map_err(|source| VolumeError::Io { action: "open", file_name, source })?;
        }
        Ok(recovery.finish(position))
    }

    fn is_past_high_water_mark(&self) -> bool {
        self.expected_round_number > self.mark.synced_round_number
    }

    /// Skips the files before a replay point. Returns `None` if the point does not match this volume's files.
    fn skip_to(&mut self, replay_point: &ReplayPoint, file_numbers: &[u64]) -> Option<()> {
        let skipped_file_count =
            file_numbers.iter().position(|number| *number == replay_point.replay_start_file)?;
        // Every file that the replay point covers must exist, unless it has since been released.
        let expected_files = (replay_point.first_volume_file..=replay_point.replay_start_file)
            .filter(|file| !self.released_files.has_file(*file));
        if !expected_files.eq(file_numbers[..=skipped_file_count].iter().copied()) {
            return None;
        }
        for number in &file_numbers[..skipped_file_count] {
            let header = self.read_file_header(*number)?;
            self.first_round_by_file.insert(*number, header.first_round_number);
            self.files.add(*number, header.file_len_bytes - header.file_len_bytes % BLOCK_BYTES as u64);
        }
        let header = self.read_file_header(replay_point.replay_start_file)?;
        if (header.generation, header.first_round_number)
            != (replay_point.start_file_generation, replay_point.first_round_number)
        {
            return None;
        }
        for (shard, (seq, location)) in &replay_point.last_frame_by_shard {
            if (*seq, *location) == LAST_FRAME_PLACEHOLDER {
                self.replay.start_empty_log(*shard);
                continue;
            }
            let header = reread_frame_header(&self.files, *location)?;
            if (header.shard_id(), header.last_seq()) != (*shard, *seq) {
                return None;
            }
            self.replay.start_log_after(header, *location);
        }
        for promise in replay_point.epoch_promises.values() {
            self.replay.add_record(VolumeRecord::EpochPromise(*promise), &|_| None);
        }
        self.expected_round_number = replay_point.first_round_number;
        self.recovered_volume.skipped_file_count = skipped_file_count;
        Some(())
    }

    /// Returns the file's header if it is intact and matches the file's length.
    fn read_file_header(&self, number: u64) -> Option<FileHeader> {
        let file = self.files.cache().get(number).ok()?;
        let header = FileHeader::read(&*file, self.crc_secret, number)?;
        (file.len().ok()? == header.file_len_bytes).then_some(header)
    }

    /// Replays one volume file. Returns the position at which writing resumes if this file is the last in the volume.
    fn recover_file(
        &mut self,
        loaded: &LoadedFile,
        is_last: bool,
    ) -> Result<Option<WritePosition>, VolumeError> {
        let (file_number, file_len, buf) = (loaded.file_number, loaded.file_len, &loaded.buf);
        let (file_name, file) = (volume_file_name(file_number), Arc::clone(&loaded.file));
        (self.on_file_read)(file_number, buf.bytes());
        self.files.add(file_number, buf.len() as u64);

        let header = match FileHeader::decode_first_valid_copy(buf.bytes(), self.crc_secret, file_number) {
            Ok(header) => header,
            Err(FileHeaderError::NewerFormat(version)) => {
                return Err(VolumeError::NewerFormat {
                    file_name,
                    detail: format!("on-disk format {version}"),
                });
            }
            Err(FileHeaderError::Damaged) => {
                self.record_damage(file_number, 0, DamageKind::DamagedFileHeader);
                self.recover_without_header(file_number, buf.bytes())?;
                return Ok(None);
            }
        };
        self.first_round_by_file.insert(file_number, header.first_round_number);
        self.report_damage_before_round(header.first_round_number, file_number, 0);
        self.current_file_has_new_frames = false;
        // If the file is shorter than the length in its header, recovery still reads the file, but no further rounds
        // are written to it.
        let has_full_length = header.file_len_bytes == file_len;
        let (start_byte, may_end_torn) = (header.data_start_byte() as usize, is_last && has_full_length);
        let orphaned_round_offset =
            self.replay_rounds(file_number, header.generation, start_byte, buf.bytes(), may_end_torn)?;
        let byte_offset = match &self.possibly_damaged_range {
            Some(pending) => pending.byte_offset,
            None => buf.len() as u64,
        };
        let (file_generation, file_len) = (header.generation, header.file_len_bytes);
        let seed = CrcSeed::new(self.crc_secret, file_generation);
        let tail = &buf.bytes()[byte_offset as usize..];
        let has_leftover_data = is_last
            && tail.chunks(BLOCK_BYTES).zip((byte_offset..).step_by(BLOCK_BYTES)).any(|(block, offset)| {
                *block != [0; BLOCK_BYTES] && !starts_with_end_marker(block, seed, offset)
            });
        if has_leftover_data {
            let was_zeroed = self.released_files.is_empty() || self.mark.zeroed_file_number == file_number;
            self.recovered_volume.has_discarded_tail = was_zeroed
                || RoundHeader::resembles(tail, file_generation, self.expected_round_number, byte_offset);
        }
        if is_last && self.mark.requires_end_marker && !tail.is_empty() {
            self.recovered_volume.has_discarded_tail |= !starts_with_end_marker(tail, seed, byte_offset);
        }
        Ok(has_full_length.then_some(WritePosition {
            file_number,
            file_generation,
            file,
            byte_offset,
            file_len,
            may_have_stale_data: has_leftover_data,
            second_descriptor: None,
            discarded_round_byte_offsets: orphaned_round_offset.into_iter().collect(),
        }))
    }

    /// Replays a file whose header is damaged. The file's existence proves that all earlier rounds were synced. The
    /// file number stands in for the generation, which only the header records.
    fn recover_without_header(&mut self, number: u64, bytes: &[u8]) -> Result<(), VolumeError> {
        let mut blocks = bytes.as_chunks::<BLOCK_BYTES>().0.iter().zip(0u64..);
        let is_round_header = |(block, i): (&[u8; BLOCK_BYTES], u64)| {
            RoundHeader::decode(block, self.crc_secret, number, i * BLOCK_BYTES as u64).is_ok()
        };
        if blocks.any(is_round_header) {
            return self.replay_rounds(number, number, BLOCK_BYTES, bytes, false).map(drop);
        }
        let next_round = self.min_next_round_number();
        self.report_damage_before_round(next_round, number, 0);
        self.record_unidentified_damage();
        Ok(())
    }

    /// Replays a file's rounds. If `may_end_torn`, stops at a final overlapping round whose predecessor is torn, and
    /// returns the offset of the final round.
    fn replay_rounds(
        &mut self,
        file_number: u64,
        generation: u64,
        mut byte_offset: usize,
        bytes: &[u8],
        may_end_torn: bool,
    ) -> Result<Option<u64>, VolumeError> {
        let seed = CrcSeed::new(self.crc_secret, generation);
        while byte_offset < bytes.len() {
            let header = match RoundHeader::decode(
                &bytes[byte_offset..],
                self.crc_secret,
                generation,
                byte_offset as u64,
            ) {
                Ok(header) if header.round_number >= self.min_next_round_number() => header,
                Err(RoundHeaderError::UnsupportedVersion(version)) => {
                    let detail = format!("round version {version}");
                    return Err(VolumeError::NewerFormat {
                        file_name: volume_file_name(file_number),
                        detail,
                    });
                }
                Ok(_) | Err(RoundHeaderError::NotARound) => {
                    self.possibly_damaged_range.get_or_insert(PossiblyDamagedRange {
                        file_number,
                        byte_offset: byte_offset as u64,
                        bad_round: None,
                    });
                    byte_offset += BLOCK_BYTES;
                    continue;
                }
            };
            if may_end_torn && self.follows_torn_round(&header, bytes) {
                return Ok(Some(header.byte_offset));
            }
            self.report_damage_before_round(header.round_number, file_number, byte_offset as u64);
            let body_offset = byte_offset + ROUND_HEADER_BYTES;
            let body_end = body_offset.saturating_add(header.body_len as usize).min(bytes.len());
            let body = &bytes[body_offset..body_end];
            if body.len() == header.body_len as usize && seed.crc(body) == header.body_crc {
                let damage =
                    self.replay_entries(file_number, body_offset as u64, body, RoundIntegrity::Intact)?;
                if damage.1 {
                    self.record_unidentified_damage();
                }
                if damage != (Vec::new(), false) {
                    // The CRC of the whole write matches but an entry's CRC does not, so that entry was corrupted in
                    // memory before it was written.
                    let detail = DamageKind::DamagedRound {
                        round_number: header.round_number,
                        damaged_frames: damage.0,
                        has_unidentified_entries: damage.1,
                    };
                    self.record_damage(file_number, byte_offset as u64, detail);
                }
                self.expected_round_number = header.round_number + 1;
                self.recovered_volume.intact_round_count += 1;
                self.last_round_empty = header.entry_count == 0;
            } else {
                let bad_round = Some((header, body.to_vec()));
                self.possibly_damaged_range =
                    Some(PossiblyDamagedRange { file_number, byte_offset: byte_offset as u64, bad_round });
            }
            byte_offset += header.padded_len() as usize;
        }
        Ok(None)
    }

    /// Returns whether `header` belongs to an overlapping round whose predecessor is a torn write: the predecessor
    /// alone is bad, and nothing in the file proves that it was synced.
    fn follows_torn_round(&self, header: &RoundHeader, bytes: &[u8]) -> bool {
        let is_later_round = |byte_offset: usize| match RoundHeader::decode(
            &bytes[byte_offset..],
            self.crc_secret,
            header.file_generation,
            byte_offset as u64,
        ) {
            Ok(later) => later.round_number > header.round_number,
            Err(error) => error != RoundHeaderError::NotARound,
        };
        let end_byte = (header.byte_offset + header.padded_len()) as usize;
        header.overlaps_previous_round
            && self.possibly_damaged_range.is_some()
            && self.is_past_high_water_mark()
            && self.expected_round_number + 1 == header.round_number
            && !(end_byte..bytes.len()).step_by(BLOCK_BYTES).any(is_later_round)
    }

    /// Returns the lowest round number that the next write round read from disk may have.
    fn min_next_round_number(&self) -> u64 {
        match &self.possibly_damaged_range {
            Some(PossiblyDamagedRange { bad_round: Some((header, _)), .. }) => header.round_number + 1,
            _ => self.expected_round_number,
        }
    }

    /// Reports corrupt or missing write rounds before round `number` as damage. The earlier rounds must have been
    /// synced, because recovery has found round `number` or a file created for it.
    fn report_damage_before_round(&mut self, number: u64, file: u64, byte_offset: u64) {
        let mut damage_start = (file, byte_offset);
        if let Some(pending) = self.possibly_damaged_range.take() {
            damage_start = (pending.file_number, pending.byte_offset);
            // If the next file reuses this write round's number, the write failed and was never acknowledged, so it is
            // not damage.
            if let Some((header, body)) = pending.bad_round.filter(|(header, _)| header.round_number < number)
            {
                self.report_lost_rounds(header.round_number, damage_start);
                let body_offset = pending.byte_offset + ROUND_HEADER_BYTES as u64;
                let seed = CrcSeed::new(self.crc_secret, header.file_generation);
                let integrity = RoundIntegrity::classify_damaged(&header, seed, &body);
                // Treat a failure to parse the entries as damage. The write round's header is intact and has a
                // supported version, so an entry that claims a newer version must be corrupt.
                let (damaged_frames, mut has_hidden_entries) = self
                    .replay_entries(pending.file_number, body_offset, &body, integrity)
                    .unwrap_or((Vec::new(), true));
                has_hidden_entries |= integrity == RoundIntegrity::Unknown;
                if has_hidden_entries {
                    self.record_unidentified_damage();
                }
                self.record_damage(
                    damage_start.0,
                    damage_start.1,
                    DamageKind::DamagedRound {
                        round_number: header.round_number,
                        damaged_frames,
                        has_unidentified_entries: has_hidden_entries,
                    },
                );
                self.expected_round_number = header.round_number + 1;
                damage_start.1 += header.padded_len();
            }
        }
        self.report_lost_rounds(number, damage_start);
    }

    /// Reports the write rounds in `expected_round..end_round` as lost, except for the rounds in released files.
    fn report_lost_rounds(&mut self, end_round: u64, (file, byte_offset): (u64, u64)) {
        while self.expected_round_number < end_round {
            if let Some(last) = self.released_files.last_round_of_range_containing(self.expected_round_number)
            {
                self.expected_round_number = last + 1;
                continue;
            }
            let lost_rounds_end = self
                .released_files
                .next_released_round(self.expected_round_number)
                .map_or(end_round, |next_round| next_round.min(end_round));
            self.record_damage(
                file,
                byte_offset,
                DamageKind::UnreadableRounds {
                    first_round_number: self.expected_round_number,
                    last_round_number: lost_rounds_end - 1,
                },
            );
            self.record_unidentified_damage();
            self.expected_round_number = lost_rounds_end;
        }
    }

    fn record_unidentified_damage(&mut self) {
        self.recovered_volume.has_unidentified_damage = true;
        self.replay.record_unidentified_damage();
    }

    fn record_damage(&mut self, file_number: u64, byte_offset: u64, kind: DamageKind) {
        self.recovered_volume.damage.push(VolumeDamage { file_number, byte_offset, kind });
    }

    /// Replays the entries of one write round. Returns the damaged frames, and whether replay stopped before the last
    /// entry.
    ///
    /// One reason to stop early is an entry that may be stale data left in a recycled file. Such an entry is replayed
    /// only if it extends its shard's log.
    fn replay_entries(
        &mut self,
        file_number: u64,
        body_offset: u64,
        body: &[u8],
        integrity: RoundIntegrity,
    ) -> Result<(Vec<(ShardId, Seq)>, bool), VolumeError> {
        let mut damaged_frames = Vec::new();
        let mut byte_offset = 0;
        // The shard and seq from the preceding `MovedFrame` record, which marks the next frame as a rewritten copy.
        let mut pending_moved_frame: Option<(ShardId, Seq)> = None;
        let newer_format_error =
            |detail: String| VolumeError::NewerFormat { file_name: volume_file_name(file_number), detail };
        let may_have_stale_entries = integrity == RoundIntegrity::Unknown && !self.released_files.is_empty();
        while let Some(kind) = body.get(byte_offset) {
            let remaining_bytes = &body[byte_offset..];
            let files = &self.files;
            let read_frame_header = |location: FrameLocation| reread_frame_header(files, location);
            if *kind < MIN_RECORD_KIND_BYTE {
                let header = match FrameHeader::decode(remaining_bytes) {
                    Ok(header) if header.frame_len() <= remaining_bytes.len() => header,
                    Err(
                        error @ (FrameError::UnsupportedVersion(_)
                        | FrameError::UnsupportedKind(_)
                        | FrameError::ReservedFieldSet),
                    ) => {
                        return Err(newer_format_error(error.to_string()));
                    }
                    Ok(_) | Err(_) => return Ok((damaged_frames, true)),
                };
                if may_have_stale_entries && !self.replay.is_past_log_end(&header) {
                    return Ok((damaged_frames, true));
                }
                let frame_len = header.frame_len();
                // The round's CRC covers the payloads, so check a payload's own CRC only if the round's CRC did not
                // match.
                let is_intact = integrity == RoundIntegrity::Intact
                    || crc32c(&remaining_bytes[FRAME_HEADER_BYTES..frame_len]) == header.payload_crc;
                if !is_intact {
                    damaged_frames.push((header.shard_id(), header.seq));
                }
                let location = FrameLocation {
                    file_number,
                    byte_offset: body_offset + byte_offset as u64,
                    len: frame_len as u32,
                };
                let last_kept_seq = self.rewinds.last_kept_seq(header.shard_id(), file_number);
                let is_void = last_kept_seq.is_some_and(|kept| header.last_seq() > kept);
                match pending_moved_frame.take() {
                    // Compaction needs the log's end to drop the frame.
                    _ if is_void => self.replay.start_empty_log(header.shard_id()),
                    None => {
                        self.current_file_has_new_frames = true;
                        self.replay.add_frame(header, location, is_intact, &read_frame_header);
                    }
                    Some(announced) if announced == (header.shard_id(), header.seq) => {
                        self.replay.add_moved_frame(header, location, is_intact);
                    }
                    Some(_) => return Ok((damaged_frames, true)),
                }
                if !is_void && !self.replay.is_applied(&header) {
                    self.recovered_volume.frame_prefixes.add(
                        &header,
                        location,
                        &remaining_bytes[..frame_len],
                    );
                }
                byte_offset += frame_len;
            } else {
                match VolumeRecord::decode(remaining_bytes) {
                    // If an `AppliedSeq` record may be stale, skip it but continue the replay, because its shard's
                    // frames follow it in the round.
                    Ok(VolumeRecord::AppliedSeq { .. })
                        if may_have_stale_entries && pending_moved_frame.is_none() => {}
                    Ok(_) if may_have_stale_entries => return Ok((damaged_frames, true)),
                    // A `MovedFrame` record must be followed by the moved frame, so another record here means that the
                    // round is damaged.
                    Ok(_) if pending_moved_frame.is_some() => return Ok((damaged_frames, true)),
                    Ok(VolumeRecord::MovedFrame { shard, seq }) => pending_moved_frame = Some((shard, seq)),
                    Ok(record) => self
                        .replay
                        .add_record(self.rewinds.limit_record(record, file_number), &read_frame_header),
                    Err(error @ RecordError::Unsupported { .. }) => {
                        return Err(newer_format_error(error.to_string()));
                    }
                    Err(RecordError::Truncated(_) | RecordError::CrcMismatch) => {
                        return Ok((damaged_frames, true));
                    }
                }
                byte_offset += VOLUME_RECORD_BYTES;
            }
        }
        Ok((damaged_frames, pending_moved_frame.is_some()))
    }

    fn finish(mut self, next_write_position: Option<WritePosition>) -> RecoveryOutcome {
        if let Some(next_write_position) = &next_write_position {
            // No later write follows these corrupt bytes, so they are a torn write. Readers must not see them.
            let (file_number, byte_offset) =
                (next_write_position.file_number, next_write_position.byte_offset);
            let torn_len = match &self.possibly_damaged_range {
                Some(PossiblyDamagedRange { bad_round: Some((header, _)), .. }) => Some(header.padded_len()),
                _ => (next_write_position.discarded_round_byte_offsets.first())
                    .map(|orphan| orphan.saturating_sub(byte_offset)),
            };
            self.recovered_volume.torn_tail = torn_len.map(|intended_round_bytes| TornTail {
                file_number,
                byte_offset,
                intended_round_bytes,
            });
            if let Some(volume_file) = self.files.get(next_write_position.file_number) {
                volume_file.set_synced_len(next_write_position.byte_offset);
            }
        } else {
            // Report the last file's unreadable tail as damage now. The tail is never overwritten, so a later recovery
            // would report it anyway.
            let next_round = self.min_next_round_number().max(self.mark.synced_round_number + 1);
            self.report_damage_before_round(next_round, self.mark.file_number, 0);
        }
        let (shards, promises) = self.replay.finish();
        self.recovered_volume.has_discarded_tail |= self.recovered_volume.torn_tail.is_some();
        if self.recovered_volume.has_discarded_tail {
            let last_boot = promises.values().map(|promise| promise.boot_count.0).max().unwrap_or(0);
            self.mark.min_sure_boot = self.mark.min_sure_boot.max(last_boot.saturating_add(1));
        }
        self.recovered_volume.min_sure_boot = Boot(self.mark.min_sure_boot);
        self.recovered_volume.shards = shards;
        self.recovered_volume.epoch_promises = promises;
        RecoveryOutcome {
            recovered_volume: self.recovered_volume,
            files: Arc::new(self.files),
            next_write_position,
            next_round_number: self.expected_round_number,
            last_round_empty: self.last_round_empty,
            has_new_frames: self.current_file_has_new_frames,
            first_round_by_file: self.first_round_by_file,
            released_files: self.released_files,
            mark: self.mark,
            rewinds: self.rewinds,
        }
    }
}

/// Re-reads a frame header from disk. Returns `None` if the header is unreadable.
fn reread_frame_header(files: &VolumeFiles, location: FrameLocation) -> Option<FrameHeader> {
    let mut bytes = vec![0u8; MAX_FRAME_HEADER_BYTES.min(location.len as usize)];
    files.get(location.file_number)?.read_at_uncached(&mut bytes, location.byte_offset).ok()?;
    FrameHeader::decode(&bytes).ok()
}

/// Returns the maximum size of one write to a file of `file_len` bytes. Two blocks are reserved for the file header,
/// and one for an empty write round.
pub(super) fn max_round_len(file_len: u64) -> u64 {
    (file_len - file_len % BLOCK_BYTES as u64).saturating_sub(3 * BLOCK_BYTES as u64)
}

/// Returns the block-padded size on disk of a write round with `body` bytes of entries.
pub(super) fn padded_round_len(body: u64) -> u64 {
    round_up_to_block(ROUND_HEADER_BYTES as u64 + body)
}
