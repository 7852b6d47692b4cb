//! Tests of the Raft store: openraft's storage suite, recovery on reopening, and corruption handling.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use meridian_types::{DiskUuid, NodeId, StreamName, TenantId, Timestamp};
use openraft::entry::RaftEntry as _;
use openraft::storage::{
    RaftLogReader as _, RaftLogStorage as _, RaftSnapshotBuilder as _, RaftStateMachine as _,
};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, StorageError};
use rocksdb::{DB, DBCompactionStyle, IteratorMode, WaitForCompactOptions};
use tempfile::TempDir;
use uuid::Uuid;

use super::StoreError;
use super::disk::{SPACE_PROBE_FILE, db_options};
use super::log::LogStore;
use super::machine::StateMachineStore;
use super::open::{NodeIdentity, RaftStore};
use crate::catalog::{self, Catalog, CatalogChange, Command};
use crate::raft::{CommandBytes, Entry, LeaderId, LogId, TypeConfig, Vote};

const OWNER: NodeIdentity = NodeIdentity { node: NodeId(1), disk: DiskUuid(Uuid::from_u128(0xD1)) };

struct TestStoreBuilder;

impl StoreBuilder<TypeConfig, LogStore, StateMachineStore<Catalog>, TempDir> for TestStoreBuilder {
    async fn build(
        &self,
    ) -> Result<(TempDir, LogStore, StateMachineStore<Catalog>), StorageError<TypeConfig>> {
        let dir = TempDir::new().unwrap();
        let store = RaftStore::<Catalog>::open(dir.path(), OWNER).unwrap();
        Ok((dir, store.log_store(), store.state_machine_store()))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passes_openraft_suite() {
    Suite::test_all(TestStoreBuilder).await.unwrap();
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: 1 }, index)
}

fn raft_entry(term: u64, index: u64, change: CatalogChange) -> Entry {
    let command = Command {
        request_id: catalog::RequestId(Uuid::from_u128(u128::from(index) + 1)),
        proposed_at: Timestamp(index),
        change,
    };
    Entry::new(log_id(term, index), EntryPayload::Normal(CommandBytes(command.to_bytes())))
}

fn genesis_change() -> CatalogChange {
    CatalogChange::BootstrapCluster(crate::tests_support::bootstrap_command(&[1, 2, 3]))
}

fn create_stream(name: String) -> CatalogChange {
    CatalogChange::CreateStream(catalog::CreateStream {
        tenant: TenantId::DEFAULT,
        name: StreamName::new(name).unwrap(),
        settings: catalog::StreamSettings { partitions: 4, ..Default::default() },
    })
}

/// Everything that the store has acknowledged.
#[derive(Debug, PartialEq)]
struct StoreContents {
    vote: Option<Vote>,
    last_log_id: Option<LogId>,
    last_purged_id: Option<LogId>,
    last_applied_id: Option<LogId>,
    entries: Vec<LogId>,
    catalog: Catalog,
    snapshot_log_id: Option<LogId>,
}

async fn read_contents(store: &RaftStore<Catalog>) -> Result<StoreContents, std::io::Error> {
    let mut log = store.log_store();
    let log_state = log.get_log_state().await?;
    let version = store.published_state.latest_state();
    Ok(StoreContents {
        vote: log.read_vote().await?,
        last_log_id: log_state.last_log_id,
        last_purged_id: log_state.last_purged_log_id,
        last_applied_id: version.last_applied_id,
        entries: log.try_get_log_entries(0..).await?.iter().map(|e| e.log_id).collect(),
        catalog: Catalog::clone(&version.state_machine),
        snapshot_log_id: store
            .state_machine_store()
            .get_current_snapshot()
            .await?
            .and_then(|s| s.meta.last_log_id),
    })
}

