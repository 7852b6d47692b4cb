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

use meridian_metadata::CatalogHandle;
use meridian_metadata::catalog::{
    FeatureLevel, RetentionPolicy as CatalogRetention, ShardWriteKind, StreamRow, shard_accepts_write,
};
use meridian_region::{BootstrapError, EvictionLimits, GapRecorder, diverged_shards, mirrored_seq_lookup};
use meridian_shard::{
    CleanerConfig, CleanupReport, EarlyDeletion, FileRetirer, LaneEra, LaneRetention, RetentionLookup,
    ScrubConfig, Scrubber, ShardElectionResult, ShardHost, ShardHostConfig, ShardPlacementView,
    keep_sealed_frames, save_unproven_frames,
};
use meridian_storage::index::{Index, RocksConfig, RocksKeyValueStore};
use meridian_storage::volume::{VolumeMarkFile, find_missing_file, prepare_rewinds, volume_file_name};
use meridian_storage::{
    RecoveredVolume, ReplayPoint, Volume, VolumeConfig, VolumeDamage, VolumeReader, VolumeWriter,
    WriterConfig, WriterHandle,
};
use meridian_types::generation::Generation;
use meridian_types::settings::Setting;
use meridian_types::{Lane, LeaderEpoch, LogEnd, Offset, Seq, ShardId, StreamId};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::Node;
use super::error::ServeError;
use super::uncopied_events::UncopiedEvents;
use super::volume_mark::{run_mark_writer, store_mark};
use crate::config::{DiskFullAction, NodeConfig};
use crate::data_dir::DataDir;
use crate::fatal::log_and_abort;

/// Tells shards what they may append, based on the catalog. Shards never elect themselves, because the region's
/// placement group elects their leaders.
struct CatalogBackedPlacement(CatalogHandle, UncopiedEvents);

impl ShardPlacementView for CatalogBackedPlacement {
    fn try_self_election(&self, _: ShardId, _: LeaderEpoch, _: LogEnd) -> Option<ShardElectionResult> {
        None
    }

    fn accepts_events(&self, shard: ShardId) -> bool {
        shard_accepts_write(&self.0.state(), shard, ShardWriteKind::UserEvents)
    }

    fn is_leaving_stream(&self, shard: ShardId, stream: StreamId) -> bool {
        self.0.state().is_leaving_stream(stream, shard.origin.region)
    }

    fn accepts_internal_writes(&self, shard: ShardId) -> bool {
        shard_accepts_write(&self.0.state(), shard, ShardWriteKind::Internal)
    }

    fn active_generation(&self, stream: StreamId) -> Generation {
        self.0.state().active_generation(stream)
    }

    fn is_generation_discarded(&self, stream: StreamId, generation: u32) -> bool {
        self.0.state().is_generation_discarded(stream, generation)
    }

    fn writable_generation(&self, shard: ShardId, lane: Lane) -> Option<Generation> {
        let catalog = self.0.state();
        // The node that routed the batch may know a stream that this node does not know yet.
        let is_in_shard =
            catalog.stream(lane.stream).is_none() || catalog.shard_of(lane).is_none_or(|id| id == shard);
        (is_in_shard && !catalog.moves().is_switching(lane.stream))
            .then(|| catalog.active_generation(lane.stream))
    }

    fn save_uncopied_events(&self, stored: Lane) -> std::io::Result<()> {
        self.1.save(&self.0.state(), stored)
    }

    fn era(&self, lane: Lane) -> LaneEra {
        self.era_and_fence(lane).0
    }

    fn era_and_fence(&self, lane: Lane) -> (LaneEra, u32) {
        let catalog = self.0.state();
        let era = LaneEra { number: catalog.era_of(lane), is_restoring: catalog.is_restoring(lane.stream) };
        (era, catalog.fence_era_of(lane))
    }

    fn required_lane_end(&self, lane: Lane) -> Offset {
        self.0.state().required_lane_end(lane)
    }

    fn may_have_lost_batches(&self, lane: Lane) -> bool {
        let catalog = self.0.state();
        catalog.era_of(lane) > catalog.restores().restored_before(lane.stream).era()
            && catalog.domain_of(lane.stream).is_none_or(|domain| {
                catalog.restores().last_loss(domain.tenant, |shard| shard.origin == lane.origin) > 0
            })
    }

