//! An inbound peer connection after its TLS handshake.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use meridian_wire::ConnectedNode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop;
use tonic::transport::server::Connected;

use crate::connection_limit::{AcceptedStream, ConnectionInUseGuard};

/// Length of HTTP/2's connection preface. The server sends no keepalive pings before it has read this much.
const HTTP2_PREFACE_BYTES: usize = 24;
/// Each time this many bytes are written, the task uses one of the 128 units of its tokio cooperative budget. A
/// connection therefore yields every 256 KiB.
const BYTES_PER_TOKIO_COOP_UNIT: usize = 2048;

/// An inbound connection, identified by the peer's certificate if it has one.
pub(crate) struct PeerStream {
    stream: AcceptedStream,
    /// Number of bytes received. Counting stops once the HTTP/2 preface is complete.
    received_bytes: usize,
    /// Set once the HTTP/2 preface has arrived. The guard suspends the listener's timeouts, because keepalive pings
    /// detect dead peers from then on.
    in_use_guard: Option<ConnectionInUseGuard>,
}

impl PeerStream {
    pub fn new(stream: AcceptedStream) -> Self {
        Self { stream, received_bytes: 0, in_use_guard: None }
    }
}

/// Charges a write of `len` bytes to the task's cooperative budget, and returns `len`. By default, tokio charges one
/// unit per write of any size, so a mirror that is catching up could occupy a worker thread and delay client requests
/// for milliseconds.
fn charge_tokio_coop_budget(context: &mut Context<'_>, len: usize) -> usize {
    for _ in 0..len / BYTES_PER_TOKIO_COOP_UNIT {
        let Poll::Ready(unit) = coop::poll_proceed(context) else { break };
        unit.made_progress();
    }
    len
}

impl Connected for PeerStream {
    type ConnectInfo = ConnectedNode;

    fn connect_info(&self) -> ConnectedNode {
        let certificate = self.stream.certificate();
        ConnectedNode(certificate.and_then(|certificate| certificate.info().node()).map(|name| name.node))
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_bytes_before = buffer.filled().len();
        let poll_result = Pin::new(&mut self.stream).poll_read(context, buffer);
        if self.in_use_guard.is_none() {
            self.received_bytes += buffer.filled().len() - filled_bytes_before;
            if self.received_bytes >= HTTP2_PREFACE_BYTES {
                self.in_use_guard = Some(self.stream.get_ref().activity().mark_in_use());
            }
        }
        poll_result
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream)
            .poll_write(context, bytes)
            .map_ok(|len| charge_tokio_coop_budget(context, len))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream)
            .poll_write_vectored(context, slices)
            .map_ok(|len| charge_tokio_coop_budget(context, len))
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

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[tokio::test]
    async fn only_large_writes_exhaust_the_budget() {
        let mut context = Context::from_waker(Waker::noop());
        charge_tokio_coop_budget(&mut context, 16 * 1024);
        assert!(coop::has_budget_remaining());
        charge_tokio_coop_budget(&mut context, 256 * 1024);
        assert!(!coop::has_budget_remaining());
    }
}
