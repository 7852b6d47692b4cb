//! A volume file, entry by entry, as it is: for whoever settles it, or looks at the volume of a node that does not start.
//!
//! In: a file's bytes. Out: its rounds, and what is whole in them. Must never decide what stands: that is recovery's, which knows the order of
//! all files.

use meridian_types::ShardId;

use super::file::{FileHeader, FileHeaderError};
use crate::aligned::BLOCK;
use crate::frame::{FRAME_HEADER_BYTES, FrameHeader};
use crate::identity::Secret;
use crate::place::Place;
use crate::record::{RECORD_BYTES, RECORD_KIND_MIN, Record};
use crate::round::{ROUND_HEADER_BYTES, RoundHeader, Seed};

/// A volume file as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScannedFile {
    /// Its header, or why there is none.
    pub header: Result<FileHeader, FileHeaderError>,
    /// The rounds of its generation, in order.
    pub rounds: Vec<ScannedRound>,
}

/// A round whose header is whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScannedRound {
    /// Its header.
    pub header: RoundHeader,
    /// Whether its entries are as they were written.
    pub is_whole: bool,
    /// What can be read of them.
    pub entries: Vec<ScannedEntry>,
}

/// An entry of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScannedEntry {
    /// A frame.
    Frame {
        /// Its header.
        header: FrameHeader,
        /// Where it lies.
        place: Place,
        /// It was stored before, elsewhere.
        is_moved: bool,
        /// Its payload is as it was written.
        is_whole: bool,
    },
    /// A record, but for those that announce a frame.
    Record(Record),
}

impl ScannedFile {
    /// Reads the bytes of file `number`.
    pub fn of(bytes: &[u8], secret: &Secret, number: u64) -> Self {
        let header = FileHeader::find(bytes, secret, number);
        let (generation, mut at) =
            header.as_ref().map_or((number, BLOCK), |header| (header.generation, header.end() as usize));
        let mut rounds = Vec::new();
        while at < bytes.len() {
            // Those of another generation are what an earlier use of the bytes has left.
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
    /// The shard that it is of.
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
    /// Where the next round begins.
    pub fn end(&self) -> u64 {
        self.header.at + self.header.padded_len()
    }

    /// How many of its entries cannot be told: their headers are damaged, or one before them is.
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

/// Walks the entries by their own headers, until one cannot be read.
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
