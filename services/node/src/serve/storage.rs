//! Opens and closes the node's storage: the volume and its writer, the index, and the shards.
//!
//! Storage stops after everything that reads or publishes: first the shards, then the writer, then the files. RocksDB
//! aborts a process that exits with its files open.
//!
//! The node does not start if the volume or index cannot be read. A later disk failure aborts the process, because its
//! memory may no longer match the disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::catalog::{Keeping as CatalogKeeping, StreamRow};
use meridian_region::{FoundingError, MissedEvents, read_by_all};
use meridian_shard::{
    ByGroup, Dropped, DroppingConfig, EarlyDrop, HostConfig, Keeping, KeepingOf, ShardHost,
};
use meridian_storage::index::{Index, RocksConfig, RocksKeyValue};
use meridian_storage::{
    Recovered, ReplayPoint, Volume, VolumeConfig, VolumeReader, VolumeWriter, WriterConfig, WriterHandle,
};
use meridian_types::{Seq, ShardId};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::Node;
use super::error::ServeError;
use crate::config::{NodeConfig, WhenFull};
use crate::fatal::fatal;
use crate::folder::Folder;

/// The node's open storage and its background tasks.
pub(super) struct Storage {
    pub host: Arc<ShardHost>,
    writer: WriterHandle,
    thread: std::thread::JoinHandle<()>,
    flushing: JoinSet<()>,
}

impl Storage {
    /// Recovers the volume and opens the index and the shards.
    ///
    /// # Errors
    /// The volume, the index or a shard cannot be opened or read.
    pub fn open(node: &Node, folder: &Folder) -> Result<Self, ServeError> {
        let state = node.catalog.state();
        let region = state.region_named(&node.me.region).cloned();
        let region = region.ok_or_else(|| {
            FoundingError::NotThisNode(format!("region {} does not exist in the catalog", node.me.region))
        })?;
        let limits = &node.config.limits;
        let memory = limits.index_memory_bytes.0 as usize;
        let rocks = RocksConfig {
            block_cache_bytes: memory / 2,
            memtable_bytes: memory / 2,
            ..RocksConfig::default()
        };
        let index = Arc::new(Index::open(Arc::new(RocksKeyValue::open(&folder.layout.index, &rocks)?))?);
        let (mut volume, recovered) = open_volume(&node.config, folder, &index)?;
        let (metrics, disk_syncs) = (node.metrics.clone(), node.disk_syncs.clone());
        volume.watch_rounds(move |round| {
            metrics.volume_round_seconds.observe(round.whole.as_secs_f64());
            metrics.volume_sync_seconds.observe(round.sync.as_secs_f64());
            disk_syncs.note(round.sync);
        });
        log_recovery(&recovered);
        let reader: VolumeReader = volume.reader();
        let (writer, thread) = VolumeWriter::spawn(
            volume,
            WriterConfig::default(),
            Box::new(|error| fatal(&format!("cannot write to the volume: {error}"))),
        )
        .map_err(|source| ServeError::System { what: "cannot start the volume writer thread", source })?;
        write_small_rounds_here(&writer);

        let catalog = node.catalog.clone();
        let partitions = move |stream| {
            catalog.state().stream(stream).map_or(0, |row: &Arc<StreamRow>| row.settings.partitions)
        };
        let host = ShardHost::open(
            HostConfig {
                me: node.me.node,
                boot: node.me.boot,
                home: node.home,
                shards: region.shards,
                tail_bytes: limits.tail_bytes.0 as usize,
                producers: 10_000,
                flush_every: Duration::from_secs(5),
                mark_after: Duration::from_millis(250),
            },
            index,
            reader,
            writer.clone(),
            node.clock.clone(),
            Arc::new(ByGroup),
            node.region.peers(),
            Arc::new(partitions),
            recovered,
            Arc::new(|what| fatal(&what)),
            node.traces.clone(),
        )
        .inspect_err(|_| writer.shutdown())?;
        let host = Arc::new(host);
        let read = read_by_all(node.home, node.catalog.clone(), node.board.clone());
        host.reader().held().keep(read.clone(), node.config.storage.held_for_regions.get());
        let mut flushing = JoinSet::new();
        flushing.spawn({
            let host = host.clone();
            async move { host.keep_flushing().await }
        });
        flushing.spawn({
            let storage = &node.config.storage;
            let config = DroppingConfig {
                every: storage.retention_check_every.get(),
                at_last: storage.dropped_leaves_within.get(),
                ..DroppingConfig::default()
            };
            let (host, metrics) = (host.clone(), node.metrics.clone());
            let (catalog, home) = (node.catalog.clone(), node.home.region);
            let keeping: KeepingOf = Arc::new(move |stream| {
                let CatalogKeeping { age, bytes, trimmed, deleted } = catalog.state().keeping(stream, home);
                Some(Keeping { age, bytes, trimmed, is_deleted: deleted })
            });
            let when_full = match storage.when_full {
                WhenFull::Refuse => meridian_shard::WhenFull::Refuse,
                WhenFull::DropOldest => meridian_shard::WhenFull::DropOldest(read),
            };
            let missed =
                Arc::new(MissedEvents::new(node.region.clone(), node.catalog.clone(), node.clock.clone()));
            let told = move |dropped: Dropped| {
                metrics.dropped_events.inc_by(dropped.events);
                metrics.dropped_early_events.inc_by(dropped.early.iter().map(EarlyDrop::events).sum());
                metrics.dropped_bytes.inc_by(dropped.bytes);
                metrics.settled_files.inc_by(dropped.settled);
                if !dropped.early.is_empty() {
                    let missed = missed.clone();
                    tokio::spawn(async move { missed.dropped_early(dropped.early).await });
                }
            };
            async move { host.keep_dropping(config, keeping, when_full, told).await }
        });
        flushing.spawn({
            let (host, catalog) = (host.clone(), node.catalog.clone());
            async move {
                // Apply trims promptly so that readers stop seeing trimmed events. Also apply them at startup, because
                // a rebuilt index contains those events again.
                let (mut changed, mut before) = (catalog.changed(), catalog.state());
                host.drop_now();
                while changed.changed().await.is_ok() {
                    let state = catalog.state();
                    if !state.has_trims_of(&before) {
                        host.drop_now();
                    }
                    before = state;
                }
            }
        });
        Ok(Self { host, writer, thread, flushing })
    }

