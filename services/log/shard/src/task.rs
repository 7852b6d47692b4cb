//! Runs the task that executes a replica's effects. This is the only place where a shard uses channels, the volume and
//! the index.

mod barriers;
mod keys;
mod requests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use meridian_batch::OptionalBatchStageTracer;
use meridian_storage::index::{FrameIndexUpdate, Index, IndexError};
use meridian_storage::{FrameHeader, FrameKind, FrameLocation, VolumeEntry, WriteSubmission, WriterHandle};
use meridian_types::{Clock, Hlc, LeaderEpoch, Seq, ShardId, StreamId, Timestamp};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use self::barriers::LeaderBarriers;
use crate::barrier_requests::BarrierRequestQueue;
use crate::checkpoint_batch::CheckpointBatch;
use crate::checkpoint_queue::{CheckpointQueue, CheckpointQueueItem, FrameSource};
use crate::handle::{ShardHandle, ShardRequest};
use crate::histories::contradicts_checkpoint;
use crate::keyed_publish::AppendedKeys;
use crate::message::LogPoint;
use crate::pending_requests::{PendingRequests, PublishReply, ReplyChannel};
use crate::producer_lookups::ProducerLookupQueue;
use crate::producers::ProducerKey;
use crate::traced::TracedFrame;
use crate::{
    FenceResponse, LogReader, LogTail, PeerTransport, PublishAck, PublishRejection, Replica, ReplicaEffect,
    ReplicaInput, ReplicaMessage, ReplicaProgress, ReplicationError, RequestId, ShardElectionResult,
    ShardKind, ShardPlacementView, ShardPublishRequest, ShardTotals, frame_index_update, tail,
};

/// Maximum number of requests handled before their frames are submitted to the volume together.
const MAX_REQUESTS_PER_VOLUME_WRITE: usize = 256;

/// Maximum number of frames applied in one index batch.
const MAX_APPLY_BATCH_FRAMES: usize = 4096;

/// Returns a stream's current partition count as known to this node, or 0 if the stream is unknown.
pub type PartitionCountLookup = Arc<dyn Fn(StreamId) -> u32 + Send + Sync>;

/// Maximum capacity of the effects buffer that is retained between steps.
const MAX_IDLE_EFFECT_BUFFER_CAPACITY: usize = 1024;

enum VolumeSyncReport {
    /// Frames were synced. Holds the frames' locations, and the last applied seq that was recorded in the same write.
    Frames(Vec<(LogPoint, FrameLocation)>, Seq),
    Truncation(LogPoint),
    EpochPromise(LeaderEpoch),
    DoubtCleared,
    /// The log's last frame was rewritten at this location.
    LastFrameRewritten(FrameHeader, FrameLocation),
}

/// A frame that is appended but not yet applied to the index.
pub(crate) struct PendingFrame {
    pub index_update: FrameIndexUpdate,
    /// Whether the frame is synced, so that its location is known.
    pub is_flushed: bool,
    /// The frame's trace timing, if event tracing is enabled.
    pub trace_timing: Option<Box<TracedFrame>>,
}

pub(crate) struct ShardTask {
    pub replica: Replica,
    pub shard: ShardId,
    pub kind: ShardKind,
    pub index: Arc<Index>,
    pub writer: WriterHandle,
    pub clock: Arc<dyn Clock>,
    pub placement: Arc<dyn ShardPlacementView>,
    pub peers: Arc<dyn PeerTransport>,
    pub producer_lookups: Arc<ProducerLookupQueue>,
    pub barrier_requests: Arc<BarrierRequestQueue>,
    pub partition_count_lookup: PartitionCountLookup,
    pub reader: LogReader,
    pub on_fatal: Arc<dyn Fn(String) + Send + Sync>,
    pub step_tracer: OptionalBatchStageTracer,
    pub tail: Arc<LogTail>,
    pub unapplied_frames: VecDeque<PendingFrame>,
    pub totals: ShardTotals,
    pub applied_seq_write_delay: Duration,
    /// The last applied seq that recovery found recorded in the volume.
    pub recovered_applied_seq: Seq,
}

