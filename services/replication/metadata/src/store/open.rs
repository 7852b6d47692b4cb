//! Opens a Raft group's files on disk. Everything is read and validated before anything is written.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use meridian_types::{ClusterUuid, DiskUuid, NodeId};
use meridian_wire::v1::RaftAnchor;
use rocksdb::DB;
use uuid::Uuid;

use super::anchor::{AnchorFile, sync_parent_dir};
use super::codec::{LAST_PURGED_ID_KEY, decode_entry, decode_last_purged_id};
use super::disk::{
    LogWriterState, RaftGroupFiles, check_wal_files, db_options, log_entries_from, rocksdb_error,
    run_blocking,
};
use super::error::StoreError;
use super::log::LogStore;
use super::machine::{StateMachineStore, apply_entry};
use super::published::{AppliedState, PublishedState, entry_count_through};
use super::snapshots::read_snapshot_file;
use crate::machine::StateMachine;
use crate::raft::{LogId, StoredMembership, log_id_from_wire, vote_from_wire};

/// A node and its disk. Identifies the owner of a store and the sender of Raft messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeIdentity {
    pub node: NodeId,
    pub disk: DiskUuid,
}

/// One group's storage on one node.
pub(crate) struct RaftStore<M> {
    pub files: Arc<RaftGroupFiles>,
    pub published_state: Arc<PublishedState<M>>,
}

impl<M> Clone for RaftStore<M> {
    fn clone(&self) -> Self {
        Self { files: Arc::clone(&self.files), published_state: Arc::clone(&self.published_state) }
    }
}

impl<M: StateMachine> RaftStore<M> {
    /// Opens the store in `dir`, creating it if needed, and recovers the applied state.
    pub(crate) fn open(dir: &Path, owner: NodeIdentity) -> Result<Self, StoreError> {
        fs::create_dir_all(RaftGroupFiles::snapshot_dir(dir)).map_err(StoreError::io(dir))?;
        match AnchorFile::open(&RaftGroupFiles::anchor_path(dir))? {
            Some(anchor) => Self::reopen(dir, owner, anchor),
            None => Self::create(dir, owner),
        }
    }

    fn create(dir: &Path, owner: NodeIdentity) -> Result<Self, StoreError> {
        check_log_is_empty::<M>(dir)?;
        let log_dir = RaftGroupFiles::log_dir(dir);
        let db = DB::open(&db_options(true), &log_dir).map_err(|e| rocksdb_error(dir, &e))?;
        let anchor = AnchorFile::create(
            &RaftGroupFiles::anchor_path(dir),
            RaftAnchor {
                group: M::RAFT_GROUP_NAME.to_owned(),
                node: owner.node.0,
                disk_uuid: owner.disk.to_string(),
                ..RaftAnchor::default()
            },
        )?;
        // The directory itself must be durable, or a vote stored in it could be lost.
        sync_parent_dir(dir)?;
        let writer = LogWriterState { anchor, last_log_id: None, last_purged_id: None };
        let version = AppliedState {
            state_machine: Arc::new(M::default()),
            last_applied_id: None,
            membership: StoredMembership::default(),
        };
        Ok(Self {
            files: Arc::new(RaftGroupFiles::new(dir.to_owned(), db, writer)),
            published_state: Arc::new(PublishedState::new(version)),
        })
    }

    fn reopen(dir: &Path, owner: NodeIdentity, anchor: AnchorFile) -> Result<Self, StoreError> {
        let recovered_state = read_store::<M>(dir, owner, anchor.anchor())?;
        // Reopen the log for writing to make its entries durable, because they may exist only in the page cache. When
        // RocksDB opens for writing, it flushes the entries to an SST file and writes a new manifest.
        let db =
            DB::open(&db_options(false), RaftGroupFiles::log_dir(dir)).map_err(|e| rocksdb_error(dir, &e))?;
        anchor.rewrite_slots()?;
        let writer = LogWriterState {
            anchor,
            last_log_id: recovered_state.last_log_id,
            last_purged_id: recovered_state.last_purged_id,
        };
        Ok(Self {
            files: Arc::new(RaftGroupFiles::new(dir.to_owned(), db, writer)),
            published_state: Arc::new(PublishedState::new(recovered_state.applied_state)),
        })
    }

