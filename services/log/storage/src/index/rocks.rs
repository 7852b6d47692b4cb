//! Implements [`KeyValueStore`] on RocksDB.
//!
//! The write-ahead log is disabled, because the volume is the log. Atomic flush is enabled, so the disk always holds a
//! prefix of the batches across all column families, and a shard's applied position always matches its indexed data.
//! Closing does not flush: without [`flush`](KeyValueStore::flush), a clean shutdown is the same as a crash.
//!
//! After a flush runs out of space, RocksDB keeps its memtables and rejects writes. It checks every 5 s for one write
//! buffer of free space, and then flushes to new files. Until then, writes go to [`DeferredChanges`].

use std::path::Path;

use meridian_files::{DiskFullCause, find_log_that_hangs_rocksdb};
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB,
    DBCompressionType, ErrorKind, FlushOptions, LogLevel, Options, ReadOptions, WriteBatch,
    WriteBufferManager, WriteOptions,
};
use rustix::process::{Pid, setpriority_process};

use super::deferred::DeferredChanges;
use super::keys::{FORMAT_VERSION_KEY, Family, LATEST_FORMAT_VERSION, StoredFormatStatus};
use super::kv::KvOperation;
use super::{KeyRange, KeyValuePair, KeyValueStore, KvBatch, KvChange, KvError, ScanDirection};
use crate::disk::DirectoryMovedError;
use crate::priority::BACKGROUND_NICE_VALUE;

/// Resource limits of the index. Together with a few hundred KiB per open file, they bound its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RocksConfig {
    /// Size of the cache for data, index and filter blocks.
    pub block_cache_bytes: usize,
    /// Memory for unflushed writes. RocksDB flushes automatically at this limit.
    pub memtable_bytes: usize,
    /// Threads for flushes and compactions.
    pub max_background_jobs: u16,
    /// Maximum number of open files.
    pub max_open_files: u16,
}

impl Default for RocksConfig {
    fn default() -> Self {
        Self {
            block_cache_bytes: 32 << 20,
            memtable_bytes: 32 << 20,
            max_background_jobs: 2,
            max_open_files: 256,
        }
    }
}

/// A [`KeyValueStore`] backed by a RocksDB directory.
pub struct RocksKeyValueStore {
    db: DB,
    deferred: DeferredChanges,
    compaction_enabled: Mutex<bool>,
}

impl RocksKeyValueStore {
    /// Opens or creates the store in `dir`. A newer format is rejected before anything is changed.
    pub fn open(dir: &Path, config: &RocksConfig) -> Result<Self, KvError> {
        check_index_format(dir)?;
        let to_open_error = |error| to_kv_error(KvOperation::Open, dir, error);
        let block_cache = Cache::new_lru_cache(config.block_cache_bytes);
        let write_buffers = WriteBufferManager::new_write_buffer_manager(config.memtable_bytes, false);
        let compaction_enabled = dir_has_space_for_compaction(dir, true);
        let family_descriptors = Family::ALL
            .iter()
            .map(|&family| {
                let mut options = family_options(family, config, &block_cache)?;
                options.set_disable_auto_compactions(!compaction_enabled);
                Ok(ColumnFamilyDescriptor::new(family.name(), options))
            })
            .collect::<Result<Vec<_>, _>>()
            .map_err(to_open_error)?;
        let options = database_options(config, &write_buffers).map_err(to_open_error)?;
        let db = DB::open_cf_descriptors(&options, dir, family_descriptors).map_err(to_open_error)?;
        lower_compaction_priority();
        for family in Family::ALL {
            if db.cf_handle(family.name()).is_none() {
                return Err(KvError::Damaged { detail: format!("no column family {}", family.name()) });
            }
        }
        Ok(Self {
            db,
            deferred: DeferredChanges::default(),
            compaction_enabled: Mutex::new(compaction_enabled),
        })
    }

