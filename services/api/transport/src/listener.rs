//! The HTTP/2 server for clients. It is not tonic's, so that one call can be reset without its connection, and so
//! that many small messages can wait on one connection.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{Stream, StreamExt as _};
use h2::{Ping, PingPong};
use meridian_tls::ServerTls;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::Service;

use crate::connections::{Connection, NewConnection};
use crate::exchange::exchange;
use crate::misdirected::Misdirected;

/// A connection that is idle for this long is pinged.
const ASK_AFTER: Duration = Duration::from_secs(15);
/// A connection is closed if a ping goes unanswered for this long.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// Maximum time that streams on an expired connection get to finish. The grace period is a tenth of the maximum age if
/// that is less.
const MOST_GRACE: Duration = Duration::from_secs(60);
/// Time for the HTTP/2 connection preface. Pings cannot detect a dead client before it.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed gracefully after one such period without any call. Clients reconnect for their next call.
const IDLE_PERIOD: Duration = Duration::from_secs(600);
const HEADER_BYTES: u32 = 16 * 1024;
/// h2 closes a connection when the total by which its queued DATA frames fall short of 256 bytes exceeds this. It is
/// several times what can arrive between two drains of the queue.
const SMALL_FRAMES: usize = 512 * 1024;

/// HTTP/2 flow control and connection lifetime settings for clients.
#[derive(Clone, Copy, Debug)]
pub struct HttpLimits {
    /// The connection's flow-control window. Each request gets half of it.
    pub window: u32,
    pub frame: u32,
    /// Maximum concurrent requests per connection.
    pub requests: u32,
    /// Encrypted connections must be replaced after this time, so that none outlives its certificate for longer.
    pub age: Duration,
}

/// Serves connections until `shutdown` is cancelled, then waits for open requests to finish. `kafka_port` is logged as
/// a hint when a Kafka client connects here.
pub async fn serve<S>(
    incoming: impl Stream<Item = io::Result<NewConnection>>,
    tls: ServerTls,
    service: S,
    limits: HttpLimits,
    kafka_port: Option<u16>,
    close: CancellationToken,
) where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send,
{
    let misdirected = Arc::new(Misdirected::new(kafka_port));
    let mut connections = JoinSet::new();
    {
        // The listener is dropped before open requests are waited for, so that new clients are refused at once.
        tokio::pin!(incoming);
        loop {
            tokio::select! {
                () = close.cancelled() => break,
                Some(_) = connections.join_next() => {}
                accepted = incoming.next() => match accepted {
                    Some(Ok(new)) => {
                        let (tls, service, close) = (tls.clone(), service.clone(), close.clone());
                        connections.spawn(serve_connection(new, tls, service, limits, misdirected.clone(), close));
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
    new: NewConnection,
    tls: ServerTls,
    service: S,
    limits: HttpLimits,
    misdirected: Arc<Misdirected>,
    close: CancellationToken,
) where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send,
{
    let stream = tokio::select! {
        stream = new.greet(&tls) => stream,
        () = close.cancelled() => return,
    };
    let Some(stream) = stream else { return };
    let connection = stream.connection().clone();
    let mut http = h2::server::Builder::new();
    http.initial_window_size(limits.window / 2)
        .initial_connection_window_size(limits.window)
        .max_frame_size(limits.frame)
        .max_concurrent_streams(limits.requests)
        .max_header_list_size(HEADER_BYTES)
        .data_frame_budget(SMALL_FRAMES);
    let greeted = tokio::select! {
        greeted = http.handshake::<_, Bytes>(stream) => greeted,
        () = tokio::time::sleep(PREFACE_TIMEOUT) => return tracing::debug!("a client sent no HTTP/2 preface in time"),
        () = close.cancelled() => return,
    };
    let mut http = match greeted {
        Ok(http) => http,
        Err(error) => {
            if let Some(advice) = misdirected.advice(&connection) {
                tracing::warn!("{advice}");
            }
            return tracing::debug!(%error, "the HTTP/2 handshake with a client failed");
        }
    };
    let Some(pings) = http.ping_pong() else { return };
    let no_more_calls = close.child_token();
    let silent = until_silent(pings, &connection);
    let aging = grow_old(&connection, limits.age, &no_more_calls);
    tokio::pin!(silent, aging);
    let mut idle_checks = tokio::time::interval(IDLE_PERIOD);
    // Start as used, because the first idle check fires immediately.
    let (mut is_closing, mut was_used) = (false, true);
    loop {
        tokio::select! {
            request = http.accept() => match request {
                Some(Ok((request, respond))) => {
                    was_used = true;
                    let mut request = request.map(|body| Body::new(connection.receive_buffers().body(body)));
                    request.extensions_mut().insert(connection.clone());
                    tokio::spawn(exchange(service.clone(), request, respond));
                }
                Some(Err(error)) => return tracing::debug!(%error, "a connection was lost"),
                None => return,
            },
            () = &mut silent => return tracing::debug!("a client stopped responding"),
            _ = idle_checks.tick() => {
                if !was_used {
                    no_more_calls.cancel();
                }
                was_used = http.has_streams();
            }
            never = &mut aging => match never {},
            () = no_more_calls.cancelled(), if !is_closing => {
                is_closing = true;
                http.graceful_shutdown();
            }
        }
    }
}

/// Retires an encrypted connection at its maximum age. New calls are rejected first, and open streams end after a grace
/// period. The connection closes with its last call.
async fn grow_old(connection: &Connection, age: Duration, no_more_calls: &CancellationToken) -> Infallible {
    if connection.is_encrypted() {
        // Add jitter, so that clients that connected together do not all reconnect together.
        tokio::time::sleep(age.mul_f64(rand::random_range(0.9..1.0))).await;
        no_more_calls.cancel();
        tokio::time::sleep((age / 10).min(MOST_GRACE)).await;
        connection.end_streams();
    }
    std::future::pending().await
}

/// Waits until the client stops answering pings or reading. Only closing the connection frees the data buffered for it.
async fn until_silent(mut pings: PingPong, connection: &Connection) {
    loop {
        tokio::time::sleep(ASK_AFTER).await;
        if connection.is_in_use() {
            continue;
        }
        let answer = pings.ping(Ping::opaque());
        tokio::pin!(answer);
        // On a slow link, the ping and its reply queue behind data.
        while tokio::time::timeout(ANSWER_WITHIN, &mut answer).await.is_err() {
            if !connection.is_in_use() {
                return;
            }
        }
    }
}

#[cfg(test)]
#[path = "listener_tests.rs"]
mod tests;
