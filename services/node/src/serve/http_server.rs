//! The HTTP server of the admin listener and of the schema registry's listener.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::Router;
use axum::body::Body;
use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::serve::{IncomingStream, Listener};
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _};
use http_body::{Frame, SizeHint};
use meridian_access::CertificateIdentity;
use meridian_gateway::admission::credentials::certificate_identity;
use tokio_util::sync::CancellationToken;

use crate::connection_limit::{AcceptedStream, ConnectionActivity, ConnectionInUseGuard};

/// Serves connections until `close` is cancelled, then waits for open requests to finish.
pub(super) async fn serve(
    incoming: BoxStream<'static, (AcceptedStream, SocketAddr)>,
    address: SocketAddr,
    router: Router,
    close: CancellationToken,
) -> io::Result<()> {
    let service =
        router.layer(from_fn(track_request)).into_make_service_with_connect_info::<HttpConnection>();
    axum::serve(HttpListener { incoming, address }, service)
        .with_graceful_shutdown(close.cancelled_owned())
        .await
}

struct HttpListener {
    incoming: BoxStream<'static, (AcceptedStream, SocketAddr)>,
    address: SocketAddr,
}

impl Listener for HttpListener {
    type Io = AcceptedStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        match self.incoming.next().await {
            Some(connection) => connection,
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

/// A request's connection. Handlers extract it with `ConnectInfo`.
#[derive(Clone)]
pub(super) struct HttpConnection {
    pub remote_address: SocketAddr,
    /// The identity in the client's certificate, if it presented one.
    pub client_certificate: Option<CertificateIdentity>,
    activity: ConnectionActivity,
}

impl Connected<IncomingStream<'_, HttpListener>> for HttpConnection {
    fn connect_info(stream: IncomingStream<'_, HttpListener>) -> Self {
        let names = stream.io().certificate().map(|certificate| certificate.info());
        Self {
            remote_address: *stream.remote_addr(),
            client_certificate: names.map(certificate_identity),
            activity: stream.io().get_ref().activity().clone(),
        }
    }
}

/// Suspends the connection's idle timeout until the response is sent.
async fn track_request(
    ConnectInfo(connection): ConnectInfo<HttpConnection>,
    request: Request,
    next: Next,
) -> Response {
    let in_use_guard = connection.activity.mark_in_use();
    next.run(request).await.map(|body| Body::new(InUseGuardedBody { body, _in_use: in_use_guard }))
}

/// A response body that keeps its connection marked as in use, so that the console's streaming responses do not time
/// out.
struct InUseGuardedBody {
    body: Body,
    _in_use: ConnectionInUseGuard,
}

impl http_body::Body for InUseGuardedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
