//! Decodes a link connection's responses.
//!
//! tonic's decoder allocates a message as soon as it starts to arrive, and keeps its largest buffer. This one leaves a
//! message in the HTTP/2 window until memory is reserved for it, and gives each message its own buffer.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes};
use futures::future::MapOk;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryFutureExt as _};
use http_body_util::BodyExt as _;
use meridian_wire::{GRPC_PREFIX_BYTES, v1};
use parking_lot::Mutex;
use prost::Message as _;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::{Code, Extensions, Status};

use crate::budget::Reservation;
use crate::memory::ReceiveBudgets;
use crate::protocol::MAX_MESSAGE_BYTES;

/// A response and the memory for its frames, or `None` at the end of the connection.
pub(crate) type ReservedResponse = Result<Option<(v1::LinkResponse, Option<Reservation>)>, Status>;

/// Client middleware that moves a response's body into its extensions, for [`ResponseDecoder::take_from`].
pub(crate) struct DetachBody<S>(pub S);

#[derive(Clone)]
struct DetachedBody(Arc<Mutex<Body>>);

type HttpResponse = http::Response<Body>;

impl<S: Service<http::Request<Body>, Response = HttpResponse>> Service<http::Request<Body>>
    for DetachBody<S>
{
    type Response = HttpResponse;
    type Error = S::Error;
    type Future = MapOk<S::Future, fn(HttpResponse) -> HttpResponse>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let detach: fn(HttpResponse) -> HttpResponse = |response| {
            let (mut head, body) = response.into_parts();
            head.extensions.insert(DetachedBody(Arc::new(Mutex::new(body))));
            HttpResponse::from_parts(head, Body::empty())
        };
        self.0.call(request).map_ok(detach)
    }
}

pub(crate) struct ResponseDecoder {
    /// The mutex only makes the decoder `Sync`.
    body: Mutex<Body>,
    /// The received part of the next message, including its prefix.
    buffer: Vec<u8>,
    /// The received bytes that follow `buffer`.
    unread: Bytes,
}

impl ResponseDecoder {
    pub fn new(body: Body) -> Self {
        Self { body: Mutex::new(body), buffer: Vec::new(), unread: Bytes::new() }
    }

    pub fn take_from(extensions: &Extensions) -> Self {
        let DetachedBody(body) = extensions.get::<DetachedBody>().expect("the client uses DetachBody");
        let body = std::mem::replace(&mut *body.lock(), Body::empty());
        Self::new(body)
    }

    /// Returns the next response, or `None` at the end of the connection. Cancel safe.
    pub async fn message(&mut self) -> Result<Option<v1::LinkResponse>, Status> {
        let Some(message_bytes) = self.next_message_bytes().await? else { return Ok(None) };
        self.fill_buffer(GRPC_PREFIX_BYTES + message_bytes).await?;
        let message = Bytes::from(std::mem::take(&mut self.buffer)).slice(GRPC_PREFIX_BYTES..);
        let response = v1::LinkResponse::decode(message);
        response.map(Some).map_err(|error| Status::internal(format!("cannot decode a link message: {error}")))
    }

    /// Returns the responses, each once `budgets` have room for it. The stream never ends, and must be dropped after an
    /// error or `Ok(None)`.
    pub fn within(self, budgets: ReceiveBudgets) -> BoxStream<'static, ReservedResponse> {
        stream::unfold((self, budgets), |(mut decoder, budgets)| async move {
            let response = decoder.reserved_message(&budgets).await;
            Some((response, (decoder, budgets)))
        })
        .boxed()
    }

    async fn reserved_message(&mut self, budgets: &ReceiveBudgets) -> ReservedResponse {
        let Some(message_bytes) = self.next_message_bytes().await? else { return Ok(None) };
        let _decoding = budgets.decoding.reserve(message_bytes).await;
        let Some(response) = self.message().await? else { return Ok(None) };
        let Some(v1::link_response::Response::Frames(frames)) = &response.response else {
            return Ok(Some((response, None)));
        };
        // The decompressor rejects a larger size.
        let uncompressed_bytes = frames.uncompressed_bytes.min(MAX_MESSAGE_BYTES as u64) as usize;
        let storing = budgets.storing.reserve(message_bytes.max(uncompressed_bytes)).await;
        Ok(Some((response, Some(storing))))
    }

    async fn next_message_bytes(&mut self) -> Result<Option<usize>, Status> {
        self.fill_buffer(GRPC_PREFIX_BYTES).await?;
        let Some(mut prefix) = self.buffer.get(..GRPC_PREFIX_BYTES) else { return Ok(None) };
        match (prefix.get_u8(), prefix.get_u32() as usize) {
            (0, bytes) if bytes <= MAX_MESSAGE_BYTES => Ok(Some(bytes)),
            (flag, bytes) => Err(Status::out_of_range(format!(
                "invalid link message of {bytes} bytes with flag {flag}: expected at most {MAX_MESSAGE_BYTES} \
                 bytes with flag 0"
            ))),
        }
    }

    /// Reads until the buffer has `bytes`. It stays empty if the connection ends between two messages.
    async fn fill_buffer(&mut self, bytes: usize) -> Result<(), Status> {
        self.buffer.reserve_exact(bytes.saturating_sub(self.buffer.len()));
        while self.buffer.len() < bytes {
            if self.unread.is_empty() {
                let frame = match self.body.get_mut().frame().await {
                    Some(frame) => frame?,
                    None if self.buffer.is_empty() => return Ok(()),
                    None => return Err(Status::internal("the connection ended within a link message")),
                };
                let status = frame.trailers_ref().and_then(Status::from_header_map);
                if let Some(status) = status.filter(|status| status.code() != Code::Ok) {
                    return Err(status);
                }
                self.unread = frame.into_data().unwrap_or_default();
            }
            let count = self.unread.len().min(bytes - self.buffer.len());
            self.buffer.extend_from_slice(&self.unread.split_to(count));
        }
        Ok(())
    }
}
