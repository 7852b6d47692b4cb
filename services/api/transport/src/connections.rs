//! Accepts client TCP connections up to a limit, and rejects further ones with an explanation. TLS or plaintext is
//! detected per connection without blocking the others.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::stream::{Stream, StreamExt as _};
use meridian_quota::{Places, Seat};
use meridian_tls::{MaybeTlsStream, PeerCertificate, ServerTls};
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Sleep;

use crate::metrics::Metrics;
use crate::receive_buffer::ReceiveBuffers;

/// Delay after `accept` fails.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);
/// A new connection that sends nothing for this long is closed to free its slot. After that, HTTP/2 pings detect dead
/// clients.
const SPEAK_WITHIN: Duration = Duration::from_secs(10);
/// HTTP/2's receive queue is drained into the request buffers after this many bytes.
const TAKE_OUT_AFTER: usize = 8 * 1024;
/// How long a connection over the limit stays open, so that its client can read the error.
const REFUSED_FOR: Duration = Duration::from_secs(1);
/// Maximum rejected connections open at once. Further ones are closed immediately.
pub const REFUSED_AT_ONCE: usize = 32;
/// How long to keep reading after the node closes a connection. Otherwise a client that is still sending would get a
/// TCP reset and lose the last responses.
const LINGER: Duration = Duration::from_millis(500);

/// A handle to a client connection, stored in the extensions of its requests.
#[derive(Clone, Debug, Default)]
pub struct Connection(Arc<State>);

#[derive(Debug, Default)]
struct State {
    /// Whether bytes were received since the last check.
    came: AtomicBool,
    /// Whether bytes were sent since the last check.
    went: AtomicBool,
    receive_buffers: ReceiveBuffers,
    /// The connection limit, if this connection exceeds it. Its requests are then rejected and it is closed.
    refused_at: Option<usize>,
    remote: Option<SocketAddr>,
    is_encrypted: bool,
    first_byte: OnceLock<u8>,
    certificate: Option<PeerCertificate>,
    /// Whether the connection has reached its maximum age, so that its open streams must end.
    is_too_old: AtomicBool,
    /// The slots that this connection holds in connection quotas.
    seats: Mutex<Vec<Seat>>,
}

impl Connection {
    /// Creates a handle for a connection accepted by a different server.
    pub fn from_address(remote: SocketAddr) -> Self {
        Self(Arc::new(State { remote: Some(remote), ..State::default() }))
    }

    /// Returns whether the connection uses TLS. Only such connections have a maximum age.
    pub fn is_encrypted(&self) -> bool {
        self.0.is_encrypted
    }

    /// Returns the client's certificate, which is valid for the lifetime of the connection.
    pub fn certificate(&self) -> Option<&PeerCertificate> {
        self.0.certificate.as_ref()
    }

    /// Returns the first byte that the client sent, after TLS decryption.
    pub(crate) fn first_byte(&self) -> Option<u8> {
        self.0.first_byte.get().copied()
    }

    /// Acquires or confirms a slot in a connection quota. Returns `false` if the quota has no slot for this connection.
    pub fn seat(&self, places: &Arc<Places>) -> bool {
        places.seat(&mut self.0.seats.lock())
    }

    /// Signals the connection's open streams to end because of its age.
    pub(crate) fn end_streams(&self) {
        self.0.is_too_old.store(true, Ordering::Relaxed);
    }

    /// Returns the error that open streams must end with, once the connection is too old.
    pub fn end(&self) -> Option<ApiError> {
        let is_too_old = self.0.is_too_old.load(Ordering::Relaxed);
        is_too_old.then(|| {
            let message = "this connection is older than `tls.connection_age`; reconnect and resume from your last position";
            ApiError::new(Reason::ConnectionAged, message)
        })
    }

    /// Whether bytes went both ways since the last check.
    pub(crate) fn is_in_use(&self) -> bool {
        self.0.came.swap(false, Ordering::Relaxed) & self.0.went.swap(false, Ordering::Relaxed)
    }

    fn takes(&self, written: &Poll<io::Result<usize>>) {
        if let Poll::Ready(Ok(1..)) = written {
            self.0.went.store(true, Ordering::Relaxed);
        }
    }

    pub fn remote_address(&self) -> Option<SocketAddr> {
        self.0.remote
    }

    /// Request bodies that were received and not read yet.
    pub(crate) fn receive_buffers(&self) -> &ReceiveBuffers {
        &self.0.receive_buffers
    }

