//! Queues responses for a client, in order. A response's memory permits are held until its last byte is written.

use std::any::Any;
use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, BytesMut};

/// An encoded response.
pub(super) struct Answer {
    pub bytes: BytesMut,
    /// Memory permits that the handler attached to the response, released on drop.
    pub _held: Vec<Box<dyn Any + Send + Sync>>,
}

/// Queue of unsent responses. Its [`Buf`] implementation yields the bytes to write.
#[derive(Default)]
pub(super) struct Outbox {
    answers: VecDeque<Answer>,
    /// Set while the writer may have buffered data.
    is_held_back: bool,
}

impl Outbox {
    pub fn push(&mut self, answer: Answer) {
        self.is_held_back = true;
        self.answers.push_back(answer);
    }

    /// Returns the number of responses not yet fully written.
    pub fn len(&self) -> usize {
        self.answers.len()
    }

    /// Whether all responses have been written and flushed.
    pub fn is_done(&self) -> bool {
        self.answers.is_empty() && !self.is_held_back
    }

    pub fn flushed(&mut self) {
        self.is_held_back = false;
    }
}

impl Buf for Outbox {
    fn remaining(&self) -> usize {
        self.answers.iter().map(|answer| answer.bytes.len()).sum()
    }

    fn chunk(&self) -> &[u8] {
        self.answers.front().map_or(&[], |answer| &answer.bytes)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut count = 0;
        for (slice, answer) in slices.iter_mut().zip(&self.answers) {
            *slice = IoSlice::new(&answer.bytes);
            count += 1;
        }
        count
    }

    fn advance(&mut self, mut by: usize) {
        while let Some(answer) = self.answers.front_mut() {
            let sent = by.min(answer.bytes.len());
            answer.bytes.advance(sent);
            by -= sent;
            if !answer.bytes.is_empty() {
                return;
            }
            self.answers.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn what_an_answer_holds_is_let_go_with_its_last_byte() {
        let memory = Arc::new(());
        let mut outbox = Outbox::default();
        for text in ["abc", "de"] {
            outbox.push(Answer { bytes: text.as_bytes().into(), _held: vec![Box::new(memory.clone())] });
        }
        let mut slices = [IoSlice::new(&[]); 4];
        assert_eq!((outbox.remaining(), outbox.chunks_vectored(&mut slices)), (5, 2));
        assert_eq!([&*slices[0], &*slices[1]], [&b"abc"[..], b"de"]);
        outbox.advance(2);
        assert_eq!((outbox.chunk(), Arc::strong_count(&memory)), (&b"c"[..], 3));
        outbox.advance(2);
        assert_eq!((outbox.chunk(), Arc::strong_count(&memory)), (&b"e"[..], 2));
        outbox.advance(1);
        assert!(!outbox.is_done() && outbox.len() == 0);
        outbox.flushed();
        assert!(outbox.is_done());
    }
}
