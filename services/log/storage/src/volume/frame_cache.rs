//! Reads large frames with direct I/O, ahead of sequential readers, and briefly caches the verified frames.
//!
//! The log is mostly written with direct I/O, so older frames are not in the page cache, and filling the page cache
//! costs several times the CPU of a direct read. A frame therefore goes through the page cache only when a consumer
//! reads it from the disk a second time, which suggests that more consumers will follow. Small frames are
//! cached only from that second read.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};

use super::buffer_pool::BufferPool;
use super::error::ReadError;
use super::file_cache::VolumeFiles;
use super::shared_frames::SharedFrames;
use crate::aligned::{BLOCK_BYTES, round_up_to_block};
use crate::frame::{FRAME_HEADER_BYTES, Frame, MAX_FRAME_PAYLOAD_BYTES};
use crate::location::FrameLocation;

/// Smaller frames are read through the page cache, whose read-ahead combines them into fewer disk operations.
pub(super) const MIN_LARGE_FRAME_BYTES: u32 = 128 << 10;
/// Maximum total size of the frames that are cached or scheduled for read-ahead.
const FRAME_CACHE_CAPACITY_BYTES: u64 = 16 << 20;
/// Size of the table that recognises a repeated disk read.
const DISK_READ_HISTORY_LEN: usize = 8192;

/// The kind of reader, which determines whether the page cache is worth filling.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadPurpose {
    /// Any number of consumers may read the same frame.
    Delivery,
    /// Only a few mirrors and followers read the same frame.
    Replication,
}

pub(super) struct FrameCache {
    buffers: Arc<BufferPool>,
    /// The cached frames, oldest first.
    entries: Mutex<VecDeque<FrameCacheEntry>>,
    small_frames: RwLock<SharedFrames>,
    /// A hash table of the frame locations that were recently read from the disk for consumers. A new hash overwrites
    /// the one in its slot.
    disk_read_history: Mutex<Vec<u64>>,
}

/// The first thread that needs the frame loads it, while other threads wait. `None` if the read failed.
type LazyFrame = Arc<OnceLock<Option<Frame>>>;

struct FrameCacheEntry {
    location: FrameLocation,
    frame: LazyFrame,
    stage: CacheEntryStage,
    /// Whether the entry has been unused since the last call to [`FrameCache::evict_idle`].
    is_idle: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CacheEntryStage {
    /// Waiting for [`FrameCache::read_ahead`].
    Scheduled(ReadPurpose),
    /// Loaded or being loaded, but not yet requested by a reader.
    Prefetched,
    /// Returned to a reader. Only such entries are evicted to make room, so that many readers cannot evict each other's
    /// frames before using them.
    Used,
}

impl FrameCache {
    pub fn new(buffers: Arc<BufferPool>) -> Self {
        Self {
            buffers,
            entries: Mutex::default(),
            small_frames: RwLock::default(),
            disk_read_history: Mutex::new(vec![0; DISK_READ_HISTORY_LEN]),
        }
    }

    /// Returns the verified frame at `location`, or `None` if it cannot be read.
    pub fn get(&self, files: &VolumeFiles, location: FrameLocation, purpose: ReadPurpose) -> Option<Frame> {
        let slot = find_or_insert_cache_entry(&mut self.entries.lock(), location, CacheEntryStage::Used).map(
            |entry| {
                (entry.stage, entry.is_idle) = (CacheEntryStage::Used, false);
                Arc::clone(&entry.frame)
            },
        );
        slot.unwrap_or_default().get_or_init(|| self.load(files, location, purpose)).clone()
    }

    /// Returns a small frame from the cache, or else from `read`.
    pub fn get_small(
        &self,
        location: FrameLocation,
        read: impl FnOnce() -> Result<Frame, ReadError>,
    ) -> Result<Frame, ReadError> {
        if let Some(frame) = self.small_frames.read().get(location) {
            return Ok(frame);
        }
        let frame = read()?;
        if self.record_disk_read(location) {
            self.small_frames.write().insert(location, frame.clone());
        }
        Ok(frame)
    }

    /// Schedules a frame for [`Self::read_ahead`], unless it is already cached or the cache has no room.
    pub fn schedule_read_ahead(&self, location: FrameLocation, purpose: ReadPurpose) {
        find_or_insert_cache_entry(&mut self.entries.lock(), location, CacheEntryStage::Scheduled(purpose));
    }

    pub fn has_pending_read_ahead(&self) -> bool {
        self.entries.lock().iter().any(|entry| matches!(entry.stage, CacheEntryStage::Scheduled(_)))
    }

