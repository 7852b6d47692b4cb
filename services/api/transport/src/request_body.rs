//! A request body that limits memory use: each message needs a permit from the byte budget before it is read from the
//! connection.
//!
//! The permit covers the whole message and is acquired as soon as the length prefix arrives, so two half-read messages
//! cannot deadlock on the budget. The HTTP/2 windows bound the data that waits for a permit. A complete message is
//! passed on before the next message waits for its permit.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::future::BoxFuture;
use http_body::{Body, Frame};
use meridian_wire::{ApiError, GRPC_PREFIX_BYTES, Reason};
use tokio::time::{Instant, Sleep};
use tonic::Status;
use tonic::body::Body as TonicBody;

use crate::byte_budget::{ByteBudget, BytePermit, SUGGESTED_RETRY_DELAY};
use crate::call_limits::CallKind;
use crate::metrics::Metrics;
use crate::request_messages::{RequestMessage, RequestMessages};

/// Base time allowed to receive a message, counted from when its memory permit is granted. One second is added per MiB
/// of the message. For a single-message request, this timeout also runs from the start of the request.
const MESSAGE_RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The empty message that tonic decodes in place of each message that bypasses it.
const PLACEHOLDER_MESSAGE: [u8; GRPC_PREFIX_BYTES] = [0; GRPC_PREFIX_BYTES];

fn receive_timeout_error() -> ApiError {
    ApiError::new(Reason::Overloaded, "timed out receiving the request message from the client; try again")
        .retry_after(SUGGESTED_RETRY_DELAY)
}

/// The compression flag and length of a gRPC message, possibly incomplete.
#[derive(Debug, Default)]
struct LengthPrefix {
    bytes: [u8; GRPC_PREFIX_BYTES],
    filled_bytes: usize,
}

impl LengthPrefix {
    /// Consumes prefix bytes from `chunk`. Returns the message length once the prefix is complete.
    ///
    /// # Errors
    /// Fails if the message is compressed.
    fn read_from(&mut self, chunk: &mut Bytes) -> Result<Option<usize>, ApiError> {
        let copy_len = (GRPC_PREFIX_BYTES - self.filled_bytes).min(chunk.len());
        chunk.copy_to_slice(&mut self.bytes[self.filled_bytes..self.filled_bytes + copy_len]);
        self.filled_bytes += copy_len;
        if self.filled_bytes < GRPC_PREFIX_BYTES {
            return Ok(None);
        }
        self.filled_bytes = 0;
        let [compression_flag, a, b, c, d] = self.bytes;
        if compression_flag != 0 {
            return Err(ApiError::new(
                Reason::InvalidArgument,
                "gRPC message compression is not supported; compress the batch instead",
            ));
        }
        Ok(Some(u32::from_be_bytes([a, b, c, d]) as usize))
    }
}

/// A message that is being received.
struct PartialMessage {
    /// Bytes still to be received.
    remaining_bytes: usize,
    memory_permit: BytePermit,
    /// The bytes received so far. Used only if the message bypasses tonic.
    bytes: Vec<u8>,
}

/// A request body that charges each message to a byte budget.
pub(crate) struct RequestBody {
    inner: TonicBody,
    call_kind: CallKind,
    memory_budget: Arc<ByteBudget>,
    metrics: Arc<Metrics>,
    complete_messages: RequestMessages,
    length_prefix: LengthPrefix,
    /// The length of a message that is waiting for a permit from the memory budget, and the future that acquires the
    /// permit.
    pending_permit: Option<(usize, BoxFuture<'static, Result<BytePermit, ApiError>>)>,
    partial_message: Option<PartialMessage>,
    /// Received bytes that are not yet part of a message, for example because the message is waiting for its permit.
    unparsed_bytes: Bytes,
    /// When the current message must be complete.
    deadline: Option<Instant>,
    /// Fires at `deadline`. Created lazily, because most messages arrive in one frame.
    deadline_timer: Option<Pin<Box<Sleep>>>,
    /// The number of request messages for which a memory budget permit has been acquired.
    message_count: u64,
    has_ended: bool,
}

type FramePoll = Poll<Option<Result<Frame<Bytes>, Status>>>;

impl RequestBody {
    /// Wraps `inner`. Complete messages that bypass tonic are pushed to `complete_messages`.
    pub fn new(
        inner: TonicBody,
        call_kind: CallKind,
        memory_budget: Arc<ByteBudget>,
        metrics: Arc<Metrics>,
        complete_messages: RequestMessages,
    ) -> Self {
        let mut body = Self {
            inner,
            call_kind,
            memory_budget,
            metrics,
            complete_messages,
            length_prefix: LengthPrefix::default(),
            pending_permit: None,
            partial_message: None,
            unparsed_bytes: Bytes::new(),
            deadline: None,
            deadline_timer: None,
            message_count: 0,
            has_ended: false,
        };
        if call_kind.has_single_request_message() {
            body.set_deadline(MESSAGE_RECEIVE_TIMEOUT);
        }
        body
    }

