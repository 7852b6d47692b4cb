//! Parses one volume file into rounds and entries, for compaction and inspection.
//!
//! A scan reports only what is intact. Recovery, which sees all files in order, decides which frames are valid.

use std::io;
use std::ops::Range;

use meridian_types::ShardId;
use meridian_types::checksum::crc32c;

use super::file_header::{FileHeader, FileHeaderError, MAX_HEADER_COPIES};
use super::integrity::{RoundIntegrity, append_entry_crc};
use super::scan_window::ScanWindow;
use crate::aligned::BLOCK_BYTES;
use crate::frame::{FRAME_HEADER_BYTES, FrameHeader, MAX_FRAME_HEADER_BYTES};
use crate::identity::VolumeCrcSecret;
use crate::location::FrameLocation;
use crate::record::{MIN_RECORD_KIND_BYTE, VOLUME_RECORD_BYTES, VolumeRecord};
use crate::round::{CrcSeed, ROUND_HEADER_BYTES, RoundHeader};

/// With smaller entries, one read for each would cost more than reading the whole round. A frame often comes with a record.
const MIN_MEAN_ENTRY_BYTES_TO_SKIM: u32 = 64 * 1024;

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
    /// Parses and verifies the contents of file `number`.
    pub fn parse(bytes: &[u8], secret: &VolumeCrcSecret, number: u64) -> Self {
        let (mut file, generation, mut byte_offset) = Self::without_rounds(bytes, secret, number);
        while byte_offset < bytes.len() {
            // Skip blocks whose header has another file generation. They are stale data from before the file was
            // recycled.
            let Ok(round) =
                RoundHeader::decode(&bytes[byte_offset..], secret, generation, byte_offset as u64)
            else {
                byte_offset += BLOCK_BYTES;
                continue;
            };
            let body = body_range(&round);
            let body = &bytes[body.start..body.end.min(bytes.len())];
            file.rounds.push(ScannedRound::parse(round, body, secret, number));
            byte_offset += round.padded_len() as usize;
        }
        file
    }

    /// Like [`Self::parse`], but skips the payloads of rounds with large frames. Gives up after `max_entries`.
    pub(super) fn skim(
        mut window: ScanWindow<'_>,
        secret: &VolumeCrcSecret,
        number: u64,
        mut max_entries: usize,
    ) -> io::Result<Option<Self>> {
        let header_copies = window.read(0..MAX_HEADER_COPIES * BLOCK_BYTES, false)?;
        let (mut file, generation, mut byte_offset) = Self::without_rounds(header_copies, secret, number);
        let mut has_large_frames = true;
        while byte_offset < window.file_len() {
            let block = window.read(byte_offset..byte_offset + BLOCK_BYTES, !has_large_frames)?;
            let Ok(round) = RoundHeader::decode(block, secret, generation, byte_offset as u64) else {
                (has_large_frames, byte_offset) = (false, byte_offset + BLOCK_BYTES);
                continue;
            };
            let Some(remaining_entries) = max_entries.checked_sub(round.entry_count as usize) else {
                return Ok(None);
            };
            max_entries = remaining_entries;
            has_large_frames = round.body_len / round.entry_count.max(1) >= MIN_MEAN_ENTRY_BYTES_TO_SKIM;
            let skimmed =
                if has_large_frames { ScannedRound::skim(round, &mut window, secret, number)? } else { None };
            file.rounds.push(match skimmed {
                Some(skimmed) => skimmed,
                None => ScannedRound::parse(round, window.read(body_range(&round), true)?, secret, number),
            });
            byte_offset += round.padded_len() as usize;
        }
        Ok(Some(file))
    }

    /// Decodes the file's header. Also returns the generation of the rounds, and the position of the first.
    fn without_rounds(bytes: &[u8], secret: &VolumeCrcSecret, number: u64) -> (Self, u64, usize) {
        let header = FileHeader::decode_first_valid_copy(bytes, secret, number);
        let (generation, byte_offset) = header
            .as_ref()
            .map_or((number, BLOCK_BYTES), |header| (header.generation, header.data_start_byte() as usize));
        (Self { header, rounds: Vec::new() }, generation, byte_offset)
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

    fn parse(header: RoundHeader, body: &[u8], secret: &VolumeCrcSecret, file: u64) -> Self {
        let seed = CrcSeed::new(secret, header.file_generation);
        let is_intact = body.len() == header.body_len as usize && seed.crc(body) == header.body_crc;
        let has_intact_headers = is_intact
            || RoundIntegrity::classify_damaged(&header, seed, body) == RoundIntegrity::PayloadsDamaged;
        let body_start = body_range(&header).start;
        let mut parser = EntryParser::new(file, body_start..body_start + body.len());
        loop {
            let bytes = &body[parser.unparsed.start - body_start..];
            let is_payload_intact = |frame: &FrameHeader| {
                is_intact || crc32c(&bytes[FRAME_HEADER_BYTES..frame.frame_len()]) == frame.payload_crc
            };
            if parser.parse_next(bytes, is_payload_intact).is_none() {
                return Self { header, is_intact, has_intact_headers, entries: parser.entries };
            }
        }
    }

    /// Reads only the records and frame headers. Returns `None` unless the round's CRC proves them intact.
    fn skim(
        header: RoundHeader,
        window: &mut ScanWindow<'_>,
        secret: &VolumeCrcSecret,
        file: u64,
    ) -> io::Result<Option<Self>> {
        let body = body_range(&header);
        let mut parser = EntryParser::new(file, body.start..body.end.min(window.file_len()));
        let mut crc = CrcSeed::new(secret, header.file_generation).crc(&[]);
        while parser.unparsed.start < body.end {
            let start = parser.unparsed.start;
            let bytes = window.read(start..parser.unparsed.end.min(start + MAX_FRAME_HEADER_BYTES), false)?;
            let Some(frame) = parser.parse_next(bytes, |_| true) else { return Ok(None) };
            crc = append_entry_crc(crc, bytes, frame.as_ref());
        }
        let round = Self { header, is_intact: true, has_intact_headers: true, entries: parser.entries };
        Ok((crc == header.body_crc).then_some(round))
    }
}

