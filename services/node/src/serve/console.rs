//! Serves the web console on the admin listener: pages, login sessions and gRPC-Web calls.
//!
//! Pages are available as soon as the listener starts, and calls once the node serves clients. Sessions are lost when
//! the listener stops.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::rejection::JsonRejection;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, COOKIE, HOST, ORIGIN, SET_COOKIE};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use meridian_access::{Session, SessionToken, Sessions};
use meridian_console::{PAGE_HEADERS, RequestGuard, SessionCookieMode, is_loopback_host, serve_page};
use meridian_gateway::Gateway;
use meridian_gateway::admission::credentials::revalidate_authentication;
use meridian_gateway::grpc_web::GrpcWebHandler;
use meridian_metadata::CatalogHandle;
use meridian_oidc::LoginProvider;
use meridian_types::Clock;
use meridian_wire::{ApiError, Reason, endpoint_host};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Status;

use super::console_login::{ConsoleLogin, provider_to_api_error};
use super::http_server::HttpConnection;
use super::{ApiServicesSlot, Node};
use crate::config::{ConsoleSection, NodeConfig};

const SESSION_PATH: &str = "/session";
const SSO_PATH: &str = "/session/sso";
/// The page of the console to which the provider redirects after a login.
const SSO_CALLBACK_PATH: &str = "/login/callback";
const SESSION_COOKIE: &str = "meridian-session";
/// Browsers restrict a cookie with this prefix to one host, and never send it in plaintext.
const SECURE_COOKIE_PREFIX: &str = "__Host-";
const INSECURE_LOGIN_MESSAGE: &str = "this page was loaded from another machine without TLS, so the session could be intercepted; give the \
 admin listener a certificate (`tls.admin_cert`), or connect through an SSH tunnel to 127.0.0.1";

/// State of the console's handlers.
#[derive(Clone)]
pub(super) struct Console(Arc<ConsoleState>);

struct ConsoleState {
    api_services_slot: ApiServicesSlot,
    catalog: CatalogHandle,
    clock: Arc<dyn Clock>,
    config: ConsoleSection,
    request_guard: RequestGuard,
    login_provider: Option<LoginProvider>,
    sessions: Mutex<Sessions<Arc<ConsoleLogin>>>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected `api_key`, or `code` and `verifier`")]
enum LoginRequest {
    ApiKey { api_key: String },
    AuthorizationCode { code: String, verifier: String },
}

impl Console {
    pub fn new(node: &Node, serving: &ApiServicesSlot) -> Self {
        Self(Arc::new(ConsoleState {
            api_services_slot: serving.clone(),
            catalog: node.catalog.clone(),
            clock: node.clock.clone(),
            config: node.config.console.clone(),
            request_guard: build_request_guard(&node.config),
            login_provider: node.config.console_login_provider(),
            sessions: Mutex::default(),
        }))
    }

    /// The console's routes, which also handle every path that no other admin route matches.
    pub fn router(self) -> Router {
        Router::new()
            .route(SESSION_PATH, get(get_session).post(log_in).delete(log_out))
            .route(SSO_PATH, post(start_sso))
            .fallback(handle_request)
            .layer(from_fn_with_state(self.clone(), reject_cross_site))
            .with_state(self)
    }

    fn gateway(&self) -> Option<Gateway> {
        self.0.api_services_slot.read().as_ref().map(|(admin, ..)| admin.gateway().clone())
    }

    /// Returns the request's session, after renewing its access token if that is due.
    async fn session(&self, headers: &HeaderMap) -> Option<Session<Arc<ConsoleLogin>>> {
        let session = self.0.sessions.lock().get(&session_token(headers)?, self.0.clock.now())?.clone();
        if let Some(gateway) = self.gateway() {
            session.login_credential.renew_if_due(&gateway).await;
        }
        Some(session)
    }

