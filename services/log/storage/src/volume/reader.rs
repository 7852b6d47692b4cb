//! Reads frames from a volume by location.
//!
//! CRCs are checked on every read from the disk, and unsynced bytes are never returned.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use meridian_types::{Seq, ShardId};

use super::buffer_pool::BufferPool;
use super::error::ReadError;
use super::file_cache::{VolumeFile, VolumeFiles};
use super::frame_cache::{FrameCache, MIN_LARGE_FRAME_BYTES, ReadPurpose};
use super::mark::VolumeMarkFile;
use super::scan::ScannedFile;
use super::scan_window::ScanWindow;
use super::span_cache::{FileSpanCache, MAX_FILE_SPAN_BYTES};
use crate::aligned::BLOCK_BYTES;
use crate::frame::{FRAME_HEADER_BYTES, Frame, FrameHeader, MAX_FRAME_HEADER_BYTES, MAX_FRAME_PAYLOAD_BYTES};
use crate::identity::VolumeCrcSecret;
use crate::io_scheduler::IoScheduler;
use crate::location::FrameLocation;

/// The memory and the schedule that all readers of a volume share.
pub(super) struct ReadCaches {
    file_spans: FileSpanCache,
    frames: FrameCache,
    buffers: Arc<BufferPool>,
    scheduler: Arc<IoScheduler>,
}

impl ReadCaches {
    /// Creates empty caches for volume files of size `file_bytes`.
    pub fn new(file_bytes: u64) -> Self {
        let buffers = Arc::<BufferPool>::default();
        let file_spans = FileSpanCache::new(file_bytes, Arc::clone(&buffers));
        Self { file_spans, frames: FrameCache::new(Arc::clone(&buffers)), buffers, scheduler: Arc::default() }
    }
}

/// Reads frames from a volume on any thread, concurrently with the writer.
#[derive(Clone)]
pub struct VolumeReader {
    files: Arc<VolumeFiles>,
    caches: Arc<ReadCaches>,
    pub(super) crc_secret: VolumeCrcSecret,
    mark_file: Arc<VolumeMarkFile>,
}

impl std::fmt::Debug for VolumeReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VolumeReader").finish_non_exhaustive()
    }
}

impl VolumeReader {
    /// Maximum size of a span, the aligned chunk of a file that is read and cached as a unit.
    pub const MAX_FILE_SPAN_BYTES: u64 = MAX_FILE_SPAN_BYTES;
    /// Minimum size of a frame that is read with direct I/O, and can be read ahead.
    pub const MIN_LARGE_FRAME_BYTES: u32 = MIN_LARGE_FRAME_BYTES;

    pub(super) fn new(
        files: Arc<VolumeFiles>,
        caches: Arc<ReadCaches>,
        crc_secret: VolumeCrcSecret,
        mark_file: Arc<VolumeMarkFile>,
    ) -> Self {
        Self { files, caches, crc_secret, mark_file }
    }

    /// Returns the file with the volume's high-water mark.
    pub fn mark_file(&self) -> Arc<VolumeMarkFile> {
        Arc::clone(&self.mark_file)
    }

    /// Returns the scheduler of this volume's background work.
    pub fn scheduler(&self) -> &Arc<IoScheduler> {
        &self.caches.scheduler
    }

    /// Returns each file's number and length in ascending order. The last file is still being written.
    pub fn file_numbers_and_lengths(&self) -> Vec<(u64, u64)> {
        self.files.synced_lengths()
    }

    /// Stops serving reads from a volume file that is about to be removed. Returns `true` if no read of the file is
    /// still in progress.
    pub fn remove_file(&self, number: u64) -> bool {
        self.files.remove(number)
    }

