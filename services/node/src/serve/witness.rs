//! Runs a witness: a node that takes part in the catalog's Raft group, opens no shards and serves no clients.
//!
//! A node learns from the catalog that it is a witness, so its configuration is that of any added node.

use meridian_metadata::CatalogHandle;
use tokio_util::sync::CancellationToken;

use super::Node;
use super::error::ServeError;
use super::listeners::ClientListeners;
use super::waiting::JoinWaitReason;

/// Whether the catalog lists the local node as a witness.
pub(super) fn is_witness(catalog: &CatalogHandle) -> bool {
    let local_node = catalog.status().node;
    catalog.state().witness_nodes().any(|node| node.id == local_node)
}

/// Rejects clients until `stop` is cancelled or something fails. The catalog's Raft group runs in the background.
pub(super) async fn serve(
    node: &Node,
    listeners: ClientListeners,
    fatal_error: impl Future<Output = ServeError>,
    stop: &CancellationToken,
) -> Result<(), ServeError> {
    let ClientListeners { grpc_listeners, kafka_listeners, registry_listeners } = listeners;
    drop((kafka_listeners, registry_listeners));
    tracing::info!("this node is a witness: it stores only the catalog, and serves no clients");
    let reason = JoinWaitReason::default();
    reason.set(Some(
        "it is a witness, which serves no clients; connect to a node of another region".to_owned(),
    ));
    let (tls, metrics) = (node.tls.client_listener_tls.clone(), node.metrics.clone());
    tokio::select! {
        never = Box::pin(reason.reject_clients_now(&grpc_listeners, &node.config, tls, metrics)) => match never {},
        error = fatal_error => return Err(error),
        () = stop.cancelled() => {}
    }
    node.region.begin_stop(&node.catalog);
    Box::pin(node.region.hand_over_raft_groups(&node.catalog)).await;
    Ok(())
}
