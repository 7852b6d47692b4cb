//! Inspects a group's files offline, for diagnosing a node that does not start.
//!
//! It reports the extent of the log and the state that a start would recover. It never modifies a file, so another
//! process may own the directory.

use std::path::Path;
use std::sync::Arc;

use meridian_types::{DiskUuid, NodeId};

use super::anchor::Anchor;
use super::disk::Disk;
use super::error::StoreError;
use super::open::{Member, read, refuse_without_anchor};
use super::published::count;
use crate::machine::Machine;

/// The contents of a group's directory.
#[derive(Clone, Debug)]
pub struct StoredGroup<M> {
    /// The state that a start would recover.
    pub machine: Arc<M>,
    /// The term of this node's last vote.
    pub term: u64,
    /// Number of entries ever appended to the log, including purged ones.
    pub entries: u64,
    /// Number of entries that were purged because a snapshot covers them.
    pub purged: u64,
    /// Number of entries applied to the state.
    pub applied: u64,
}

impl<M: Machine> StoredGroup<M> {
    /// Reads a group's directory. `None` if the store has not been created yet.
    ///
    /// # Errors
    /// Fails whenever a start would reject the directory.
    pub fn read(dir: &Path, node: NodeId, disk: DiskUuid) -> Result<Option<Self>, StoreError> {
        let Some(anchor) = Anchor::peek(&Disk::anchor_path(dir))? else {
            refuse_without_anchor::<M>(dir)?;
            return Ok(None);
        };
        let scanned = read::<M>(dir, Member { node, disk }, &anchor)?;
        Ok(Some(Self {
            machine: scanned.version.machine,
            term: anchor.vote.map_or(0, |vote| vote.term),
            entries: count(scanned.last.as_ref()),
            purged: count(scanned.purged.as_ref()),
            applied: count(scanned.version.applied.as_ref()),
        }))
    }
}
