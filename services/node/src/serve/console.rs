//! Serves the web console on the admin listener: pages, login sessions and gRPC-Web calls.
//!
//! Pages are available as soon as the listener starts, and calls once the node serves clients. Sessions are lost when
//! the listener stops.

use std::net::SocketAddr;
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
use meridian_console::{Cookies, OwnRequests, PAGE_HEADERS, is_loopback, page};
use meridian_gateway::browser_calls::BrowserCalls;
use meridian_metadata::CatalogHandle;
use meridian_types::Clock;
use meridian_wire::{ApiError, Reason, endpoint};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Status;

use super::{Node, Serving};
use crate::config::{ConsoleSection, NodeConfig};

const SESSION: &str = "/session";
const SESSION_COOKIE: &str = "meridian-session";
/// Browsers restrict a cookie with this prefix to one host, and never send it in plaintext.
const ENCRYPTED: &str = "__Host-";
const NO_COOKIES: &str = "this page was loaded from another machine without TLS, so the session could be intercepted; give the \
 admin listener a certificate (`tls.admin_cert`), or connect through an SSH tunnel to 127.0.0.1";

/// The client's socket address.
#[derive(Clone, Copy, Debug)]
pub(super) struct CameFrom(pub SocketAddr);

/// State of the console's handlers.
#[derive(Clone)]
pub(super) struct Console(Arc<Shared>);

struct Shared {
    serving: Serving,
    catalog: CatalogHandle,
    clock: Arc<dyn Clock>,
    section: ConsoleSection,
    requests: OwnRequests,
    sessions: Mutex<Sessions>,
}

#[derive(Deserialize)]
struct LogIn {
    api_key: String,
}

impl Console {
    pub fn new(node: &Node, serving: &Serving) -> Self {
        Self(Arc::new(Shared {
            serving: serving.clone(),
            catalog: node.catalog.clone(),
            clock: node.clock.clone(),
            section: node.config.console.clone(),
            requests: OwnRequests { asks_who_calls: node.config.auth.required, hosts: hosts(&node.config) },
            sessions: Mutex::default(),
        }))
    }

    /// The console's routes, which also handle every path that no other admin route matches.
    pub fn router(self) -> Router {
        Router::new()
            .route(SESSION, get(who).post(log_in).delete(log_out))
            .fallback(answer)
            .layer(from_fn_with_state(self.clone(), own_requests_only))
            .with_state(self)
    }

    fn session(&self, headers: &HeaderMap) -> Option<Session> {
        self.0.sessions.lock().of(&token(headers)?, self.0.clock.now())
    }
}

/// The node's advertised host names, plus `console.hosts`.
fn hosts(config: &NodeConfig) -> Vec<String> {
    let (peer, client) = config.own_addresses();
    let advertised = [peer, client].into_iter().filter_map(|url| endpoint(&url).ok());
    advertised.chain(config.console.hosts.clone()).map(|host| host.to_ascii_lowercase()).collect()
}

/// Extracts the session token from the request's cookies.
fn token(headers: &HeaderMap) -> Option<SessionToken> {
    let is_local = headers.get(HOST).and_then(|host| host.to_str().ok()).is_some_and(is_loopback);
    let lines = headers.get_all(COOKIE).into_iter().filter_map(|line| line.to_str().ok());
    let named = |cookie: &str| {
        let (name, value) = cookie.trim().split_once('=')?;
        let encrypted = name.strip_prefix(ENCRYPTED);
        let is_session = encrypted.or(Some(name).filter(|_| is_local)) == Some(SESSION_COOKIE);
        if is_session { value.parse().ok() } else { None }
    };
    lines.flat_map(|line| line.split(';')).find_map(named)
}

/// Builds the session's `Set-Cookie` value, or `None` if the connection is not safe for cookies.
fn cookie(headers: &HeaderMap, value: &str) -> Option<String> {
    let (before, after) = match Cookies::of(headers) {
        Cookies::Encrypted => (ENCRYPTED, "; Secure"),
        Cookies::Local => ("", ""),
        Cookies::Unsafe => return None,
    };
    Some(format!("{before}{SESSION_COOKIE}={value}; Path=/; HttpOnly; SameSite=Strict{after}"))
}

fn said(status: StatusCode, json: Value) -> Response {
    (status, [(CACHE_CONTROL, "no-store")], Json(json)).into_response()
}

fn refused(status: StatusCode, message: impl Into<String>) -> Response {
    said(status, json!({ "message": message.into() }))
}

