//! Caches spans (large aligned chunks of volume files), read with direct I/O, for readers that are far behind.
//!
//! Shards are interleaved in a file, and a mirror link reads one shard after another, so each span is used several
//! times. The page cache would not help: the log is written with direct I/O, so each page would have to be read from
//! disk, copied and then discarded. Unsynced data is never cached, and [`FileSpanCache::evict_if_idle`] frees the memory.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

use super::buffer_pool::BufferPool;
use super::file_cache::VolumeFile;
use crate::aligned::BLOCK_BYTES;

pub(super) const MAX_FILE_SPAN_BYTES: u64 = 2 * 1024 * 1024;
const MIN_CACHE_SPANS_PER_FILE: u64 = 16;
/// Maximum number of spans (fixed-size parts of volume files) in the cache.
const MAX_CACHED_FILE_SPANS: usize = 6;

/// An LRU cache of fixed-size spans of volume files.
pub(super) struct FileSpanCache {
    /// Size of a span. Spans start at multiples of this size.
    pub span_bytes: u64,
    cached_spans: Mutex<VecDeque<CachedFileSpan>>,
    buffer_pool: Arc<BufferPool>,
    /// File number and span number of the span to prefetch, which follows the most recently used one.
    span_to_prefetch: Mutex<Option<(u64, u64)>>,
    is_recently_used: AtomicBool,
}

struct CachedFileSpan {
    file_number: u64,
    span_number: u64,
    /// The span's contents. The first reader loads the span while other readers wait. `None` if the read failed.
    bytes: Arc<OnceLock<Option<Bytes>>>,
}

impl FileSpanCache {
    /// Creates a cache for volume files of size `file_bytes`.
    pub fn new(file_bytes: u64, buffer_pool: Arc<BufferPool>) -> Self {
        let block_bytes = BLOCK_BYTES as u64;
        let span_bytes = (file_bytes / MIN_CACHE_SPANS_PER_FILE / block_bytes * block_bytes)
            .clamp(block_bytes, MAX_FILE_SPAN_BYTES);
        let (cached_spans, span_to_prefetch) = Default::default();
        Self {
            span_bytes,
            cached_spans,
            buffer_pool,
            span_to_prefetch,
            is_recently_used: AtomicBool::new(false),
        }
    }

    /// Returns a span (an aligned chunk of a volume file), or `None` if it is not fully synced or cannot be read.
    pub fn get(&self, file_number: u64, span_number: u64, volume_file: &VolumeFile) -> Option<Bytes> {
        let start_byte = span_number.checked_mul(self.span_bytes)?;
        if start_byte.checked_add(self.span_bytes)? > volume_file.synced_len() {
            return None;
        }
        self.is_recently_used.store(true, Ordering::Relaxed);
        let bytes = {
            let mut cached_spans = self.cached_spans.lock();
            let cache_index = cached_spans
                .iter()
                .position(|span| (span.file_number, span.span_number) == (file_number, span_number));
            let span = cache_index
                .and_then(|index| cached_spans.remove(index))
                .unwrap_or_else(|| CachedFileSpan { file_number, span_number, bytes: Arc::default() });
            let bytes = Arc::clone(&span.bytes);
            cached_spans.push_back(span);
            if cached_spans.len() > MAX_CACHED_FILE_SPANS {
                cached_spans.pop_front();
            }
            bytes
        };
        let span_data = bytes.get_or_init(|| self.read_span_from_disk(volume_file, start_byte)).clone();
        if span_data.is_none() {
            self.cached_spans.lock().retain(|span| !Arc::ptr_eq(&span.bytes, &bytes));
        }
        span_data
    }

    /// Records that span `number` of `file` was read, so that the next span is prefetched.
    pub fn record_use(&self, file: u64, number: u64) {
        *self.span_to_prefetch.lock() = Some((file, number.saturating_add(1)));
    }

    /// Prefetches, at most once, the span that follows the most recently used span. At the end of a file, prefetches
    /// the first span of the next file.
    pub fn read_ahead(&self, open: impl Fn(u64) -> Option<Arc<VolumeFile>>) {
        let Some((file, number)) = self.span_to_prefetch.lock().take() else { return };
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

    /// Evicts all spans if nothing was read since the last call, and returns whether it did.
    pub fn evict_if_idle(&self) -> bool {
        let is_idle = !self.is_recently_used.swap(false, Ordering::Relaxed);
        if is_idle {
            self.cached_spans.lock().clear();
        }
        is_idle
    }

    pub fn cached_count(&self) -> usize {
        self.cached_spans.lock().len()
    }

    fn read_span_from_disk(&self, volume_file: &VolumeFile, start_byte: u64) -> Option<Bytes> {
        let read_span = |buffer: &mut [u8]| volume_file.read_at_uncached(buffer, start_byte);
        self.buffer_pool.fill_buffer(self.span_bytes as usize, read_span).ok()
    }
}