type WaitingPublish = (ShardPublishRequest, Box<dyn PublishReply>);

/// The mutable state of a running shard task.
struct ShardTaskState {
    task: ShardTask,
    pending_requests: PendingRequests,
    /// The batches that wait for a lookup of their producer, in arrival order.
    waiting_publishes: BTreeMap<ProducerKey, Vec<WaitingPublish>>,
    /// The batches that wait for a partition barrier, in arrival order.
    publishes_awaiting_barrier: BTreeMap<StreamId, Vec<WaitingPublish>>,
    barriers: LeaderBarriers,
    appended_keys: AppendedKeys,
    /// The latest epoch passed to [`ShardHandle::notify_catalog_synced`].
    catalog_synced_epoch: Option<LeaderEpoch>,
    /// The seq up to which frames must be applied before the next input is handled. Applying is deferred so that
    /// several flush reports can share one index batch.
    apply_through_seq: Option<Seq>,
    /// The buffer for the replica's effects, reused between steps.
    effects: Vec<ReplicaEffect>,
    /// Entries for the next submission to the volume.
    unsubmitted_entries: Vec<VolumeEntry>,
    /// The highest applied seq that has been handed to the volume to record. `synced_applied_seq` reaches this value
    /// once that record is on disk.
    submitted_applied_seq: Seq,
    synced_applied_seq: Seq,
    /// The time at which to write the last applied seq to the volume, unless a write of frames records it sooner.
    applied_seq_write_deadline: Option<Instant>,
    applied_hlc: Hlc,
    fault: Option<ReplicationError>,
    sync_report_sender: mpsc::UnboundedSender<VolumeSyncReport>,
    /// Sends to the task's own inbox. It is weak, because the task must end when all handles are dropped.
    weak_inbox_sender: mpsc::WeakSender<ShardRequest>,
    pending_fences: Vec<(LeaderEpoch, oneshot::Sender<FenceResponse>)>,
    /// An election that this node started itself, as the sole replica.
    self_election: Option<ShardElectionResult>,
    progress: watch::Sender<ReplicaProgress>,
    /// Whether the progress changed without its watchers being woken yet.
    is_progress_notification_pending: bool,
    /// Whether this node streams its log to followers, which must then be woken by each append.
    is_feeding_followers: bool,
    /// Frames that wait for an earlier checkpoint to be installed.
    checkpoint_queue: CheckpointQueue,
    /// Whether the log is being deleted, so that a new frame would be lost.
    is_deleting_log: bool,
}

impl ShardTask {
    /// Spawns the task, which immediately asks placement for an election.
    pub fn spawn(self) -> (ShardHandle, tokio::task::JoinHandle<()>) {
        let (requests, inbox) = mpsc::channel(MAX_REQUESTS_PER_VOLUME_WRITE);
        let (sync_report_sender, sync_rx) = mpsc::unbounded_channel();
        let marks = self.replica.log_positions();
        let applied_hlc =
            if marks.applied_seq == marks.appended_seq { self.replica.last_hlc() } else { Hlc::ZERO };
        let (progress, watcher) = watch::channel(self.build_progress(Hlc::ZERO, marks.applied_seq, None));
        let weak_inbox_sender = requests.downgrade();
        let quarantine = self.reader.quarantine().clone();
        let handle = ShardHandle { id: self.shard, requests, progress: watcher, quarantine };
        let mut state = ShardTaskState {
            applied_hlc,
            task: self,
            pending_requests: PendingRequests::default(),
            waiting_publishes: BTreeMap::new(),
            publishes_awaiting_barrier: BTreeMap::new(),
            barriers: LeaderBarriers::default(),
            appended_keys: AppendedKeys::default(),
            catalog_synced_epoch: None,
            apply_through_seq: None,
            effects: Vec::new(),
            unsubmitted_entries: Vec::new(),
            submitted_applied_seq: marks.applied_seq,
            synced_applied_seq: marks.applied_seq,
            applied_seq_write_deadline: None,
            fault: None,
            sync_report_sender,
            weak_inbox_sender,
            pending_fences: Vec::new(),
            self_election: None,
            progress,
            is_progress_notification_pending: false,
            is_feeding_followers: false,
            checkpoint_queue: CheckpointQueue::default(),
            is_deleting_log: false,
        };
        // Before the shard becomes visible, reapply the frames that were applied before the restart. The reported
        // progress must include those frames, because it decides which frames survive if the other replicas are lost.
        state.step(ReplicaInput::RecoveredAppliedSeq(state.task.recovered_applied_seq));
        state.apply_pending_frames();
        state.broadcast_progress(true);
        (handle, tokio::spawn(state.run(inbox, sync_rx)))
    }

