//! Sends commands and read barriers to the Raft leader, retrying until the leader responds or the timeout expires. A
//! read barrier waits until the local state includes every change acknowledged so far.

use std::time::Duration;

use bytes::Bytes;
use meridian_types::NodeId;
use meridian_wire::v1;
use meridian_wire::v1::raft_barrier_response::Result as BarrierResult;
use meridian_wire::v1::raft_propose_response::Result as ProposeResult;
use meridian_wire::{ApiError, Reason};
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use tokio::time::{Instant, timeout_at};

use super::session::{GroupRaft, SharedGroupState};
use crate::catalog::CatalogError;
use crate::machine::{StateMachine, UnsupportedDataError};
use crate::raft::CommandBytes;
use crate::store::StoreError;

const PROPOSE_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// An error from proposing a command, or from a barrier, which waits until the local state includes all acknowledged
/// changes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Raft is stopped on this node.
    #[error("the {group_name} Raft group is stopped on this node")]
    Stopped { group_name: &'static str },
    /// No leader accepted the request, so it had no effect.
    #[error(
        "the {group_name} group has no reachable leader after {time_waited:?} ({last_error}); a majority of its voters \
         must be running and able to reach each other. Nothing was changed"
    )]
    NoLeader { group_name: &'static str, time_waited: Duration, last_error: String },
    /// A leader may have accepted the command, so it may still be applied.
    #[error(
        "the {group_name} group did not respond within {time_waited:?} ({last_error}); the change may still have been \
         applied: retry with the same request id, or check the current state"
    )]
    OutcomeUnknown { group_name: &'static str, time_waited: Duration, last_error: String },
    /// This version of Meridian does not support the command.
    #[error(transparent)]
    Unsupported(#[from] UnsupportedDataError),
    /// The command is too large for the log.
    #[error("the metadata change is too large: {command_bytes} bytes, maximum {max_bytes}")]
    TooLarge { command_bytes: usize, max_bytes: usize },
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        let reason = match &error {
            ProposeError::Unsupported(_) | ProposeError::TooLarge { .. } => Reason::InvalidArgument,
            ProposeError::Stopped { .. }
            | ProposeError::NoLeader { .. }
            | ProposeError::OutcomeUnknown { .. } => Reason::CatalogUnavailable,
        };
        let message = error.to_string();
        match reason {
            Reason::CatalogUnavailable => Self::new(reason, message).retry_after(Duration::from_secs(1)),
            _ => Self::new(reason, message),
        }
    }
}

