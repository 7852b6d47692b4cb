//! Recovers a Raft member whose disk was rolled back, and which has thus forgotten votes and acknowledged entries.
//!
//! As in Viewstamped Replication's recovery, the member first asks enough others to cover every majority that it was
//! part of. It adopts their highest vote, and supports no candidate whose log is behind theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use meridian_types::NodeId;
use meridian_wire::v1;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};

use super::handle::RaftGroupHandle;
use super::peers::RollbackPhase;
use super::quorum_status::REACHABILITY_PROBE_TIMEOUT;
use super::session::SharedGroupState;
use crate::machine::StateMachine;
use crate::members::QuorumStatus;
use crate::raft::{LogId, Vote, log_id_from_wire, log_id_to_wire, vote_to_wire};

const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(200);
const RECOVERY_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A member's response to the survey.
#[derive(Clone, Default)]
struct SurveyedMember {
    /// The term and the candidate.
    vote: (u64, u64),
    last_log_id: Option<LogId>,
    is_rolled_back: bool,
    voter_sets: Vec<BTreeSet<NodeId>>,
}

impl SurveyedMember {
    fn new(state: &v1::RaftStoredState, status: QuorumStatus) -> Self {
        Self {
            vote: state.vote.as_ref().map_or((0, 0), |vote| (vote.term, vote.node)),
            last_log_id: state.last_log_id.as_ref().map(log_id_from_wire),
            is_rolled_back: state.rolled_back,
            voter_sets: status.voter_sets,
        }
    }
}

/// Returns the highest vote and log position, if the responses cover all that a rolled-back member may have forgotten.
/// Once all voters have responded, there is nothing more to learn, even if all were rolled back.
fn recovery_target(members: &BTreeMap<NodeId, SurveyedMember>) -> Option<(Vote, Option<LogId>)> {
    let newest = members.values().max_by_key(|member| member.last_log_id)?;
    let (term, candidate) = members.values().map(|member| member.vote).max()?;
    let is_covered = |voters: &BTreeSet<NodeId>| {
        let silent: Vec<_> = voters.iter().filter(|node| !members.contains_key(*node)).collect();
        let intact =
            voters.iter().filter_map(|node| members.get(node)).filter(|member| !member.is_rolled_back);
        // The leader may still count acknowledgements of entries that only it has.
        silent.is_empty()
            || (2 * intact.count() >= voters.len()
                && silent.iter().all(|node| u64::from(node.0) != candidate))
    };
    (!newest.voter_sets.is_empty() && newest.voter_sets.iter().all(is_covered))
        .then(|| (Vote::new(term, candidate), newest.last_log_id))
}

impl<M: StateMachine> SharedGroupState<M> {
    pub(super) async fn stored_state(&self) -> Option<v1::RaftStoredState> {
        let rolled_back = self.peers.rollback_phase().is_some();
        let mut log = self.store.log_store();
        let vote = log.read_vote().await.ok()?.as_ref().map(vote_to_wire);
        let last_log_id = log.get_log_state().await.ok()?.last_log_id.as_ref().map(log_id_to_wire);
        Some(v1::RaftStoredState { vote, last_log_id, rolled_back })
    }

    /// Runs until the member has recovered. Returns at once if it was not rolled back.
    pub(super) async fn recover_from_rollback(self: Arc<Self>) {
        let (group, marker_file) = (M::RAFT_GROUP_NAME, self.config.rollback_marker_file());
        let mut voters = BTreeSet::new();
        let mut warned_at = Instant::now();
        loop {
            let Some(phase) = self.peers.rollback_phase() else { return };
            let status = self.running_raft().map(|raft| self.quorum_status(&raft));
            if let (Some(status), Some(state)) = (status, self.stored_state().await) {
                let local = SurveyedMember::new(&state, status);
                match phase {
                    RollbackPhase::Surveying => self.survey_voters(local, &mut voters).await,
                    RollbackPhase::CatchingUp(target) if local.last_log_id >= target => break,
                    RollbackPhase::CatchingUp(_) => {}
                }
            }
            if warned_at.elapsed() >= RECOVERY_WARNING_INTERVAL {
                warned_at = Instant::now();
                tracing::warn!(
                    group,
                    voters = %meridian_types::listed(&voters),
                    "waiting for the other Raft voters after a disk rollback; start them"
                );
            }
            tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
        }
        // If the file remains, the next start only repeats the recovery.
        let _ = fs::remove_file(marker_file);
        self.peers.set_rollback_phase(None);
        tracing::info!(group, "Raft has recovered from the disk rollback");
    }

