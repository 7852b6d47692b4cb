//! Serves the web console on the admin listener: pages, login sessions and gRPC-Web calls.
//!
//! Pages are available as soon as the listener starts, and calls once the node serves clients. Sessions are lost when
//! the listener stops.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::rejection::JsonRejection;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, COOKIE, HOST, SET_COOKIE};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use meridian_access::{Session, SessionToken, Sessions};
use meridian_console::{CookieMode, PAGE_HEADERS, RequestGuard, is_loopback, serve_page};
use meridian_gateway::grpc_web::GrpcWebHandler;
use meridian_metadata::CatalogHandle;
use meridian_types::Clock;
use meridian_wire::{ApiError, Reason, endpoint_host};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Status;

use super::http_server::HttpConnection;
use super::{Node, ServingSlot};
use crate::config::{ConsoleSection, NodeConfig};

const SESSION_PATH: &str = "/session";
const SESSION_COOKIE: &str = "meridian-session";
/// Browsers restrict a cookie with this prefix to one host, and never send it in plaintext.
const SECURE_COOKIE_PREFIX: &str = "__Host-";
const INSECURE_LOGIN_MESSAGE: &str = "this page was loaded from another machine without TLS, so the session could be intercepted; give the \
 admin listener a certificate (`tls.admin_cert`), or connect through an SSH tunnel to 127.0.0.1";

/// State of the console's handlers.
#[derive(Clone)]
pub(super) struct Console(Arc<ConsoleState>);

struct ConsoleState {
    serving_slot: ServingSlot,
    catalog: CatalogHandle,
    clock: Arc<dyn Clock>,
    config: ConsoleSection,
    request_guard: RequestGuard,
    sessions: Mutex<Sessions>,
}

#[derive(Deserialize)]
struct LoginRequest {
    api_key: String,
}

impl Console {
    pub fn new(node: &Node, serving: &ServingSlot) -> Self {
        Self(Arc::new(ConsoleState {
            serving_slot: serving.clone(),
            catalog: node.catalog.clone(),
            clock: node.clock.clone(),
            config: node.config.console.clone(),
            request_guard: request_guard(&node.config),
            sessions: Mutex::default(),
        }))
    }

    /// The console's routes, which also handle every path that no other admin route matches.
    pub fn router(self) -> Router {
        Router::new()
            .route(SESSION_PATH, get(get_session).post(log_in).delete(log_out))
            .fallback(handle_request)
            .layer(from_fn_with_state(self.clone(), reject_cross_site))
            .with_state(self)
    }

    fn session(&self, headers: &HeaderMap) -> Option<Session> {
        self.0.sessions.lock().get(&session_token(headers)?, self.0.clock.now())
    }
}

/// Returns a guard that trusts the node's advertised host names and `console.hosts`.
pub(super) fn request_guard(config: &NodeConfig) -> RequestGuard {
    let (peer, client) = config.advertised_addresses();
    let advertised_hosts = [peer, client].into_iter().filter_map(|url| endpoint_host(&url).ok());
    let hosts = advertised_hosts.chain(config.console.hosts.clone()).map(|host| host.to_ascii_lowercase());
    RequestGuard { auth_required: config.auth.required, trusted_hosts: hosts.collect() }
}

/// Extracts the session token from the request's cookies.
fn session_token(headers: &HeaderMap) -> Option<SessionToken> {
    let is_loopback_host = headers.get(HOST).and_then(|host| host.to_str().ok()).is_some_and(is_loopback);
    let cookie_headers = headers.get_all(COOKIE).into_iter().filter_map(|line| line.to_str().ok());
    let parse_cookie = |cookie: &str| {
        let (name, value) = cookie.trim().split_once('=')?;
        let secure_cookie_name = name.strip_prefix(SECURE_COOKIE_PREFIX);
        let is_session_cookie =
            secure_cookie_name.or(Some(name).filter(|_| is_loopback_host)) == Some(SESSION_COOKIE);
        if is_session_cookie { value.parse().ok() } else { None }
    };
    cookie_headers.flat_map(|line| line.split(';')).find_map(parse_cookie)
}

/// Builds the session's `Set-Cookie` value, or `None` if the connection is not safe for cookies.
fn session_cookie(headers: &HeaderMap, value: &str) -> Option<String> {
    let (prefix, attributes) = match CookieMode::from_headers(headers) {
        CookieMode::Secure => (SECURE_COOKIE_PREFIX, "; Secure"),
        CookieMode::LoopbackOnly => ("", ""),
        CookieMode::Disabled => return None,
    };
    Some(format!("{prefix}{SESSION_COOKIE}={value}; Path=/; HttpOnly; SameSite=Strict{attributes}"))
}

fn json_response(status: StatusCode, json: Value) -> Response {
    (status, [(CACHE_CONTROL, "no-store")], Json(json)).into_response()
}

fn error_response(status: StatusCode, message: impl Into<String>) -> Response {
    json_response(status, json!({ "message": message.into() }))
}

