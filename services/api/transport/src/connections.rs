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
use meridian_quota::{ConnectionLimiter, ConnectionPermit};
use meridian_tls::{MaybeTlsStream, PeerCertificate, ServerTls};
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Sleep;

use crate::metrics::Metrics;
use crate::receive_buffer::ReceiveBuffers;

/// Delay after `accept` fails.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// A new connection that sends nothing for this long is closed to free its slot. Once it has sent data, HTTP/2 pings
/// detect a dead client instead.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of bytes read from a connection after which the HTTP/2 receive queue is drained into the request buffers.
const BYTES_BETWEEN_QUEUE_FLUSHES: usize = 8 * 1024;
/// How long a connection over the limit stays open, so that its client can read the error.
const REJECTED_CONNECTION_CLOSE_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of connections over the connection limit that stay open so that their requests can be answered with
/// an error. Any further connection is closed immediately.
pub const MAX_OPEN_REJECTED_CONNECTIONS: usize = 32;
/// How long to keep reading after the node closes a connection. Otherwise a client that is still sending would get a
/// TCP reset and lose the last responses.
const CLOSE_LINGER_TIMEOUT: Duration = Duration::from_millis(500);

/// A handle to a client connection, stored in the extensions of its requests.
#[derive(Clone, Debug, Default)]
pub struct Connection(Arc<ConnectionState>);

#[derive(Debug, Default)]
struct ConnectionState {
    /// Whether bytes were received since the last call to `take_two_way_activity`.
    has_received_bytes: AtomicBool,
    /// Whether bytes were sent since the last call to `take_two_way_activity`.
    has_sent_bytes: AtomicBool,
    receive_buffers: ReceiveBuffers,
    /// The node's connection limit, if this connection was accepted over it. Such a connection has its requests
    /// rejected and is then closed.
    exceeded_connection_limit: Option<usize>,
    remote_address: Option<SocketAddr>,
    extra_listener_name: Option<Arc<str>>,
    is_encrypted: bool,
    first_byte: OnceLock<u8>,
    certificate: Option<PeerCertificate>,
    /// Whether the connection has reached its maximum age, so that its open streams must end.
    has_reached_max_age: AtomicBool,
    /// The slots that this connection holds in connection quotas.
    quota_permits: Mutex<Vec<ConnectionPermit>>,
}

impl Connection {
    /// Creates a handle for a connection that another listener accepted, such as the Kafka listener.
    pub fn from_address(remote_address: SocketAddr) -> Self {
        Self(Arc::new(ConnectionState { remote_address: Some(remote_address), ..ConnectionState::default() }))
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

    /// Acquires a slot in a connection quota, unless this connection already holds one. Returns `false` if the quota
    /// has no slot for this connection.
    pub fn acquire_quota_permit(&self, slots: &Arc<ConnectionLimiter>) -> bool {
        slots.ensure_permit(&mut self.0.quota_permits.lock())
    }

    /// Signals the connection's open streams to end because of its age.
    pub(crate) fn mark_max_age_reached(&self) {
        self.0.has_reached_max_age.store(true, Ordering::Relaxed);
    }

    /// Returns the error that open streams must end with, once the connection is too old.
    pub fn max_age_error(&self) -> Option<ApiError> {
        let is_too_old = self.0.has_reached_max_age.load(Ordering::Relaxed);
        is_too_old.then(|| {
            let message = "this connection is older than `tls.connection_age`; reconnect and resume from your last position";
            ApiError::new(Reason::ConnectionAged, message)
        })
    }

    /// Returns whether bytes were both sent and received since the previous call, and clears both flags.
    pub(crate) fn take_two_way_activity(&self) -> bool {
        self.0.has_received_bytes.swap(false, Ordering::Relaxed)
            & self.0.has_sent_bytes.swap(false, Ordering::Relaxed)
    }

    fn record_write(&self, write_result: &Poll<io::Result<usize>>) {
        if let Poll::Ready(Ok(1..)) = write_result {
            self.0.has_sent_bytes.store(true, Ordering::Relaxed);
        }
    }

    pub fn remote_address(&self) -> Option<SocketAddr> {
        self.0.remote_address
    }

    /// Returns the name of the extra listener that accepted the connection, or `None` for a default listener.
    pub fn extra_listener_name(&self) -> Option<&Arc<str>> {
        self.0.extra_listener_name.as_ref()
    }

    /// Request bodies that were received and not read yet.
    pub(crate) fn receive_buffers(&self) -> &ReceiveBuffers {
        &self.0.receive_buffers
    }

    /// If this connection exceeded the node's connection limit, returns the error with which to reject each of its
    /// calls.
    pub(crate) fn rejection_error(&self) -> Option<ApiError> {
        let connection_limit = self.0.exceeded_connection_limit?;
        let message = format!(
            "this node has reached its limit of {connection_limit} open connections (`limits.connections`); close \
             some connections, try again, or use another node"
        );
        let error = ApiError::new(Reason::Overloaded, message).with("limit", connection_limit);
        Some(error.with("setting", "limits.connections").retry_after(REJECTED_CONNECTION_CLOSE_DELAY))
    }
}

/// Yields a listener's connections, retrying after errors such as running out of file descriptors. `name` identifies
/// the listener in logs.
pub fn accept_with_retry(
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
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    })
}

