//! Runs the optional Kafka listener, with the certificates and limits of the client listener.
//!
//! Connections that arrive before the node is ready wait instead of being refused, because Kafka admin clients do not
//! retry. The Kafka listener stops together with the client listener, after completing in-flight requests. If the Kafka
//! listener fails, the node stops.
//!
//! A node without a Kafka listener still coordinates the Kafka groups of failover domains.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use meridian_groups::manager::GroupManager;
use meridian_kafka::{GroupCoordinator, ListenerSettings, Peer};
use meridian_sessions::{AcceptedConnection, ProtocolSessionFactory, handshake_futures};
use meridian_transport::connections::ConnectionSlots;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::Node;
use super::listeners::{ClientSocket, accept_connections};
use crate::kafka::{BackendComponents, NodeBackend, Reachability};

/// Time after which an idle Kafka connection is closed. It equals the idle timeout of Kafka's own brokers, which
/// clients rely on.
const CONNECTION_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Serves Kafka clients. `ready` and `close` are one-shot signals: the listener starts when the token `ready` is
/// cancelled, and stops when `close` is cancelled.
pub(super) fn serve(
    node: &Node,
    listeners: Vec<ClientSocket>,
    (groups, routes): (&GroupManager, Routes),
    slots: &ConnectionSlots,
    [ready, close]: [CancellationToken; 2],
) -> JoinHandle<Result<(), Infallible>> {
    let reads = groups.gateway().reads().clone();
    let reachability = Arc::new(Reachability::new(&reads));
    let backend = NodeBackend::new(BackendComponents {
        local_node: node.local_node.clone(),
        catalog: node.catalog.clone(),
        region: node.region.clone(),
        shard_host: groups.shard_host().clone(),
        reads: reads.clone(),
        reachability: reachability.clone(),
        sessions: ProtocolSessionFactory::new(groups, routes),
        auto_create_topics: node.config.kafka.auto_create_topics,
        max_transaction_timeout_ms: u32::try_from(
            node.config.kafka.max_transaction_timeout.get().as_millis(),
        )
        .unwrap_or(u32::MAX),
    });
    let coordinator = GroupCoordinator::default();
    let request_handler = backend.clone().request_handler(coordinator.clone());
    reads.set_kafka_request_handler(&request_handler);
    if listeners.is_empty() {
        return tokio::spawn(async move {
            // Native clients are redirected too.
            if close.run_until_cancelled(ready.cancelled()).await.is_some() {
                close.run_until_cancelled(reachability.run(&reads)).await;
            }
            drop(request_handler);
            Ok(())
        });
    }
    let settings = ListenerSettings {
        max_pending_request_bytes: usize::try_from(node.config.limits.publish_bytes_in_flight.0)
            .unwrap_or(usize::MAX),
        idle_timeout: CONNECTION_IDLE_TIMEOUT,
        grpc_port: node.config.listen.client.port(),
        gap_resets_per_connection: node.config.kafka.gap_resets_per_connection == Some(true),
    };
    let incoming = accept_connections(listeners, "kafka", slots, &node.metrics);
    let incoming =
        handshake_futures(incoming, node.tls.client_listener_tls.clone()).map(|handshake| async move {
            let AcceptedConnection { stream, peer_addr, certificate } = handshake.await?;
            let extra_listener_name = stream.connection().extra_listener_name().cloned();
            Some((
                stream,
                Peer { address: peer_addr, certificate_identity: certificate, extra_listener_name },
            ))
        });
    tokio::spawn(async move {
        if close.run_until_cancelled(ready.cancelled()).await.is_some() {
            tokio::select! {
                () = meridian_kafka::serve(incoming, backend, coordinator, settings, close) => {}
                () = reachability.run(&reads) => {}
            }
        }
        drop(request_handler);
        Ok(())
    })
}
