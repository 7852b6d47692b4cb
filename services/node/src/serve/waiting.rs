//! Tells operators and clients why a node has not yet joined its cluster.
//!
//! Clients first wait in the listener's backlog. If joining is slow, every call fails with NOT_READY and the reason,
//! until the gateway takes over the listener. This module's own errors are logged, and do not stop the node.

use std::convert::Infallible;
use std::future::{Ready, pending, ready};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use meridian_http::{rejection_response, serve_http1};
use meridian_tls::ServerTls;
use meridian_transport::connections::ConnectionSlots;
use meridian_transport::listener::{HttpLimits, serve};
use meridian_transport::metrics::Metrics;
use meridian_types::NodeId;
use meridian_wire::{ApiError, Reason};
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::listeners::{ClientSocket, accept_connections};
use crate::config::NodeConfig;

/// A node that is still waiting to join starts rejecting clients after this delay plus `cluster.founding_delay`. The
/// sum is longer than a normal start takes.
const DELAY_BEFORE_REJECTING_CLIENTS: Duration = Duration::from_secs(3);

/// The reason why the node is still waiting to join the cluster, or `None` if the node is not waiting. Clones share the
/// value.
#[derive(Clone, Default)]
pub(super) struct JoinWaitReason(Arc<RwLock<Option<String>>>);

impl JoinWaitReason {
    pub fn get(&self) -> Option<String> {
        self.0.read().clone()
    }

    pub fn set(&self, reason: Option<String>) {
        *self.0.write() = reason;
    }

    /// Rejects calls on the client listener because the node is not ready. Runs until the future is dropped, which
    /// closes the clients' connections.
    pub async fn reject_clients(
        &self,
        sockets: &[ClientSocket],
        config: &NodeConfig,
        tls: ServerTls,
        metrics: Arc<Metrics>,
    ) -> Infallible {
        tokio::time::sleep(config.cluster.founding_delay.get() + DELAY_BEFORE_REJECTING_CLIENTS).await;
        self.reject_clients_now(sockets, config, tls, metrics).await
    }

    /// Like [`Self::reject_clients`], but starts at once, instead of first leaving clients waiting in the listener's
    /// accept queue.
    pub async fn reject_clients_now(
        &self,
        sockets: &[ClientSocket],
        config: &NodeConfig,
        tls: ServerTls,
        metrics: Arc<Metrics>,
    ) -> Infallible {
        let sockets: io::Result<Vec<ClientSocket>> = sockets.iter().map(ClientSocket::try_clone).collect();
        match sockets {
            Ok(sockets) => {
                let connection_slots = ConnectionSlots::new(config.limits.connections);
                let incoming = accept_connections(sockets, "client", &connection_slots, &metrics);
                let max_connection_age = config.tls.connection_age.into();
                let http_limits = HttpLimits {
                    flow_control_window_bytes: 128 * 1024,
                    max_frame_bytes: 16 * 1024,
                    max_concurrent_requests: 256,
                    max_connection_age,
                };
                let service = NotReadyService { node: config.node.id, reason: self.clone() };
                let kafka_port = config.listen.kafka.map(|address| address.port());
                serve(incoming, tls, service, serve_http1, http_limits, kafka_port, CancellationToken::new())
                    .await;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot start the temporary server that tells clients that this node is still starting")
            }
        }
        pending().await
    }
}

/// A service that fails every gRPC call and HTTP request with NOT_READY.
#[derive(Clone)]
struct NotReadyService {
    node: NodeId,
    reason: JoinWaitReason,
}

impl tower::Service<http::Request<Body>> for NotReadyService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let reason = self.reason.get().unwrap_or_else(|| "it is starting".to_owned());
        let error = ApiError::new(Reason::NotReady, format!("node {} is not ready: {reason}", self.node));
        ready(Ok(rejection_response(&request, error.retry_after(Duration::from_millis(500)))))
    }
}