    /// Returns the error for every call on this connection, if it is over the limit.
    pub(crate) fn refusal(&self) -> Option<ApiError> {
        let limit = self.0.refused_at?;
        let message = format!(
            "this node has reached its limit of {limit} open connections (`limits.connections`); close \
             some connections, try again, or use another node"
        );
        let error = ApiError::new(Reason::Overloaded, message).with("limit", limit);
        Some(error.with("setting", "limits.connections").retry_after(REFUSED_FOR))
    }
}

/// Yields a listener's connections, retrying after errors such as running out of file descriptors. `name` identifies
/// the listener in logs.
pub fn accepted(
    listener: TcpListener,
    name: &'static str,
) -> impl Stream<Item = io::Result<TcpStream>> + Send + 'static {
    futures::stream::unfold(listener, move |listener| async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    // Messages are small and should not wait for Nagle's algorithm.
                    let _ = stream.set_nodelay(true);
                    return Some((Ok(stream), listener));
                }
                Err(error) => {
                    tracing::warn!(name, %error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                }
            }
        }
    })
}

/// Limits the number of client connections. Clones share the limit, so it covers all listeners of a node.
#[derive(Clone, Debug)]
pub struct ConnectionPlaces {
    limit: usize,
    free: Arc<Semaphore>,
}

impl ConnectionPlaces {
    pub fn new(limit: usize) -> Self {
        Self { limit, free: Arc::new(Semaphore::new(limit)) }
    }
}

/// Accepts connections while slots are free. Excess connections stay open briefly to receive an error, so that their
/// clients retry later or on another node. `name` identifies the listener in logs.
pub fn accept(
    listener: TcpListener,
    name: &'static str,
    places: ConnectionPlaces,
    metrics: Arc<Metrics>,
) -> impl Stream<Item = io::Result<NewConnection>> + Send + 'static {
    let ConnectionPlaces { limit, free: places } = places;
    let refusing = Arc::new(Semaphore::new(REFUSED_AT_ONCE));
    let mut congestion = Congestion::new(limit);
    accepted(listener, name).filter_map(move |accepted| {
        let let_in = |stream| {
            let free = places.available_permits();
            if let Ok(place) = places.clone().try_acquire_owned() {
                if let Some(refused) = congestion.admitted(free) {
                    tracing::info!(limit, refused, "accepting new connections again");
                }
                return Some(NewConnection { stream, place, refused_at: None });
            }
            metrics.refused_connections.inc();
            if congestion.refused() {
                tracing::warn!(
                    limit,
                    "reached `limits.connections`: new connections are rejected until others close"
                );
            }
            let place = refusing.clone().try_acquire_owned().ok()?;
            Some(NewConnection { stream, place, refused_at: Some(limit) })
        };
        std::future::ready(accepted.map(let_in).transpose())
    })
}

/// Tracks whether the connection limit is reached, so that it is logged once instead of per connection.
#[derive(Debug)]
struct Congestion {
    limit: usize,
    /// Connections rejected since the limit was reached. `None` while below the limit.
    refused: Option<u64>,
}

impl Congestion {
    fn new(limit: usize) -> Self {
        Self { limit, refused: None }
    }

    /// Counts a rejection. Returns `true` for the first one since the limit was reached.
    fn refused(&mut self) -> bool {
        *self.refused.get_or_insert(0) += 1;
        self.refused == Some(1)
    }

    /// Records a connection accepted with `free` slots available. Returns the number of rejections once over a tenth of
    /// the slots is free, so that churn at the limit does not end the congestion.
    fn admitted(&mut self, free: usize) -> Option<u64> {
        if free > self.limit / 10 { self.refused.take() } else { None }
    }
}

/// An accepted TCP connection on which nothing has been read yet.
#[derive(Debug)]
pub struct NewConnection {
    stream: TcpStream,
    place: OwnedSemaphorePermit,
    refused_at: Option<usize>,
}

impl NewConnection {
    /// Returns whether the connection is over the limit and is open only to receive an error.
    pub fn is_refused(&self) -> bool {
        self.refused_at.is_some()
    }

