//! The HTTP/1.1 client for an object store and its credential services. The client uses TLS unless a URL starts with
//! `http://`. A request times out if it makes no progress.

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use meridian_tls::{ClientTls, HttpDialer, TlsFiles};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep, timeout_at};

/// Creates HTTP clients for the `object_store` crate.
#[derive(Clone, Debug)]
pub(crate) struct StoreHttpConnector {
    /// The TLS dialer, or the reason why the trusted CAs could not be read.
    tls_dialer: Result<HttpDialer, String>,
    /// How long a transfer may make no progress before it times out.
    idle_timeout: Duration,
}

impl StoreHttpConnector {
    /// Creates a connector that trusts the CAs in `ca_file`, or else the system's CAs. If `needs_tls` is false, a
    /// failure to read the CAs is deferred until an `https://` request is made.
    pub fn new(needs_tls: bool, ca_file: Option<PathBuf>, idle_timeout: Duration) -> Result<Self, String> {
        let tls_dialer = match ClientTls::read(TlsFiles { ca: ca_file, ..TlsFiles::default() }) {
            Ok(tls_dialer) => Ok(HttpDialer::new(Some(tls_dialer.for_http1()), idle_timeout)),
            Err(error) if needs_tls => return Err(error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        Ok(Self { tls_dialer, idle_timeout })
    }
}

impl HttpConnector for StoreHttpConnector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = |dialer: HttpDialer| Client::builder(TokioExecutor::new()).build(dialer);
        let (plain_client, tls_client) =
            (client(HttpDialer::new(None, self.idle_timeout)), self.tls_dialer.clone().map(client));
        Ok(HttpClient::new(StoreHttpService { plain_client, tls_client, idle_timeout: self.idle_timeout }))
    }
}

/// Sends each request over plain HTTP or TLS, according to its scheme.
#[derive(Debug)]
struct StoreHttpService {
    /// The client for plain HTTP, which instance and pod credential endpoints use even when the store uses TLS.
    plain_client: Client<HttpDialer, RequestBody>,
    tls_client: Result<Client<HttpDialer, RequestBody>, String>,
    idle_timeout: Duration,
}

impl HttpService for StoreHttpService {
    fn call<'life0, 'async_trait>(
        &'life0 self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'async_trait>>
    where
        'life0: 'async_trait,
        Self: 'async_trait,
    {
        Box::pin(async move {
            let client = match (request.uri().scheme_str(), &self.tls_client) {
                (Some("http"), _) => &self.plain_client,
                (_, Ok(tls)) => tls,
                (_, Err(reason)) => {
                    return Err(HttpError::new(HttpErrorKind::Unknown, io::Error::other(reason.clone())));
                }
            };
            let last_activity_at = Arc::new(Mutex::new(Instant::now()));
            let request = request.map(|body| RequestBody { body, last_activity: last_activity_at.clone() });
            let mut response = std::pin::pin!(client.request(request));
            let response = loop {
                let deadline = *last_activity_at.lock() + self.idle_timeout;
                match timeout_at(deadline, &mut response).await {
                    Ok(response) => break response,
                    Err(_) if *last_activity_at.lock() + self.idle_timeout > Instant::now() => {}
                    Err(_) => return Err(idle_timeout_error(self.idle_timeout)),
                }
            };
            let response = response.map_err(|error| {
                let error_kind =
                    if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Interrupted };
                HttpError::new(error_kind, error)
            })?;
            let idle_timeout = self.idle_timeout;
            Ok(response.map(|body| {
                HttpResponseBody::new(ResponseBody {
                    body,
                    idle_timeout,
                    idle_timer: Box::pin(sleep(idle_timeout)),
                })
            }))
        })
    }
}

fn idle_timeout_error(idle_timeout: Duration) -> HttpError {
    let message = format!("no data was transferred for {} s", idle_timeout.as_secs_f64());
    HttpError::new(HttpErrorKind::Timeout, io::Error::new(io::ErrorKind::TimedOut, message))
}

/// A request body that records when the connection last polled it.
struct RequestBody {
    body: HttpRequestBody,
    last_activity: Arc<Mutex<Instant>>,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        *self.last_activity.lock() = Instant::now();
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that fails if no data arrives within `idle_timeout`.
struct ResponseBody<B> {
    body: B,
    idle_timeout: Duration,
    idle_timer: Pin<Box<Sleep>>,
}

impl<B> Body for ResponseBody<B>
where
    B: Body<Data = Bytes, Error: Error + Send + Sync + 'static> + Unpin,
{
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            let deadline = Instant::now() + self.idle_timeout;
            self.idle_timer.as_mut().reset(deadline);
            return Poll::Ready(
                frame.map(|frame| frame.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))),
            );
        }
        ready!(self.idle_timer.as_mut().poll(context));
        Poll::Ready(Some(Err(idle_timeout_error(self.idle_timeout))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
