//! The response queue of a streaming gRPC call. The client receives the queued responses and then the final status. If
//! the client stops reading, the call is reset.

use std::convert::Infallible;
use std::time::Duration;

use futures::stream::{BoxStream, Stream, StreamExt as _};
use meridian_wire::{ApiError, Reason};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::exchange::CallResetHandle;
use crate::metrics::Metrics;

/// The sending side of a streaming response. If dropped without [`ResponseStream::end_with_error`], the stream ends
/// with OK.
pub struct ResponseStream<T> {
    /// Queues a response. The stream ends only when every clone and permit of this sender is dropped.
    pub sender: mpsc::Sender<T>,
    status_tx: oneshot::Sender<Status>,
    _read_timeout_starter: StartReadTimeoutOnDrop,
}

/// When the response stream is dropped, starts the timeout within which the client must read the remaining responses.
/// Without the timeout, a client that stops reading would tie up memory, and could itself stay blocked on sending.
struct StartReadTimeoutOnDrop {
    reset_handle: Option<CallResetHandle>,
    client_read_timeout: Duration,
}

impl Drop for StartReadTimeoutOnDrop {
    fn drop(&mut self) {
        if let Some(reset_handle) = &self.reset_handle {
            reset_handle.set_client_read_timeout(self.client_read_timeout);
        }
    }
}

/// Yields the error status with which a response stream ended, or nothing if the response stream ended without an
/// error.
pub type FinalStatusStream = BoxStream<'static, Status>;

/// Creates a queue for `capacity` responses and returns its sender, its receiver and the final status. After the stream
/// ends, it is reset if the client reads nothing for `client_read_timeout`.
pub fn response_stream<T: Send + 'static>(
    capacity: usize,
    reset_handle: Option<CallResetHandle>,
    client_read_timeout: Duration,
) -> (ResponseStream<T>, ReceiverStream<T>, FinalStatusStream) {
    let (sender, receiver) = mpsc::channel(capacity);
    let (status_tx, final_status) = oneshot::channel();
    let final_status = futures::stream::once(final_status)
        .filter_map(|final_status| std::future::ready(final_status.ok()))
        .boxed();
    (
        ResponseStream {
            sender,
            status_tx,
            _read_timeout_starter: StartReadTimeoutOnDrop { reset_handle, client_read_timeout },
        },
        ReceiverStream::new(receiver),
        final_status,
    )
}

/// Returns a stream that yields the queued responses and then the error status, if any.
pub fn append_final_status<T: Send + 'static>(
    receiver: ReceiverStream<T>,
    final_status: FinalStatusStream,
) -> impl Stream<Item = Result<T, Status>> + Send + 'static {
    receiver.map(Ok).chain(final_status.map(Err))
}

/// Cancels the read timeout when dropped, which happens once the response was read.
pub struct ReadTimeoutGuard(
    #[allow(dead_code, reason = "what counts is when it is dropped")] oneshot::Sender<Infallible>,
);

/// Resets the call unless the returned guard is dropped within `timeout`, so that an unread response frees its memory.
pub fn reset_call_unless_read(timeout: Duration, reset_handle: Option<CallResetHandle>) -> ReadTimeoutGuard {
    let (guard_tx, guard_dropped) = oneshot::channel();
    tokio::spawn(async move {
        if tokio::time::timeout(timeout, guard_dropped).await.is_err()
            && let Some(reset_handle) = reset_handle
        {
            reset_handle.reset_now();
        }
    });
    ReadTimeoutGuard(guard_tx)
}

impl<T: Send + 'static> ResponseStream<T> {
    /// Ends the stream with an error, which is sent after the queued responses.
    pub fn end_with_error(self, error: ApiError) {
        self.end_with_status(error.into());
    }

    /// Ends the stream with a gRPC status, which is sent after the queued responses.
    pub fn end_with_status(self, status: Status) {
        // Sending fails only if the client has disconnected.
        let _ = self.status_tx.send(status);
    }

    /// Ends the stream with SLOW_READER, for a client that has read nothing for `timeout`.
    pub fn end_as_slow_reader(self, timeout: Duration, metrics: &Metrics) {
        let error = ApiError::new(
            Reason::SlowReader,
            format!(
                "the node closed this call because the client did not read anything for {timeout:?}. To \
                 continue reading, resume from your cursor; otherwise, resend the unacknowledged requests"
            ),
        );
        metrics.count_rejection(&error);
        self.end_with_error(error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sends_queued_responses_before_status() {
        let (responses, receiver, final_status) = response_stream::<u32>(4, None, Duration::ZERO);
        let stream = append_final_status(receiver, final_status);
        responses.sender.send(1).await.unwrap();
        let late_permit = responses.sender.clone().reserve_owned().await.unwrap();
        responses.end_with_error(ApiError::new(Reason::NotReady, "stopping"));
        let collect_task = tokio::spawn(stream.collect::<Vec<_>>());
        tokio::task::yield_now().await;
        late_permit.send(2);
        let collect_task = collect_task.await.unwrap();
        assert_eq!(collect_task.len(), 3);
        assert_eq!((collect_task[0].as_ref().unwrap(), collect_task[1].as_ref().unwrap()), (&1, &2));
        assert_eq!(
            ApiError::from_status(collect_task[2].as_ref().unwrap_err()).unwrap().reason,
            Reason::NotReady
        );
    }

    #[tokio::test]
    async fn ends_with_ok_when_dropped() {
        let (responses, receiver, final_status) = response_stream::<u32>(1, None, Duration::ZERO);
        let stream = append_final_status(receiver, final_status);
        responses.sender.send(1).await.unwrap();
        drop(responses);
        assert_eq!(stream.map(|item| item.unwrap()).collect::<Vec<_>>().await, [1]);
    }
}
