//! Checks a volume file on the disk against its checksums, in small reads that bypass all caches.

use std::io;
use std::sync::Arc;

use meridian_types::checksum::crc32c_append;

use super::error::is_transient_io_error;
use super::file_cache::VolumeFile;
use super::file_group::FileGroup;
use super::file_header::FileHeader;
use super::reader::VolumeReader;
use crate::aligned::{AlignedBuf, BLOCK_BYTES};
use crate::identity::VolumeCrcSecret;
use crate::round::{CrcSeed, ROUND_HEADER_BYTES, RoundHeader};

/// Size of one read. It is small because a write may have to wait for it.
const SCRUB_READ_BYTES: u64 = 128 * 1024;

/// The reason why a file did not pass the scrub.
#[derive(Debug, thiserror::Error)]
pub enum ScrubError {
    #[error("the file is missing, or its header is corrupt")]
    NoHeader,
    #[error("round {0} is corrupt or missing")]
    BadRound(u64),
    #[error("the file cannot be read: {0}")]
    Io(#[from] io::Error),
}

impl ScrubError {
    /// Returns whether the error says nothing about the file's contents.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Io(error) if is_transient_io_error(error))
    }
}

/// The scrub of one file.
pub struct FileScrub {
    file: Arc<VolumeFile>,
    secret: VolumeCrcSecret,
    buf: AlignedBuf,
    byte_offset: u64,
    data_start_byte: u64,
    unchecked_rounds: std::ops::Range<u64>,
    partial_round: Option<PartialRound>,
}

struct PartialRound {
    remaining_bytes: usize,
    crc: u32,
    expected_crc: u32,
}

impl FileScrub {
    /// # Errors
    /// Fails if a file of the group is missing, or had no header at startup.
    pub fn new(volume: &VolumeReader, group: &FileGroup) -> Result<Self, ScrubError> {
        let file = volume.file(group.first_file()).filter(|_| group.files.start() == group.files.end());
        let file = file.ok_or(ScrubError::NoHeader)?;
        file.check_exists()?;
        Ok(Self {
            file,
            secret: volume.crc_secret,
            buf: AlignedBuf::with_capacity(SCRUB_READ_BYTES as usize),
            byte_offset: 0,
            data_start_byte: BLOCK_BYTES as u64,
            unchecked_rounds: group.rounds.clone(),
            partial_round: None,
        })
    }

    /// Makes one read, and returns its size. Returns `None` once the whole file has proved intact.
    ///
    /// # Errors
    /// Fails at the first damage.
    pub fn step(&mut self) -> Result<Option<u64>, ScrubError> {
        if self.byte_offset >= self.data_start_byte && self.unchecked_rounds.is_empty() {
            return Ok(None);
        }
        let read_bytes = self.file.synced_len().saturating_sub(self.byte_offset).min(SCRUB_READ_BYTES);
        if read_bytes < BLOCK_BYTES as u64 {
            return Err(ScrubError::BadRound(self.unchecked_rounds.start));
        }
        self.buf.set_len(read_bytes as usize);
        self.file.read_at_uncached(self.buf.bytes_mut(), self.byte_offset)?;
        for block_index in 0..read_bytes as usize / BLOCK_BYTES {
            self.check_block(block_index)?;
            self.byte_offset += BLOCK_BYTES as u64;
        }
        Ok(Some(read_bytes))
    }

    fn check_block(&mut self, block_index: usize) -> Result<(), ScrubError> {
        let block = &self.buf.bytes()[block_index * BLOCK_BYTES..][..BLOCK_BYTES];
        let (file_number, round_number) = (self.file.file_number(), self.unchecked_rounds.start);
        if self.byte_offset < self.data_start_byte {
            let header = FileHeader::decode_first_valid_copy(block, &self.secret, file_number);
            self.data_start_byte = header.map_err(|_| ScrubError::NoHeader)?.data_start_byte();
            return Ok(());
        }
        if self.unchecked_rounds.is_empty() {
            return Ok(());
        }
        let (mut round, body) = match self.partial_round.take() {
            Some(round) => (round, block),
            None => {
                let header = RoundHeader::decode(block, &self.secret, file_number, self.byte_offset)
                    .ok()
                    .filter(|header| header.round_number == round_number)
                    .ok_or(ScrubError::BadRound(round_number))?;
                let round = PartialRound {
                    remaining_bytes: header.body_len as usize,
                    crc: CrcSeed::new(&self.secret, file_number).crc(&[]),
                    expected_crc: header.body_crc,
                };
                (round, &block[ROUND_HEADER_BYTES..])
            }
        };
        let body = &body[..body.len().min(round.remaining_bytes)];
        round.crc = crc32c_append(round.crc, body);
        round.remaining_bytes -= body.len();
        if round.remaining_bytes > 0 {
            self.partial_round = Some(round);
        } else if round.crc == round.expected_crc {
            self.unchecked_rounds.start += 1;
        } else {
            return Err(ScrubError::BadRound(round_number));
        }
        Ok(())
    }
}
