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

/// A connection that is idle for so long is pinged,
const ASK_AFTER: Duration = Duration::from_secs(15);
/// and is closed without an answer within this.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// The longest time in which streams on a connection that is too old may still end by themselves; a tenth of its age where that is less.
const MOST_GRACE: Duration = Duration::from_secs(60);
/// Time for the HTTP/2 connection preface. Pings cannot detect a dead client before it.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed gracefully after one such period without any call. Clients reconnect for their next call.
const IDLE_PERIOD: Duration = Duration::from_secs(600);
const HEADER_BYTES: u32 = 16 * 1024;
/// h2 closes a connection whose queued DATA frames fall short of 256 bytes each by more than this in sum: several
/// times what can arrive between two times that its queue is emptied.
const SMALL_FRAMES: usize = 512 * 1024;

/// HTTP/2's flow control for clients, and how long a connection lasts.
#[derive(Clone, Copy, Debug)]
pub struct HttpLimits {
    /// The window of a connection. A request has half of it.
    pub window: u32,
    /// The longest frame.
    pub frame: u32,
    /// Requests of one connection that may be under way at once.
    pub requests: u32,
    /// After so long clients have to make a new connection, where it is encrypted: a certificate lasts no longer than that.
    pub age: Duration,
}

/// Serves connections until it is told to close; then until all open requests are answered. `kafka_port`: where clients of Kafka should
/// have gone, if anywhere.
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
    // The first check is due at once.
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

/// Has calls move to a new connection once an encrypted one is too old: first no new ones are taken, then streams end that are still
/// open. The connection closes with its last call.
async fn grow_old(connection: &Connection, age: Duration, no_more_calls: &CancellationToken) -> Infallible {
    if connection.is_encrypted() {
        // Clients that came at once, as after a start, do not all go at once.
        tokio::time::sleep(age.mul_f64(rand::random_range(0.9..1.0))).await;
        no_more_calls.cancel();
        tokio::time::sleep((age / 10).min(MOST_GRACE)).await;
        connection.end_streams();
    }
    std::future::pending().await
}

/// Waits until a client answers no ping, or reads nothing: only closing the connection frees what is buffered for it.
async fn until_silent(mut pings: PingPong, connection: &Connection) {
    loop {
        tokio::time::sleep(ASK_AFTER).await;
        if connection.is_in_use() {
            continue;
        }
        let answer = pings.ping(Ping::opaque());
        tokio::pin!(answer);
        // Over a slow line a ping and its answer wait behind data.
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
