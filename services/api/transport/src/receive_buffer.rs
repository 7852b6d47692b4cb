//! Buffers request bodies that were received but not read yet, bounded by the HTTP/2 windows.
//!
//! h2 stores each DATA frame separately, at many times the size of a small message, and closes a connection that has
//! too many. Frames are therefore moved here and coalesced before more is read.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::RecvStream;
use http_body::{Body, Frame};
use parking_lot::Mutex;
use tonic::Status;

/// Frames up to this size are coalesced.
const SMALL: usize = 1024;
/// Maximum size of a buffer of coalesced frames.
const TOGETHER: usize = 16 * 1024;

/// Received bytes in order.
#[derive(Debug, Default)]
struct ByteQueue {
    parts: VecDeque<Bytes>,
    /// Coalesced small frames that follow `chunks`.
    small: Vec<u8>,
    bytes: usize,
}

impl ByteQueue {
    fn push(&mut self, part: Bytes) {
        self.bytes += part.len();
        let is_small = part.len() <= SMALL;
        if !is_small || self.small.len() + part.len() > TOGETHER {
            self.close();
        }
        if is_small {
            self.small.extend_from_slice(&part);
        } else {
            self.parts.push_back(part);
        }
    }

    /// Moves the coalesced frames to `chunks`, so that later frames start a new buffer.
    fn close(&mut self) {
        if !self.small.is_empty() {
            self.parts.push_back(std::mem::take(&mut self.small).into());
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        if self.parts.is_empty() {
            self.close();
        }
        let part = self.parts.pop_front()?;
        self.bytes -= part.len();
        Some(part)
    }
}

/// The receive buffer of a request.
struct ReceiveBuffer {
    stream: RecvStream,
    queue: ByteQueue,
    /// How the body ended, once that was received.
    end: Option<Result<(), h2::Error>>,
    /// Wakes the task that reads the body.
    reader: Waker,
}

impl ReceiveBuffer {
    fn coalesce(&mut self) {
        let reader = self.reader.clone();
        while self.end.is_none() {
            match self.stream.poll_data(&mut Context::from_waker(&reader)) {
                Poll::Ready(Some(Ok(part))) => self.queue.push(part),
                Poll::Ready(Some(Err(error))) => self.end = Some(Err(error)),
                Poll::Ready(None) => self.end = Some(Ok(())),
                Poll::Pending => return,
            }
        }
    }

    /// Returns `bytes` to the client's flow-control window.
    fn give_back(&mut self, bytes: usize) {
        // This fails only if the stream has ended, when no window is needed.
        let _ = self.stream.flow_control().release_capacity(bytes);
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let polled = match (self.queue.pop(), self.end.take()) {
            (Some(part), end) => {
                self.end = end;
                Poll::Ready(Some(Ok(part)))
            }
            (None, Some(end)) => {
                self.end = Some(Ok(()));
                Poll::Ready(end.err().map(Err))
            }
            (None, None) => self.stream.poll_data(context),
        };
        match &polled {
            Poll::Ready(Some(Ok(part))) => self.give_back(part.len()),
            Poll::Pending if !self.reader.will_wake(context.waker()) => {
                self.reader = context.waker().clone();
            }
            _ => {}
        }
        polled
    }
}

impl Drop for ReceiveBuffer {
    fn drop(&mut self) {
        self.give_back(self.queue.bytes);
    }
}

/// The receive buffers of a connection's open requests.
#[derive(Default)]
pub(crate) struct ReceiveBuffers(Mutex<Vec<Weak<Mutex<ReceiveBuffer>>>>);

impl ReceiveBuffers {
    /// Registers a new request and returns its body.
    pub fn body(&self, stream: RecvStream) -> BufferedBody {
        let buffer =
            ReceiveBuffer { stream, queue: ByteQueue::default(), end: None, reader: Waker::noop().clone() };
        let buffer = Arc::new(Mutex::new(buffer));
        self.0.lock().push(Arc::downgrade(&buffer));
        BufferedBody(buffer)
    }

    /// Drains HTTP/2's receive queue into the buffers. The caller must not hold any h2 lock.
    pub fn coalesce(&self) {
        self.0.lock().retain(|buffer| {
            let buffer = buffer.upgrade();
            if let Some(buffer) = &buffer {
                buffer.lock().coalesce();
            }
            buffer.is_some()
        });
    }
}

impl std::fmt::Debug for ReceiveBuffers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Unread").field(&self.0.lock().len()).finish()
    }
}

/// A request's body, read from its buffer.
pub(crate) struct BufferedBody(Arc<Mutex<ReceiveBuffer>>);

impl Body for BufferedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = self.0.lock().poll(context);
        polled.map(|part| {
            part.map(|part| part.map(Frame::data).map_err(|error| Status::from_error(Box::new(error))))
        })
    }

    fn is_end_stream(&self) -> bool {
        let buffer = self.0.lock();
        buffer.queue.bytes == 0 && (matches!(buffer.end, Some(Ok(()))) || buffer.stream.is_end_stream())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_parts_are_laid_together_and_all_keep_their_order() {
        let mut queue = ByteQueue::default();
        let sizes = [1, SMALL, SMALL + 1, 7, 0, TOGETHER, 3];
        let parts: Vec<Bytes> = sizes.iter().map(|&size| Bytes::from(vec![size as u8; size])).collect();
        for _ in 0..2 {
            parts.iter().cloned().for_each(|part| queue.push(part));
        }
        let all = [parts.concat(), parts.concat()].concat();
        assert_eq!(queue.bytes, all.len());
        let popped: Vec<Bytes> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!((popped.concat(), queue.bytes), (all, 0));
        assert_eq!(popped.len(), 9, "{:?}", popped.iter().map(Bytes::len).collect::<Vec<_>>());

        (0..100_000).for_each(|_| queue.push(Bytes::from_static(b"credit")));
        let room: usize = queue.parts.iter().map(Bytes::len).sum::<usize>() + queue.small.capacity();
        assert!(queue.parts.len() < 40 && room < 600_000 + 2 * TOGETHER);
        assert_eq!(queue.pop().map(|part| part.len()), Some(TOGETHER / 6 * 6));
        queue.push(Bytes::new());
        assert_eq!(
            std::iter::from_fn(|| queue.pop()).map(|part| part.len()).sum::<usize>(),
            600_000 - TOGETHER / 6 * 6
        );
    }
}