    /// Returns the single sign-on provider, and the callback page's URL as the browser sees it.
    fn sso_provider_and_callback_url(
        &self,
        headers: &HeaderMap,
    ) -> Result<(&LoginProvider, String), ApiError> {
        let error = |message| ApiError::new(Reason::Unauthenticated, message);
        let provider = self.0.login_provider.as_ref();
        let provider = provider.ok_or_else(|| {
            error("single sign-on is not enabled on this node; set `auth.oidc.client_id` in node.toml")
        })?;
        let origin = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
        let origin =
            origin.ok_or_else(|| error("single sign-on needs the Origin header that browsers send"))?;
        Ok((provider, format!("{origin}{SSO_CALLBACK_PATH}")))
    }

    async fn authenticate(
        &self,
        request: LoginRequest,
        headers: &HeaderMap,
        address: SocketAddr,
    ) -> Result<ConsoleLogin, ApiError> {
        let gateway = self.gateway().ok_or_else(node_starting_error)?;
        match request {
            LoginRequest::ApiKey { api_key } => {
                Ok(ConsoleLogin::new(gateway.log_in(&api_key, address)?, address))
            }
            LoginRequest::AuthorizationCode { code, verifier } => {
                let (provider, redirect_uri) = self.sso_provider_and_callback_url(headers)?;
                let client = provider.discover_client().await.map_err(provider_to_api_error)?;
                let tokens = client
                    .exchange_code(&code, &verifier, &redirect_uri)
                    .await
                    .map_err(provider_to_api_error)?;
                ConsoleLogin::with_tokens(&gateway, provider.clone(), tokens, address).await
            }
        }
    }
}

/// Returns a guard that trusts the node's advertised host names and `console.hosts`.
pub(super) fn build_request_guard(config: &NodeConfig) -> RequestGuard {
    let (peer, client) = config.advertised_addresses();
    let advertised_hosts = [peer, client].into_iter().filter_map(|url| endpoint_host(&url).ok());
    let hosts = advertised_hosts.chain(config.console.hosts.clone()).map(|host| host.to_ascii_lowercase());
    RequestGuard { auth_required: config.auth.required, trusted_hosts: hosts.collect() }
}

/// Extracts the session token from the request's cookies.
fn session_token(headers: &HeaderMap) -> Option<SessionToken> {
    let is_loopback_host =
        headers.get(HOST).and_then(|host| host.to_str().ok()).is_some_and(is_loopback_host);
    let cookie_headers = headers.get_all(COOKIE).into_iter().filter_map(|line| line.to_str().ok());
    let parse_cookie = |cookie: &str| {
        let (name, value) = cookie.trim().split_once('=')?;
        let secure_cookie_name = name.strip_prefix(SECURE_COOKIE_PREFIX);
        let is_session_cookie =
            secure_cookie_name.or(is_loopback_host.then_some(name)) == Some(SESSION_COOKIE);
        if is_session_cookie { value.parse().ok() } else { None }
    };
    cookie_headers.flat_map(|line| line.split(';')).find_map(parse_cookie)
}

/// Builds the session's `Set-Cookie` value, or `None` if the connection is not safe for cookies.
fn session_cookie(headers: &HeaderMap, value: &str) -> Option<String> {
    let (prefix, attributes) = match SessionCookieMode::from_headers(headers) {
        SessionCookieMode::Secure => (SECURE_COOKIE_PREFIX, "; Secure"),
        SessionCookieMode::LoopbackOnly => ("", ""),
        SessionCookieMode::Disabled => return None,
    };
    Some(format!("{prefix}{SESSION_COOKIE}={value}; Path=/; HttpOnly; SameSite=Strict{attributes}"))
}

fn json_response(status: StatusCode, json: Value) -> Response {
    (status, [(CACHE_CONTROL, "no-store")], Json(json)).into_response()
}

fn error_response(status: StatusCode, message: impl Into<String>) -> Response {
    json_response(status, json!({ "message": message.into() }))
}

fn login_error_response(error: ApiError) -> Response {
    let is_rejected = error.reason == Reason::Unauthenticated;
    error_response(
        if is_rejected { StatusCode::UNAUTHORIZED } else { StatusCode::SERVICE_UNAVAILABLE },
        error.message,
    )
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
        Some(reason) if path.starts_with(SESSION_PATH) => error_response(StatusCode::FORBIDDEN, reason),
        Some(reason) => GrpcWebHandler::error_response(Status::permission_denied(reason)).map(Body::new),
    }
}

