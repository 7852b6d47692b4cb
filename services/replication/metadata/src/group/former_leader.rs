//! Lets a Raft leader regain its leadership after a restart, without waiting for an election timeout.
//!
//! openraft's own campaign at startup would depose a successor, and could win before a peer reveals a disk rollback.

use std::sync::Arc;

use openraft::storage::RaftLogReader as _;

use super::session::SharedGroupState;
use crate::machine::StateMachine;
use crate::raft::{Vote, log_id_from_wire};

impl<M: StateMachine> SharedGroupState<M> {
    /// Starts an election once a majority of `voters` responds, unless one of them has moved on from `vote`, with which
    /// this node was the leader.
    pub(super) async fn regain_leadership(self: Arc<Self>, vote: Vote, voters: Vec<u32>) {
        loop {
            let responses =
                self.request_stored_states(&voters, &[], 2 * self.config.heartbeat_interval).await;
            let states: Vec<_> =
                responses.into_iter().filter_map(|(_, response)| response.stored_state).collect();
            for state in &states {
                if self
                    .peers
                    .check_for_lost_entry(state.last_log_id.as_ref().map(log_id_from_wire))
                    .await
                    .is_err()
                {
                    return;
                }
            }
            let has_successor = states
                .iter()
                .filter_map(|state| state.vote.as_ref())
                .any(|peer| (peer.term, peer.node) > (vote.leader_id.term, vote.leader_id.node_id));
            let is_current =
                self.store.log_store().read_vote().await.is_ok_and(|stored| stored == Some(vote));
            let Some(raft) = self.running_raft() else { return };
            if has_successor || !is_current || self.peers.rollback_phase().is_some() {
                return;
            }
            if 2 * (states.len() + 1) > voters.len() {
                // The followers' leases reject a pre-vote, but not their leader's vote request.
                let _ = raft.trigger().elect(false).await;
                return;
            }
            drop(raft);
            tokio::time::sleep(self.config.heartbeat_interval).await;
        }
    }
}