    fn home(&self, stream: StreamId) -> Option<Arc<meridian_types::home::StreamHome>> {
        self.0.state().homes().get(stream).cloned()
    }

    fn write_state(&self, stream: StreamId) -> meridian_shard::StreamWriteState {
        let catalog = self.0.state();
        meridian_shard::StreamWriteState {
            home: catalog.homes().get(stream).cloned(),
            revision: catalog.homes().write_revision(stream),
            former_home: catalog.homes().former_home(stream).cloned(),
            is_converting: catalog.homes().pending_conversion(stream).is_some(),
        }
    }

    fn partitions_for_barrier(&self, stream: StreamId) -> Option<(u32, bool)> {
        let catalog = self.0.state();
        let row = catalog.stream(stream).filter(|_| catalog.has_feature_level(FeatureLevel::V0_4))?;
        Some((row.settings.partitions, !row.past_partition_counts.is_empty()))
    }

    fn domain_term(&self, stream: StreamId) -> Option<u64> {
        self.0.state().domain_of(stream).filter(|domain| domain.has_started()).map(|domain| domain.term)
    }

    fn quarantined_ranges(&self, lane: Lane) -> Vec<std::ops::Range<Offset>> {
        self.0.state().homes().quarantined_ranges(lane).collect()
    }

    fn has_quarantined_tail(&self, lane: Lane) -> bool {
        self.0.state().homes().quarantined_tail_start(lane).is_some()
    }
}

/// The node's open storage and its background tasks.
pub(super) struct Storage {
    pub shard_host: Arc<ShardHost>,
    pub eviction_limits: EvictionLimits,
    pub mark_file: Arc<VolumeMarkFile>,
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
        let catalog_state = node.catalog.state();
        let region = catalog_state.region_by_name(&node.local_node.region).cloned();
        let region = region.ok_or_else(|| {
            BootstrapError::CatalogMismatch(format!(
                "region {} does not exist in the catalog",
                node.local_node.region
            ))
        })?;
        if has_only_copy_of_a_shard(node)
            && let Some(file) = find_missing_file(&*data_dir.volume_disk)?
        {
            return Err(ServeError::OnlyCopyMissing(volume_file_name(file)));
        }
        let limits = &node.config.limits;
        let index_memory_bytes = limits.index_memory_bytes.0 as usize;
        let rocks_config = RocksConfig {
            block_cache_bytes: index_memory_bytes / 2,
            memtable_bytes: index_memory_bytes / 2,
            ..RocksConfig::default()
        };
        let index = Arc::new(Index::open(Arc::new(RocksKeyValueStore::open(
            &data_dir.layout.index_dir,
            &rocks_config,
        )?))?);
        prepare_rewinds(&*data_dir.volume_disk, &index, node.clock.now())?;
        let (mut volume, mut recovered) = open_volume(&node.config, data_dir, &index)?;
        for (shard, seqs) in region.past_shard_seqs_by_node() {
            if let Some(seq) =
                seqs.get(&node.local_node.node).filter(|_| shard.origin.is_past(node.local_origin))
            {
                keep_sealed_frames(&mut recovered, shard, *seq);
            }
        }
        index.open_deletion_log(data_dir.volume_disk.clone(), node.clock.now())?;
        let (metrics, disk_syncs) = (node.metrics.clone(), node.disk_sync_latencies.clone());
        volume.set_round_observer(move |round| {
            metrics.volume_round_seconds.observe(round.total_time.as_secs_f64());
            metrics.volume_sync_seconds.observe(round.sync_time.as_secs_f64());
            disk_syncs.record(round.sync_time);
        });
        log_recovery(&recovered);
        let damage = recovered.damage.clone();
        volume.enable_end_markers()?;
        let mark_file = volume.mark_file();
        if catalog_state.has_feature_level(FeatureLevel::V0_4) {
            mark_file.require_end_marker();
        }
        // The mark's background task repeats and logs a failed write.
        let _ = mark_file.store();
        let reader: VolumeReader = volume.reader();
        let (writer, writer_thread) = VolumeWriter::spawn(
            volume,
            WriterConfig::default(),
            Box::new(|error| log_and_abort(&format!("cannot write to the volume: {error}"))),
        )
        .map_err(|source| ServeError::System { context: "cannot start the volume writer thread", source })?;
        spawn_small_write_task(&writer);

