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

/// gRPC clients map this reset code to RESOURCE_EXHAUSTED.
const TOO_SLOW: Reason = Reason::ENHANCE_YOUR_CALM;

/// Resets a call whose client does not read its response. Stored in the request's extensions.
#[derive(Clone, Debug, Default)]
pub struct Reset(Arc<Fate>);

#[derive(Debug, Default)]
struct Fate {
    now: Notify,
    /// How long the client may go without reading. Set once the response is complete.
    patience: SetOnce<Duration>,
}

impl Reset {
    /// Resets the call and frees its HTTP/2 buffers. Other calls on the connection are unaffected.
    pub fn now(&self) {
        tracing::info!("cancelling a call: the client is not reading the response");
        self.0.now.notify_one();
    }

    /// Resets the call if the client stops reading the rest of the response for `timeout`.
    pub fn unless_taken(&self, patience: Duration) {
        // The first timeout set wins.
        let _ = self.0.patience.set(patience);
    }

    /// Resolves once the drain timeout has been set and has elapsed since this call.
    async fn is_due(&self) {
        let patience = *self.0.patience.wait().await;
        tokio::time::sleep(patience).await;
        tracing::info!("cancelling a call: the client is not reading the end of the response");
    }

    /// Resolves when the call must be reset, for servers that do not expose whether they are blocked on the client.
    /// `poll_count` counts the server's polls of the response body.
    pub async fn is_called_for(&self, asked: &AtomicU64) {
        let silent = async {
            let patience = *self.0.patience.wait().await;
            let mut before = asked.load(Ordering::Relaxed);
            loop {
                tokio::time::sleep(patience).await;
                let now = asked.load(Ordering::Relaxed);
                if std::mem::replace(&mut before, now) == now {
                    return tracing::info!(
                        "cancelling a call: the client is not reading the end of the response"
                    );
                }
            }
        };
        tokio::select! {
            () = self.0.now.notified() => {}
            () = silent => {}
        }
    }
}

/// Stays alive while HTTP/2 buffers any part of a response. Stored in the request's extensions.
#[derive(Clone, Debug)]
pub(crate) struct Unsent(
    #[allow(dead_code, reason = "what counts is when it is dropped")] Arc<oneshot::Sender<Infallible>>,
);

/// Passes a request to `service` and sends the response. Returns early if the client cancels.
pub(crate) async fn exchange<S>(
    mut service: S,
    mut request: http::Request<Body>,
    mut respond: SendResponse<Bytes>,
) where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
{
    let reset = Reset::default();
    let (unsent, all_sent) = oneshot::channel();
    request.extensions_mut().insert(reset.clone());
    request.extensions_mut().insert(Unsent(Arc::new(unsent)));
    let answer = async {
        let Ok(()) = poll_fn(|context| service.poll_ready(context)).await;
        service.call(request).await
    };
    let Ok(answer) = tokio::select! {
        biased;
        answer = answer => answer,
        _ = poll_fn(|context| respond.poll_reset(context)) => return,
    };
    let (parts, body) = answer.into_parts();
    let is_all = body.is_end_stream();
    let Ok(mut out) = respond.send_response(http::Response::from_parts(parts, ()), is_all) else { return };
    if is_all {
        return;
    }
    let given = async {
        send(&mut out, body, &reset).await?;
        // A client that has stopped reading may be blocked on sending, and never sees the end of the stream while it
        // is buffered in HTTP/2.
        tokio::select! {
            biased;
            _ = all_sent => Ok(()),
            () = reset.is_due() => Err(TOO_SLOW),
        }
    };
    let broken = tokio::select! {
        biased;
        given = given => given.err(),
        () = reset.0.now.notified() => Some(TOO_SLOW),
    };
    if let Some(reason) = broken {
        out.send_reset(reason);
    }
}

/// Sends a response body as the client's window allows, or until the client cancels.
///
/// # Errors
/// Fails if the body fails or the drain timeout expires.
async fn send(out: &mut SendStream<Bytes>, mut body: Body, reset: &Reset) -> Result<(), Reason> {
    loop {
        let next = poll_fn(|context| match out.poll_reset(context) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => Pin::new(&mut body).poll_frame(context).map(Some),
        });
        // Failing to send means that the client is gone.
        match next.await {
            None => return Ok(()),
            Some(None) => {
                let _ = out.send_data(Bytes::new(), true);
                return Ok(());
            }
            Some(Some(Err(_))) => return Err(Reason::INTERNAL_ERROR),
            Some(Some(Ok(frame))) => match frame.into_data() {
                Ok(data) => {
                    let is_last = body.is_end_stream();
                    let is_wanted = tokio::select! {
                        biased;
                        is_wanted = has_window(out, &data) => is_wanted,
                        () = reset.is_due() => return Err(TOO_SLOW),
                    };
                    if !is_wanted || out.send_data(data, is_last).is_err() || is_last {
                        return Ok(());
                    }
                }
                Err(frame) => {
                    out.reserve_capacity(0);
                    if let Ok(trailers) = frame.into_trailers() {
                        let _ = out.send_trailers(trailers);
                    }
                    return Ok(());
                }
            },
        }
    }
}

/// Waits until the client's window is open, so that HTTP/2 buffers no more than `data`. Returns `false` if the call was
/// cancelled.
async fn has_window(out: &mut SendStream<Bytes>, data: &Bytes) -> bool {
    if data.is_empty() {
        return true;
    }
    // Reserve only one byte, because capacity reserved for one call is unavailable to the others.
    out.reserve_capacity(1);
    while out.capacity() == 0 {
        if !matches!(poll_fn(|context| out.poll_capacity(context)).await, Some(Ok(_))) {
            return false;
        }
    }
    true
}