    pub(crate) fn log_store(&self) -> LogStore {
        LogStore::new(Arc::clone(&self.files))
    }

    pub(crate) fn state_machine_store(&self) -> StateMachineStore<M> {
        StateMachineStore::new(Arc::clone(&self.files), Arc::clone(&self.published_state))
    }

    /// The UUID of the cluster that this store belongs to. It is known before the cluster's first command is applied.
    pub(crate) fn cluster(&self) -> Option<ClusterUuid> {
        Uuid::parse_str(&self.files.lock_writer_state().anchor.anchor().cluster_uuid).ok().map(ClusterUuid)
    }

    /// Binds the store to a cluster permanently.
    pub(crate) fn bind_to_cluster(&self, cluster: ClusterUuid) -> Result<(), StoreError> {
        run_blocking(|| {
            let mut writer = self.files.lock_writer_state();
            let stored_cluster_uuid = writer.anchor.anchor().cluster_uuid.clone();
            if !stored_cluster_uuid.is_empty() && stored_cluster_uuid != cluster.to_string() {
                return Err(StoreError::WrongOwner {
                    path: self.files.dir.clone(),
                    found_owner: format!("cluster {stored_cluster_uuid}"),
                    expected_owner: format!("cluster {cluster}"),
                });
            }
            writer.anchor.update(|anchor| anchor.cluster_uuid = cluster.to_string())
        })
    }

    /// Whether Raft has ever written a log entry, a vote or a snapshot to this store.
    pub(crate) fn is_initialized(&self) -> bool {
        let writer = self.files.lock_writer_state();
        let anchor = writer.anchor.anchor();
        writer.last_log_id.is_some() || anchor.vote.is_some() || anchor.snapshot.is_some()
    }
}

/// Checks that the Raft log is empty in a directory that has no anchor file (the record of the vote and log extent). A
/// crash while the store is being created leaves an empty log, so any log entry means that the anchor file was lost.
pub(super) fn check_log_is_empty<M: StateMachine>(dir: &Path) -> Result<(), StoreError> {
    let log_dir = RaftGroupFiles::log_dir(dir);
    if log_dir.join("CURRENT").exists() {
        check_wal_files(&log_dir)?;
        let db = DB::open_for_read_only(&db_options(false), &log_dir, false)
            .map_err(|e| rocksdb_error(dir, &e))?;
        if replay_log::<M>(dir, &db, &RaftAnchor::default())?.has_log() {
            return Err(StoreError::damaged(
                RaftGroupFiles::anchor_path(dir),
                "it is missing, but the log is not empty",
            ));
        }
    }
    Ok(())
}

/// Reads and validates the whole store without modifying it.
pub(super) fn read_store<M: StateMachine>(
    dir: &Path,
    owner: NodeIdentity,
    anchor: &RaftAnchor,
) -> Result<RecoveredState<M>, StoreError> {
    check_store_owner::<M>(dir, owner, anchor)?;
    let log_dir = RaftGroupFiles::log_dir(dir);
    if !log_dir.join("CURRENT").exists() {
        return Err(StoreError::damaged(log_dir, "it is missing"));
    }
    check_wal_files(&log_dir)?;
    // Open read-only, because a normal open would discard unreadable data.
    let db = DB::open_for_read_only(&db_options(false), &log_dir, false)
        .map_err(|error| StoreError::damaged(&log_dir, error.to_string()))?;
    replay_log::<M>(dir, &db, anchor)
}

fn check_store_owner<M: StateMachine>(
    dir: &Path,
    owner: NodeIdentity,
    anchor: &RaftAnchor,
) -> Result<(), StoreError> {
    let wrong_owner_error = |found_owner: String, expected_owner: String| {
        Err(StoreError::WrongOwner { path: PathBuf::from(dir), found_owner, expected_owner })
    };
    if anchor.group != M::RAFT_GROUP_NAME {
        return wrong_owner_error(
            format!("the group {}", anchor.group),
            format!("the group {}", M::RAFT_GROUP_NAME),
        );
    }
    if anchor.node != owner.node.0 || anchor.disk_uuid != owner.disk.to_string() {
        return wrong_owner_error(
            format!("node {} on disk {}", anchor.node, anchor.disk_uuid),
            format!("node {} on disk {}", owner.node, owner.disk),
        );
    }
    Ok(())
}