/// Allows only requests from the console's own pages and from non-browser clients.
async fn reject_cross_site(
    State(console): State<Console>,
    ConnectInfo(HttpConnection { remote_address, .. }): ConnectInfo<HttpConnection>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    let is_page_request = request.method().is_safe() && path != SESSION_PATH;
    match console.0.request_guard.rejection_reason(&request, remote_address.ip(), is_page_request) {
        None => next.run(request).await,
        Some(reason) if is_page_request => {
            (StatusCode::FORBIDDEN, PAGE_HEADERS, reason + "\n").into_response()
        }
        Some(reason) if path == SESSION_PATH => error_response(StatusCode::FORBIDDEN, reason),
        Some(reason) => GrpcWebHandler::error_response(Status::permission_denied(reason)).map(Body::new),
    }
}

/// Returns the logged-in principal and the cluster's environment name.
async fn get_session(State(console): State<Console>, headers: HeaderMap) -> Response {
    let (state, now) = (console.0.catalog.state(), console.0.clock.now());
    let login_info = console.session(&headers).and_then(|session| {
        let key = state.access().key(session.key_id).filter(|key| key.is_valid_at(now))?;
        Some((key.principal.to_string(), session.expires_at.0))
    });
    let (principal, expires_at) = login_info.unzip();
    let ConsoleSection { environment, colour, .. } = &console.0.config;
    let environment = (!environment.is_empty()).then(|| json!({ "name": environment, "colour": colour }));
    let login_mode = if console.0.request_guard.auth_required { "required" } else { "none" };
    let session = json!({ "login": login_mode, "principal": principal, "expires_at_ms": expires_at, "environment": environment });
    json_response(StatusCode::OK, session)
}

/// Exchanges an API key for a session.
async fn log_in(
    State(console): State<Console>,
    ConnectInfo(HttpConnection { remote_address, .. }): ConnectInfo<HttpConnection>,
    headers: HeaderMap,
    body: Result<Json<LoginRequest>, JsonRejection>,
) -> Response {
    let Json(LoginRequest { api_key }) = match body {
        Ok(body) => body,
        Err(error) => return error_response(error.status(), error.body_text()),
    };
    if !console.0.request_guard.auth_required {
        return StatusCode::NO_CONTENT.into_response();
    }
    let new_token = SessionToken::new(rand::random());
    let Some(cookie) = session_cookie(&headers, &new_token.reveal()) else {
        return error_response(StatusCode::UNAUTHORIZED, INSECURE_LOGIN_MESSAGE);
    };
    let gateway = console.0.serving_slot.read().as_ref().map(|(admin, ..)| admin.gateway().clone());
    let Some(gateway) = gateway else {
        return error_response(StatusCode::SERVICE_UNAVAILABLE, node_starting_error().message);
    };
    let key = match gateway.log_in(&api_key, remote_address) {
        Ok(key) => key,
        Err(error) if error.reason == Reason::Unauthenticated => {
            return error_response(StatusCode::UNAUTHORIZED, error.message);
        }
        Err(error) => return error_response(StatusCode::SERVICE_UNAVAILABLE, error.message),
    };
    let mut sessions = console.0.sessions.lock();
    if let Some(old_token) = session_token(&headers) {
        sessions.remove(&old_token);
    }
    sessions.create(&new_token, &key, console.0.clock.now());
    (StatusCode::NO_CONTENT, [(SET_COOKIE, cookie)]).into_response()
}

async fn log_out(State(console): State<Console>, headers: HeaderMap) -> Response {
    if let Some(token) = session_token(&headers) {
        console.0.sessions.lock().remove(&token);
    }
    let expired_cookie = session_cookie(&headers, "").map(|cookie| [(SET_COOKIE, cookie + "; Max-Age=0")]);
    (StatusCode::NO_CONTENT, expired_cookie, ()).into_response()
}

/// Serves a page or handles a gRPC-Web call.
async fn handle_request(
    State(console): State<Console>,
    ConnectInfo(HttpConnection { remote_address, .. }): ConnectInfo<HttpConnection>,
    request: Request,
) -> Response {
    if request.method().is_safe() && request.method() != Method::OPTIONS {
        return serve_page(request.uri().path(), request.headers()).map(Body::from);
    }
    let content_type =
        request.headers().get(CONTENT_TYPE).and_then(|content_type| content_type.to_str().ok());
    if request.method() != Method::POST
        || !content_type.is_some_and(|content_type| content_type.starts_with("application/grpc-web"))
    {
        return StatusCode::METHOD_NOT_ALLOWED.into_response();
    }
    let grpc_web_handler =
        console.0.serving_slot.read().as_ref().map(|(.., grpc_web_handler)| grpc_web_handler.clone());
    let Some(grpc_web_handler) = grpc_web_handler else {
        return GrpcWebHandler::error_response(node_starting_error()).map(Body::new);
    };
    let session_key_id = console.session(request.headers()).map(|session| session.key_id);
    Box::pin(grpc_web_handler.handle(request, remote_address, session_key_id)).await.map(Body::new)
}

fn node_starting_error() -> ApiError {
    ApiError::new(Reason::NotReady, "this node is starting; try again")
}
