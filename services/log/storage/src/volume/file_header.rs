//! Encodes the name and header block of a volume file.
//!
//! The header is one little-endian [block](BLOCK_BYTES), with zeros between the fields and the CRC:
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 8 | `MRDNFILE` |
//! | 8 | 4 | on-disk format version |
//! | 12 | 4 | reserved: zero |
//! | 16 | 8 | file number |
//! | 24 | 8 | generation |
//! | 32 | 8 | number of the first round |
//! | 40 | 8 | file length |
//! | 48 | 4 | number of released ranges (format 2) |
//! | 56 | 32 each | first and last file, first and last round of each range, ascending |
//! | 4092 | 4 | crc32c of bytes 0..4092, seeded with crc32c(secret) |
//!
//! The newest header lists all released files; without it their rounds would appear lost. Such a header is therefore
//! stored twice, in consecutive blocks, before the first round. A volume that has never released a file uses format 1.
//!
//! A released file may be recycled. Its old contents have another generation and count as free space, because the
//! generation is the file number and numbers are never reused.

use super::released::{ENCODED_FILE_RANGE_BYTES, MAX_RELEASED_FILE_RANGES, ReleasedFiles};
use crate::aligned::{AlignedBuf, BLOCK_BYTES};
use crate::disk::{DiskFile, read_around_bad_blocks};
use crate::identity::{DISK_FORMAT_VERSION, VolumeCrcSecret};

/// Format version of a file header that also lists the volume files that have been released (freed for removal or
/// reuse).
const FORMAT_VERSION_WITH_RELEASED_FILES: u32 = 2;
const RELEASED_FILES_BYTE_OFFSET: usize = 56;
const _: () = assert!(
    RELEASED_FILES_BYTE_OFFSET + MAX_RELEASED_FILE_RANGES * ENCODED_FILE_RANGE_BYTES <= HEADER_CRC_POSITION,
    "all runs have room"
);

/// Number of copies of its header that a volume file stores when the header lists released files.
pub(super) const MAX_HEADER_COPIES: usize = 2;
const FILE_MAGIC: &[u8; 8] = b"MRDNFILE";
const HEADER_CRC_POSITION: usize = BLOCK_BYTES - 4;

/// The header in the first one or two blocks of a volume file. The header is synced before the file gets its final
/// name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileHeader {
    /// The file number, as used in frame locations.
    pub file_number: u64,
    /// Identifies the current use of a file that may have been recycled. Data written with a different generation is
    /// left over from an earlier use, and counts as free space. Always equal to `file_number`.
    pub generation: u64,
    /// Number of the first write round in this file. All earlier rounds were synced before the file was created.
    pub first_round_number: u64,
    /// The file's length in bytes.
    pub file_len_bytes: u64,
    /// The earlier volume files that compaction has released for deletion or reuse.
    pub released_files: ReleasedFiles,
}

/// An error from decoding a file header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileHeaderError {
    /// The header is corrupt.
    Damaged,
    /// Written by a newer version of Meridian.
    NewerFormat(u32),
}

impl FileHeader {
    /// Encodes the blocks at the start of a volume file, each of which holds one copy of this header.
    pub fn to_blocks(&self, secret: &VolumeCrcSecret) -> Vec<u8> {
        self.encode(secret).repeat(self.header_copy_count())
    }

    /// Returns the byte position at which the file's data starts, after the header.
    pub fn data_start_byte(&self) -> u64 {
        (self.header_copy_count() * BLOCK_BYTES) as u64
    }

    fn header_copy_count(&self) -> usize {
        if self.released_files.is_empty() { 1 } else { MAX_HEADER_COPIES }
    }

    /// Returns the first intact header of file `number` at the start of `bytes`.
    ///
    /// # Errors
    /// [`FileHeaderError::Damaged`] if no copy is an intact header of that file. [`FileHeaderError::NewerFormat`] if a newer
    /// version of Meridian wrote the header.
    pub fn decode_first_valid_copy(
        bytes: &[u8],
        secret: &VolumeCrcSecret,
        number: u64,
    ) -> Result<Self, FileHeaderError> {
        let mut header_copies =
            bytes.chunks(BLOCK_BYTES).take(MAX_HEADER_COPIES).map(|block| Self::decode(block, secret));
        let is_match_or_newer = |copy: &Result<Self, FileHeaderError>| match copy {
            Ok(header) => header.file_number == number,
            Err(error) => *error != FileHeaderError::Damaged,
        };
        header_copies.find(is_match_or_newer).unwrap_or(Err(FileHeaderError::Damaged))
    }

