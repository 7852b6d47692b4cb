//! Shares the latest applied state of a Raft state machine with readers, without ever blocking them.

use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::raft::{LogId, StoredMembership};

/// A version of the state machine and its position in the log.
pub(crate) struct AppliedState<M> {
    pub state_machine: Arc<M>,
    pub last_applied_id: Option<LogId>,
    pub membership: StoredMembership,
}

/// The latest version of the state, and a watch channel for newer ones.
pub(crate) struct PublishedState<M> {
    latest_state: ArcSwap<AppliedState<M>>,
    /// Number of applied log entries, which is the last applied index plus one.
    applied_entry_count: watch::Sender<u64>,
    /// Serialises updates: locked while the next version of the state is built.
    pub(super) update_lock: Mutex<()>,
}

impl<M> PublishedState<M> {
    pub(super) fn new(version: AppliedState<M>) -> Self {
        let applied_entry_count = watch::Sender::new(entry_count_through(version.last_applied_id.as_ref()));
        Self {
            latest_state: ArcSwap::from_pointee(version),
            applied_entry_count,
            update_lock: Mutex::new(()),
        }
    }

    pub(crate) fn latest_state(&self) -> Arc<AppliedState<M>> {
        self.latest_state.load_full()
    }

    pub(crate) fn watch_applied_entry_count(&self) -> watch::Receiver<u64> {
        self.applied_entry_count.subscribe()
    }

    pub(super) fn publish(&self, version: AppliedState<M>) {
        let applied_count = entry_count_through(version.last_applied_id.as_ref());
        self.latest_state.store(Arc::new(version));
        self.applied_entry_count.send_replace(applied_count);
    }
}

/// Returns the number of entries up to and including `id`.
pub(crate) fn entry_count_through(id: Option<&LogId>) -> u64 {
    id.map_or(0, |id| id.index + 1)
}
