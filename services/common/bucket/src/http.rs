//! The HTTP/1.1 client for an object store and its credential services. The client uses TLS unless a URL starts with
//! `http://`. A request times out if it makes no progress.

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use meridian_tls::{ClientTls, HttpDialer, TlsFiles};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::{ClientOptions, PutPayload};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep, timeout_at};

/// Uploads are split into chunks of this size, so that a slow connection still shows progress.
const UPLOAD_CHUNK_BYTES: usize = 128 * 1024;

/// Concatenates `parts`, without copying them, into the body of an upload.
pub fn upload_payload(parts: Vec<Bytes>) -> PutPayload {
    parts.into_iter().flat_map(split_into_chunks).collect()
}

fn split_into_chunks(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        (!bytes.is_empty()).then(|| bytes.split_to(bytes.len().min(UPLOAD_CHUNK_BYTES)))
    })
}

/// Sends the `object_store` crate's requests over plain HTTP or TLS, according to their scheme.
#[derive(Clone, Debug)]
pub(crate) struct StoreHttpConnector {
    /// The client for plain HTTP, which instance and pod credential endpoints use even when the store uses TLS.
    plain_client: PooledClient,
    /// The TLS client, or the reason why the trusted CAs could not be read.
    tls_client: OnceLock<Result<PooledClient, String>>,
    ca_file: Option<PathBuf>,
    /// How long a transfer may make no progress before it times out.
    idle_timeout: Duration,
}

type PooledClient = Client<HttpDialer, RequestBody>;

fn pooled_client(tls: Option<ClientTls>, connect_timeout: Duration) -> PooledClient {
    Client::builder(TokioExecutor::new()).build(HttpDialer::new(tls, connect_timeout))
}

impl StoreHttpConnector {
    /// Creates a connector that trusts the CAs in `ca_file`, or else the system's CAs. If `needs_tls` is false, the CAs
    /// are not read until an `https://` request is made.
    pub fn new(needs_tls: bool, ca_file: Option<PathBuf>, idle_timeout: Duration) -> Result<Self, String> {
        let plain_client = pooled_client(None, idle_timeout);
        let connector = Self { plain_client, tls_client: OnceLock::new(), ca_file, idle_timeout };
        if needs_tls {
            connector.tls_client()?;
        }
        Ok(connector)
    }

    fn tls_client(&self) -> Result<&PooledClient, String> {
        let client = self.tls_client.get_or_init(|| {
            let files = TlsFiles { ca: self.ca_file.clone(), ..TlsFiles::default() };
            let tls = ClientTls::read(files).map_err(|error| error.to_string())?;
            Ok(pooled_client(Some(tls.for_http1()), self.idle_timeout))
        });
        client.as_ref().map_err(String::clone)
    }
}

impl HttpConnector for StoreHttpConnector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl HttpService for StoreHttpConnector {
    fn call<'life0, 'async_trait>(
        &'life0 self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'async_trait>>
    where
        'life0: 'async_trait,
        Self: 'async_trait,
    {
        Box::pin(async move {
            let client = match request.uri().scheme_str() {
                Some("http") => &self.plain_client,
                _ => self
                    .tls_client()
                    .map_err(|reason| HttpError::new(HttpErrorKind::Unknown, io::Error::other(reason)))?,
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