/// An error from bootstrapping a cluster or region.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The bootstrap configuration does not list this node with its disk.
    #[error("the bootstrap configuration does not list node {node} with its configured disk and address")]
    NotAFounder {
        /// The local node.
        node: NodeId,
    },
    /// The store already belongs to another cluster, or the disk failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("Raft rejected the initial members: {0}")]
    Raft(String),
    /// No quorum responded.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("the catalog rejected the bootstrap configuration: {0}")]
    Catalog(#[from] CatalogError),
    #[error("the placement group refused to bootstrap the region: {0}")]
    Placement(#[from] crate::placement::PlacementError),
}

/// The result of one attempt to reach the leader.
pub(super) enum LeaderRequestOutcome<T> {
    Done(T),
    /// The contacted node is not the leader. Contains the leader that the node knows of, if any.
    NotLeader(Option<NodeId>),
    /// The attempt failed before anything was appended to the Raft log.
    Failed(String),
    /// The attempt failed, but the command may have been appended to the Raft log.
    OutcomeUnknown(String),
}

/// A request that only the leader can serve.
#[derive(Clone)]
enum LeaderRequest {
    Command(Bytes),
    ReadBarrier,
}

/// The Raft leader's response to a request: the log index that the caller must wait to apply, and the state machine's
/// reply if the request was a command.
type LogIndexAndReply = (u64, Bytes);

/// Checks that a command may enter the log.
pub(super) fn check_command<M: StateMachine>(command: &[u8]) -> Result<(), ProposeError> {
    M::check_supported(command)?;
    let max_bytes = M::max_command_bytes(command);
    if command.len() > max_bytes {
        return Err(ProposeError::TooLarge { command_bytes: command.len(), max_bytes });
    }
    Ok(())
}

impl<M: StateMachine> SharedGroupState<M> {
    /// Proposes a command and waits until the local state includes it. Returns the command's log index and the reply.
    pub(super) async fn propose(
        &self,
        command: Bytes,
        timeout: Duration,
    ) -> Result<LogIndexAndReply, ProposeError> {
        check_command::<M>(&command)?;
        let deadline = Instant::now() + timeout;
        let (index, reply) = self.send_to_leader(LeaderRequest::Command(command), timeout, deadline).await?;
        // The command is committed, so a timeout while waiting for the local replica is not an error.
        let _ = self.wait_until_index_applied(index, deadline).await;
        Ok((index, reply))
    }

    /// Waits until the local state includes every change acknowledged before this call.
    pub(super) async fn read_barrier(&self, timeout: Duration) -> Result<(), ProposeError> {
        let deadline = Instant::now() + timeout;
        let (index, _) = self.send_to_leader(LeaderRequest::ReadBarrier, timeout, deadline).await?;
        if self.wait_until_index_applied(index, deadline).await && !self.peers.is_surveying() {
            return Ok(());
        }
        let last_error = format!("this node has not yet caught up to Raft log entry {index}");
        Err(ProposeError::NoLeader { group_name: M::RAFT_GROUP_NAME, time_waited: timeout, last_error })
    }

    async fn wait_until_index_applied(&self, index: u64, deadline: Instant) -> bool {
        let mut applied_count_rx = self.store.published_state.watch_applied_entry_count();
        let wait_for_apply = applied_count_rx.wait_for(|count| *count > index);
        matches!(timeout_at(deadline, wait_for_apply).await, Ok(Ok(_)))
    }

    async fn send_to_leader(
        &self,
        request: LeaderRequest,
        timeout: Duration,
        deadline: Instant,
    ) -> Result<LogIndexAndReply, ProposeError> {
        let group_name = M::RAFT_GROUP_NAME;
        let mut outcome_unknown = false;
        let mut last_error = String::from("no leader is known");
        let mut leader_hint = None;
        loop {
            let Some(raft) = self.running_raft() else {
                // The survey after a disk rollback ends with a restart of Raft.
                if self.peers.is_surveying() && Instant::now() < deadline {
                    tokio::time::sleep(PROPOSE_RETRY_INTERVAL).await;
                    continue;
                }
                return Err(ProposeError::Stopped { group_name });
            };
            let leader = leader_hint.take().or_else(|| current_leader(&raft));
            let attempt = match leader {
                None => LeaderRequestOutcome::NotLeader(None),
                Some(leader) if leader == self.peers.local_node() => {
                    self.handle_locally(&raft, request.clone(), deadline).await
                }
                Some(leader) => tokio::select! {
                    biased;
                    attempt = self.forward_to_leader(leader, request.clone(), deadline) => attempt,
                    () = wait_until_leader_replaced(&raft, leader) => {
                        LeaderRequestOutcome::OutcomeUnknown(format!("node {leader} was replaced as the leader"))
                    }
                },
            };
            match attempt {
                LeaderRequestOutcome::Done(response) => return Ok(response),
                LeaderRequestOutcome::NotLeader(redirect) => {
                    if let Some(leader) = leader {
                        last_error = format!("node {leader} is no longer the leader");
                    }
                    // Follow only one redirect, so that two nodes that name each other as leader cannot cause a loop.
                    leader_hint = redirect.filter(|_| leader.is_some() && leader == current_leader(&raft));
                }
                LeaderRequestOutcome::Failed(error) => last_error = error,
                LeaderRequestOutcome::OutcomeUnknown(error) => {
                    outcome_unknown = true;
                    last_error = error;
                }
            }
            if Instant::now() + PROPOSE_RETRY_INTERVAL >= deadline {
                return Err(match outcome_unknown && matches!(request, LeaderRequest::Command(_)) {
                    true => ProposeError::OutcomeUnknown { group_name, time_waited: timeout, last_error },
                    false => ProposeError::NoLeader { group_name, time_waited: timeout, last_error },
                });
            }
            tokio::time::sleep(PROPOSE_RETRY_INTERVAL).await;
        }
    }

    async fn handle_locally(
        &self,
        raft: &GroupRaft<M>,
        request: LeaderRequest,
        deadline: Instant,
    ) -> LeaderRequestOutcome<LogIndexAndReply> {
        match request {
            LeaderRequest::Command(command) => self.propose_locally(raft, command, deadline).await,
            LeaderRequest::ReadBarrier => match self.local_read_index(raft, deadline).await {
                LeaderRequestOutcome::Done(index) => LeaderRequestOutcome::Done((index, Bytes::new())),
                LeaderRequestOutcome::NotLeader(leader) => LeaderRequestOutcome::NotLeader(leader),
                LeaderRequestOutcome::Failed(error) | LeaderRequestOutcome::OutcomeUnknown(error) => {
                    LeaderRequestOutcome::Failed(error)
                }
            },
        }
    }

    /// Proposes to the local Raft instance, which succeeds only on the leader.
    pub(super) async fn propose_locally(
        &self,
        raft: &GroupRaft<M>,
        command: Bytes,
        deadline: Instant,
    ) -> LeaderRequestOutcome<LogIndexAndReply> {
        let write_result = timeout_at(deadline, raft.client_write(CommandBytes(command))).await;
        match write_result {
            Err(_) => LeaderRequestOutcome::OutcomeUnknown(
                "this node is the leader, but cannot reach a majority of the voters".into(),
            ),
            Ok(Ok(write_result)) => {
                LeaderRequestOutcome::Done((write_result.log_id.index, write_result.data.0))
            }
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(redirect)))) => {
                LeaderRequestOutcome::NotLeader(redirect.leader_id.and_then(to_node_id))
            }
            // The entry may still commit, if the next leader's log contains it.
            Ok(Err(error)) => LeaderRequestOutcome::OutcomeUnknown(error.to_string()),
        }
    }

    /// Returns the index that a linearizable read must wait for. Succeeds only on the leader.
    pub(super) async fn local_read_index(
        &self,
        raft: &GroupRaft<M>,
        deadline: Instant,
    ) -> LeaderRequestOutcome<u64> {
        match timeout_at(deadline, raft.get_read_log_id(ReadPolicy::ReadIndex)).await {
            Err(_) => LeaderRequestOutcome::Failed(
                "this node is the leader, but cannot reach a majority of the voters".into(),
            ),
            Ok(Ok((id, _))) => LeaderRequestOutcome::Done(id.index()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(redirect)))) => {
                LeaderRequestOutcome::NotLeader(redirect.leader_id.and_then(to_node_id))
            }
            Ok(Err(error)) => LeaderRequestOutcome::Failed(error.to_string()),
        }
    }

    async fn forward_to_leader(
        &self,
        leader: NodeId,
        request: LeaderRequest,
        deadline: Instant,
    ) -> LeaderRequestOutcome<LogIndexAndReply> {
        let mut client = match self.peers.client(leader) {
            Ok(client) => client,
            Err(error) => return LeaderRequestOutcome::Failed(error.to_string()),
        };
        // Wait at most one election timeout, because a leader that is silent for that long has been replaced.
        let deadline = deadline.min(Instant::now() + self.config.max_election_timeout);
        let time_left = deadline.saturating_duration_since(Instant::now());
        let timeout_ms = u64::try_from(time_left.as_millis()).unwrap_or(u64::MAX);
        let header = Some(self.peers.build_header(leader));
        let timeout_outcome = || {
            LeaderRequestOutcome::OutcomeUnknown(format!(
                "node {leader}, the last known leader, is unreachable"
            ))
        };
        let to_failure_outcome = |status: tonic::Status| {
            LeaderRequestOutcome::OutcomeUnknown(format!(
                "node {leader}, the last known leader: {}",
                status.message()
            ))
        };
        match request {
            LeaderRequest::Command(command) => {
                let rpc_call = client.propose(v1::RaftProposeRequest { header, command, timeout_ms });
                match timeout_at(deadline, rpc_call).await {
                    Err(_) => timeout_outcome(),
                    Ok(Err(status)) => to_failure_outcome(status),
                    Ok(Ok(response)) => match response.into_inner().result {
                        Some(ProposeResult::Proposed(proposed)) => {
                            LeaderRequestOutcome::Done((proposed.index, proposed.reply))
                        }
                        Some(ProposeResult::NotLeader(redirect)) => {
                            LeaderRequestOutcome::NotLeader(redirect.leader.map(NodeId))
                        }
                        None => LeaderRequestOutcome::OutcomeUnknown(format!(
                            "node {leader} sent an empty response"
                        )),
                    },
                }
            }
            LeaderRequest::ReadBarrier => {
                let rpc_call = client.barrier(v1::RaftBarrierRequest { header, timeout_ms });
                match timeout_at(deadline, rpc_call).await {
                    Err(_) => timeout_outcome(),
                    Ok(Err(status)) => to_failure_outcome(status),
                    Ok(Ok(response)) => match response.into_inner().result {
                        Some(BarrierResult::ReadIndex(index)) => {
                            LeaderRequestOutcome::Done((index, Bytes::new()))
                        }
                        Some(BarrierResult::NotLeader(redirect)) => {
                            LeaderRequestOutcome::NotLeader(redirect.leader.map(NodeId))
                        }
                        None => LeaderRequestOutcome::Failed(format!("node {leader} sent an empty response")),
                    },
                }
            }
        }
    }
}

/// Returns shortly after this node learns of a new leader other than `leader`. A frozen or disconnected leader neither
/// responds nor closes its connections.
async fn wait_until_leader_replaced<M: StateMachine>(raft: &GroupRaft<M>, leader: NodeId) {
    let known_leader = current_leader(raft);
    loop {
        let current = current_leader(raft);
        tokio::time::sleep(PROPOSE_RETRY_INTERVAL).await;
        if current.is_some_and(|current| current != leader) && current != known_leader {
            return;
        }
    }
}

fn to_node_id(id: u64) -> Option<NodeId> {
    u32::try_from(id).ok().map(NodeId)
}

/// The leader that this node's Raft knows of.
pub(super) fn current_leader<M: StateMachine>(raft: &GroupRaft<M>) -> Option<NodeId> {
    raft.metrics().borrow_watched().current_leader.and_then(to_node_id)
}
