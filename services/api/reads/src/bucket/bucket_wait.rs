//! Keeps a slow bucket from holding resources that other readers need.
//!
//! Requests to the bucket run in their own tasks, and reads wait for them only in [`wait_for_bucket`]. A caller that
//! holds a memory permit, a peer's call or other lanes of a fetch wraps its read in [`unless_waiting_for_bucket`]. It
//! can then release what it holds, wait, and read again from the cache.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::task::Poll;

use futures::FutureExt as _;
use futures::future::BoxFuture;

/// Resolves when a read is worth repeating. Dropping it cancels no request.
pub type BucketWait = BoxFuture<'static, ()>;

tokio::task_local! {
    static INTERRUPTING_WAIT: Cell<Option<BucketWait>>;
}

/// Awaits `wait`, or hands it to the innermost enclosing [`unless_waiting_for_bucket`].
pub(crate) async fn wait_for_bucket(wait: BucketWait) {
    if INTERRUPTING_WAIT.try_with(|_| ()).is_err() {
        return wait.await;
    }
    INTERRUPTING_WAIT.with(|slot| slot.set(Some(wait)));
    pending().await
}

/// Runs `read`, but abandons it as soon as it has to wait for a bucket.
pub fn unless_waiting_for_bucket<F: Future + Unpin>(
    mut read: F,
) -> impl Future<Output = Result<F::Output, BucketWait>> {
    poll_fn(move |context| {
        INTERRUPTING_WAIT.sync_scope(Cell::new(None), || match read.poll_unpin(context) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => {
                INTERRUPTING_WAIT.with(Cell::take).map_or(Poll::Pending, |wait| Poll::Ready(Err(wait)))
            }
        })
    })
}
