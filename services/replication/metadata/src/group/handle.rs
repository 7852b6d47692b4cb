//! The handle through which the rest of the node uses a Raft group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_types::{ClusterUuid, NodeId};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{InitializeError, RaftError};
use openraft::{BasicNode, ServerState};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::RaftStartError;
use super::fork::Fork;
use super::misaddressed::MisaddressedMessage;
use super::propose::{BootstrapError, ProposeError};
use super::session::SharedGroupState;
use crate::catalog::{self, Catalog, CatalogChange, CatalogErrorCode, Command, Reply};
use crate::machine::StateMachine;
use crate::placement::{self, Placement};

pub type CatalogHandle = RaftGroupHandle<Catalog>;

pub type PlacementHandle = RaftGroupHandle<Placement>;

/// A handle to a Raft group, usable on any runtime.
pub struct RaftGroupHandle<M: StateMachine>(pub(super) Arc<SharedGroupState<M>>, Option<Arc<Fork<M>>>);

impl<M: StateMachine> Clone for RaftGroupHandle<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0), self.1.clone())
    }
}

/// This node's current Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftRole {
    Leader,
    Follower,
    Candidate,
    /// Replicates the log without voting, or has not been contacted yet.
    Learner,
    /// Raft is not running.
    Stopped,
}

/// A group's Raft status, as seen by this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The local node.
    pub node: NodeId,
    pub role: RaftRole,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    pub term: u64,
    /// Index of the last entry in the local log.
    pub last_log_index: Option<u64>,
    /// Index of the last log entry applied to [`RaftGroupHandle::state`].
    pub applied_index: Option<u64>,
    /// Index of the last entry in the local snapshot.
    pub snapshot_index: Option<u64>,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// Whether a membership change is in progress, so that decisions also need a majority of the old voters.
    pub is_joint_consensus: bool,
}

impl<M: StateMachine> RaftGroupHandle<M> {
    pub(super) fn new(shared: Arc<SharedGroupState<M>>) -> Self {
        Self(shared, None)
    }

    /// Returns a handle to a private copy of the state, which only that handle's proposals change. `barrier` is the
    /// outcome of a preceding [`RaftGroupHandle::read_barrier`]. Raft's status remains that of the real group.
    pub fn fork(&self, barrier: Result<(), ProposeError>) -> Self {
        Self(Arc::clone(&self.0), Some(Arc::new(Fork { state: Mutex::new(self.state()), barrier })))
    }

    pub(super) fn is_fork(&self) -> bool {
        self.1.is_some()
    }

    /// Returns the last state that this node has applied. Never blocks, but may be stale.
    pub fn state(&self) -> Arc<M> {
        if let Some(fork) = &self.1 {
            return Arc::clone(&*fork.state.lock());
        }
        Arc::clone(&self.0.store.published_state.latest_state().state_machine)
    }

    /// Watches the number of applied log entries. The number changes only after the state includes those entries.
    pub fn watch_applied_entry_count(&self) -> watch::Receiver<u64> {
        self.0.store.published_state.watch_applied_entry_count()
    }

    /// Whether Raft has ever stored anything on this node. If not, the cluster may not be bootstrapped yet.
    pub fn is_initialized(&self) -> bool {
        self.0.store.is_initialized()
    }

    /// Returns the UUID of the cluster that this node's store belongs to. During bootstrap, this method returns the
    /// UUID shortly before the state machine has it.
    pub fn cluster(&self) -> Option<ClusterUuid> {
        self.0.peers.cluster()
    }

    /// Watches the latest Raft message that reached this node but was addressed to another disk UUID.
    pub fn watch_misaddressed_messages(&self) -> watch::Receiver<Option<MisaddressedMessage>> {
        self.0.peers.last_misaddressed_message.subscribe()
    }

    /// Proposes an encoded command and returns the encoded reply.
    ///
    /// # Errors
    /// [`ProposeError`] if no leader responded in time.
    pub async fn propose_bytes(&self, command: Bytes, timeout: Duration) -> Result<Bytes, ProposeError> {
        if let Some(fork) = &self.1 {
            return fork.apply(&command);
        }
        let (_, reply) = self
            .run_on_runtime(move |shared| async move { shared.propose(command, timeout).await })
            .await??;
        Ok(reply)
    }

