//! Reading frames by place.
//!
//! In: places. Out: frames whose CRCs were checked on this very read. Must never serve bytes that are not synced.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use meridian_types::{Seq, ShardId};

use super::error::ReadError;
use super::files::{Files, VolumeFile};
use super::scan::ScannedFile;
use super::spans::{SPAN_MAX, Spans};
use crate::aligned::{AlignedBuf, BLOCK, to_blocks};
use crate::frame::{FRAME_HEADER_BYTES, FRAME_PAYLOAD_BYTES_MAX, Frame, FrameHeader};
use crate::identity::Secret;
use crate::place::Place;

/// A round is not to wait for a whole file.
const SCANNED_AT_ONCE: usize = 1024 * 1024;

/// Reads frames from a volume, from any thread, beside the writer.
#[derive(Clone)]
pub struct VolumeReader {
    files: Arc<Files>,
    spans: Arc<Spans>,
    secret: Secret,
}

impl std::fmt::Debug for VolumeReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VolumeReader").finish_non_exhaustive()
    }
}

impl VolumeReader {
    /// The most that is read at once by [`VolumeReader::by_spans`].
    pub const SPAN_BYTES_MAX: u64 = SPAN_MAX;

    /// Of a volume with files of that length.
    pub(super) fn new(files: Arc<Files>, spans: Arc<Spans>, secret: Secret) -> Self {
        Self { files, spans, secret }
    }

    /// The volume's files with how many bytes each has, rising; the last one is still written.
    pub fn all_files(&self) -> Vec<(u64, u64)> {
        self.files.all()
    }

    /// Reads a file no more: it was released, and is to be given back. Whether nobody is still reading it.
    pub fn forget(&self, number: u64) -> bool {
        self.files.remove(number)
    }

    /// Reads all entries of a file that is not written any more, past the page cache. None: there is no such file.
    ///
    /// # Errors
    /// The disk's.
    pub fn scan(&self, number: u64) -> io::Result<Option<ScannedFile>> {
        let Some(file) = self.files.get(number) else { return Ok(None) };
        let end = to_blocks(file.synced());
        let mut bytes = AlignedBuf::with_capacity(0);
        bytes.set_len(end as usize);
        for (part, at) in bytes.bytes_mut().chunks_mut(SCANNED_AT_ONCE).zip((0u64..).step_by(SCANNED_AT_ONCE))
        {
            file.read_at_uncached(part, at)?;
        }
        Ok(Some(ScannedFile::of(bytes.bytes(), &self.secret, number)))
    }

    /// How much of a file is read at once by [`VolumeReader::by_spans`], in bytes, from a multiple of itself on.
    pub fn span_bytes(&self) -> u64 {
        self.spans.len
    }

    /// How many parts of files [`VolumeReader::by_spans`] has in memory.
    pub fn spans_held(&self) -> usize {
        self.spans.held()
    }

    pub(super) fn spans(&self) -> &Spans {
        &self.spans
    }

    pub(super) fn file(&self, number: u64) -> Option<Arc<VolumeFile>> {
        self.files.get(number)
    }

    /// Reads the frame at a place.
    ///
    /// # Errors
    /// [`ReadError`]: the disk's, a damaged frame, or a place outside what is synced.
    pub fn read(&self, place: Place) -> Result<Frame, ReadError> {
        self.read_by(place, |file, buf, at| file.read_at(buf, at))
    }

    /// As [`VolumeReader::read`], but what the disk holds, past the page cache where the system can: for verification.
    ///
    /// # Errors
    /// As [`VolumeReader::read`].
    pub fn read_uncached(&self, place: Place) -> Result<Frame, ReadError> {
        self.read_by(place, |file, buf, at| file.read_at_uncached(buf, at))
    }