    fn build_progress(
        &self,
        applied_hlc: Hlc,
        applied_mark: Seq,
        fault: Option<ReplicationError>,
    ) -> ReplicaProgress {
        ReplicaProgress::new(&self.replica, applied_hlc, self.totals, applied_mark, fault)
    }
}

impl ShardTaskState {
    async fn run(
        mut self,
        mut inbox: mpsc::Receiver<ShardRequest>,
        mut sync_rx: mpsc::UnboundedReceiver<VolumeSyncReport>,
    ) {
        self.try_self_election();
        self.apply_pending_frames();
        self.submit_to_volume();
        let mut request_burst = Vec::with_capacity(MAX_REQUESTS_PER_VOLUME_WRITE);
        loop {
            let mut has_flush_report = false;
            // Handle flush reports first, because they free memory and acknowledge clients.
            tokio::select! {
                biased;
                Some(report) = sync_rx.recv() => {
                    has_flush_report = true;
                    self.on_synced(report);
                    while let Ok(report) = sync_rx.try_recv() {
                        // Consecutive reports of synced frames are applied to the index in one batch. Apply the
                        // pending frames before any other kind of report, which needs an up-to-date index.
                        if !matches!(report, VolumeSyncReport::Frames(..)) {
                            self.apply_pending_frames();
                        }
                        self.on_synced(report);
                    }
                }
                count = inbox.recv_many(&mut request_burst, MAX_REQUESTS_PER_VOLUME_WRITE) => {
                    if count == 0 {
                        return;
                    }
                    for request in request_burst.drain(..) {
                        self.on_request(request);
                        self.apply_pending_frames();
                    }
                }
                () = sleep_until_deadline(self.applied_seq_write_deadline) => {
                    self.applied_seq_write_deadline = None;
                    self.queue_applied_seq_record();
                }
            }
            self.apply_pending_frames();
            self.submit_to_volume();
            self.drain_checkpoint_queue().await;
            self.broadcast_progress(has_flush_report);
        }
    }

