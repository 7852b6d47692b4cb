//! Streams a publisher's requests to a node as an HTTP/2 request body. Whenever HTTP/2 accepts more data, the body
//! takes the next request from the publisher's state machine. Batches are sent without copying.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::client::Channel;
use bytes::Bytes;
use http_body::{Body, Frame};
use meridian_wire::encode_grpc_frame_head;
use meridian_wire::v1::PublishBatchesRequest;
use tonic::body::Body as AnyBody;
use tonic::codegen::{Service, StdError, http};

use super::SharedPublisherState;
use super::wake::ConnectionWaker;
use crate::client::NodeIndex;
use crate::shell;

/// The protobuf field number of `PublishBatchesRequest.batch`.
const BATCH_FIELD_NUMBER: u32 = 4;
/// The protobuf field number of `PublishBatchesRequest.batch_with_delivery_times`.
const BATCH_WITH_DELIVERY_TIMES_FIELD_NUMBER: u32 = 10;

/// The request body of a `PublishBatches` call.
pub(super) struct RequestBody {
    shared: Arc<SharedPublisherState>,
    connection_waker: Arc<ConnectionWaker>,
    node: NodeIndex,
    first_request: Option<PublishBatchesRequest>,
    /// The batch of the request that is being sent. The request's other fields have been sent, and the batch follows as
    /// the next HTTP/2 frame.
    pending_batch: Option<Bytes>,
}

impl RequestBody {
    /// Creates the request body of a connection to `node`. `first_request`, which was already taken from the core, is
    /// sent first.
    pub(super) fn new(
        shared: Arc<SharedPublisherState>,
        connection_waker: Arc<ConnectionWaker>,
        node: NodeIndex,
        first_request: Option<PublishBatchesRequest>,
    ) -> Self {
        Self { shared, connection_waker, node, first_request, pending_batch: None }
    }

    fn next_request(&mut self) -> Option<PublishBatchesRequest> {
        if let Some(first) = self.first_request.take() {
            return Some(first);
        }
        let (request, has_failed) = {
            let mut core = self.shared.core.lock();
            if self.connection_waker.is_ended() {
                return None;
            }
            let request = core.next_request(shell::tokio_now(), self.node);
            (request, core.fatal_error().is_some())
        };
        // Wake the connection task so that it reports failures and starts the response timeout.
        if has_failed || request.is_some() && !self.connection_waker.is_timer_armed() {
            self.connection_waker.wake_task();
        }
        request
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(batch) = self.pending_batch.take() {
            return Poll::Ready(Some(Ok(Frame::data(batch))));
        }
        // Register the waker before polling the core, so that no wake-up is missed.
        self.connection_waker.register_request_body(context.waker());
        if self.connection_waker.is_ended() {
            return Poll::Ready(None);
        }
        let Some(mut request) = self.next_request() else { return Poll::Pending };
        let (batch, field_number) = if request.batch.is_empty() {
            (std::mem::take(&mut request.batch_with_delivery_times), BATCH_WITH_DELIVERY_TIMES_FIELD_NUMBER)
        } else {
            (std::mem::take(&mut request.batch), BATCH_FIELD_NUMBER)
        };
        let message_prefix = encode_grpc_frame_head(&request, field_number, batch.len());
        self.pending_batch = Some(batch);
        Poll::Ready(Some(Ok(Frame::data(message_prefix))))
    }
}

/// A gRPC channel that sends `body` in place of the generated client's request body, to avoid copying each batch.
pub(super) struct BodyReplacingChannel {
    pub(super) channel: Channel,
    pub(super) body: Option<RequestBody>,
}

impl Service<http::Request<AnyBody>> for BodyReplacingChannel {
    type Response = http::Response<AnyBody>;
    type Error = StdError;
    type Future = <Channel as Service<http::Request<AnyBody>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<AnyBody>) -> Self::Future {
        let body = self.body.take();
        self.channel.call(match body {
            Some(body) => request.map(|_| AnyBody::new(body)),
            None => request,
        })
    }
}
