//! Parses one volume file into rounds and entries, for compaction and inspection.
//!
//! A scan reports only what is intact. Recovery, which sees all files in order, decides which frames are valid.

use meridian_types::ShardId;
use meridian_types::checksum::crc32c;

use super::file_header::{FileHeader, FileHeaderError};
use super::integrity::RoundIntegrity;
use crate::aligned::BLOCK_BYTES;
use crate::frame::{FRAME_HEADER_BYTES, FrameHeader};
use crate::identity::VolumeCrcSecret;
use crate::location::FrameLocation;
use crate::record::{MIN_RECORD_KIND_BYTE, VOLUME_RECORD_BYTES, VolumeRecord};
use crate::round::{CrcSeed, ROUND_HEADER_BYTES, RoundHeader};

/// The parsed contents of a volume file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScannedFile {
    pub header: Result<FileHeader, FileHeaderError>,
    /// The write rounds since the file was last recycled, in order.
    pub rounds: Vec<ScannedRound>,
}

/// A round (the entries of one write and fsync) whose header is intact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScannedRound {
    pub header: RoundHeader,
    /// Whether the CRC of the entries matches.
    pub is_intact: bool,
    /// Whether the CRC proves that all records and frame headers are intact, so that any damage is in frame payloads.
    pub has_intact_headers: bool,
    /// The entries that could be parsed.
    pub entries: Vec<ScannedEntry>,
}

/// A frame or metadata record found by scanning a volume file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScannedEntry {
    Frame {
        header: FrameHeader,
        location: FrameLocation,
        /// Whether this is a rewritten copy of an earlier frame.
        is_moved: bool,
        /// Whether the payload is undamaged.
        is_intact: bool,
    },
    /// A volume record of any kind except `MovedFrame`. A `MovedFrame` record is instead reported by setting `is_moved` on the
    /// frame that it refers to.
    Record(VolumeRecord),
}

impl ScannedFile {
    /// Parses the contents of file `number`.
    pub fn parse(bytes: &[u8], secret: &VolumeCrcSecret, number: u64) -> Self {
        let header = FileHeader::decode_first_valid_copy(bytes, secret, number);
        let (generation, mut byte_offset) = header
            .as_ref()
            .map_or((number, BLOCK_BYTES), |header| (header.generation, header.data_start_byte() as usize));
        let mut rounds = Vec::new();
        while byte_offset < bytes.len() {
            // Skip blocks whose header has another file generation. They are stale data from before the file was
            // recycled.
            let Ok(round) =
                RoundHeader::decode(&bytes[byte_offset..], secret, generation, byte_offset as u64)
            else {
                byte_offset += BLOCK_BYTES;
                continue;
            };
            rounds.push(ScannedRound::parse(bytes, byte_offset, round, secret, number));
            byte_offset += round.padded_len() as usize;
        }
        Self { header, rounds }
    }

    /// Returns the number of the round that follows the scanned ones. Returns `None` if anything but frame payloads is
    /// damaged, because the scan may then have missed entries.
    pub fn next_round_number(&self) -> Option<u64> {
        let first_round = self.header.as_ref().ok()?.first_round_number;
        self.rounds.iter().try_fold(first_round, |number, round| {
            let is_complete = round.has_intact_headers && round.unreadable_entry_count() == 0;
            (is_complete && round.header.round_number == number).then_some(number + 1)
        })
    }
}

impl ScannedEntry {
    pub fn shard(&self) -> ShardId {
        match self {
            Self::Frame { header, .. } => header.shard_id(),
            Self::Record(VolumeRecord::EpochPromise(promise)) => promise.shard,
            Self::Record(
                VolumeRecord::Truncation { shard, .. }
                | VolumeRecord::MovedFrame { shard, .. }
                | VolumeRecord::InDoubtStateChange { shard, .. }
                | VolumeRecord::AppliedSeq { shard, .. },
            ) => *shard,
        }
    }
}

impl ScannedRound {
    /// Returns the byte offset at which the next write round starts.
    pub fn end_byte(&self) -> u64 {
        self.header.byte_offset + self.header.padded_len()
    }

    /// Returns the number of entries that cannot be parsed because their header, or an earlier one, is damaged.
    pub fn unreadable_entry_count(&self) -> u64 {
        u64::from(self.header.entry_count).saturating_sub(self.entries.len() as u64)
    }

    fn parse(
        bytes: &[u8],
        byte_offset: usize,
        header: RoundHeader,
        secret: &VolumeCrcSecret,
        file: u64,
    ) -> Self {
        let body_start = byte_offset + ROUND_HEADER_BYTES;
        let body_end = body_start.saturating_add(header.body_len as usize).min(bytes.len());
        let body = &bytes[body_start..body_end];
        let seed = CrcSeed::new(secret, header.file_generation);
        let is_intact = body.len() == header.body_len as usize && seed.crc(body) == header.body_crc;
        let has_intact_headers = is_intact
            || RoundIntegrity::classify_damaged(&header, seed, body) == RoundIntegrity::PayloadsDamaged;
        let entries = parse_entries(body, body_start as u64, file, is_intact);
        Self { header, is_intact, has_intact_headers, entries }
    }
}

/// Parses entries by following their headers, until one is unreadable.
fn parse_entries(
    body: &[u8],
    body_offset: u64,
    file_number: u64,
    round_is_intact: bool,
) -> Vec<ScannedEntry> {
    let (mut entries, mut byte_offset, mut is_moved) = (Vec::new(), 0, false);
    while let Some(kind) = body.get(byte_offset) {
        let remaining_bytes = &body[byte_offset..];
        if *kind < MIN_RECORD_KIND_BYTE {
            let Some(header) = FrameHeader::decode(remaining_bytes)
                .ok()
                .filter(|frame| frame.frame_len() <= remaining_bytes.len())
            else {
                break;
            };
            let frame_len = header.frame_len();
            let is_intact = round_is_intact
                || crc32c(&remaining_bytes[FRAME_HEADER_BYTES..frame_len]) == header.payload_crc;
            let location = FrameLocation {
                file_number,
                byte_offset: body_offset + byte_offset as u64,
                len: frame_len as u32,
            };
            entries.push(ScannedEntry::Frame { header, location, is_moved, is_intact });
            (is_moved, byte_offset) = (false, byte_offset + frame_len);
        } else {
            let Ok(record) = VolumeRecord::decode(remaining_bytes) else { break };
            is_moved = matches!(record, VolumeRecord::MovedFrame { .. });
            if !is_moved {
                entries.push(ScannedEntry::Record(record));
            }
            byte_offset += VOLUME_RECORD_BYTES;
        }
    }
    entries
}
