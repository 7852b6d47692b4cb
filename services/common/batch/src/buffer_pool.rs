//! Reuses the buffers of acknowledged batches. A new buffer is expensive: the kernel zeroes freshly allocated memory
//! page by page, which takes longer than writing the batch into the buffer.

use bytes::Bytes;

/// The maximum total size of the pooled buffers. A node acknowledges all batches of a disk write at once, so the pool
/// must hold all of their buffers until new batches reuse them.
const MAX_POOL_BYTES: usize = 8 * 1024 * 1024;

/// A pool of buffers that each have capacity for one batch.
pub struct BufferPool {
    buffers: Vec<Vec<u8>>,
    bytes_per_buffer: usize,
}

impl BufferPool {
    /// Creates a pool for batches of `bytes` bytes, capped at the server's batch size limit.
    pub fn new(bytes: usize) -> Self {
        Self { buffers: Vec::new(), bytes_per_buffer: bytes.min(meridian_types::limits::BATCH_BYTES) }
    }

    /// Returns the size at which a growing batch moves into a pooled buffer. With this threshold, a batch is copied
    /// only once, and its buffer is at most eight times as large as the batch.
    pub fn min_pooled_batch_bytes(&self) -> usize {
        self.bytes_per_buffer / 8
    }

    /// Returns an empty buffer, allocating one if the pool has none.
    pub fn take(&mut self) -> Vec<u8> {
        self.buffers.pop().unwrap_or_else(|| Vec::with_capacity(self.bytes_per_buffer))
    }

    /// Returns a batch's buffer to the pool, if it has the right size and is not shared.
    pub fn recycle(&mut self, batch: Bytes) {
        let is_full = (self.buffers.len() + 1) * self.bytes_per_buffer > MAX_POOL_BYTES;
        if is_full || batch.len() < self.bytes_per_buffer / 2 || !batch.is_unique() {
            return;
        }
        let mut buffer = Vec::from(batch);
        if (self.bytes_per_buffer..=2 * self.bytes_per_buffer).contains(&buffer.capacity()) {
            buffer.clear();
            self.buffers.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(capacity: usize, len: usize) -> Bytes {
        let mut buffer = Vec::with_capacity(capacity);
        buffer.resize(len, 7);
        buffer.into()
    }

    #[test]
    fn reuses_only_unshared_buffers_of_matching_size() {
        let mut pool = BufferPool::new(1000);
        let acked_batch = batch(1000, 900);
        let address = acked_batch.as_ptr();
        pool.recycle(acked_batch);
        let reused_buffer = pool.take();
        assert_eq!(
            (reused_buffer.as_ptr(), reused_buffer.len(), reused_buffer.capacity()),
            (address, 0, 1000)
        );

        let shared_batch = batch(1000, 900);
        pool.recycle(shared_batch.clone());
        pool.recycle(batch(1000, 100));
        pool.recycle(batch(999, 900));
        pool.recycle(batch(2001, 1900));
        assert!(pool.buffers.is_empty());
        assert_eq!(shared_batch[..], [7; 900]);

        (0..MAX_POOL_BYTES / 900).for_each(|_| pool.recycle(batch(1000, 900)));
        assert_eq!(pool.buffers.len(), MAX_POOL_BYTES / 1000);
    }
}