    /// Waits until [`RaftGroupHandle::state`] includes every change acknowledged on any node before this call.
    ///
    /// # Errors
    /// [`ProposeError`] if no leader with a majority responded in time.
    pub async fn read_barrier(&self, timeout: Duration) -> Result<(), ProposeError> {
        if let Some(fork) = &self.1 {
            return fork.barrier.clone();
        }
        self.run_on_runtime(move |shared| async move { shared.read_barrier(timeout).await }).await?
    }

    pub fn status(&self) -> RaftStatus {
        let version = self.0.store.published_state.latest_state();
        let applied_index = version.last_applied_id.map(|id| id.index);
        let to_node_id = |id: u64| u32::try_from(id).ok().map(NodeId);
        let voters = version.membership.voter_ids().filter_map(to_node_id).collect();
        let learners = version.membership.membership().non_write_voter_ids().filter_map(to_node_id).collect();
        let is_joint_consensus = version.membership.membership().get_joint_config().len() > 1;
        let Some(raft) = self.0.running_raft() else {
            return RaftStatus {
                node: self.0.config.node,
                role: RaftRole::Stopped,
                leader: None,
                term: 0,
                last_log_index: None,
                applied_index,
                snapshot_index: None,
                voters,
                learners,
                is_joint_consensus,
            };
        };
        // Clone the metrics immediately, because a borrow of the watch channel blocks the Raft core.
        let metrics = raft.metrics().borrow_watched().clone();
        RaftStatus {
            node: self.0.config.node,
            role: match metrics.state {
                ServerState::Leader => RaftRole::Leader,
                ServerState::Follower => RaftRole::Follower,
                ServerState::Candidate => RaftRole::Candidate,
                ServerState::Learner => RaftRole::Learner,
                ServerState::Shutdown => RaftRole::Stopped,
            },
            leader: metrics.current_leader.and_then(|id| u32::try_from(id).ok().map(NodeId)),
            term: metrics.current_term,
            last_log_index: metrics.last_log_index,
            applied_index,
            snapshot_index: metrics.snapshot.map(|id| id.index),
            voters,
            learners,
            is_joint_consensus,
        }
    }

    /// Stops only Raft, for tests. The state stays readable.
    pub async fn stop(&self) {
        let _ = self.run_on_runtime(|shared| async move { shared.stop().await }).await;
    }

    /// Restarts Raft after [`RaftGroupHandle::stop`].
    ///
    /// # Errors
    /// [`RaftStartError`] if Raft rejects its storage.
    pub async fn start(&self) -> Result<(), RaftStartError> {
        self.run_on_runtime(|shared| async move { shared.start().await })
            .await
            .map_err(|error| RaftStartError::Raft(error.to_string()))?
    }

    /// Runs `work` on the group's runtime.
    pub(super) async fn run_on_runtime<T, F>(
        &self,
        work: impl FnOnce(Arc<SharedGroupState<M>>) -> F,
    ) -> Result<T, ProposeError>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let task = self.0.runtime.spawn(work(Arc::clone(&self.0)));
        task.await.map_err(|_| ProposeError::Stopped { group_name: M::RAFT_GROUP_NAME })
    }
}

impl RaftGroupHandle<Catalog> {
    /// Proposes a command through the leader, retrying while there is none. On return the local state includes it. A
    /// repeated [`catalog::RequestId`] gets the recorded reply.
    ///
    /// # Errors
    /// [`ProposeError`] if no leader responded in time. A command that the catalog rejects is reported in the
    /// [`Reply`].
    pub async fn propose(&self, command: Command, timeout: Duration) -> Result<Reply, ProposeError> {
        Ok(self.propose_with_index(command, timeout).await?.0)
    }

    /// Like [`RaftGroupHandle::propose`], and also returns the number of log entries up to and including the command, for
    /// [`RaftGroupHandle::wait_for_propagation`].
    ///
    /// # Errors
    /// As [`RaftGroupHandle::propose`].
    pub async fn propose_with_index(
        &self,
        command: Command,
        timeout: Duration,
    ) -> Result<(Reply, u64), ProposeError> {
        let command = command.to_bytes();
        if let Some(fork) = &self.1 {
            return Ok((catalog::reply_from_bytes(&fork.apply(&command)?)?, 0));
        }
        let (index, reply) = self
            .run_on_runtime(move |shared| async move { shared.propose(command, timeout).await })
            .await??;
        Ok((catalog::reply_from_bytes(&reply)?, index + 1))
    }

