//! Reports a group's voters and leader as one node sees them. This works without a leader, when nothing can be
//! committed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_types::NodeId;
use meridian_wire::v1;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, ServerState};

use super::handle::{GroupHandle, Role};
use super::session::{GroupRaft, Shared};
use crate::machine::Machine;
use crate::members::Standing;

/// A leader counts only if it was in contact, or had a quorum, within this time. Raft's own metrics may be stale.
const LATELY: Duration = Duration::from_secs(3);
/// Timeout for probing nodes on behalf of a caller, which waits slightly longer.
pub(super) const PROBE_WITHIN: Duration = Duration::from_secs(2);

impl<M: Machine> Shared<M> {
    /// Returns the local view of the group. A leader is reported only if it recently had a quorum or contacted this
    /// node.
    pub(super) fn standing(&self, raft: &GroupRaft<M>) -> Standing {
        self.standing_within(raft, LATELY)
    }

    fn standing_within(&self, raft: &GroupRaft<M>, window: Duration) -> Standing {
        let metrics = raft.metrics().borrow_watched().clone();
        let leader = if metrics.state == ServerState::Leader {
            let answered = metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < window);
            answered.then_some(self.config.node)
        } else {
            let followed = *self.followed.lock();
            followed.filter(|(_, at)| at.elapsed() < window).map(|(leader, _)| leader)
        };
        let narrow = |id: &u64| u32::try_from(*id).ok().map(NodeId);
        let sets = metrics.membership_config.get_joint_config().iter();
        Standing { configs: sets.map(|ids| ids.iter().filter_map(narrow).collect()).collect(), leader }
    }
}

impl<M: Machine> Shared<M> {
    /// Returns those of `nodes` that respond within `timeout`.
    pub(super) async fn probe(&self, nodes: &BTreeSet<NodeId>, within: Duration) -> Vec<NodeId> {
        let asked = nodes.iter().map(|node| async move {
            let lives =
                *node == self.config.node || self.ask_standing(*node, Vec::new(), within).await.is_some();
            lives.then_some(*node)
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    async fn ask_standing(
        &self,
        node: NodeId,
        probe: Vec<u32>,
        within: Duration,
    ) -> Option<v1::RaftStandingResponse> {
        let mut client = self.peers.client(node).ok()?;
        let header = Some(self.peers.header(node));
        let answer = client.standing(v1::RaftStandingRequest { header, probe });
        Some(tokio::time::timeout(within, answer).await.ok()?.ok()?.into_inner())
    }
}

impl<M: Machine> GroupHandle<M> {
    /// Returns the leader, if it was recently in contact. Never blocks.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader_within(LATELY)
    }

    /// The leader, if it has shown within `window` that it leads.
    pub(super) fn leader_within(&self, window: Duration) -> Option<NodeId> {
        let heard = self.0.raft().and_then(|raft| self.0.standing_within(&raft, window).leader);
        // A sole voter needs no acknowledgements.
        let status = self.status();
        let is_alone = status.role == Role::Leader && status.voters == [status.node];
        heard.or(is_alone.then_some(status.node))
    }

    /// Returns the view of the group from `node`, which may be this node. `None` if it does not respond in time.
    pub async fn standing_of(&self, node: NodeId, within: Duration) -> Option<Standing> {
        let asked = self.run(move |shared| async move {
            if node == shared.config.node {
                return shared.raft().map(|raft| shared.standing(&raft));
            }
            Some(Standing::from_wire(shared.ask_standing(node, Vec::new(), within).await?))
        });
        asked.await.ok().flatten()
    }

    /// Probes `suspects` from this node and from each of `witnesses`, and maps each reachable suspect to a node that
    /// reached it. A node counts as dead only if no node reaches it.
    pub async fn heard(
        &self,
        suspects: BTreeSet<NodeId>,
        witnesses: Vec<NodeId>,
        within: Duration,
    ) -> BTreeMap<NodeId, NodeId> {
        let asked = self.run(move |shared| async move {
            let me = shared.config.node;
            let here = async { (me, shared.probe(&suspects, within).await) };
            let probe: Vec<u32> = suspects.iter().map(|node| node.0).collect();
            let elsewhere = witnesses.into_iter().filter(|node| *node != me).map(|witness| {
                let answer = shared.ask_standing(witness, probe.clone(), within);
                async move {
                    let heard = answer.await.map(|answer| answer.heard).unwrap_or_default();
                    (witness, heard.into_iter().map(NodeId).collect())
                }
            });
            let (here, elsewhere) = tokio::join!(here, join_all(elsewhere));
            let all = elsewhere.into_iter().chain([here]);
            all.flat_map(|(by, heard): (_, Vec<_>)| heard.into_iter().map(move |node| (node, by))).collect()
        });
        asked.await.unwrap_or_default()
    }
}
