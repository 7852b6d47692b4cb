//! A response stream that yields queued responses and then a status, and that resets calls whose clients do not read.

use std::convert::Infallible;
use std::time::Duration;

use futures::stream::{BoxStream, Stream, StreamExt as _};
use meridian_wire::{ApiError, Reason};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::exchange::Reset;
use crate::metrics::Metrics;

/// The sending side. Dropped without [`ResponseStream::end`], the stream ends with OK.
pub struct ResponseStream<T> {
    /// Queues a response. The stream ends only when every clone and permit of this sender is dropped.
    pub answers: mpsc::Sender<T>,
    last: oneshot::Sender<Status>,
    _over: Over,
}

/// Starts the drain timeout however the stream ends. A client that does not read the rest holds memory that others
/// need, and may itself be blocked until its requests are read.
struct Over {
    reset: Option<Reset>,
    patience: Duration,
}

impl Drop for Over {
    fn drop(&mut self) {
        if let Some(reset) = &self.reset {
            reset.unless_taken(self.patience);
        }
    }
}

/// The status that ends a stream, if it is an error.
pub type StreamEnd = BoxStream<'static, Status>;

/// Creates a queue for `capacity` responses and returns its sender, its receiver and the final status. After the stream
/// ends, a client that reads nothing for `timeout` is reset.
pub fn response_stream<T: Send + 'static>(
    queue: usize,
    reset: Option<Reset>,
    patience: Duration,
) -> (ResponseStream<T>, ReceiverStream<T>, StreamEnd) {
    let (answers, queued) = mpsc::channel(queue);
    let (last, end) = oneshot::channel();
    let end = futures::stream::once(end).filter_map(|end| std::future::ready(end.ok())).boxed();
    (ResponseStream { answers, last, _over: Over { reset, patience } }, ReceiverStream::new(queued), end)
}

/// The queued responses, then the status.
pub fn in_order<T: Send + 'static>(
    queued: ReceiverStream<T>,
    end: StreamEnd,
) -> impl Stream<Item = Result<T, Status>> + Send + 'static {
    queued.map(Ok).chain(end.map(Err))
}

/// Cancels the read timeout when dropped, which happens once the response was read.
pub struct Unfetched(
    #[allow(dead_code, reason = "what counts is when it is dropped")] oneshot::Sender<Infallible>,
);

/// Resets the call of a client that does not read its response in time: others need the memory.
pub fn reset_unless_fetched(within: Duration, reset: Option<Reset>) -> Unfetched {
    let (alive, gone) = oneshot::channel();
    tokio::spawn(async move {
        if tokio::time::timeout(within, gone).await.is_err()
            && let Some(reset) = reset
        {
            reset.now();
        }
    });
    Unfetched(alive)
}

impl<T: Send + 'static> ResponseStream<T> {
    /// Ends the stream with an error, after what is queued.
    pub fn end(self, error: ApiError) {
        self.end_with(error.into());
    }

    /// Ends the stream with a status, after what is queued.
    pub fn end_with(self, status: Status) {
        // Sending fails only if the client has disconnected.
        let _ = self.last.send(status);
    }

    /// Ends the stream with SLOW_READER, for a client that has read nothing for `timeout`.
    pub fn cut_off(self, patience: Duration, metrics: &Metrics) {
        let error = ApiError::new(
            Reason::SlowReader,
            format!(
                "the client did not read anything for {patience:?}; resume from your cursor, or resend \
                 the unacknowledged requests"
            ),
        );
        metrics.count_refusal(&error);
        self.end(error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_is_queued_comes_before_the_end() {
        let (out, queued, end) = response_stream::<u32>(4, None, Duration::ZERO);
        let stream = in_order(queued, end);
        out.answers.send(1).await.unwrap();
        let late = out.answers.clone().reserve_owned().await.unwrap();
        out.end(ApiError::new(Reason::NotReady, "stopping"));
        let all = tokio::spawn(stream.collect::<Vec<_>>());
        tokio::task::yield_now().await;
        late.send(2);
        let all = all.await.unwrap();
        assert_eq!(all.len(), 3);
        assert_eq!((all[0].as_ref().unwrap(), all[1].as_ref().unwrap()), (&1, &2));
        assert_eq!(ApiError::from_status(all[2].as_ref().unwrap_err()).unwrap().reason, Reason::NotReady);
    }

    #[tokio::test]
    async fn without_an_error_it_ends_well() {
        let (out, queued, end) = response_stream::<u32>(1, None, Duration::ZERO);
        let stream = in_order(queued, end);
        out.answers.send(1).await.unwrap();
        drop(out);
        assert_eq!(stream.map(|item| item.unwrap()).collect::<Vec<_>>().await, [1]);
    }
}
