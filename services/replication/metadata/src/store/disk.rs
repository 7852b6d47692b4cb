//! The files of one Raft group on one node: the RocksDB log, the snapshots and the anchor file. The anchor records the
//! vote and how far the log must reach, so that lost entries are detected. One lock serialises all writes.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_files::find_log_that_hangs_rocksdb;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use rocksdb::{DB, DBCompactionStyle, DBRecoveryMode, Options, WriteBatch, WriteOptions};
use tokio::runtime::{Handle, RuntimeFlavor};

use super::anchor::AnchorFile;
use super::codec::{
    KEY_AFTER_LOG_ENTRIES, decode_entry, encode_entry, encode_last_purged_id, log_entry_key,
    log_index_from_key,
};
use super::error::StoreError;
use crate::raft::{Entry, LogId, log_id_to_wire};

/// A small memtable keeps WAL replay at startup short.
const MEMTABLE_BYTES: usize = 8 * 1024 * 1024;
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Temporary file that tests for space before the log is reopened, because each failed open leaves files behind.
pub(super) const SPACE_PROBE_FILE: &str = "space-probe";
const SPACE_PROBE_BYTES: usize = 256 * 1024;

/// The open log, anchor and snapshot files of one Raft group.
pub(crate) struct RaftGroupFiles {
    /// The group's directory.
    pub(super) dir: PathBuf,
    db: RwLock<Option<DB>>,
    writer_state: Mutex<LogWriterState>,
    /// Whether a write ran out of space, and so may have left part of a record in the WAL.
    pub(super) needs_reopen: AtomicBool,
    /// Whether writes wait on a full disk. Set only while Raft is running, so that they never block a shutdown.
    pub(crate) waits_for_space: AtomicBool,
}

/// State guarded by the write lock.
pub(super) struct LogWriterState {
    pub anchor: AnchorFile,
    /// Id of the last entry, or the last purged id if the log is empty.
    pub last_log_id: Option<LogId>,
    pub last_purged_id: Option<LogId>,
}

/// Rejects WAL files with a kind of damage that would make RocksDB hang on opening.
pub(super) fn check_wal_files(log_dir: &Path) -> Result<(), StoreError> {
    match find_log_that_hangs_rocksdb(log_dir).map_err(StoreError::io(log_dir))? {
        Some(log) => Err(StoreError::damaged(log, "it contains a record of an unknown type")),
        None => Ok(()),
    }
}

impl RaftGroupFiles {
    pub(super) fn new(dir: PathBuf, db: DB, writer: LogWriterState) -> Self {
        Self {
            dir,
            db: RwLock::new(Some(db)),
            writer_state: Mutex::new(writer),
            needs_reopen: AtomicBool::new(false),
            waits_for_space: AtomicBool::new(false),
        }
    }

    /// The RocksDB directory.
    pub(super) fn log_dir(dir: &Path) -> PathBuf {
        dir.join("log")
    }

    pub(super) fn anchor_path(dir: &Path) -> PathBuf {
        dir.join("anchor")
    }

    pub(super) fn snapshot_dir(dir: &Path) -> PathBuf {
        dir.join("snapshots")
    }

