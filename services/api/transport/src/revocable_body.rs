//! A response body for HTTP/1.1 clients such as browsers. The server holds a body for as long as its client does not
//! read, so a reset drops the unsent part to free its memory.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body as TonicBody;

use crate::exchange::Reset;

/// A response body that is dropped when its call is reset.
pub struct RevocableBody {
    /// `None` once the body has been revoked.
    inner: Arc<Mutex<Option<TonicBody>>>,
    /// How many times the server has polled the body.
    asked: Arc<AtomicU64>,
    _alive: oneshot::Sender<Infallible>,
}

impl RevocableBody {
    /// Wraps `inner` so that it is dropped when `reset` fires.
    pub fn new(inner: TonicBody, reset: Reset) -> Self {
        let (inner, asked) = (Arc::new(Mutex::new(Some(inner))), Arc::<AtomicU64>::default());
        let (alive, gone) = oneshot::channel();
        let (held, asks) = (Arc::downgrade(&inner), asked.clone());
        tokio::spawn(async move {
            tokio::select! {
                _ = gone => {}
                () = reset.is_called_for(&asks) => {
                    let held = held.upgrade().and_then(|held| held.lock().take());
                    drop(held);
                }
            }
        });
        Self { inner, asked, _alive: alive }
    }
}

impl Body for RevocableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.asked.fetch_add(1, Ordering::Relaxed);
        match &mut *self.inner.lock() {
            Some(inner) => Pin::new(inner).poll_frame(context),
            None => {
                Poll::Ready(Some(Err(Status::resource_exhausted("the client did not read the response"))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.lock().as_ref().is_some_and(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.lock().as_ref().map_or_else(SizeHint::default, Body::size_hint)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http_body_util::{BodyExt as _, Full};

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(30);

    /// Returns a body and a function that reports whether its memory is still allocated.
    fn body(reset: &Reset) -> (RevocableBody, impl Fn() -> bool) {
        let memory = Arc::new(());
        let is_held = Arc::downgrade(&memory);
        let bytes = Bytes::from_owner(Owned(memory));
        let body = RevocableBody::new(TonicBody::new(Full::new(bytes)), reset.clone());
        (body, move || is_held.strong_count() > 0)
    }

    struct Owned(#[allow(dead_code, reason = "what counts is when it is dropped")] Arc<()>);

    impl AsRef<[u8]> for Owned {
        fn as_ref(&self) -> &[u8] {
            b"an answer"
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_nobody_takes_is_given_up_once_the_answer_has_ended() {
        let reset = Reset::default();
        let (mut body, is_held) = body(&reset);
        tokio::time::sleep(10 * PATIENCE).await;
        assert!(is_held(), "the answer goes on");
        reset.unless_taken(PATIENCE);
        tokio::time::sleep(PATIENCE / 2).await;
        assert!(is_held());
        tokio::time::sleep(PATIENCE).await;
        assert!(!is_held());
        assert!(body.frame().await.unwrap().is_err(), "the client cannot take it for a whole answer");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_gets_all_of_it_and_a_call_can_be_reset_at_once() {
        let reset = Reset::default();
        let (mut slow, _) = body(&reset);
        reset.unless_taken(PATIENCE);
        for _ in 0..10 {
            tokio::time::sleep(PATIENCE * 2 / 3).await;
            // Simulate a server that polls for more data and finds none yet.
            slow.asked.fetch_add(1, Ordering::Relaxed);
        }
        assert_eq!(slow.frame().await.unwrap().unwrap().into_data().unwrap(), "an answer");
        let reset = Reset::default();
        let (_body, is_held) = body(&reset);
        reset.now();
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert!(!is_held());
    }
}
