//! Runs the optional listener for the schema registry's REST API, with the certificates of the client listener.
//!
//! The listener has its own connection limit, so that idle HTTP connections do not take the slots of gRPC and Kafka
//! clients. It starts and stops together with the Kafka listener. If it fails, the node stops.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::response::Response;
use futures::StreamExt as _;
use meridian_console::{RequestGuard, is_cross_site};
use meridian_registry_rest::{AuthenticatedSession, RestApi, forbidden_response};
use meridian_sessions::{ProtocolSession, ProtocolSessionFactory};
use meridian_transport::connections::accept_with_retry;
use meridian_wire::{ApiError, Reason, Rpc};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::Node;
use super::console::build_request_guard;
use super::http_server::{self, HttpConnection};
use crate::connection_limit::limit_connections;
use crate::fd_limit;

const LISTENER_NAME: &str = "schema_registry";
const MISSING_CREDENTIALS_MESSAGE: &str = "authentication is required: use an API key as the password of Basic \
    authentication (with any username), or as a bearer token";

struct SchemaRegistryState {
    api: RestApi,
    sessions: ProtocolSessionFactory,
    request_guard: RequestGuard,
}

struct RegistrySession(ProtocolSession);

impl AuthenticatedSession for RegistrySession {
    async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, ApiError> {
        self.0.call(request).await
    }
}

/// Serves the REST API from when the token `ready` is cancelled until `close` is cancelled.
pub(super) fn serve(
    node: &Node,
    listeners: Vec<TcpListener>,
    sessions: ProtocolSessionFactory,
    [ready, close]: [CancellationToken; 2],
) -> JoinHandle<Result<(), Infallible>> {
    let Some(address) = node.config.listen.schema_registry else {
        return tokio::spawn(async move {
            close.cancelled().await;
            Ok(())
        });
    };
    let incoming = listeners.into_iter().map(|listener| accept_with_retry(listener, LISTENER_NAME).boxed());
    let incoming = limit_connections(
        futures::stream::select_all(incoming),
        LISTENER_NAME,
        fd_limit::max_schema_registry_connections(node.config.limits.connections),
        node.tls.client_listener_tls.clone().for_http1(),
    )
    .boxed();
    let registry = SchemaRegistryState {
        api: RestApi::default(),
        sessions,
        request_guard: build_request_guard(&node.config),
    };
    let router = Router::new().fallback(handle_request).with_state(Arc::new(registry));
    tokio::spawn(async move {
        if close.run_until_cancelled(ready.cancelled()).await.is_some()
            && let Err(error) = http_server::serve(incoming, address, router, close).await
        {
            tracing::error!(%error, "the schema registry's listener failed");
        }
        Ok(())
    })
}

async fn handle_request(
    State(registry): State<Arc<SchemaRegistryState>>,
    ConnectInfo(connection): ConnectInfo<HttpConnection>,
    request: Request,
) -> Response {
    if let Some(host) = registry.request_guard.untrusted_host(&request) {
        return forbidden_response(&format!(
            "authentication is disabled on this node, so its schema registry accepts only trusted host names, to \
             prevent DNS rebinding. Add {host:?} (without the port) to `console.hosts` in node.toml, or use an IP \
             address"
        ));
    }
    if is_cross_site(&request) {
        return forbidden_response("cross-site requests are not allowed");
    }
    let authenticate = |api_key: Option<String>| {
        let certificate = connection.client_certificate.as_ref();
        match registry.sessions.authenticate(connection.remote_address, certificate, api_key.as_deref()) {
            Ok(session) => Ok(RegistrySession(session)),
            // Replace the default message, because its advice is for gRPC clients.
            Err(_) if api_key.is_none() && certificate.is_none() => {
                Err(ApiError::new(Reason::Unauthenticated, MISSING_CREDENTIALS_MESSAGE))
            }
            Err(error) => Err(error),
        }
    };
    Box::pin(registry.api.handle(request, authenticate)).await
}