    pub(super) fn lock_writer_state(&self) -> MutexGuard<'_, LogWriterState> {
        self.writer_state.lock()
    }

    /// Closes RocksDB and releases its directory lock. Later calls fail with [`StoreError::Closed`].
    pub(crate) fn close(&self) {
        let db = self.db.write().take();
        if let Some(db) = db {
            db.cancel_all_background_work(true);
        }
    }

    fn db(&self) -> Result<RwLockReadGuard<'_, Option<DB>>, StoreError> {
        let db = self.db.read();
        match db.is_some() {
            true => Ok(db),
            false => Err(StoreError::Closed),
        }
    }

    fn with_db<T>(&self, work: impl FnOnce(&DB) -> Result<T, rocksdb::Error>) -> Result<T, StoreError> {
        let db = self.db()?;
        let db = db.as_ref().ok_or(StoreError::Closed)?;
        work(db).map_err(|error| rocksdb_error(&self.dir, &error))
    }

    /// Repeats `write` while the disk is full, because openraft treats every storage error as fatal. No lock is held
    /// between attempts.
    pub(super) async fn retry_while_disk_full(
        &self,
        write: impl Fn() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut has_warned = false;
        loop {
            match write() {
                Err(error) if error.is_disk_full() && self.waits_for_space.load(Ordering::SeqCst) => {
                    if !has_warned {
                        tracing::warn!(%error, "a Raft write is waiting for disk space; free some space");
                    }
                    has_warned = true;
                }
                result => return result,
            }
            tokio::time::sleep(DISK_FULL_RETRY_INTERVAL).await;
        }
    }

    /// The caller must hold the write lock.
    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        if self.needs_reopen.load(Ordering::Relaxed) {
            self.reopen_log()?;
        }
        let mut options = WriteOptions::default();
        options.set_sync(true);
        let result = self.with_db(|db| db.write_opt(batch, &options));
        self.needs_reopen.store(result.as_ref().is_err_and(StoreError::is_disk_full), Ordering::Relaxed);
        result
    }

    /// Moves the WAL's complete records to a table file and starts a new WAL. RocksDB's own recovery does the same, but
    /// only every 5 s, and never after an exceeded quota.
    fn reopen_log(&self) -> Result<(), StoreError> {
        let probe_path = self.dir.join(SPACE_PROBE_FILE);
        let probe_result = fs::write(&probe_path, vec![1u8; SPACE_PROBE_BYTES]);
        let _ = fs::remove_file(&probe_path);
        probe_result.map_err(StoreError::io(probe_path))?;

        let to_store_error = |error: rocksdb::Error| rocksdb_error(&self.dir, &error);
        // Preallocation for the new WAL could take the space that the other new files need.
        let mut options =
            db_options(false).get_options_from_string("allow_fallocate=false").map_err(to_store_error)?;
        // Accept an incomplete last record, but no corruption, because the log is not compared with the anchor here.
        options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        let (mut db, log_dir) = (self.db.write(), Self::log_dir(&self.dir));
        drop(db.take().ok_or(StoreError::Closed)?);
        check_wal_files(&log_dir)?;
        let result = DB::open(&options, &log_dir).map(|reopened| *db = Some(reopened));
        if result.is_err() {
            // Keep the entries readable until the next attempt.
            *db = Some(DB::open_for_read_only(&options, &log_dir, false).map_err(to_store_error)?);
        }
        result.map_err(to_store_error)
    }

    /// Appends consecutive entries. The log and the anchor are synced on return.
    pub(super) fn append(&self, entries: &[Entry]) -> Result<(), StoreError> {
        let Some(last_id) = entries.last().map(|entry| entry.log_id) else { return Ok(()) };
        run_blocking(|| {
            let mut writer = self.lock_writer_state();
            let mut batch = WriteBatch::default();
            for entry in entries {
                batch.put(log_entry_key(entry.log_id.index), encode_entry(entry));
            }
            self.write(batch)?;
            writer.last_log_id = Some(last_id);
            writer.anchor.update(|anchor| anchor.last_log_id = Some(log_id_to_wire(&last_id)))
        })
    }

    /// Deletes the log entries after `last_kept_id`, or all entries if it is `None`.
    pub(super) fn truncate(&self, last_kept_id: Option<LogId>) -> Result<(), StoreError> {
        run_blocking(|| {
            let mut writer = self.lock_writer_state();
            let first_deleted_index = last_kept_id.map_or(0, |id| id.index + 1);
            if writer.last_log_id.is_none_or(|last_id| last_id.index < first_deleted_index) {
                return Ok(());
            }
            let new_last_id = last_kept_id.max(writer.last_purged_id);
            // Lower the last log id in the anchor file before deleting, so that a crash in between leaves extra
            // entries, never missing ones.
            writer.anchor.update(|anchor| anchor.last_log_id = new_last_id.as_ref().map(log_id_to_wire))?;
            let mut batch = WriteBatch::default();
            batch.delete_range(log_entry_key(first_deleted_index).as_slice(), KEY_AFTER_LOG_ENTRIES);
            self.write(batch)?;
            writer.last_log_id = new_last_id;
            Ok(())
        })
    }

    /// Deletes the log entries up to and including `purge_through`.
    pub(super) fn purge(&self, purge_through: LogId) -> Result<(), StoreError> {
        run_blocking(|| {
            let mut writer = self.lock_writer_state();
            if writer.last_purged_id.is_some_and(|purged| purged >= purge_through) {
                return Ok(());
            }
            let mut batch = WriteBatch::default();
            batch
                .delete_range(log_entry_key(0).as_slice(), log_entry_key(purge_through.index + 1).as_slice());
            batch.put(super::codec::LAST_PURGED_ID_KEY, encode_last_purged_id(&purge_through));
            self.write(batch)?;
            if writer.last_log_id.is_none_or(|last| last.index <= purge_through.index) {
                writer.last_log_id = Some(purge_through);
                writer.anchor.update(|anchor| anchor.last_log_id = Some(log_id_to_wire(&purge_through)))?;
            }
            writer.last_purged_id = Some(purge_through);
            Ok(())
        })
    }

    /// Reads the existing entries in `start..end`, up to `max_bytes` if given. The first entry is returned even if it
    /// is larger.
    pub(super) fn read_entries(
        &self,
        start: u64,
        end: u64,
        max_bytes: Option<usize>,
    ) -> Result<Vec<Entry>, StoreError> {
        let db = self.db()?;
        let db = db.as_ref().ok_or(StoreError::Closed)?;
        let path = Self::log_dir(&self.dir);
        let mut entries: Vec<Entry> = Vec::new();
        let mut total_bytes = 0;
        for item in log_entries_from(db, start) {
            let (key, value) = item.map_err(|error| rocksdb_error(&self.dir, &error))?;
            if log_index_from_key(&key).is_none_or(|index| index >= end) {
                break;
            }
            total_bytes += value.len();
            if max_bytes.is_some_and(|max| total_bytes > max) && !entries.is_empty() {
                break;
            }
            let entry = decode_entry(&path, &key, &value)?;
            if let Some(previous) = entries.last()
                && entry.log_id.index != previous.log_id.index + 1
            {
                return Err(StoreError::damaged(
                    &path,
                    format!(
                        "log entry {} is followed by entry {}, so entries are missing",
                        previous.log_id.index, entry.log_id.index
                    ),
                ));
            }
            entries.push(entry);
        }
        Ok(entries)
    }
}

