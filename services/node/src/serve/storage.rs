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

use meridian_metadata::catalog::{RetentionPolicy as CatalogRetention, StreamRow};
use meridian_region::{BootstrapError, GapRecorder, mirrored_by_all};
use meridian_shard::{
    CleanerConfig, CleanupReport, EarlyDrop, GroupPlacement, HostConfig, LaneRetention, RetentionLookup,
    ShardHost,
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
use crate::data_dir::DataDir;
use crate::fatal::fatal;

/// The node's open storage and its background tasks.
pub(super) struct Storage {
    pub host: Arc<ShardHost>,
    writer: WriterHandle,
    writer_thread: std::thread::JoinHandle<()>,
    tasks: JoinSet<()>,
}

impl Storage {
    /// Recovers the volume and opens the index and the shards.
    ///
    /// # Errors
    /// The volume, the index or a shard cannot be opened or read.
    pub fn open(node: &Node, data_dir: &DataDir) -> Result<Self, ServeError> {
        let state = node.catalog.state();
        let region = state.region_by_name(&node.local_node.region).cloned();
        let region = region.ok_or_else(|| {
            BootstrapError::CatalogMismatch(format!(
                "region {} does not exist in the catalog",
                node.local_node.region
            ))
        })?;
        let limits = &node.config.limits;
        let memory = limits.index_memory_bytes.0 as usize;
        let rocks = RocksConfig {
            block_cache_bytes: memory / 2,
            memtable_bytes: memory / 2,
            ..RocksConfig::default()
        };
        let index = Arc::new(Index::open(Arc::new(RocksKeyValue::open(&data_dir.layout.index, &rocks)?))?);
        let (mut volume, recovered) = open_volume(&node.config, data_dir, &index)?;
        let (metrics, disk_syncs) = (node.metrics.clone(), node.disk_syncs.clone());
        volume.set_round_observer(move |round| {
            metrics.volume_round_seconds.observe(round.total.as_secs_f64());
            metrics.volume_sync_seconds.observe(round.sync.as_secs_f64());
            disk_syncs.record(round.sync);
        });
        log_recovery(&recovered);
        let reader: VolumeReader = volume.reader();
        let (writer, writer_thread) = VolumeWriter::spawn(
            volume,
            WriterConfig::default(),
            Box::new(|error| fatal(&format!("cannot write to the volume: {error}"))),
        )
        .map_err(|source| ServeError::System { context: "cannot start the volume writer thread", source })?;
        spawn_inline_writer(&writer);

        let catalog = node.catalog.clone();
        let partitions = move |stream| {
            catalog.state().stream(stream).map_or(0, |row: &Arc<StreamRow>| row.settings.partitions)
        };
        let host = ShardHost::open(
            HostConfig {
                local_node: node.local_node.node,
                boot: node.local_node.boot,
                local_origin: node.home,
                shards: region.shards,
                tail_bytes: limits.tail_bytes.0 as usize,
                producer_cache_size: 10_000,
                flush_interval: Duration::from_secs(5),
                mark_delay: Duration::from_millis(250),
            },
            index,
            reader,
            writer.clone(),
            node.clock.clone(),
            Arc::new(GroupPlacement),
            node.region.peers(),
            Arc::new(partitions),
            recovered,
            Arc::new(|message| fatal(&message)),
            node.traces.clone(),
        )
        .inspect_err(|_| writer.shutdown())?;
        let host = Arc::new(host);
        let mirrored_by_all = mirrored_by_all(node.home, node.catalog.clone(), node.durable_board.clone());
        host.reader().holds().set_policy(mirrored_by_all.clone(), node.config.storage.held_for_regions.get());
        let mut tasks = JoinSet::new();
        tasks.spawn({
            let host = host.clone();
            async move { host.run_index_flusher().await }
        });
        tasks.spawn({
            let storage = &node.config.storage;
            let config = CleanerConfig {
                interval: storage.retention_check_every.get(),
                max_dead_age: storage.dropped_leaves_within.get(),
                ..CleanerConfig::default()
            };
            let (host, metrics) = (host.clone(), node.metrics.clone());
            let (catalog, home) = (node.catalog.clone(), node.home.region);
            let retention: RetentionLookup = Arc::new(move |stream| {
                let CatalogRetention { max_age, max_bytes, trimmed: trimmed_to, deleted } =
                    catalog.state().retention_policy(stream, home);
                Some(LaneRetention { max_age, retained_bytes: max_bytes, trimmed_to, is_deleted: deleted })
            });
            let when_full = match storage.when_full {
                WhenFull::Refuse => meridian_shard::DiskFullPolicy::Reject,
                WhenFull::DropOldest => meridian_shard::DiskFullPolicy::DropOldest(mirrored_by_all),
            };
            let missed =
                Arc::new(GapRecorder::new(node.region.clone(), node.catalog.clone(), node.clock.clone()));
            let on_dropped = move |dropped: CleanupReport| {
                metrics.dropped_events.inc_by(dropped.events);
                metrics.dropped_early_events.inc_by(dropped.early_drops.iter().map(EarlyDrop::events).sum());
                metrics.dropped_bytes.inc_by(dropped.bytes);
                metrics.settled_files.inc_by(dropped.compacted_files);
                if !dropped.early_drops.is_empty() {
                    let missed = missed.clone();
                    tokio::spawn(async move { missed.record_early_drops(dropped.early_drops).await });
                }
            };
            async move { host.run_cleaner(config, retention, when_full, on_dropped).await }
        });
        tasks.spawn({
            let (host, catalog) = (host.clone(), node.catalog.clone());
            async move {
                // Apply trims promptly so that readers stop seeing trimmed events. Also apply them at startup, because
                // a rebuilt index contains those events again.
                let (mut changed, mut previous) = (catalog.watch_applied(), catalog.state());
                host.trigger_cleanup();
                while changed.changed().await.is_ok() {
                    let state = catalog.state();
                    if !state.has_same_trims(&previous) {
                        host.trigger_cleanup();
                    }
                    previous = state;
                }
            }
        });
        Ok(Self { host, writer, writer_thread, tasks })
    }

    /// Stops the shards and waits until all their writes are on disk.
    pub async fn close(mut self) {
        self.tasks.abort_all();
        self.host.close().await;
        self.writer.shutdown();
        let joined = tokio::task::spawn_blocking(move || self.writer_thread.join()).await;
        if !matches!(joined, Ok(Ok(()))) {
            tracing::warn!("the volume writer did not shut down cleanly");
        }
    }
}

fn open_volume(
    config: &NodeConfig,
    data_dir: &DataDir,
    index: &Index,
) -> Result<(Volume, Recovered), ServeError> {
    let storage = &config.storage;
    let volume_config = VolumeConfig {
        file_bytes: storage.file_bytes.0,
        max_round_bytes: storage.max_round_bytes.0 as usize,
        spare_files: storage.stock,
        ..VolumeConfig::default()
    };
    let applied: BTreeMap<ShardId, Seq> =
        index.shards()?.into_iter().map(|(shard, mark)| (shard, mark.seq)).collect();
    let applied_seq = |shard: ShardId| applied.get(&shard).copied().unwrap_or(Seq::ZERO);
    let replay_point = ReplayPoint::load(index)?;
    Ok(Volume::open_at(data_dir.disk.clone(), volume_config, replay_point.as_ref(), &applied_seq)?)
}

fn log_recovery(recovered: &Recovered) {
    let replayed: usize = recovered.shards.values().map(|shard| shard.frames.len()).sum();
    tracing::info!(
        files_passed = recovered.files_skipped,
        rounds = recovered.rounds,
        shards = recovered.shards.len(),
        replayed,
        "recovered"
    );
    for damage in &recovered.damage {
        tracing::error!(%damage, "found damage in the volume; the affected data is quarantined");
    }
}

/// Spawns a task that performs small volume writes directly on the runtime's threads. See
/// [`WriterHandle::set_inline_writer`].
fn spawn_inline_writer(writer: &WriterHandle) {
    let wakeup = Arc::new(Notify::new());
    writer.set_inline_writer({
        let wakeup = wakeup.clone();
        move || wakeup.notify_one()
    });
    let writer = writer.clone();
    tokio::spawn(async move {
        loop {
            wakeup.notified().await;
            // Let other ready tasks run first, so that their frames share one write and fsync.
            tokio::task::yield_now().await;
            if !writer.write_inline() {
                return;
            }
        }
    });
}
