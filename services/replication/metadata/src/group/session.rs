//! Starts and stops Raft sessions on one store. The state stays readable while Raft is stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use arc_swap::ArcSwapOption;
use meridian_types::NodeId;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Semaphore};

use super::StartError;
use super::config::{Config, FatalHandler};
use super::network::Network;
use super::peers::{PeerChannels, Peers};
use crate::machine::StateMachine;
use crate::raft::TypeConfig;
use crate::store::{StateMachineStore, Store};

pub(super) type GroupRaft<M> = Raft<TypeConfig, StateMachineStore<M>>;

/// State shared by all handles of a group.
pub(super) struct SharedGroupState<M: StateMachine> {
    pub config: Config,
    pub store: Store<M>,
    pub peers: Arc<Peers<M>>,
    pub runtime: Handle,
    /// Allows one incoming snapshot at a time, because each is buffered in memory.
    pub snapshot_install_permit: Semaphore,
    /// The leader whose append was last accepted, and when. Tracked here because Raft's own metrics keep naming a dead
    /// leader until a later vote, which may never come.
    pub last_leader_contact: parking_lot::Mutex<Option<(NodeId, Instant)>>,
    pub lease: parking_lot::Mutex<ReadLease>,
    pub accepts_leadership: AtomicBool,
    on_fatal: FatalHandler,
    session: ArcSwapOption<RaftSession<M>>,
    lifecycle_lock: Mutex<()>,
}

/// The state of this node's read lease: when the lease expires, and whether the latest renewal failed.
#[derive(Default)]
pub(super) struct ReadLease {
    pub expires_at: Option<tokio::time::Instant>,
    /// If the latest lease renewal failed, the Raft term in which that renewal began.
    pub renewal_failed_in_term: Option<u64>,
}

struct RaftSession<M: StateMachine> {
    raft: GroupRaft<M>,
    /// Set before Raft is stopped deliberately.
    stopping: Arc<AtomicBool>,
}

impl<M: StateMachine> SharedGroupState<M> {
    pub(super) fn new(
        config: Config,
        store: Store<M>,
        channels: Arc<dyn PeerChannels>,
        on_fatal: FatalHandler,
        runtime: Handle,
    ) -> Arc<Self> {
        let peers = Arc::new(Peers::new(config.node_identity(), config.generation, channels, store.clone()));
        Arc::new(Self {
            config,
            store,
            peers,
            runtime,
            snapshot_install_permit: Semaphore::new(1),
            last_leader_contact: parking_lot::Mutex::new(None),
            lease: parking_lot::Mutex::default(),
            accepts_leadership: AtomicBool::new(true),
            on_fatal,
            session: ArcSwapOption::empty(),
            lifecycle_lock: Mutex::new(()),
        })
    }

    /// Returns the Raft instance, or `None` if it is stopped.
    pub(super) fn running_raft(&self) -> Option<GroupRaft<M>> {
        self.session.load().as_ref().map(|session| session.raft.clone())
    }

    /// Starts Raft if it is stopped. Must run on the group's runtime.
    pub(super) async fn start(&self) -> Result<(), StartError> {
        let _guard = self.lifecycle_lock.lock().await;
        if self.session.load().is_some() {
            return Ok(());
        }
        let config = Arc::new(self.config.to_openraft_config(M::RAFT_GROUP_NAME)?);
        let network = Network::new(Arc::clone(&self.peers), self.config.min_election_timeout);
        let id = u64::from(self.config.node.0);
        let raft = Raft::new(id, config, network, self.store.log_store(), self.store.machine_store())
            .await
            .map_err(|error| StartError::Raft(error.to_string()))?;
        let is_stopping = Arc::new(AtomicBool::new(false));
        self.runtime.spawn(monitor_raft(raft.clone(), Arc::clone(&is_stopping), Arc::clone(&self.on_fatal)));
        self.session.store(Some(Arc::new(RaftSession { raft, stopping: is_stopping })));
        Ok(())
    }

    /// Stops Raft. Must run on the group's runtime.
    pub(super) async fn stop(&self) {
        let _guard = self.lifecycle_lock.lock().await;
        if let Some(session) = self.session.swap(None) {
            session.stopping.store(true, Ordering::SeqCst);
            if let Err(error) = session.raft.shutdown().await {
                tracing::warn!(group = M::RAFT_GROUP_NAME, %error, "Raft did not shut down cleanly");
            }
        }
    }

    /// Marks the session as stopping, so that the imminent runtime shutdown is not reported as a failure.
    pub(super) fn mark_stopping(&self) {
        if let Some(session) = self.session.swap(None) {
            session.stopping.store(true, Ordering::SeqCst);
        }
    }
}

/// Logs each new leader, and turns a failure of Raft into a failure of the process.
async fn monitor_raft<M: StateMachine>(
    raft: GroupRaft<M>,
    stopping: Arc<AtomicBool>,
    on_fatal: FatalHandler,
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
