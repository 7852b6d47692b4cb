//! One request on an HTTP/2 stream, and its response.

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

/// gRPC makes RESOURCE_EXHAUSTED of it.
const TOO_SLOW: Reason = Reason::ENHANCE_YOUR_CALM;

/// Resets a call whose client does not read its response; in the request's extensions.
#[derive(Clone, Debug, Default)]
pub struct Reset(Arc<Fate>);

#[derive(Debug, Default)]
struct Fate {
    now: Notify,
    /// Set once no more is added to the answer.
    patience: SetOnce<Duration>,
}

impl Reset {
    /// Frees what HTTP/2 buffers for the call. The connection's other calls go on.
    pub fn now(&self) {
        tracing::info!("cancelling a call: the client is not reading the response");
        self.0.now.notify_one();
    }

    /// From now on the client may take nothing for so long at most, until it has taken the rest.
    pub fn unless_taken(&self, patience: Duration) {
        // The first to say so counts.
        let _ = self.0.patience.set(patience);
    }

    /// Resolves when the client has taken nothing for too long since this was asked.
    async fn is_due(&self) {
        let patience = *self.0.patience.wait().await;
        tokio::time::sleep(patience).await;
        tracing::info!("cancelling a call: the client is not reading the end of the response");
    }

    /// The same, and whenever it is to be now, for a server that does not say whether it waits for its client: `asked` counts how often it
    /// asked for more of the answer.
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

/// Lives as long as HTTP/2 has something of a response; in the request's extensions.
#[derive(Clone, Debug)]
pub(crate) struct Unsent(
    #[allow(dead_code, reason = "what counts is when it is dropped")] Arc<oneshot::Sender<Infallible>>,
);

/// Has a request answered. Ends early when the client cancels it.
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
        // A client that takes no more may be waiting to send: while this lies in HTTP/2, it hears nothing of the end.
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

/// Sends a response's body as the client's window allows, or until it cancels.
///
/// # Errors
/// The body breaks off, or the client takes nothing of the end for too long.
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

/// Waits until the client's window is open, so that HTTP/2 buffers no more than this. False: the call was cancelled.
async fn has_window(out: &mut SendStream<Bytes>, data: &Bytes) -> bool {
    if data.is_empty() {
        return true;
    }
    // One byte: capacity that is reserved for one call is taken from the others.
    out.reserve_capacity(1);
    while out.capacity() == 0 {
        if !matches!(poll_fn(|context| out.poll_capacity(context)).await, Some(Ok(_))) {
            return false;
        }
    }
    true
}
