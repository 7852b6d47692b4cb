//! An inbound peer connection after its TLS handshake.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use meridian_wire::ConnectedNode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use crate::connection_limit::{AcceptedStream, InUseGuard};

/// Length of HTTP/2's connection preface. The server sends no keepalive pings before it has read this much.
const PREFACE_BYTES: usize = 24;

/// An inbound connection, identified by the peer's certificate if it has one.
pub(crate) struct PeerStream {
    stream: AcceptedStream,
    /// Bytes received, counted until the preface is complete.
    received: usize,
    /// Suspends the listener's timeouts once the HTTP/2 preface has arrived, because keepalive pings then detect dead
    /// peers.
    established: Option<InUseGuard>,
}

impl PeerStream {
    pub fn new(stream: AcceptedStream) -> Self {
        Self { stream, received: 0, established: None }
    }
}

impl Connected for PeerStream {
    type ConnectInfo = ConnectedNode;

    fn connect_info(&self) -> ConnectedNode {
        let certificate = self.stream.certificate();
        ConnectedNode(certificate.and_then(|certificate| certificate.names().node()).map(|name| name.node))
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        if self.established.is_none() {
            self.received += buffer.filled().len() - before;
            if self.received >= PREFACE_BYTES {
                self.established = Some(self.stream.get_ref().activity().begin());
            }
        }
        polled
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
