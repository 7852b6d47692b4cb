//! The HTTP client and settings for the schema registry that an import copies from. Error messages never include
//! credentials.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, USER_AGENT};
use http::{HeaderValue, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use meridian_tls::{ClientTls, HttpDialer};
use serde::de::DeserializeOwned;

use crate::ImportError;
use crate::properties::Properties;
use crate::selection::NamePattern;
use crate::settings::{first_non_empty_property, read_properties, read_tls_settings};

const USER_INFO_VARIABLE: &str = "SCHEMA_REGISTRY_USER_INFO";
const TOKEN_VARIABLE: &str = "SCHEMA_REGISTRY_TOKEN";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The pauses before a request is repeated because the registry is overloaded or limits the request rate.
const RETRY_DELAYS_MS: [u64; 5] = [250, 500, 1000, 2000, 4000];
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// The settings for connecting to a schema registry.
pub struct RegistrySettings {
    /// The registry's base URL, without a trailing slash.
    url: String,
    tls: Option<ClientTls>,
    authorization: Option<HeaderValue>,
    /// Subjects that match one of these patterns are not copied.
    pub excluded_subjects: Vec<NamePattern>,
}

impl RegistrySettings {
    /// Reads the registry's TLS settings and credentials from the `--command-config` file, under the keys that Confluent's
    /// serializers use. Without credentials in the file, takes them from the environment.
    ///
    /// # Errors
    /// [`ImportError::InvalidInput`].
    pub fn read(url: &str, file: Option<&Path>) -> Result<Self, ImportError> {
        let properties = file.map(read_properties).transpose()?.unwrap_or_default();
        Self::parse(url, &properties, |name| std::env::var(name).ok()).map_err(ImportError::InvalidInput)
    }

    fn parse(
        url: &str,
        properties: &Properties,
        env: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, String> {
        if url.contains('@') {
            return Err(format!(
                "the --schema-registry URL must not contain credentials: set basic.auth.user.info in the \
                 --command-config file, or {USER_INFO_VARIABLE}"
            ));
        }
        let uri = url.parse::<Uri>().ok().filter(|_| !url.contains(['?', '#', ',']));
        let uses_tls = match uri.as_ref().and_then(Uri::scheme_str) {
            Some("http") => false,
            Some("https") => true,
            _ => {
                return Err(
                    "invalid --schema-registry: expected one URL, such as https://registry:8081".to_owned()
                );
            }
        };
        let own_properties: Properties = properties
            .iter()
            .filter_map(|(key, value)| {
                Some((key.strip_prefix("schema.registry.")?.to_owned(), value.clone()))
            })
            .collect();
        let from_file = |key: &str| {
            first_non_empty_property(&own_properties, &[key])
                .or(first_non_empty_property(properties, &[key]))
                .map(str::to_owned)
        };
        let from_env =
            |name: &str| env(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
        let credentials = match (from_file("basic.auth.user.info"), from_file("bearer.auth.token")) {
            (None, None) => (from_env(USER_INFO_VARIABLE), from_env(TOKEN_VARIABLE)),
            credentials => credentials,
        };
        let authorization = match credentials {
            (None, None) => None,
            (Some(user_info), None) if user_info.contains(':') => {
                Some(format!("Basic {}", STANDARD.encode(user_info)))
            }
            (Some(_), None) => {
                return Err("invalid user info for the schema registry: expected USER:PASSWORD".to_owned());
            }
            (None, Some(token)) => Some(format!("Bearer {token}")),
            (Some(_), Some(_)) => {
                return Err(
                    "both user info and a token are set for the schema registry: remove one".to_owned()
                );
            }
        };
        let mut authorization = authorization
            .map(|text| HeaderValue::from_bytes(text.as_bytes()))
            .transpose()
            .map_err(|_| "invalid token for the schema registry: expected a single line")?;
        authorization.iter_mut().for_each(|header| header.set_sensitive(true));
        let tls = uses_tls.then(|| read_tls_settings(&own_properties)).transpose();
        let tls = tls.map_err(|reason| format!("invalid schema.registry.ssl settings: {reason}"))?;
        Ok(Self {
            url: url.trim_end_matches('/').to_owned(),
            tls,
            authorization,
            excluded_subjects: Vec::new(),
        })
    }
}

/// Sends only `GET` requests. It follows no redirects, so the credentials reach no other host.
pub(super) struct RegistryClient {
    http: Client<HttpDialer, Empty<Bytes>>,
    pub settings: RegistrySettings,
}

impl RegistryClient {
    pub fn new(mut settings: RegistrySettings) -> Self {
        let dialer = HttpDialer::new(settings.tls.take().map(ClientTls::for_http1), REQUEST_TIMEOUT);
        Self { http: Client::builder(TokioExecutor::new()).build(dialer), settings }
    }

    /// Returns the JSON at `path`, or `None` for the status 404.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, ImportError> {
        let describe = |fault: String| format!("cannot read {}{path}: {fault}", self.settings.url);
        let response = Box::pin(tokio::time::timeout(REQUEST_TIMEOUT, self.send_with_retries(path))).await;
        let response =
            response.unwrap_or_else(|_| Err(format!("no response within {} s", REQUEST_TIMEOUT.as_secs())));
        let (status, body) = response.map_err(|fault| ImportError::Unreachable(describe(fault)))?;
        match status.as_u16() {
            200 => serde_json::from_slice(&body).map(Some).map_err(|_| {
                ImportError::InvalidInput(describe(
                    "the response is not from a schema registry; check --schema-registry".into(),
                ))
            }),
            404 => Ok(None),
            401 | 403 => Err(ImportError::Rejected(describe(format!(
                "{status}. Set credentials that can read all subjects: basic.auth.user.info or bearer.auth.token in the \
                 --command-config file, or {USER_INFO_VARIABLE} or {TOKEN_VARIABLE}"
            )))),
            _ if is_transient_status(status) => Err(ImportError::Unreachable(describe(status.to_string()))),
            _ => Err(ImportError::Rejected(describe(format!("{status}; check --schema-registry")))),
        }
    }

    async fn send_with_retries(&self, path: &str) -> Result<(StatusCode, Vec<u8>), String> {
        let mut delays = RETRY_DELAYS_MS.into_iter();
        loop {
            let (status, body) = self.send(path).await?;
            match delays.next().filter(|_| is_transient_status(status)) {
                Some(delay) => tokio::time::sleep(Duration::from_millis(delay)).await,
                None => return Ok((status, body)),
            }
        }
    }

    async fn send(&self, path: &str) -> Result<(StatusCode, Vec<u8>), String> {
        let mut request = Request::get(format!("{}{path}", self.settings.url))
            .header(ACCEPT, "application/vnd.schemaregistry.v1+json, application/json")
            .header(USER_AGENT, concat!("meridian/", env!("CARGO_PKG_VERSION")));
        if let Some(authorization) = &self.settings.authorization {
            request = request.header(AUTHORIZATION, authorization.clone());
        }
        let request = request.body(Empty::new()).map_err(|error| error.to_string())?;
        let response = self.http.request(request).await.map_err(|error| root_cause(&error))?;
        let (status, mut body, mut bytes) = (response.status(), response.into_body(), Vec::new());
        while let Some(frame) = body.frame().await {
            bytes.extend_from_slice(
                &frame.map_err(|error| root_cause(&error))?.into_data().unwrap_or_default(),
            );
            if bytes.len() > MAX_RESPONSE_BYTES {
                return Err(format!("the response has more than {} MiB", MAX_RESPONSE_BYTES >> 20));
            }
        }
        Ok((status, bytes))
    }
}

fn is_transient_status(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500..)
}

fn root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Percent-encodes a subject for use as a path segment.
pub(super) fn encode_path_segment(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};

    use super::*;
    use crate::properties;

    fn parse(url: &str, file: &str, env_token: &str) -> Result<RegistrySettings, String> {
        RegistrySettings::parse(url, &properties::parse_properties(file), |name| {
            (name == TOKEN_VARIABLE).then(|| env_token.to_owned())
        })
    }

    #[test]
    fn credentials_in_the_file_take_precedence_over_the_environment() {
        for (file, env_token, expected) in [
            ("sasl.password=p", "", None),
            ("", "from-env\n", Some("Bearer from-env")),
            ("bearer.auth.token=from-file", "from-env", Some("Bearer from-file")),
            ("basic.auth.user.info=u:p", "from-env", Some("Basic dTpw")),
            ("schema.registry.basic.auth.user.info=u:p", "", Some("Basic dTpw")),
        ] {
            let authorization = parse("http://registry/", file, env_token).unwrap().authorization;
            assert_eq!(authorization.as_ref().map(|header| header.to_str().unwrap()), expected, "{file}");
        }
    }

    #[tokio::test]
    async fn repeats_a_rate_limited_request() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for status in ["429 Too Many Requests", "200 OK"] {
                let mut connection = listener.accept().unwrap().0;
                let mut lines = BufReader::new(&connection).lines();
                while !lines.next().unwrap().unwrap().is_empty() {}
                let response =
                    format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 3\r\n\r\n[7]");
                connection.write_all(response.as_bytes()).unwrap();
            }
        });
        let client = RegistryClient::new(parse(&url, "", "").unwrap());
        assert_eq!(client.get::<Vec<u32>>("/subjects/s/versions").await.unwrap(), Some(vec![7]));
    }

    #[test]
    fn errors_name_the_fault_without_leaking_credentials() {
        for (url, file, expected) in [
            ("https://ada:secret@registry", "", "must not contain credentials"),
            ("registry:8081", "", "expected one URL"),
            ("http://a:1,http://b:1", "", "expected one URL"),
            ("http://registry?key=secret", "", "expected one URL"),
            ("http://registry", "basic.auth.user.info=secret", "USER:PASSWORD"),
            ("http://registry", "basic.auth.user.info=u:secret\nbearer.auth.token=secret", "remove one"),
            ("http://registry", "bearer.auth.token=secret\\nline", "single line"),
            ("https://registry", "schema.registry.ssl.keystore.key=secret", "ssl.keystore.location"),
        ] {
            let reason = parse(url, file, "").err().unwrap();
            assert!(reason.contains(expected) && !reason.contains("secret"), "{reason}");
        }
    }
}