    /// Processes the queued checkpoints and frames as far as possible.
    ///
    /// The shard handles nothing else while a checkpoint is written, because the order in the volume must match the
    /// order of the log.
    async fn drain_checkpoint_queue(&mut self) {
        while let Some(item) = self.checkpoint_queue.next_item() {
            match item {
                CheckpointQueueItem::Frames(epoch, FrameSource::Link, frames) => {
                    frames
                        .into_iter()
                        .for_each(|frame| self.step(ReplicaInput::AppendMirrored { epoch, frame }));
                }
                CheckpointQueueItem::Frames(epoch, FrameSource::Leader(node, committed_seq), frames) => {
                    let message = ReplicaMessage::Frames { epoch, frames, committed_seq };
                    self.step(ReplicaInput::PeerMessage { node, message, applied_point: None });
                }
                CheckpointQueueItem::Checkpoint(epoch, mut frame) => {
                    let next_seq = self.task.replica.log_end().seq.next();
                    if self.task.replica.contains_leader_frame(frame.header.last_seq()) {
                        self.checkpoint_queue.pop_checkpoint();
                        continue;
                    }
                    match self.task.replica.may_install_checkpoint(epoch) {
                        // Install the checkpoint only if it continues the log, because a gap before it means that
                        // frames were lost in transit.
                        Some(true) if frame.header.seq <= next_seq => {}
                        None => return,
                        Some(_) => {
                            self.checkpoint_queue.clear();
                            return self.step(ReplicaInput::ReconnectedToLeader);
                        }
                    }
                    if frame.header.seq < next_seq
                        && self.task.replica.leader_epoch().is_some()
                        && contradicts_checkpoint(self.task.reader.clone(), frame.clone()).await
                    {
                        // Checkpoints are exempt from the chain check. As a tick, the frame fails it and faults the mirror.
                        (frame.header.kind, frame.header.seq) = (FrameKind::Tick, next_seq);
                        self.checkpoint_queue.clear();
                        return self.step(ReplicaInput::AppendMirrored { epoch, frame });
                    }
                    if !self.install_checkpoints(next_seq).await {
                        return;
                    }
                }
            }
            self.apply_pending_frames();
            self.submit_to_volume();
        }
    }

    /// Writes the checkpoint at the front of the queue, together with any further checkpoints and the frames between
    /// them. Returns `false` if the node is stopping or the checkpoint is invalid.
    async fn install_checkpoints(&mut self, next_seq: Seq) -> bool {
        let (shard, index) = (self.task.shard, self.task.index.clone());
        let count =
            self.task.replica.count_frames_through_last_checkpoint(self.checkpoint_queue.batch_candidates());
        let batch = CheckpointBatch::new(
            shard,
            self.checkpoint_queue.batch_candidates().take(count),
            next_seq,
            &index,
        );
        let Some(batch) = batch else {
            tracing::error!(%shard, seq = %next_seq, "discarded an unreadable checkpoint; this replica cannot catch up until it receives a readable one");
            self.checkpoint_queue.clear();
            return false;
        };
        let (locations_tx, locations_rx) = oneshot::channel::<Option<Vec<FrameLocation>>>();
        self.task.writer.submit(WriteSubmission {
            shard,
            entries: batch.entries(),
            on_flushed: Box::new(move |flushed| {
                drop(locations_tx.send(flushed.locations.into_iter().collect()))
            }),
        });
        let Ok(Some(locations)) = locations_rx.await else { return false };
        if let Err(error) = batch.apply(&locations, &index, &mut self.task.totals) {
            self.fail_fatally(format!("cannot write a checkpoint to the index: {error}"));
            return false;
        }
        self.checkpoint_queue.pop_batch(count);
        let dropped_run = batch.combined_summary;
        self.applied_hlc = dropped_run.end().hlc;
        (self.submitted_applied_seq, self.synced_applied_seq) = (
            self.submitted_applied_seq.max(dropped_run.last_seq()),
            self.synced_applied_seq.max(dropped_run.last_seq()),
        );
        self.task.tail.clear_applied_frames();
        self.step(ReplicaInput::CheckpointInstalled(dropped_run));
        true
    }

    fn try_self_election(&mut self) {
        let replica = &self.task.replica;
        let promised_epoch = replica.promised_epoch();
        let self_election = self.task.placement.try_self_election(
            self.task.shard,
            promised_epoch,
            replica.log_end().to_log_end(),
        );
        if let Some(election) = self_election {
            let epoch = election.epoch;
            // The shard has no other replica, so the latest epoch is the one that this replica has promised to follow.
            self.step(ReplicaInput::LatestEpoch { epoch: promised_epoch, never_had_leader: false });
            self.self_election = Some(election);
            self.step(ReplicaInput::Fence { epoch });
        }
    }