    fn set_deadline(&mut self, timeout: Duration) {
        self.deadline = Some(Instant::now() + timeout);
    }

    /// Returns whether the deadline has passed. If not, the task is woken when it does.
    fn poll_deadline(&mut self, context: &mut Context<'_>) -> bool {
        let Some(deadline) = self.deadline else { return false };
        let timer = self.deadline_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
        if timer.deadline() != deadline {
            timer.as_mut().reset(deadline);
        }
        timer.as_mut().poll(context).is_ready()
    }

    fn fail_with(&mut self, error: ApiError) -> FramePoll {
        self.metrics.count_rejection(&error);
        (self.has_ended, self.pending_permit, self.partial_message, self.deadline) = (true, None, None, None);
        // Drop the unread body, so that its bytes return to the connection's flow-control window.
        (self.inner, self.unparsed_bytes) = (TonicBody::empty(), Bytes::new());
        Poll::Ready(Some(Err(error.into())))
    }

    /// Acquires the permit for a message of `len` bytes, or starts waiting for it.
    fn acquire_message_permit(&mut self, len: usize) -> Result<(), ApiError> {
        if self.call_kind.has_single_request_message() && self.message_count > 0 {
            return Err(ApiError::new(
                Reason::InvalidArgument,
                "this gRPC method accepts one message per call, but the client sent a second message",
            ));
        }
        let acquire_permit = self.call_kind.required_permit_bytes(len as u64)?;
        let message_gate = self.complete_messages.take_next_message_delay();
        let permit = match acquire_permit {
            _ if message_gate.is_some() => None,
            0 => Some(BytePermit::default()),
            _ => self.memory_budget.try_acquire(acquire_permit),
        };
        match permit {
            Some(permit) => self.start_message(len, permit),
            None => {
                let budget = self.memory_budget.clone();
                let acquire_permit = async move {
                    if let Some(message_gate) = message_gate {
                        message_gate.await?;
                    }
                    budget.acquire_with_timeout(acquire_permit, "requests").await
                };
                self.pending_permit = Some((len, Box::pin(acquire_permit)));
            }
        }
        Ok(())
    }

    fn start_message(&mut self, len: usize, memory_permit: BytePermit) {
        self.message_count += 1;
        let bytes = if self.call_kind.bypasses_tonic() { Vec::with_capacity(len) } else { Vec::new() };
        self.partial_message = Some(PartialMessage { remaining_bytes: len, memory_permit, bytes });
        // In a streaming call, a message that has already arrived in full needs no deadline.
        if self.call_kind.has_single_request_message() || self.unparsed_bytes.len() < len {
            self.set_deadline(MESSAGE_RECEIVE_TIMEOUT + Duration::from_secs(len as u64 >> 20));
        }
    }

