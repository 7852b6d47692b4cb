//! Serves one request on an HTTP/2 stream and sends its response.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http_body::Body as _;
use tokio::sync::{Notify, SetOnce, oneshot};
use tonic::body::Body;
use tower::Service;

/// The HTTP/2 code that resets the call of a client that reads too slowly. gRPC clients map it to RESOURCE_EXHAUSTED.
const SLOW_CLIENT_RESET_CODE: Reason = Reason::ENHANCE_YOUR_CALM;

/// Resets a call whose client does not read its response. Stored in the request's extensions.
#[derive(Clone, Debug, Default)]
pub struct CallResetHandle(Arc<CallResetState>);

#[derive(Debug, Default)]
struct CallResetState {
    reset_signal: Notify,
    /// How long the client may go without reading. Set once the response is complete.
    client_read_timeout: SetOnce<Duration>,
}

impl CallResetHandle {
    /// Resets the call and frees its HTTP/2 buffers. Other calls on the connection are unaffected.
    pub fn reset_now(&self) {
        tracing::info!("cancelling a call: the client is not reading the response");
        self.0.reset_signal.notify_one();
    }

    /// Resets the call if the client stops reading the rest of the response for `timeout`.
    pub fn set_client_read_timeout(&self, timeout: Duration) {
        // Ignore the error if a timeout is already set, because the first timeout applies.
        let _ = self.0.client_read_timeout.set(timeout);
    }

    /// Waits until the client read timeout is set, and then sleeps for that timeout.
    async fn wait_for_client_read_timeout(&self) {
        let timeout = *self.0.client_read_timeout.wait().await;
        tokio::time::sleep(timeout).await;
        tracing::info!("cancelling a call: the client is not reading the end of the response");
    }

    /// Waits until a reset is requested or the client stops reading the response. Meant for HTTP servers that cannot
    /// report a blocked write: the client counts as stalled when `poll_count`, the number of polls of the response
    /// body, stops growing.
    pub async fn wait_for_reset(&self, poll_count: &AtomicU64) {
        let wait_for_stall = async {
            let timeout = *self.0.client_read_timeout.wait().await;
            let mut previous_polls = poll_count.load(Ordering::Relaxed);
            loop {
                tokio::time::sleep(timeout).await;
                let current_poll_count = poll_count.load(Ordering::Relaxed);
                if std::mem::replace(&mut previous_polls, current_poll_count) == current_poll_count {
                    return tracing::info!(
                        "cancelling a call: the client is not reading the end of the response"
                    );
                }
            }
        };
        tokio::select! {
            () = self.0.reset_signal.notified() => {}
            () = wait_for_stall => {}
        }
    }
}

/// A guard that is dropped once HTTP/2 no longer buffers any part of the response. Stored in the request's extensions.
#[derive(Clone, Debug)]
pub(crate) struct UnsentResponseGuard(
    #[allow(dead_code, reason = "what counts is when it is dropped")] Arc<oneshot::Sender<Infallible>>,
);

/// Passes a request to `service` and sends the response. Returns early if the client cancels.
pub(crate) async fn serve_request<S>(
    mut service: S,
    mut request: http::Request<Body>,
    mut respond: SendResponse<Bytes>,
) where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
{
    let reset_handle = CallResetHandle::default();
    let (unsent_tx, all_sent) = oneshot::channel();
    request.extensions_mut().insert(reset_handle.clone());
    request.extensions_mut().insert(UnsentResponseGuard(Arc::new(unsent_tx)));
    let response = async {
        let Ok(()) = poll_fn(|context| service.poll_ready(context)).await;
        service.call(request).await
    };
    let Ok(response) = tokio::select! {
        biased;
        response = response => response,
        _ = poll_fn(|context| respond.poll_reset(context)) => return,
    };
    let (parts, body) = response.into_parts();
    let is_body_complete = body.is_end_stream();
    let Ok(mut send_stream) = respond.send_response(http::Response::from_parts(parts, ()), is_body_complete)
    else {
        return;
    };
    if is_body_complete {
        return;
    }
    let send_response = async {
        send_body(&mut send_stream, body, &reset_handle).await?;
        // Wait until HTTP/2 has sent everything, and reset the call on timeout. Otherwise a client that is blocked on
        // sending and does not read would never see the stream end.
        tokio::select! {
            biased;
            _ = all_sent => Ok(()),
            () = reset_handle.wait_for_client_read_timeout() => Err(SLOW_CLIENT_RESET_CODE),
        }
    };
    let reset_reason = tokio::select! {
        biased;
        send_response = send_response => send_response.err(),
        () = reset_handle.0.reset_signal.notified() => Some(SLOW_CLIENT_RESET_CODE),
    };
    if let Some(reason) = reset_reason {
        send_stream.send_reset(reason);
    }
}

/// Sends a response body as fast as the client's flow-control window allows. Stops if the client cancels.
///
/// # Errors
/// Fails if the body fails or the client read timeout expires.
async fn send_body(
    send_stream: &mut SendStream<Bytes>,
    mut body: Body,
    reset_handle: &CallResetHandle,
) -> Result<(), Reason> {
    loop {
        let next_frame = poll_fn(|context| match send_stream.poll_reset(context) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => Pin::new(&mut body).poll_frame(context).map(Some),
        });
        // A failed send below means that the client has disconnected, so it is not reported as an error.
        match next_frame.await {
            None => return Ok(()),
            Some(None) => {
                let _ = send_stream.send_data(Bytes::new(), true);
                return Ok(());
            }
            Some(Some(Err(_))) => return Err(Reason::INTERNAL_ERROR),
            Some(Some(Ok(frame))) => match frame.into_data() {
                Ok(data) => {
                    let is_last_frame = body.is_end_stream();
                    let is_stream_open = tokio::select! {
                        biased;
                        is_stream_open = wait_for_send_capacity(send_stream, &data) => is_stream_open,
                        () = reset_handle.wait_for_client_read_timeout() => return Err(SLOW_CLIENT_RESET_CODE),
                    };
                    if !is_stream_open || send_stream.send_data(data, is_last_frame).is_err() || is_last_frame
                    {
                        return Ok(());
                    }
                }
                Err(frame) => {
                    send_stream.reserve_capacity(0);
                    if let Ok(trailers) = frame.into_trailers() {
                        let _ = send_stream.send_trailers(trailers);
                    }
                    return Ok(());
                }
            },
        }
    }
}

/// Waits until the client's flow-control window is open, so that HTTP/2 never has to buffer more than the one chunk in
/// `data`. Returns `false` if the call was cancelled.
async fn wait_for_send_capacity(send_stream: &mut SendStream<Bytes>, data: &Bytes) -> bool {
    if data.is_empty() {
        return true;
    }
    // Reserve only one byte, because capacity reserved for one call is unavailable to the others.
    send_stream.reserve_capacity(1);
    while send_stream.capacity() == 0 {
        if !matches!(poll_fn(|context| send_stream.poll_capacity(context)).await, Some(Ok(_))) {
            return false;
        }
    }
    true
}