        let catalog = node.catalog.clone();
        let partition_count_of = move |stream| {
            catalog.state().stream(stream).map_or(0, |row: &Arc<StreamRow>| row.settings.partitions)
        };
        let (catalog, local_region) = (node.catalog.clone(), node.local_origin.region);
        let is_erased = move |no| catalog.state().must_erase_shard(local_region, no);
        let saved_tails = meridian_storage::SavedTailStore(data_dir.volume_disk.clone());
        if catalog_state.has_feature_level(FeatureLevel::V0_4) {
            let origin = node.local_origin;
            let save = || save_unproven_frames(&saved_tails, &recovered, &index, &reader, origin, &is_erased);
            let context = "cannot save the last writes from before the region's restore; free disk space";
            save()
                .or_else(|_| writer.with_reserve_if_full(save))
                .inspect_err(|_| writer.shutdown())
                .map_err(|source| ServeError::System { context, source })?;
        }
        node.region.set_saved_tails(saved_tails);
        let uncopied_events =
            UncopiedEvents::new(index.clone(), reader.clone(), data_dir.volume_disk.clone());
        let shard_host = ShardHost::open(
            ShardHostConfig {
                local_node: node.local_node.node,
                boot_count: node.local_node.boot_number,
                local_origin: node.local_origin,
                shard_count: region.shard_count,
                tail_cache_bytes: limits.tail_bytes.0 as usize,
                max_cached_producers: limits.internal.max_cached_producers as usize,
                index_flush_interval: Duration::from_secs(5),
                applied_seq_write_delay: Duration::from_millis(250),
            },
            index,
            reader,
            writer.clone(),
            node.clock.clone(),
            Arc::new(CatalogBackedPlacement(node.catalog.clone(), uncopied_events)),
            meridian_region::replica_transport(&node.region),
            Arc::new(partition_count_of),
            Arc::new(is_erased),
            recovered,
            Arc::new(|message| log_and_abort(&message)),
            node.step_tracer.clone(),
        )
        .inspect_err(|_| writer.shutdown())?;
        let shard_host = Arc::new(shard_host);
        let fully_mirrored_seq_of =
            mirrored_seq_lookup(node.local_origin, node.catalog.clone(), node.durable_marks.clone());
        shard_host
            .reader()
            .retention_holds()
            .set_policy(fully_mirrored_seq_of.clone(), node.config.storage.held_for_regions.get());
        let eviction_limits = EvictionLimits::new(node.local_origin, node.durable_marks.clone());
        let mut tasks = JoinSet::new();
        spawn_scrub_tasks(&mut tasks, node, &shard_host, &writer, damage);
        tasks.spawn(run_mark_writer(mark_file.clone()));
        tasks.spawn(enable_newer_volume_formats(node.catalog.clone(), writer.clone(), shard_host.clone()));
        tasks.spawn({
            let shard_host = shard_host.clone();
            async move { shard_host.run_index_flusher().await }
        });
        tasks.spawn({
            let storage_config = &node.config.storage;
            let config = CleanerConfig {
                lane_scan_interval: storage_config.retention_check_every.get(),
                max_dead_data_age: storage_config.dropped_leaves_within.get(),
                ..CleanerConfig::default()
            };
            node.metrics.volume_dead_age_limit_seconds.set(Some(config.max_dead_data_age.as_secs()));
            let (shard_host, metrics) = (shard_host.clone(), node.metrics.clone());
            let (catalog, local_region) = (node.catalog.clone(), node.local_origin.region);
            let (region, eviction_limits) = (node.region.clone(), eviction_limits.clone());
            let retention_lookup: RetentionLookup = Arc::new(move |stream| {
                let CatalogRetention {
                    max_age,
                    max_bytes_per_lane,
                    trim_cursor,
                    is_stream_deleted,
                    restored_at,
                    size_counts_from,
                } = catalog.state().retention_policy(stream, local_region);
                let trim_anchors = catalog.state().trim_anchors(stream);
                Some(LaneRetention {
                    max_age,
                    max_retained_bytes: max_bytes_per_lane,
                    trim_cursor,
                    diverged_shards: if trim_anchors.is_empty() {
                        Vec::new()
                    } else {
                        diverged_shards(&region)
                    },
                    trim_anchors,
                    is_deleted: is_stream_deleted,
                    restored_at,
                    size_counts_from,
                    evictions: eviction_limits.of_stream(&catalog.state(), stream),
                    idempotency_window: catalog
                        .state()
                        .stream(stream)
                        .and_then(|row| Setting::get(&row.settings.labels)),
                })
            });
            let disk_full_policy = match storage_config.when_full {
                DiskFullAction::Refuse => meridian_shard::DiskFullPolicy::Reject,
                DiskFullAction::DropOldest => {
                    meridian_shard::DiskFullPolicy::DropOldest(fully_mirrored_seq_of)
                }
            };
            let gap_recorder =
                Arc::new(GapRecorder::new(node.region.clone(), node.catalog.clone(), node.clock.clone()));
            let on_cleanup_report = move |cleanup_report: CleanupReport| {
                metrics.dropped_events.inc_by(cleanup_report.deleted_events);
                metrics
                    .dropped_early_events
                    .inc_by(cleanup_report.early_deletions.iter().map(EarlyDeletion::event_count).sum());
                metrics.dropped_bytes.inc_by(cleanup_report.deleted_bytes);
                metrics.tier_evicted_events.inc_by(cleanup_report.evicted_events);
                metrics.tier_evicted_bytes.inc_by(cleanup_report.evicted_bytes);
                metrics.settled_files.inc_by(cleanup_report.compacted_file_count);
                if !cleanup_report.early_deletions.is_empty() {
                    let gap_recorder = gap_recorder.clone();
                    tokio::spawn(async move {
                        gap_recorder.record_early_deletions(cleanup_report.early_deletions).await
                    });
                }
            };
            async move {
                shard_host.run_cleaner(config, retention_lookup, disk_full_policy, on_cleanup_report).await
            }
        });
        tasks.spawn({
            let (shard_host, catalog) = (shard_host.clone(), node.catalog.clone());
            async move {
                // Apply trims promptly so that readers stop seeing trimmed events. Also apply them at startup, because
                // the node may have stopped before it applied one.
                let (mut catalog_changes, mut previous_state) =
                    (catalog.watch_applied_entry_count(), catalog.state());
                shard_host.trigger_cleanup();
                while catalog_changes.changed().await.is_ok() {
                    let catalog_state = catalog.state();
                    // A move's copy has the events that expired while it was inactive.
                    let has_move_ended = previous_state
                        .moves()
                        .running()
                        .any(|pending| !catalog_state.moves().is_copying(pending.stream));
                    if has_move_ended || !catalog_state.has_same_trim_cursors(&previous_state) {
                        shard_host.trigger_cleanup();
                    }
                    previous_state = catalog_state;
                }
            }
        });
        Ok(Self { shard_host, eviction_limits, mark_file, writer, writer_thread, tasks })
    }

    /// Stops the shards and waits until all their writes are on disk.
    pub async fn close(mut self) {
        self.tasks.abort_all();
        self.shard_host.close().await;
        self.writer.shutdown();
        let join_result = tokio::task::spawn_blocking(move || self.writer_thread.join()).await;
        if !matches!(join_result, Ok(Ok(()))) {
            tracing::warn!("the volume writer did not shut down cleanly");
        }
        if let Err(error) = store_mark(&self.mark_file).await {
            tracing::warn!(%error, "cannot write volume.mark");
        }
    }
}

