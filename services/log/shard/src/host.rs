//! Opens a node's shards from the volume and the index, looks them up by ID, and runs their background maintenance.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_batch::OptionalBatchStageTracer;
use meridian_storage::compaction::CompactionError;
use meridian_storage::index::{FrameIndexUpdate, Index, IndexError, KvError};
use meridian_storage::volume::UnsureShards;
use meridian_storage::{
    DroppedFrameRun, FrameKind, FramePrefixes, RecoveredShard, RecoveredVolume, VolumeEntry, VolumeReader,
    WriteSubmission, WriterHandle,
};
use meridian_types::{
    Boot, Clock, LeaderEpoch, NodeId, Origin, Partition, Seq, ShardId, ShardNo, ShardRange, StreamId,
};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::barrier_requests::BarrierRequestQueue;
use crate::cleaner::{CleanerConfig, VolumeCleaner};
use crate::disk_pressure::DiskFullPolicy;
use crate::erase;
use crate::lanes_summary::ShardLanesSummary;
use crate::producer_lookups::ProducerLookupQueue;
use crate::task::{PartitionCountLookup, PendingFrame, ShardTask};
use crate::{
    LogReader, PeerTransport, RecoveredReplicaState, RepairError, Replica, RetentionLookup, ShardHandle,
    ShardKind, ShardOpenPlan, ShardPlacementView, TailCache, VerifiedFrames, frame_index_update, tail,
};

/// How long `close` waits for the shard tasks to finish.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum interval between checks of whether the index needs a flush.
const INDEX_FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of new volume files that triggers an index flush. A time limit alone is not enough, because crash
/// recovery rereads all files written since the last flush, and those could total gigabytes.
const VOLUME_FILES_PER_INDEX_FLUSH: usize = 8;
/// Limit on consecutive index flushes that report a full disk although it has space. RocksDB normally resumes within
/// 5 s, but after some errors only a restart helps.
const MAX_INDEX_FLUSH_RETRIES_WITH_SPACE: u32 = 240;

/// A callback that returns whether shards with the given number are erased, so that this node must never store them
/// again. Once true, the result stays true.
pub type ErasedShardLookup = Arc<dyn Fn(ShardNo) -> bool + Send + Sync>;

/// Configuration of a [`ShardHost`].
#[derive(Clone, Copy, Debug)]
pub struct ShardHostConfig {
    pub local_node: NodeId,
    /// Number of times that the node has started on this disk.
    pub boot_count: Boot,
    /// This node's region and its current incarnation.
    pub local_origin: Origin,
    /// Number of the region's own shards, which are in no shard set.
    pub shard_count: u16,
    /// Bytes of recent frames cached in memory, across all shards.
    pub tail_cache_bytes: usize,
    /// Number of idempotent producers cached in memory for each shard.
    pub max_cached_producers: usize,
    /// Maximum interval between index flushes, which bounds the replay after a restart.
    pub index_flush_interval: Duration,
    /// Idle time after which a shard writes its last applied seq to the volume, so that this position survives a crash.
    pub applied_seq_write_delay: Duration,
}

/// Disk usage of a node's volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeUsage {
    /// Total size of the volume's files.
    pub total_bytes: u64,
    /// The part of the volume's size that is deleted data awaiting compaction, in bytes.
    pub dead_bytes: u64,
    /// Bytes written since startup.
    pub written_bytes: u64,
    /// Number of volume files that were freed by compaction and then reused, since the node started.
    pub reused_file_count: u64,
}