/// Fills a store with a vote, a purged prefix, a snapshot, committed entries after it and an uncommitted tail.
async fn populate_store(dir: &Path) -> StoreContents {
    let store = RaftStore::<Catalog>::open(dir, OWNER).unwrap();
    let mut log = store.log_store();
    log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    let mut entries = vec![raft_entry(1, 0, genesis_change())];
    entries.extend((1..40).map(|i| raft_entry(1, i, create_stream(format!("s{i}")))));
    store.files.append(&entries[..20]).unwrap();
    log.save_committed(Some(log_id(1, 19))).await.unwrap();
    drop(log);
    store.files.close();
    drop(store);
    // The recovered entries are now in a table file. Later ones go to the write-ahead log.
    let store = RaftStore::<Catalog>::open(dir, OWNER).unwrap();
    let mut log = store.log_store();
    assert_eq!(store.published_state.latest_state().last_applied_id, Some(log_id(1, 19)));
    store.state_machine_store().get_snapshot_builder().await.build_snapshot().await.unwrap();
    log.purge(log_id(1, 9)).await.unwrap();
    store.files.append(&entries[20..]).unwrap();
    log.save_vote(&Vote::new(2, 3)).await.unwrap();
    log.save_committed(Some(log_id(1, 29))).await.unwrap();
    store.files.close();
    let store = RaftStore::<Catalog>::open(dir, OWNER).unwrap();
    // Append more entries to the write-ahead log.
    store
        .files
        .append(&(40..50).map(|i| raft_entry(1, i, create_stream(format!("s{i}")))).collect::<Vec<_>>())
        .unwrap();
    store.log_store().save_committed(Some(log_id(1, 44))).await.unwrap();
    store.files.close();
    let store = RaftStore::<Catalog>::open(dir, OWNER).unwrap();
    let contents = read_contents(&store).await.unwrap();
    store.files.close();
    contents
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reopen_recovers_log_and_state_without_quorum() {
    let dir = TempDir::new().unwrap();
    let contents = populate_store(dir.path()).await;
    assert_eq!(contents.vote, Some(Vote::new(2, 3)));
    assert_eq!((contents.last_purged_id, contents.last_log_id), (Some(log_id(1, 9)), Some(log_id(1, 49))));
    assert_eq!(
        (contents.snapshot_log_id, contents.last_applied_id),
        (Some(log_id(1, 19)), Some(log_id(1, 44)))
    );
    assert_eq!(contents.entries, (10..50).map(|i| log_id(1, i)).collect::<Vec<_>>());
    assert_eq!(contents.catalog.streams().count(), 44);
    assert_eq!(contents.catalog.cluster(), Some(crate::tests_support::TEST_CLUSTER_UUID));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncation_survives_reopen() {
    let dir = TempDir::new().unwrap();
    let store = RaftStore::<Catalog>::open(dir.path(), OWNER).unwrap();
    let entries: Vec<_> = (0..10).map(|i| raft_entry(1, i, create_stream(format!("a{i}")))).collect();
    store.files.append(&entries).unwrap();
    store.log_store().truncate_after(Some(log_id(1, 5))).await.unwrap();
    store.files.append(&[raft_entry(2, 6, create_stream("b".into()))]).unwrap();
    store.files.close();
    let store = RaftStore::<Catalog>::open(dir.path(), OWNER).unwrap();
    let contents = read_contents(&store).await.unwrap();
    assert_eq!(contents.last_log_id, Some(log_id(2, 6)));
    assert_eq!(contents.entries.len(), 7);
    store.log_store().truncate_after(None).await.unwrap();
    store.files.close();
    assert!(
        RaftStore::<Catalog>::open(dir.path(), OWNER)
            .unwrap()
            .log_store()
            .get_log_state()
            .await
            .unwrap()
            .last_log_id
            .is_none()
    );
}

#[test]
fn restarts_do_not_accumulate_table_files() {
    let dir = TempDir::new().unwrap();
    let mut entry_count = 0u8;
    let mut most_files_in_restarts = |style: Option<DBCompactionStyle>| {
        let mut options = db_options(true);
        style.into_iter().for_each(|style| options.set_compaction_style(style));
        let restart = |_| {
            let db = DB::open(&options, dir.path()).unwrap();
            db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
            assert_eq!(
                db.iterator(IteratorMode::Start).map(Result::unwrap).count(),
                usize::from(entry_count)
            );
            db.put([entry_count], "entry").unwrap();
            entry_count += 1;
            db.live_files().unwrap().len()
        };
        (0..12).map(restart).max().unwrap()
    };
    assert!(most_files_in_restarts(None) <= 5);
    // Releases up to 0.3.0 use levels. No entry may be lost in a rollback, or in the upgrade after it.
    assert!(most_files_in_restarts(Some(DBCompactionStyle::Level)) > 10);
    most_files_in_restarts(None);
}

#[test]
fn rejects_directory_of_other_owner() {
    let dir = TempDir::new().unwrap();
    RaftStore::<Catalog>::open(dir.path(), OWNER).unwrap().files.close();
    for other_cluster in [
        NodeIdentity { node: NodeId(2), ..OWNER },
        NodeIdentity { disk: DiskUuid(Uuid::from_u128(0xEE)), ..OWNER },
    ] {
        assert!(matches!(
            RaftStore::<Catalog>::open(dir.path(), other_cluster),
            Err(StoreError::WrongOwner { .. })
        ));
    }
    let store = RaftStore::<Catalog>::open(dir.path(), OWNER).unwrap();
    store.bind_to_cluster(crate::tests_support::TEST_CLUSTER_UUID).unwrap();
    store.bind_to_cluster(crate::tests_support::TEST_CLUSTER_UUID).unwrap();
    let other_cluster = meridian_types::ClusterUuid(Uuid::from_u128(0xBAD));
    assert!(matches!(store.bind_to_cluster(other_cluster), Err(StoreError::WrongOwner { .. })));
}

fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut contents_by_path = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            contents_by_path.extend(read_files(&path));
        } else {
            contents_by_path.insert(path.clone(), fs::read(&path).unwrap());
        }
    }
    contents_by_path
}