/// Whether, as far as this node knows, one of its shards has neither another replica nor a mirror.
fn has_only_copy_of_a_shard(node: &Node) -> bool {
    let (catalog, placement) = (node.catalog.state(), node.region.placement());
    let is_mirrored = |shard: ShardId| {
        catalog.event_storing_regions().any(|region| {
            region.id != node.local_origin.region && catalog.may_store_shard(region.id, shard.no)
        })
    };
    catalog.nodes().all(|row| row.id == node.local_node.node)
        || placement
            .shards()
            .any(|(shard, row)| row.voters() == [node.local_node.node] && !is_mirrored(shard))
}

/// Starts the tasks that find damaged volume files and retire them.
fn spawn_scrub_tasks(
    tasks: &mut JoinSet<()>,
    node: &Node,
    host: &Arc<ShardHost>,
    writer: &WriterHandle,
    damage: Vec<VolumeDamage>,
) {
    let storage = &node.config.storage;
    let config = ScrubConfig {
        max_bytes_per_second: storage.scrub_bytes_per_second.0,
        interval: storage.scrub_every.get(),
    };
    let scrubber = Scrubber { config, host: host.clone(), writer: writer.clone(), clock: node.clock.clone() };
    let (region, local_node) = (node.region.clone(), node.local_node.node);
    let voting_shards = move || -> Vec<ShardId> {
        let placement = region.placement();
        placement.shards().filter(|(_, row)| row.is_voter(local_node)).map(|(shard, _)| shard).collect()
    };
    let retirer = FileRetirer {
        host: host.clone(),
        writer: writer.clone(),
        clock: node.clock.clone(),
        voting_shards: Arc::new(voting_shards),
        file_removal_grace_period: CleanerConfig::default().file_removal_grace_period,
    };
    let region = node.region.clone();
    let retire_files = async move {
        // An outdated placement could omit a shard for whose doubt the damage is the only evidence.
        region.wait_for_rollback_check().await;
        retirer.run(damage).await
    };
    tasks.spawn(async move {
        if let Err(error) = tokio::try_join!(scrubber.run(), retire_files) {
            log_and_abort(&format!("cannot use the index to scrub the volume: {error}"));
        }
    });
}

