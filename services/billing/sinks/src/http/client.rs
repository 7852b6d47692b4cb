//! The HTTP client that a sink uses to reach its receiving service. The client interprets status codes in the same way
//! for all HTTP sinks and follows no redirects. Its error messages include only the host of a URL.

use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER, USER_AGENT};
use http::request::Builder;
use http::{HeaderValue, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use meridian_tls::{ClientTls, HttpDialer};
use serde_json::Value;
use tokio::time::timeout;

use crate::config::SinkConfig;
use crate::error::format_with_causes;
use crate::outcome::DeliveryError;
use crate::secret::{Secret, SecretSource};

/// Timeout for a whole HTTP request, as Standard Webhooks recommends.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Response bodies are truncated after this size.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// The length of the response excerpt in error messages.
const MAX_RESPONSE_EXCERPT_CHARS: usize = 300;

pub(super) struct HttpClient {
    client: Client<HttpDialer, Full<Bytes>>,
    pub url: Uri,
    secret: Option<SecretSource>,
}

pub(super) struct HttpResponse {
    pub status: StatusCode,
    pub body_text: String,
    /// The host, status and a redacted excerpt of the body, for error messages.
    error_summary: String,
    retry_after: Option<Duration>,
}

impl HttpClient {
    pub fn new(sink: &SinkConfig, url: &Uri) -> Result<Self, String> {
        let tls = (url.scheme_str() == Some("https")).then(|| ClientTls::read(sink.tls.clone()));
        let tls = tls.transpose().map_err(|error| error.to_string())?.map(ClientTls::for_http1);
        let client = Client::builder(TokioExecutor::new()).build(HttpDialer::new(tls, REQUEST_TIMEOUT));
        Ok(Self { client, url: url.clone(), secret: sink.secret.clone() })
    }

    pub fn read_secret(&self) -> Result<Option<Secret>, String> {
        self.secret.as_ref().map(SecretSource::read).transpose()
    }

    /// Posts to `path` under the service's URL.
    pub async fn post(
        &self,
        path: &str,
        media_type: &str,
        body: String,
    ) -> Result<HttpResponse, DeliveryError> {
        self.post_once(path, media_type, body).await.map_err(DeliveryError::retryable)
    }

    /// Like [`Self::post`], for requests that are not retried.
    pub async fn post_once(
        &self,
        path: &str,
        media_type: &str,
        body: String,
    ) -> Result<HttpResponse, String> {
        let request = Request::post(self.url_for(path)).header(CONTENT_TYPE, media_type);
        self.call_with_bearer_token(request, body).await
    }

    /// Fetches JSON from `path` under the service's URL.
    pub async fn get(&self, path: &str) -> Result<Value, String> {
        let response = self.call_with_bearer_token(Request::get(self.url_for(path)), String::new()).await?;
        if !response.status.is_success() {
            return Err(response.error_summary);
        }
        serde_json::from_str(&response.body_text).map_err(|_| {
            format!(
                "the service did not respond with JSON; check the sink's `url`. Response: {}",
                response.error_summary
            )
        })
    }

    fn url_for(&self, path: &str) -> String {
        format!("{}{path}", self.url.to_string().trim_end_matches('/'))
    }

    async fn call_with_bearer_token(
        &self,
        mut request: Builder,
        body: String,
    ) -> Result<HttpResponse, String> {
        let secret = self.read_secret()?;
        if let Some(secret) = &secret {
            let bearer_header = HeaderValue::try_from(format!("Bearer {}", secret.reveal()).into_bytes());
            let mut bearer_header =
                bearer_header.map_err(|_| "the secret must be a single line that contains only the key")?;
            bearer_header.set_sensitive(true);
            request = request.header(AUTHORIZATION, bearer_header);
        }
        self.call(request, body, secret.as_ref()).await
    }

    pub async fn call(
        &self,
        request: Builder,
        body: String,
        secret: Option<&Secret>,
    ) -> Result<HttpResponse, String> {
        let receiver_host = self.url.authority().map(ToString::to_string).unwrap_or_default();
        let request = request.header(USER_AGENT, concat!("meridian/", env!("CARGO_PKG_VERSION")));
        let request =
            request.body(Full::from(body)).map_err(|error| format!("cannot build the request: {error}"))?;
        let send_and_read = async {
            let response = self.client.request(request).await;
            let (head, mut body) = response
                .map_err(|error| format!("{receiver_host}: {}", format_with_causes(&error)))?
                .into_parts();
            let mut body_bytes = Vec::new();
            // Ignore errors while reading the body, because the status is valid even if the body is cut off.
            while body_bytes.len() < MAX_RESPONSE_BYTES
                && let Some(Ok(frame)) = body.frame().await
            {
                body_bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
            }
            Ok::<_, String>((head, String::from_utf8_lossy(&body_bytes).into_owned()))
        };
        let format_timeout_message =
            |_| format!("{receiver_host} did not respond within {} s", REQUEST_TIMEOUT.as_secs());
        let (head, body_text) =
            Box::pin(timeout(REQUEST_TIMEOUT, send_and_read)).await.map_err(format_timeout_message)??;
        let redacted_body = secret.map_or_else(|| body_text.clone(), |secret| secret.redact(&body_text));
        let excerpt: String = redacted_body
            .split_whitespace()
            .flat_map(|word| " ".chars().chain(word.chars()))
            .take(MAX_RESPONSE_EXCERPT_CHARS)
            .collect();
        let retry_after =
            head.headers.get(RETRY_AFTER).and_then(|value| parse_retry_after(value.to_str().ok()?));
        Ok(HttpResponse {
            status: head.status,
            error_summary: format!("{receiver_host} returned {}{excerpt}", head.status),
            body_text,
            retry_after,
        })
    }
}

/// Parses a `Retry-After` value, which is seconds or a date (RFC 9110, 10.2.3).
fn parse_retry_after(retry_after: &str) -> Option<Duration> {
    if let Ok(seconds) = retry_after.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let retry_at = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(retry_after).ok()?;
    jiff::Timestamp::now().duration_until(retry_at).try_into().ok()
}

impl HttpResponse {
    /// Converts the HTTP status to a delivery result. Only 400, 413 and 422 reject the records themselves. Any other
    /// failure, such as a wrong API key or URL, would affect every record and is retried.
    pub fn into_result(self) -> Result<(), DeliveryError> {
        match self.status.as_u16() {
            200..300 => Ok(()),
            400 | 413 | 422 => Err(DeliveryError::Rejected(self.error_summary)),
            _ => Err(DeliveryError::Retryable { reason: self.error_summary, retry_after: self.retry_after }),
        }
    }

    pub fn into_summary(self) -> String {
        self.error_summary
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body_text).unwrap_or_default()
    }
}
