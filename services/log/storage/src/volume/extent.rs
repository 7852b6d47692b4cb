//! Reading many frames that lie one behind the other, for whoever reads everything.
//!
//! In: the first and the last place. Out: frames whose CRCs were checked on this very read, of bytes that were read from the disk once
//! for all of them. Must never make of an extent that cannot be read more than one try: what is wrong with a frame is found out by reading
//! it alone.

use bytes::Bytes;

use super::error::ReadError;
use super::reader::VolumeReader;
use crate::aligned::{AlignedBuf, BLOCK, to_blocks};
use crate::frame::Frame;
use crate::place::Place;

/// What lies between two places of a file: [`VolumeReader::extent`].
pub struct Extent {
    reader: VolumeReader,
    file: u64,
    at: u64,
    /// None where the disk did not give it.
    bytes: Bytes,
}

impl VolumeReader {
    /// Reads at once what lies from the beginning of one frame to the end of another behind it in the same file, past the page cache where
    /// the system can.
    pub fn extent(&self, first: Place, last: Place) -> Extent {
        let at = first.at / BLOCK as u64 * BLOCK as u64;
        let end = last.at.saturating_add(u64::from(last.len));
        let bytes = self.blocks(first.file, at, end).unwrap_or_default();
        Extent { reader: self.clone(), file: first.file, at, bytes }
    }

    /// Whole blocks of what is synced of a file.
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
    /// The frame at a place.
    ///
    /// # Errors
    /// As [`VolumeReader::read`].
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
