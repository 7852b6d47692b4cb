//! Frees the memory of a response that an HTTP/1.1 client, such as a browser, has stopped reading. The HTTP server
//! would keep the unread body indefinitely, so this wrapper drops the body when the call is reset.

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

use crate::exchange::CallResetHandle;

/// A response body that is dropped when its call is reset.
pub struct ResettableResponseBody {
    /// `None` once a reset of the call has dropped the body.
    inner: Arc<Mutex<Option<TonicBody>>>,
    /// How many times the server has polled the body.
    poll_count: Arc<AtomicU64>,
    _drop_signal: oneshot::Sender<Infallible>,
}

impl ResettableResponseBody {
    /// Wraps `inner`, and drops it as soon as `reset_handle` signals a reset.
    pub fn new(inner: TonicBody, reset_handle: CallResetHandle) -> Self {
        let (inner, poll_count) = (Arc::new(Mutex::new(Some(inner))), Arc::<AtomicU64>::default());
        let (alive, body_dropped) = oneshot::channel();
        let (body, task_poll_count) = (Arc::downgrade(&inner), poll_count.clone());
        tokio::spawn(async move {
            tokio::select! {
                _ = body_dropped => {}
                () = reset_handle.wait_for_reset(&task_poll_count) => {
                    let body = body.upgrade().and_then(|body| body.lock().take());
                    drop(body);
                }
            }
        });
        Self { inner, poll_count, _drop_signal: alive }
    }
}

impl Body for ResettableResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.poll_count.fetch_add(1, Ordering::Relaxed);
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

    const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

    /// Returns a body and a function that reports whether its memory is still allocated.
    fn tracked_body(reset_handle: &CallResetHandle) -> (ResettableResponseBody, impl Fn() -> bool) {
        let memory_token = Arc::new(());
        let weak_memory = Arc::downgrade(&memory_token);
        let bytes = Bytes::from_owner(TrackedBytes(memory_token));
        let body = ResettableResponseBody::new(TonicBody::new(Full::new(bytes)), reset_handle.clone());
        (body, move || weak_memory.strong_count() > 0)
    }

    struct TrackedBytes(#[allow(dead_code, reason = "what counts is when it is dropped")] Arc<()>);

    impl AsRef<[u8]> for TrackedBytes {
        fn as_ref(&self) -> &[u8] {
            b"an answer"
        }
    }

    #[tokio::test(start_paused = true)]
    async fn drops_unread_body_after_drain_timeout() {
        let reset_handle = CallResetHandle::default();
        let (mut body, weak_memory) = tracked_body(&reset_handle);
        tokio::time::sleep(10 * DRAIN_TIMEOUT).await;
        assert!(weak_memory(), "the response continues");
        reset_handle.set_client_read_timeout(DRAIN_TIMEOUT);
        tokio::time::sleep(DRAIN_TIMEOUT / 2).await;
        assert!(weak_memory());
        tokio::time::sleep(DRAIN_TIMEOUT).await;
        assert!(!weak_memory());
        assert!(body.frame().await.unwrap().is_err(), "the client cannot take it for a whole answer");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_client_completes_and_reset_is_immediate() {
        let reset_handle = CallResetHandle::default();
        let (mut slow_body, _) = tracked_body(&reset_handle);
        reset_handle.set_client_read_timeout(DRAIN_TIMEOUT);
        for _ in 0..10 {
            tokio::time::sleep(DRAIN_TIMEOUT * 2 / 3).await;
            // Simulate a server that polls for more data and finds none yet.
            slow_body.poll_count.fetch_add(1, Ordering::Relaxed);
        }
        assert_eq!(slow_body.frame().await.unwrap().unwrap().into_data().unwrap(), "an answer");
        let reset_handle = CallResetHandle::default();
        let (_body, weak_memory) = tracked_body(&reset_handle);
        reset_handle.reset_now();
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert!(!weak_memory());
    }
}
