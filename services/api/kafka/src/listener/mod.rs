//! Serves connections of Kafka's clients, whatever carries them. Flows in: connections, after TLS. Flows out: requests for the handlers, and
//! what these answer. Must never hold more of what clients send than it was given room for.

mod connection;
mod door;
mod frames;
mod outbox;
mod sasl;
mod scram;
mod step;
mod strangers;
mod trouble;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{Stream, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::door::Listener;
use crate::bus::{Bus, Peer};

/// What a node sets.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Requests that have come and are not answered yet, over all connections, in bytes: 1 MiB at the least. What comes beyond waits at its
    /// client. No single request is larger.
    pub request_bytes: usize,
    /// A connection on which nothing is asked for so long is closed.
    pub idle: Duration,
    /// Where clients of gRPC and HTTP are told to go that come here.
    pub client_port: u16,
}

/// Serves connections until it is told to close; then until what is under way is answered.
///
/// Each connection comes as a future, as that of its TLS handshake: these run beside each other. None: there is nobody to serve. What
/// carries a connection is dropped with it.
pub async fn serve<B, S, G>(
    incoming: impl Stream<Item = G> + Send,
    bus: B,
    settings: Settings,
    close: CancellationToken,
) where
    B: Bus,
    S: AsyncRead + AsyncWrite + Send + 'static,
    G: Future<Output = Option<(S, Peer)>> + Send + 'static,
{
    let listener = Arc::new(Listener::new(bus, settings));
    let mut connections = JoinSet::new();
    {
        // Dropped before open requests are waited for, so that new clients are refused at once.
        tokio::pin!(incoming);
        loop {
            tokio::select! {
                () = close.cancelled() => break,
                Some(_) = connections.join_next() => {}
                greeted = incoming.next() => match greeted {
                    Some(greeted) => {
                        let (listener, close) = (listener.clone(), close.clone());
                        connections.spawn(async move {
                            let greeted = tokio::select! {
                                greeted = greeted => greeted,
                                () = close.cancelled() => None,
                            };
                            if let Some((io, peer)) = greeted {
                                connection::serve(io, peer, listener, close).await;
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
