//! Prevents two clusters bootstrapped with the same UUID from serving side by side.
//!
//! A founder's configuration names only the other founders, so a founder that has lost its disk cannot ask the nodes
//! that were added later whether the cluster exists. Those nodes contact the founder instead. Their Raft messages
//! identify the founder's old disk, so the founder does not bootstrap again ([`find_member_of_existing_cluster`]). If those
//! nodes were unreachable and the founder did bootstrap a second cluster, the second cluster stops as soon as one of
//! those nodes contacts it ([`wait_until_cluster_superseded`]).

use std::time::Duration;

use meridian_metadata::catalog::Catalog;
use meridian_metadata::{CatalogHandle, RaftGroupHandle, StateMachine};
use meridian_mirror::NodeIdentity;
use meridian_types::{ClusterUuid, NodeId};

/// How often a founder is told that the cluster already exists, and the timeout of each such message. Well below the
/// default of `cluster.founding_delay`.
const CLUSTER_ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the sender of a Raft message from `cluster` that reached this node's address but was meant for another disk.
/// Such a message shows that the cluster already exists.
pub(crate) fn find_member_of_existing_cluster(
    cluster: ClusterUuid,
    group: &RaftGroupHandle<impl StateMachine>,
) -> Option<NodeId> {
    let stray_message = *group.watch_misaddressed_messages().borrow();
    stray_message
        .filter(|stray_message| stray_message.cluster == cluster)
        .map(|stray_message| stray_message.from_node)
}

/// Waits until a node from an earlier bootstrap of this cluster contacts this node, and returns the sender.
pub(crate) async fn wait_until_cluster_superseded(
    identity: &NodeIdentity,
    catalog: &CatalogHandle,
) -> NodeId {
    let mut stray_message_rx = catalog.watch_misaddressed_messages();
    loop {
        let stray_message = *stray_message_rx.borrow_and_update();
        if let Some((stray_message, bootstrapped_at)) = stray_message.zip(catalog.state().bootstrapped_at())
            && stray_message.is_from_earlier_bootstrap(identity.cluster, bootstrapped_at, identity.node)
        {
            return stray_message.from_node;
        }
        if stray_message_rx.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Periodically contacts a founder, so that a founder that lost its disk learns that the cluster exists. `founders`
/// lists the founders' IDs and peer addresses.
///
/// Raft traffic alone is not enough, because learners initiate no messages, and no messages are sent to a founder that
/// was removed.
pub async fn announce_cluster_to_founders(founders: Vec<(NodeId, String)>, catalog: CatalogHandle) {
    loop {
        let founder = founder_to_contact(&founders, &catalog.state());
        if let Some(founder) = founder {
            catalog.quorum_status_of(founder, CLUSTER_ANNOUNCE_INTERVAL).await;
        }
        tokio::time::sleep(CLUSTER_ANNOUNCE_INTERVAL).await;
    }
}

/// Picks the founder to notify that the cluster already exists. Notifying one founder is enough, because a second
/// bootstrap would need all founders.
///
/// Prefers current members to removed nodes. Skips a founder whose address now belongs to another node, because that
/// address already gets ordinary Raft traffic.
fn founder_to_contact(founders: &[(NodeId, String)], state: &Catalog) -> Option<NodeId> {
    let is_address_reassigned = |id: NodeId, address: &str| {
        state.nodes_and_witnesses().any(|node| node.id != id && node.peer_address == address)
    };
    let candidates = founders.iter().filter(|(id, address)| !is_address_reassigned(*id, address));
    candidates.map(|(id, _)| *id).min_by_key(|id| (state.node(*id).is_none(), *id))
}
