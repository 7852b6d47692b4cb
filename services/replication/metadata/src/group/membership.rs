//! Adds and removes a Raft group's voters and learners while this node leads the group. Executes the steps from
//! [`crate::members`] one at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_types::NodeId;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{BasicNode, ChangeMembers, Instant as _, ServerState};
use tokio::time::timeout;

use super::handle::RaftGroupHandle;
use super::session::SharedGroupState;
use crate::machine::StateMachine;
use crate::members::{DesiredMember, LeaderMembershipView, MemberState, MembershipStep};

const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for a membership change. A change that times out continues in the background, and the next poll
/// sees its progress.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// A member that lags by at most this many entries counts as caught up.
const CAUGHT_UP_THRESHOLD_ENTRIES: u64 = 64;

/// A callback that returns the nodes that a Raft group should currently have.
pub type DesiredMembersFn = Arc<dyn Fn() -> BTreeMap<NodeId, DesiredMember> + Send + Sync>;

impl<M: StateMachine> RaftGroupHandle<M> {
    /// Whenever this node leads the Raft group, changes the group's membership step by step to match `desired_members`.
    /// `next_step` chooses each step. Never returns.
    pub async fn reconcile_members_with(
        self,
        desired_members: DesiredMembersFn,
        next_step: impl Fn(&BTreeMap<NodeId, DesiredMember>, &LeaderMembershipView) -> Option<MembershipStep>,
    ) {
        let local_node = self.0.config.node;
        let mut ticks = tokio::time::interval(MEMBERSHIP_POLL_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            // A leader that has left the group is about to step down, and must not add itself again.
            let Some(view) =
                self.leader_membership_view().filter(|view| view.members.contains_key(&local_node))
            else {
                continue;
            };
            let desired_members = desired_members();
            let Some(step) = next_step(&desired_members, &view) else { continue };
            // Keep demoted voters as learners, unless the leader is one of them. A leader steps down only if it leaves
            // the group, so in that case all demoted voters leave, and the next leader adds them again.
            let retain_demoted = matches!(&step, MembershipStep::SetVoters(voters)
                if voters.contains(&local_node)
                    && view.voters.difference(voters).any(|node| desired_members.contains_key(node)));
            let address = match &step {
                MembershipStep::AddLearner(node) => {
                    desired_members.get(node).map(|row| row.peer_address.clone()).unwrap_or_default()
                }
                _ => String::new(),
            };
            tracing::info!(group = M::RAFT_GROUP_NAME, %step, "changing Raft membership");
            let result = self
                .run_on_runtime(move |shared| async move {
                    shared.apply_membership_step(step, address, retain_demoted).await
                })
                .await;
            if let Err(error) = result.unwrap_or_else(|stopped| Err(stopped.to_string())) {
                tracing::warn!(
                    group = M::RAFT_GROUP_NAME,
                    error,
                    "failed to change Raft membership; will retry"
                );
            }
        }
    }

    /// Returns the leader's view of the group. `None` if this node is not the leader or a change is uncommitted.
    pub fn leader_membership_view(&self) -> Option<LeaderMembershipView> {
        let shared = &self.0;
        // Clone the metrics immediately, because a borrow of the watch channel blocks the Raft core.
        let metrics = shared.running_raft()?.metrics().borrow_watched().clone();
        if metrics.state != ServerState::Leader
            || metrics.membership_config != metrics.committed_membership_config
        {
            return None;
        }
        let membership = metrics.membership_config.membership();
        let (matched_log_ids, heartbeats) = (metrics.replication.as_ref()?, metrics.heartbeat.as_ref()?);
        let heartbeat_timeout = shared.config.max_election_timeout * 2;
        let member_state_of = |id: &u64| {
            if *id == metrics.id {
                return MemberState::CaughtUp;
            }
            let last_heartbeat = heartbeats.get(id).and_then(Option::as_ref);
            if last_heartbeat.is_none_or(|heartbeat_at| heartbeat_at.elapsed() > heartbeat_timeout) {
                return MemberState::Unreachable;
            }
            let matched_index =
                matched_log_ids.get(id).and_then(Option::as_ref).map_or(0, |log_id| log_id.index);
            let is_caught_up = matched_index + CAUGHT_UP_THRESHOLD_ENTRIES
                >= metrics.last_log_index.unwrap_or(0)
                && matched_index > 0;
            if is_caught_up { MemberState::CaughtUp } else { MemberState::Lagging }
        };
        let to_node_id = |id: u64| u32::try_from(id).ok().map(NodeId);
        Some(LeaderMembershipView {
            voters: membership.voter_ids().filter_map(to_node_id).collect(),
            members: membership
                .nodes()
                .filter_map(|(id, _)| Some((to_node_id(*id)?, member_state_of(id))))
                .collect(),
            is_joint_consensus: membership.get_joint_config().len() > 1,
        })
    }
}

impl<M: StateMachine> SharedGroupState<M> {
    async fn apply_membership_step(
        &self,
        step: MembershipStep,
        address: String,
        retain_demoted: bool,
    ) -> Result<(), String> {
        let raft = self.running_raft().ok_or("Raft is stopped")?;
        let to_raft_id = |node: NodeId| u64::from(node.0);
        let change = match step {
            MembershipStep::FinishJointConsensus => ChangeMembers::AddVoterIds(BTreeSet::new()),
            MembershipStep::AddLearner(node) => {
                ChangeMembers::AddNodes(BTreeMap::from([(to_raft_id(node), BasicNode { addr: address })]))
            }
            MembershipStep::SetVoters(voters) => {
                ChangeMembers::ReplaceAllVoters(voters.into_iter().map(to_raft_id).collect())
            }
            MembershipStep::RemoveLearner(node) => {
                ChangeMembers::RemoveNodes(BTreeSet::from([to_raft_id(node)]))
            }
        };
        match timeout(MEMBERSHIP_CHANGE_TIMEOUT, raft.change_membership(change, retain_demoted)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("timed out after {MEMBERSHIP_CHANGE_TIMEOUT:?}")),
        }
    }
}
