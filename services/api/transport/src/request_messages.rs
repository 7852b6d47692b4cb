//! Passes complete request messages from the request body to the service, bypassing tonic's decoder.
//!
//! The bypass saves memory: tonic's buffer grows to the size of a gRPC stream's largest message and never shrinks.
//! tonic decodes only an empty placeholder for each message.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use meridian_wire::{ApiError, Message, Reason};
use parking_lot::Mutex;
use tonic::{Extensions, Request, Status, Streaming};

use crate::byte_budget::BytePermit;

/// A request message with its reservation in the memory budget. The permit must live as long as the message.
#[derive(Debug, Default)]
pub struct RequestMessage {
    /// The encoded message, which does not share its buffer with other data.
    pub bytes: Bytes,
    pub memory_permit: BytePermit,
}

/// A future that must complete before the next request message acquires its memory permit. An error ends the request.
pub(crate) type NextMessageDelay = BoxFuture<'static, Result<(), ApiError>>;

/// The queue of a request's complete, unread messages. Stored in the request's extensions.
#[derive(Clone, Default)]
pub struct RequestMessages(Arc<Mutex<RequestMessageQueue>>);

#[derive(Default)]
struct RequestMessageQueue {
    messages: VecDeque<RequestMessage>,
    next_message_delay: Option<NextMessageDelay>,
}

impl RequestMessages {
    pub fn from_extensions(extensions: &Extensions) -> Self {
        extensions.get::<Self>().cloned().unwrap_or_default()
    }

    /// Adds a complete message.
    pub fn push(&self, message: RequestMessage) {
        self.0.lock().messages.push_back(message);
    }

    /// Takes the future that must complete before the next message is read, if one is set.
    pub fn take_next_message_delay(&self) -> Option<NextMessageDelay> {
        self.0.lock().next_message_delay.take()
    }

    /// Takes the oldest message.
    ///
    /// # Errors
    /// Fails if the queue is empty, which means that the request bypassed [`crate::metering`].
    pub fn pop_message(&self) -> Result<RequestMessage, ApiError> {
        let message = self.0.lock().messages.pop_front();
        message.ok_or_else(|| ApiError::new(Reason::Internal, "internal error: the request message is missing, because the request bypassed the metering layer"))
    }
}

/// The decoded messages of a client's request stream.
pub struct RequestStream<T> {
    /// tonic's request stream. It yields only an empty placeholder for each complete message; the message itself is in
    /// `complete_messages`.
    placeholder_messages: Streaming<T>,
    complete_messages: RequestMessages,
}

impl<T: Message + Default> RequestStream<T> {
    pub fn new(request: Request<Streaming<T>>) -> Self {
        let complete_messages = RequestMessages::from_extensions(request.extensions());
        Self { placeholder_messages: request.into_inner(), complete_messages }
    }

    /// Delays reading the next message until `gate` completes, so that HTTP/2 flow control slows the client down.
    pub fn delay_next_message(&self, gate: NextMessageDelay) {
        self.complete_messages.0.lock().next_message_delay = Some(gate);
    }

    /// Returns the next message and its permit, or `None` if the client has closed the stream. Cancel safe.
    ///
    /// # Errors
    /// Fails if the message was rejected or cannot be decoded.
    pub async fn message(&mut self) -> Result<Option<(T, BytePermit)>, Status> {
        if self.placeholder_messages.message().await?.is_none() {
            return Ok(None);
        }
        let RequestMessage { bytes, memory_permit } = self.complete_messages.pop_message()?;
        Ok(Some((meridian_wire::decode_message(bytes)?, memory_permit)))
    }
}
