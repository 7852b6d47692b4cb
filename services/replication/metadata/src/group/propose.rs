//! Sends commands and barriers to the leader, retrying until it responds or the timeout expires.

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

use super::session::{GroupRaft, Shared};
use crate::catalog::Refusal;
use crate::machine::{Machine, Unsupported};
use crate::raft::CommandBytes;
use crate::store::StoreError;

const PAUSE: Duration = Duration::from_millis(50);

/// An error from proposing a command or running a barrier.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Raft is stopped on this node.
    #[error("the {group} group is stopped on this node")]
    Stopped {
        group: &'static str,
    },
    /// No leader accepted the request, so it had no effect.
    #[error(
        "the {group} group has no reachable leader after {waited:?} ({last}); a majority of its voters \
         must be running and able to reach each other. Nothing was changed"
    )]
    NoLeader {
        group: &'static str,
        waited: Duration,
        last: String,
    },
    /// A leader may have accepted the command, so it may still be applied.
    #[error(
        "the {group} group did not respond within {waited:?} ({last}); the change may still have been \
         applied: retry with the same request id, or check the current state"
    )]
    Unknown {
        group: &'static str,
        waited: Duration,
        last: String,
    },
    /// This build does not know the command.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    /// The command is too large for the log.
    #[error("the command has {bytes} bytes; the maximum is {most}")]
    TooLarge {
        bytes: usize,
        most: usize,
    },
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        let reason = match &error {
            ProposeError::Unsupported(_) | ProposeError::TooLarge { .. } => Reason::InvalidArgument,
            ProposeError::Stopped { .. } | ProposeError::NoLeader { .. } | ProposeError::Unknown { .. } => {
                Reason::CatalogUnavailable
            }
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
    Refused(#[from] Refusal),
    #[error("the placement group refused to bootstrap the region: {0}")]
    Placement(#[from] crate::placement::Refusal),
}

/// The result of one attempt to reach the leader.
pub(super) enum Attempt<T> {
    Done(T),
    /// The target is not the leader. Holds the leader that it knows of, if any.
    NotLeader(Option<NodeId>),
    /// The attempt failed before anything was logged.
    Failed(String),
    /// The attempt failed, but the command may have been logged.
    Unknown(String),
}

/// A request that only the leader can serve.
#[derive(Clone)]
enum Request {
    Command(Bytes),
    Barrier,
}

/// The log index to wait for, and the reply if the request was a command.
type Answer = (u64, Bytes);

impl<M: Machine> Shared<M> {
    /// Proposes a command and waits until the local state includes it. Returns the command's log index and the reply.
    pub(super) async fn propose(&self, command: Bytes, within: Duration) -> Result<Answer, ProposeError> {
        M::check(&command)?;
        let most = M::most_bytes(&command);
        if command.len() > most {
            return Err(ProposeError::TooLarge { bytes: command.len(), most });
        }
        let deadline = Instant::now() + within;
        let (index, reply) = self.ask(Request::Command(command), within, deadline).await?;
        // The command is committed, so a timeout while waiting for the local replica is not an error.
        let _ = self.applied(index, deadline).await;
        Ok((index, reply))
    }

    /// Waits until the local state includes every change acknowledged before this call.
    pub(super) async fn barrier(&self, within: Duration) -> Result<(), ProposeError> {
        let deadline = Instant::now() + within;
        let (index, _) = self.ask(Request::Barrier, within, deadline).await?;
        if self.applied(index, deadline).await {
            return Ok(());
        }
        let last = format!("this node has not yet applied entry {index}");
        Err(ProposeError::NoLeader { group: M::GROUP, waited: within, last })
    }

    async fn applied(&self, index: u64, deadline: Instant) -> bool {
        let mut applied = self.store.published.applied();
        let reached = applied.wait_for(|count| *count > index);
        matches!(timeout_at(deadline, reached).await, Ok(Ok(_)))
    }

    async fn ask(
        &self,
        request: Request,
        within: Duration,
        deadline: Instant,
    ) -> Result<Answer, ProposeError> {
        let group = M::GROUP;
        let mut unknown = false;
        let mut last = String::from("no leader is known");
        let mut hint = None;
        loop {
            let Some(raft) = self.raft() else { return Err(ProposeError::Stopped { group }) };
            let leader = hint.take().or_else(|| leader_of(&raft));
            let attempt = match leader {
                None => Attempt::NotLeader(None),
                Some(leader) if leader == self.peers.me() => {
                    self.ask_here(&raft, request.clone(), deadline).await
                }
                Some(leader) => self.ask_there(leader, request.clone(), deadline).await,
            };
            match attempt {
                Attempt::Done(answer) => return Ok(answer),
                Attempt::NotLeader(better) => {
                    if let Some(leader) = leader {
                        last = format!("node {leader} is no longer the leader");
                    }
                    // Follow one redirect only, so that two nodes that name each other cause no loop.
                    hint = better.filter(|_| leader.is_some() && leader == leader_of(&raft));
                }
                Attempt::Failed(what) => last = what,
                Attempt::Unknown(what) => {
                    unknown = true;
                    last = what;
                }
            }
            if Instant::now() + PAUSE >= deadline {
                return Err(match unknown && matches!(request, Request::Command(_)) {
                    true => ProposeError::Unknown { group, waited: within, last },
                    false => ProposeError::NoLeader { group, waited: within, last },
                });
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn ask_here(&self, raft: &GroupRaft<M>, request: Request, deadline: Instant) -> Attempt<Answer> {
        match request {
            Request::Command(command) => self.propose_here(raft, command, deadline).await,
            Request::Barrier => match self.read_index_here(raft, deadline).await {
                Attempt::Done(index) => Attempt::Done((index, Bytes::new())),
                Attempt::NotLeader(leader) => Attempt::NotLeader(leader),
                Attempt::Failed(what) | Attempt::Unknown(what) => Attempt::Failed(what),
            },
        }
    }

    /// Proposes to the local Raft instance, which succeeds only on the leader.
    pub(super) async fn propose_here(
        &self,
        raft: &GroupRaft<M>,
        command: Bytes,
        deadline: Instant,
    ) -> Attempt<Answer> {
        let written = timeout_at(deadline, raft.client_write(CommandBytes(command))).await;
        match written {
            Err(_) => {
                Attempt::Unknown("this node is the leader, but cannot reach a majority of the voters".into())
            }
            Ok(Ok(written)) => Attempt::Done((written.log_id.index, written.data.0)),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))) => {
                Attempt::NotLeader(to.leader_id.and_then(node))
            }
            // Another leader's log decides whether the entry stays.
            Ok(Err(error)) => Attempt::Unknown(error.to_string()),
        }
    }

    /// Returns the index that a linearizable read must wait for. Succeeds only on the leader.
    pub(super) async fn read_index_here(&self, raft: &GroupRaft<M>, deadline: Instant) -> Attempt<u64> {
        match timeout_at(deadline, raft.get_read_log_id(ReadPolicy::ReadIndex)).await {
            Err(_) => {
                Attempt::Failed("this node is the leader, but cannot reach a majority of the voters".into())
            }
            Ok(Ok((id, _))) => Attempt::Done(id.index()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to)))) => {
                Attempt::NotLeader(to.leader_id.and_then(node))
            }
            Ok(Err(error)) => Attempt::Failed(error.to_string()),
        }
    }

    async fn ask_there(&self, leader: NodeId, request: Request, deadline: Instant) -> Attempt<Answer> {
        let mut client = match self.peers.client(leader) {
            Ok(client) => client,
            Err(error) => return Attempt::Failed(error.to_string()),
        };
        // A leader that does not respond within an election timeout has been replaced.
        let deadline = deadline.min(Instant::now() + self.config.election_max);
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
        let header = Some(self.peers.header(leader));
        let late = || Attempt::Unknown(format!("node {leader}, the last known leader, is unreachable"));
        let failed = |status: tonic::Status| {
            Attempt::Unknown(format!("node {leader}, the last known leader: {}", status.message()))
        };
        match request {
            Request::Command(command) => {
                let call = client.propose(v1::RaftProposeRequest { header, command, timeout_ms });
                match timeout_at(deadline, call).await {
                    Err(_) => late(),
                    Ok(Err(status)) => failed(status),
                    Ok(Ok(response)) => match response.into_inner().result {
                        Some(ProposeResult::Proposed(done)) => Attempt::Done((done.index, done.reply)),
                        Some(ProposeResult::NotLeader(to)) => Attempt::NotLeader(to.leader.map(NodeId)),
                        None => Attempt::Unknown(format!("node {leader} sent an empty response")),
                    },
                }
            }
            Request::Barrier => {
                let call = client.barrier(v1::RaftBarrierRequest { header, timeout_ms });
                match timeout_at(deadline, call).await {
                    Err(_) => late(),
                    Ok(Err(status)) => failed(status),
                    Ok(Ok(response)) => match response.into_inner().result {
                        Some(BarrierResult::ReadIndex(index)) => Attempt::Done((index, Bytes::new())),
                        Some(BarrierResult::NotLeader(to)) => Attempt::NotLeader(to.leader.map(NodeId)),
                        None => Attempt::Failed(format!("node {leader} sent an empty response")),
                    },
                }
            }
        }
    }
}

fn node(id: u64) -> Option<NodeId> {
    u32::try_from(id).ok().map(NodeId)
}

/// The leader that this node's Raft knows of.
pub(super) fn leader_of<M: Machine>(raft: &GroupRaft<M>) -> Option<NodeId> {
    raft.metrics().borrow_watched().current_leader.and_then(node)
}