/// Whether a file contains stored data. RocksDB's info log, lock and option files do not, and they change on every
/// open.
fn is_data_file(path: &Path) -> bool {
    let name = path.file_name().unwrap().to_string_lossy();
    !name.starts_with("LOG") && name != "LOCK" && !name.starts_with("OPTIONS") && name != "IDENTITY"
}

fn restore_files(dir: &Path, intact_files: &BTreeMap<PathBuf, Vec<u8>>) {
    let _ = fs::remove_dir_all(dir);
    for (path, bytes) in intact_files {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

/// Opens a damaged store and returns whether it was rejected. Asserts that a rejected store is unmodified and that an
/// opened one is complete.
async fn is_rejected(dir: &Path, expected: &StoreContents, case: &str) -> bool {
    let files_before = read_files(dir);
    match RaftStore::<Catalog>::open(dir, OWNER) {
        Err(error) => {
            let mut files_after = read_files(dir);
            for (path, bytes) in files_before.iter().filter(|(path, _)| is_data_file(path)) {
                assert_eq!(
                    files_after.remove(path).as_ref(),
                    Some(bytes),
                    "{case}: {} was changed",
                    path.display()
                );
            }
            assert!(!error.to_string().is_empty());
            true
        }
        Ok(store) => {
            let store_contents = read_contents(&store).await;
            store.files.close();
            let store_contents =
                store_contents.unwrap_or_else(|error| panic!("{case}: opened, then {error}"));
            assert_eq!(&store_contents, expected, "{case}: opened with something else");
            false
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_corruption_without_modifying_files() {
    let dir = TempDir::new().unwrap();
    let store_dir = dir.path().join("store");
    let contents = populate_store(&store_dir).await;
    // Without a clean close the last entries are in the write-ahead log alone.
    let store = RaftStore::<Catalog>::open(&store_dir, OWNER).unwrap();
    store
        .files
        .append(&(50..60).map(|i| raft_entry(1, i, create_stream(format!("s{i}")))).collect::<Vec<_>>())
        .unwrap();
    let intact_files = read_files(&store_dir);
    store.files.close();
    let contents = {
        restore_files(&store_dir, &intact_files);
        let store = RaftStore::<Catalog>::open(&store_dir, OWNER).unwrap();
        let reopened_contents = self::read_contents(&store).await.unwrap();
        store.files.close();
        assert_eq!(reopened_contents.last_log_id, Some(log_id(1, 59)));
        assert_eq!(reopened_contents.last_applied_id, contents.last_applied_id);
        reopened_contents
    };

    let seed: u64 = std::env::var("MERIDIAN_SEED").map_or(24, |seed| seed.parse().expect("a number"));
    println!("seed {seed}");
    let mut rng_state = seed;
    let mut random_below = move |bound: usize| {
        // A simple linear congruential generator is enough to pick offsets.
        rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (rng_state >> 33) as usize % bound.max(1)
    };
    let mut outcome_counts: BTreeMap<&str, (u32, u32)> = BTreeMap::new();
    for (path, bytes) in intact_files.iter().filter(|(path, bytes)| is_data_file(path) && !bytes.is_empty()) {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let file_kind = if name == "anchor" {
            "vote"
        } else if name.ends_with(".snapshot") {
            "snapshot"
        } else if name.ends_with(".log") {
            "write-ahead log"
        } else if name.ends_with(".sst") {
            "table"
        } else {
            "manifest"
        };
        for _ in 0..12 {
            let byte_offset = random_below(bytes.len());
            let bit_index = random_below(8);
            let mut corrupted_bytes = bytes.clone();
            corrupted_bytes[byte_offset] ^= 1 << bit_index;
            restore_files(&store_dir, &intact_files);
            fs::write(path, &corrupted_bytes).unwrap();
            let case = format!("seed {seed}: {name} byte {byte_offset} bit {bit_index}");
            let outcome_counts = outcome_counts.entry(file_kind).or_default();
            if is_rejected(&store_dir, &contents, &case).await {
                outcome_counts.0 += 1;
            } else {
                outcome_counts.1 += 1;
            }
        }
        for len in [0, bytes.len() / 2, bytes.len() - 1] {
            restore_files(&store_dir, &intact_files);
            fs::write(path, &bytes[..len]).unwrap();
            let case = format!("seed {seed}: {name} cut to {len}");
            let was_rejected = is_rejected(&store_dir, &contents, &case).await;
            assert!(was_rejected || file_kind == "manifest", "{case} opened");
        }
        restore_files(&store_dir, &intact_files);
        fs::remove_file(path).unwrap();
        assert!(
            is_rejected(&store_dir, &contents, &format!("{name} removed")).await || file_kind == "manifest",
            "{name} removed"
        );
    }
    println!("(refused, harmless): {outcome_counts:?}");
    for file_kind in ["vote", "snapshot", "write-ahead log"] {
        assert_eq!(outcome_counts[file_kind].1, 0, "every bit of a {file_kind} counts");
        assert!(outcome_counts[file_kind].0 > 0);
    }
    // An SST file also holds filters and statistics that are never read, so some bit flips in it are harmless.
    assert!(outcome_counts["table"].0 > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_wal_record_does_not_hide_later_entries() {
    let dir = TempDir::new().unwrap();
    let store = RaftStore::<Catalog>::open(dir.path(), OWNER).unwrap();
    let append = |index: u64| store.files.append(&[raft_entry(1, index, create_stream(format!("s{index}")))]);
    append(0).unwrap();
    append(1).unwrap();
    // Cut the last record short, as a write on a full disk does.
    let mut paths = fs::read_dir(dir.path().join("log")).unwrap().map(|entry| entry.unwrap().path());
    let wal = paths.find(|path| path.extension().is_some_and(|extension| extension == "log")).unwrap();
    let bytes = fs::read(&wal).unwrap();
    // Replace the file, because RocksDB restores the length of its open file on closing.
    fs::remove_file(&wal).unwrap();
    fs::write(&wal, &bytes[..bytes.len() - 5]).unwrap();
    store.files.needs_reopen.store(true, Ordering::SeqCst);
    for waits_for_space in [false, true] {
        // The first attempt fails with ENOSPC, and removes the link.
        symlink("/dev/full", dir.path().join(SPACE_PROBE_FILE)).unwrap();
        store.files.waits_for_space.store(waits_for_space, Ordering::SeqCst);
        let result = store.files.retry_while_disk_full(|| append(1)).await;
        assert_eq!(result.is_ok(), waits_for_space, "{result:?}");
    }
    append(2).unwrap();
    store.files.close();
    let reopened = RaftStore::<Catalog>::open(dir.path(), OWNER).unwrap();
    assert_eq!(read_contents(&reopened).await.unwrap().entries, [log_id(1, 0), log_id(1, 1), log_id(1, 2)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_is_rewritten_after_full_disk() {
    let dir = TempDir::new().unwrap();
    populate_store(dir.path()).await;
    let store = RaftStore::<Catalog>::open(dir.path(), OWNER).unwrap();
    store.files.waits_for_space.store(true, Ordering::SeqCst);
    let temp_path = dir.path().join(format!("snapshots/{:020}-1-1.new", 44));
    symlink("/dev/full", &temp_path).unwrap();
    store.state_machine_store().get_snapshot_builder().await.build_snapshot().await.unwrap();
    assert!(!temp_path.is_symlink());
    assert_eq!(read_contents(&store).await.unwrap().snapshot_log_id, Some(log_id(1, 44)));
}

#[test]
fn failed_sync_is_not_retried() {
    assert!(!StoreError::failed_sync("anchor")(std::io::ErrorKind::StorageFull.into()).is_disk_full());
}