/// Limits the number of client connections. Clones share the limit, so it covers all listeners of a node.
#[derive(Clone, Debug)]
pub struct ConnectionSlots {
    max_connections: usize,
    free_slots: Arc<Semaphore>,
}

impl ConnectionSlots {
    pub fn new(max_connections: usize) -> Self {
        Self { max_connections, free_slots: Arc::new(Semaphore::new(max_connections)) }
    }
}

/// Accepts connections while slots are free. Excess connections stay open briefly to receive an error, so that their
/// clients retry later or on another node. `name` identifies the listener in logs.
pub fn accept(
    listener: TcpListener,
    name: &'static str,
    slots: ConnectionSlots,
    metrics: Arc<Metrics>,
) -> impl Stream<Item = io::Result<NewConnection>> + Send + 'static {
    let ConnectionSlots { max_connections, free_slots: slots } = slots;
    let rejected_connection_slots = Arc::new(Semaphore::new(MAX_OPEN_REJECTED_CONNECTIONS));
    let mut limit_tracker = ConnectionLimitLogState::new(max_connections);
    accept_with_retry(listener, name).filter_map(move |accepted| {
        let admit_connection = |stream| {
            let free_slots = slots.available_permits();
            if let Ok(slot) = slots.clone().try_acquire_owned() {
                if let Some(rejected) = limit_tracker.on_admitted(free_slots) {
                    tracing::info!(max_connections, rejected, "accepting new connections again");
                }
                return Some(NewConnection {
                    stream,
                    connection_permit: slot,
                    exceeded_connection_limit: None,
                    extra_listener_name: None,
                });
            }
            metrics.refused_connections.inc();
            if limit_tracker.record_rejection() {
                tracing::warn!(
                    max_connections,
                    "reached `limits.connections`: new connections are rejected until others close"
                );
            }
            let rejection_permit = rejected_connection_slots.clone().try_acquire_owned().ok()?;
            Some(NewConnection {
                stream,
                connection_permit: rejection_permit,
                exceeded_connection_limit: Some(max_connections),
                extra_listener_name: None,
            })
        };
        std::future::ready(accepted.map(admit_connection).transpose())
    })
}

/// Tracks whether the connection limit is reached, so that it is logged once instead of per connection.
#[derive(Debug)]
struct ConnectionLimitLogState {
    max_connections: usize,
    /// Connections rejected since the limit was reached. `None` while below the limit.
    rejected_count: Option<u64>,
}

impl ConnectionLimitLogState {
    fn new(max_connections: usize) -> Self {
        Self { max_connections, rejected_count: None }
    }

    /// Counts a rejected connection. Returns `true` for the first rejection since the connection limit was reached.
    fn record_rejection(&mut self) -> bool {
        *self.rejected_count.get_or_insert(0) += 1;
        self.rejected_count == Some(1)
    }

