//! Accepts clients' TCP connections, up to a limit, and tells those beyond it why they are refused. What is spoken on each, TLS or
//! plain text, is found out beside the others.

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

/// How long a listener waits when the system refuses it a connection.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);
/// A new connection that sends nothing for so long is closed: its place is needed. Later HTTP/2 pings find dead
/// clients.
const SPEAK_WITHIN: Duration = Duration::from_secs(10);
/// HTTP/2's receive queue is emptied into our own buffers after so many bytes.
const TAKE_OUT_AFTER: usize = 8 * 1024;
/// How long a connection beyond the limit stays open, so that its client can read the refusal.
const REFUSED_FOR: Duration = Duration::from_secs(1);
/// How many such connections there are at once; one more is closed at once.
pub const REFUSED_AT_ONCE: usize = 32;
/// How long a connection that the node closes goes on being read. A client that still sends would be reset otherwise, and lose the last
/// responses with it.
const LINGER: Duration = Duration::from_millis(500);

/// A connection, in the extensions of its requests.
#[derive(Clone, Debug, Default)]
pub struct Connection(Arc<State>);

#[derive(Debug, Default)]
struct State {
    /// Bytes were received since the last check.
    came: AtomicBool,
    /// Bytes were sent since the last check.
    went: AtomicBool,
    receive_buffers: ReceiveBuffers,
    /// The limit that it exceeds: its requests are refused, and it is closed.
    refused_at: Option<usize>,
    remote: Option<SocketAddr>,
    is_encrypted: bool,
    first_byte: OnceLock<u8>,
    certificate: Option<PeerCertificate>,
    /// Streams that are still open on it are to end.
    is_too_old: AtomicBool,
    /// Its places among the connections of those that have quotas.
    seats: Mutex<Vec<Seat>>,
}

impl Connection {
    /// One of another server than this module's own.
    pub fn from_address(remote: SocketAddr) -> Self {
        Self(Arc::new(State { remote: Some(remote), ..State::default() }))
    }

    /// Whether it is encrypted, and so gets too old one day.
    pub fn is_encrypted(&self) -> bool {
        self.0.is_encrypted
    }

    /// The certificate that the client has shown. While the connection lives it is valid.
    pub fn certificate(&self) -> Option<&PeerCertificate> {
        self.0.certificate.as_ref()
    }

    /// What the client has begun with, behind TLS.
    pub(crate) fn first_byte(&self) -> Option<u8> {
        self.0.first_byte.get().copied()
    }

    /// Has it hold one of these places. False: there is none for it, or none any more.
    pub fn seat(&self, places: &Arc<Places>) -> bool {
        places.seat(&mut self.0.seats.lock())
    }

    /// Has streams that are open on it end.
    pub(crate) fn end_streams(&self) {
        self.0.is_too_old.store(true, Ordering::Relaxed);
    }

    /// What a stream on it is to end with by now.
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

    /// The address at its other end.
    pub fn remote_address(&self) -> Option<SocketAddr> {
        self.0.remote
    }

    /// Request bodies that were received and not read yet.
    pub(crate) fn receive_buffers(&self) -> &ReceiveBuffers {
        &self.0.receive_buffers
    }

    /// What a call on it is refused with.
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

/// What comes in at a listener, named for the log. When the system has none left to give, files for instance, it is asked
/// again a little later.
pub fn accepted(
    listener: TcpListener,
    name: &'static str,
) -> impl Stream<Item = io::Result<TcpStream>> + Send + 'static {
    futures::stream::unfold(listener, move |listener| async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    // Messages are small, and nobody waits for more of them.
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

/// The places for clients' connections. Clones share them, as the listeners of a node do.
#[derive(Clone, Debug)]
pub struct ConnectionPlaces {
    limit: usize,
    free: Arc<Semaphore>,
}

impl ConnectionPlaces {
    /// So many.
    pub fn new(limit: usize) -> Self {
        Self { limit, free: Arc::new(Semaphore::new(limit)) }
    }
}

/// Accepts connections at a listener, named for the log, as long as there are places. What comes beyond is told so, for a moment, and its client
/// tries another node or later.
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

/// Whether the limit is reached. It is logged once, not for each connection.
#[derive(Debug)]
struct Congestion {
    limit: usize,
    /// How many were refused since the limit was reached; none: it is not.
    refused: Option<u64>,
}

impl Congestion {
    fn new(limit: usize) -> Self {
        Self { limit, refused: None }
    }

    /// Counts a refusal. True: it is the first since the limit was reached.
    fn refused(&mut self) -> bool {
        *self.refused.get_or_insert(0) += 1;
        self.refused == Some(1)
    }

    /// A connection was accepted while so many places were free. Gives how many were refused, once the congestion is
    /// over: not while clients only take each other's places.
    fn admitted(&mut self, free: usize) -> Option<u64> {
        if free > self.limit / 10 { self.refused.take() } else { None }
    }
}

/// A client's TCP connection that has a place, before a word was said on it.
#[derive(Debug)]
pub struct NewConnection {
    stream: TcpStream,
    place: OwnedSemaphorePermit,
    refused_at: Option<usize>,
}

impl NewConnection {
    /// Whether it only waits to be told that there is no place for it.
    pub fn is_refused(&self) -> bool {
        self.refused_at.is_some()
    }

    /// Waits until it is known what the client speaks. None: it was not understood, which `tls` has told it, or it is gone.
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

/// A client's connection, with what is spoken on it.
pub struct ClientStream {
    stream: MaybeTlsStream<TcpStream>,
    connection: Connection,
    /// Closes the connection: unless it sends something before, or in any case where it is refused.
    ends: Option<Pin<Box<Sleep>>>,
    /// Bytes received since HTTP/2's receive queue was last emptied.
    came: usize,
    /// Set once the node has closed its side: when it waits no longer for the client to do so.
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

    /// What its requests have in their extensions.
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
                // As if the client had closed it: what it was answered is still sent.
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
        // With a single place too.
        let mut congestion = Congestion::new(1);
        assert!(congestion.refused());
        assert_eq!(congestion.admitted(1), Some(1));
    }
}
