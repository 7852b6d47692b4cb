//! A connection, encrypted or plain. An encrypted one ends by itself once the certificate at its other end no longer passes.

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

/// How often the other side's certificate is looked at again.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// What `ServerTls::accept` and `ClientTls::connect` give. Reads fail with a [`TlsError`] inside of the [`io::Error`] once the
/// certificate at the other end has expired, was revoked, or its CA was removed: within two seconds after the files say so.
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
    /// A connection that is not encrypted.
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

    /// The certificate that the other side has shown; none on a plain connection, or where a client has none.
    pub fn certificate(&self) -> Option<&PeerCertificate> {
        self.watched.as_ref().map(|watched| &watched.certificate)
    }

    /// Whether it is encrypted.
    pub fn is_encrypted(&self) -> bool {
        matches!(self.io, Inner::Tls(..))
    }

    /// Whether both sides have agreed on HTTP/2.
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

    /// What it goes over.
    pub fn get_ref(&self) -> &IO {
        match &self.io {
            Inner::Plain(io) => io.get_ref(),
            Inner::Tls(io, ..) => io.get_ref().0.get_ref(),
        }
    }

    /// Looks at the certificate again where it is time to.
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

    /// Says what an error of TLS means.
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
    /// A side that refuses the other's certificate says so and hangs up. Whoever writes then sees only the latter, but what was said
    /// may still be there to read.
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

/// Calls a method on whichever stream it is.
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
        // Who takes nothing is not read from either.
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