    /// Records an accepted connection. Returns how many connections were rejected since the limit was reached, but only
    /// once more than a tenth of the slots are free again. This margin prevents repeated logging near the limit.
    fn on_admitted(&mut self, free_slots: usize) -> Option<u64> {
        if free_slots > self.max_connections / 10 { self.rejected_count.take() } else { None }
    }
}

/// An accepted TCP connection on which nothing has been read yet.
#[derive(Debug)]
pub struct NewConnection {
    stream: TcpStream,
    connection_permit: OwnedSemaphorePermit,
    exceeded_connection_limit: Option<usize>,
    extra_listener_name: Option<Arc<str>>,
}

impl NewConnection {
    /// Sets the value of [`Connection::extra_listener_name`].
    #[must_use]
    pub fn with_extra_listener_name(self, extra_listener_name: Option<Arc<str>>) -> Self {
        Self { extra_listener_name, ..self }
    }

    /// Returns whether the connection is over the limit and is open only to receive an error.
    pub fn is_rejected(&self) -> bool {
        self.exceeded_connection_limit.is_some()
    }

    /// Detects TLS or plaintext and performs any handshake. Returns `None` if the client disconnected or `tls` rejected
    /// it.
    pub async fn negotiate_tls(self, tls: &ServerTls) -> Option<ClientStream> {
        let peer_address = canonical_remote_address(&self.stream)?;
        let handshake = tls.accept(self.stream, peer_address);
        let stream = match self.exceeded_connection_limit {
            Some(_) => tokio::time::timeout(REJECTED_CONNECTION_CLOSE_DELAY, handshake).await.ok()?,
            None => handshake.await,
        };
        Some(ClientStream::new(
            stream.ok()?,
            self.connection_permit,
            self.exceeded_connection_limit,
            self.extra_listener_name,
        ))
    }
}

/// Returns the address of the other end, or `None` if it has disconnected. An IPv4 client of a dual-stack listener gets
/// its IPv4 address instead of the mapped form `::ffff:a.b.c.d`.
pub fn canonical_remote_address(stream: &TcpStream) -> Option<SocketAddr> {
    let mut address = stream.peer_addr().ok()?;
    address.set_ip(address.ip().to_canonical());
    Some(address)
}

/// The byte stream of a client connection, plaintext or TLS.
pub struct ClientStream {
    stream: MaybeTlsStream<TcpStream>,
    connection: Connection,
    /// Bytes that were read to detect the protocol. The next read returns them again.
    peeked_bytes: Vec<u8>,
    /// Timer that closes the connection. The first byte received cancels the timer, unless the connection was rejected
    /// for exceeding a limit.
    close_timer: Option<Pin<Box<Sleep>>>,
    /// Bytes received since HTTP/2's receive queue was last emptied.
    bytes_since_queue_flush: usize,
    /// Limits the wait for the client to close its side. Set once the node has closed its own.
    linger_timer: Option<Pin<Box<Sleep>>>,
    _connection_permit: OwnedSemaphorePermit,
}