/// An error from opening a host or a shard.
#[derive(Debug, thiserror::Error)]
pub enum ShardOpenError {
    /// The index cannot be read.
    #[error(transparent)]
    Index(#[from] IndexError),
    /// The node is shutting down.
    #[error("cannot open the shard: this node is shutting down")]
    HostClosed,
    /// This node's region no longer belongs to the shard's shard set, or the shard set is retired.
    #[error("cannot open the shard: this region no longer stores it")]
    ShardErased,
    /// A checkpoint frame cannot be decoded.
    #[error("frame {1} of shard {0}: {2}")]
    InvalidCheckpoint(ShardId, Seq, &'static str),
}

/// Resources shared by all shard tasks.
pub(crate) struct SharedShardResources {
    config: ShardHostConfig,
    pub index: Arc<Index>,
    pub volume: VolumeReader,
    pub writer: WriterHandle,
    pub clock: Arc<dyn Clock>,
    placement: Arc<dyn ShardPlacementView>,
    peers: Arc<dyn PeerTransport>,
    partition_count_lookup: PartitionCountLookup,
    pub on_fatal: Arc<dyn Fn(String) + Send + Sync>,
    step_tracer: OptionalBatchStageTracer,
    reader: LogReader,
    tail_cache: Arc<TailCache>,
    producer_lookups: Arc<ProducerLookupQueue>,
    barrier_requests: Arc<BarrierRequestQueue>,
}

/// Owns all shards of a node.
pub struct ShardHost {
    pub(crate) shared: SharedShardResources,
    shards: Mutex<BTreeMap<ShardId, ShardHandle>>,
    tasks: Mutex<HashMap<ShardId, JoinHandle<()>>>,
    erased_shard_lookup: ErasedShardLookup,
    /// Shards that are permanently closed but not yet erased from the volume and the index. The flag says whether the
    /// replica may be in doubt.
    closed_shards_with_doubt_flag: Mutex<BTreeMap<ShardId, bool>>,
    /// Held during a cleaner pass, so that no compaction rewrites the frames of a shard while it is erased.
    pub(crate) cleaner_lock: Arc<tokio::sync::Mutex<()>>,
    promised_epochs: BTreeMap<ShardId, LeaderEpoch>,
    /// Whether the volume has a damaged area with unknown contents. Any shard may have lost frames in such an area,
    /// even a shard for which recovery found no data.
    has_unidentified_damage: bool,
    unsure_shards: UnsureShards,
    /// Whether the host is closed. The flag prevents a later request from reopening a shard as an empty one. Changed
    /// only while `shards` is locked.
    is_closed: AtomicBool,
    cleanup_trigger: tokio::sync::Notify,
}

impl ShardHost {
    /// Opens the local origin's shards, and every shard known to the volume or the index, on the current tokio runtime.
    ///
    /// `on_fatal` must end the process: it is called when continuing could violate an invariant. `step_tracer` is notified
    /// of each batch that this node stores as leader.
    ///
    /// # Errors
    /// [`ShardOpenError`]. Damaged frames are not an error. If the damage is after a shard's last applied seq, the replica
    /// serves its applied frames and is in doubt. If the damage is among the applied frames, the replica runs without
    /// the damaged frames until they are repaired.
    #[allow(clippy::too_many_arguments)]
    pub fn open(
        config: ShardHostConfig,
        index: Arc<Index>,
        volume: VolumeReader,
        writer: WriterHandle,
        clock: Arc<dyn Clock>,
        placement: Arc<dyn ShardPlacementView>,
        peers: Arc<dyn PeerTransport>,
        partition_count_lookup: PartitionCountLookup,
        erased_shard_lookup: ErasedShardLookup,
        recovered: RecoveredVolume,
        on_fatal: Arc<dyn Fn(String) + Send + Sync>,
        step_tracer: OptionalBatchStageTracer,
    ) -> Result<Self, ShardOpenError> {
        let reader = LogReader::new(index.clone(), volume.clone()).with_placement(Some(placement.clone()));
        let tail_cache = TailCache::new(config.tail_cache_bytes);
        let shared = SharedShardResources {
            config,
            index,
            volume,
            writer,
            clock,
            placement,
            peers,
            partition_count_lookup,
            on_fatal,
            step_tracer,
            reader,
            tail_cache,
            producer_lookups: Arc::default(),
            barrier_requests: Arc::default(),
        };
        let promised_epochs =
            recovered.epoch_promises.iter().map(|(&shard, promise)| (shard, promise.epoch)).collect();
        let has_unidentified_damage = recovered.has_unidentified_damage;
        let host = Self {
            shared,
            shards: Mutex::default(),
            tasks: Mutex::default(),
            erased_shard_lookup,
            closed_shards_with_doubt_flag: Mutex::default(),
            cleaner_lock: Arc::default(),
            promised_epochs,
            has_unidentified_damage,
            unsure_shards: recovered.unsure_shards(),
            is_closed: AtomicBool::new(false),
            cleanup_trigger: tokio::sync::Notify::new(),
        };

        let mut lanes: HashMap<ShardId, ShardLanesSummary> = HashMap::new();
        for row in host.shared.index.iter_lanes() {
            let (lane, state) = row?;
            lanes.entry(state.shard).or_default().add(lane, &state);
        }
        let local_shards = (0..config.shard_count)
            .map(|shard_no| ShardId { origin: config.local_origin, no: ShardNo(shard_no) });
        let indexed_shards = host.shared.index.last_applied_frames()?;
        let mut recovered_shards = recovered.shards;
        let shard_ids: BTreeSet<ShardId> = local_shards
            .chain(recovered_shards.keys().copied())
            .chain(indexed_shards.iter().map(|&(shard, _)| shard))
            .chain(host.promised_epochs.keys().copied())
            .collect();
        for id in shard_ids {
            if (host.erased_shard_lookup)(id.no) {
                let recovered = recovered_shards.get(&id);
                if recovered.is_some_and(erase::has_data_to_erase)
                    || host.shared.index.last_applied_frame(id)?.is_some()
                {
                    host.closed_shards_with_doubt_flag
                        .lock()
                        .insert(id, recovered.is_some_and(|shard| shard.recorded_doubt_start_seq.is_some()));
                }
                continue;
            }
            let (lanes, recovered_shard) =
                (lanes.remove(&id).unwrap_or_default(), recovered_shards.remove(&id));
            let handle = host.start_shard(id, lanes, recovered_shard, &recovered.frame_prefixes)?;
            host.shards.lock().insert(id, handle);
        }
        Ok(host)
    }

    fn start_shard(
        &self,
        shard: ShardId,
        mut lanes: ShardLanesSummary,
        recovered_shard: Option<RecoveredShard>,
        frame_prefixes: &FramePrefixes,
    ) -> Result<ShardHandle, ShardOpenError> {
        let SharedShardResources { config, index, volume, .. } = &self.shared;
        let kind = if shard.origin == config.local_origin { ShardKind::Origin } else { ShardKind::Mirror };
        let applied_mark = index.last_applied_frame(shard)?;
        let promised_epoch = self.promised_epochs.get(&shard).copied().unwrap_or_default();
        let recovery = RecoveredReplicaState {
            last_applied_frame: applied_mark,
            next_offsets: std::mem::take(&mut lanes.next_offsets),
            promised_epoch,
        };
        let mut replica = Replica::recover(
            shard,
            config.local_node,
            config.boot_count,
            kind,
            recovery,
            config.max_cached_producers,
        );
        let mut tail = self.shared.tail_cache.new_tail();
        let mut unapplied_frames: VecDeque<PendingFrame> = VecDeque::new();
        let applied_seq = applied_mark.map_or(Seq::ZERO, |mark| mark.seq);
        if let Some(recovered_shard) = &recovered_shard {
            self.shared.reader.update_frame_locations(shard, &recovered_shard.moved_frames)?;
            let last_write = recovered_shard.last_header.map(|last| last.hlc.time()).unwrap_or_default();
            index.record_dead_bytes(recovered_shard.replaced_bytes_by_file.clone(), last_write)?;
        }
        let is_past_incarnation =
            ShardOpenPlan::is_past_incarnation(shard, config.local_origin, promised_epoch);
        let mut plan = ShardOpenPlan::new(
            recovered_shard.as_ref(),
            applied_seq,
            self.has_unidentified_damage,
            is_past_incarnation,
        );
        for (seq, location) in std::mem::take(&mut plan.frames_to_replay) {
            let frame = match frame_prefixes.read(volume, location, shard, seq) {
                Ok(frame) => frame,
                Err(error) => {
                    tracing::error!(%shard, %seq, %error, "cannot read a stored frame");
                    plan.mark_log_broken_at(seq);
                    break;
                }
            };
            if frame.header.kind == FrameKind::Checkpoint {
                let next_seq = replica.log_end().seq.next();
                if seq > next_seq {
                    tracing::error!(%shard, seq = %next_seq, "the shard's log is broken: a frame before a checkpoint is missing");
                    plan.mark_log_broken_at(next_seq);
                    break;
                }
                // Apply the frames that precede the checkpoint first. This is safe because a checkpoint is written
                // only after all earlier frames were applied.
                let earlier_effects: Vec<FrameIndexUpdate> =
                    unapplied_frames.drain(..).map(|frame| frame.index_update).collect();
                index.apply(shard, &earlier_effects)?;
                let dropped_run = DroppedFrameRun::from_checkpoint(&frame)
                    .map_err(|reason| ShardOpenError::InvalidCheckpoint(shard, seq, reason))?;
                let skipped = index.skip_dropped_frames(shard, &dropped_run, location)?;
                lanes.add_frames(&earlier_effects);
                lanes.add_checkpoint(skipped);
                replica.replay_checkpoint(&dropped_run);
                tail = self.shared.tail_cache.new_tail();
                continue;
            }
            let index_update = frame_index_update(&frame, location);
            if let Err(violation) = replica.replay(&frame) {
                tracing::error!(%shard, %seq, %violation, "the shard's log is broken: a stored frame does not follow the previous frame");
                plan.mark_log_broken_at(seq);
                break;
            }
            unapplied_frames.push_back(PendingFrame { index_update, is_flushed: true, trace_timing: None });
            tail.append(tail::UnappliedFrame::OnDisk(seq, location));
        }
        if let Some(damage) = plan.damage_reason {
            tracing::error!(%shard, applied = %applied_seq, unsure_from = plan.doubt_start_seq.map(|seq| seq.0), damage, "this node's log for the shard is damaged");
        }
        if let Some(from) = plan.first_seq_to_discard {
            self.discard_frames_from(shard, from);
        }
        if self.unsure_shards.contains(shard) {
            replica.mark_unsure();
        }
        if plan.epoch_promise_maybe_lost {
            replica.set_epoch_promise_maybe_lost();
        }
        if let Some(from) = plan.doubt_start_seq {
            replica.mark_in_doubt_from(from);
        }

        for range in plan.damaged_seqs.iter() {
            self.shared.reader.quarantine().add(shard, range);
        }
        self.shared.reader.add_tail(shard, tail.clone());
        let task = ShardTask {
            replica,
            shard,
            kind,
            index: index.clone(),
            writer: self.shared.writer.clone(),
            clock: self.shared.clock.clone(),
            placement: self.shared.placement.clone(),
            peers: self.shared.peers.clone(),
            producer_lookups: self.shared.producer_lookups.clone(),
            barrier_requests: self.shared.barrier_requests.clone(),
            partition_count_lookup: self.shared.partition_count_lookup.clone(),
            reader: self.shared.reader.clone(),
            on_fatal: self.shared.on_fatal.clone(),
            step_tracer: self.shared.step_tracer.clone(),
            tail,
            unapplied_frames,
            totals: lanes.totals,
            applied_seq_write_delay: config.applied_seq_write_delay,
            recovered_applied_seq: recovered_shard
                .as_ref()
                .map_or(Seq::ZERO, |recovered_shard| recovered_shard.applied_seq),
        };
        let (handle, join_handle) = task.spawn();
        self.tasks.lock().insert(shard, join_handle);
        Ok(handle)
    }

    /// Truncates a shard's log from `from` on. Used to discard the unapplied frames from before a region restore, so
    /// that no reader sees them.
    fn discard_frames_from(&self, shard: ShardId, from: Seq) {
        tracing::warn!(%shard, %from, "the shard's region was restored: discarding log entries from before the restore that are not \
         known to be committed");
        let entries = vec![VolumeEntry::Truncation { shard, first_dropped_seq: from }];
        self.shared.writer.submit(WriteSubmission { shard, entries, on_flushed: Box::new(|_| {}) });
    }

    /// Returns the shard if it is open.
    pub fn get(&self, shard: ShardId) -> Option<ShardHandle> {
        self.shards.lock().get(&shard).cloned()
    }

    /// Returns the shard, opening it empty if this node has no data for it yet. Used to start mirroring another
    /// origin's shard.
    ///
    /// # Errors
    /// The node is shutting down, the shard is erased, the index cannot be read, or a checkpoint cannot be decoded.
    pub fn get_or_open(&self, shard: ShardId) -> Result<ShardHandle, ShardOpenError> {
        if let Some(handle) = self.get(shard) {
            return Ok(handle);
        }
        let mut shards = self.shards.lock();
        if let Some(handle) = shards.get(&shard) {
            return Ok(handle.clone());
        }
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(ShardOpenError::HostClosed);
        }
        if (self.erased_shard_lookup)(shard.no) {
            return Err(ShardOpenError::ShardErased);
        }
        let handle =
            self.start_shard(shard, ShardLanesSummary::default(), None, &FramePrefixes::default())?;
        shards.insert(shard, handle.clone());
        Ok(handle)
    }

    /// Returns the ID of the shard that stores the local origin's lane of a partition. `set` is the stream's shard set,
    /// or `None` if the stream is on the region's own shards.
    pub fn local_shard_id(&self, stream: StreamId, partition: Partition, set: Option<ShardRange>) -> ShardId {
        let shards = set.unwrap_or(ShardRange { first: 0, count: self.shared.config.shard_count });
        ShardId { origin: self.shared.config.local_origin, no: shards.shard_of(stream, partition) }
    }

    /// Returns the local shard that stores a partition of a stream that has no shard set, if the shard is open on this
    /// node.
    pub fn local_shard(&self, stream: StreamId, partition: Partition) -> Option<ShardHandle> {
        self.get(self.local_shard_id(stream, partition, None))
    }

    /// Returns all open shards, sorted by ID.
    pub fn all_shards(&self) -> Vec<ShardHandle> {
        self.shards.lock().values().cloned().collect()
    }

    /// Returns each shard's progress in the order of the IDs. Cheaper than [`Self::all_shards`], which clones handles.
    pub fn progress_of_all_shards(&self) -> Vec<(ShardId, crate::ReplicaProgress)> {
        self.shards.lock().values().map(|handle| (handle.id, handle.progress())).collect()
    }

    pub fn local_node(&self) -> NodeId {
        self.shared.config.local_node
    }

    /// Returns this node's region and its current incarnation.
    pub fn local_origin(&self) -> Origin {
        self.shared.config.local_origin
    }

    /// Returns a reader for the applied frames.
    pub fn reader(&self) -> LogReader {
        self.shared.reader.clone()
    }

    /// Returns the requests for the partition barriers for which this node's shards are waiting.
    pub fn barrier_requests(&self) -> &BarrierRequestQueue {
        &self.shared.barrier_requests
    }

    /// Returns the producer lookups for which this node's shards are waiting.
    pub fn producer_lookups(&self) -> &ProducerLookupQueue {
        &self.shared.producer_lookups
    }

    /// Stores verified replacements for damaged frames, first in the volume and then in the index. Returns the number
    /// of frames.
    ///
    /// # Errors
    /// [`RepairError`].
    pub async fn store_repaired_frames(&self, verified: VerifiedFrames) -> Result<u64, RepairError> {
        self.shared.reader.store_repaired_frames(&self.shared.writer, verified).await
    }

    /// Returns the total size of the volume.
    pub fn stored_bytes(&self) -> u64 {
        self.shared.volume.stored_bytes()
    }

    /// Iterates over this node's lanes in constant memory. Blocks on the index.
    pub fn lane_states(
        &self,
    ) -> impl Iterator<Item = Result<meridian_storage::index::LaneState, IndexError>> {
        self.shared.index.iter_lanes().map(|row| row.map(|(_, state)| state))
    }

    /// Returns how much the volume can grow without using the reserved disk space.
    pub fn free_bytes(&self) -> io::Result<u64> {
        const MORE_THAN_ANY_DISK: u64 = 1 << 60;
        Ok(MORE_THAN_ANY_DISK.saturating_sub(self.shared.writer.space_shortfall_bytes(MORE_THAN_ANY_DISK)?))
    }

    /// Returns the volume's space and write statistics.
    pub fn volume_usage(&self) -> VolumeUsage {
        let SharedShardResources { index, volume, writer, .. } = &self.shared;
        let (dead, files) = (index.dead_bytes_by_file(), volume.file_numbers_and_lengths());
        VolumeUsage {
            total_bytes: files.iter().map(|(_, len)| len).sum(),
            dead_bytes: files.iter().filter_map(|(file, len)| Some(dead.get(file)?.bytes.min(*len))).sum(),
            written_bytes: writer.written_bytes(),
            reused_file_count: writer.reused_file_count(),
        }
    }

    /// Returns the bytes that are queued for the volume, across all shards.
    pub fn queued_write_bytes(&self) -> u64 {
        self.shared.writer.queued_bytes()
    }

    /// Returns whether only the reserved disk space is left, so that nothing can be appended for now.
    pub fn is_disk_full(&self) -> bool {
        self.shared.writer.is_disk_full()
    }

    /// Flushes the index periodically, and earlier under heavy writes. Never returns.
    pub async fn run_index_flusher(&self) {
        let flush_interval = self.shared.config.index_flush_interval;
        let mut poll_timer = tokio::time::interval(flush_interval.min(INDEX_FLUSH_POLL_INTERVAL));
        poll_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let replay_points = self.shared.writer.replay_points();
        let (mut last_applied_total, mut last_flush, mut pending_after_flush) =
            (Seq::ZERO.0, Instant::now(), 0);
        loop {
            poll_timer.tick().await;
            // When deciding whether to flush the index, count only the volume files added since the last flush. Files
            // that the last flush left pending contain unapplied frames, and counting those files would trigger
            // flushes continuously.
            let pending_file_count = replay_points.pending_count();
            pending_after_flush = pending_file_count.min(pending_after_flush);
            if last_flush.elapsed() < flush_interval
                && pending_file_count < pending_after_flush + VOLUME_FILES_PER_INDEX_FLUSH
            {
                continue;
            }
            last_flush = Instant::now();
            self.shared.volume.evict_idle_file_spans();
            let applied_seq_sum: u64 =
                self.all_shards().iter().map(|shard| shard.progress().applied_seq.0).sum();
            if applied_seq_sum == last_applied_total {
                continue;
            }
            last_applied_total = applied_seq_sum;
            self.flush_index().await;
            pending_after_flush = replay_points.pending_count();
        }
    }

    /// Enforces retention and reclaims disk space until a fatal error occurs. Calls `on_report` with the outcome of
    /// each pass.
    pub async fn run_cleaner(
        &self,
        config: CleanerConfig,
        retention_lookup: RetentionLookup,
        disk_full_policy: DiskFullPolicy,
        on_report: impl Fn(crate::CleanupReport),
    ) {
        let (reader, writer) = (self.shared.reader.clone(), self.shared.writer.clone());
        let cleaner = Arc::new(Mutex::new(VolumeCleaner::new(
            config,
            reader,
            writer,
            retention_lookup,
            disk_full_policy,
        )));
        let (mut scan_delay, mut last_pass_end) = (config.lane_scan_interval, Instant::now());
        loop {
            let delay =
                scan_delay.saturating_sub(last_pass_end.elapsed()).min(cleaner.lock().removal_check_delay());
            let is_triggered = tokio::time::timeout(delay, self.cleanup_trigger.notified()).await.is_ok();
            let _guard = self.cleaner_lock.lock().await;
            let is_pass_due = is_triggered || last_pass_end.elapsed() >= scan_delay;
            let mut result =
                run_blocking_cleaner_work(&cleaner, |cleaner| Ok(cleaner.remove_due_files()?)).await;
            if is_pass_due && result.is_ok() {
                result = self.run_cleaner_pass(&cleaner, &mut scan_delay, &on_report).await;
                last_pass_end = Instant::now();
            }
            if let Err(error) = result {
                match error {
                    CompactionError::Index(error) => {
                        return (self.shared.on_fatal)(format!(
                            "cannot delete expired data from the index: {error}"
                        ));
                    }
                    error => tracing::warn!(%error, "failed to reclaim space in a volume file"),
                }
            }
        }
    }

    /// Makes [`ShardHost::run_cleaner`] start its next pass immediately.
    pub fn trigger_cleanup(&self) {
        self.cleanup_trigger.notify_one();
    }

    async fn run_cleaner_pass(
        &self,
        cleaner: &Arc<Mutex<VolumeCleaner>>,
        scan_delay: &mut Duration,
        on_report: impl Fn(crate::CleanupReport),
    ) -> Result<(), CompactionError> {
        let (clock, scan_start) = (self.shared.clock.clone(), Instant::now());
        let (report, due_files) =
            run_blocking_cleaner_work(cleaner, move |cleaner| cleaner.trim_all_lanes(&*clock)).await?;
        on_report(report);
        *scan_delay = cleaner.lock().next_scan_delay(scan_start.elapsed());
        if due_files.is_empty() && !cleaner.lock().should_release_compacted_files() {
            return Ok(());
        }
        // Flush the index first, because a file may be compacted only after its frames are durably indexed.
        self.flush_index().await;
        let compaction_start = Instant::now();
        for file in due_files {
            // Polling consumes the request, so repeat it.
            let request = futures::FutureExt::now_or_never(self.cleanup_trigger.notified());
            let is_pass_requested = request.inspect(|()| self.trigger_cleanup()).is_some();
            let time_limit = cleaner.lock().compaction_time_limit(*scan_delay, is_pass_requested);
            if compaction_start.elapsed() > time_limit && !cleaner.lock().is_quick_to_compact(file) {
                // The limit only makes room for a retention check. A rest would let the backlog grow.
                self.trigger_cleanup();
                break;
            }
            let compact = move |cleaner: &mut VolumeCleaner| {
                cleaner.remove_due_files()?;
                cleaner.compact(file)
            };
            match run_blocking_cleaner_work(cleaner, compact).await {
                Ok(compaction_report) => on_report(compaction_report),
                Err(error @ CompactionError::Index(_)) => return Err(error),
                // A failure in one file does not stop the compaction of the others.
                Err(error) => tracing::warn!(file, %error, "failed to reclaim space in a volume file"),
            }
        }
        if !cleaner.lock().should_release_compacted_files() {
            return Ok(());
        }
        self.flush_index().await;
        let released_files =
            run_blocking_cleaner_work(cleaner, |cleaner| Ok(cleaner.release_compacted_files())).await?;
        // Flush again, so that the next recovery starts after the released files.
        self.flush_index().await;
        cleaner.lock().schedule_removal(released_files);
        Ok(())
    }

    /// Returns the shards that this node still has, although it must not store them any more.
    pub fn shards_to_erase(&self) -> BTreeSet<ShardId> {
        let mut shards: BTreeSet<ShardId> =
            self.shards.lock().keys().copied().filter(|id| id.no.is_in_set()).collect();
        shards.retain(|id| (self.erased_shard_lookup)(id.no));
        shards.extend(self.closed_shards_with_doubt_flag.lock().keys());
        shards
    }

    /// Stops shards that [`ShardHost::shards_to_erase`] returned, and removes them from the index. Their frames leave the
    /// disk like other deleted data, or sooner through [`ShardHost::purge_erased_shards`].
    ///
    /// # Errors
    /// The volume or the index cannot be written. The call can be repeated.
    pub async fn erase_shards(&self, shards: &BTreeSet<ShardId>) -> io::Result<()> {
        for &shard in shards {
            let (handle, task) = (self.get(shard), self.tasks.lock().remove(&shard));
            if let Some(task) = task {
                // Abort the task, because any remaining handle would keep it alive.
                task.abort();
                let _ = task.await;
            }
            self.closed_shards_with_doubt_flag
                .lock()
                .entry(shard)
                .or_insert(handle.is_some_and(|handle| handle.progress().is_in_doubt));
            self.shards.lock().remove(&shard);
            self.shared.peers.stop_feeding(shard);
        }
        let _guard = self.cleaner_lock.lock().await;
        let (reader, erased) = (self.reader(), shards.clone());
        let save_events = move || {
            reader.index().iter_lanes().try_for_each(|row| match row.map_err(io::Error::other)? {
                (lane, state) if erased.contains(&state.shard) => reader.save_uncopied_events(lane),
                _ => Ok(()),
            })
        };
        tokio::task::spawn_blocking(save_events).await??;
        let truncations = shards.iter().map(|&shard| {
            let is_in_doubt = self.closed_shards_with_doubt_flag.lock().get(&shard) == Some(&true);
            let entries = erase::entries_to_close_log(shard, self.shared.config.boot_count, is_in_doubt);
            let (flushed_tx, flushed_rx) = tokio::sync::oneshot::channel();
            let on_flushed = Box::new(move |_| _ = flushed_tx.send(()));
            self.shared.writer.submit(WriteSubmission { shard, entries, on_flushed });
            flushed_rx
        });
        let truncations: Vec<_> = truncations.collect();
        // Do not wait indefinitely, because on a full disk the write needs the cleaner to free space first.
        tokio::time::timeout(CLOSE_TIMEOUT, futures::future::try_join_all(truncations))
            .await?
            .map_err(io::Error::other)?;
        let (reader, erased, now) = (self.reader(), shards.clone(), self.shared.clock.now());
        let erase_rows = move || erase::erase_from_index(&reader, &erased, now);
        tokio::task::spawn_blocking(erase_rows).await?.map_err(io::Error::other)?;
        self.flush_index().await;
        self.closed_shards_with_doubt_flag.lock().retain(|shard, _| !shards.contains(shard));
        Ok(())
    }

    /// Flushes the index and waits for the flush to complete. On a full disk, this waits until there is space.
    pub async fn flush_index(&self) {
        let Err(error) = self.try_flush_index().await else { return };
        tracing::warn!(%error, "the index flush is waiting for disk space");
        let mut retries_with_space = 0;
        loop {
            tokio::time::sleep(INDEX_FLUSH_POLL_INTERVAL).await;
            let Err(error) = self.try_flush_index().await else { return };
            let has_space =
                !self.is_disk_full() && matches!(self.shared.writer.space_shortfall_bytes(0), Ok(0));
            retries_with_space = if has_space { retries_with_space + 1 } else { 0 };
            if retries_with_space == MAX_INDEX_FLUSH_RETRIES_WITH_SPACE {
                (self.shared.on_fatal)(format!("the index has not recovered from a full disk: {error}"));
            }
        }
    }

    /// Fails only if the disk is full. Other index errors are fatal.
    async fn try_flush_index(&self) -> Result<(), KvError> {
        let (index, writer) = (self.shared.index.clone(), self.shared.writer.clone());
        let is_damaged = !self.shared.reader.quarantine().first_damaged_seq_per_shard().is_empty();
        let run_flush = move || {
            writer.with_reserve_if_full(|| {
                writer.replay_points().save_latest_to_index(&index, is_damaged).and_then(|()| index.flush())
            })
        };
        match tokio::task::spawn_blocking(run_flush).await {
            Ok(Ok(())) => {}
            Ok(Err(IndexError::Kv(error @ KvError::DiskFull { .. }))) => return Err(error),
            Ok(Err(error)) => (self.shared.on_fatal)(format!("the index cannot be flushed: {error}")),
            Err(error) => {
                tracing::warn!(%error, "failed to flush the index to disk: the flush task stopped unexpectedly")
            }
        }
        Ok(())
    }

    /// Drops all handles, waits for the tasks to end, and flushes the index.
    pub async fn close(&self) {
        {
            let mut shards = self.shards.lock();
            self.is_closed.store(true, Ordering::Relaxed);
            shards.clear();
        }
        let tasks = std::mem::take(&mut *self.tasks.lock());
        // Wait only briefly, because a `ShardHandle` that is still in use keeps its task alive. That is harmless when
        // the process is exiting.
        let all_tasks = futures::future::join_all(tasks.into_values());
        if tokio::time::timeout(CLOSE_TIMEOUT, all_tasks).await.is_err() {
            tracing::debug!("some shard tasks are still in use");
        }
        if let Err(error) = self.try_flush_index().await {
            tracing::warn!(%error, "stopping without an index flush; the next start replays the volume");
        }
    }
}

/// Runs `work` on the blocking thread pool.
async fn run_blocking_cleaner_work<T: Default + Send + 'static>(
    cleaner: &Arc<Mutex<VolumeCleaner>>,
    work: impl FnOnce(&mut VolumeCleaner) -> Result<T, CompactionError> + Send + 'static,
) -> Result<T, CompactionError> {
    let cleaner = cleaner.clone();
    let result = tokio::task::spawn_blocking(move || work(&mut cleaner.lock())).await;
    // A join error means that the node is shutting down.
    result.unwrap_or_else(|_| Ok(T::default()))
}
