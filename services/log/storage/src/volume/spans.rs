//! Caches large spans of volume files, read with direct I/O, for readers that are far behind.
//!
//! A link reads one shard's frames and then the other shards' frames between them. The log is written with direct I/O,
//! so going through the page cache would fill, copy and discard each page. Unsynced data is never cached, and
//! [`SpanCache::evict_if_idle`] frees the memory.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

use super::files::VolumeFile;
use crate::aligned::{AlignedBuf, BLOCK};

pub(super) const SPAN_MAX: u64 = 2 * 1024 * 1024;
const SPANS_OF_A_FILE: u64 = 16;
/// Maximum number of cached spans, and of pooled buffers.
const HELD_MAX: usize = 6;

/// An LRU cache of fixed-size spans of volume files.
pub(super) struct Spans {
    /// Size of a span. Spans start at multiples of this size.
    pub len: u64,
    held: Mutex<VecDeque<Held>>,
    buffers: Arc<Mutex<Vec<AlignedBuf>>>,
    /// File and number of the span after the most recently used one.
    next: Mutex<Option<(u64, u64)>>,
    is_used: AtomicBool,
}

struct Held {
    file: u64,
    number: u64,
    /// Filled by the first reader while others wait. `None` if the read failed.
    bytes: Arc<OnceLock<Option<Bytes>>>,
}

impl Spans {
    /// Creates a cache for volume files of size `file_bytes`.
    pub fn of(file_bytes: u64) -> Self {
        let block = BLOCK as u64;
        let len = (file_bytes / SPANS_OF_A_FILE / block * block).clamp(block, SPAN_MAX);
        let (held, buffers, next) = Default::default();
        Self { len, held, buffers, next, is_used: AtomicBool::new(false) }
    }

    /// Returns a span, or `None` if it is not fully synced or cannot be read.
    pub fn get(&self, file: u64, number: u64, open: &VolumeFile) -> Option<Bytes> {
        let from = number.checked_mul(self.len)?;
        if from.checked_add(self.len)? > open.synced() {
            return None;
        }
        self.is_used.store(true, Ordering::Relaxed);
        let bytes = {
            let mut held = self.held.lock();
            let known = held.iter().position(|span| (span.file, span.number) == (file, number));
            let span = known.and_then(|at| held.remove(at)).unwrap_or_else(|| Held {
                file,
                number,
                bytes: Arc::default(),
            });
            let bytes = Arc::clone(&span.bytes);
            held.push_back(span);
            if held.len() > HELD_MAX {
                held.pop_front();
            }
            bytes
        };
        let read = bytes.get_or_init(|| self.read(open, from)).clone();
        if read.is_none() {
            self.held.lock().retain(|span| !Arc::ptr_eq(&span.bytes, &bytes));
        }
        read
    }

    /// Marks the span after this one as the prefetch target.
    pub fn used(&self, file: u64, number: u64) {
        *self.next.lock() = Some((file, number.saturating_add(1)));
    }

    /// Prefetches the span after the most recently used one, at most once. At the end of a file, that is the first span
    /// of the next file.
    pub fn read_ahead(&self, open: impl Fn(u64) -> Option<Arc<VolumeFile>>) {
        let Some((file, number)) = self.next.lock().take() else { return };
        let is_in =
            |open: &Arc<VolumeFile>| number.saturating_add(1).saturating_mul(self.len) <= open.synced();
        let (file, number, open) = match open(file).filter(is_in) {
            Some(open) => (file, number, Some(open)),
            None => (file + 1, 0, open(file + 1)),
        };
        if let Some(open) = open {
            self.get(file, number, &open);
        }
    }

    /// Frees all memory if nothing was read since the last call.
    pub fn forget_unused(&self) {
        if !self.is_used.swap(false, Ordering::Relaxed) {
            self.held.lock().clear();
            self.buffers.lock().clear();
        }
    }

    pub fn held(&self) -> usize {
        self.held.lock().len()
    }

    fn read(&self, open: &VolumeFile, from: u64) -> Option<Bytes> {
        let buffer = self.buffers.lock().pop();
        let mut buffer = buffer.unwrap_or_else(|| AlignedBuf::zeroed(self.len as usize));
        open.read_at_uncached(buffer.bytes_mut(), from).ok()?;
        Some(Bytes::from_owner(Lent { buffer: Some(buffer), to: Arc::clone(&self.buffers) }))
    }
}

/// A buffer that returns to its pool when dropped, because faulting in fresh memory is slower than the disk read.
struct Lent {
    buffer: Option<AlignedBuf>,
    to: Arc<Mutex<Vec<AlignedBuf>>>,
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        self.buffer.as_ref().map_or(&[], AlignedBuf::bytes)
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let mut buffers = self.to.lock();
        if buffers.len() < HELD_MAX {
            buffers.extend(self.buffer.take());
        }
    }
}
