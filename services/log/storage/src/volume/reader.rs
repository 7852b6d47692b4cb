//! Reads frames from a volume by location.
//!
//! CRCs are checked on every read, and unsynced bytes are never returned.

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

/// Files are scanned in chunks, so that a round does not wait behind a whole-file read.
const SCANNED_AT_ONCE: usize = 1024 * 1024;

/// Reads frames from a volume on any thread, concurrently with the writer.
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
    /// Maximum size of one span read.
    pub const SPAN_BYTES_MAX: u64 = SPAN_MAX;

    pub(super) fn new(files: Arc<Files>, spans: Arc<Spans>, secret: Secret) -> Self {
        Self { files, spans, secret }
    }

    /// Returns each file's number and length in ascending order. The last file is still being written.
    pub fn all_files(&self) -> Vec<(u64, u64)> {
        self.files.all()
    }

    /// Stops serving reads from a released file. Returns whether no read is in progress.
    pub fn forget(&self, number: u64) -> bool {
        self.files.remove(number)
    }

    /// Reads all entries of a sealed file, bypassing the page cache. `None` if the file does not exist.
    ///
    /// # Errors
    /// Fails on an I/O error.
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

    /// Returns the span size in bytes. Spans start at multiples of this size.
    pub fn span_bytes(&self) -> u64 {
        self.spans.len
    }

    /// Returns the number of spans in memory.
    pub fn spans_held(&self) -> usize {
        self.spans.held()
    }

    pub(super) fn spans(&self) -> &Spans {
        &self.spans
    }

    pub(super) fn file(&self, number: u64) -> Option<Arc<VolumeFile>> {
        self.files.get(number)
    }

    /// Reads the frame at `location`.
    ///
    /// # Errors
    /// Fails on an I/O error, a corrupt frame, or a location outside the synced data.
    pub fn read(&self, place: Place) -> Result<Frame, ReadError> {
        self.read_by(place, |file, buf, at| file.read_at(buf, at))
    }

    /// Like [`VolumeReader::read`], but bypasses the page cache where possible, for verification.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read`].
    pub fn read_uncached(&self, place: Place) -> Result<Frame, ReadError> {
        self.read_by(place, |file, buf, at| file.read_at_uncached(buf, at))
    }

    /// Like [`VolumeReader::read`], but checks the frame's shard and seq. Use this for locations from the index.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read`], and [`ReadError::WrongFrame`].
    pub fn read_expecting(&self, place: Place, shard: ShardId, seq: Seq) -> Result<Frame, ReadError> {
        let frame = self.read(place)?;
        expect(frame.header, place, shard, seq).map(|()| frame)
    }

    /// Returns the newest file's number and synced length, which advance with every write.
    pub fn end(&self) -> (u64, u64) {
        self.files.last().map_or((0, 0), |file| (file.number(), file.synced()))
    }

    /// Returns the bytes stored in the volume, excluding spare files.
    pub fn stored_bytes(&self) -> u64 {
        self.files.synced_bytes()
    }

    /// Prefetches the next spans. Call this while processing the previous read.
    pub fn read_ahead(&self) {
        self.spans.read_ahead(|file| self.file(file));
    }

    /// Frees the span cache if it has not been used since the last call.
    pub fn forget_unused(&self) {
        self.spans.forget_unused();
    }

    /// Like [`VolumeReader::read_expecting`], but bypasses the page cache.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read_expecting`].
    pub fn read_expecting_uncached(
        &self,
        place: Place,
        shard: ShardId,
        seq: Seq,
    ) -> Result<Frame, ReadError> {
        let frame = self.read_uncached(place)?;
        expect(frame.header, place, shard, seq).map(|()| frame)
    }

    /// Reads only a frame's header, whose chain is valid even if the payload is damaged.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read_expecting`].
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
