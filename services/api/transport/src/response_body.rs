//! Limits the memory held by a client that stops reading its responses. A response is copied to HTTP/2 in small pieces,
//! so the send buffer does not keep whole batches alive. Each piece keeps its request's concurrency slot reserved.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use futures::stream::{BoxStream, Stream, StreamExt as _};
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;
use tonic::body::Body as TonicBody;

use crate::byte_budget::BytePermit;
use crate::exchange::UnsentResponseGuard;
use crate::response_stream::ReadTimeoutGuard;

const MAX_CHUNK_BYTES: usize = 64 * 1024;

/// A message of at least this size is passed on directly instead of being copied together with others.
const MIN_ZERO_COPY_BYTES: usize = 16 * 1024;

/// Encoded response messages in one buffer, each with its gRPC length prefix, and the buffer's memory permit.
type FramedMessages = (Bytes, BytePermit);

/// Response messages that bypass tonic's encoder, because tonic's buffer grows to the largest message and never shrinks
/// while the stream is open.
/// The messages are stored in the response's extensions, and are sent before anything that tonic encodes.
#[derive(Clone)]
pub struct ResponseMessages(Arc<Mutex<Option<BoxStream<'static, FramedMessages>>>>);

impl ResponseMessages {
    pub fn new(messages: impl Stream<Item = FramedMessages> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Some(messages.boxed()))))
    }
}

/// The memory reservation that a response keeps until it has been sent. Stored in the response's extensions.
#[derive(Clone)]
pub struct ResponseMemoryReservation(Arc<Mutex<Option<(BytePermit, ReadTimeoutGuard)>>>);

impl ResponseMemoryReservation {
    pub fn new(memory: BytePermit, timeout_guard: ReadTimeoutGuard) -> Self {
        Self(Arc::new(Mutex::new(Some((memory, timeout_guard)))))
    }
}

/// The request's concurrency slot and its [`UnsentResponseGuard`], both kept until HTTP/2 has sent the whole response.
pub(crate) type RequestGuards = (OwnedSemaphorePermit, Option<UnsentResponseGuard>);

/// A response body that yields chunks of limited size. Each chunk shares the [`RequestGuards`], so the request keeps
/// its concurrency slot until the last chunk is sent.
pub(crate) struct ResponseBody {
    inner: TonicBody,
    messages: Option<BoxStream<'static, FramedMessages>>,
    /// The bytes of the latest message, or of tonic's latest chunk, that have not yet been copied into a chunk of this
    /// body.
    pending_bytes: Bytes,
    /// The memory reservation for `pending_bytes`.
    memory_permit: BytePermit,
    _memory_reservation: Option<(BytePermit, ReadTimeoutGuard)>,
    guards: Arc<RequestGuards>,
}

impl ResponseBody {
    /// Creates a body that holds `guards` until HTTP/2 has sent all of it.
    pub fn new(
        inner: TonicBody,
        messages: Option<ResponseMessages>,
        memory: Option<ResponseMemoryReservation>,
        guards: RequestGuards,
    ) -> Self {
        Self {
            inner,
            messages: messages.and_then(|messages| messages.0.lock().take()),
            pending_bytes: Bytes::new(),
            memory_permit: BytePermit::default(),
            _memory_reservation: memory.and_then(|memory| memory.0.lock().take()),
            guards: Arc::new(guards),
        }
    }

    /// Copies as much of `pending_bytes` as fits into `output`, and releases the memory permit once all of it is
    /// copied.
    fn copy_into(&mut self, output: &mut Vec<u8>) {
        let bytes_to_copy =
            &self.pending_bytes[..self.pending_bytes.len().min(MAX_CHUNK_BYTES - output.len())];
        output.extend_from_slice(bytes_to_copy);
        let copied_len = bytes_to_copy.len();
        self.pending_bytes.advance(copied_len);
        if self.pending_bytes.is_empty() {
            // Replace the exhausted slice, because even an empty slice keeps the whole buffer alive.
            (self.pending_bytes, self.memory_permit) = (Bytes::new(), BytePermit::default());
        }
    }
}