    /// Like [`FileHeader::decode_first_valid_copy`], but reads from disk. `None` if no copy is readable.
    pub(super) fn read(file: &dyn DiskFile, secret: &VolumeCrcSecret, number: u64) -> Option<Self> {
        let mut blocks = AlignedBuf::zeroed(MAX_HEADER_COPIES * BLOCK_BYTES);
        read_around_bad_blocks(blocks.bytes_mut(), 0, &|part, start| file.read_at_uncached(part, start))
            .ok()?;
        Self::decode_first_valid_copy(blocks.bytes(), secret, number).ok()
    }

    /// Encodes one copy of the header.
    pub fn encode(&self, secret: &VolumeCrcSecret) -> [u8; BLOCK_BYTES] {
        let mut block = [0u8; BLOCK_BYTES];
        block[..8].copy_from_slice(FILE_MAGIC);
        let encoded_ranges = self.released_files.encode();
        let format_version =
            if encoded_ranges.is_empty() { DISK_FORMAT_VERSION } else { FORMAT_VERSION_WITH_RELEASED_FILES };
        block[8..12].copy_from_slice(&format_version.to_le_bytes());
        block[48..52]
            .copy_from_slice(&((encoded_ranges.len() / ENCODED_FILE_RANGE_BYTES) as u32).to_le_bytes());
        block[RELEASED_FILES_BYTE_OFFSET..RELEASED_FILES_BYTE_OFFSET + encoded_ranges.len()]
            .copy_from_slice(&encoded_ranges);
        block[16..24].copy_from_slice(&self.file_number.to_le_bytes());
        block[24..32].copy_from_slice(&self.generation.to_le_bytes());
        block[32..40].copy_from_slice(&self.first_round_number.to_le_bytes());
        block[40..48].copy_from_slice(&self.file_len_bytes.to_le_bytes());
        let crc = header_crc(secret, &block[..HEADER_CRC_POSITION]);
        block[HEADER_CRC_POSITION..].copy_from_slice(&crc.to_le_bytes());
        block
    }

    /// Reads a header block.
    pub fn decode(bytes: &[u8], secret: &VolumeCrcSecret) -> Result<Self, FileHeaderError> {
        let block = bytes.first_chunk::<BLOCK_BYTES>().ok_or(FileHeaderError::Damaged)?;
        let read_u64_at =
            |offset: usize| block[offset..offset + 8].iter().rev().fold(0u64, |n, b| n << 8 | u64::from(*b));
        let read_u32_at = |offset: usize| (read_u64_at(offset) & 0xffff_ffff) as u32;
        let stored_crc = u32::from_le_bytes([
            block[HEADER_CRC_POSITION],
            block[HEADER_CRC_POSITION + 1],
            block[HEADER_CRC_POSITION + 2],
            block[HEADER_CRC_POSITION + 3],
        ]);
        if block[..8] != *FILE_MAGIC || header_crc(secret, &block[..HEADER_CRC_POSITION]) != stored_crc {
            return Err(FileHeaderError::Damaged);
        }
        match read_u32_at(8) {
            DISK_FORMAT_VERSION | FORMAT_VERSION_WITH_RELEASED_FILES => Ok(Self {
                file_number: read_u64_at(16),
                generation: read_u64_at(24),
                first_round_number: read_u64_at(32),
                file_len_bytes: read_u64_at(40),
                released_files: ReleasedFiles::decode(
                    &block[RELEASED_FILES_BYTE_OFFSET..HEADER_CRC_POSITION],
                    read_u32_at(48) as usize,
                )
                .ok_or(FileHeaderError::Damaged)?,
            }),
            newer_format => Err(FileHeaderError::NewerFormat(newer_format)),
        }
    }
}

fn header_crc(secret: &VolumeCrcSecret, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&secret.0), bytes)
}

/// The name of a volume file.
pub fn volume_file_name(number: u64) -> String {
    format!("volume-{number:016x}.rounds")
}

/// The number in a volume file's name; `None` for other files.
pub fn parse_volume_file_number(name: &str) -> Option<u64> {
    let hex_digits = name.strip_prefix("volume-")?.strip_suffix(".rounds")?;
    if hex_digits.len() != 16 {
        return None;
    }
    u64::from_str_radix(hex_digits, 16).ok().filter(|number| volume_file_name(*number) == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_volume_file_names() {
        for number in [1, 0xabc, u64::MAX] {
            assert_eq!(parse_volume_file_number(&volume_file_name(number)), Some(number));
        }
        for name in ["volume-1.rounds", "volume.meta", "volume-+00000000000000a.rounds", "stock-1"] {
            assert_eq!(parse_volume_file_number(name), None, "{name}");
        }
    }
}