    /// Opens the flushed state of a store that a running process may be using. Changes nothing, and all writes fail.
    pub fn open_read_only(dir: &Path) -> Result<Self, KvError> {
        check_index_format(dir)?;
        let mut options = Options::default();
        options.set_max_open_files(i32::from(RocksConfig::default().max_open_files));
        let family_descriptors = Family::ALL.iter().map(|family| family.name());
        let db = DB::open_cf_for_read_only(&options, dir, family_descriptors, false)
            .map_err(|error| to_kv_error(KvOperation::Open, dir, error))?;
        Ok(Self { db, deferred: DeferredChanges::default(), compaction_enabled: Mutex::new(false) })
    }

    /// Pauses compactions while the disk cannot fit the largest one. A compaction that fills the disk would make the
    /// index reject all writes.
    fn pause_compactions_if_space_low(&self) {
        let mut compaction_enabled = self.compaction_enabled.lock();
        let has_compaction_space = dir_has_space_for_compaction(self.db.path(), *compaction_enabled);
        if has_compaction_space == *compaction_enabled {
            return;
        }
        let disable_compactions = if has_compaction_space { "false" } else { "true" };
        for family in Family::ALL.iter().filter_map(|family| self.family(*family).ok()) {
            // On a full disk RocksDB applies the option, and then fails to update a file that the node never reads.
            let _ = self.db.set_options_cf(family, &[("disable_auto_compactions", disable_compactions)]);
        }
        *compaction_enabled = has_compaction_space;
        tracing::info!(
            held_back = !has_compaction_space,
            "free disk space changed, so index compaction is now paused (if held_back=true) or \
             running again (if held_back=false)"
        );
    }

    fn family(&self, family: Family) -> Result<&ColumnFamily, KvError> {
        let make_missing_family_error =
            || KvError::Damaged { detail: format!("no column family {}", family.name()) };
        self.db.cf_handle(family.name()).ok_or_else(make_missing_family_error)
    }

    fn to_kv_error(&self, operation: KvOperation, error: rocksdb::Error) -> KvError {
        to_kv_error(operation, self.db.path(), error)
    }

    fn write_to_db(&self, batch: &KvBatch) -> Result<(), KvError> {
        let mut write_batch = WriteBatch::default();
        for change in &batch.changes {
            match change {
                KvChange::Put { family, key, value } => write_batch.put_cf(self.family(*family)?, key, value),
                KvChange::Delete { family, key } => write_batch.delete_cf(self.family(*family)?, key),
            }
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.write_opt(write_batch, &options).map_err(|error| self.to_kv_error(KvOperation::Write, error))
    }

    fn scan_db(
        &self,
        family: Family,
        range: &KeyRange,
        direction: ScanDirection,
        limit: usize,
    ) -> Result<Vec<KeyValuePair>, KvError> {
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(range.start_key.as_slice());
        if let Some(to) = &range.end_key {
            options.set_iterate_upper_bound(to.as_slice());
        }
        let mut iterator = self.db.raw_iterator_cf_opt(self.family(family)?, options);
        match direction {
            ScanDirection::Forward => iterator.seek_to_first(),
            ScanDirection::Reverse => iterator.seek_to_last(),
        }
        let mut pairs = Vec::new();
        while let Some((key, value)) = iterator.item() {
            pairs.push((key.to_vec(), value.to_vec()));
            if pairs.len() == limit {
                break;
            }
            match direction {
                ScanDirection::Forward => iterator.next(),
                ScanDirection::Reverse => iterator.prev(),
            }
        }
        // A corrupt block ends the iterator just as the end of the range does; only the status distinguishes them.
        iterator.status().map_err(|error| self.to_kv_error(KvOperation::Read, error))?;
        Ok(pairs)
    }
}

impl KeyValueStore for RocksKeyValueStore {
    fn write(&self, batch: KvBatch) -> Result<(), KvError> {
        self.deferred.write(batch, |batch| self.write_to_db(batch))
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        if let Some(value) = self.deferred.get(family, key) {
            return Ok(value);
        }
        self.db.get_cf(self.family(family)?, key).map_err(|error| self.to_kv_error(KvOperation::Read, error))
    }