    /// Stops the shards and waits until all their writes are on disk.
    pub async fn close(mut self) {
        self.flushing.abort_all();
        self.host.close().await;
        self.writer.shutdown();
        let joined = tokio::task::spawn_blocking(move || self.thread.join()).await;
        if !matches!(joined, Ok(Ok(()))) {
            tracing::warn!("the volume writer did not shut down cleanly");
        }
    }
}

fn open_volume(
    config: &NodeConfig,
    folder: &Folder,
    index: &Index,
) -> Result<(Volume, Recovered), ServeError> {
    let storage = &config.storage;
    let volume_config = VolumeConfig {
        file_bytes: storage.file_bytes.0,
        max_round_bytes: storage.max_round_bytes.0 as usize,
        stock: storage.stock,
        ..VolumeConfig::default()
    };
    let applied: BTreeMap<ShardId, Seq> =
        index.shards()?.into_iter().map(|(shard, mark)| (shard, mark.seq)).collect();
    let from = |shard: ShardId| applied.get(&shard).copied().unwrap_or(Seq::ZERO);
    let restart = ReplayPoint::of(index)?;
    Ok(Volume::open_at(folder.disk.clone(), volume_config, restart.as_ref(), &from)?)
}

fn log_recovery(recovered: &Recovered) {
    let replayed: usize = recovered.shards.values().map(|shard| shard.frames.len()).sum();
    tracing::info!(
        files_passed = recovered.files_passed,
        rounds = recovered.rounds,
        shards = recovered.shards.len(),
        replayed,
        "recovered"
    );
    for damage in &recovered.damage {
        tracing::error!(%damage, "found damage in the volume; the affected data is quarantined");
    }
}

/// Spawns a task that writes small rounds directly on the runtime's threads. See [`WriterHandle::set_inline_writer`].
fn write_small_rounds_here(writer: &WriterHandle) {
    let called = Arc::new(Notify::new());
    writer.set_inline_writer({
        let called = called.clone();
        move || called.notify_one()
    });
    let writer = writer.clone();
    tokio::spawn(async move {
        loop {
            called.notified().await;
            // Let other ready tasks run first, so that their writes join the same round.
            tokio::task::yield_now().await;
            if !writer.write_here() {
                return;
            }
        }
    });
}