    fn on_synced(&mut self, report: VolumeSyncReport) {
        match report {
            VolumeSyncReport::EpochPromise(epoch) => self.step(ReplicaInput::PromiseSynced { epoch }),
            VolumeSyncReport::DoubtCleared => self.step(ReplicaInput::DoubtCleared),
            VolumeSyncReport::LastFrameRewritten(header, location) => {
                match self.task.reader.relocate_copied_frame(header, location) {
                    // Ignore `FrameNotApplied`, which means that the frame was dropped from the index while it was being
                    // rewritten.
                    Ok(()) | Err(IndexError::FrameNotApplied { .. }) => {}
                    Err(error) => self.fail_fatally(format!("cannot write to the index: {error}")),
                }
            }
            VolumeSyncReport::Truncation(LogPoint { seq, chain_hash, .. }) => {
                self.step(ReplicaInput::Flushed { seq, chain_hash })
            }
            VolumeSyncReport::Frames(locations, applied_mark) => {
                self.synced_applied_seq = applied_mark;
                let Some(first_unapplied_seq) =
                    self.task.unapplied_frames.front().map(|frame| frame.index_update.header.seq)
                else {
                    return;
                };
                let mut last_flushed_point = None;
                for (point, location) in locations {
                    let position = point
                        .seq
                        .0
                        .checked_sub(first_unapplied_seq.0)
                        .and_then(|position| usize::try_from(position).ok());
                    // Mark the frame as flushed only if it is still in the log. A truncation during the write may have
                    // removed or replaced the frame.
                    if let Some(frame) =
                        position.and_then(|position| self.task.unapplied_frames.get_mut(position))
                        && frame.index_update.header.chain_hash == point.chain_hash
                    {
                        frame.index_update.location = location;
                        frame.is_flushed = true;
                        last_flushed_point = Some(point);
                    }
                }
                if let Some(LogPoint { seq, chain_hash, .. }) = last_flushed_point {
                    self.step(ReplicaInput::Flushed { seq, chain_hash });
                }
            }
        }
    }

    fn applied_seq(&self) -> Seq {
        self.task.replica.log_positions().applied_seq
    }

    fn step(&mut self, input: ReplicaInput) {
        self.step_at(input, self.task.clock.now());
    }

    fn step_at(&mut self, input: ReplicaInput, now: Timestamp) {
        // Take the reusable buffer, because executing an effect may cause a nested step. A nested step allocates its
        // own buffer.
        let mut effects = std::mem::take(&mut self.effects);
        self.task.replica.step(input, now, &mut effects);
        for effect in effects.drain(..) {
            self.execute(effect);
        }
        // A step with many acknowledgements must not leave a large buffer allocated permanently.
        effects.shrink_to(MAX_IDLE_EFFECT_BUFFER_CAPACITY);
        self.effects = effects;
    }