    fn get_many(&self, family: Family, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>, KvError> {
        if !self.deferred.is_empty() {
            return keys.iter().map(|key| self.get(family, key)).collect();
        }
        let values = self.db.batched_multi_get_cf(self.family(family)?, keys, false).into_iter();
        let values = values.map(|value| Ok(value?.map(|value| value.to_vec())));
        values.collect::<Result<_, _>>().map_err(|error| self.to_kv_error(KvOperation::Read, error))
    }

    fn scan(
        &self,
        family: Family,
        range: &KeyRange,
        direction: ScanDirection,
        limit: usize,
    ) -> Result<Vec<KeyValuePair>, KvError> {
        if range.is_empty() || limit == 0 {
            return Ok(Vec::new());
        }
        self.deferred
            .scan(family, range, direction, limit, |limit| self.scan_db(family, range, direction, limit))
    }

    fn flush(&self) -> Result<(), KvError> {
        self.deferred.drain(|batch| self.write_to_db(batch))?;
        self.pause_compactions_if_space_low();
        let family_descriptors =
            Family::ALL.iter().map(|&family| self.family(family)).collect::<Result<Vec<_>, _>>()?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db
            .flush_cfs_opt(&family_descriptors.iter().collect::<Vec<_>>(), &options)
            .map_err(|error| self.to_kv_error(KvOperation::Flush, error))
    }

    fn compact(&self, family: Family, range: &KeyRange) -> Result<(), KvError> {
        if !*self.compaction_enabled.lock() {
            let detail = "the disk has too little free space to compact it".to_owned();
            return Err(KvError::Failed { operation: KvOperation::Write, detail });
        }
        self.deferred.drain(|batch| self.write_to_db(batch))?;
        self.db.compact_range_cf(self.family(family)?, Some(&range.start_key), range.end_key.as_ref());
        // The bindings discard the result, so check that RocksDB has not stopped.
        self.write_to_db(&KvBatch::default())
    }
}

/// RocksDB's upper bound on the output of one compaction.
const MAX_COMPACTION_OUTPUT_BYTES: u64 = 1600 << 20;
/// Disk space that an index compaction must leave free, because the volume keeps growing between two space checks.
const FREE_BYTES_KEPT_FOR_VOLUME: u64 = 512 << 20;

/// Returns whether the largest possible compaction fits on the disk. While compactions are paused, 25% more space is
/// required, so that they do not resume only to be paused again.
fn dir_has_space_for_compaction(dir: &Path, is_compaction_enabled: bool) -> bool {
    let sst_files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let sst_files =
        sst_files.filter(|entry| entry.path().extension().is_some_and(|extension| extension == "sst"));
    let sst_bytes: u64 = sst_files.filter_map(|table| Some(table.metadata().ok()?.len())).sum();
    // A directory that does not exist yet has nothing to compact.
    statvfs(dir).map_or(true, |disk| {
        has_space_for_compaction(
            disk.blocks_available().saturating_mul(disk.fragment_size()),
            sst_bytes,
            is_compaction_enabled,
        )
    })
}

fn has_space_for_compaction(available_bytes: u64, index_bytes: u64, is_compaction_enabled: bool) -> bool {
    let needed_bytes = index_bytes.min(MAX_COMPACTION_OUTPUT_BYTES) + FREE_BYTES_KEPT_FOR_VOLUME;
    available_bytes >= if is_compaction_enabled { needed_bytes } else { needed_bytes + needed_bytes / 4 }
}

/// Rejects a newer or invalid format. Opens the store read-only, since a writable open would create files.
fn check_index_format(dir: &Path) -> Result<(), KvError> {
    // RocksDB creates `CURRENT` on first open, so without it there is no store to check.
    if !dir.join("CURRENT").exists() {
        return Ok(());
    }
    // Check RocksDB's log files first, because it hangs on opening one that has a record of an unknown type.
    let corrupt_log = find_log_that_hangs_rocksdb(dir)
        .map_err(|error| KvError::Failed { operation: KvOperation::Open, detail: error.to_string() })?;
    if let Some(log) = corrupt_log {
        let detail = format!("{} contains a record of an unknown type", log.display());
        return Err(KvError::Damaged { detail });
    }
    let to_open_error = |error| to_kv_error(KvOperation::Open, dir, error);
    let db = DB::open_for_read_only(&Options::default(), dir, false).map_err(to_open_error)?;
    let format_value = db.get(FORMAT_VERSION_KEY).map_err(to_open_error)?;
    match StoredFormatStatus::parse(format_value.as_deref()) {
        StoredFormatStatus::Absent | StoredFormatStatus::Older | StoredFormatStatus::Current => Ok(()),
        StoredFormatStatus::Newer(found_version) => Err(KvError::NewerFormat {
            dir: dir.display().to_string(),
            found_version,
            supported_version: LATEST_FORMAT_VERSION,
        }),
        StoredFormatStatus::Invalid => {
            Err(KvError::Damaged { detail: "the stored format version is not a number".to_owned() })
        }
    }
}

const COMPACTION_THREAD_NAME: &str = "rocksdb:low";

/// Lowers the priority of the compaction threads below that of latency-sensitive work. If this fails, the threads keep
/// normal priority.
///
/// RocksDB's own setting is not used, because it selects the lowest priority, which could starve compactions and
/// eventually stall writes. Flush threads keep their priority, because a slow flush stalls writes sooner than a slow
/// compaction. The compaction threads are process-wide, and exist only once a database is open.
fn lower_compaction_priority() {
    let Ok(threads) = std::fs::read_dir("/proc/self/task") else { return };
    for thread in threads.flatten() {
        let name = std::fs::read_to_string(thread.path().join("comm"));
        let id = thread.file_name().to_str().and_then(|id| id.parse().ok());
        let (Ok(name), Some(id)) = (name, id.and_then(Pid::from_raw)) else { continue };
        if name.trim_end() == COMPACTION_THREAD_NAME {
            // On Linux, priorities are per thread.
            let _ = setpriority_process(Some(id), BACKGROUND_NICE_VALUE);
        }
    }
}

fn database_options(
    config: &RocksConfig,
    write_buffers: &WriteBufferManager,
) -> Result<Options, rocksdb::Error> {
    // Do not flush on shutdown, so that a clean stop recovers like a crash. The bindings have no setter for this
    // option.
    let mut options = Options::default().get_options_from_string("avoid_flush_during_shutdown=true")?;
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_atomic_flush(true);
    options.set_write_buffer_manager(write_buffers);
    options.set_max_background_jobs(i32::from(config.max_background_jobs));
    options.set_max_open_files(i32::from(config.max_open_files));
    options.set_log_level(LogLevel::Warn);
    options.set_keep_log_file_num(4);
    options.set_max_log_file_size(4 << 20);
    options.set_max_manifest_file_size(16 << 20);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_skip_stats_update_on_db_open(true);
    Ok(options)
}

fn family_options(family: Family, config: &RocksConfig, cache: &Cache) -> Result<Options, rocksdb::Error> {
    let mut table_options = BlockBasedOptions::default();
    table_options.set_block_cache(cache);
    table_options.set_cache_index_and_filter_blocks(true);
    table_options.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table_options.set_bloom_filter(10.0, false);
    // A large file's whole index or filter exceeds a shard of the cache, so each lookup would read it again.
    table_options.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table_options.set_partition_filters(true);
    // Rows of a shard or lane arrive in key order, so an insert hint avoids a memtable search for each. The bindings
    // have no setter for this option.
    let insert_hint_option =
        format!("memtable_insert_with_hint_prefix_extractor=fixed:{}", family.key_prefix_bytes());
    let mut options = Options::default().get_options_from_string(&insert_hint_option)?;
    options.set_block_based_table_factory(&table_options);
    options.set_compression_type(DBCompressionType::Lz4);
    if family == Family::Cursors {
        // Most lookups of idempotency keys find nothing, and then skip the memtable.
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(0.03);
    }
    // Allow any one column family up to a quarter of the memtable budget, rather than an equal share, because the
    // `places` and `offsets` families grow much faster than the others.
    options.set_write_buffer_size((config.memtable_bytes / 4).max(64 << 10));
    options.set_arena_block_size(64 << 10);
    Ok(options)
}

fn to_kv_error(operation: KvOperation, dir: &Path, error: rocksdb::Error) -> KvError {
    let error_kind = error.kind();
    let detail = error.into_string();
    match error_kind {
        ErrorKind::Corruption => KvError::Damaged { detail },
        // RocksDB does not recover from an exceeded quota.
        _ if DiskFullCause::from_message(&detail) == Some(DiskFullCause::NoSpace) => {
            KvError::DiskFull { detail }
        }
        // Detect a held lock from the message text, because RocksDB has no error kind for it.
        ErrorKind::IOError
            if operation == KvOperation::Open && detail.contains("lock") && detail.contains("LOCK") =>
        {
            KvError::InUse { dir: dir.display().to_string() }
        }
        ErrorKind::IOError if operation != KvOperation::Open && !dir.exists() => {
            KvError::Failed { operation, detail: DirectoryMovedError(dir.to_owned()).to_string() }
        }
        _ => KvError::Failed { operation, detail },
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::PathBuf;
    use std::sync::Arc;

    use super::super::conformance::{self, TestStore};
    use super::super::{Index, IndexError, MemoryKeyValueStore};
    use super::*;

    struct TempStore {
        kv: Option<RocksKeyValueStore>,
        dir: Arc<tempfile::TempDir>,
    }

    impl TempStore {
        fn new() -> Self {
            let dir = Arc::new(tempfile::tempdir().expect("create temp dir"));
            Self { kv: Some(open_with_small_memtable(dir.path()).expect("create index")), dir }
        }
    }

    fn open_with_small_memtable(dir: &Path) -> Result<RocksKeyValueStore, KvError> {
        RocksKeyValueStore::open(dir, &RocksConfig { memtable_bytes: 4 << 20, ..RocksConfig::default() })
    }

    impl TestStore for TempStore {
        fn kv(&self) -> &dyn KeyValueStore {
            self.kv.as_ref().expect("open")
        }

        fn crash(mut self) -> Self {
            drop(self.kv.take());
            Self {
                kv: Some(open_with_small_memtable(self.dir.path()).expect("reopen index after crash")),
                dir: self.dir,
            }
        }
    }

    #[test]
    fn passes_conformance_suite() {
        conformance::run_suite(TempStore::new);
    }

    #[test]
    fn behaves_like_in_memory_store() {
        conformance::compare_stores(TempStore::new, Arc::<MemoryKeyValueStore>::default);
    }

    #[test]
    fn automatic_flush_persists_prefix_of_batches() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let config = RocksConfig { memtable_bytes: 512 << 10, ..RocksConfig::default() };
        let kv_store = RocksKeyValueStore::open(dir.path(), &config).expect("create index");
        // Each batch writes to two families. Several MiB of batches trigger repeated automatic flushes.
        let batch_count = 20_000u32;
        for number in 0..batch_count {
            let mut batch = KvBatch::default();
            batch.put(Family::Places, number.to_be_bytes(), [number as u8; 200]);
            batch.put(Family::Marks, b"mark", number.to_le_bytes());
            kv_store.write(batch).expect("a write");
        }
        drop(kv_store);
        let kv_store = RocksKeyValueStore::open(dir.path(), &config).expect("reopen index after crash");
        let last_batch_number = kv_store
            .get(Family::Marks, b"mark")
            .expect("a read")
            .expect("RocksDB should have flushed automatically");
        let last_batch_number = u32::from_le_bytes(last_batch_number.try_into().expect("four bytes"));
        let rows = kv_store
            .scan(Family::Places, &KeyRange::all(), ScanDirection::Forward, usize::MAX)
            .expect("a scan");
        let expected_pairs: Vec<KeyValuePair> = (0..=last_batch_number)
            .map(|number| (number.to_be_bytes().to_vec(), vec![number as u8; 200]))
            .collect();
        assert!(rows == expected_pairs, "mark {last_batch_number}, but {} rows", rows.len());
    }

    #[test]
    fn keeps_serving_after_flush_runs_out_of_space() {
        let store = TempStore::new();
        let put = |key: u8| {
            let mut batch = KvBatch::default();
            batch.put(Family::Marks, [key], [key]);
            store.kv().write(batch).expect("a write");
        };
        let count_rows = |store: &TempStore| {
            store.kv().scan(Family::Marks, &KeyRange::all(), ScanDirection::Forward, 9).expect("a scan").len()
        };
        // Every write to the next table file fails with ENOSPC.
        let links: Vec<_> =
            (1..200).map(|number| store.dir.path().join(format!("{number:06}.sst"))).collect();
        for link in &links {
            std::os::unix::fs::symlink("/dev/full", link).expect("a link");
        }
        put(1);
        let result = store.kv().flush();
        assert!(matches!(result, Err(KvError::DiskFull { .. })), "{result:?}");
        put(2);
        assert_eq!(count_rows(&store), 2);
        for link in links.iter().filter(|link| link.is_symlink()) {
            // RocksDB also deletes them, as obsolete files.
            let _ = std::fs::remove_file(link);
        }
        let start = std::time::Instant::now();
        while let Err(error) = store.kv().flush() {
            assert!(matches!(error, KvError::DiskFull { .. }) && start.elapsed().as_secs() < 60, "{error}");
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        assert_eq!(count_rows(&store.crash()), 2);
    }

    #[test]
    fn second_open_fails_with_in_use() {
        let store = TempStore::new();
        assert!(matches!(open_with_small_memtable(store.dir.path()), Err(KvError::InUse { .. })));
    }

    #[test]
    fn rejects_newer_format_without_writing() {
        let store = TempStore::new();
        let mut batch = KvBatch::default();
        batch.put(Family::Default, FORMAT_VERSION_KEY, (LATEST_FORMAT_VERSION + 1).to_le_bytes());
        store.kv().write(batch).expect("a write");
        store.kv().flush().expect("a flush");
        let TempStore { kv, dir } = store;
        drop(kv);
        let contents_before = read_dir_contents(dir.path());
        let error = open_with_small_memtable(dir.path()).err();
        assert!(
            matches!(error, Some(KvError::NewerFormat { found_version, supported_version: LATEST_FORMAT_VERSION, .. }) if found_version == LATEST_FORMAT_VERSION + 1),
            "{error:?}"
        );
        assert!(contents_before == read_dir_contents(dir.path()), "the directory was modified");
    }

    #[test]
    fn index_persists_format_on_open() {
        let store = TempStore::new();
        let dir = Arc::clone(&store.dir);
        let kv = Arc::new(store.kv.expect("open"));
        drop(Index::open(kv).expect("create index"));
        let reopened_store = open_with_small_memtable(dir.path()).expect("opens again");
        let stored_format = reopened_store.get(Family::Default, FORMAT_VERSION_KEY).expect("a read");
        assert_eq!(StoredFormatStatus::parse(stored_format.as_deref()), StoredFormatStatus::Current);
    }

    #[test]
    fn reports_moved_directory() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (original_dir, moved_dir) = (dir.path().join("index"), dir.path().join("elsewhere"));
        let kv = open_with_small_memtable(&original_dir).expect("open");
        let mut batch = KvBatch::default();
        batch.put(Family::Marks, *b"key", *b"value");
        kv.write(batch).expect("a write");
        std::fs::rename(&original_dir, &moved_dir).expect("a move");
        let message = kv.flush().expect_err("there is nothing to write to").to_string();
        assert!(message.contains("was moved or deleted"), "{message}");
    }

    #[test]
    fn reports_corrupt_table_as_damaged() {
        let store = TempStore::new();
        let dir = Arc::clone(&store.dir);
        let kv = Arc::new(store.kv.expect("open"));
        let mut batch = KvBatch::default();
        for number in 0..1_000u32 {
            batch.put(Family::Marks, number.to_be_bytes(), number.to_le_bytes());
        }
        kv.write(batch).expect("a write");
        kv.flush().expect("a flush");
        drop(kv);
        for path in sst_paths(dir.path()) {
            let mut bytes = std::fs::read(&path).expect("a table");
            bytes[40] ^= 1;
            std::fs::write(&path, bytes).expect("a table");
        }
        let result = open_with_small_memtable(dir.path()).map_err(IndexError::from).and_then(|kv| {
            kv.scan(Family::Marks, &KeyRange::all(), ScanDirection::Forward, usize::MAX)
                .map_err(IndexError::from)
        });
        assert!(matches!(result, Err(IndexError::Kv(KvError::Damaged { .. }))), "{result:?}");
    }

    fn read_dir_contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
        let entries = std::fs::read_dir(dir).expect("read the directory");
        let paths = entries.map(|entry| entry.expect("an entry").path());
        paths.map(|path| (path.clone(), std::fs::read(&path).expect("a file"))).collect()
    }