impl ClientStream {
    fn new(
        stream: MaybeTlsStream<TcpStream>,
        slot: OwnedSemaphorePermit,
        exceeded_connection_limit: Option<usize>,
        extra_listener_name: Option<Arc<str>>,
    ) -> Self {
        let state = ConnectionState {
            exceeded_connection_limit,
            extra_listener_name,
            remote_address: canonical_remote_address(stream.get_ref()),
            is_encrypted: stream.is_encrypted(),
            certificate: stream.certificate().cloned(),
            ..ConnectionState::default()
        };
        let close_timer = if exceeded_connection_limit.is_some() {
            REJECTED_CONNECTION_CLOSE_DELAY
        } else {
            FIRST_BYTE_TIMEOUT
        };
        let close_timer = Some(Box::pin(tokio::time::sleep(close_timer)));
        Self {
            stream,
            connection: Connection(Arc::new(state)),
            peeked_bytes: Vec::new(),
            close_timer,
            bytes_since_queue_flush: 0,
            linger_timer: None,
            _connection_permit: slot,
        }
    }

    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Returns whether the client starts with an HTTP/1 method, as opposed to the `PRI` of the HTTP/2 preface.
    pub(crate) async fn detect_http1(&mut self) -> io::Result<bool> {
        // A client that has negotiated HTTP/2 may wait for the server's settings before it sends anything.
        if self.stream.is_http2() {
            return Ok(false);
        }
        let mut prefix = [0_u8; 2];
        self.read_exact(&mut prefix).await?;
        self.peeked_bytes = prefix.to_vec();
        Ok(prefix.iter().all(u8::is_ascii_uppercase) && &prefix != b"PR")
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.peeked_bytes.is_empty() {
            let len = self.peeked_bytes.len().min(buffer.remaining());
            buffer.put_slice(self.peeked_bytes.drain(..len).as_slice());
            return Poll::Ready(Ok(()));
        }
        if self.bytes_since_queue_flush >= BYTES_BETWEEN_QUEUE_FLUSHES {
            // It is safe to move h2's queued DATA frames into the receive buffers here, because h2 has parsed all
            // received bytes and holds no lock.
            self.connection.receive_buffers().coalesce();
            self.bytes_since_queue_flush = 0;
        }
        let is_rejected = self.connection.0.exceeded_connection_limit.is_some();
        if let Some(timer) = &mut self.close_timer
            && timer.as_mut().poll(context).is_ready()
        {
            if is_rejected {
                // Report EOF instead of an error, so that queued responses are still sent.
                return Poll::Ready(Ok(()));
            }
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client sent no data")));
        }
        let filled_before = buffer.filled().len();
        let poll_result = Pin::new(&mut self.stream).poll_read(context, buffer);
        let received_bytes = buffer.filled().len() - filled_before;
        if received_bytes > 0 {
            self.bytes_since_queue_flush += received_bytes;
            self.connection.0.first_byte.get_or_init(|| buffer.filled()[filled_before]);
            self.connection.0.has_received_bytes.store(true, Ordering::Relaxed);
            if !is_rejected {
                self.close_timer = None;
            }
        }
        poll_result
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let write_result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.connection.record_write(&write_result);
        write_result
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let write_result = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.connection.record_write(&write_result);
        write_result
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.linger_timer.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(context))?;
        }
        let linger_timer =
            this.linger_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(CLOSE_LINGER_TIMEOUT)));
        let mut discard_buffer = [0; 4096];
        while linger_timer.as_mut().poll(context).is_pending() {
            let mut discard_buffer = ReadBuf::new(&mut discard_buffer);
            let read_result = ready!(Pin::new(&mut this.stream).poll_read(context, &mut discard_buffer));
            if read_result.is_err() || discard_buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use meridian_tls::ListenerAudience;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn client_that_is_still_sending_receives_final_bytes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let slots = ConnectionSlots::new(1);
        let mut connections = std::pin::pin!(accept(listener, "client", slots, Arc::default()));
        let mut client = TcpStream::connect(address).await.unwrap();
        let server_side = connections.next().await.unwrap().unwrap();
        client.write_all(&[7; 64 * 1024]).await.unwrap();
        let mut server_side =
            server_side.negotiate_tls(&ServerTls::disabled(ListenerAudience::Clients)).await.unwrap();
        server_side.write_all(b"the last word").await.unwrap();
        server_side.shutdown().await.unwrap();
        drop(server_side);
        let mut received_bytes = Vec::new();
        client.read_to_end(&mut received_bytes).await.unwrap();
        assert_eq!(received_bytes, b"the last word");
    }

    #[test]
    fn logs_connection_limit_once_per_overload() {
        let mut limit_tracker = ConnectionLimitLogState::new(100);
        assert_eq!(limit_tracker.on_admitted(100), None, "there was room all the time");
        assert!(limit_tracker.record_rejection());
        for _ in 0..5 {
            assert!(!limit_tracker.record_rejection());
            assert_eq!(limit_tracker.on_admitted(1), None, "one went, and one came");
        }
        assert_eq!(limit_tracker.on_admitted(11), Some(6));
        assert!(limit_tracker.record_rejection(), "that is news again");
        // Even when the limit is a single connection, the tracker reports that connections are admitted again.
        let mut limit_tracker = ConnectionLimitLogState::new(1);
        assert!(limit_tracker.record_rejection());
        assert_eq!(limit_tracker.on_admitted(1), Some(1));
    }
}