/// A RocksDB key and value.
type KeyValue = (Box<[u8]>, Box<[u8]>);

/// Iterates over the entry records from index `start`, in order.
pub(super) fn log_entries_from(
    db: &DB,
    start: u64,
) -> impl Iterator<Item = Result<KeyValue, rocksdb::Error>> + '_ {
    let mut options = rocksdb::ReadOptions::default();
    options.set_iterate_range(log_entry_key(start).to_vec()..KEY_AFTER_LOG_ENTRIES.to_vec());
    db.iterator_opt(rocksdb::IteratorMode::Start, options)
}

pub(super) fn rocksdb_error(dir: &Path, error: &rocksdb::Error) -> StoreError {
    let path = RaftGroupFiles::log_dir(dir);
    match error.kind() {
        rocksdb::ErrorKind::Corruption => StoreError::damaged(path, error.to_string()),
        _ => StoreError::RocksDb { path, message: error.to_string() },
    }
}

/// RocksDB options, used for both validation and normal operation.
pub(super) fn db_options(create: bool) -> Options {
    let mut options = Options::default();
    options.create_if_missing(create);
    options.set_paranoid_checks(true);
    // This mode silently stops at a corruption or torn tail. The store detects lost entries by comparing the log with
    // the last log id in the anchor file.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_max_total_wal_size(8 * MEMTABLE_BYTES as u64);
    // Each start flushes one small file. Levelled compaction would never merge these, because their keys do not overlap.
    options.set_compaction_style(DBCompactionStyle::Universal);
    options.set_keep_log_file_num(2);
    options.set_max_open_files(64);
    options
}

/// Runs blocking disk I/O without stalling the other tasks on this thread.
pub(super) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current() {
        Ok(handle) if handle.runtime_flavor() == RuntimeFlavor::MultiThread => {
            tokio::task::block_in_place(work)
        }
        _ => work(),
    }
}