fn body_range(round: &RoundHeader) -> Range<usize> {
    let start = round.byte_offset as usize + ROUND_HEADER_BYTES;
    start..start.saturating_add(round.body_len as usize)
}

/// Parses a round's entries by following their headers.
struct EntryParser {
    file_number: u64,
    unparsed: Range<usize>,
    is_next_frame_moved: bool,
    entries: Vec<ScannedEntry>,
}

impl EntryParser {
    fn new(file_number: u64, body: Range<usize>) -> Self {
        Self { file_number, unparsed: body, is_next_frame_moved: false, entries: Vec::new() }
    }

    /// Parses the entry at the start of `bytes`, and returns its header if it is a frame. `None` if it is unreadable.
    #[allow(clippy::option_option)]
    fn parse_next(
        &mut self,
        bytes: &[u8],
        is_payload_intact: impl FnOnce(&FrameHeader) -> bool,
    ) -> Option<Option<FrameHeader>> {
        if *bytes.first()? >= MIN_RECORD_KIND_BYTE {
            let record = VolumeRecord::decode(bytes).ok()?;
            self.is_next_frame_moved = matches!(record, VolumeRecord::MovedFrame { .. });
            if !self.is_next_frame_moved {
                self.entries.push(ScannedEntry::Record(record));
            }
            self.unparsed.start += VOLUME_RECORD_BYTES;
            return Some(None);
        }
        let header =
            FrameHeader::decode(bytes).ok().filter(|frame| frame.frame_len() <= self.unparsed.len())?;
        let location = FrameLocation {
            file_number: self.file_number,
            byte_offset: self.unparsed.start as u64,
            len: header.frame_len() as u32,
        };
        let (is_moved, is_intact) =
            (std::mem::take(&mut self.is_next_frame_moved), is_payload_intact(&header));
        self.entries.push(ScannedEntry::Frame { header, location, is_moved, is_intact });
        self.unparsed.start += header.frame_len();
        Some(Some(header))
    }
}
