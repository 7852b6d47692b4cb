//! Encodes rounds: the groups of entries that the writer writes and syncs together.
//!
//! A round starts at a block boundary with a little-endian header of [`ROUND_HEADER_BYTES`] bytes. Entries follow
//! without gaps, then zeros up to the next block boundary. An entry is a frame ([`crate::frame`]), a record
//! ([`crate::record`]), or a Moved record with its frame. A reader looks for an entry only at the end of the previous
//! one.
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 4 | `MRDN` |
//! | 4 | 2 | version: 1, or 2 if the round was started before the previous round was synced |
//! | 6 | 2 | reserved: zero |
//! | 8 | 8 | generation of the file |
//! | 16 | 8 | round number, contiguous across files, from 1 |
//! | 24 | 8 | offset of the round in its file |
//! | 32 | 4 | length of the entries, without padding |
//! | 36 | 4 | number of entries |
//! | 40 | 4 | crc32c of the entries |
//! | 44 | 16 | reserved: zero |
//! | 60 | 4 | crc32c of bytes 0..60 |
//!
//! Both CRCs are seeded with crc32c(secret ‖ generation), so client data and leftovers of another generation cannot be
//! mistaken for a round. The stored offset makes a copy of a round invalid anywhere else.

use crate::aligned::{AlignedBuf, BLOCK_BYTES, round_up_to_block};
use crate::identity::VolumeCrcSecret;
use crate::record::{VolumeEntry, VolumeRecord};

pub const ROUND_HEADER_BYTES: usize = 64;
/// The version of a round that was started after all earlier rounds were synced.
pub const ROUND_VERSION: u16 = 1;
/// The version of a round that [overlaps](RoundHeader::overlaps_previous_round) the previous one. Release 0.2.0 rejects
/// it.
pub const OVERLAPPING_ROUND_VERSION: u16 = 2;

/// The smallest unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
const ROUND_MAGIC: &[u8; 4] = b"MRDN";
const HEADER_CRC_POSITION: usize = ROUND_HEADER_BYTES - 4;

/// The initial value of a file's CRCs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrcSeed(u32);

impl CrcSeed {
    /// Derives the seed from the volume's secret and the file's generation.
    pub fn new(secret: &VolumeCrcSecret, generation: u64) -> Self {
        Self(crc32c::crc32c_append(crc32c::crc32c(&secret.0), &generation.to_le_bytes()))
    }

    /// Returns the CRC-32C of `bytes`, starting from this seed.
    pub fn crc(self, bytes: &[u8]) -> u32 {
        meridian_types::checksum::crc32c_append(self.0, bytes)
    }
}

/// A decoded round header. The module documentation gives the layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoundHeader {
    /// The generation of the containing file, which distinguishes reuses of a recycled file.
    pub file_generation: u64,
    pub round_number: u64,
    /// Byte offset of the round in its file.
    pub byte_offset: u64,
    /// Total size of the entries in bytes, without padding.
    pub body_len: u32,
    /// Number of entries.
    pub entry_count: u32,
    /// The CRC of the round's body, which holds the entries.
    pub body_crc: u32,
    /// Whether the round was started while the previous round was in flight. If so, this header proves only that the
    /// rounds before the previous one were synced.
    pub overlaps_previous_round: bool,
}

/// An error from decoding a round header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RoundHeaderError {
    /// The bytes are free space, corrupt, or from another generation.
    #[error("no valid write header at this position")]
    NotARound,
    /// Written by a newer version of Meridian.
    #[error(
        "the data on disk has write format version {0}, which this release does not support: upgrade the node"
    )]
    UnsupportedVersion(u16),
}

impl RoundHeader {
    /// The round's length on disk, padding included.
    pub fn padded_len(&self) -> u64 {
        round_up_to_block(ROUND_HEADER_BYTES as u64 + u64::from(self.body_len))
    }

