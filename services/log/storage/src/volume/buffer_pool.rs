//! Reuses block-aligned read buffers, because the page faults of newly allocated memory take longer than a disk read.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::aligned::AlignedBuf;

/// Maximum total size of the unused buffers.
const MAX_TOTAL_IDLE_BUFFER_BYTES: usize = 12 << 20;

/// The unused buffers, least recently used first.
#[derive(Default)]
pub(super) struct BufferPool(Mutex<VecDeque<AlignedBuf>>);

impl BufferPool {
    /// Returns `len` bytes that `fill` has written. Their buffer is at most a quarter larger, and returns to the pool
    /// when the last slice of it is dropped. `fill` must overwrite every byte, because the buffer holds earlier data.
    pub fn fill_buffer(
        self: &Arc<Self>,
        len: usize,
        fill: impl FnOnce(&mut [u8]) -> io::Result<()>,
    ) -> io::Result<Bytes> {
        // Round a new buffer's size up by at most an eighth, so that it also fits slightly larger reads.
        let allocate = || AlignedBuf::zeroed(len.next_multiple_of(len.next_power_of_two().div_ceil(16)));
        let mut buffer = self.take(len).unwrap_or_else(allocate);
        fill(&mut buffer.bytes_mut()[..len])?;
        Ok(Bytes::from_owner(PooledBuffer { buffer: Some(buffer), pool: Arc::clone(self) }).slice(..len))
    }

    /// Frees the unused buffers.
    pub fn clear(&self) {
        self.0.lock().clear();
    }

    fn take(&self, len: usize) -> Option<AlignedBuf> {
        let mut buffers = self.0.lock();
        let index = buffers.iter().rposition(|buffer| (len..=len + len / 4).contains(&buffer.len()))?;
        buffers.remove(index)
    }
}

/// A buffer that returns to its pool when dropped.
struct PooledBuffer {
    buffer: Option<AlignedBuf>,
    pool: Arc<BufferPool>,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        self.buffer.as_ref().map_or(&[], AlignedBuf::bytes)
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let mut buffers = self.pool.0.lock();
        buffers.extend(self.buffer.take());
        while buffers.iter().map(AlignedBuf::len).sum::<usize>() > MAX_TOTAL_IDLE_BUFFER_BYTES {
            buffers.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_filled(pool: &Arc<BufferPool>, len: usize, value: u8) -> Bytes {
        let fill = |buffer: &mut [u8]| {
            buffer.fill(value);
            Ok(())
        };
        pool.fill_buffer(len, fill).unwrap()
    }

    #[test]
    fn reuses_only_released_buffers_of_similar_size() {
        let pool = Arc::<BufferPool>::default();
        let first = read_filled(&pool, 100_000, 1);
        let (first_address, slice) = (first.as_ptr(), first.slice(..10));
        drop(first);
        let second = read_filled(&pool, 100_000, 2);
        assert_eq!((&slice[..], second.len()), (&[1; 10][..], 100_000));
        drop(slice);
        assert_ne!(read_filled(&pool, 50_000, 3).as_ptr(), first_address);
        let reused = read_filled(&pool, 99_000, 4);
        assert_eq!((reused.as_ptr(), reused.len()), (first_address, 99_000));
    }

    #[test]
    fn limits_idle_memory() {
        let pool = Arc::<BufferPool>::default();
        drop([0; 4].map(|value| read_filled(&pool, 4 << 20, value)));
        assert_eq!(pool.0.lock().len(), MAX_TOTAL_IDLE_BUFFER_BYTES / (4 << 20));
    }
}
