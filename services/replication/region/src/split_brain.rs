//! Prevents two clusters bootstrapped with the same UUID from serving side by side.
//!
//! A founder's configuration names only the other founders, so after losing its disk it cannot ask the nodes that were
//! added later. Those nodes call it instead. Their Raft messages name its old disk, which stops it from bootstrapping
//! ([`existing_member`]). If they were unreachable then, the later cluster stops at the first contact
//! ([`wait_until_superseded`]).

use std::time::Duration;

use meridian_metadata::catalog::Catalog;
use meridian_metadata::{CatalogHandle, GroupHandle, StateMachine};
use meridian_mirror::NodeIdentity;
use meridian_types::{ClusterUuid, NodeId};

/// Pause between two announcements, and the timeout of each. Well below the default of `cluster.founding_delay`.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns a node of the existing `cluster` that has called this node's address and expected another disk there.
pub(crate) fn existing_member(
    cluster: ClusterUuid,
    group: &GroupHandle<impl StateMachine>,
) -> Option<NodeId> {
    let stray_message = *group.stray_messages().borrow();
    stray_message
        .filter(|stray_message| stray_message.cluster == cluster)
        .map(|stray_message| stray_message.from_node)
}

/// Waits until a node of an earlier bootstrap of this cluster calls, and returns that node.
pub(crate) async fn wait_until_superseded(identity: &NodeIdentity, catalog: &CatalogHandle) -> NodeId {
    let mut messages = catalog.stray_messages();
    loop {
        let stray_message = *messages.borrow_and_update();
        if let Some((stray_message, bootstrapped_at)) = stray_message.zip(catalog.state().bootstrapped_at())
            && stray_message.is_from_earlier_bootstrap(identity.cluster, bootstrapped_at, identity.node)
        {
            return stray_message.from_node;
        }
        if messages.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Periodically contacts a founder, so that a founder that lost its disk learns that the cluster exists. Raft alone is
/// not enough, because learners contact no one and removed nodes are not contacted. `founders` lists their IDs and peer
/// addresses.
pub async fn announce_cluster(founders: Vec<(NodeId, String)>, catalog: CatalogHandle) {
    loop {
        let founder = founder_to_call(&founders, &catalog.state());
        if let Some(founder) = founder {
            catalog.quorum_status_of(founder, ANNOUNCE_INTERVAL).await;
        }
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
    }
}

/// Picks one founder, which suffices because a bootstrap needs all of them. Prefers members to removed nodes, and skips
/// addresses that another node has taken over, since those get ordinary traffic.
fn founder_to_call(founders: &[(NodeId, String)], state: &Catalog) -> Option<NodeId> {
    let is_reassigned =
        |id: NodeId, address: &str| state.nodes().any(|node| node.id != id && node.peer_address == address);
    let candidates = founders.iter().filter(|(id, address)| !is_reassigned(*id, address));
    candidates.map(|(id, _)| *id).min_by_key(|id| (state.node(*id).is_none(), *id))
}
