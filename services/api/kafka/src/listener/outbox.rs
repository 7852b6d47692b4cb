//! Queues a Kafka client's responses for sending, in order. A response counts against the memory limit until its last
//! byte is written.

use std::any::Any;
use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes};

/// An encoded response.
pub(super) struct Response {
    /// The unsent bytes. No chunk is empty.
    chunks: VecDeque<Bytes>,
    /// Memory permits that the handler attached to the response, released on drop.
    _memory_permits: Vec<Box<dyn Any + Send + Sync>>,
}

impl Response {
    pub fn new(mut chunks: Vec<Bytes>, permits: Vec<Box<dyn Any + Send + Sync>>) -> Self {
        chunks.retain(|chunk| !chunk.is_empty());
        Self { chunks: chunks.into(), _memory_permits: permits }
    }
}

/// Queue of unsent responses. Its [`Buf`] implementation yields the bytes to write.
#[derive(Default)]
pub(super) struct ResponseQueue {
    responses: VecDeque<Response>,
    unsent_bytes: usize,
    /// Set while the writer may have buffered data.
    needs_flush: bool,
}

impl ResponseQueue {
    pub fn push(&mut self, response: Response) {
        self.needs_flush = true;
        self.unsent_bytes += response.chunks.iter().map(Bytes::len).sum::<usize>();
        self.responses.push_back(response);
    }

    /// Returns the number of responses not yet fully written.
    pub fn len(&self) -> usize {
        self.responses.len()
    }

    /// Whether all responses have been written and flushed.
    pub fn is_flushed(&self) -> bool {
        self.responses.is_empty() && !self.needs_flush
    }

    pub fn mark_flushed(&mut self) {
        self.needs_flush = false;
    }

    fn unsent_chunks(&self) -> impl Iterator<Item = &Bytes> {
        self.responses.iter().flat_map(|response| &response.chunks)
    }
}

impl Buf for ResponseQueue {
    fn remaining(&self) -> usize {
        self.unsent_bytes
    }

    fn chunk(&self) -> &[u8] {
        self.unsent_chunks().next().map_or(&[], |chunk| &chunk[..])
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut filled_slices = 0;
        for (slice, chunk) in slices.iter_mut().zip(self.unsent_chunks()) {
            *slice = IoSlice::new(chunk);
            filled_slices += 1;
        }
        filled_slices
    }

    fn advance(&mut self, mut count: usize) {
        self.unsent_bytes -= count;
        while let Some(response) = self.responses.front_mut() {
            while let Some(chunk) = response.chunks.front_mut() {
                if count < chunk.len() {
                    chunk.advance(count);
                    return;
                }
                count -= chunk.len();
                response.chunks.pop_front();
            }
            self.responses.pop_front();
        }
        debug_assert_eq!(self.unsent_bytes, 0, "an empty queue has no unsent bytes");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn releases_permits_with_last_byte_of_response() {
        let memory_guard = Arc::new(());
        let mut outbox = ResponseQueue::default();
        for chunks in [["a", "bc"], ["de", ""]] {
            outbox
                .push(Response::new(chunks.map(Bytes::from).to_vec(), vec![Box::new(memory_guard.clone())]));
        }
        let mut slices = [IoSlice::new(&[]); 4];
        assert_eq!((outbox.remaining(), outbox.chunks_vectored(&mut slices)), (5, 3));
        assert_eq!([&*slices[0], &*slices[1], &*slices[2]], [&b"a"[..], b"bc", b"de"]);
        outbox.advance(2);
        assert_eq!((outbox.chunk(), Arc::strong_count(&memory_guard)), (&b"c"[..], 3));
        outbox.advance(2);
        assert_eq!((outbox.chunk(), Arc::strong_count(&memory_guard)), (&b"e"[..], 2));
        outbox.advance(1);
        assert!(!outbox.is_flushed() && outbox.len() == 0);
        outbox.mark_flushed();
        assert!(outbox.is_flushed());
    }
}
