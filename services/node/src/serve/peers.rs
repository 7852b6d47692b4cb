//! The peer listener, which serves requests from other nodes.
//!
//! The listener starts before the node joins a cluster, because bootstrapping needs Raft messages and greetings, in
//! which nodes identify themselves. Requests that need the shards or the gateway are rejected until those components
//! exist. The listener stops as soon as the node has drained. If the listener fails, the node stops, because peers
//! could no longer reach the node.
//!
//! With TLS, a greeting (`Hello`) must come from the node that the connection's certificate identifies.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use meridian_admin::operate::address_checks::AddressCheckServer;
use meridian_admin::operate::node_proxy::{NodeProxy, cluster_service};
use meridian_admin::operate::overview::server::OverviewServer;
use meridian_admin::read_server::ReadServer;
use meridian_compaction::NodeCompactionServer;
use meridian_metadata::RaftRouter;
use meridian_mirror::PeerServer;
use meridian_region::RegionServer;
use meridian_stats::NodeStatsServer;
use meridian_transport::connections::accept_with_retry;
use meridian_wire::MAX_HTTP_FRAME_BYTES;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

use super::routes::dry_run_service;
use super::{LateInitialisedServices, Node};
use crate::config::NodeConfig;
use crate::connection_limit::limit_connections;
use crate::fd_limit;
use crate::peer_stream::PeerStream;

/// The number of HTTP/2 streams that a peer connection may use for calls other than subscriptions.
const MAX_NON_SUBSCRIPTION_HTTP2_STREAMS: usize = 1024;

/// Serves other nodes until `close_token` is cancelled.
pub(super) fn serve(
    listener: TcpListener,
    node: &Node,
    raft_router: RaftRouter,
    services: &LateInitialisedServices,
    close_token: CancellationToken,
) -> JoinHandle<Result<(), tonic::transport::Error>> {
    let link_server = PeerServer::new(
        node.local_node.clone(),
        services.shard_host.clone(),
        node.peer_validator.clone(),
        node.durable_marks.clone(),
        Arc::new(node.region.clone()),
        node.link_memory.clone(),
    );
    let max_connections = fd_limit::max_peer_connections(node.config.limits.connections);
    let incoming = limit_connections(
        accept_with_retry(listener, "peer"),
        "peer",
        max_connections,
        node.tls.peer_listener_tls.clone(),
    )
    .map(|(stream, _)| Ok::<_, std::io::Error>(PeerStream::new(stream)));
    tokio::spawn(
        Server::builder()
            .initial_stream_window_size(4 * 1024 * 1024)
            .initial_connection_window_size(8 * 1024 * 1024)
            .max_frame_size(MAX_HTTP_FRAME_BYTES)
            .http2_max_header_list_size(meridian_transport::listener::MAX_HEADER_BYTES)
            .http2_keepalive_interval(Some(Duration::from_secs(5)))
            .http2_keepalive_timeout(Some(Duration::from_secs(10)))
            .max_concurrent_streams(max_peer_http2_streams(&node.config))
            .add_service(raft_router.into_service())
            .add_service(RegionServer::new(node.region.clone()).into_service())
            .add_service(ReadServer::new(services.admin_api.clone()).into_service())
            .add_service(NodeProxy::for_peers(services.admin_api.clone(), cluster_service))
            .add_service(NodeProxy::for_peers(services.admin_api.clone(), dry_run_service))
            .add_service(
                AddressCheckServer::new(services.admin_api.clone(), node.peer_validator.clone())
                    .into_service(),
            )
            .add_service(
                OverviewServer::new(services.admin_api.clone(), node.peer_validator.clone()).into_service(),
            )
            .add_service(
                NodeStatsServer::new(services.stats.clone(), node.peer_validator.clone()).into_service(),
            )
            .add_service(
                NodeCompactionServer::new(services.compaction.clone(), node.peer_validator.clone())
                    .into_service(),
            )
            .add_service(link_server.into_service())
            .serve_with_incoming_shutdown(incoming, close_token.cancelled_owned()),
    )
}

/// Returns the maximum number of concurrent HTTP/2 streams on a peer connection. A subscription on the peer node needs
/// two streams: one to watch lanes and one to read.
fn max_peer_http2_streams(config: &NodeConfig) -> u32 {
    let streams =
        config.limits.subscribers.saturating_mul(2).saturating_add(MAX_NON_SUBSCRIPTION_HTTP2_STREAMS);
    u32::try_from(streams).unwrap_or(u32::MAX)
}
