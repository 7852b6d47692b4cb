//! A TLS or plaintext connection. A TLS connection closes itself once the peer's certificate is no longer valid.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use tokio_rustls::TlsStream;

use crate::error::{CertificateOwner, TlsError};
use crate::read_ahead::ReadAheadStream;
use crate::store::CertificateStore;
use crate::trust::PeerCertificate;

/// How often the peer's certificate is verified again.
const CERTIFICATE_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The limit on unsent ciphertext for outgoing connections and connections between nodes. It fits an HTTP/2 frame of
/// 256 KiB, which is then sent in one system call. Accepted client connections are numerous, so they keep the 64 KiB
/// default of rustls.
pub(crate) const MAX_SEND_BUFFER_BYTES: usize = 272 * 1024;

/// The connection returned by `ServerTls::accept` and `ClientTls::connect`.
///
/// If the peer's certificate expires, is revoked or loses its CA, reads fail with an [`io::Error`] that wraps a
/// [`TlsError`]. This happens within two seconds of the files changing.
pub struct MaybeTlsStream<IO> {
    io: PlainOrTls<IO>,
    certificate_monitor: Option<PeerCertificateMonitor>,
}

enum PlainOrTls<IO> {
    Plain(ReadAheadStream<IO>),
    Tls(Box<TlsStream<ReadAheadStream<IO>>>, Arc<CertificateStore>, CertificateOwner),
}

struct PeerCertificateMonitor {
    certificate: PeerCertificate,
    recheck_timer: Pin<Box<Sleep>>,
}

impl<IO> MaybeTlsStream<IO> {
    /// Wraps an unencrypted connection.
    pub fn plain(io: IO) -> Self {
        Self::plain_from_read_ahead(ReadAheadStream::new(io))
    }

    pub(crate) fn plain_from_read_ahead(io: ReadAheadStream<IO>) -> Self {
        Self { io: PlainOrTls::Plain(io.into_unbuffered()), certificate_monitor: None }
    }

    pub(crate) fn tls(
        io: TlsStream<ReadAheadStream<IO>>,
        store: Arc<CertificateStore>,
        owner: CertificateOwner,
        certificate: Option<PeerCertificate>,
    ) -> Self {
        let certificate_monitor = certificate.map(|certificate| PeerCertificateMonitor {
            certificate,
            recheck_timer: Box::pin(sleep(CERTIFICATE_RECHECK_INTERVAL)),
        });
        Self { io: PlainOrTls::Tls(Box::new(io), store, owner), certificate_monitor }
    }

    /// Returns the peer's certificate. `None` on a plaintext connection, or if a client presented none.
    pub fn certificate(&self) -> Option<&PeerCertificate> {
        self.certificate_monitor.as_ref().map(|watch| &watch.certificate)
    }

    pub fn is_encrypted(&self) -> bool {
        matches!(self.io, PlainOrTls::Tls(..))
    }

    /// Whether ALPN negotiated HTTP/2.
    pub fn is_http2(&self) -> bool {
        match &self.io {
            PlainOrTls::Plain(_) => false,
            PlainOrTls::Tls(io, ..) => io.get_ref().1.alpn_protocol() == Some(b"h2"),
        }
    }

    #[cfg(test)]
    pub(crate) fn handshake_kind(&self) -> Option<rustls::HandshakeKind> {
        match &self.io {
            PlainOrTls::Plain(_) => None,
            PlainOrTls::Tls(io, ..) => io.get_ref().1.handshake_kind(),
        }
    }

    /// Returns the underlying connection.
    pub fn get_ref(&self) -> &IO {
        match &self.io {
            PlainOrTls::Plain(io) => io.get_ref(),
            PlainOrTls::Tls(io, ..) => io.get_ref().0.get_ref(),
        }
    }

    /// Verifies the peer's certificate again if a check is due.
    fn poll_certificate_recheck(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let (PlainOrTls::Tls(_, store, owner), Some(watch)) = (&self.io, &mut self.certificate_monitor)
        else {
            return Ok(());
        };
        while watch.recheck_timer.as_mut().poll(context).is_ready() {
            let loaded_config = store.current_config();
            let result = match &loaded_config.trust_store {
                Some(trust) => watch.certificate.check_still_trusted(trust),
                None => Ok(()),
            };
            if let Err(error) = result {
                let error = TlsError::from_rustls(&error, owner, store.files.ca.as_deref());
                let name = watch.certificate.info();
                tracing::info!(%name, %error, "closing a connection because its certificate is no longer valid");
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, error));
            }
            watch.recheck_timer = Box::pin(sleep(CERTIFICATE_RECHECK_INTERVAL));
        }
        Ok(())
    }

    /// Replaces a rustls error with the corresponding [`TlsError`].
    fn translate_error(&self, error: io::Error) -> io::Error {
        match &self.io {
            PlainOrTls::Tls(_, store, owner) if error.kind() == io::ErrorKind::InvalidData => {
                io::Error::new(error.kind(), TlsError::from_io(&error, owner, store.files.ca.as_deref()))
            }
            _ => error,
        }
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> MaybeTlsStream<IO> {
    /// Replaces a broken-pipe or reset error with the peer's TLS alert, if one can be read, because a writer would
    /// otherwise not learn that its certificate was rejected.
    fn translate_write_error(&mut self, error: io::Error, context: &mut Context<'_>) -> io::Error {
        if let PlainOrTls::Tls(io, ..) = &mut self.io
            && matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
        {
            let mut scratch = [0; 1];
            let mut scratch = ReadBuf::new(&mut scratch);
            if let Poll::Ready(Err(alert)) = Pin::new(io).poll_read(context, &mut scratch)
                && alert.kind() == io::ErrorKind::InvalidData
            {
                return self.translate_error(alert);
            }
        }
        self.translate_error(error)
    }
}

/// Calls a method on the inner stream, whether plaintext or TLS.
macro_rules! either {
    ($self:expr, $stream:ident => $call:expr) => {
        match &mut $self.io {
            PlainOrTls::Plain($stream) => {
                let $stream = Pin::new($stream);
                $call
            }
            PlainOrTls::Tls($stream, ..) => {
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
        this.poll_certificate_recheck(context)?;
        let read_result = ready!(either!(this, stream => stream.poll_read(context, buffer)));
        Poll::Ready(read_result.map_err(|error| this.translate_error(error)))
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncWrite for MaybeTlsStream<IO> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        // Recheck the certificate on writes too, because a connection that is blocked on writing may never be read.
        this.poll_certificate_recheck(context)?;
        let write_result = ready!(either!(this, stream => stream.poll_write(context, bytes)));
        Poll::Ready(write_result.map_err(|error| this.translate_write_error(error, context)))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.poll_certificate_recheck(context)?;
        let write_result = ready!(either!(this, stream => stream.poll_write_vectored(context, slices)));
        Poll::Ready(write_result.map_err(|error| this.translate_write_error(error, context)))
    }

    fn is_write_vectored(&self) -> bool {
        match &self.io {
            PlainOrTls::Plain(io) => io.is_write_vectored(),
            PlainOrTls::Tls(io, ..) => io.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.poll_certificate_recheck(context)?;
        let flush_result = ready!(either!(this, stream => stream.poll_flush(context)));
        Poll::Ready(flush_result.map_err(|error| this.translate_write_error(error, context)))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        either!(this, stream => stream.poll_shutdown(context))
    }
}
