//! A group's files as they lie there, for people whose node does not start.
//!
//! In: a folder, whoever has it. Out: how far its log goes, and the machine as a start would have it. Must never change a file.

use std::path::Path;
use std::sync::Arc;

use meridian_types::{DiskUuid, NodeId};

use super::anchor::Anchor;
use super::disk::Disk;
use super::error::StoreError;
use super::open::{Member, read, refuse_without_anchor};
use super::published::count;
use crate::machine::Machine;

/// What a group's folder holds.
#[derive(Clone, Debug)]
pub struct StoredGroup<M> {
    /// The state.
    pub machine: Arc<M>,
    /// The term that this node has voted in last.
    pub term: u64,
    /// How many entries the log has had.
    pub entries: u64,
    /// How many of them a snapshot stands for, and are not kept.
    pub purged: u64,
    /// How many of them the state is made of.
    pub applied: u64,
}

impl<M: Machine> StoredGroup<M> {
    /// Reads the folder of a node's group. None: it has none yet, and a start makes it.
    ///
    /// # Errors
    /// Those for which a start would refuse it.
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
