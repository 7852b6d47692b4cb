//! Reads many adjacent frames with one disk read, for full scans.
//!
//! CRCs are checked on every frame read. An unreadable extent is not retried; its frames are read individually to find
//! the fault.

use bytes::Bytes;

use super::error::ReadError;
use super::reader::VolumeReader;
use crate::aligned::{AlignedBuf, BLOCK_BYTES, round_up_to_block};
use crate::frame::Frame;
use crate::location::FrameLocation;

/// A buffered byte range of a volume file, returned by [`VolumeReader::read_file_range`].
pub struct BufferedFileRange {
    reader: VolumeReader,
    file_number: u64,
    byte_offset: u64,
    /// The buffered file contents, or empty if the read failed.
    bytes: Bytes,
}

impl VolumeReader {
    /// Reads from the start of `first` to the end of `last`, in the same file, bypassing the page cache where possible.
    pub fn read_file_range(&self, first: FrameLocation, last: FrameLocation) -> BufferedFileRange {
        let aligned_byte_offset = first.byte_offset / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
        let end_byte = last.byte_offset.saturating_add(u64::from(last.len));
        let bytes = self.read_blocks(first.file_number, aligned_byte_offset, end_byte).unwrap_or_default();
        BufferedFileRange {
            reader: self.clone(),
            file_number: first.file_number,
            byte_offset: aligned_byte_offset,
            bytes,
        }
    }

    /// Reads whole blocks from the synced part of a file.
    fn read_blocks(&self, file: u64, byte_offset: u64, end_byte: u64) -> Option<Bytes> {
        let volume_file = self.file(file)?;
        if byte_offset < BLOCK_BYTES as u64 || end_byte > volume_file.synced_len() {
            return None;
        }
        let read_len = usize::try_from(round_up_to_block(end_byte).checked_sub(byte_offset)?).ok()?;
        let mut blocks = AlignedBuf::zeroed(read_len);
        volume_file.read_at_uncached(blocks.bytes_mut(), byte_offset).ok()?;
        Some(Bytes::from_owner(blocks))
    }
}

impl BufferedFileRange {
    /// Returns the frame at `location`.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read`].
    pub fn read(&self, location: FrameLocation) -> Result<Frame, ReadError> {
        match self.frame_bytes_at(location).map(Frame::parse) {
            Some(Ok(frame)) => Ok(frame),
            _ => self.reader.read_uncached(location),
        }
    }

    fn frame_bytes_at(&self, location: FrameLocation) -> Option<Bytes> {
        let start_in_extent = location
            .byte_offset
            .checked_sub(self.byte_offset)
            .filter(|_| location.file_number == self.file_number)?;
        let start_in_extent = usize::try_from(start_in_extent).ok()?;
        let end_byte = start_in_extent
            .checked_add(location.len as usize)
            .filter(|end_byte| *end_byte <= self.bytes.len())?;
        Some(self.bytes.slice(start_in_extent..end_byte))
    }
}
