//! How a group looks from one of its nodes: for what must be known when nobody leads, and so nothing can be ordered.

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

/// A leader that has been silent for so long, or unanswered by a majority, leads nobody: Raft's own word may be old.
const LATELY: Duration = Duration::from_secs(3);
/// How long others are asked for a sign of life on behalf of somebody who waits a little longer.
pub(super) const PROBE_WITHIN: Duration = Duration::from_secs(2);

impl<M: Machine> Shared<M> {
    /// How the group looks from here. A leader is one that a majority has answered lately, or that has spoken lately.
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
    /// Those that answer.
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
    /// Who leads, as this node has heard lately. At once, whatever Raft does.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader_within(LATELY)
    }

    /// The leader, if it has shown within `window` that it leads.
    pub(super) fn leader_within(&self, window: Duration) -> Option<NodeId> {
        let heard = self.0.raft().and_then(|raft| self.0.standing_within(&raft, window).leader);
        // Who votes alone waits for nobody's answers.
        let status = self.status();
        let is_alone = status.role == Role::Leader && status.voters == [status.node];
        heard.or(is_alone.then_some(status.node))
    }

    /// How the group looks from a node, this one or another; none: that does not answer in time.
    pub async fn standing_of(&self, node: NodeId, within: Duration) -> Option<Standing> {
        let asked = self.run(move |shared| async move {
            if node == shared.config.node {
                return shared.raft().map(|raft| shared.standing(&raft));
            }
            Some(Standing::from_wire(shared.ask_standing(node, Vec::new(), within).await?))
        });
        asked.await.ok().flatten()
    }

    /// Which of `suspects` anybody hears, and who does: this node and each of `witnesses` dial them. A node is dead to the
    /// cluster only if nobody does.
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
