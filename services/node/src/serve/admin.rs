//! The admin listener: health and readiness checks, metrics, test switches and the console.
//!
//! If authentication is required, metrics need an API key, unless the listener is on a loopback address and
//! `auth.required_for_local_metrics` is off. The console has its own login.
//!
//! The listener runs from startup until the node has drained, and reports ready from when the node serves clients
//! until it begins to stop. If it fails the node stops, because it could no longer be monitored.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures::StreamExt as _;
use meridian_access::Permission;
use meridian_admin::operate::gauges::collect_metrics;
use meridian_gateway::admission::credentials::authorize_operator_request;
use meridian_gateway::admission::key_usage::record_key_use;
use meridian_metadata::CatalogHandle;
use meridian_oidc::TokenVerifier;
use meridian_region::Region;
use meridian_transport::connections::accept_with_retry;
use meridian_transport::metrics::Metrics;
use meridian_types::Clock;
use meridian_wire::Reason;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::console::Console;
use super::http_server::{self, HttpConnection};
use super::waiting::JoinWaitReason;
use super::witness::is_witness;
use super::{ApiServicesSlot, LateInitialisedServices, Node};
use crate::connection_limit::limit_connections;
use crate::tls::NodeTls;
use crate::{fd_limit, process};

/// Serves the admin listener until `close_token` is cancelled.
pub(super) fn serve(
    listener: TcpListener,
    node: &Node,
    services: &LateInitialisedServices,
    close_token: CancellationToken,
) -> JoinHandle<io::Result<()>> {
    let serving_slot = &services.api_services_slot;
    let is_exposed = !node.config.listen.admin.ip().is_loopback()
        || node.config.auth.required_for_local_metrics == Some(true);
    let admin = AdminListenerState {
        api_services_slot: serving_slot.clone(),
        join_wait_reason: services.join_wait_reason.clone(),
        metrics: node.metrics.clone(),
        catalog: node.catalog.clone(),
        region: node.region.clone(),
        clock: node.clock.clone(),
        tls: node.tls.clone(),
        token_verifier: node.token_verifier.clone(),
        data_dir: node.config.data_dir(),
        allows_raft_stop_and_start: node.config.raft.test_switch,
        requires_auth: is_exposed && node.config.auth.required,
    };
    let (address, max_connections) =
        (node.config.listen.admin, fd_limit::max_admin_connections(node.config.limits.connections));
    let incoming = limit_connections(
        accept_with_retry(listener, "admin"),
        "admin",
        max_connections,
        node.tls.admin_listener_tls.clone(),
    )
    .boxed();
    let router = admin.router().merge(Console::new(node, serving_slot).router());
    tokio::spawn(http_server::serve(incoming, address, router, close_token))
}

/// State of the admin listener's handlers.
#[derive(Clone)]
struct AdminListenerState {
    api_services_slot: ApiServicesSlot,
    join_wait_reason: JoinWaitReason,
    metrics: Arc<Metrics>,
    catalog: CatalogHandle,
    region: Region,
    clock: Arc<dyn Clock>,
    tls: NodeTls,
    token_verifier: TokenVerifier,
    data_dir: PathBuf,
    /// Whether `/raft/stop` and `/raft/start` are enabled.
    allows_raft_stop_and_start: bool,
    requires_auth: bool,
}

impl AdminListenerState {
    fn router(self) -> Router {
        let public_routes =
            Router::new().route("/healthz", get(|| async { "ok\n" })).route("/readyz", get(get_readiness));
        let mut router =
            Router::new().route("/metrics", get(get_metrics)).route("/raft", get(get_raft_status));
        if self.allows_raft_stop_and_start {
            router = router
                .route("/raft/stop", post(stop_catalog_raft))
                .route("/raft/start", post(start_catalog_raft));
        }
        if self.requires_auth {
            router = router.route_layer(from_fn_with_state(self.clone(), require_api_key));
        }
        router.merge(public_routes).with_state(self)
    }
}

