//! Buffers request bodies that have been received but not yet read. The HTTP/2 flow-control windows limit the buffered
//! bytes.
//!
//! The h2 crate stores each DATA frame separately, using many times the size of a small message, and closes a
//! connection that has too many stored frames. This module therefore takes the frames from h2 and merges them before
//! more data is read from the connection.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::RecvStream;
use http_body::{Body, Frame};
use parking_lot::Mutex;
use tonic::Status;

/// HTTP/2 DATA frames up to this size are merged into one buffer.
const MAX_COALESCABLE_FRAME_BYTES: usize = 1024;
/// Maximum size of a buffer of coalesced frames.
const MAX_COALESCED_BUFFER_BYTES: usize = 16 * 1024;

/// A FIFO queue of received request bytes that merges small frames.
#[derive(Debug, Default)]
struct ByteQueue {
    chunks: VecDeque<Bytes>,
    /// Coalesced small frames that follow `chunks`.
    coalesced_tail: Vec<u8>,
    total_bytes: usize,
}

impl ByteQueue {
    fn push(&mut self, chunk: Bytes) {
        self.total_bytes += chunk.len();
        let is_small_frame = chunk.len() <= MAX_COALESCABLE_FRAME_BYTES;
        if !is_small_frame || self.coalesced_tail.len() + chunk.len() > MAX_COALESCED_BUFFER_BYTES {
            self.flush_coalesced_tail();
        }
        if is_small_frame {
            self.coalesced_tail.extend_from_slice(&chunk);
        } else {
            self.chunks.push_back(chunk);
        }
    }

    /// Moves the coalesced frames to `chunks`, so that later frames start a new buffer.
    fn flush_coalesced_tail(&mut self) {
        if !self.coalesced_tail.is_empty() {
            self.chunks.push_back(std::mem::take(&mut self.coalesced_tail).into());
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        if self.chunks.is_empty() {
            self.flush_coalesced_tail();
        }
        let chunk = self.chunks.pop_front()?;
        self.total_bytes -= chunk.len();
        Some(chunk)
    }
}

/// The receive buffer of a request.
struct ReceiveBuffer {
    stream: RecvStream,
    queue: ByteQueue,
    /// How the request body ended: `Ok` for a normal end, or the error. `None` while the body is still open.
    end_result: Option<Result<(), h2::Error>>,
    /// Wakes the task that reads the body.
    waker: Waker,
}

impl ReceiveBuffer {
    fn coalesce_ready_chunks(&mut self) {
        let waker = self.waker.clone();
        while self.end_result.is_none() {
            match self.stream.poll_data(&mut Context::from_waker(&waker)) {
                Poll::Ready(Some(Ok(chunk))) => self.queue.push(chunk),
                Poll::Ready(Some(Err(error))) => self.end_result = Some(Err(error)),
                Poll::Ready(None) => self.end_result = Some(Ok(())),
                Poll::Pending => return,
            }
        }
    }

    /// Returns `bytes` to the client's flow-control window.
    fn release_flow_capacity(&mut self, bytes: usize) {
        // Ignore the error: it occurs only if the stream has ended, and then the client needs no more capacity.
        let _ = self.stream.flow_control().release_capacity(bytes);
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let poll_result = match (self.queue.pop(), self.end_result.take()) {
            (Some(chunk), end) => {
                self.end_result = end;
                Poll::Ready(Some(Ok(chunk)))
            }
            (None, Some(end)) => {
                self.end_result = Some(Ok(()));
                Poll::Ready(end.err().map(Err))
            }
            (None, None) => self.stream.poll_data(context),
        };
        match &poll_result {
            Poll::Ready(Some(Ok(chunk))) => self.release_flow_capacity(chunk.len()),
            Poll::Pending if !self.waker.will_wake(context.waker()) => {
                self.waker = context.waker().clone();
            }
            _ => {}
        }
        poll_result
    }
}

impl Drop for ReceiveBuffer {
    fn drop(&mut self) {
        self.release_flow_capacity(self.queue.total_bytes);
    }
}

/// The receive buffers of a connection's open requests.
#[derive(Default)]
pub(crate) struct ReceiveBuffers(Mutex<Vec<Weak<Mutex<ReceiveBuffer>>>>);

impl ReceiveBuffers {
    /// Registers a new request and returns its body.
    pub fn register_request(&self, stream: RecvStream) -> BufferedBody {
        let buffer = ReceiveBuffer {
            stream,
            queue: ByteQueue::default(),
            end_result: None,
            waker: Waker::noop().clone(),
        };
        let buffer = Arc::new(Mutex::new(buffer));
        self.0.lock().push(Arc::downgrade(&buffer));
        BufferedBody(buffer)
    }

    /// Drains HTTP/2's receive queue into the buffers. The caller must not hold any h2 lock.
    pub fn coalesce(&self) {
        self.0.lock().retain(|buffer| {
            let buffer = buffer.upgrade();
            if let Some(buffer) = &buffer {
                buffer.lock().coalesce_ready_chunks();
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
        let poll_result = self.0.lock().poll(context);
        poll_result.map(|chunk| {
            chunk.map(|chunk| chunk.map(Frame::data).map_err(|error| Status::from_error(Box::new(error))))
        })
    }

    fn is_end_stream(&self) -> bool {
        let buffer = self.0.lock();
        buffer.queue.total_bytes == 0
            && (matches!(buffer.end_result, Some(Ok(()))) || buffer.stream.is_end_stream())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coalesces_small_frames_in_order() {
        let mut queue = ByteQueue::default();
        let frame_sizes = [
            1,
            MAX_COALESCABLE_FRAME_BYTES,
            MAX_COALESCABLE_FRAME_BYTES + 1,
            7,
            0,
            MAX_COALESCED_BUFFER_BYTES,
            3,
        ];
        let chunks: Vec<Bytes> =
            frame_sizes.iter().map(|&size| Bytes::from(vec![size as u8; size])).collect();
        for _ in 0..2 {
            chunks.iter().cloned().for_each(|chunk| queue.push(chunk));
        }
        let expected_bytes = [chunks.concat(), chunks.concat()].concat();
        assert_eq!(queue.total_bytes, expected_bytes.len());
        let popped_chunks: Vec<Bytes> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!((popped_chunks.concat(), queue.total_bytes), (expected_bytes, 0));
        assert_eq!(popped_chunks.len(), 9, "{:?}", popped_chunks.iter().map(Bytes::len).collect::<Vec<_>>());

        (0..100_000).for_each(|_| queue.push(Bytes::from_static(b"credit")));
        let memory_bytes: usize =
            queue.chunks.iter().map(Bytes::len).sum::<usize>() + queue.coalesced_tail.capacity();
        assert!(queue.chunks.len() < 40 && memory_bytes < 600_000 + 2 * MAX_COALESCED_BUFFER_BYTES);
        assert_eq!(queue.pop().map(|chunk| chunk.len()), Some(MAX_COALESCED_BUFFER_BYTES / 6 * 6));
        queue.push(Bytes::new());
        assert_eq!(
            std::iter::from_fn(|| queue.pop()).map(|chunk| chunk.len()).sum::<usize>(),
            600_000 - MAX_COALESCED_BUFFER_BYTES / 6 * 6
        );
    }
}
