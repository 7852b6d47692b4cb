//! Opens connections to nodes over TCP, with TLS for `https://` addresses.
//!
//! Higher layers see only that a connection broke. Causes that need an operator, such as an untrusted certificate or
//! plaintext on a TLS port, are recorded here and become the error of the affected calls.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use meridian_tls::{ClientTls, MaybeTlsStream, TlsError, TlsFiles, Whom};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::codegen::http::Uri;
use tonic::codegen::{Service, StdError};
use tonic::transport::{self, Endpoint};

use super::inside::Inside;
use crate::fault::Barred;
use crate::tls::{CertificateError, TlsOptions};

/// Idle time before TCP keep-alive starts probing for a lost machine.
const PROBE_AFTER: Duration = Duration::from_secs(5);
const PROBE_EVERY: Duration = Duration::from_secs(2);
/// Sent data must be acknowledged within this time.
const GONE_AFTER: Duration = Duration::from_secs(10);

/// The client's TLS configuration. The system's root CAs are loaded on first use.
#[derive(Clone, Default)]
pub(super) struct Tls(Arc<Mutex<Option<ClientTls>>>);

impl Tls {
    /// Loads the certificate files named in `options`.
    pub fn new(options: &TlsOptions) -> Result<Self, CertificateError> {
        let tls = ClientTls::read(options.files.clone())?;
        Ok(Self(Arc::new(Mutex::new(Some(tls)))))
    }

    fn client(&self) -> Result<ClientTls, TlsError> {
        let mut made = self.0.lock();
        match &*made {
            Some(tls) => Ok(tls.clone()),
            None => Ok(made.insert(ClientTls::read(TlsFiles::default())?).clone()),
        }
    }
}

/// The known cause, if any, of failing connections to a node.
#[derive(Clone, Default)]
pub(super) struct Obstacle(Arc<Mutex<Option<Barred>>>);

impl Obstacle {
    /// Records a cause, which remains until a connection succeeds or the TCP connect fails.
    pub fn note(&self, what: impl Into<String>) {
        *self.0.lock() = Some(Barred { what: what.into(), is_own: false });
    }

    fn note_error(&self, error: &TlsError) {
        *self.0.lock() = Some(Barred { what: told(error), is_own: error.is_of_own_certificate() });
    }

    fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Returns the recorded cause.
    pub fn found(&self) -> Option<Barred> {
        self.0.lock().clone()
    }
}

/// A connection that is opened on first use and reopened after it breaks.
#[derive(Clone)]
pub(super) struct Dialed {
    pub transport: transport::Channel,
    pub obstacle: Obstacle,
}

impl Dialed {
    pub fn new(endpoint: &Endpoint, (tls, inside): (&Tls, Option<&Inside>), obstacle: &Obstacle) -> Self {
        let obstacle = obstacle.clone();
        if let Some(inside) = inside {
            return Self { transport: endpoint.connect_with_connector_lazy(inside.clone()), obstacle };
        }
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(endpoint.get_connect_timeout());
        tcp.set_keepalive(Some(PROBE_AFTER));
        tcp.set_keepalive_interval(Some(PROBE_EVERY));
        #[cfg(target_os = "linux")]
        tcp.set_tcp_user_timeout(Some(GONE_AFTER));
        let connector = Connector { tcp, tls: tls.clone(), obstacle: obstacle.clone() };
        Self { transport: endpoint.connect_with_connector_lazy(connector), obstacle }
    }
}

struct Connector {
    tcp: HttpConnector,
    tls: Tls,
    obstacle: Obstacle,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Heard>;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Self::Response, StdError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let is_tls = uri.scheme_str() == Some("https");
        let (tls, obstacle) = (self.tls.clone(), self.obstacle.clone());
        let tcp = self.tcp.call(uri);
        let connect = async move {
            let tcp = tcp.await.inspect_err(|_| obstacle.clear())?.into_inner();
            let stream = if is_tls {
                let secured = async { tls.client()?.connect(tcp, &Whom::Host(host)).await };
                secured.await.inspect_err(|error| obstacle.note_error(error))?
            } else {
                MaybeTlsStream::plain(tcp)
            };
            obstacle.clear();
            Ok(TokioIo::new(Heard { stream, obstacle, anything: false }))
        };
        connect.boxed()
    }
}

/// Describes a TLS error, with advice for the user where possible.
fn told(error: &TlsError) -> String {
    match error {
        TlsError::UnknownAuthority { known, .. } if known.contains("this system") => {
            "the node's certificate is signed by a CA that this system does not trust; if your cluster \
             has its own CA, pass the CA certificate with --tls-ca FILE, MERIDIAN_TLS_CA or \
             TlsOptions::with_ca"
                .to_owned()
        }
        error => error.to_string(),
    }
}

/// A stream that inspects its first bytes and its errors to diagnose misconfiguration.
struct Heard {
    stream: MaybeTlsStream<TcpStream>,
    obstacle: Obstacle,
    anything: bool,
}

/// Explains a server's first bytes if they are not HTTP/2.
fn meant(first: &[u8]) -> Option<&'static str> {
    match first {
        // A TLS alert record.
        [21, 3, ..] => Some(SPEAKS_TLS),
        [b'H', b'T', b'T', b'P', ..] => Some(
            "the server responded with HTTP/1 instead of gRPC; connect to the node's client listener \
             (port 7401 by default)",
        ),
        _ => None,
    }
}

/// The error for connecting to a TLS port in plaintext.
pub(super) const SPEAKS_TLS: &str =
    "this port requires TLS, but the client connected in plaintext; use https://";

impl Heard {
    fn note_end(&self, ended: &io::Error) {
        let error = ended.get_ref().and_then(|inner| inner.downcast_ref::<TlsError>());
        if let Some(error) = error {
            self.obstacle.note_error(error);
        }
    }
}

impl AsyncRead for Heard {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = into.filled().len();
        let read = ready!(Pin::new(&mut this.stream).poll_read(context, into));
        let read = read.inspect_err(|error| this.note_end(error));
        if !this.anything && into.filled().len() > before {
            this.anything = true;
            if let Some(what) = meant(&into.filled()[before..]) {
                this.obstacle.note(what);
            }
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for Heard {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.stream).poll_write(context, bytes));
        Poll::Ready(written.inspect_err(|error| this.note_end(error)))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.stream).poll_write_vectored(context, bytes));
        Poll::Ready(written.inspect_err(|error| this.note_end(error)))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = ready!(Pin::new(&mut this.stream).poll_flush(context));
        Poll::Ready(flushed.inspect_err(|error| this.note_end(error)))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}
