//! Connects to external HTTP servers, such as object stores and collectors, in plaintext or with this crate's TLS.

use std::error::Error;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::Service;

use crate::client::{ClientTls, ServerIdentity};
use crate::stream::MaybeTlsStream;

type StdError = Box<dyn Error + Send + Sync>;

/// A TCP or TLS connector for hyper and for the HTTP clients built on it.
#[derive(Clone)]
pub struct HttpDialer {
    tcp: HttpConnector,
    tls: Option<ClientTls>,
}

impl HttpDialer {
    /// Creates a dialer. If `tls` is `None`, connections are plaintext regardless of the URL's scheme.
    pub fn new(tls: Option<ClientTls>, connect_timeout: Duration) -> Self {
        let mut tcp_connector = HttpConnector::new();
        tcp_connector.enforce_http(false);
        tcp_connector.set_nodelay(true);
        tcp_connector.set_connect_timeout(Some(connect_timeout));
        Self { tcp: tcp_connector, tls }
    }
}

impl fmt::Debug for HttpDialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpDialer").field("is_encrypted", &self.tls.is_some()).finish_non_exhaustive()
    }
}

impl Service<Uri> for HttpDialer {
    type Response = TokioIo<MaybeTlsStream<TcpStream>>;
    type Error = StdError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, StdError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let (tcp_connect, tls) = (self.tcp.call(uri), self.tls.clone());
        Box::pin(async move {
            let tcp_stream = tcp_connect.await?.into_inner();
            let stream = match tls {
                Some(tls) => tls.connect(tcp_stream, &ServerIdentity::Host(host)).await?,
                None => MaybeTlsStream::plain(tcp_stream),
            };
            Ok(TokioIo::new(stream))
        })
    }
}

impl<IO> Connection for MaybeTlsStream<IO> {
    fn connected(&self) -> Connected {
        if self.is_http2() { Connected::new().negotiated_h2() } else { Connected::new() }
    }
}