/// Response bytes that hold their request's `RequestGuards`, so that the guards are not released before the bytes are
/// dropped.
struct GuardedBytes<B> {
    bytes: B,
    _guards: Arc<RequestGuards>,
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for GuardedBytes<B> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

fn guarded_frame<B: AsRef<[u8]> + Send + 'static>(bytes: B, guards: &Arc<RequestGuards>) -> Frame<Bytes> {
    Frame::data(Bytes::from_owner(GuardedBytes { bytes, _guards: guards.clone() }))
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let mut output = Vec::new();
        this.copy_into(&mut output);
        // Combine all ready messages into one chunk.
        while output.len() < MAX_CHUNK_BYTES
            && let Some(messages) = &mut this.messages
        {
            match messages.poll_next_unpin(context) {
                // Send a medium-sized buffer as it is. The buffer is already a copy of the batch data, so holding it
                // does not keep a batch in memory.
                Poll::Ready(Some((messages, _released)))
                    if output.is_empty()
                        && (MIN_ZERO_COPY_BYTES..=MAX_CHUNK_BYTES).contains(&messages.len()) =>
                {
                    return Poll::Ready(Some(Ok(guarded_frame(messages, &this.guards))));
                }
                Poll::Ready(Some(messages)) => {
                    (this.pending_bytes, this.memory_permit) = messages;
                    this.copy_into(&mut output);
                }
                Poll::Ready(None) => this.messages = None,
                Poll::Pending if output.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        if output.is_empty() {
            let frame = match ready!(Pin::new(&mut this.inner).poll_frame(context)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            match frame.into_data() {
                Ok(chunk) => this.pending_bytes = chunk,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
            this.copy_into(&mut output);
        }
        Poll::Ready(Some(Ok(guarded_frame(output.into_boxed_slice(), &this.guards))))
    }

    fn is_end_stream(&self) -> bool {
        self.messages.is_none() && self.pending_bytes.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let only_inner_body_remains = self.messages.is_none() && self.pending_bytes.is_empty();
        if only_inner_body_remains { self.inner.size_hint() } else { SizeHint::default() }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::sync::Semaphore;

    use super::*;
    use crate::byte_budget::ByteBudget;

    struct ChunksBody(Vec<Bytes>);

    impl Body for ChunksBody {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            let chunk = if self.0.is_empty() { None } else { Some(self.0.remove(0)) };
            Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
        }
    }

    fn sample_chunks() -> Vec<Bytes> {
        let chunk_sizes = [10, MAX_CHUNK_BYTES, 0, 1, MAX_CHUNK_BYTES + 1, 5 * MAX_CHUNK_BYTES, 3];
        chunk_sizes.iter().map(|&len| Bytes::from(vec![len as u8; len])).collect()
    }

    #[test]
    fn chunks_are_copies_that_hold_the_request_slot() {
        let budget = ByteBudget::new(1 << 20);
        let slots = Arc::new(Semaphore::new(1));
        for bypass_tonic in [false, true] {
            let (inner, messages) =
                if bypass_tonic { (vec![], sample_chunks()) } else { (sample_chunks(), vec![]) };
            let messages: Vec<FramedMessages> = messages
                .into_iter()
                .map(|chunk| {
                    let permit = budget.try_acquire(chunk.len() as u64).unwrap();
                    (chunk, permit)
                })
                .collect();
            let total_bytes = budget.used_bytes();
            let messages = ResponseMessages::new(futures::stream::iter(messages));
            let slot = slots.clone().try_acquire_owned().unwrap();
            let mut body =
                ResponseBody::new(TonicBody::new(ChunksBody(inner)), Some(messages), None, (slot, None));
            let (mut received_bytes, mut outputs) = (0, Vec::new());
            let mut context = Context::from_waker(Waker::noop());
            while let Poll::Ready(Some(frame)) = Pin::new(&mut body).poll_frame(&mut context) {
                let output = frame.unwrap().into_data().unwrap();
                assert!(output.len() <= MAX_CHUNK_BYTES);
                received_bytes += output.len();
                if bypass_tonic {
                    assert!(
                        budget.used_bytes()
                            <= total_bytes.saturating_sub(received_bytes as u64) + 5 * MAX_CHUNK_BYTES as u64
                    );
                }
                outputs.push(output);
            }
            assert_eq!(outputs.concat(), sample_chunks().concat());
            drop(body);
            assert_eq!((budget.used_bytes(), slots.available_permits()), (0, 0));
            outputs.truncate(1);
            assert_eq!(slots.available_permits(), 0, "HTTP/2 still has a piece");
            outputs.clear();
            assert_eq!(slots.available_permits(), 1);
        }
    }
}