    pub fn encode(&self, seed: CrcSeed) -> [u8; ROUND_HEADER_BYTES] {
        let mut out = [0u8; ROUND_HEADER_BYTES];
        out[..4].copy_from_slice(ROUND_MAGIC);
        let version = if self.overlaps_previous_round { OVERLAPPING_ROUND_VERSION } else { ROUND_VERSION };
        out[4..6].copy_from_slice(&version.to_le_bytes());
        out[8..16].copy_from_slice(&self.file_generation.to_le_bytes());
        out[16..24].copy_from_slice(&self.round_number.to_le_bytes());
        out[24..32].copy_from_slice(&self.byte_offset.to_le_bytes());
        out[32..36].copy_from_slice(&self.body_len.to_le_bytes());
        out[36..40].copy_from_slice(&self.entry_count.to_le_bytes());
        out[40..44].copy_from_slice(&self.body_crc.to_le_bytes());
        let crc = seed.crc(&out[..HEADER_CRC_POSITION]);
        out[HEADER_CRC_POSITION..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the round header at the start of `bytes`. The header must match the file's `generation` and its own
    /// position in the file, `byte_offset`.
    ///
    /// # Errors
    /// Fails if no matching round starts here, or if the round was written by a newer version.
    pub fn decode(
        bytes: &[u8],
        secret: &VolumeCrcSecret,
        generation: u64,
        byte_offset: u64,
    ) -> Result<Self, RoundHeaderError> {
        // A round from before the file was recycled has an earlier generation. Treat such a round as free space, even
        // if a newer version wrote it.
        let is_same_generation = bytes.get(8..16).is_some_and(|bytes| *bytes == generation.to_le_bytes());
        if is_same_generation {
            Self::decode_any_generation(bytes, secret, byte_offset)
        } else {
            Err(RoundHeaderError::NotARound)
        }
    }

    /// Returns whether `bytes` start with the possibly damaged header of the given round. A stale header in a recycled
    /// file has the same magic and offset, but neither the generation nor the number.
    pub(crate) fn resembles(bytes: &[u8], generation: u64, round_number: u64, byte_offset: u64) -> bool {
        let Some(header) = bytes.first_chunk::<ROUND_HEADER_BYTES>() else { return false };
        (header[..4] == *ROUND_MAGIC || u64_at(header, 24) == byte_offset)
            && (u64_at(header, 8) == generation || u64_at(header, 16) == round_number)
    }

    /// Like [`RoundHeader::decode`], but accepts any generation.
    ///
    /// # Errors
    /// Fails if no round starts here, or if it is from a newer version.
    pub fn decode_any_generation(
        bytes: &[u8],
        secret: &VolumeCrcSecret,
        byte_offset: u64,
    ) -> Result<Self, RoundHeaderError> {
        let Some(header_bytes) = bytes.first_chunk::<ROUND_HEADER_BYTES>() else {
            return Err(RoundHeaderError::NotARound);
        };
        if header_bytes[..4] != *ROUND_MAGIC {
            return Err(RoundHeaderError::NotARound);
        }
        let version = u16::from_le_bytes([header_bytes[4], header_bytes[5]]);
        let header = Self {
            file_generation: u64_at(header_bytes, 8),
            round_number: u64_at(header_bytes, 16),
            byte_offset: u64_at(header_bytes, 24),
            body_len: u32_at(header_bytes, 32),
            entry_count: u32_at(header_bytes, 36),
            body_crc: u32_at(header_bytes, 40),
            overlaps_previous_round: version == OVERLAPPING_ROUND_VERSION,
        };
        if CrcSeed::new(secret, header.file_generation).crc(&header_bytes[..HEADER_CRC_POSITION])
            != u32_at(header_bytes, HEADER_CRC_POSITION)
            || header.byte_offset != byte_offset
        {
            return Err(RoundHeaderError::NotARound);
        }
        let reserved_bytes_are_zero = header_bytes[44..60] == [0; 16] && header_bytes[6..8] == [0; 2];
        match version {
            ROUND_VERSION | OVERLAPPING_ROUND_VERSION if reserved_bytes_are_zero => Ok(header),
            _ => Err(RoundHeaderError::UnsupportedVersion(version)),
        }
    }
}

fn u32_at(bytes: &[u8; ROUND_HEADER_BYTES], byte_offset: usize) -> u32 {
    let mut out = [0u8; 4];
    out.copy_from_slice(&bytes[byte_offset..byte_offset + 4]);
    u32::from_le_bytes(out)
}

fn u64_at(bytes: &[u8; ROUND_HEADER_BYTES], byte_offset: usize) -> u64 {
    let mut out = [0u8; 8];
    out.copy_from_slice(&bytes[byte_offset..byte_offset + 8]);
    u64::from_le_bytes(out)
}

/// Assembles a write round (the entries of one write and fsync) in a reusable buffer.
#[derive(Debug)]
pub struct RoundBuilder {
    buf: AlignedBuf,
    body_len: usize,
    entry_count: u32,
    /// Buffer position at which the last frame payload ends. Only records and frame headers follow it.
    last_payload_end: usize,
    /// Whether at least one whole sector contains no payload bytes.
    has_sector_without_payload: bool,
    overlaps_previous_round: bool,
}

impl RoundBuilder {
    /// Creates an empty round with space for `capacity` bytes of entries. The buffer grows as needed.
    pub fn new(capacity: usize) -> Self {
        let mut builder = Self {
            buf: AlignedBuf::with_capacity(round_up_to_block(
                (ROUND_HEADER_BYTES + capacity + BLOCK_BYTES) as u64,
            ) as usize),
            body_len: 0,
            entry_count: 0,
            last_payload_end: ROUND_HEADER_BYTES,
            has_sector_without_payload: false,
            overlaps_previous_round: false,
        };
        builder.clear();
        builder
    }

    pub fn clear(&mut self) {
        self.buf.clear();
        self.buf.extend(&[0; ROUND_HEADER_BYTES]);
        self.body_len = 0;
        self.entry_count = 0;
        (self.last_payload_end, self.has_sector_without_payload) = (ROUND_HEADER_BYTES, false);
        self.overlaps_previous_round = false;
    }

    /// Sets [`RoundHeader::overlaps_previous_round`] until the builder is cleared.
    pub fn set_overlaps_previous_round(&mut self, overlaps_previous: bool) {
        self.overlaps_previous_round = overlaps_previous;
    }

    /// Appends an entry and returns the entry's byte offset in the round. A moved frame is preceded by a record, and
    /// the returned offset is that of the frame, after the record.
    pub fn push(&mut self, entry: &VolumeEntry) -> u64 {
        // Strip any padding left by an earlier `finalise`.
        self.buf.set_len(ROUND_HEADER_BYTES + self.body_len);
        let record = match entry {
            VolumeEntry::Frame(_) => None,
            VolumeEntry::EpochPromise(promise) => Some(VolumeRecord::EpochPromise(*promise)),
            VolumeEntry::Truncation { shard, first_dropped_seq } => {
                Some(VolumeRecord::Truncation { shard: *shard, first_dropped_seq: *first_dropped_seq })
            }
            VolumeEntry::MovedFrame(frame) => {
                Some(VolumeRecord::MovedFrame { shard: frame.header.shard_id(), seq: frame.header.seq })
            }
            VolumeEntry::InDoubtStateChange { shard, doubt_start_seq } => {
                Some(VolumeRecord::InDoubtStateChange { shard: *shard, doubt_start_seq: *doubt_start_seq })
            }
            VolumeEntry::AppliedSeq { shard, through_seq } => {
                Some(VolumeRecord::AppliedSeq { shard: *shard, through_seq: *through_seq })
            }
        };
        let mut byte_offset = self.buf.len() as u64;
        if let Some(record) = record {
            self.buf.extend(&record.encode());
        }
        if let VolumeEntry::Frame(frame) | VolumeEntry::MovedFrame(frame) = entry {
            byte_offset = self.buf.len() as u64;
            self.buf.extend(&frame.header.encode());
            if !frame.payload.is_empty() {
                self.has_sector_without_payload |=
                    self.last_payload_end.next_multiple_of(SECTOR_BYTES) + SECTOR_BYTES <= self.buf.len();
                self.buf.extend(&frame.payload);
                self.last_payload_end = self.buf.len();
            }
        }
        self.body_len = self.buf.len() - ROUND_HEADER_BYTES;
        self.entry_count += 1;
        byte_offset
    }

    /// Whether the disk space must be zeroed before this round is written, because a torn write over old entries could
    /// otherwise pass the round's CRC.
    ///
    /// Records and frame headers end with their own CRC, so any two of equal length affect the round's CRC in the same
    /// way. The round's CRC therefore cannot detect a stale sector that holds only records and headers.
    pub fn needs_zeroed_space(&self) -> bool {
        self.has_sector_without_payload
            || self.last_payload_end.next_multiple_of(SECTOR_BYTES) < ROUND_HEADER_BYTES + self.body_len
    }

    /// Returns the size in bytes of the entries added so far.
    pub fn body_len(&self) -> usize {
        self.body_len
    }

    /// Returns the number of entries added so far.
    pub fn entry_count(&self) -> u32 {
        self.entry_count
    }

    /// The round's length on disk.
    pub fn padded_len(&self) -> u64 {
        round_up_to_block((ROUND_HEADER_BYTES + self.body_len) as u64)
    }

    /// Writes the round's header and padding, and returns the round as whole blocks in aligned memory. May be called
    /// again with a different `byte_offset` and `round_number`.
    pub fn finalise(
        &mut self,
        secret: &VolumeCrcSecret,
        file_generation: u64,
        round_number: u64,
        byte_offset: u64,
    ) -> &[u8] {
        let body_end = ROUND_HEADER_BYTES + self.body_len;
        let seed = CrcSeed::new(secret, file_generation);
        let header = RoundHeader {
            file_generation,
            round_number,
            byte_offset,
            body_len: self.body_len as u32,
            entry_count: self.entry_count,
            body_crc: seed.crc(&self.buf.bytes()[ROUND_HEADER_BYTES..body_end]),
            overlaps_previous_round: self.overlaps_previous_round,
        };
        self.buf.pad_to_block();
        self.buf.bytes_mut()[..ROUND_HEADER_BYTES].copy_from_slice(&header.encode(seed));
        debug_assert_eq!(self.buf.len() % BLOCK_BYTES, 0);
        self.buf.bytes()
    }

    /// Appends a block that is written together with the finalised round, but is not part of it.
    pub(crate) fn append_trailer(&mut self, block: &[u8; BLOCK_BYTES]) {
        self.buf.extend(block);
    }

    /// Returns the bytes that [`RoundBuilder::finalise`] last returned, and any trailer.
    pub(crate) fn finalised_bytes(&self) -> &[u8] {
        self.buf.bytes()
    }
}
