//! Starts and stops a group's Raft instance, which can be restarted on the same store. The applied state stays readable
//! while Raft is stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use arc_swap::ArcSwapOption;
use meridian_types::{NodeId, RegionId, StreamId};
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _, StorageHelper};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Semaphore};

use super::RaftStartError;
use super::config::{FatalErrorHandler, RaftGroupConfig};
use super::network::RaftPeerFactory;
use super::peers::{PeerChannels, RaftPeers, RollbackPhase};
use crate::machine::StateMachine;
use crate::raft::{TypeConfig, Vote};
use crate::store::{RaftStore, StateMachineStore};

pub(super) type GroupRaft<M> = Raft<TypeConfig, StateMachineStore<M>>;

/// State shared by all handles of a group.
pub(super) struct SharedGroupState<M: StateMachine> {
    pub config: RaftGroupConfig,
    pub store: RaftStore<M>,
    pub peers: Arc<RaftPeers<M>>,
    pub runtime: Handle,
    /// Allows one incoming snapshot at a time, because each is buffered in memory.
    pub snapshot_install_permit: Semaphore,
    /// The leader whose append was last accepted, and when. Tracked here because Raft's own metrics keep naming a dead
    /// leader until a later vote, which may never come.
    pub last_leader_contact: parking_lot::Mutex<Option<(NodeId, Instant)>>,
    pub read_lease: parking_lot::Mutex<ReadLease>,
    /// Each remote node's latest grant. Only the catalog's group has any.
    pub home_lease_grants: parking_lot::Mutex<BTreeMap<NodeId, HomeLeaseGrant>>,
    /// The latest period in which the home lease had no gap. `None` until a global group needs the lease.
    pub home_lease_period: parking_lot::Mutex<Option<Range<tokio::time::Instant>>>,
    pub accepts_leadership: AtomicBool,
    on_fatal: FatalErrorHandler,
    running_raft: ArcSwapOption<RunningRaft<M>>,
    lifecycle_lock: Mutex<()>,
}

/// The state of this node's read lease: when the lease expires, and whether the latest renewal failed.
#[derive(Default)]
pub(super) struct ReadLease {
    pub expires_at: Option<tokio::time::Instant>,
    /// If the latest lease renewal failed, the Raft term in which that renewal began.
    pub renewal_failed_in_term: Option<u64>,
}

/// A remote node's response to a request for the home lease.
pub(super) struct HomeLeaseGrant {
    pub region: RegionId,
    pub requested_at: tokio::time::Instant,
    /// The streams that the grant excludes, because their home is leaving or has left this node's region.
    pub moved_streams: BTreeSet<StreamId>,
}

struct RunningRaft<M: StateMachine> {
    raft: GroupRaft<M>,
    /// Set before Raft is stopped deliberately.
    is_stopping: Arc<AtomicBool>,
}

impl<M: StateMachine> SharedGroupState<M> {
    pub(super) fn new(
        config: RaftGroupConfig,
        store: RaftStore<M>,
        channels: Arc<dyn PeerChannels>,
        on_fatal: FatalErrorHandler,
        runtime: Handle,
    ) -> Arc<Self> {
        let peers = Arc::new(RaftPeers::new(
            config.node_identity(),
            config.group_generation,
            channels,
            store.clone(),
            Arc::clone(&config.disk_progress),
        ));
        peers.set_rollback_phase(config.rollback_marker_file().exists().then_some(RollbackPhase::Surveying));
        Arc::new(Self {
            config,
            store,
            peers,
            runtime,
            snapshot_install_permit: Semaphore::new(1),
            last_leader_contact: parking_lot::Mutex::new(None),
            read_lease: parking_lot::Mutex::default(),
            home_lease_grants: parking_lot::Mutex::default(),
            home_lease_period: parking_lot::Mutex::default(),
            accepts_leadership: AtomicBool::new(true),
            on_fatal,
            running_raft: ArcSwapOption::empty(),
            lifecycle_lock: Mutex::new(()),
        })
    }

    /// Returns the Raft instance, or `None` if it is stopped.
    pub(super) fn running_raft(&self) -> Option<GroupRaft<M>> {
        self.running_raft.load().as_ref().map(|session| session.raft.clone())
    }