    /// As [`VolumeReader::read`], and refuses any frame but the one that the caller looks for. What comes from an index
    /// is read so.
    ///
    /// # Errors
    /// As [`VolumeReader::read`], and [`ReadError::Other`].
    pub fn read_expecting(&self, place: Place, shard: ShardId, seq: Seq) -> Result<Frame, ReadError> {
        let frame = self.read(place)?;
        expect(frame.header, place, shard, seq).map(|()| frame)
    }

    /// Where the volume ends: the number of its newest file, and how far that is synced. It moves with whatever is written.
    pub fn end(&self) -> (u64, u64) {
        self.files.last().map_or((0, 0), |file| (file.number(), file.synced()))
    }

    /// How many bytes the volume holds. Files that were made ahead are not counted.
    pub fn stored_bytes(&self) -> u64 {
        self.files.synced_bytes()
    }

    /// Has what follows in memory before [`VolumeReader::by_spans`] asks for it: to be called while what was read is used.
    pub fn read_ahead(&self) {
        self.spans.read_ahead(|file| self.file(file));
    }

    /// Gives back the memory of [`VolumeReader::by_spans`], if nothing was read so since the last time.
    pub fn forget_unused(&self) {
        self.spans.forget_unused();
    }

    /// [`VolumeReader::read_expecting`] past the page cache.
    ///
    /// # Errors
    /// As [`VolumeReader::read_expecting`].
    pub fn read_expecting_uncached(
        &self,
        place: Place,
        shard: ShardId,
        seq: Seq,
    ) -> Result<Frame, ReadError> {
        let frame = self.read_uncached(place)?;
        expect(frame.header, place, shard, seq).map(|()| frame)
    }

    /// Reads the header of the frame at a place alone: its chain stands even where its payload is damaged.
    ///
    /// # Errors
    /// As [`VolumeReader::read_expecting`].
    pub fn header_expecting(&self, place: Place, shard: ShardId, seq: Seq) -> Result<FrameHeader, ReadError> {
        let head = Place { len: FRAME_HEADER_BYTES as u32, ..place };
        let bytes = self.bytes(head, |file, buf, at| file.read_at(buf, at))?;
        let header = FrameHeader::decode(&bytes).map_err(|source| ReadError::Damaged { place, source })?;
        expect(header, place, shard, seq).map(|()| header)
    }

    fn read_by(
        &self,
        place: Place,
        read: impl FnOnce(&VolumeFile, &mut [u8], u64) -> io::Result<()>,
    ) -> Result<Frame, ReadError> {
        let bytes = self.bytes(place, read)?;
        Frame::parse(Bytes::from(bytes)).map_err(|source| ReadError::Damaged { place, source })
    }

    fn bytes(
        &self,
        place: Place,
        read: impl FnOnce(&VolumeFile, &mut [u8], u64) -> io::Result<()>,
    ) -> Result<Vec<u8>, ReadError> {
        let Some(file) = self.files.get(place.file) else {
            let was_removed = self.files.was_removed(place.file);
            return Err(if was_removed { ReadError::Released(place) } else { ReadError::Outside(place) });
        };
        let len = place.len as usize;
        let end = place.at.checked_add(len as u64).ok_or(ReadError::Outside(place))?;
        let plausible = FRAME_HEADER_BYTES..=FRAME_HEADER_BYTES + FRAME_PAYLOAD_BYTES_MAX;
        if place.at < BLOCK as u64 || end > file.synced() || !plausible.contains(&len) {
            return Err(ReadError::Outside(place));
        }
        let mut bytes = vec![0; len];
        read(&file, &mut bytes, place.at).map_err(|source| ReadError::Io { place, source })?;
        Ok(bytes)
    }
}

pub(super) fn expect(header: FrameHeader, place: Place, shard: ShardId, seq: Seq) -> Result<(), ReadError> {
    let (found_shard, found_seq) = (header.shard_id(), header.seq);
    if (found_shard, found_seq) == (shard, seq) {
        Ok(())
    } else {
        Err(ReadError::Other { place, shard, seq, found_shard, found_seq })
    }
}
