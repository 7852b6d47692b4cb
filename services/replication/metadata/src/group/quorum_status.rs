//! Reports a Raft group's voters and leader as one node sees them. The report is available even when the group has no
//! leader and cannot commit anything. A stopping leader uses it to find a successor.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use meridian_types::NodeId;
use meridian_types::feature_level::MAX_FEATURE_LEVEL;
use meridian_wire::v1;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, ServerState};

use super::handle::{RaftGroupHandle, RaftRole};
use super::session::{GroupRaft, SharedGroupState};
use crate::machine::StateMachine;
use crate::members::QuorumStatus;

/// How recently a leader must have contacted this node, or had a quorum, to be reported as the leader. The limit is
/// needed because Raft's own metrics may be stale.
const MAX_LEADER_CONTACT_AGE: Duration = Duration::from_secs(3);
/// Timeout for the probes that this node sends to other nodes on behalf of a requesting node. The requesting node's own
/// timeout is slightly longer.
pub(super) const REACHABILITY_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl<M: StateMachine> SharedGroupState<M> {
    /// Returns the local view of the group. A leader is reported only if it recently had a quorum or contacted this
    /// node.
    pub(super) fn quorum_status(&self, raft: &GroupRaft<M>) -> QuorumStatus {
        self.quorum_status_with_max_contact_age(raft, MAX_LEADER_CONTACT_AGE)
    }

    fn quorum_status_with_max_contact_age(
        &self,
        raft: &GroupRaft<M>,
        max_contact_age: Duration,
    ) -> QuorumStatus {
        let metrics = raft.metrics().borrow_watched().clone();
        let leader = if metrics.state == ServerState::Leader {
            let has_quorum =
                metrics.last_quorum_acked.is_some_and(|contact_at| contact_at.elapsed() < max_contact_age);
            has_quorum.then_some(self.config.node)
        } else {
            let last_contact = *self.last_leader_contact.lock();
            last_contact
                .filter(|(_, contact_at)| contact_at.elapsed() < max_contact_age)
                .map(|(leader, _)| leader)
        };
        let to_node_id = |id: &u64| u32::try_from(*id).ok().map(NodeId);
        let voter_configs = metrics.membership_config.get_joint_config().iter();
        QuorumStatus {
            voter_sets: voter_configs.map(|ids| ids.iter().filter_map(to_node_id).collect()).collect(),
            leader,
        }
    }

    /// Returns those of `nodes` that respond within `timeout`.
    pub(super) async fn find_reachable_nodes(
        &self,
        nodes: &BTreeSet<NodeId>,
        timeout: Duration,
    ) -> Vec<NodeId> {
        let probes = nodes.iter().map(|node| async move {
            let is_reachable = *node == self.config.node
                || self.request_quorum_status(*node, Vec::new(), timeout).await.is_some();
            is_reachable.then_some(*node)
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    async fn request_quorum_status(
        &self,
        node: NodeId,
        probe: Vec<u32>,
        timeout: Duration,
    ) -> Option<v1::RaftStandingResponse> {
        self.send_standing_request(node, probe, false, timeout).await
    }

    pub(super) async fn send_standing_request(
        &self,
        node: NodeId,
        probe: Vec<u32>,
        include_stored_state: bool,
        timeout: Duration,
    ) -> Option<v1::RaftStandingResponse> {
        let mut client = self.peers.client(node).ok()?;
        let header = Some(self.peers.build_header(node));
        let request = v1::RaftStandingRequest { header, probe, applied_entries: None, include_stored_state };
        let response = tokio::time::timeout(timeout, client.standing(request)).await.ok()?.ok()?.into_inner();
        self.config.disk_progress.check_local(response.sender_progress);
        Some(response)
    }
}

impl<M: StateMachine> RaftGroupHandle<M> {
    /// Returns the leader, if it was recently in contact. Never blocks.
    pub fn leader(&self) -> Option<NodeId> {
        self.recently_seen_leader(MAX_LEADER_CONTACT_AGE)
    }

    /// Returns the leader if it was in contact within the last `max_contact_age`. On a follower, that means the leader
    /// contacted this node. On the leader, it means a quorum acknowledged this node.
    pub(super) fn recently_seen_leader(&self, max_contact_age: Duration) -> Option<NodeId> {
        let recent_leader = self
            .0
            .running_raft()
            .and_then(|raft| self.0.quorum_status_with_max_contact_age(&raft, max_contact_age).leader);
        // A leader that is the only voter needs no acknowledgements, so it counts as the leader even without recent
        // contact with other nodes.
        let status = self.status();
        let is_sole_voter = status.role == RaftRole::Leader && status.voters == [status.node];
        recent_leader.or(is_sole_voter.then_some(status.node))
    }

    /// Returns those of `nodes` that `observer`, which may be the local node, can reach. Returns `None` if `observer`
    /// does not respond.
    pub async fn nodes_reachable_from(
        &self,
        observer: NodeId,
        nodes: BTreeSet<NodeId>,
    ) -> Option<Vec<NodeId>> {
        let task = self.run_on_runtime(move |shared| async move {
            if observer == shared.config.node {
                return Some(shared.find_reachable_nodes(&nodes, REACHABILITY_PROBE_TIMEOUT).await);
            }
            let probe = nodes.iter().map(|node| node.0).collect();
            let response = shared
                .request_quorum_status(
                    observer,
                    probe,
                    REACHABILITY_PROBE_TIMEOUT + REACHABILITY_PROBE_TIMEOUT / 2,
                )
                .await?;
            Some(response.heard.into_iter().map(NodeId).collect())
        });
        task.await.ok().flatten()
    }

    /// Returns the Raft group's voters and leader as seen by `node`, which may be the local node. Returns `None` if
    /// `node` does not respond within `timeout`.
    pub async fn quorum_status_of(&self, node: NodeId, timeout: Duration) -> Option<QuorumStatus> {
        let task = self.run_on_runtime(move |shared| async move {
            if node == shared.config.node {
                return shared.running_raft().map(|raft| shared.quorum_status(&raft));
            }
            Some(QuorumStatus::from_wire(shared.request_quorum_status(node, Vec::new(), timeout).await?))
        });
        task.await.ok().flatten()
    }

    /// Asks `node`, which may be the local node, for the highest feature level that it supports. Release 0.3.0 and
    /// earlier report 0. Returns `None` if `node` does not respond within `timeout`.
    pub async fn max_feature_level_of(&self, node: NodeId, timeout: Duration) -> Option<u32> {
        let task = self.run_on_runtime(move |shared| async move {
            if node == shared.config.node {
                return Some(MAX_FEATURE_LEVEL);
            }
            Some(shared.request_quorum_status(node, Vec::new(), timeout).await?.max_feature_level)
        });
        task.await.ok().flatten()
    }

    /// Tells leaders not to transfer leadership to this node, because it is stopping.
    pub fn decline_leadership(&self) {
        self.0.accepts_leadership.store(false, Ordering::Relaxed);
    }

    /// Whether `node` responds within `timeout` that leadership may be transferred to it.
    pub async fn accepts_leadership(&self, node: NodeId, timeout: Duration) -> bool {
        let probe = self.run_on_runtime(move |shared| async move {
            shared.request_quorum_status(node, Vec::new(), timeout).await
        });
        matches!(probe.await, Ok(Some(status)) if status.accepts_leadership)
    }

    /// Asks `target` to start an election. If this node is the leader, it stops accepting proposals, even if the
    /// transfer fails.
    pub async fn transfer_leadership(&self, target: NodeId) {
        if let Some(raft) = self.0.running_raft() {
            let _ = raft.trigger().transfer_leader(target.0.into()).await;
        }
    }

    /// Probes the nodes in `suspects` from this node and from each node in `observers`. Returns a map from each
    /// reachable suspect to a node that reached it. A suspect counts as dead only if no node reaches it.
    pub async fn find_reachable_suspected_nodes(
        &self,
        suspects: BTreeSet<NodeId>,
        observers: Vec<NodeId>,
        timeout: Duration,
    ) -> BTreeMap<NodeId, NodeId> {
        let task = self.run_on_runtime(move |shared| async move {
            let local_node = shared.config.node;
            let local_probe = async { (local_node, shared.find_reachable_nodes(&suspects, timeout).await) };
            let suspect_ids: Vec<u32> = suspects.iter().map(|node| node.0).collect();
            let remote_probes = observers.into_iter().filter(|node| *node != local_node).map(|observer| {
                let response = shared.request_quorum_status(observer, suspect_ids.clone(), timeout);
                async move {
                    let reachable_nodes = response.await.map(|response| response.heard).unwrap_or_default();
                    (observer, reachable_nodes.into_iter().map(NodeId).collect())
                }
            });
            let (local_probe, remote_probes) = tokio::join!(local_probe, join_all(remote_probes));
            let reports = remote_probes.into_iter().chain([local_probe]);
            reports
                .flat_map(|(reporter, reachable_nodes): (_, Vec<_>)| {
                    reachable_nodes.into_iter().map(move |node| (node, reporter))
                })
                .collect()
        });
        task.await.unwrap_or_default()
    }
}
