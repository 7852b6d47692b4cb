//! The HTTP/2 server for clients. It replaces tonic's server so that a single call can be reset without closing its
//! connection, and so that many small messages can queue on one connection.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{Stream, StreamExt as _};
use h2::{Ping, PingPong};
use meridian_tls::ServerTls;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::Service;

use crate::connections::{ClientStream, Connection, NewConnection};
use crate::exchange::serve_request;
use crate::kafka_detector::KafkaClientDetector;

/// A connection that is idle for this long is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// A connection is closed if a ping goes unanswered for this long.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Upper limit on the grace period in which open streams can finish after their connection has reached its maximum age.
/// The grace period is a tenth of the maximum age, up to this limit.
const MAX_CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// How long a client may take to send the HTTP/2 connection preface. Before the preface arrives, pings cannot detect a
/// dead client.
const HTTP2_PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection with no calls for this long is closed gracefully. The client reconnects for its next call.
const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(600);
/// Leaves room for an access token with hundreds of groups.
pub const MAX_HEADER_BYTES: u32 = 64 * 1024;
/// Limit on the overhead that the `h2` crate counts for queued small DATA frames, above which `h2` closes the
/// connection. Each frame counts as 256 bytes minus its size. The limit is several times the overhead that can
/// accumulate before the queue is next drained.
const MAX_DATA_FRAME_OVERHEAD_BYTES: usize = 512 * 1024;

/// HTTP/2 flow control and connection lifetime settings for clients.
#[derive(Clone, Copy, Debug)]
pub struct HttpLimits {
    /// The connection's flow-control window. Each request gets half of it.
    pub flow_control_window_bytes: u32,
    pub max_frame_bytes: u32,
    /// Maximum concurrent requests per connection.
    pub max_concurrent_requests: u32,
    /// Maximum age of a TLS connection, which bounds how long a connection can outlive its certificate.
    pub max_connection_age: Duration,
}

/// Serves an HTTP/1.1 connection with a service, and closes it gracefully once the token is cancelled.
pub type Http1Server<S> = fn(ClientStream, S, CancellationToken) -> BoxFuture<'static, ()>;

/// Serves connections until `shutdown` is cancelled, then waits for open requests to finish. `kafka_port` is logged as
/// a hint when a Kafka client connects here.
pub async fn serve<S>(
    incoming: impl Stream<Item = io::Result<NewConnection>>,
    tls: ServerTls,
    service: S,
    serve_http1: Http1Server<S>,
    limits: HttpLimits,
    kafka_port: Option<u16>,
    shutdown: CancellationToken,
) where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send,
{
    let kafka_detector = Arc::new(KafkaClientDetector::new(kafka_port));
    let mut connections = JoinSet::new();
    {
        // The listener is dropped before open requests are waited for, so that new clients are refused at once.
        tokio::pin!(incoming);
        loop {
            tokio::select! {
                () = shutdown.cancelled() => break,
                Some(_) = connections.join_next() => {}
                accepted = incoming.next() => match accepted {
                    Some(Ok(new_connection)) => {
                        let (tls, service, shutdown) = (tls.clone(), service.clone(), shutdown.clone());
                        connections.spawn(serve_connection(new_connection, tls, service, serve_http1, limits, kafka_detector.clone(), shutdown));
                    }
                    Some(Err(error)) => tracing::debug!(%error, "failed to accept a connection"),
                    None => break,
                },
            }
        }
    }
    while connections.join_next().await.is_some() {}
}

