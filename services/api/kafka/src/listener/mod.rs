//! Serves Kafka client connections over any transport, after TLS, and passes their requests to the handlers. Buffered
//! requests never exceed the configured memory limit.

mod auth;
mod connection;
mod error;
mod foreign_protocol;
mod frames;
mod outbox;
mod sasl;
mod scram;
mod step;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{Stream, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::auth::Listener;
use crate::backend::{Backend, Peer};
use crate::forwarding::GroupCoordinator;

/// Configuration of the Kafka listener.
#[derive(Clone, Copy, Debug)]
pub struct ListenerSettings {
    /// Maximum total size of unanswered requests across all connections. At this limit, no further request is read
    /// until memory is freed. This is also the maximum size of one request. At least 1 MiB.
    pub max_pending_request_bytes: usize,
    /// A connection that sends no request for this long is closed.
    pub idle_timeout: Duration,
    /// The port suggested to gRPC and HTTP clients that connect here by mistake.
    pub grpc_port: u16,
    /// Whether a gap changes the offset lookups only of the connection that reached it, whatever the client library.
    pub gap_resets_per_connection: bool,
}

/// Serves connections until `shutdown` is cancelled, then waits for in-flight requests.
///
/// Each item of `incoming` is a future that sets up one connection, for example with a TLS handshake, and yields its
/// byte stream and peer. These futures run concurrently, and one that yields `None` is skipped. Each byte stream is
/// dropped when its connection ends.
pub async fn serve<B, S, G>(
    incoming: impl Stream<Item = G> + Send,
    backend: B,
    coordinator: GroupCoordinator<B::Caller>,
    settings: ListenerSettings,
    shutdown: CancellationToken,
) where
    B: Backend,
    S: AsyncRead + AsyncWrite + Send + 'static,
    G: Future<Output = Option<(S, Peer)>> + Send + 'static,
{
    let listener = Arc::new(Listener::new(backend, coordinator.0, settings));
    let mut connections = JoinSet::new();
    {
        // Drop `incoming` before waiting for in-flight requests, so that new connections are refused immediately.
        tokio::pin!(incoming);
        loop {
            tokio::select! {
                () = shutdown.cancelled() => break,
                Some(_) = connections.join_next() => {}
                accepted = incoming.next() => match accepted {
                    Some(accepted) => {
                        let (listener, shutdown) = (listener.clone(), shutdown.clone());
                        connections.spawn(async move {
                            let accepted = tokio::select! {
                                accepted = accepted => accepted,
                                () = shutdown.cancelled() => None,
                            };
                            if let Some((io, peer)) = accepted {
                                connection::serve(io, peer, listener, shutdown).await;
                            }
                        });
                    }
                    None => break,
                },
            }
        }
    }
    while connections.join_next().await.is_some() {}
}