    /// Executes one effect. All effects go through this function.
    fn execute(&mut self, effect: ReplicaEffect) {
        match effect {
            ReplicaEffect::Append(frame) => {
                let placeholder_location = FrameLocation { file_number: 0, byte_offset: 0, len: 0 };
                let index_update = frame_index_update(&frame, placeholder_location);
                let trace_timing = self.task.step_tracer.as_ref().and_then(|_| TracedFrame::new(&frame));
                self.task.unapplied_frames.push_back(PendingFrame {
                    index_update,
                    is_flushed: false,
                    trace_timing,
                });
                self.task.tail.append(tail::UnappliedFrame::InMemory(frame.clone()));
                self.unsubmitted_entries.push(VolumeEntry::Frame(frame));
            }
            ReplicaEffect::Truncate { last_kept_point } => self.truncate(last_kept_point),
            ReplicaEffect::WriteEpochPromise(promise) => {
                // Submit the pending frames first. The promise (to ignore leaders of earlier epochs) follows in its
                // own submission.
                self.submit_to_volume();
                let sync_tx = self.sync_report_sender.clone();
                self.task.writer.submit(WriteSubmission {
                    shard: self.task.shard,
                    entries: vec![VolumeEntry::EpochPromise(promise)],
                    on_flushed: Box::new(move |_| {
                        let _ = sync_tx.send(VolumeSyncReport::EpochPromise(promise.epoch));
                    }),
                });
            }
            ReplicaEffect::WriteDoubtRecord { doubt_start_seq } => {
                self.persist_in_doubt_state(doubt_start_seq)
            }
            ReplicaEffect::RespondToFence(response) => self.respond_to_fence(response),
            ReplicaEffect::Send { to, message } => self.task.peers.send(self.task.shard, to, message),
            ReplicaEffect::StartFeeding { to, epoch, after_seq } => {
                self.is_feeding_followers = true;
                self.task.peers.start_feeding(self.task.shard, to, epoch, after_seq);
            }
            ReplicaEffect::StopFeeding => {
                self.is_feeding_followers = false;
                self.task.peers.stop_feeding(self.task.shard);
            }
            ReplicaEffect::Apply { through_seq } => self.apply_through_seq = Some(through_seq),
            ReplicaEffect::Ack { request_id, ack } => self.respond(request_id, Ok(ack)),
            ReplicaEffect::Reject { request_id, reason: rejection } => {
                self.respond(request_id, Err(rejection))
            }
            ReplicaEffect::ReadConfirmed { request_id, committed_seq } => {
                if let Some(ReplyChannel::Read(reply)) = self.pending_requests.take(request_id) {
                    let _ = reply.send(Ok(committed_seq));
                }
            }
            ReplicaEffect::Fault(fault) => {
                tracing::error!(shard = %self.task.shard, %fault, "this replica has failed and accepts no more writes");
                self.fault = Some(fault);
            }
        }
    }

    /// Completes a request. If the caller has stopped waiting, the result is dropped, but the request's events stay
    /// stored.
    fn respond(&mut self, request: RequestId, result: Result<PublishAck, PublishRejection>) {
        match (self.pending_requests.take(request), result) {
            (Some(ReplyChannel::Publish(reply)), result) => reply.complete(result),
            (Some(ReplyChannel::Read(reply)), Err(rejection)) => drop(reply.send(Err(rejection))),
            (Some(ReplyChannel::Read(_)) | None, _) => {}
        }
    }

    fn respond_to_fence(&mut self, response: FenceResponse) {
        let (requested_epoch, promised_epoch) = match response {
            FenceResponse::Promised { epoch, .. } => (epoch, epoch),
            FenceResponse::Rejected { epoch, promised_epoch } => (epoch, promised_epoch),
        };
        for (epoch, reply) in std::mem::take(&mut self.pending_fences) {
            if epoch == requested_epoch {
                let _ = reply.send(response);
            } else if epoch < promised_epoch {
                let _ = reply.send(FenceResponse::Rejected { epoch, promised_epoch });
            } else {
                self.pending_fences.push((epoch, reply));
            }
        }
        if let FenceResponse::Promised { epoch, .. } = response
            && let Some(election) = self.self_election.take_if(|election| election.epoch == epoch)
        {
            self.step(ReplicaInput::Elected(election));
        }
    }

    fn persist_in_doubt_state(&mut self, from: Option<Seq>) {
        self.submit_to_volume();
        let (sync_tx, shard) = (self.sync_report_sender.clone(), self.task.shard);
        match from {
            Some(from) => {
                tracing::warn!(%shard, %from, "this replica may have lost its most recent writes; its log is not trusted until it \
                 catches up with the leader");
            }
            None => tracing::info!(%shard, "this replica has caught up and is no longer in doubt"),
        }
        self.task.writer.submit(WriteSubmission {
            shard,
            entries: vec![VolumeEntry::InDoubtStateChange { shard, doubt_start_seq: from }],
            on_flushed: Box::new(move |_| {
                if from.is_none() {
                    let _ = sync_tx.send(VolumeSyncReport::DoubtCleared);
                }
            }),
        });
    }

