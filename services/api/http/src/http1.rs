//! Serves an HTTP/1.1 connection of the client listener.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper_util::rt::TokioIo;
use meridian_transport::connections::ClientStream;
use meridian_transport::listener::MAX_HEADER_BYTES;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::{Service, ServiceExt as _};

use crate::error::HttpError;
use crate::response::error_response;

/// Time allowed for the headers of a connection's first request.
const FIRST_HEADERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed to read a response and send the next request's headers. It exceeds the 60 seconds for which many
/// proxies reuse an idle connection.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(75);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves requests until the client disconnects or times out. Once `stop` is cancelled, only the current request is
/// completed.
pub fn serve_http1<S>(stream: ClientStream, service: S, stop: CancellationToken) -> BoxFuture<'static, ()>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send,
{
    let connection = stream.connection().clone();
    // The timeout is `None` while the service handles a request, because the service has its own deadlines.
    let (timeout_tx, mut timeout_rx) = watch::channel(Some(FIRST_HEADERS_TIMEOUT));
    let handler = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(connection.clone());
        let timeout_tx = timeout_tx.clone();
        timeout_tx.send_replace(None);
        let response = service.clone().oneshot(request.map(Body::new));
        response
            .inspect(move |_| {
                timeout_tx.send_replace(Some(KEEP_ALIVE_TIMEOUT));
            })
            .boxed()
    });
    let mut server = Builder::new()
        .header_read_timeout(None)
        .max_buf_size(MAX_HEADER_BYTES as usize)
        .serve_connection(TokioIo::new(stream), handler);
    Box::pin(async move {
        let mut is_closing = false;
        loop {
            let client_timeout = *timeout_rx.borrow_and_update();
            tokio::select! {
                biased;
                _ = &mut server => return,
                _ = timeout_rx.changed() => {}
                () = stop.cancelled(), if !is_closing => {
                    is_closing = true;
                    std::pin::Pin::new(&mut server).graceful_shutdown();
                }
                () = sleep(client_timeout.unwrap_or_default()), if client_timeout.is_some() => break,
            }
        }
        let parts = server.into_parts();
        let _ = timeout(
            CLOSE_TIMEOUT,
            close_timed_out(Box::new(parts.io.into_inner()), !parts.read_buf.is_empty()),
        )
        .await;
    })
}

async fn close_timed_out(mut stream: Box<ClientStream>, has_partial_request: bool) -> std::io::Result<()> {
    if has_partial_request {
        let error =
            HttpError::new(StatusCode::REQUEST_TIMEOUT, "timed out receiving the request headers; try again");
        let body = error_response(&error).into_body();
        let response = format!(
            "HTTP/1.1 {}\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
            error.status,
            body.len()
        );
        stream.write_all(response.as_bytes()).await?;
    }
    stream.shutdown().await
}