    /// Loads the scheduled frames. Concurrent calls share the work.
    pub fn read_ahead(&self, files: &VolumeFiles) {
        while let Some((location, purpose, slot)) = self.take_scheduled_read() {
            slot.get_or_init(|| self.load(files, location, purpose));
        }
    }

    /// Evicts the frames that were not used since the last call. Returns whether no large frame is left.
    pub fn evict_idle(&self) -> bool {
        self.small_frames.write().evict_older();
        let mut entries = self.entries.lock();
        entries.retain_mut(|entry| !std::mem::replace(&mut entry.is_idle, true));
        entries.is_empty()
    }

    fn take_scheduled_read(&self) -> Option<(FrameLocation, ReadPurpose, LazyFrame)> {
        self.entries.lock().iter_mut().find_map(|entry| {
            let CacheEntryStage::Scheduled(purpose) = entry.stage else { return None };
            entry.stage = CacheEntryStage::Prefetched;
            Some((entry.location, purpose, Arc::clone(&entry.frame)))
        })
    }

    /// Reads the whole blocks that contain a frame, and verifies the frame.
    fn load(&self, files: &VolumeFiles, location: FrameLocation, purpose: ReadPurpose) -> Option<Frame> {
        let (file, len) = (files.get(location.file_number)?, location.len as usize);
        let end_byte = location.byte_offset.checked_add(u64::from(location.len))?;
        if end_byte > file.synced_len() || len > FRAME_HEADER_BYTES + MAX_FRAME_PAYLOAD_BYTES {
            return None;
        }
        let start_in_block = location.byte_offset % BLOCK_BYTES as u64;
        let start_byte = location.byte_offset - start_in_block;
        let uses_page_cache = purpose == ReadPurpose::Delivery && self.record_disk_read(location);
        let blocks =
            self.buffers.fill_buffer((round_up_to_block(end_byte) - start_byte) as usize, |buffer| {
                if uses_page_cache {
                    file.read_at(buffer, start_byte)
                } else {
                    file.read_at_uncached(buffer, start_byte)
                }
            });
        Frame::parse(blocks.ok()?.slice(start_in_block as usize..start_in_block as usize + len)).ok()
    }

    /// Records a disk read of the frame, and returns whether the frame was also read recently.
    fn record_disk_read(&self, location: FrameLocation) -> bool {
        let mut hasher = DefaultHasher::new();
        location.hash(&mut hasher);
        let hash = hasher.finish();
        std::mem::replace(&mut self.disk_read_history.lock()[hash as usize % DISK_READ_HISTORY_LEN], hash)
            == hash
    }
}

/// Returns the entry for `location`, which is inserted at `stage` if it is missing. `None` if there is no room for it.
fn find_or_insert_cache_entry(
    entries: &mut VecDeque<FrameCacheEntry>,
    location: FrameLocation,
    stage: CacheEntryStage,
) -> Option<&mut FrameCacheEntry> {
    if let Some(index) = entries.iter().position(|entry| entry.location == location) {
        return entries.get_mut(index);
    }
    let size_of_entry = |entry: &FrameCacheEntry| u64::from(entry.location.len);
    let mut total_bytes = entries.iter().map(size_of_entry).sum::<u64>() + u64::from(location.len);
    while total_bytes > FRAME_CACHE_CAPACITY_BYTES {
        let oldest_used = entries.iter().position(|entry| entry.stage == CacheEntryStage::Used)?;
        total_bytes -= size_of_entry(&entries.remove(oldest_used)?);
    }
    entries.push_back(FrameCacheEntry { location, frame: LazyFrame::default(), stage, is_idle: false });
    entries.back_mut()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_evicts_only_used_frames() {
        let location = |file_number| FrameLocation { file_number, byte_offset: 4096, len: 4 << 20 };
        let mut entries = VecDeque::new();
        let stages = [
            CacheEntryStage::Prefetched,
            CacheEntryStage::Used,
            CacheEntryStage::Prefetched,
            CacheEntryStage::Used,
        ];
        for (file_number, stage) in (0..).zip(stages) {
            assert!(find_or_insert_cache_entry(&mut entries, location(file_number), stage).is_some());
        }
        let scheduled = CacheEntryStage::Scheduled(ReadPurpose::Delivery);
        let inserted = [4, 5, 6]
            .map(|file| find_or_insert_cache_entry(&mut entries, location(file), scheduled).is_some());
        assert_eq!(inserted, [true, true, false]);
        assert_eq!(entries.iter().map(|entry| entry.location.file_number).collect::<Vec<_>>(), [0, 2, 4, 5]);
    }
}