    /// Restarts Raft with at least the given vote. Returns `false` if Raft is stopped or fails.
    pub(super) async fn restart_with_min_vote(self: &Arc<Self>, vote: Vote) -> bool {
        let _guard = self.lifecycle_lock.lock().await;
        if self.running_raft.load().is_none() {
            return false;
        }
        self.stop_while_locked().await;
        let mut log = self.store.log_store();
        let saved = match log.read_vote().await {
            Ok(Some(stored)) if stored.leader_id >= vote.leader_id => Ok(()),
            Ok(_) => log.save_vote(&vote).await,
            Err(error) => Err(error),
        };
        let result = match saved {
            Ok(()) => Box::pin(self.start_while_locked()).await.map_err(|error| error.to_string()),
            Err(error) => Err(format!("cannot store the Raft vote: {error}")),
        };
        result.inspect_err(|reason| (self.on_fatal)(reason)).is_ok()
    }

    /// Starts Raft if it is stopped. Must run on the group's runtime.
    pub(super) async fn start(self: &Arc<Self>) -> Result<(), RaftStartError> {
        let _guard = self.lifecycle_lock.lock().await;
        self.start_while_locked().await
    }

    async fn start_while_locked(self: &Arc<Self>) -> Result<(), RaftStartError> {
        if self.running_raft.load().is_some() {
            return Ok(());
        }
        let config = Arc::new(self.config.to_openraft_config(M::RAFT_GROUP_NAME)?);
        let id = u64::from(self.config.node.0);
        let (mut log, mut machine) = (self.store.log_store(), self.store.state_machine_store());
        // Recovery may write. Run it before writes start to wait for disk space, because `Raft::new` cannot be stopped.
        let state = StorageHelper::new(&mut log, &mut machine)
            .with_id(id)
            .get_initial_state()
            .await
            .map_err(|error| RaftStartError::Raft(error.to_string()))?;
        let vote = *state.vote_ref();
        let voters = state.membership_state.effective().voter_ids().filter_map(|id| u32::try_from(id).ok());
        let voters: Vec<u32> = voters.collect();
        drop(state);
        let network = RaftPeerFactory::new(Arc::clone(&self.peers), self.config.min_election_timeout);
        self.store.files.waits_for_space.store(true, Ordering::SeqCst);
        let raft = Raft::new(id, config, network, log, machine)
            .await
            .map_err(|error| RaftStartError::Raft(error.to_string()))?;
        let is_stopping = Arc::new(AtomicBool::new(false));
        self.runtime.spawn(monitor_raft(raft.clone(), Arc::clone(&is_stopping), Arc::clone(&self.on_fatal)));
        self.running_raft.store(Some(Arc::new(RunningRaft { raft, is_stopping })));
        if vote.is_committed() && vote.leader_id.node_id == id && voters.contains(&self.config.node.0) {
            self.runtime.spawn(Arc::clone(self).regain_leadership(vote, voters));
        }
        Ok(())
    }

    /// Stops Raft. Must run on the group's runtime.
    pub(super) async fn stop(&self) {
        let _guard = self.lifecycle_lock.lock().await;
        self.stop_while_locked().await;
    }

    async fn stop_while_locked(&self) {
        if let Some(session) = self.running_raft.swap(None) {
            session.is_stopping.store(true, Ordering::SeqCst);
            self.store.files.waits_for_space.store(false, Ordering::SeqCst);
            if let Err(error) = session.raft.shutdown().await {
                tracing::warn!(group = M::RAFT_GROUP_NAME, %error, "Raft did not shut down cleanly");
            }
        }
    }

    /// Marks Raft as stopping, so that the imminent runtime shutdown is not reported as a failure.
    pub(super) fn mark_stopping(&self) {
        if let Some(session) = self.running_raft.swap(None) {
            session.is_stopping.store(true, Ordering::SeqCst);
        }
    }
}

/// Logs each new leader, and calls `on_fatal` to end the process if Raft fails.
async fn monitor_raft<M: StateMachine>(
    raft: GroupRaft<M>,
    stopping: Arc<AtomicBool>,
    on_fatal: FatalErrorHandler,
) {
    let mut metrics = raft.metrics();
    drop(raft);
    let mut logged_leader = None;
    let reason = loop {
        // Copy the values immediately, because a borrow of the metrics watch channel blocks the Raft core.
        let (running_state, leader, term) = {
            let metrics = metrics.borrow_watched();
            (metrics.running_state.clone(), metrics.current_leader, metrics.current_term)
        };
        if let Some(leader) = leader
            && logged_leader.replace((leader, term)) != Some((leader, term))
        {
            tracing::info!(group = M::RAFT_GROUP_NAME, leader, term, "Raft leader elected");
        }
        match running_state {
            Ok(()) => {}
            Err(Fatal::Stopped) => break "it stopped unexpectedly".to_owned(),
            Err(fatal) => break fatal.to_string(),
        }
        if metrics.changed().await.is_err() {
            break "its core task has exited".to_owned();
        }
    };
    if !stopping.load(Ordering::SeqCst) {
        on_fatal(&reason);
    }
}
