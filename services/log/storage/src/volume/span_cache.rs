//! Caches spans (large aligned chunks of volume files), read with direct I/O, for readers that are far behind.
//!
//! A link reads one shard's frames and then the other shards' frames between them. The log is written with direct I/O,
//! so going through the page cache would fill, copy and discard each page. Unsynced data is never cached, and
//! [`SpanCache::evict_if_idle`] frees the memory.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

use super::file_cache::VolumeFile;
use crate::aligned::{AlignedBuf, BLOCK};

pub(super) const MAX_SPAN_BYTES: u64 = 2 * 1024 * 1024;
const MIN_SPANS_PER_FILE: u64 = 16;
/// Maximum number of cached spans, and of pooled buffers.
const MAX_CACHED_SPANS: usize = 6;

/// An LRU cache of fixed-size spans of volume files.
pub(super) struct SpanCache {
    /// Size of a span. Spans start at multiples of this size.
    pub span_bytes: u64,
    cached: Mutex<VecDeque<CachedSpan>>,
    buffers: Arc<Mutex<Vec<AlignedBuf>>>,
    /// File number and span number of the span to prefetch, which follows the most recently used one.
    prefetch_target: Mutex<Option<(u64, u64)>>,
    is_used: AtomicBool,
}

struct CachedSpan {
    file: u64,
    number: u64,
    /// Filled by the first reader while others wait. `None` if the read failed.
    bytes: Arc<OnceLock<Option<Bytes>>>,
}

impl SpanCache {
    /// Creates a cache for volume files of size `file_bytes`.
    pub fn new(file_bytes: u64) -> Self {
        let block = BLOCK as u64;
        let span_bytes = (file_bytes / MIN_SPANS_PER_FILE / block * block).clamp(block, MAX_SPAN_BYTES);
        let (cached, buffers, prefetch_target) = Default::default();
        Self { span_bytes, cached, buffers, prefetch_target, is_used: AtomicBool::new(false) }
    }

    /// Returns a span, or `None` if it is not fully synced or cannot be read.
    pub fn get(&self, file: u64, number: u64, volume_file: &VolumeFile) -> Option<Bytes> {
        let from = number.checked_mul(self.span_bytes)?;
        if from.checked_add(self.span_bytes)? > volume_file.synced_len() {
            return None;
        }
        self.is_used.store(true, Ordering::Relaxed);
        let bytes = {
            let mut cached = self.cached.lock();
            let position = cached.iter().position(|span| (span.file, span.number) == (file, number));
            let span = position.and_then(|index| cached.remove(index)).unwrap_or_else(|| CachedSpan {
                file,
                number,
                bytes: Arc::default(),
            });
            let bytes = Arc::clone(&span.bytes);
            cached.push_back(span);
            if cached.len() > MAX_CACHED_SPANS {
                cached.pop_front();
            }
            bytes
        };
        let read = bytes.get_or_init(|| self.read(volume_file, from)).clone();
        if read.is_none() {
            self.cached.lock().retain(|span| !Arc::ptr_eq(&span.bytes, &bytes));
        }
        read
    }

    /// Records that span `number` of `file` was read, so that the next span is prefetched.
    pub fn record_use(&self, file: u64, number: u64) {
        *self.prefetch_target.lock() = Some((file, number.saturating_add(1)));
    }

    /// Prefetches the span after the most recently used one, at most once. At the end of a file, that is the first span
    /// of the next file.
    pub fn read_ahead(&self, open: impl Fn(u64) -> Option<Arc<VolumeFile>>) {
        let Some((file, number)) = self.prefetch_target.lock().take() else { return };
        let contains_span = |open: &Arc<VolumeFile>| {
            number.saturating_add(1).saturating_mul(self.span_bytes) <= open.synced_len()
        };
        let (file, number, open) = match open(file).filter(contains_span) {
            Some(open) => (file, number, Some(open)),
            None => (file + 1, 0, open(file + 1)),
        };
        if let Some(open) = open {
            self.get(file, number, &open);
        }
    }

    /// Frees all memory if nothing was read since the last call.
    pub fn evict_if_idle(&self) {
        if !self.is_used.swap(false, Ordering::Relaxed) {
            self.cached.lock().clear();
            self.buffers.lock().clear();
        }
    }

    pub fn cached_count(&self) -> usize {
        self.cached.lock().len()
    }

    fn read(&self, volume_file: &VolumeFile, from: u64) -> Option<Bytes> {
        let buffer = self.buffers.lock().pop();
        let mut buffer = buffer.unwrap_or_else(|| AlignedBuf::zeroed(self.span_bytes as usize));
        volume_file.read_at_uncached(buffer.bytes_mut(), from).ok()?;
        Some(Bytes::from_owner(PooledBuffer { buffer: Some(buffer), pool: Arc::clone(&self.buffers) }))
    }
}

/// A buffer that returns to its pool when dropped, because faulting in fresh memory is slower than the disk read.
struct PooledBuffer {
    buffer: Option<AlignedBuf>,
    pool: Arc<Mutex<Vec<AlignedBuf>>>,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        self.buffer.as_ref().map_or(&[], AlignedBuf::bytes)
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let mut buffers = self.pool.lock();
        if buffers.len() < MAX_CACHED_SPANS {
            buffers.extend(self.buffer.take());
        }
    }
}
