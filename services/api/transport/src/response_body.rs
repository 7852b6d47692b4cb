//! Response bodies, passed to HTTP/2 as small copies so that a client that does not read pins no batches. Each copy
//! holds its request's slot.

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
use crate::exchange::Unsent;
use crate::response_stream::Unfetched;

const PIECE: usize = 64 * 1024;

/// A message of at least this size is passed on directly instead of being copied together with others.
const OWN_PIECE: usize = 16 * 1024;

/// Messages with their gRPC prefixes in one buffer, and their permit.
type Framed = (Bytes, BytePermit);

/// Response messages that bypass tonic, whose buffer stays as large as the largest message for the life of the stream.
/// Stored in the response's extensions and sent before anything that tonic encodes.
#[derive(Clone)]
pub struct ResponseMessages(Arc<Mutex<Option<BoxStream<'static, Framed>>>>);

impl ResponseMessages {
    pub fn new(messages: impl Stream<Item = Framed> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Some(messages.boxed()))))
    }
}

/// The permit that a response holds until it has been sent. Stored in the response's extensions.
#[derive(Clone)]
pub struct ResponseMemory(Arc<Mutex<Option<(BytePermit, Unfetched)>>>);

impl ResponseMemory {
    pub fn new(room: BytePermit, unfetched: Unfetched) -> Self {
        Self(Arc::new(Mutex::new(Some((room, unfetched)))))
    }
}

/// The request's slot and unsent guard, both held until HTTP/2 has sent the whole response.
pub(crate) type Held = (OwnedSemaphorePermit, Option<Unsent>);

/// A response body that yields bounded chunks, each of which holds the request's guards.
pub(crate) struct ResponseBody {
    inner: TonicBody,
    messages: Option<BoxStream<'static, Framed>>,
    /// The uncopied part of the last message or of tonic's last chunk.
    rest: Bytes,
    /// The permit for `remaining`.
    taken: BytePermit,
    _room: Option<(BytePermit, Unfetched)>,
    held: Arc<Held>,
}

impl ResponseBody {
    /// Creates a body that holds `guards` until HTTP/2 has sent all of it.
    pub fn new(
        inner: TonicBody,
        messages: Option<ResponseMessages>,
        room: Option<ResponseMemory>,
        held: Held,
    ) -> Self {
        Self {
            inner,
            messages: messages.and_then(|messages| messages.0.lock().take()),
            rest: Bytes::new(),
            taken: BytePermit::default(),
            _room: room.and_then(|room| room.0.lock().take()),
            held: Arc::new(held),
        }
    }

    /// Copies as much of `remaining` as fits, and releases its permit once all is copied.
    fn copy_into(&mut self, piece: &mut Vec<u8>) {
        let part = &self.rest[..self.rest.len().min(PIECE - piece.len())];
        piece.extend_from_slice(part);
        let copied = part.len();
        self.rest.advance(copied);
        if self.rest.is_empty() {
            // An empty slice would keep the whole buffer alive.
            (self.rest, self.taken) = (Bytes::new(), BytePermit::default());
        }
    }
}

/// Response bytes that keep their request's guards alive.
struct Piece<B> {
    bytes: B,
    _held: Arc<Held>,
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for Piece<B> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

fn handed<B: AsRef<[u8]> + Send + 'static>(bytes: B, held: &Arc<Held>) -> Frame<Bytes> {
    Frame::data(Bytes::from_owner(Piece { bytes, _held: held.clone() }))
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let mut piece = Vec::new();
        this.copy_into(&mut piece);
        // Combine all ready messages into one chunk.
        while piece.len() < PIECE
            && let Some(messages) = &mut this.messages
        {
            match messages.poll_next_unpin(context) {
                // This buffer is already a copy and pins no batch.
                Poll::Ready(Some((messages, _given_back)))
                    if piece.is_empty() && (OWN_PIECE..=PIECE).contains(&messages.len()) =>
                {
                    return Poll::Ready(Some(Ok(handed(messages, &this.held))));
                }
                Poll::Ready(Some(messages)) => {
                    (this.rest, this.taken) = messages;
                    this.copy_into(&mut piece);
                }
                Poll::Ready(None) => this.messages = None,
                Poll::Pending if piece.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        if piece.is_empty() {
            let frame = match ready!(Pin::new(&mut this.inner).poll_frame(context)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            match frame.into_data() {
                Ok(chunk) => this.rest = chunk,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
            this.copy_into(&mut piece);
        }
        Poll::Ready(Some(Ok(handed(piece.into_boxed_slice(), &this.held))))
    }

    fn is_end_stream(&self) -> bool {
        self.messages.is_none() && self.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let is_inner = self.messages.is_none() && self.rest.is_empty();
        if is_inner { self.inner.size_hint() } else { SizeHint::default() }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::sync::Semaphore;

    use super::*;
    use crate::byte_budget::ByteBudget;

    struct Chunks(Vec<Bytes>);

    impl Body for Chunks {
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

    fn chunks() -> Vec<Bytes> {
        let sizes = [10, PIECE, 0, 1, PIECE + 1, 5 * PIECE, 3];
        sizes.iter().map(|&len| Bytes::from(vec![len as u8; len])).collect()
    }

    #[test]
    fn pieces_are_copies_that_hold_the_place() {
        let budget = ByteBudget::new(1 << 20);
        let places = Arc::new(Semaphore::new(1));
        for past_tonic in [false, true] {
            let (inner, messages) = if past_tonic { (vec![], chunks()) } else { (chunks(), vec![]) };
            let messages: Vec<Framed> = messages
                .into_iter()
                .map(|chunk| {
                    let taken = budget.take(chunk.len() as u64).unwrap();
                    (chunk, taken)
                })
                .collect();
            let all = budget.taken();
            let messages = ResponseMessages::new(futures::stream::iter(messages));
            let place = places.clone().try_acquire_owned().unwrap();
            let mut body =
                ResponseBody::new(TonicBody::new(Chunks(inner)), Some(messages), None, (place, None));
            let (mut got, mut pieces) = (0, Vec::new());
            let mut context = Context::from_waker(Waker::noop());
            while let Poll::Ready(Some(frame)) = Pin::new(&mut body).poll_frame(&mut context) {
                let piece = frame.unwrap().into_data().unwrap();
                assert!(piece.len() <= PIECE);
                got += piece.len();
                if past_tonic {
                    assert!(budget.taken() <= all.saturating_sub(got as u64) + 5 * PIECE as u64);
                }
                pieces.push(piece);
            }
            assert_eq!(pieces.concat(), chunks().concat());
            drop(body);
            assert_eq!((budget.taken(), places.available_permits()), (0, 0));
            pieces.truncate(1);
            assert_eq!(places.available_permits(), 0, "HTTP/2 still has a piece");
            pieces.clear();
            assert_eq!(places.available_permits(), 1);
        }
    }
}