    /// Truncates the log after `after`. Pending entries are submitted first, so that the truncation finds them in the
    /// volume's queue.
    fn truncate(&mut self, after: LogPoint) {
        self.submit_to_volume();
        while self
            .task
            .unapplied_frames
            .pop_back_if(|frame| frame.index_update.header.seq > after.seq)
            .is_some()
        {}
        self.task.tail.truncate(after.seq);
        let sync_tx = self.sync_report_sender.clone();
        let shard = self.task.shard;
        self.task.writer.submit(WriteSubmission {
            shard,
            entries: vec![VolumeEntry::Truncation { shard, first_dropped_seq: after.seq.next() }],
            on_flushed: Box::new(move |_| {
                let _ = sync_tx.send(VolumeSyncReport::Truncation(after));
            }),
        });
    }

    /// Rewrites the log's last frame after a truncation, if no append follows. Otherwise the volume would not know that
    /// frame's location, and recovery would have to search all files.
    fn rewrite_last_frame(&self) {
        let (shard, end_seq) = (self.task.shard, self.task.replica.log_end().seq);
        if end_seq == Seq::ZERO || end_seq != self.applied_seq() {
            return;
        }
        // If the last frame is unreadable, do not rewrite it. The frame will be repaired from other replicas, and
        // recovery can still find it by searching all files.
        let frames = self.task.reader.read_applied_frames(shard, end_seq, 1).unwrap_or_default();
        let Some(last_frame) = frames.into_iter().next() else { return };
        let (sync_tx, header) = (self.sync_report_sender.clone(), last_frame.header);
        self.task.writer.submit(WriteSubmission {
            shard,
            entries: vec![VolumeEntry::MovedFrame(last_frame)],
            on_flushed: Box::new(move |flushed| {
                if let Some(location) = flushed.locations.first().copied().flatten() {
                    let _ = sync_tx.send(VolumeSyncReport::LastFrameRewritten(header, location));
                }
            }),
        });
    }

    /// Applies frames to the index until the replica requests no more.
    fn apply_pending_frames(&mut self) {
        while let Some(through) = self.apply_through_seq.take() {
            self.apply_frames_through(through);
        }
    }

    fn apply_frames_through(&mut self, through: Seq) {
        let frame_count = usize::try_from(through.0 - self.applied_seq().0)
            .unwrap_or(usize::MAX)
            .min(self.task.unapplied_frames.len());
        // Apply in bounded batches, because rebuilding an index in one batch would use too much memory.
        let mut remaining_frames = frame_count;
        while remaining_frames > 0 {
            remaining_frames -= self.apply_batch(remaining_frames.min(MAX_APPLY_BATCH_FRAMES));
        }
    }

    /// Applies the next `count` frames in one batch, and returns `count`.
    fn apply_batch(&mut self, count: usize) -> usize {
        let frames: Vec<PendingFrame> = self.task.unapplied_frames.drain(..count).collect();
        let Some(through) = frames.last().map(|last_frame| last_frame.index_update.header.seq) else {
            return count;
        };
        if frames.iter().any(|frame| !frame.is_flushed) {
            self.fail_fatally(format!(
                "internal error: tried to apply frames up to {through} before they were flushed to disk"
            ));
            return count;
        }
        // Only the leader emits traces, so that each batch is traced once.
        let traces = self.task.step_tracer.as_ref().filter(|_| self.task.replica.leader_epoch().is_some());
        let traces = traces.map(|traces| (traces.clone(), SystemTime::now()));
        let effects: Vec<FrameIndexUpdate> = frames.iter().map(|frame| frame.index_update.clone()).collect();
        if let Err(error) = self.task.index.apply(self.task.shard, &effects) {
            self.fail_fatally(format!("cannot write to the index: {error}"));
            return count;
        }
        self.appended_keys.evict(through);
        for frame in frames {
            if let (Some((traces, now)), Some(traced)) = (&traces, frame.trace_timing) {
                traced.record_trace_step(self.task.kind, *now, &**traces);
            }
            let header = frame.index_update.header;
            if header.kind == FrameKind::Events {
                self.task.totals.event_count += u64::from(header.event_count);
                self.task.totals.payload_bytes += u64::from(header.original().payload_bytes());
            }
            self.applied_hlc = header.hlc;
        }
        if effects.iter().any(|frame| self.task.index.deletions().covering(&frame.header).is_some()) {
            self.task.tail.mark_applied_without_caching(through);
        } else {
            self.task.tail.mark_applied(through);
        }
        self.step(ReplicaInput::Applied(through));
        count
    }