    fn sst_paths(dir: &Path) -> Vec<PathBuf> {
        read_dir_contents(dir)
            .into_keys()
            .filter(|path| path.extension().is_some_and(|ext| ext == "sst"))
            .collect()
    }

    #[test]
    fn compaction_requires_free_space() {
        const GIB: u64 = 1 << 30;
        assert!(has_space_for_compaction(GIB, 100 << 20, true));
        assert!(!has_space_for_compaction(GIB / 2, 100 << 20, true), "the volume may take that meanwhile");
        assert!(
            !has_space_for_compaction(GIB, GIB, true) && has_space_for_compaction(3 * GIB, 100 * GIB, true)
        );
        // Near the free-space limit, compaction keeps its current state (paused or running), so that it does not
        // switch on and off repeatedly.
        assert!(
            !has_space_for_compaction(600 << 20, 80 << 20, false)
                && has_space_for_compaction(600 << 20, 80 << 20, true)
        );
    }

    #[test]
    fn flush_resumes_paused_compactions() {
        let store = TempStore::new();
        let kv = store.kv.as_ref().expect("open");
        // Pretend that the disk was full; the next flush checks again.
        *kv.compaction_enabled.lock() = false;
        kv.flush().expect("a flush");
        let has_room = dir_has_space_for_compaction(store.dir.path(), false);
        assert_eq!(*kv.compaction_enabled.lock(), has_room);
    }