/// Requires an API key or access token with the view permission, or the operate permission for requests that change state.
async fn require_api_key(State(admin): State<AdminListenerState>, request: Request, next: Next) -> Response {
    let permission = if request.method().is_safe() { Permission::View } else { Permission::Operate };
    let catalog_state = admin.catalog.state();
    let error = match authorize_operator_request(
        &catalog_state,
        &admin.token_verifier,
        admin.clock.now(),
        request.headers(),
        permission,
    ) {
        Ok(key) => {
            if let Some(((services, ..), key)) = admin.api_services_slot.read().as_ref().zip(key) {
                record_key_use(services.gateway(), &catalog_state, key);
            }
            return next.run(request).await;
        }
        Err(error) => error,
    };
    if let Some(ConnectInfo(connection)) = request.extensions().get::<ConnectInfo<HttpConnection>>()
        && let Some((services, ..)) = &*admin.api_services_slot.read()
    {
        services.gateway().record_admin_listener_denial(
            request.uri().path(),
            connection.remote_address,
            &error,
        );
    }
    let status = match error.reason {
        Reason::PermissionDenied => StatusCode::FORBIDDEN,
        Reason::NotReady => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::UNAUTHORIZED,
    };
    // Replace the default message, because it mentions client certificates, which only the client listener accepts.
    let message = if request.headers().contains_key(header::AUTHORIZATION) {
        error.message
    } else {
        "authentication is required: send the header `authorization: Bearer mk_…` with an API key that \
         has permission to view the cluster"
            .to_owned()
    };
    (status, [(header::WWW_AUTHENTICATE, "Bearer")], format!("{message}\n")).into_response()
}

async fn get_readiness(State(admin): State<AdminListenerState>) -> impl IntoResponse {
    if admin.region.is_stopping() {
        return (StatusCode::SERVICE_UNAVAILABLE, "not ready: the node is stopping\n".to_owned());
    }
    let is_ready = admin.api_services_slot.read().as_ref().is_some_and(|(services, ..)| services.is_ready());
    if is_ready || (is_witness(&admin.catalog) && admin.catalog.leader().is_some()) {
        return (StatusCode::OK, "ready\n".to_owned());
    }
    let reason = admin.join_wait_reason.get().map(|reason| format!(": {reason}")).unwrap_or_default();
    (StatusCode::SERVICE_UNAVAILABLE, format!("not ready{reason}\n"))
}

async fn get_metrics(State(admin): State<AdminListenerState>) -> impl IntoResponse {
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    let AdminListenerState { api_services_slot, metrics, tls, data_dir, .. } = &admin;
    ([(header::CONTENT_TYPE, content_type)], render_metrics(api_services_slot, metrics, tls, data_dir).await)
}

/// Collects and encodes the current metrics.
pub(super) async fn render_metrics(
    serving_slot: &ApiServicesSlot,
    metrics: &Metrics,
    tls: &NodeTls,
    data_dir: &Path,
) -> String {
    tls.collect_metrics(metrics);
    process::collect_process_metrics(metrics, data_dir);
    let serving_slot = serving_slot.read().clone();
    if let Some((services, _)) = serving_slot {
        collect_metrics(&services).await;
    }
    metrics.encode()
}

/// Returns the status of the catalog's Raft group. Scripts may parse the text, so its keys are those of release 0.2.
async fn get_raft_status(State(admin): State<AdminListenerState>) -> impl IntoResponse {
    let status = admin.catalog.status();
    let text = std::fmt::from_fn(|f| {
        f.debug_struct("Status")
            .field("node", &status.node)
            .field("role", &status.role)
            .field("leader", &status.leader)
            .field("term", &status.term)
            .field("last_index", &status.last_log_index)
            .field("applied_index", &status.applied_index)
            .field("snapshot_index", &status.snapshot_index)
            .field("voters", &status.voters)
            .field("learners", &status.learners)
            .field("is_changing", &status.is_joint_consensus)
            .finish()
    });
    format!("{text}\n")
}

async fn stop_catalog_raft(State(admin): State<AdminListenerState>) -> impl IntoResponse {
    admin.catalog.stop().await;
    "stopped\n"
}

async fn start_catalog_raft(State(admin): State<AdminListenerState>) -> impl IntoResponse {
    match admin.catalog.start().await {
        Ok(()) => (StatusCode::OK, "started\n".to_owned()),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}
