//! Reads many adjacent frames with one disk read, for full scans.
//!
//! CRCs are checked on every frame read. An unreadable extent is not retried; its frames are read individually to find
//! the fault.

use bytes::Bytes;

use super::error::ReadError;
use super::reader::VolumeReader;
use crate::aligned::{AlignedBuf, BLOCK, to_blocks};
use crate::frame::Frame;
use crate::place::Place;

/// A buffered byte range of a volume file, returned by [`VolumeReader::read_extent`].
pub struct Extent {
    reader: VolumeReader,
    file: u64,
    at: u64,
    /// Empty if the read failed.
    bytes: Bytes,
}

impl VolumeReader {
    /// Reads from the start of `first` to the end of `last`, in the same file, bypassing the page cache where possible.
    pub fn extent(&self, first: Place, last: Place) -> Extent {
        let at = first.at / BLOCK as u64 * BLOCK as u64;
        let end = last.at.saturating_add(u64::from(last.len));
        let bytes = self.blocks(first.file, at, end).unwrap_or_default();
        Extent { reader: self.clone(), file: first.file, at, bytes }
    }

    /// Reads whole blocks from the synced part of a file.
    fn blocks(&self, file: u64, at: u64, end: u64) -> Option<Bytes> {
        let open = self.file(file)?;
        if at < BLOCK as u64 || end > open.synced() {
            return None;
        }
        let len = usize::try_from(to_blocks(end).checked_sub(at)?).ok()?;
        let mut blocks = AlignedBuf::zeroed(len);
        open.read_at_uncached(blocks.bytes_mut(), at).ok()?;
        Some(Bytes::from_owner(blocks))
    }
}

impl Extent {
    /// Returns the frame at `location`.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read`].
    pub fn read(&self, place: Place) -> Result<Frame, ReadError> {
        match self.held(place).map(Frame::parse) {
            Some(Ok(frame)) => Ok(frame),
            _ => self.reader.read_uncached(place),
        }
    }

    fn held(&self, place: Place) -> Option<Bytes> {
        let from = place.at.checked_sub(self.at).filter(|_| place.file == self.file)?;
        let from = usize::try_from(from).ok()?;
        let end = from.checked_add(place.len as usize).filter(|end| *end <= self.bytes.len())?;
        Some(self.bytes.slice(from..end))
    }
}