    /// Bootstraps the cluster: makes the founders the voters, and commits `command`, which must be a `BootstrapCluster`, as the
    /// first command.
    ///
    /// Call this on the founder with the lowest id, once that node has contacted all other founders. After a crash,
    /// call it again until the state has a cluster UUID. Such a retry must pass either the same `BootstrapCluster`, or one with
    /// the UUID from [`RaftGroupHandle::cluster`].
    ///
    /// # Errors
    /// [`BootstrapError`] if this node is not a founder, the store fails, no quorum responds or the command is
    /// rejected.
    pub async fn bootstrap(&self, command: Command, timeout: Duration) -> Result<(), BootstrapError> {
        let CatalogChange::BootstrapCluster(genesis) = &command.change else {
            return Err(BootstrapError::NotAFounder { node: self.0.config.node });
        };
        let cluster = genesis.cluster;
        if self.state().cluster() == Some(cluster) {
            return Ok(());
        }
        let config = &self.0.config;
        if !genesis.founders.iter().any(|node| node.id == config.node && node.disk == config.disk) {
            return Err(BootstrapError::NotAFounder { node: config.node });
        }
        // Apply the bootstrap command to an empty catalog first, so that the Raft group is not initialised if the
        // command is invalid.
        let dry_run_command =
            Command::new(meridian_types::Timestamp(0), CatalogChange::BootstrapCluster(genesis.clone()));
        Catalog::default().apply(dry_run_command)?;
        let founders = genesis.founders.iter().map(|node| (node.id, node.peer_address.clone())).collect();
        self.run_on_runtime(move |shared| async move { initialize_raft(&shared, cluster, founders).await })
            .await??;
        match self.propose(command, timeout).await? {
            Ok(_) => Ok(()),
            Err(error)
                if error.code == CatalogErrorCode::AlreadyFounded
                    && self.state().cluster() == Some(cluster) =>
            {
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl RaftGroupHandle<Placement> {
    /// Bootstraps the region's placement, with the listed nodes as voters.
    ///
    /// Call this method after the cluster is bootstrapped, and again after a crash if the placement is still not
    /// bootstrapped. Several nodes may call it, provided that they list the same nodes.
    ///
    /// # Errors
    /// A [`BootstrapError`], for example if this node is not one of the listed nodes.
    pub async fn bootstrap(
        &self,
        bootstrap: placement::BootstrapPlacement,
        timeout: Duration,
    ) -> Result<(), BootstrapError> {
        if self.state().region_info().is_some() {
            return Ok(());
        }
        let config = &self.0.config;
        if !bootstrap.nodes.iter().any(|node| node.node == config.node && node.disk == config.disk) {
            return Err(BootstrapError::NotAFounder { node: config.node });
        }
        let cluster = bootstrap.cluster;
        // Validate the bootstrap change on an empty placement first, so that Raft's voters are not initialised for an
        // invalid change.
        Placement::default().apply_change(placement::PlacementChange::Bootstrap(bootstrap.clone()))?;
        let members = bootstrap.nodes.iter().map(|node| (node.node, node.peer_address.clone())).collect();
        self.run_on_runtime(move |shared| async move { initialize_raft(&shared, cluster, members).await })
            .await??;
        let command = placement::Command { changes: vec![placement::PlacementChange::Bootstrap(bootstrap)] };
        let reply = self.propose_bytes(command.to_bytes(), timeout).await?;
        let outcomes = placement::reply_from_bytes(&reply).map_err(ProposeError::from)?;
        match outcomes.into_iter().next() {
            Some(Err(error)) if error.code != placement::PlacementErrorCode::AlreadyFounded => {
                Err(error.into())
            }
            _ => Ok(()),
        }
    }
}

/// Initialises Raft with the founders as voters, unless it is already initialised.
async fn initialize_raft<M: StateMachine>(
    shared: &SharedGroupState<M>,
    cluster: ClusterUuid,
    founders: Vec<(NodeId, String)>,
) -> Result<(), BootstrapError> {
    shared.store.bind_to_cluster(cluster)?;
    let members: BTreeMap<u64, BasicNode> =
        founders.into_iter().map(|(node, addr)| (u64::from(node.0), BasicNode { addr })).collect();
    let Some(raft) = shared.running_raft() else {
        return Err(ProposeError::Stopped { group_name: M::RAFT_GROUP_NAME }.into());
    };
    match raft.initialize(members).await {
        // `NotAllowed` means that a process that crashed during bootstrap already initialised Raft.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(BootstrapError::Raft(error.to_string())),
    }
}