    /// Queues a volume entry that records the last applied seq, if that seq has advanced since the previous such entry.
    fn queue_applied_seq_record(&mut self) {
        let (shard, through_seq) = (self.task.shard, self.applied_seq());
        if through_seq > self.submitted_applied_seq {
            self.submitted_applied_seq = through_seq;
            // Put the applied-seq record before the frames, because a round that ends with a record may need an extra
            // sync.
            self.unsubmitted_entries.insert(0, VolumeEntry::AppliedSeq { shard, through_seq });
        }
    }

    fn submit_to_volume(&mut self) {
        if self.unsubmitted_entries.is_empty() {
            if self.applied_seq_write_deadline.is_none() && self.applied_seq() > self.submitted_applied_seq {
                self.applied_seq_write_deadline = Some(Instant::now() + self.task.applied_seq_write_delay);
            }
            return;
        }
        self.queue_applied_seq_record();
        self.applied_seq_write_deadline = None;
        let sync_tx = self.sync_report_sender.clone();
        let mut entries = std::mem::take(&mut self.unsubmitted_entries);
        if let doubt_start_seq @ Some(_) = self.task.replica.doubt_start_seq_to_rewrite() {
            entries.insert(0, VolumeEntry::InDoubtStateChange { shard: self.task.shard, doubt_start_seq });
        }
        let log_points: Vec<Option<LogPoint>> = entries.iter().map(log_point_of).collect();
        let applied_mark = self.submitted_applied_seq;
        self.task.writer.submit(WriteSubmission {
            shard: self.task.shard,
            entries,
            on_flushed: Box::new(move |flushed| {
                let locations = log_points.into_iter().zip(flushed.locations);
                let locations = locations.filter_map(|(point, location)| Some((point?, location?))).collect();
                let _ = sync_tx.send(VolumeSyncReport::Frames(locations, applied_mark));
            }),
        });
    }

    /// Publishes the current progress, and wakes the watchers if the progress changed.
    ///
    /// If the only change is an append, the watchers are woken only while this node streams frames to followers.
    /// Otherwise no watcher needs the change before the next flush.
    fn broadcast_progress(&mut self, flushed: bool) {
        let new_progress =
            self.task.build_progress(self.applied_hlc, self.synced_applied_seq, self.fault.clone());
        let notify_on_append = flushed || self.is_feeding_followers;
        let has_pending_notification = &mut self.is_progress_notification_pending;
        self.progress.send_if_modified(|old_progress| {
            let is_append_only_change = ReplicaProgress {
                appended_seq: new_progress.appended_seq,
                chain_hash: new_progress.chain_hash,
                ..old_progress.clone()
            } == new_progress;
            let has_changed = *old_progress != new_progress;
            *old_progress = new_progress;
            *has_pending_notification |= has_changed;
            let should_notify = *has_pending_notification && (notify_on_append || !is_append_only_change);
            *has_pending_notification &= !should_notify;
            should_notify
        });
    }

    fn fail_fatally(&self, reason: String) {
        (self.task.on_fatal)(format!("shard {}: {reason}", self.task.shard));
    }
}

/// Sleeps until `deadline`, or forever if it is `None`, so that an idle shard has no timer.
async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

fn log_point_of(entry: &VolumeEntry) -> Option<LogPoint> {
    let VolumeEntry::Frame(frame) = entry else { return None };
    let header = &frame.header;
    Some(LogPoint { seq: header.seq, epoch: header.log_epoch, chain_hash: header.chain_hash })
}
