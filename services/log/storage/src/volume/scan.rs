//! Parses one volume file into rounds and entries, for compaction and inspection.
//!
//! A scan reports only what is intact. Recovery, which sees all files in order, decides which frames are valid.

use meridian_types::ShardId;

use super::file::{FileHeader, FileHeaderError};
use crate::aligned::BLOCK;
use crate::frame::{FRAME_HEADER_BYTES, FrameHeader};
use crate::identity::Secret;
use crate::place::Place;
use crate::record::{RECORD_BYTES, RECORD_KIND_MIN, Record};
use crate::round::{ROUND_HEADER_BYTES, RoundHeader, Seed};

/// The parsed contents of a volume file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScannedFile {
    pub header: Result<FileHeader, FileHeaderError>,
    /// The rounds of the file's current generation, in order.
    pub rounds: Vec<ScannedRound>,
}

/// A round whose header is intact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScannedRound {
    pub header: RoundHeader,
    /// Whether the CRC of the entries matches.
    pub is_whole: bool,
    /// The entries that could be parsed.
    pub entries: Vec<ScannedEntry>,
}

/// An entry of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScannedEntry {
    Frame {
        header: FrameHeader,
        place: Place,
        /// Whether this is a rewritten copy of an earlier frame.
        is_moved: bool,
        /// Whether the payload is undamaged.
        is_whole: bool,
    },
    /// Any record except Moved, which is reported as `is_moved` on its frame.
    Record(Record),
}

impl ScannedFile {
    /// Parses the contents of file `number`.
    pub fn of(bytes: &[u8], secret: &Secret, number: u64) -> Self {
        let header = FileHeader::find(bytes, secret, number);
        let (generation, mut at) =
            header.as_ref().map_or((number, BLOCK), |header| (header.generation, header.end() as usize));
        let mut rounds = Vec::new();
        while at < bytes.len() {
            // Rounds of another generation are leftovers from before the file was recycled.
            let Ok(round) = RoundHeader::decode(&bytes[at..], secret, generation, at as u64) else {
                at += BLOCK;
                continue;
            };
            rounds.push(ScannedRound::of(bytes, at, round, secret, number));
            at += round.padded_len() as usize;
        }
        Self { header, rounds }
    }
}

impl ScannedEntry {
    pub fn shard(&self) -> ShardId {
        match self {
            Self::Frame { header, .. } => header.shard_id(),
            Self::Record(Record::Promise(promise)) => promise.shard,
            Self::Record(
                Record::Truncation { shard, .. }
                | Record::Moved { shard, .. }
                | Record::Doubt { shard, .. }
                | Record::Applied { shard, .. },
            ) => *shard,
        }
    }
}

impl ScannedRound {
    /// Returns the offset at which the next round starts.
    pub fn end(&self) -> u64 {
        self.header.at + self.header.padded_len()
    }

    /// Returns the number of entries that cannot be parsed because their header, or an earlier one, is damaged.
    pub fn hidden(&self) -> u64 {
        u64::from(self.header.entries).saturating_sub(self.entries.len() as u64)
    }

    fn of(bytes: &[u8], at: usize, header: RoundHeader, secret: &Secret, file: u64) -> Self {
        let from = at + ROUND_HEADER_BYTES;
        let to = from.saturating_add(header.body_len as usize).min(bytes.len());
        let body = &bytes[from..to];
        let seed = Seed::new(secret, header.generation);
        let is_whole = body.len() == header.body_len as usize && seed.crc(body) == header.body_crc;
        Self { header, is_whole, entries: entries(body, from as u64, file, is_whole) }
    }
}

/// Parses entries by following their headers, until one is unreadable.
fn entries(body: &[u8], body_at: u64, file: u64, sound: bool) -> Vec<ScannedEntry> {
    let (mut entries, mut at, mut is_moved) = (Vec::new(), 0, false);
    while let Some(kind) = body.get(at) {
        let rest = &body[at..];
        if *kind < RECORD_KIND_MIN {
            let Some(header) = FrameHeader::decode(rest).ok().filter(|frame| frame.frame_len() <= rest.len())
            else {
                break;
            };
            let len = header.frame_len();
            let is_whole = sound || crc32c::crc32c(&rest[FRAME_HEADER_BYTES..len]) == header.payload_crc;
            let place = Place { file, at: body_at + at as u64, len: len as u32 };
            entries.push(ScannedEntry::Frame { header, place, is_moved, is_whole });
            (is_moved, at) = (false, at + len);
        } else {
            let Ok(record) = Record::decode(rest) else { break };
            is_moved = matches!(record, Record::Moved { .. });
            if !is_moved {
                entries.push(ScannedEntry::Record(record));
            }
            at += RECORD_BYTES;
        }
    }
    entries
}
