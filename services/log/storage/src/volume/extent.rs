//! Reads many adjacent frames with one disk read, for full scans.
//!
//! CRCs are checked on every frame read. An unreadable extent is not retried; its frames are read individually to find
//! the fault.

use bytes::Bytes;

use super::error::ReadError;
use super::reader::VolumeReader;
use crate::aligned::{AlignedBuf, BLOCK, align_up};
use crate::frame::Frame;
use crate::location::FrameLocation;

/// A buffered byte range of a volume file, returned by [`VolumeReader::read_extent`].
pub struct Extent {
    reader: VolumeReader,
    file: u64,
    offset: u64,
    /// The buffered file contents, or empty if the read failed.
    bytes: Bytes,
}

impl VolumeReader {
    /// Reads from the start of `first` to the end of `last`, in the same file, bypassing the page cache where possible.
    pub fn read_extent(&self, first: FrameLocation, last: FrameLocation) -> Extent {
        let offset = first.offset / BLOCK as u64 * BLOCK as u64;
        let end = last.offset.saturating_add(u64::from(last.len));
        let bytes = self.read_blocks(first.file, offset, end).unwrap_or_default();
        Extent { reader: self.clone(), file: first.file, offset, bytes }
    }

    /// Reads whole blocks from the synced part of a file.
    fn read_blocks(&self, file: u64, offset: u64, end: u64) -> Option<Bytes> {
        let volume_file = self.file(file)?;
        if offset < BLOCK as u64 || end > volume_file.synced_len() {
            return None;
        }
        let len = usize::try_from(align_up(end).checked_sub(offset)?).ok()?;
        let mut blocks = AlignedBuf::zeroed(len);
        volume_file.read_at_uncached(blocks.bytes_mut(), offset).ok()?;
        Some(Bytes::from_owner(blocks))
    }
}

impl Extent {
    /// Returns the frame at `location`.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read`].
    pub fn read(&self, location: FrameLocation) -> Result<Frame, ReadError> {
        match self.slice(location).map(Frame::parse) {
            Some(Ok(frame)) => Ok(frame),
            _ => self.reader.read_uncached(location),
        }
    }

    fn slice(&self, location: FrameLocation) -> Option<Bytes> {
        let from = location.offset.checked_sub(self.offset).filter(|_| location.file == self.file)?;
        let from = usize::try_from(from).ok()?;
        let end = from.checked_add(location.len as usize).filter(|end| *end <= self.bytes.len())?;
        Some(self.bytes.slice(from..end))
    }
}
