//! The HTTP client for one receiver, with the common interpretation of status codes. It follows no redirects, and its
//! messages include only the host of a URL.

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

use crate::config::Sink;
use crate::error::with_causes;
use crate::secret::{Secret, SecretAt};
use crate::verdict::NotTaken;

/// Covers the whole request, as Standard Webhooks recommends.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Response bodies are truncated after this size.
const ANSWER_BYTES: usize = 1 << 20;
/// The length of the response excerpt in error messages.
const TOLD_CHARACTERS: usize = 300;

pub(super) struct Caller {
    client: Client<HttpDialer, Full<Bytes>>,
    pub url: Uri,
    secret: Option<SecretAt>,
}

pub(super) struct Answer {
    pub status: StatusCode,
    pub text: String,
    /// The host, status and a redacted excerpt of the body, for error messages.
    told: String,
    retry_after: Option<Duration>,
}

impl Caller {
    pub fn new(sink: &Sink, url: &Uri) -> Result<Self, String> {
        let tls = (url.scheme_str() == Some("https")).then(|| ClientTls::read(sink.tls.clone()));
        let tls = tls.transpose().map_err(|error| error.to_string())?.map(ClientTls::for_http1);
        let client = Client::builder(TokioExecutor::new()).build(HttpDialer::new(tls, REQUEST_TIMEOUT));
        Ok(Self { client, url: url.clone(), secret: sink.secret.clone() })
    }

    pub fn secret(&self) -> Result<Option<Secret>, String> {
        self.secret.as_ref().map(SecretAt::read).transpose()
    }

    /// Posts to `path` under the service's URL.
    pub async fn post(&self, path: &str, media_type: &str, body: String) -> Result<Answer, NotTaken> {
        self.try_post(path, media_type, body).await.map_err(NotTaken::later)
    }

    /// Like [`Self::post`], for requests that are not retried.
    pub async fn try_post(&self, path: &str, media_type: &str, body: String) -> Result<Answer, String> {
        let request = Request::post(self.at(path)).header(CONTENT_TYPE, media_type);
        self.call_with_key(request, body).await
    }

    /// Fetches JSON from `path` under the service's URL.
    pub async fn get(&self, path: &str) -> Result<Value, String> {
        let answer = self.call_with_key(Request::get(self.at(path)), String::new()).await?;
        if !answer.status.is_success() {
            return Err(answer.told);
        }
        serde_json::from_str(&answer.text)
            .map_err(|_| format!("url does not point to the expected service: {}", answer.told))
    }

    fn at(&self, path: &str) -> String {
        format!("{}{path}", self.url.to_string().trim_end_matches('/'))
    }

    async fn call_with_key(&self, mut request: Builder, body: String) -> Result<Answer, String> {
        let secret = self.secret()?;
        if let Some(secret) = &secret {
            let bearer = HeaderValue::try_from(format!("Bearer {}", secret.reveal()));
            let mut bearer =
                bearer.map_err(|_| "the secret must be a single line that contains only the key")?;
            bearer.set_sensitive(true);
            request = request.header(AUTHORIZATION, bearer);
        }
        self.call(request, body, secret.as_ref()).await
    }

    pub async fn call(
        &self,
        request: Builder,
        body: String,
        secret: Option<&Secret>,
    ) -> Result<Answer, String> {
        let host = self.url.authority().map(ToString::to_string).unwrap_or_default();
        let request = request.header(USER_AGENT, concat!("meridian/", env!("CARGO_PKG_VERSION")));
        let request =
            request.body(Full::from(body)).map_err(|error| format!("cannot build the request: {error}"))?;
        let exchange = async {
            let answer = self.client.request(request).await;
            let (head, mut body) =
                answer.map_err(|error| format!("{host}: {}", with_causes(&error)))?.into_parts();
            let mut bytes = Vec::new();
            // The status is valid even if the body is cut off.
            while bytes.len() < ANSWER_BYTES
                && let Some(Ok(frame)) = body.frame().await
            {
                bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
            }
            Ok::<_, String>((head, String::from_utf8_lossy(&bytes).into_owned()))
        };
        let silent = |_| format!("{host} did not respond within {} s", REQUEST_TIMEOUT.as_secs());
        let (head, text) = Box::pin(timeout(REQUEST_TIMEOUT, exchange)).await.map_err(silent)??;
        let harmless = secret.map_or_else(|| text.clone(), |secret| secret.strike_from(&text));
        let words: String = harmless
            .split_whitespace()
            .flat_map(|word| " ".chars().chain(word.chars()))
            .take(TOLD_CHARACTERS)
            .collect();
        let retry_after = head.headers.get(RETRY_AFTER).and_then(|value| pause(value.to_str().ok()?));
        Ok(Answer {
            status: head.status,
            told: format!("{host} returned {}{words}", head.status),
            text,
            retry_after,
        })
    }
}

/// Parses a `Retry-After` value, which is seconds or a date (RFC 9110, 10.2.3).
fn pause(retry_after: &str) -> Option<Duration> {
    if let Ok(seconds) = retry_after.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let until = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(retry_after).ok()?;
    jiff::Timestamp::now().duration_until(until).try_into().ok()
}

impl Answer {
    /// Only 400, 413 and 422 reject the records themselves. Any other failure, such as a wrong key or URL, would affect
    /// the next record too, so it is retried.
    pub fn verdict(self) -> Result<(), NotTaken> {
        match self.status.as_u16() {
            200..300 => Ok(()),
            400 | 413 | 422 => Err(NotTaken::Refused(self.told)),
            _ => Err(NotTaken::Later { why: self.told, after: self.retry_after }),
        }
    }

    pub fn told(self) -> String {
        self.told
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_default()
    }
}