/// Returns the logged-in principal and the cluster's environment name.
async fn get_session(State(console): State<Console>, headers: HeaderMap) -> Response {
    let session = console.session(&headers).await;
    let (state, now) = (console.0.catalog.state(), console.0.clock.now());
    let login_info = session.and_then(|session| {
        let authentication = session.login_credential.authentication();
        revalidate_authentication(&state, now, &authentication).ok()?;
        let key_expiry = authentication.api_key_id().and_then(|id| state.access().key(id)?.expires_at);
        Some((
            authentication.principal().to_string(),
            key_expiry.map_or(session.expires_at, |at| at.min(session.expires_at)).0,
        ))
    });
    let (principal, expires_at) = login_info.unzip();
    let ConsoleSection { environment, colour, .. } = &console.0.config;
    let environment = (!environment.is_empty()).then(|| json!({ "name": environment, "colour": colour }));
    let login_mode = if console.0.request_guard.auth_required { "required" } else { "none" };
    let sso = console.0.login_provider.as_ref().map(|provider| json!({ "issuer": provider.config.issuer }));
    let session = json!({
        "login": login_mode, "principal": principal, "expires_at_ms": expires_at, "environment": environment, "sso": sso,
    });
    json_response(StatusCode::OK, session)
}

/// Starts a single sign-on. The browser keeps the OAuth `state` and the PKCE verifier, so the node stores nothing yet.
async fn start_sso(State(console): State<Console>, headers: HeaderMap) -> Response {
    if session_cookie(&headers, "").is_none() {
        return error_response(StatusCode::UNAUTHORIZED, INSECURE_LOGIN_MESSAGE);
    }
    let start = async {
        let (provider, redirect_uri) = console.sso_provider_and_callback_url(&headers)?;
        let client = provider.discover_client().await.map_err(provider_to_api_error)?;
        client.authorization_request(&redirect_uri).map_err(provider_to_api_error)
    };
    start.await.map_or_else(login_error_response, |request| json_response(StatusCode::OK, json!(request)))
}

/// Exchanges an API key, or the code from a single sign-on, for a session.
async fn log_in(
    State(console): State<Console>,
    ConnectInfo(HttpConnection { remote_address, .. }): ConnectInfo<HttpConnection>,
    headers: HeaderMap,
    body: Result<Json<LoginRequest>, JsonRejection>,
) -> Response {
    let Json(request) = match body {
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
    let login = match Box::pin(console.authenticate(request, &headers, remote_address)).await {
        Ok(login) => Arc::new(login),
        Err(error) => return login_error_response(error),
    };
    let mut sessions = console.0.sessions.lock();
    if let Some(old_token) = session_token(&headers) {
        sessions.remove(&old_token);
    }
    sessions.create(&new_token, login.authentication().principal().clone(), login, console.0.clock.now());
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
        console.0.api_services_slot.read().as_ref().map(|(.., grpc_web_handler)| grpc_web_handler.clone());
    let Some(grpc_web_handler) = grpc_web_handler else {
        return GrpcWebHandler::error_response(node_starting_error()).map(Body::new);
    };
    let session =
        console.session(request.headers()).await.map(|session| session.login_credential.authentication());
    Box::pin(grpc_web_handler.handle(request, remote_address, session)).await.map(Body::new)
}

fn node_starting_error() -> ApiError {
    ApiError::new(Reason::NotReady, "this node is starting; try again")
}
