//! Inspects a Raft group's files offline, to diagnose a node that does not start.
//!
//! The inspection reports the extent of the log and the state that the node would recover on starting. No file is
//! modified, so another process may be using the directory.

use std::path::Path;
use std::sync::Arc;

use meridian_types::{DiskUuid, NodeId};

use super::anchor::AnchorFile;
use super::disk::RaftGroupFiles;
use super::error::StoreError;
use super::open::{NodeIdentity, check_log_is_empty, read_store};
use super::published::entry_count_through;
use crate::machine::StateMachine;

/// The contents of a group's directory.
#[derive(Clone, Debug)]
pub struct StoredRaftGroup<M> {
    /// The state that the node would recover on starting.
    pub state_machine: Arc<M>,
    /// The Raft term of this node's last vote.
    pub term: u64,
    /// Number of entries ever appended to the log, including purged ones.
    pub appended_entry_count: u64,
    /// Number of entries that were purged because a snapshot covers them.
    pub purged_entry_count: u64,
    /// Number of entries applied to the state.
    pub applied_entry_count: u64,
}

impl<M: StateMachine> StoredRaftGroup<M> {
    /// Reads a Raft group's directory. Returns `None` if the store has not been created yet.
    ///
    /// # Errors
    /// Fails in the same cases in which a starting node would reject the directory.
    pub fn read(dir: &Path, node: NodeId, disk: DiskUuid) -> Result<Option<Self>, StoreError> {
        let Some(anchor) = AnchorFile::read_without_write_access(&RaftGroupFiles::anchor_path(dir))? else {
            check_log_is_empty::<M>(dir)?;
            return Ok(None);
        };
        let recovered = read_store::<M>(dir, NodeIdentity { node, disk }, &anchor)?;
        Ok(Some(Self {
            state_machine: recovered.applied_state.state_machine,
            term: anchor.vote.map_or(0, |vote| vote.term),
            appended_entry_count: entry_count_through(recovered.last_log_id.as_ref()),
            purged_entry_count: entry_count_through(recovered.last_purged_id.as_ref()),
            applied_entry_count: entry_count_through(recovered.applied_state.last_applied_id.as_ref()),
        }))
    }
}