/// The state recovered from the anchor, snapshot and log.
pub(super) struct RecoveredState<M> {
    pub last_log_id: Option<LogId>,
    pub last_purged_id: Option<LogId>,
    pub applied_state: AppliedState<M>,
}

impl<M> RecoveredState<M> {
    fn has_log(&self) -> bool {
        self.last_log_id.is_some() || self.last_purged_id.is_some()
    }
}

/// Reads the whole Raft log, checks that it has every entry that the anchor file requires, and applies the committed
/// entries.
fn replay_log<M: StateMachine>(
    dir: &Path,
    db: &DB,
    anchor: &RaftAnchor,
) -> Result<RecoveredState<M>, StoreError> {
    let log_dir = RaftGroupFiles::log_dir(dir);
    let damaged_error = |detail: String| StoreError::damaged(&log_dir, detail);
    if let Some(vote) = &anchor.vote {
        vote_from_wire(Some(vote)).map_err(|e| StoreError::damaged(RaftGroupFiles::anchor_path(dir), e.0))?;
    }
    let required_last_id = anchor.last_log_id.as_ref().map(log_id_from_wire);
    let committed_id = anchor.committed.as_ref().map(log_id_from_wire);
    let snapshot_id = anchor.snapshot.as_ref().map(log_id_from_wire);
    let last_purged_id = match db.get(LAST_PURGED_ID_KEY).map_err(|e| rocksdb_error(dir, &e))? {
        Some(bytes) => Some(decode_last_purged_id(&log_dir, &bytes)?),
        None => None,
    };
    if last_purged_id > snapshot_id {
        return Err(damaged_error(format!(
            "Raft log entries are missing: the log starts after entry {last_purged_id:?}, but the \
             snapshot ends earlier, at entry {snapshot_id:?}"
        )));
    }

    let newer_version_error = |detail: crate::machine::UnsupportedDataError| StoreError::NewerVersion {
        path: log_dir.clone(),
        detail: detail.0,
    };
    let (mut state_machine, mut last_applied_id, mut membership) = match snapshot_id {
        Some(id) => {
            let snapshot = read_snapshot_file(dir, &id)?;
            let state_machine = M::restore(&snapshot.snapshot).map_err(newer_version_error)?;
            (state_machine, Some(id), snapshot.meta.last_membership)
        }
        None => (M::default(), None, StoredMembership::default()),
    };

    let mut last_log_id = last_purged_id;
    for item in log_entries_from(db, 0) {
        let (key, value) = item.map_err(|e| rocksdb_error(dir, &e))?;
        let entry = decode_entry(&log_dir, &key, &value)?;
        let id = entry.log_id;
        if id.index != entry_count_through(last_log_id.as_ref())
            || last_log_id.is_some_and(|last_log_id| last_log_id.leader_id > id.leader_id)
        {
            return Err(damaged_error(format!(
                "entries are missing between entry {last_log_id:?} and entry {id}"
            )));
        }
        for anchored_id in [required_last_id, committed_id].into_iter().flatten() {
            if anchored_id.index == id.index && anchored_id != id {
                return Err(damaged_error(format!("found entry {id} where {anchored_id} was expected")));
            }
        }
        if id.index >= entry_count_through(last_applied_id.as_ref())
            && id.index < entry_count_through(committed_id.as_ref())
        {
            apply_entry(&mut state_machine, &mut membership, &entry).map_err(newer_version_error)?;
            last_applied_id = Some(id);
        }
        last_log_id = Some(id);
    }
    if entry_count_through(last_log_id.as_ref()) < entry_count_through(required_last_id.as_ref()) {
        return Err(damaged_error(format!(
            "the log ends at entry {last_log_id:?}, but entry {required_last_id:?} was acknowledged"
        )));
    }
    if entry_count_through(last_applied_id.as_ref()) < entry_count_through(committed_id.as_ref()) {
        return Err(damaged_error(format!(
            "the log can be replayed only up to entry {last_applied_id:?}, but entry {committed_id:?} was committed"
        )));
    }
    Ok(RecoveredState {
        last_log_id,
        last_purged_id,
        applied_state: AppliedState { state_machine: Arc::new(state_machine), last_applied_id, membership },
    })
}
