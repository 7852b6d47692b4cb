//! Implements a read lease: a period in which a node may trust its local Raft state, and so answer "not found" without
//! asking the leader.
//!
//! The node runs a linearizable read barrier in the background. A successful barrier proves that the node's state has
//! everything committed before the barrier began, and the lease lasts a fixed time from that beginning. A writer waits
//! until each node has either applied the change or holds no lease from before the change. A heartbeat cannot replace
//! the barrier, because a leader that is cut off together with its region keeps sending heartbeats.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::handle::RaftGroupHandle;
use super::session::ReadLease;
use crate::machine::StateMachine;

/// The shortest read lease. The lease lasts `min_election_timeout` if that is longer, as over slow links.
const MIN_READ_LEASE_DURATION: Duration = Duration::from_secs(2);
/// How often a waiting task checks whether there is a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a node cannot confirm that its state is current.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct StaleStateError(String);

impl<M: StateMachine> RaftGroupHandle<M> {
    /// The length of a read lease: for this long after a commit, a node that lacks the change may still consider its
    /// state current.
    pub fn read_lease_duration(&self) -> Duration {
        self.0.config.min_election_timeout.max(MIN_READ_LEASE_DURATION)
    }

    fn read_lease_renewal_interval(&self) -> Duration {
        self.read_lease_duration() / 4
    }

    /// Keeps renewing this node's read lease. Never returns.
    pub async fn renew_read_lease_loop(self) {
        loop {
            if self.leader().is_some() {
                let (started_at, term) = (Instant::now(), self.status().term);
                if self.read_barrier(2 * self.read_lease_duration()).await.is_ok() {
                    let expires_at = Some(started_at + self.read_lease_duration());
                    *self.0.read_lease.lock() = ReadLease { expires_at, renewal_failed_in_term: None };
                    sleep_until(started_at + self.read_lease_renewal_interval()).await;
                    continue;
                }
                self.0.read_lease.lock().renewal_failed_in_term = Some(term);
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Confirms that the local state has every acknowledged change: immediately under a read lease, and otherwise
    /// through [`RaftGroupHandle::read_barrier_failing_on_outage`].
    ///
    /// # Errors
    /// As [`RaftGroupHandle::read_barrier_failing_on_outage`].
    pub async fn confirm_state_current(&self) -> Result<(), StaleStateError> {
        let has_lease =
            self.0.read_lease.lock().expires_at.is_some_and(|expires_at| Instant::now() < expires_at);
        if has_lease { Ok(()) } else { self.read_barrier_failing_on_outage().await }
    }

    /// Waits until the local state has every acknowledged change. Fails instead of waiting for an election or an outage
    /// to end.
    ///
    /// # Errors
    /// Fails immediately if the leader is unreachable or the latest lease renewal failed. Also fails if the local state
    /// cannot be confirmed to be up to date.
    pub async fn read_barrier_failing_on_outage(&self) -> Result<(), StaleStateError> {
        // Choose the timeout so that a dead leader counts as unreachable by the time the last read lease expires.
        let leader_timeout = self.read_lease_duration() - self.read_lease_renewal_interval();
        let wait_for_outage = async {
            loop {
                if self.recently_seen_leader(leader_timeout).is_none() {
                    return "it has no leader";
                }
                let failed_in_term = self.0.read_lease.lock().renewal_failed_in_term;
                if failed_in_term == Some(self.status().term) {
                    return "its leader has no majority, or this node is still catching up";
                }
                sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            reason = wait_for_outage => Err(StaleStateError(reason.to_owned())),
            synced = self.read_barrier(2 * self.read_lease_duration()) => synced.map_err(|error| StaleStateError(error.to_string())),
        }
    }
}
