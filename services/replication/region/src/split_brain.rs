//! Prevents two clusters bootstrapped with the same UUID from serving side by side.
//!
//! A founder's configuration names only the other founders, so after losing its disk it cannot ask the nodes that were
//! added later. Those nodes contact the founder instead. Their Raft messages name the founder's old disk, which stops
//! it from bootstrapping again ([`existing_member`]). If they were unreachable at that time, the newer cluster stops at
//! the first contact ([`wait_until_superseded`]).

use std::time::Duration;

use meridian_metadata::catalog::Catalog;
use meridian_metadata::{CatalogHandle, GroupHandle, StateMachine};
use meridian_mirror::NodeIdentity;
use meridian_types::{ClusterUuid, NodeId};

/// Interval and timeout of the messages that tell a founder that the cluster exists. Well below the default of
/// `cluster.founding_delay`.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns a node of the existing `cluster` that sent a Raft message to this node's address, but expected another disk
/// there.
pub(crate) fn existing_member(
    cluster: ClusterUuid,
    group: &GroupHandle<impl StateMachine>,
) -> Option<NodeId> {
    let stray_message = *group.watch_stray_messages().borrow();
    stray_message
        .filter(|stray_message| stray_message.cluster == cluster)
        .map(|stray_message| stray_message.from_node)
}

/// Waits until a node from an earlier bootstrap of this cluster contacts this node, and returns the sender.
pub(crate) async fn wait_until_superseded(identity: &NodeIdentity, catalog: &CatalogHandle) -> NodeId {
    let mut stray_message_rx = catalog.watch_stray_messages();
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

/// Periodically contacts a founder, so that a founder that lost its disk learns that the cluster exists. Raft alone is
/// not enough, because learners contact no one and removed nodes are not contacted. `founders` lists their IDs and peer
/// addresses.
pub async fn announce_cluster(founders: Vec<(NodeId, String)>, catalog: CatalogHandle) {
    loop {
        let founder = founder_to_contact(&founders, &catalog.state());
        if let Some(founder) = founder {
            catalog.quorum_status_of(founder, ANNOUNCE_INTERVAL).await;
        }
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
    }
}

/// Picks the founder to notify that the cluster exists. One suffices, because a bootstrap needs all founders. Prefers
/// current members to removed nodes, and skips addresses that another node has taken over, since those get ordinary
/// Raft traffic.
fn founder_to_contact(founders: &[(NodeId, String)], state: &Catalog) -> Option<NodeId> {
    let is_address_reassigned =
        |id: NodeId, address: &str| state.nodes().any(|node| node.id != id && node.peer_address == address);
    let candidates = founders.iter().filter(|(id, address)| !is_address_reassigned(*id, address));
    candidates.map(|(id, _)| *id).min_by_key(|id| (state.node(*id).is_none(), *id))
}