/// Allows only requests from the console's own pages and from non-browser clients.
async fn own_requests_only(
    State(console): State<Console>,
    ConnectInfo(CameFrom(from)): ConnectInfo<CameFrom>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    let is_page = request.method().is_safe() && path != SESSION;
    match console.0.requests.refusal(&request, from.ip(), is_page) {
        None => next.run(request).await,
        Some(why) if is_page => (StatusCode::FORBIDDEN, PAGE_HEADERS, why + "\n").into_response(),
        Some(why) if path == SESSION => refused(StatusCode::FORBIDDEN, why),
        Some(why) => BrowserCalls::refuse(Status::permission_denied(why)).map(Body::new),
    }
}

/// Returns the logged-in principal and the cluster's environment name.
async fn who(State(console): State<Console>, headers: HeaderMap) -> Response {
    let (state, now) = (console.0.catalog.state(), console.0.clock.now());
    let known = console.session(&headers).and_then(|session| {
        let key = state.access().key(session.key).filter(|key| key.is_valid_at(now))?;
        Some((key.principal.to_string(), session.ends_at.0))
    });
    let (principal, ends_at) = known.unzip();
    let ConsoleSection { environment, colour, .. } = &console.0.section;
    let environment = (!environment.is_empty()).then(|| json!({ "name": environment, "colour": colour }));
    let login = if console.0.requests.asks_who_calls { "required" } else { "none" };
    let session = json!({ "login": login, "principal": principal, "expires_at_ms": ends_at, "environment": environment });
    said(StatusCode::OK, session)
}

/// Exchanges an API key for a session.
async fn log_in(
    State(console): State<Console>,
    ConnectInfo(CameFrom(from)): ConnectInfo<CameFrom>,
    headers: HeaderMap,
    shown: Result<Json<LogIn>, JsonRejection>,
) -> Response {
    let Json(LogIn { api_key }) = match shown {
        Ok(shown) => shown,
        Err(error) => return refused(error.status(), error.body_text()),
    };
    if !console.0.requests.asks_who_calls {
        return StatusCode::NO_CONTENT.into_response();
    }
    let new = SessionToken::new(rand::random());
    let Some(cookie) = cookie(&headers, &new.reveal()) else {
        return refused(StatusCode::UNAUTHORIZED, NO_COOKIES);
    };
    let gateway = console.0.serving.read().as_ref().map(|(admin, ..)| admin.gateway().clone());
    let Some(gateway) = gateway else { return refused(StatusCode::SERVICE_UNAVAILABLE, starting().message) };
    let key = match gateway.log_in(&api_key, from) {
        Ok(key) => key,
        Err(error) if error.reason == Reason::Unauthenticated => {
            return refused(StatusCode::UNAUTHORIZED, error.message);
        }
        Err(error) => return refused(StatusCode::SERVICE_UNAVAILABLE, error.message),
    };
    let mut sessions = console.0.sessions.lock();
    if let Some(old) = token(&headers) {
        sessions.end(&old);
    }
    sessions.begin(&new, &key, console.0.clock.now());
    (StatusCode::NO_CONTENT, [(SET_COOKIE, cookie)]).into_response()
}

async fn log_out(State(console): State<Console>, headers: HeaderMap) -> Response {
    if let Some(token) = token(&headers) {
        console.0.sessions.lock().end(&token);
    }
    let gone = cookie(&headers, "").map(|cookie| [(SET_COOKIE, cookie + "; Max-Age=0")]);
    (StatusCode::NO_CONTENT, gone, ()).into_response()
}

/// Serves a page or handles a gRPC-Web call.
async fn answer(
    State(console): State<Console>,
    ConnectInfo(CameFrom(from)): ConnectInfo<CameFrom>,
    request: Request,
) -> Response {
    if request.method().is_safe() && request.method() != Method::OPTIONS {
        return page(request.uri().path(), request.headers()).map(Body::from);
    }
    let kind = request.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    if request.method() != Method::POST || !kind.is_some_and(|kind| kind.starts_with("application/grpc-web"))
    {
        return StatusCode::METHOD_NOT_ALLOWED.into_response();
    }
    let browsers = console.0.serving.read().as_ref().map(|(.., browsers)| browsers.clone());
    let Some(browsers) = browsers else { return BrowserCalls::refuse(starting()).map(Body::new) };
    let key = console.session(request.headers()).map(|session| session.key);
    Box::pin(browsers.answer(request, from, key)).await.map(Body::new)
}

fn starting() -> ApiError {
    ApiError::new(Reason::NotReady, "this node is starting; try again")
}