    #[test]
    fn compaction_threads_have_low_priority() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let _index = RocksKeyValueStore::open(dir.path(), &RocksConfig::default()).expect("an index");
        // Reads a compaction thread's nice value, which is the 19th field of `/proc/<pid>/stat`.
        let parse_nice_value = |stat: &str| {
            let (name, fields) = stat.rsplit_once(')')?;
            name.ends_with(COMPACTION_THREAD_NAME)
                .then(|| fields.split_whitespace().nth(16).map(str::to_owned))?
        };
        let read_nice_values = || -> Vec<String> {
            let threads = std::fs::read_dir("/proc/self/task").expect("threads").flatten();
            let thread_stats =
                threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
            thread_stats.filter_map(|stat| parse_nice_value(&stat)).collect()
        };
        // Poll, because another test may have started the shared threads without yet lowering their priority.
        let start = std::time::Instant::now();
        let all_at_background_priority = |nice_values: &[String]| {
            nice_values.iter().all(|nice| *nice == BACKGROUND_NICE_VALUE.to_string())
        };
        while !all_at_background_priority(&read_nice_values()) && start.elapsed().as_secs() < 10 {
            std::thread::yield_now();
        }
        let nice_values = read_nice_values();
        assert!(all_at_background_priority(&nice_values), "{nice_values:?}");
        assert!(!nice_values.is_empty(), "RocksDB's threads have another name");
    }
}