async fn serve_connection<S>(
    new_connection: NewConnection,
    tls: ServerTls,
    service: S,
    serve_http1: Http1Server<S>,
    limits: HttpLimits,
    kafka_detector: Arc<KafkaClientDetector>,
    shutdown: CancellationToken,
) where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send,
{
    let stream = tokio::select! {
        stream = new_connection.negotiate_tls(&tls) => stream,
        () = shutdown.cancelled() => return,
    };
    let Some(mut stream) = stream else { return };
    let connection = stream.connection().clone();
    let stop_accepting_calls = shutdown.child_token();
    let max_age_enforcer = enforce_max_age(&connection, limits.max_connection_age, &stop_accepting_calls);
    let detection = tokio::time::timeout(HTTP2_PREFACE_TIMEOUT, stream.detect_http1());
    let Some(Ok(Ok(is_http1))) = shutdown.run_until_cancelled(detection).await else {
        return tracing::debug!("a client sent no request");
    };
    if is_http1 {
        tokio::select! {
            () = serve_http1(stream, service, stop_accepting_calls.clone()) => return,
            never = max_age_enforcer => match never {},
        }
    }
    let mut h2_builder = h2::server::Builder::new();
    h2_builder
        .initial_window_size(limits.flow_control_window_bytes / 2)
        .initial_connection_window_size(limits.flow_control_window_bytes)
        .max_frame_size(limits.max_frame_bytes)
        .max_concurrent_streams(limits.max_concurrent_requests)
        .max_header_list_size(MAX_HEADER_BYTES)
        .data_frame_budget(MAX_DATA_FRAME_OVERHEAD_BYTES);
    let handshake = tokio::select! {
        handshake = h2_builder.handshake::<_, Bytes>(stream) => handshake,
        () = tokio::time::sleep(HTTP2_PREFACE_TIMEOUT) => return tracing::debug!("a client sent no HTTP/2 preface in time"),
        () = shutdown.cancelled() => return,
    };
    let mut h2_connection = match handshake {
        Ok(h2_connection) => h2_connection,
        Err(error) => {
            if let Some(advice) = kafka_detector.warning_for(&connection) {
                tracing::warn!("{advice}");
            }
            return tracing::debug!(%error, "the HTTP/2 handshake with a client failed");
        }
    };
    let Some(pings) = h2_connection.ping_pong() else { return };
    let unresponsive_watch = wait_until_unresponsive(pings, &connection);
    tokio::pin!(unresponsive_watch, max_age_enforcer);
    let mut idle_check_timer = tokio::time::interval(IDLE_CONNECTION_TIMEOUT);
    // `was_used` starts as true, because the first idle check fires immediately and must not close the new connection.
    let (mut is_closing, mut was_used) = (false, true);
    loop {
        tokio::select! {
            request = h2_connection.accept() => match request {
                Some(Ok((request, respond))) => {
                    was_used = true;
                    let mut request = request.map(|body| Body::new(connection.receive_buffers().register_request(body)));
                    request.extensions_mut().insert(connection.clone());
                    tokio::spawn(serve_request(service.clone(), request, respond));
                }
                Some(Err(error)) => return tracing::debug!(%error, "a connection was lost"),
                None => return,
            },
            () = &mut unresponsive_watch => return tracing::debug!("a client stopped responding"),
            _ = idle_check_timer.tick() => {
                if !was_used {
                    stop_accepting_calls.cancel();
                }
                was_used = h2_connection.has_streams();
            }
            never = &mut max_age_enforcer => match never {},
            () = stop_accepting_calls.cancelled(), if !is_closing => {
                is_closing = true;
                h2_connection.graceful_shutdown();
            }
        }
    }
}

/// Shuts down an encrypted connection gracefully when it reaches its maximum age. New calls are rejected first, and
/// open streams are ended after a grace period. The connection closes when its last call has ended.
async fn enforce_max_age(
    connection: &Connection,
    max_age: Duration,
    stop_accepting_calls: &CancellationToken,
) -> Infallible {
    if connection.is_encrypted() {
        // Add jitter, so that clients that connected together do not all reconnect together.
        tokio::time::sleep(max_age.mul_f64(rand::random_range(0.9..1.0))).await;
        stop_accepting_calls.cancel();
        tokio::time::sleep((max_age / 10).min(MAX_CLOSE_GRACE_PERIOD)).await;
        connection.mark_max_age_reached();
    }
    std::future::pending().await
}

/// Waits until the client stops answering pings or reading. The caller must then close the connection, because nothing
/// else frees the data buffered for that client.
async fn wait_until_unresponsive(mut pings: PingPong, connection: &Connection) {
    loop {
        tokio::time::sleep(PING_INTERVAL).await;
        if connection.take_two_way_activity() {
            continue;
        }
        let pong = pings.ping(Ping::opaque());
        tokio::pin!(pong);
        // Keep waiting while data still flows, because on a slow network the ping and its reply queue behind it.
        while tokio::time::timeout(PING_TIMEOUT, &mut pong).await.is_err() {
            if !connection.take_two_way_activity() {
                return;
            }
        }
    }
}

#[cfg(test)]
#[path = "listener_tests.rs"]
mod tests;
