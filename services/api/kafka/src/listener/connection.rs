//! Serves one client connection. Requests are processed concurrently, and responses are sent in request order.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf as _;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::auth::{ConnectionAuth, Listener};
use super::error::ConnectionError;
use super::frames::FrameReader;
use super::outbox::{Response, ResponseQueue};
use super::sasl::SaslHandshake;
use super::step::{FrameAction, decide_frame_action};
use crate::backend::{Backend, Caller, Peer};
use crate::dispatch::DispatchError;
use crate::forwarding::answer;

/// Maximum number of requests per connection that are being processed or whose responses are unsent.
const MAX_IN_FLIGHT_REQUESTS: usize = 16;
/// A client that reads no response bytes for this long is disconnected, because unsent responses hold memory.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long in-flight requests may continue after their connection ends. Some clients produce and disconnect
/// immediately.
const REQUEST_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before sending an error to a client that does not speak the Kafka protocol. The delay lets an HTTP/2 client
/// send its call first, because such a client shows the error only for calls already sent.
const WRONG_PROTOCOL_ERROR_DELAY: Duration = Duration::from_millis(100);
/// Delay before reporting failed authentication, which limits the rate of attempts.
const AUTH_FAILURE_DELAY: Duration = Duration::from_millis(100);

/// Serves a connection until the client closes it. After `shutdown`, it reads no more requests and finishes those in
/// flight.
pub(super) async fn serve<B: Backend>(
    io: impl AsyncRead + AsyncWrite + Send,
    peer: Peer,
    listener: Arc<Listener<B>>,
    shutdown: CancellationToken,
) {
    let (reader, mut writer) = tokio::io::split(io);
    let auth = ConnectionAuth::new(listener, peer);
    let mut frames = FrameReader::new(reader, &auth);
    if let Err(error) = serve_requests(&mut frames, &mut writer, &auth, &shutdown).await {
        if let ConnectionError::WrongProtocol(foreign_protocol) = &error {
            let (protocol, port) = (foreign_protocol.name(), auth.listener().settings.grpc_port);
            let error_text =
                format!("this port serves the Kafka protocol, not {protocol}: connect to port {port}");
            sleep(WRONG_PROTOCOL_ERROR_DELAY).await;
            let _ = writer.write_all(&foreign_protocol.error_response(&error_text)).await;
        }
        if matches!(error, ConnectionError::Unauthenticated(_)) {
            sleep(AUTH_FAILURE_DELAY).await;
        }
        auth.listener().error_log.record(auth.peer_address(), &error);
    }
    let _ = writer.shutdown().await;
    frames.discard_input_until_close().await;
}

async fn serve_requests<B: Backend, R: AsyncRead + Unpin + Send>(
    frames: &mut FrameReader<'_, B, R>,
    writer: &mut (impl AsyncWrite + Unpin + Send),
    auth: &ConnectionAuth<B>,
    shutdown: &CancellationToken,
) -> Result<(), ConnectionError> {
    // Wrap the reader in a `Stream` to make it cancel-safe: a pending read keeps its progress, such as its place in
    // the semaphore's queue, while other `select!` branches run.
    let frames = futures::stream::unfold(frames, |frames| async move {
        let next_frame = frames.next().await.transpose()?;
        Some((next_frame, frames))
    });
    tokio::pin!(frames);
    let mut handshake = SaslHandshake::default();
    let mut in_flight_requests: FuturesOrdered<BoxFuture<'static, Result<Option<Response>, DispatchError>>> =
        FuturesOrdered::new();
    let mut outbox = ResponseQueue::default();
    let mut allows_pipelining = true;
    let connection_result = loop {
        let has_capacity = in_flight_requests.len() + outbox.len() < MAX_IN_FLIGHT_REQUESTS
            && (allows_pipelining || in_flight_requests.is_empty());
        tokio::select! {
            biased;
            Some(result) = in_flight_requests.next(), if !in_flight_requests.is_empty() => match result {
                Ok(Some(response)) => outbox.push(response),
                Ok(None) => {}
                Err(error) => {
                    // Drop the later requests, because the client would mistake the next response for the answer to
                    // the failed request.
                    in_flight_requests.clear();
                    break Err(error.into());
                }
            },
            sent = write_responses(&mut outbox, writer), if !outbox.is_flushed() => sent?,
            () = shutdown.cancelled() => break Ok(()),
            next_frame = frames.next(), if has_capacity => match next_frame {
                Some(Ok(frame)) => match decide_frame_action(frame, &mut handshake, auth) {
                    Ok(frame_action) => {
                        let is_last_request = matches!(frame_action, FrameAction::Reject(_));
                        allows_pipelining = frame_action.allows_pipelining();
                        in_flight_requests.push_back(run_frame_action(frame_action).boxed());
                        if is_last_request {
                            break Ok(());
                        }
                    }
                    Err(error) => break Err(error),
                },
                // The client is not idle: it is waiting for a response.
                Some(Err(ConnectionError::IdleTimeout(_))) if !in_flight_requests.is_empty() => {}
                Some(Err(error)) => break Err(error),
                None => break Ok(()),
            },
        }
    };
    let flush_remaining = async {
        while let Some(Ok(response)) = in_flight_requests.next().await {
            if let Some(response) = response {
                outbox.push(response);
            }
            write_responses(&mut outbox, writer).await?;
        }
        write_responses(&mut outbox, writer).await
    };
    // A failure to send the last responses does not change why the connection ended.
    let _ = timeout(REQUEST_DRAIN_TIMEOUT, flush_remaining).await;
    connection_result
}

async fn run_frame_action<C: Caller>(
    frame_action: FrameAction<C>,
) -> Result<Option<Response>, DispatchError> {
    if matches!(frame_action, FrameAction::Reject(_)) {
        sleep(AUTH_FAILURE_DELAY).await;
    }
    match frame_action {
        FrameAction::Respond(bytes) | FrameAction::Reject(bytes) => {
            Ok(Some(Response::new(vec![bytes.freeze()], Vec::new())))
        }
        FrameAction::Dispatch { session, request, memory_permit } => {
            let response = answer(&session, request).await?;
            drop(memory_permit);
            Ok(response.map(|chunks| Response::new(chunks, session.into_memory_guards())))
        }
    }
}

/// Writes and flushes all queued responses. Cancel-safe: the next call continues where this one stopped.
async fn write_responses(
    outbox: &mut ResponseQueue,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    while outbox.has_remaining() {
        match timeout(WRITE_TIMEOUT, writer.write_buf(outbox)).await {
            Ok(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return Err(error),
            Err(_) => return Err(io::Error::other("the client is not reading responses")),
        }
    }
    writer.flush().await?;
    outbox.mark_flushed();
    Ok(())
}