    /// Reads all entries of a sealed file, as background work that bypasses the page cache. `None` if the file does not
    /// exist. Large payloads are not read, and count as intact.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn scan(&self, number: u64) -> io::Result<Option<ScannedFile>> {
        self.scan_up_to(number, usize::MAX)
    }

    /// Like [`Self::scan`], but also returns `None` once the file proves to have more than `max_entries`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn scan_up_to(&self, number: u64, max_entries: usize) -> io::Result<Option<ScannedFile>> {
        let Some(file) = self.files.get(number) else { return Ok(None) };
        ScannedFile::skim(ScanWindow::new(&file, self.scheduler()), &self.crc_secret, number, max_entries)
    }

    /// Returns the size in bytes of a span, the unit in which the span cache reads volume files. Spans start at
    /// multiples of this size.
    pub fn file_span_bytes(&self) -> u64 {
        self.caches.file_spans.span_bytes
    }

    /// Returns the number of spans (aligned chunks of a file) that are cached in memory.
    pub fn cached_file_span_count(&self) -> usize {
        self.caches.file_spans.cached_count()
    }

    pub(super) fn file_span_cache(&self) -> &FileSpanCache {
        &self.caches.file_spans
    }

    pub(super) fn file(&self, number: u64) -> Option<Arc<VolumeFile>> {
        self.files.get(number)
    }

    /// Reads the frame at `location`.
    ///
    /// # Errors
    /// Fails on an I/O error, a corrupt frame, or a location outside the synced data.
    pub fn read(&self, location: FrameLocation) -> Result<Frame, ReadError> {
        self.read_frame_with(location, |file, buf, byte_offset| file.read_at(buf, byte_offset))
    }

    /// Like [`VolumeReader::read`], but bypasses the page cache where possible, for verification.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read`].
    pub fn read_uncached(&self, location: FrameLocation) -> Result<Frame, ReadError> {
        self.read_frame_with(location, |file, buf, byte_offset| file.read_at_uncached(buf, byte_offset))
    }

    /// Like [`VolumeReader::read`], but checks the frame's shard and seq. Use this for locations from the index.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read`], and [`ReadError::WrongFrame`].
    pub fn read_expected_frame(
        &self,
        location: FrameLocation,
        shard: ShardId,
        seq: Seq,
    ) -> Result<Frame, ReadError> {
        let frame = self.read(location)?;
        check_shard_and_seq(frame.header, location, shard, seq).map(|()| frame)
    }

    /// Like [`VolumeReader::read_expected_frame`], but uses the frame cache, and reads a large frame with direct I/O.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read_expected_frame`].
    pub fn read_cached_frame(
        &self,
        location: FrameLocation,
        shard: ShardId,
        seq: Seq,
        purpose: ReadPurpose,
    ) -> Result<Frame, ReadError> {
        let frame = if location.len >= MIN_LARGE_FRAME_BYTES {
            // If the cache fails to load the frame, a normal read returns it or reports the error.
            self.caches.frames.get(&self.files, location, purpose).map_or_else(|| self.read(location), Ok)
        } else if purpose == ReadPurpose::Delivery {
            self.caches.frames.get_small(location, || self.read(location))
        } else {
            self.read(location)
        }?;
        check_shard_and_seq(frame.header, location, shard, seq).map(|()| frame)
    }

    /// Schedules a frame for [`VolumeReader::read_scheduled_frames`], if it is large and the frame cache has room.
    pub fn schedule_read_ahead(&self, location: FrameLocation, purpose: ReadPurpose) {
        if location.len >= MIN_LARGE_FRAME_BYTES {
            self.caches.frames.schedule_read_ahead(location, purpose);
        }
    }

    pub fn has_pending_read_ahead(&self) -> bool {
        self.caches.frames.has_pending_read_ahead()
    }

    /// Reads and verifies the scheduled frames, so that [`VolumeReader::read_cached_frame`] finds them in memory.
    pub fn read_scheduled_frames(&self) {
        self.caches.frames.read_ahead(&self.files);
    }

    /// Returns the newest file's number and synced length, which advance with every write.
    pub fn write_position(&self) -> (u64, u64) {
        self.files.current_file().map_or((0, 0), |file| (file.file_number(), file.synced_len()))
    }

    /// Returns the bytes stored in the volume, excluding spare files.
    pub fn stored_bytes(&self) -> u64 {
        self.files.synced_bytes()
    }

    /// Prefetches the next span (a large aligned chunk of a volume file). Call this while processing the previous read.
    pub fn prefetch_next_file_span(&self) {
        self.caches.file_spans.read_ahead(|file| self.file(file));
    }

    /// Frees the cached spans and frames that were not used since the last call.
    pub fn evict_idle_file_spans(&self) {
        let (has_no_spans, has_no_frames) =
            (self.caches.file_spans.evict_if_idle(), self.caches.frames.evict_idle());
        if has_no_spans && has_no_frames {
            self.caches.buffers.clear();
        }
    }

    /// Like [`VolumeReader::read_expected_frame`], but bypasses the page cache.
    ///
    /// # Errors
    /// Fails if the frame cannot be read, or with [`ReadError::WrongFrame`] if it has another shard or seq.
    pub fn read_expected_frame_uncached(
        &self,
        location: FrameLocation,
        shard: ShardId,
        seq: Seq,
    ) -> Result<Frame, ReadError> {
        let frame = self.read_uncached(location)?;
        check_shard_and_seq(frame.header, location, shard, seq).map(|()| frame)
    }

    /// Reads only a frame's header, whose chain hash is valid even if the payload is damaged.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read_expected_frame`].
    pub fn read_expected_header(
        &self,
        location: FrameLocation,
        shard: ShardId,
        seq: Seq,
    ) -> Result<FrameHeader, ReadError> {
        let header_location =
            FrameLocation { len: location.len.min(MAX_FRAME_HEADER_BYTES as u32), ..location };
        let bytes =
            self.read_bytes(header_location, |file, buf, byte_offset| file.read_at(buf, byte_offset))?;
        let header = FrameHeader::decode(&bytes).map_err(|source| ReadError::Damaged { location, source })?;
        check_shard_and_seq(header, location, shard, seq).map(|()| header)
    }

    fn read_frame_with(
        &self,
        location: FrameLocation,
        read: impl FnOnce(&VolumeFile, &mut [u8], u64) -> io::Result<()>,
    ) -> Result<Frame, ReadError> {
        let bytes = self.read_bytes(location, read)?;
        Frame::parse(Bytes::from(bytes)).map_err(|source| ReadError::Damaged { location, source })
    }

    fn read_bytes(
        &self,
        location: FrameLocation,
        read: impl FnOnce(&VolumeFile, &mut [u8], u64) -> io::Result<()>,
    ) -> Result<Vec<u8>, ReadError> {
        let unless_released = |error| {
            if self.files.was_removed(location.file_number) {
                ReadError::FileReleased(location)
            } else {
                error
            }
        };
        let file = self.files.get(location.file_number);
        let file = file.ok_or_else(|| unless_released(ReadError::OutOfBounds(location)))?;
        let frame_len = location.len as usize;
        let end_byte =
            location.byte_offset.checked_add(frame_len as u64).ok_or(ReadError::OutOfBounds(location))?;
        let valid_lengths = FRAME_HEADER_BYTES..=FRAME_HEADER_BYTES + MAX_FRAME_PAYLOAD_BYTES;
        if location.byte_offset < BLOCK_BYTES as u64
            || end_byte > file.synced_len()
            || !valid_lengths.contains(&frame_len)
        {
            return Err(ReadError::OutOfBounds(location));
        }
        let mut bytes = vec![0; frame_len];
        read(&file, &mut bytes, location.byte_offset)
            .map_err(|source| unless_released(ReadError::Io { location, source }))?;
        Ok(bytes)
    }
}

pub(super) fn check_shard_and_seq(
    header: FrameHeader,
    location: FrameLocation,
    expected_shard: ShardId,
    expected_seq: Seq,
) -> Result<(), ReadError> {
    let (found_shard, found_seq) = (header.shard_id(), header.seq);
    if (found_shard, found_seq) == (expected_shard, expected_seq) {
        Ok(())
    } else {
        Err(ReadError::WrongFrame { location, expected_shard, expected_seq, found_shard, found_seq })
    }
}