fn open_volume(
    config: &NodeConfig,
    data_dir: &DataDir,
    index: &Index,
) -> Result<(Volume, RecoveredVolume), ServeError> {
    let storage = &config.storage;
    let volume_config = VolumeConfig {
        file_bytes: storage.file_bytes.0,
        max_round_bytes: storage.max_round_bytes.0 as usize,
        spare_file_count: storage.stock,
        ..VolumeConfig::default()
    };
    let applied_seqs: BTreeMap<ShardId, Seq> =
        index.last_applied_frames()?.into_iter().map(|(shard, mark)| (shard, mark.seq)).collect();
    let applied_seq_of = |shard: ShardId| applied_seqs.get(&shard).copied().unwrap_or(Seq::ZERO);
    let replay_point = ReplayPoint::load(index)?;
    Ok(Volume::open_from_replay_point(
        data_dir.volume_disk.clone(),
        volume_config,
        replay_point.as_ref(),
        &applied_seq_of,
    )?)
}

fn log_recovery(recovered: &RecoveredVolume) {
    let replayed_frame_count: usize =
        recovered.shards.values().map(|shard| shard.unapplied_frames.len()).sum();
    tracing::info!(
        files_passed = recovered.skipped_file_count,
        rounds = recovered.intact_round_count,
        shards = recovered.shards.len(),
        replayed_frame_count,
        "recovered"
    );
    if recovered.has_discarded_tail {
        tracing::warn!(
            file = recovered.torn_tail.map(|tail| tail.file_number),
            byte = recovered.torn_tail.map(|tail| tail.byte_offset),
            "discarded the volume's last write, which is incomplete or damaged; it may have been \
             acknowledged, so this node's replicas are compared with the others"
        );
    }
    for damage in &recovered.damage {
        tracing::error!(%damage, "found damage in the volume; the affected data is quarantined");
    }
}

/// Enables overlapping rounds and the compaction of padding, once the node can no longer be downgraded to a release that
/// cannot read such a volume.
async fn enable_newer_volume_formats(
    catalog: CatalogHandle,
    writer: WriterHandle,
    shard_host: Arc<ShardHost>,
) {
    let mut catalog_changes = catalog.watch_applied_entry_count();
    while catalog.state().feature_level() < FeatureLevel::V0_3.number() {
        if catalog_changes.changed().await.is_err() {
            return;
        }
    }
    writer.enable_overlapping_rounds();
    shard_host.reader().enable_padding_compaction();
}

/// Spawns a task that performs small volume writes directly on the runtime's threads. See
/// [`WriterHandle::enable_inline_writes`].
fn spawn_small_write_task(writer: &WriterHandle) {
    let wakeup = Arc::new(Notify::new());
    writer.enable_inline_writes({
        let wakeup = wakeup.clone();
        move || wakeup.notify_one()
    });
    let writer = writer.clone();
    tokio::spawn(async move {
        loop {
            wakeup.notified().await;
            // Let other ready tasks run first, so that their frames share one write and fsync.
            tokio::task::yield_now().await;
            if !writer.write_on_calling_thread() {
                return;
            }
        }
    });
}
