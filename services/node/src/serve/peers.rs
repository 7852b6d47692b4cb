//! The peer listener, which serves requests from other nodes.
//!
//! It starts before the node joins a cluster, because bootstrapping needs Raft and greetings. Requests that need the
//! shards or the gateway are rejected until those exist. It stops as soon as the node has drained. If it fails the node
//! stops, because peers could no longer reach it.
//!
//! With TLS, a greeting must come from the node that the connection's certificate identifies.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use meridian_admin::operate::address_checks::AddressServer;
use meridian_admin::operate::node_proxy::NodeProxy;
use meridian_admin::operate::overview::world_server::WorldServer;
use meridian_admin::read_server::ReadServer;
use meridian_metadata::RaftServers;
use meridian_mirror::PeerServer;
use meridian_region::RegionServer;
use meridian_transport::connections::accepted;
use meridian_wire::HTTP_FRAME;
use meridian_wire::v1::peer_service_server::PeerServiceServer;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

use super::{Node, Opened};
use crate::config::NodeConfig;
use crate::connection_limit::limited;
use crate::descriptors;
use crate::peer_stream::PeerStream;

/// A link's message holds a chunk of frames, or one frame as large as a batch.
const PEER_MESSAGE: usize = 32 * 1024 * 1024;
/// HTTP/2 streams allowed per connection, in addition to those for subscriptions.
const PEER_STREAMS: usize = 1024;

/// Serves other nodes until `close`.
pub(super) fn serve(
    listener: TcpListener,
    node: &Node,
    groups: RaftServers,
    opened: &Opened,
    close: CancellationToken,
) -> JoinHandle<Result<(), tonic::transport::Error>> {
    let links = PeerServer::new(
        node.me.clone(),
        opened.host.clone(),
        node.vetting.clone(),
        node.board.clone(),
        Arc::new(node.region.clone()),
    );
    let limit = descriptors::peer_connections(node.config.limits.connections);
    let incoming = limited(accepted(listener, "peer"), "peer", limit, node.tls.peer.clone())
        .map(|(stream, _)| Ok::<_, std::io::Error>(PeerStream::new(stream)));
    tokio::spawn(
        Server::builder()
            .initial_stream_window_size(4 * 1024 * 1024)
            .initial_connection_window_size(8 * 1024 * 1024)
            .max_frame_size(HTTP_FRAME)
            .http2_keepalive_interval(Some(Duration::from_secs(5)))
            .http2_keepalive_timeout(Some(Duration::from_secs(10)))
            .max_concurrent_streams(peer_streams(&node.config))
            .add_service(groups.into_service())
            .add_service(RegionServer::new(node.region.clone()).into_service())
            .add_service(ReadServer::new(opened.admin.clone()).into_service())
            .add_service(NodeProxy::for_peers(opened.admin.clone()))
            .add_service(AddressServer::new(opened.admin.clone(), node.vetting.clone()).into_service())
            .add_service(WorldServer::new(opened.admin.clone(), node.vetting.clone()).into_service())
            .add_service(
                PeerServiceServer::new(links)
                    .max_decoding_message_size(PEER_MESSAGE)
                    .max_encoding_message_size(PEER_MESSAGE),
            )
            .serve_with_incoming_shutdown(incoming, close.cancelled_owned()),
    )
}

/// Maximum concurrent streams on a peer connection. Each remote subscription uses one to watch lanes and one to read.
fn peer_streams(config: &NodeConfig) -> u32 {
    let streams = config.limits.subscribers.saturating_mul(2).saturating_add(PEER_STREAMS);
    u32::try_from(streams).unwrap_or(u32::MAX)
}
