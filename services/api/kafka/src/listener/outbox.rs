//! Queues responses for a client, in order. A response's memory permits are held until its last byte is written.

use std::any::Any;
use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, BytesMut};

/// An encoded response.
pub(super) struct Response {
    pub bytes: BytesMut,
    /// Memory permits that the handler attached to the response, released on drop.
    pub _permits: Vec<Box<dyn Any + Send + Sync>>,
}

/// Queue of unsent responses. Its [`Buf`] implementation yields the bytes to write.
#[derive(Default)]
pub(super) struct Outbox {
    responses: VecDeque<Response>,
    /// Set while the writer may have buffered data.
    needs_flush: bool,
}

impl Outbox {
    pub fn push(&mut self, response: Response) {
        self.needs_flush = true;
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
}

impl Buf for Outbox {
    fn remaining(&self) -> usize {
        self.responses.iter().map(|response| response.bytes.len()).sum()
    }

    fn chunk(&self) -> &[u8] {
        self.responses.front().map_or(&[], |response| &response.bytes)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut filled_slices = 0;
        for (slice, response) in slices.iter_mut().zip(&self.responses) {
            *slice = IoSlice::new(&response.bytes);
            filled_slices += 1;
        }
        filled_slices
    }

    fn advance(&mut self, mut count: usize) {
        while let Some(response) = self.responses.front_mut() {
            let sent_bytes = count.min(response.bytes.len());
            response.bytes.advance(sent_bytes);
            count -= sent_bytes;
            if !response.bytes.is_empty() {
                return;
            }
            self.responses.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn releases_permits_with_last_byte_of_response() {
        let memory_guard = Arc::new(());
        let mut outbox = Outbox::default();
        for text in ["abc", "de"] {
            outbox.push(Response {
                bytes: text.as_bytes().into(),
                _permits: vec![Box::new(memory_guard.clone())],
            });
        }
        let mut slices = [IoSlice::new(&[]); 4];
        assert_eq!((outbox.remaining(), outbox.chunks_vectored(&mut slices)), (5, 2));
        assert_eq!([&*slices[0], &*slices[1]], [&b"abc"[..], b"de"]);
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