    /// Detects TLS or plaintext and performs any handshake. Returns `None` if the client disconnected or `tls` rejected
    /// it.
    pub async fn greet(self, tls: &ServerTls) -> Option<ClientStream> {
        let from = self.stream.peer_addr().ok()?;
        let greeted = tls.accept(self.stream, from);
        let stream = match self.refused_at {
            Some(_) => tokio::time::timeout(REFUSED_FOR, greeted).await.ok()?,
            None => greeted.await,
        };
        Some(ClientStream::new(stream.ok()?, self.place, self.refused_at))
    }
}

/// The byte stream of a client connection, plaintext or TLS.
pub struct ClientStream {
    stream: MaybeTlsStream<TcpStream>,
    connection: Connection,
    /// Closes the connection when it fires. Cancelled by the first byte received, unless the connection is rejected.
    ends: Option<Pin<Box<Sleep>>>,
    /// Bytes received since HTTP/2's receive queue was last emptied.
    came: usize,
    /// Limits the wait for the client to close its side. Set once the node has closed its own.
    lingers: Option<Pin<Box<Sleep>>>,
    _place: OwnedSemaphorePermit,
}

impl ClientStream {
    fn new(
        stream: MaybeTlsStream<TcpStream>,
        place: OwnedSemaphorePermit,
        refused_at: Option<usize>,
    ) -> Self {
        let state = State {
            refused_at,
            remote: stream.get_ref().peer_addr().ok(),
            is_encrypted: stream.is_encrypted(),
            certificate: stream.certificate().cloned(),
            ..State::default()
        };
        let ends = if refused_at.is_some() { REFUSED_FOR } else { SPEAK_WITHIN };
        let ends = Some(Box::pin(tokio::time::sleep(ends)));
        Self { stream, connection: Connection(Arc::new(state)), ends, came: 0, lingers: None, _place: place }
    }

    pub fn connection(&self) -> &Connection {
        &self.connection
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.came >= TAKE_OUT_AFTER {
            // HTTP/2 has parsed all that was received, and holds no lock here.
            self.connection.receive_buffers().coalesce();
            self.came = 0;
        }
        let is_refused = self.connection.0.refused_at.is_some();
        if let Some(ends) = &mut self.ends
            && ends.as_mut().poll(context).is_ready()
        {
            if is_refused {
                // Report EOF instead of an error, so that queued responses are still sent.
                return Poll::Ready(Ok(()));
            }
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client sent no data")));
        }
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        let came = buffer.filled().len() - before;
        if came > 0 {
            self.came += came;
            self.connection.0.first_byte.get_or_init(|| buffer.filled()[before]);
            self.connection.0.came.store(true, Ordering::Relaxed);
            if !is_refused {
                self.ends = None;
            }
        }
        polled
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.connection.takes(&written);
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.connection.takes(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.lingers.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(context))?;
        }
        let lingers = this.lingers.get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
        let mut unread = [0; 4096];
        while lingers.as_mut().poll(context).is_pending() {
            let mut unread = ReadBuf::new(&mut unread);
            let read = ready!(Pin::new(&mut this.stream).poll_read(context, &mut unread));
            if read.is_err() || unread.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use meridian_tls::Audience;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn a_client_that_still_sends_gets_the_last_bytes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let places = ConnectionPlaces::new(1);
        let mut connections = std::pin::pin!(accept(listener, "client", places, Arc::default()));
        let mut client = TcpStream::connect(address).await.unwrap();
        let node = connections.next().await.unwrap().unwrap();
        client.write_all(&[7; 64 * 1024]).await.unwrap();
        let mut node = node.greet(&ServerTls::off(Audience::Clients)).await.unwrap();
        node.write_all(b"the last word").await.unwrap();
        node.shutdown().await.unwrap();
        drop(node);
        let mut got = Vec::new();
        client.read_to_end(&mut got).await.unwrap();
        assert_eq!(got, b"the last word");
    }

    #[test]
    fn that_there_is_no_room_is_said_once_until_there_was_some() {
        let mut congestion = Congestion::new(100);
        assert_eq!(congestion.admitted(100), None, "there was room all the time");
        assert!(congestion.refused());
        for _ in 0..5 {
            assert!(!congestion.refused());
            assert_eq!(congestion.admitted(1), None, "one went, and one came");
        }
        assert_eq!(congestion.admitted(11), Some(6));
        assert!(congestion.refused(), "that is news again");
        // The same holds with a limit of one.
        let mut congestion = Congestion::new(1);
        assert!(congestion.refused());
        assert_eq!(congestion.admitted(1), Some(1));
    }
}