    /// Moves buffered bytes into the current message. Returns the bytes to pass to tonic, if any.
    fn consume_buffered(&mut self, mut partial_message: PartialMessage) -> Option<Bytes> {
        let chunk =
            self.unparsed_bytes.split_to(partial_message.remaining_bytes.min(self.unparsed_bytes.len()));
        partial_message.remaining_bytes -= chunk.len();
        let is_complete = partial_message.remaining_bytes == 0;
        if is_complete && !self.call_kind.has_single_request_message() {
            self.deadline = None;
        }
        if !self.call_kind.bypasses_tonic() {
            self.partial_message = (!is_complete).then_some(partial_message);
            return Some(chunk);
        }
        partial_message.bytes.extend_from_slice(&chunk);
        if !is_complete {
            self.partial_message = Some(partial_message);
            return None;
        }
        self.complete_messages.push(RequestMessage {
            bytes: partial_message.bytes.into(),
            memory_permit: partial_message.memory_permit,
        });
        Some(Bytes::from_static(&PLACEHOLDER_MESSAGE))
    }

    fn is_between_messages(&self) -> bool {
        self.pending_permit.is_none()
            && self.partial_message.is_none()
            && self.unparsed_bytes.is_empty()
            && self.length_prefix.filled_bytes == 0
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll {
        let this = &mut *self;
        loop {
            if this.has_ended {
                return Poll::Ready(None);
            }
            if let Some((len, acquire)) = &mut this.pending_permit {
                let (len, acquire) = (*len, ready!(acquire.as_mut().poll(context)));
                this.pending_permit = None;
                match acquire {
                    Ok(permit) => this.start_message(len, permit),
                    Err(error) => return this.fail_with(error),
                }
            }
            if this.partial_message.as_ref().is_some_and(|partial_message| {
                partial_message.remaining_bytes == 0 || !this.unparsed_bytes.is_empty()
            }) {
                let Some(partial_message) = this.partial_message.take() else { continue };
                match this.consume_buffered(partial_message) {
                    Some(chunk) => return Poll::Ready(Some(Ok(Frame::data(chunk)))),
                    None => continue,
                }
            }
            if !this.unparsed_bytes.is_empty() {
                let start_message_result = match this.length_prefix.read_from(&mut this.unparsed_bytes) {
                    Ok(Some(len)) => this.acquire_message_permit(len).map(|()| true),
                    Ok(None) => Ok(false),
                    Err(error) => Err(error),
                };
                match start_message_result {
                    // Pass on the gRPC length prefix, because tonic needs the prefix for every message that tonic
                    // decodes.
                    Ok(true) if !this.call_kind.bypasses_tonic() => {
                        return Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(
                            &this.length_prefix.bytes,
                        )))));
                    }
                    Ok(_) => continue,
                    Err(error) => return this.fail_with(error),
                }
            }
            match Pin::new(&mut this.inner).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(chunk) => this.unparsed_bytes = chunk,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                Poll::Ready(None) if !this.is_between_messages() => {
                    return this
                        .fail_with(ApiError::new(Reason::InvalidArgument, "the last message is truncated"));
                }
                Poll::Ready(end) => {
                    (this.has_ended, this.deadline) = (true, None);
                    return Poll::Ready(end);
                }
                Poll::Pending => {
                    return if this.poll_deadline(context) {
                        this.fail_with(receive_timeout_error())
                    } else {
                        Poll::Pending
                    };
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended || (self.is_between_messages() && self.inner.is_end_stream())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::task::Waker;

    use super::*;
    use crate::call_limits::{ASSUMED_BATCHES_PER_PUBLISH, BATCH_MEMORY_OVERHEAD_BYTES, MAX_MESSAGE_BYTES};

    /// A body that yields the given chunks, then ends if the flag is set and otherwise stays pending.
    struct ChunksBody(VecDeque<Bytes>, bool);

    impl Body for ChunksBody {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> FramePoll {
            match self.0.pop_front() {
                Some(chunk) => Poll::Ready(Some(Ok(Frame::data(chunk)))),
                None if self.1 => Poll::Ready(None),
                None => Poll::Pending,
            }
        }
    }

    fn framed_message(bytes: usize) -> Vec<u8> {
        let mut wire_bytes = vec![0];
        wire_bytes.extend_from_slice(&(bytes as u32).to_be_bytes());
        wire_bytes.resize(GRPC_PREFIX_BYTES + bytes, bytes as u8);
        wire_bytes
    }

    fn request_body(
        call: CallKind,
        budget: &Arc<ByteBudget>,
        chunks: impl IntoIterator<Item = Vec<u8>>,
        ends: bool,
    ) -> RequestBody {
        let chunks = ChunksBody(chunks.into_iter().map(Bytes::from).collect(), ends);
        let (metrics, received) = (Arc::default(), RequestMessages::default());
        RequestBody::new(TonicBody::new(chunks), call, budget.clone(), metrics, received)
    }

    fn poll(body: &mut RequestBody) -> FramePoll {
        Pin::new(body).poll_frame(&mut Context::from_waker(Waker::noop()))
    }

    fn expect_data(poll_result: FramePoll) -> Bytes {
        let Poll::Ready(Some(Ok(frame))) = poll_result else { panic!("{poll_result:?}") };
        frame.into_data().unwrap()
    }

    fn expect_error_reason(poll_result: FramePoll) -> Reason {
        let Poll::Ready(Some(Err(status))) = poll_result else { panic!("{poll_result:?}") };
        ApiError::from_status(&status).unwrap().reason
    }

    async fn next_frame(body: &mut RequestBody) -> FramePoll {
        Poll::Ready(std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await)
    }

    #[tokio::test]
    async fn parses_messages_at_any_chunk_boundary() {
        let message_sizes = [0, 1, 5, 300, 0, 30_000, 4];
        let stream: Vec<u8> = message_sizes.iter().flat_map(|&size| framed_message(size)).collect();
        let budget = ByteBudget::new(1 << 20);
        for chunk_len in [1, 2, 3, 4, 5, 6, 7, 64, 1000, stream.len()] {
            let split_into_chunks = || stream.chunks(chunk_len).map(<[u8]>::to_vec);
            let mut batches = request_body(CallKind::PublishBatches, &budget, split_into_chunks(), true);
            for size in message_sizes {
                assert_eq!(
                    expect_data(poll(&mut batches)),
                    PLACEHOLDER_MESSAGE.as_slice(),
                    "cut by {chunk_len}"
                );
                let RequestMessage { bytes, memory_permit } =
                    batches.complete_messages.pop_message().unwrap();
                assert_eq!(bytes, framed_message(size)[GRPC_PREFIX_BYTES..], "cut by {chunk_len}");
                assert_eq!(memory_permit.bytes(), size as u64 + BATCH_MEMORY_OVERHEAD_BYTES);
                assert!(
                    batches.complete_messages.pop_message().is_err(),
                    "each is passed on before the next is let in"
                );
                assert!(batches.deadline.is_none());
            }
            assert!(matches!(poll(&mut batches), Poll::Ready(None)) && batches.is_end_stream());
            assert_eq!(budget.used_bytes(), 0);
            // Small messages are left for tonic to decode, so their bytes pass through unchanged and use no memory
            // budget.
            let mut passthrough_body =
                request_body(CallKind::SmallMessageStream, &budget, split_into_chunks(), true);
            let mut wire_bytes = Vec::new();
            while let Poll::Ready(Some(Ok(frame))) = poll(&mut passthrough_body) {
                wire_bytes.extend_from_slice(&frame.into_data().unwrap());
            }
            assert_eq!((wire_bytes, budget.used_bytes()), (stream.clone(), 0));
        }
    }

    #[tokio::test]
    async fn rejects_oversized_compressed_and_truncated_messages() {
        let budget = ByteBudget::new(1 << 20);
        for (call, bytes, expected) in [
            (CallKind::Publish, framed_message(MAX_MESSAGE_BYTES + 1)[..5].to_vec(), Reason::BatchTooLarge),
            (CallKind::PublishBatches, vec![0, 0xff, 0xff, 0xff, 0xff], Reason::BatchTooLarge),
            (CallKind::SmallMessage, vec![0, 0xff, 0xff, 0xff, 0xff], Reason::InvalidArgument),
            (CallKind::Publish, vec![1, 0, 0, 0, 0], Reason::InvalidArgument),
            (CallKind::Publish, framed_message(9)[..13].to_vec(), Reason::InvalidArgument),
            (CallKind::Subscribe, vec![0, 0], Reason::InvalidArgument),
        ] {
            let mut body = request_body(call, &budget, [bytes.clone()], true);
            assert_eq!(expect_error_reason(poll(&mut body)), expected, "{call:?} {bytes:?}");
            assert_eq!((budget.used_bytes(), body.is_end_stream()), (0, true));
        }
    }

    /// When one chunk contains two messages, the first is delivered without waiting for the second's memory permit.
    #[tokio::test(start_paused = true)]
    async fn message_does_not_wait_for_next_permit() {
        let budget = ByteBudget::new(10_000);
        let two_messages = [framed_message(4_000), framed_message(4_000)].concat();
        let mut request_body = request_body(CallKind::PublishBatches, &budget, [two_messages], false);
        assert_eq!(expect_data(poll(&mut request_body)), PLACEHOLDER_MESSAGE.as_slice());
        let first_message = request_body.complete_messages.pop_message().unwrap();
        assert!(poll(&mut request_body).is_pending(), "there is no room for two");
        assert_eq!(first_message.bytes.len(), 4_000);
        drop(first_message);
        assert_eq!(expect_data(next_frame(&mut request_body).await), PLACEHOLDER_MESSAGE.as_slice());
        // While the second message holds its memory permit, a third message gets no permit and is rejected after a
        // timeout.
        let _second_message = request_body.complete_messages.pop_message().unwrap();
        let mut third_body =
            super::tests::request_body(CallKind::PublishBatches, &budget, [framed_message(6_000)], false);
        assert_eq!(expect_error_reason(next_frame(&mut third_body).await), Reason::Overloaded);
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_streamed_message_times_out_after_complete_one() {
        let budget = ByteBudget::new(1 << 20);
        let mut chunk = [framed_message(100), framed_message(100)].concat();
        chunk.pop();
        let mut stream = request_body(CallKind::PublishBatches, &budget, [chunk], false);
        assert_eq!(expect_data(poll(&mut stream)), PLACEHOLDER_MESSAGE.as_slice());
        assert_eq!(expect_error_reason(next_frame(&mut stream).await), Reason::Overloaded);
    }

    #[tokio::test(start_paused = true)]
    async fn unary_request_times_out_and_releases_permit() {
        let budget = ByteBudget::new(1 << 20);
        for chunks in [vec![], vec![framed_message(100)], vec![framed_message(100)[..50].to_vec()]] {
            let started_at = Instant::now();
            let mut body = request_body(CallKind::Publish, &budget, chunks.clone(), false);
            let mut poll_result = next_frame(&mut body).await;
            if chunks == [framed_message(100)] {
                assert_eq!(expect_data(poll_result), PLACEHOLDER_MESSAGE.as_slice());
                assert_eq!(
                    budget.used_bytes(),
                    100 + ASSUMED_BATCHES_PER_PUBLISH * BATCH_MEMORY_OVERHEAD_BYTES
                );
                poll_result = next_frame(&mut body).await;
            }
            assert_eq!(expect_error_reason(poll_result), Reason::Overloaded);
            assert!((MESSAGE_RECEIVE_TIMEOUT..MESSAGE_RECEIVE_TIMEOUT * 2).contains(&started_at.elapsed()));
            drop(body);
            assert_eq!(budget.used_bytes(), 0);
        }
        // A streaming call may be idle between messages.
        let mut stream = request_body(CallKind::PublishBatches, &budget, [framed_message(100)], false);
        assert_eq!(expect_data(next_frame(&mut stream).await), PLACEHOLDER_MESSAGE.as_slice());
        tokio::time::sleep(10 * MESSAGE_RECEIVE_TIMEOUT).await;
        assert!(poll(&mut stream).is_pending());
        let mut two_message_body =
            request_body(CallKind::Publish, &budget, [framed_message(1), framed_message(1)], true);
        assert_eq!(expect_data(poll(&mut two_message_body)), PLACEHOLDER_MESSAGE.as_slice());
        assert_eq!(
            expect_error_reason(poll(&mut two_message_body)),
            Reason::InvalidArgument,
            "a second message"
        );
    }
}
