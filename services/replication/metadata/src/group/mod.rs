//! A Raft group on this node: openraft behind a small interface, on a dedicated runtime so that other load cannot
//! starve its heartbeats.
//!
//! The latest applied state can be read at any time, whatever Raft is doing. Publishing, subscribing and mirroring must
//! never wait for the group. A failure of Raft or its storage ends the process.

mod config;
mod disk_progress;
mod fork;
mod former_leader;
mod handle;
mod home_lease;
mod lease;
mod membership;
mod misaddressed;
mod network;
mod peers;
mod propagation;
mod propose;
mod quorum_status;
mod rollback;
mod server;
mod session;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::runtime::Runtime;

pub use config::{FatalErrorHandler, RaftGroupConfig, aborting_fatal_error_handler};
pub use disk_progress::DiskProgress;
pub use handle::{CatalogHandle, PlacementHandle, RaftGroupHandle, RaftRole, RaftStatus};
pub use lease::StaleStateError;
pub use membership::DesiredMembersFn;
pub use misaddressed::MisaddressedMessage;
pub use peers::{ConnectError, PeerChannels};
pub use propose::{BootstrapError, ProposeError};
pub use server::{RaftRouter, RaftServer};

use crate::catalog::Catalog;
use crate::machine::StateMachine;
use crate::placement::Placement;
use crate::store::{RaftStore, StoreError};
use session::SharedGroupState;

/// The Raft group that replicates the catalog.
pub type CatalogGroup = RaftGroup<Catalog>;
/// The Raft group that replicates a region's placement.
pub type PlacementGroup = RaftGroup<Placement>;

/// How long to wait for the runtime's remaining tasks on close.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// An error from starting a group.
#[derive(Debug, thiserror::Error)]
pub enum RaftStartError {
    /// The stored data is invalid, or the disk failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The settings are inconsistent.
    #[error("invalid Raft settings: {0}")]
    InvalidConfig(String),
    /// The runtime's threads could not be spawned.
    #[error("cannot start Raft threads: {0}")]
    SpawnThreads(std::io::Error),
    /// openraft failed to start.
    #[error("cannot start Raft: {0}")]
    Raft(String),
}

/// A running Raft group. Dropping it stops Raft abruptly, like a crash; [`RaftGroup::close`] stops it gracefully.
pub struct RaftGroup<M: StateMachine> {
    shared: Arc<SharedGroupState<M>>,
    runtime: Option<Runtime>,
}

// The two `start` functions are neither generic nor `async`, so that openraft's generic code is compiled in this crate,
// which development builds optimise. Compiled in the caller's crate, it takes half of the API tests' CPU time.
impl CatalogGroup {
    /// Opens the store and starts Raft. The state is readable on return, even without a quorum.
    ///
    /// `on_fatal` is called once if Raft or its storage fails. It must end the process, as
    /// [`aborting_fatal_error_handler`] does, because the disk's contents are then unknown.
    ///
    /// # Errors
    /// [`RaftStartError`]. The stored data is then unchanged.
    pub fn start(
        config: RaftGroupConfig,
        channels: Arc<dyn PeerChannels>,
        on_fatal: FatalErrorHandler,
    ) -> BoxFuture<'static, Result<Self, RaftStartError>> {
        Box::pin(Self::open_and_start(config, channels, on_fatal))
    }
}

impl PlacementGroup {
    /// Starts a region's placement group, like [`CatalogGroup::start`].
    ///
    /// # Errors
    /// [`RaftStartError`]. The stored data is then unchanged.
    pub fn start(
        config: RaftGroupConfig,
        channels: Arc<dyn PeerChannels>,
        on_fatal: FatalErrorHandler,
    ) -> BoxFuture<'static, Result<Self, RaftStartError>> {
        Box::pin(Self::open_and_start(config, channels, on_fatal))
    }
}

impl<M: StateMachine> RaftGroup<M> {
    async fn open_and_start(
        config: RaftGroupConfig,
        channels: Arc<dyn PeerChannels>,
        on_fatal: FatalErrorHandler,
    ) -> Result<Self, RaftStartError> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(config.worker_threads.max(2))
            .thread_name(format!("raft-{}", M::RAFT_GROUP_NAME))
            .enable_all()
            .build()
            .map_err(RaftStartError::SpawnThreads)?;
        let runtime_handle = runtime.handle().clone();
        // The guard shuts the runtime down in the background if opening the store fails.
        let mut runtime_guard = RuntimeGuard(Some(runtime));
        let result = runtime_handle
            .spawn(async move {
                let store = RaftStore::<M>::open(&config.dir, config.node_identity())?;
                let runtime = tokio::runtime::Handle::current();
                let shared = SharedGroupState::new(config, store, channels, on_fatal, runtime);
                if let Err(error) = shared.start().await {
                    shared.store.files.close();
                    return Err(error);
                }
                shared.runtime.spawn(Arc::clone(&shared).recover_from_rollback());
                Ok(shared)
            })
            .await
            .map_err(|error| RaftStartError::Raft(error.to_string()))?;
        Ok(Self { shared: result?, runtime: runtime_guard.0.take() })
    }

    /// Returns a handle that is cheap to clone and usable on any runtime.
    pub fn handle(&self) -> RaftGroupHandle<M> {
        RaftGroupHandle::new(Arc::clone(&self.shared))
    }

    /// Returns the server for the other nodes' Raft RPCs.
    pub fn server(&self) -> RaftServer<M> {
        RaftServer::new(self.handle())
    }

    /// Stops Raft and closes the files. Existing handles can still read the last applied state.
    pub async fn close(mut self) {
        self.handle().stop().await;
        self.shared.store.files.close();
        if let Some(runtime) = self.runtime.take() {
            let _ = tokio::task::spawn_blocking(move || runtime.shutdown_timeout(SHUTDOWN_TIMEOUT)).await;
        }
    }
}

impl<M: StateMachine> Drop for RaftGroup<M> {
    fn drop(&mut self) {
        self.shared.mark_stopping();
        drop(RuntimeGuard(self.runtime.take()));
    }
}

/// Shuts the runtime down in the background when dropped, because dropping a runtime directly in an async context
/// panics.
struct RuntimeGuard(Option<Runtime>);

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
