//! Handles one HTTP request: authenticates it, reads its body within limits, and calls its endpoint.

use std::time::Duration;

use axum::body::{Body, BodyDataStream, HttpBody as _};
use axum::http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request, Response, StatusCode};
use futures::StreamExt as _;
use meridian_wire::ApiError;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::body::SchemaBody;
use crate::error::RestError;
use crate::headers::{self, DEFAULT_MEDIA_TYPE};
use crate::query::QueryParams;
use crate::resource::{RequestTarget, Resource, SchemaSubresource};
use crate::schemas::SchemaEndpoints;
use crate::session::AuthenticatedSession;
use crate::settings::SettingsEndpoints;

/// Maximum size of a request body. It fits the largest schema, in base64 or with JSON escapes.
const MAX_BODY_BYTES: usize = 4 << 20;
/// A request with a larger body, or one that lists a whole registry, counts against `MAX_CONCURRENT_LARGE_REQUESTS`.
const LARGE_REQUEST_THRESHOLD_BYTES: u64 = 64 << 10;
/// Number of large requests that are served at a time. The others wait.
const MAX_CONCURRENT_LARGE_REQUESTS: usize = 4;
const BODY_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Clients send this header if they tolerate unknown fields in the response to a registration.
const ACCEPT_UNKNOWN_PROPERTIES_HEADER: &str = "confluent-accept-unknown-properties";

/// The REST API of one listener.
pub struct RestApi {
    large_request_permits: Semaphore,
}

impl Default for RestApi {
    fn default() -> Self {
        Self { large_request_permits: Semaphore::new(MAX_CONCURRENT_LARGE_REQUESTS) }
    }
}

impl RestApi {
    /// Serves a request. `authenticate` receives the request's API key, if it has one.
    pub async fn handle<S: AuthenticatedSession>(
        &self,
        request: Request<Body>,
        authenticate: impl FnOnce(Option<String>) -> Result<S, ApiError> + Send,
    ) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let is_large = body.size_hint().upper().is_none_or(|bytes| bytes > LARGE_REQUEST_THRESHOLD_BYTES);
        let mut body = body.into_data_stream();
        let result = async {
            let session = open_session(&parts, authenticate)?;
            self.respond(&session, &parts, &mut body, is_large).await
        }
        .await;
        match result {
            Ok(response) => response,
            Err(error) => {
                // Read the rest of the body, because a client that is still sending would not receive the error.
                let _ =
                    timeout(BODY_READ_TIMEOUT, async { while let Some(Ok(_)) = body.next().await {} }).await;
                error_response(&error)
            }
        }
    }

    async fn respond(
        &self,
        session: &impl AuthenticatedSession,
        parts: &Parts,
        body: &mut BodyDataStream,
        has_large_body: bool,
    ) -> Result<Response<Body>, RestError> {
        let target = RequestTarget::parse(&parts.method, parts.uri.path())?;
        let query = QueryParams::parse(&parts.uri)?;
        let media_type = headers::response_media_type(&parts.headers)?;
        let is_large = has_large_body || matches!(target.resource, Resource::Schemas | Resource::Subjects);
        let _permit = if is_large { self.large_request_permits.acquire().await.ok() } else { None };
        let mut bytes = Vec::new();
        if parts.method == Method::POST || parts.method == Method::PUT {
            headers::check_content_type(&parts.headers)?;
            let timed_out = |_| {
                RestError::new(408, format!("the request body did not arrive within {BODY_READ_TIMEOUT:?}"))
            };
            bytes = timeout(BODY_READ_TIMEOUT, read_body(body)).await.map_err(timed_out)??;
        }
        let (subject, version) = target.resource.subject_and_version();
        let result = Box::pin(call_endpoint(session, parts, &target, &query, &bytes)).await;
        let Some(value) = result.map_err(|error| error.with_confluent_wording(subject, version))? else {
            let allowed = target.resource.allowed_methods();
            let message = format!("method {} is not allowed for this path: expected {allowed}", parts.method);
            let mut response = error_response(&RestError::new(405, message));
            response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
            return Ok(response);
        };
        let text = match (&target.resource, value) {
            (
                Resource::VersionText(..) | Resource::Schema(_, SchemaSubresource::Text),
                Value::String(text),
            ) => text,
            (_, value) => value.to_string(),
        };
        Ok(build_response(StatusCode::OK, media_type, text))
    }
}

/// Returns a 403 response in the API's error format.
pub fn forbidden_response(message: &str) -> Response<Body> {
    error_response(&RestError::new(403, message))
}