    /// Asks the voters once, and starts to catch up if enough respond. Adds the voters that they name to `voters`.
    async fn survey_voters(self: &Arc<Self>, local: SurveyedMember, voters: &mut BTreeSet<NodeId>) {
        voters.extend(local.voter_sets.iter().flatten().copied());
        voters.remove(&self.config.node);
        // The voters also ask each other, because this node lacks the addresses of those that joined after the snapshot.
        let ids: Vec<u32> = voters.iter().map(|node| node.0).collect();
        let mut responses = self.request_stored_states(&ids, &ids, 2 * REACHABILITY_PROBE_TIMEOUT).await;
        let mut members: BTreeMap<NodeId, SurveyedMember> = BTreeMap::new();
        while let Some((id, mut response)) = responses.pop() {
            responses.extend(std::mem::take(&mut response.probe_responses));
            if let Some(state) = response.stored_state.take() {
                members.insert(NodeId(id), SurveyedMember::new(&state, QuorumStatus::from_wire(response)));
            }
        }
        voters.extend(members.values().flat_map(|member| member.voter_sets.iter().flatten().copied()));
        members.insert(self.config.node, local);
        let Some((vote, last_log_id)) = recovery_target(&members) else { return };
        // Never resume this node's own term, because a voter that did not respond may have entries that it has lost.
        let candidate = vote.leader_id.node_id;
        let term = vote.leader_id.term + u64::from(candidate == u64::from(self.config.node.0));
        if self.restart_with_min_vote(Vote::new(term, candidate)).await {
            self.peers.set_rollback_phase(Some(RollbackPhase::CatchingUp(last_log_id)));
        }
    }

    /// Returns the responses of `nodes`, except the local node. Each of them passes the request on to `probe`.
    pub(super) async fn request_stored_states(
        &self,
        nodes: &[u32],
        probe: &[u32],
        timeout: Duration,
    ) -> Vec<(u32, v1::RaftStandingResponse)> {
        let mut requests = Vec::new();
        for &id in nodes {
            if id != self.config.node.0 {
                let request = self.send_standing_request(NodeId(id), probe.to_vec(), true, timeout);
                requests.push(async move { request.await.map(|response| (id, response)) });
            }
        }
        join_all(requests).await.into_iter().flatten().collect()
    }
}

impl<M: StateMachine> RaftGroupHandle<M> {
    /// Durably records that this node's disk was rolled back, and starts the recovery. Does nothing if the group has no
    /// other voter. Blocks for one sync.
    ///
    /// # Errors
    /// Fails if the group's directory cannot be written.
    pub fn begin_rollback_recovery(&self) -> io::Result<()> {
        let config = &self.0.config;
        if self.status().voters.iter().all(|voter| *voter == config.node) {
            return Ok(());
        }
        File::create(config.rollback_marker_file())?;
        File::open(&config.dir)?.sync_all()?;
        if self.0.peers.set_rollback_phase(Some(RollbackPhase::Surveying)).is_none() {
            self.0.runtime.spawn(Arc::clone(&self.0).recover_from_rollback());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survey_must_cover_every_majority_and_the_leader() {
        // The number of voters, those that respond, the number that are rolled back, and the leader.
        for (voter_count, responding, rolled_back, leader, is_enough) in [
            (3, 2, 1, 2, false),
            (3, 3, 1, 2, true),
            (3, 3, 3, 2, true),
            (2, 2, 1, 1, true),
            (5, 3, 1, 2, false),
            (5, 4, 1, 2, true),
            (5, 4, 2, 2, false),
            (5, 4, 1, 5, false),
        ] {
            let member = |id: u32| SurveyedMember {
                vote: (4, leader),
                is_rolled_back: id <= rolled_back,
                voter_sets: vec![(1..=voter_count).map(NodeId).collect()],
                ..SurveyedMember::default()
            };
            let members = (1..=responding).map(|id| (NodeId(id), member(id))).collect();
            assert_eq!(recovery_target(&members).is_some(), is_enough, "{responding} of {voter_count}");
        }
    }
}
