//! A TLS or plaintext connection. A TLS connection closes itself once the peer's certificate is no longer valid.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use tokio_rustls::TlsStream;

use crate::error::{Holder, TlsError};
use crate::read_ahead::ReadAhead;
use crate::store::Store;
use crate::trust::PeerCertificate;

/// How often the peer's certificate is verified again.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The connection returned by `ServerTls::accept` and `ClientTls::connect`.
///
/// If the peer's certificate expires, is revoked or loses its CA, reads fail with an [`io::Error`] that wraps a
/// [`TlsError`]. This happens within two seconds of the files changing.
pub struct MaybeTlsStream<IO> {
    io: Inner<IO>,
    watched: Option<Watched>,
}

enum Inner<IO> {
    Plain(ReadAhead<IO>),
    Tls(Box<TlsStream<ReadAhead<IO>>>, Arc<Store>, Holder),
}

struct Watched {
    certificate: PeerCertificate,
    next: Pin<Box<Sleep>>,
}

impl<IO> MaybeTlsStream<IO> {
    /// Wraps an unencrypted connection.
    pub fn plain(io: IO) -> Self {
        Self::plain_after(ReadAhead::new(io))
    }

    pub(crate) fn plain_after(io: ReadAhead<IO>) -> Self {
        Self { io: Inner::Plain(io.direct()), watched: None }
    }

    pub(crate) fn tls(
        io: TlsStream<ReadAhead<IO>>,
        store: Arc<Store>,
        holder: Holder,
        certificate: Option<PeerCertificate>,
    ) -> Self {
        let watched =
            certificate.map(|certificate| Watched { certificate, next: Box::pin(sleep(LOOK_EVERY)) });
        Self { io: Inner::Tls(Box::new(io), store, holder), watched }
    }

    /// Returns the peer's certificate. `None` on a plaintext connection, or if a client presented none.
    pub fn certificate(&self) -> Option<&PeerCertificate> {
        self.watched.as_ref().map(|watched| &watched.certificate)
    }

    pub fn is_encrypted(&self) -> bool {
        matches!(self.io, Inner::Tls(..))
    }

    /// Whether ALPN negotiated HTTP/2.
    pub(crate) fn is_http2(&self) -> bool {
        match &self.io {
            Inner::Plain(_) => false,
            Inner::Tls(io, ..) => io.get_ref().1.alpn_protocol() == Some(b"h2"),
        }
    }

    #[cfg(test)]
    pub(crate) fn handshake_kind(&self) -> Option<rustls::HandshakeKind> {
        match &self.io {
            Inner::Plain(_) => None,
            Inner::Tls(io, ..) => io.get_ref().1.handshake_kind(),
        }
    }

    /// Returns the underlying connection.
    pub fn get_ref(&self) -> &IO {
        match &self.io {
            Inner::Plain(io) => io.get_ref(),
            Inner::Tls(io, ..) => io.get_ref().0.get_ref(),
        }
    }

    /// Verifies the peer's certificate again if a check is due.
    fn poll_trust(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let (Inner::Tls(_, store, holder), Some(watched)) = (&self.io, &mut self.watched) else {
            return Ok(());
        };
        while watched.next.as_mut().poll(context).is_ready() {
            let current = store.current();
            let passed = match &current.trust {
                Some(trust) => watched.certificate.check(trust),
                None => Ok(()),
            };
            if let Err(error) = passed {
                let error = TlsError::of_tls(&error, holder, store.files.ca.as_deref());
                let name = watched.certificate.names();
                tracing::info!(%name, %error, "closing a connection because its certificate is no longer valid");
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, error));
            }
            watched.next = Box::pin(sleep(LOOK_EVERY));
        }
        Ok(())
    }

    /// Replaces a rustls error with the corresponding [`TlsError`].
    fn explain(&self, error: io::Error) -> io::Error {
        match &self.io {
            Inner::Tls(_, store, holder) if error.kind() == io::ErrorKind::InvalidData => io::Error::new(
                error.kind(),
                TlsError::of_connection(&error, holder, store.files.ca.as_deref()),
            ),
            _ => error,
        }
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> MaybeTlsStream<IO> {
    /// A peer that rejects the certificate sends an alert and closes. A writer sees only the close, so try to read the
    /// alert.
    fn explain_write(&mut self, error: io::Error, context: &mut Context<'_>) -> io::Error {
        if let Inner::Tls(io, ..) = &mut self.io
            && matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
        {
            let mut unread = [0; 1];
            let mut unread = ReadBuf::new(&mut unread);
            if let Poll::Ready(Err(said)) = Pin::new(io).poll_read(context, &mut unread)
                && said.kind() == io::ErrorKind::InvalidData
            {
                return self.explain(said);
            }
        }
        self.explain(error)
    }
}

/// Calls a method on the inner stream, whether plaintext or TLS.
macro_rules! either {
    ($self:expr, $stream:ident => $call:expr) => {
        match &mut $self.io {
            Inner::Plain($stream) => {
                let $stream = Pin::new($stream);
                $call
            }
            Inner::Tls($stream, ..) => {
                let $stream = Pin::new(&mut **$stream);
                $call
            }
        }
    };
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for MaybeTlsStream<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.poll_trust(context)?;
        let read = ready!(either!(this, stream => stream.poll_read(context, buffer)));
        Poll::Ready(read.map_err(|error| this.explain(error)))
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncWrite for MaybeTlsStream<IO> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        // Check on writes too, because a peer that stops reading is not read from either.
        this.poll_trust(context)?;
        let written = ready!(either!(this, stream => stream.poll_write(context, bytes)));
        Poll::Ready(written.map_err(|error| this.explain_write(error, context)))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.poll_trust(context)?;
        let written = ready!(either!(this, stream => stream.poll_write_vectored(context, slices)));
        Poll::Ready(written.map_err(|error| this.explain_write(error, context)))
    }

    fn is_write_vectored(&self) -> bool {
        match &self.io {
            Inner::Plain(io) => io.is_write_vectored(),
            Inner::Tls(io, ..) => io.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.poll_trust(context)?;
        let flushed = ready!(either!(this, stream => stream.poll_flush(context)));
        Poll::Ready(flushed.map_err(|error| this.explain_write(error, context)))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        either!(this, stream => stream.poll_shutdown(context))
    }
}
