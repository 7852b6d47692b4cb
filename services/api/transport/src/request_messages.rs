//! Complete request messages on their way from the request's body to the service.
//!
//! They bypass tonic, whose buffer keeps the size of a stream's largest message for as long as the stream lives.
//! tonic decodes an empty message in the place of each.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use meridian_wire::{ApiError, Message, Reason};
use parking_lot::Mutex;
use tonic::{Extensions, Request, Status, Streaming};

use crate::byte_budget::BytePermit;

/// A message and its permit, which is to be held for as long as the message is.
#[derive(Debug, Default)]
pub struct RequestMessage {
    /// Its bytes, in a buffer of their own.
    pub bytes: Bytes,
    /// Its permit.
    pub taken: BytePermit,
}

/// What a message waits for before it gets its permit. An error ends its request.
pub(crate) type Hold = BoxFuture<'static, Result<(), ApiError>>;

/// The complete messages of a request that were not read yet; in its extensions.
#[derive(Clone, Default)]
pub struct RequestMessages(Arc<Mutex<Between>>);

#[derive(Default)]
struct Between {
    messages: VecDeque<RequestMessage>,
    hold: Option<Hold>,
}

impl RequestMessages {
    /// Those of a request.
    pub fn of(extensions: &Extensions) -> Self {
        extensions.get::<Self>().cloned().unwrap_or_default()
    }

    /// Adds a complete message.
    pub fn push(&self, message: RequestMessage) {
        self.0.lock().messages.push_back(message);
    }

    /// What the message that begins now is to wait for.
    pub fn take_hold(&self) -> Option<Hold> {
        self.0.lock().hold.take()
    }

    /// The oldest.
    ///
    /// # Errors
    /// There is none: the request bypassed [`crate::transport::metering`].
    pub fn next(&self) -> Result<RequestMessage, ApiError> {
        let message = self.0.lock().messages.pop_front();
        message.ok_or_else(|| ApiError::new(Reason::Internal, "a request bypassed the metering layer"))
    }
}

/// The messages of a client's stream.
pub struct RequestStream<T> {
    /// tonic's stream: an empty message for each that is complete.
    news: Streaming<T>,
    received: RequestMessages,
}

impl<T: Message + Default> RequestStream<T> {
    /// Those of a request.
    pub fn new(request: Request<Streaming<T>>) -> Self {
        let received = RequestMessages::of(request.extensions());
        Self { news: request.into_inner(), received }
    }

    /// The next message, if one comes, stays in HTTP/2's window until this is over.
    pub fn hold_next(&self, hold: Hold) {
        self.received.0.lock().hold = Some(hold);
    }

    /// The next message and its permit; none: the client has closed its side. Cancel safe.
    ///
    /// # Errors
    /// It was refused, or cannot be read.
    pub async fn message(&mut self) -> Result<Option<(T, BytePermit)>, Status> {
        if self.news.message().await?.is_none() {
            return Ok(None);
        }
        let RequestMessage { bytes, taken } = self.received.next()?;
        Ok(Some((meridian_wire::decode(bytes)?, taken)))
    }
}