fn open_session<S>(
    parts: &Parts,
    authenticate: impl FnOnce(Option<String>) -> Result<S, ApiError>,
) -> Result<S, RestError> {
    match headers::api_key_from_headers(&parts.headers) {
        Ok(api_key) => Ok(authenticate(api_key)?),
        // A malformed header is not an error if the client needs no key.
        Err(error) => authenticate(None).map_err(|_| error),
    }
}

async fn read_body(body: &mut BodyDataStream) -> Result<Vec<u8>, RestError> {
    let mut bytes = Vec::new();
    while let Some(chunk) = body.next().await {
        let chunk =
            chunk.map_err(|error| RestError::new(400, format!("cannot read the request body: {error}")))?;
        if bytes.len() + chunk.len() > MAX_BODY_BYTES {
            let message = format!(
                "the request body is larger than {} MiB; split the schema into smaller ones, and use references",
                MAX_BODY_BYTES >> 20
            );
            return Err(RestError::new(413, message));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Returns `None` if the resource does not have the request's method.
async fn call_endpoint(
    session: &impl AuthenticatedSession,
    parts: &Parts,
    target: &RequestTarget,
    query: &QueryParams,
    body: &[u8],
) -> Result<Option<Value>, RestError> {
    let schemas = SchemaEndpoints { session, scope: &target.scope, query };
    let subject = match &target.resource {
        Resource::Config(subject) | Resource::Mode(subject) => subject.as_str(),
        _ => "",
    };
    let settings = SettingsEndpoints { session, tenant: &target.scope.tenant, subject, query };
    let method = if parts.method == Method::HEAD { "GET" } else { parts.method.as_str() };
    let result = match (method, &target.resource) {
        ("GET", Resource::Root) => Ok(json!({})),
        // Serializers ask for a topic's associations first, and fail on any error except 404. Meridian has none, so
        // return an empty list.
        ("GET", Resource::Associations) => Ok(json!([])),
        ("GET", Resource::Contexts) => schemas.contexts().await,
        ("GET", Resource::SchemaTypes) => Ok(json!(["JSON", "PROTOBUF", "AVRO"])),
        ("GET", Resource::Schemas) => schemas.schemas().await,
        ("GET", Resource::Schema(key, view)) => schemas.schema(key, *view).await,
        ("GET", Resource::Subjects) => schemas.subjects().await,
        ("POST", Resource::Subject(subject)) => {
            schemas.look_up_version(subject, SchemaBody::parse(body)?).await
        }
        ("DELETE", Resource::Subject(subject)) => schemas.delete_versions(subject, None).await,
        ("GET", Resource::SubjectMetadata(subject)) => {
            schemas.latest_version_matching_metadata(subject).await
        }
        ("GET", Resource::Versions(subject)) => schemas.versions(subject).await,
        ("POST", Resource::Versions(subject)) => {
            let is_detailed =
                parts.headers.get(ACCEPT_UNKNOWN_PROPERTIES_HEADER).is_some_and(|value| value == "true");
            schemas.register(subject, SchemaBody::parse(body)?, is_detailed).await
        }
        ("GET", Resource::Version(subject, version)) => schemas.version(subject, *version).await,
        ("DELETE", Resource::Version(subject, version)) => {
            schemas.delete_versions(subject, Some(*version)).await
        }
        ("GET", Resource::VersionText(subject, version)) => schemas.version_text(subject, *version).await,
        ("GET", Resource::ReferencedBy(subject, version)) => {
            schemas.list_referencing_schema_ids(subject, *version).await
        }
        ("POST", Resource::Compatibility(subject, version)) => {
            schemas.check_compatibility(subject, *version, SchemaBody::parse(body)?).await
        }
        ("GET", Resource::Config(_)) => settings.config().await,
        ("PUT", Resource::Config(_)) => settings.put_config(body).await,
        ("DELETE", Resource::Config(_)) => settings.delete_config().await,
        ("GET", Resource::Mode(_)) => settings.mode().await,
        ("PUT", Resource::Mode(_)) => settings.put_mode(body).await,
        ("DELETE", Resource::Mode(_)) => settings.delete_mode().await,
        _ => return Ok(None),
    };
    result.map(Some)
}

fn build_response(status: StatusCode, media_type: &'static str, text: String) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = status;
    let headers =
        [(CONTENT_TYPE, media_type), (CACHE_CONTROL, "no-store"), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

fn error_response(error: &RestError) -> Response<Body> {
    let text = json!({ "error_code": error.code, "message": error.message }).to_string();
    let mut response = build_response(error.status(), DEFAULT_MEDIA_TYPE, text);
    if error.status() == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"Meridian\""));
    }
    if let Some(delay) = error.retry_after {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(delay.as_secs().max(1)));
    }
    response
}
