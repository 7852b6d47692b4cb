//! Reuses the buffers of acknowledged batches. The kernel zeroes freshly allocated memory page by page, which costs
//! more than filling it.

use bytes::Bytes;

/// The pool's size limit. It can be small, because batches are acknowledged about as often as they are started.
const MOST: usize = 2 * 1024 * 1024;

/// A pool of buffers that each have capacity for one batch.
pub(super) struct Spare {
    buffers: Vec<Vec<u8>>,
    bytes: usize,
}

impl Spare {
    /// Creates a pool for batches of `bytes` bytes, capped at the server's batch size limit.
    pub(super) fn new(bytes: usize) -> Self {
        Self { buffers: Vec::new(), bytes: bytes.min(meridian_types::limits::BATCH_BYTES) }
    }

    /// Returns the size at which a batch moves into a pooled buffer. Its content is thus copied only once, and no batch
    /// occupies more than eight times its size.
    pub(super) fn from(&self) -> usize {
        self.bytes / 8
    }

    /// Returns an empty buffer, allocating one if the pool has none.
    pub(super) fn take(&mut self) -> Vec<u8> {
        self.buffers.pop().unwrap_or_else(|| Vec::with_capacity(self.bytes))
    }

    /// Returns a batch's buffer to the pool, if it has the right size and is not shared.
    pub(super) fn give(&mut self, batch: Bytes) {
        let is_enough = (self.buffers.len() + 1) * self.bytes > MOST;
        if is_enough || batch.len() < self.bytes / 2 || !batch.is_unique() {
            return;
        }
        let mut buffer = Vec::from(batch);
        if (self.bytes..=2 * self.bytes).contains(&buffer.capacity()) {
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
    fn memory_is_used_again_if_it_is_of_the_size_and_nobodys() {
        let mut spare = Spare::new(1000);
        let done = batch(1000, 900);
        let at = done.as_ptr();
        spare.give(done);
        let again = spare.take();
        assert_eq!((again.as_ptr(), again.len(), again.capacity()), (at, 0, 1000));

        let held = batch(1000, 900);
        spare.give(held.clone());
        spare.give(batch(1000, 100));
        spare.give(batch(999, 900));
        spare.give(batch(2001, 1900));
        assert!(spare.buffers.is_empty());
        assert_eq!(held[..], [7; 900]);

        (0..MOST / 900).for_each(|_| spare.give(batch(1000, 900)));
        assert_eq!(spare.buffers.len(), MOST / 1000);
    }
}
