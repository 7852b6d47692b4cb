//! Fills gaps while passing a link's frames to a mirrored shard. If the source has deleted some frames and sends a
//! checkpoint instead, this module first tries to fetch those frames from other nodes.
//!
//! The search runs in a separate task for each shard, so that the link's other shards do not wait. Frames that follow a
//! checkpoint are never appended before that checkpoint.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_shard::{ReplicaProgress, ShardHandle};
use meridian_storage::{DroppedFrameRun, Frame, FrameKind};
use meridian_types::{LeaderEpoch, RegionName, Seq, ShardId};
use meridian_wire::v1;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};
use v1::link_request::Request as Out;
use v1::link_response::Response as In;

use crate::hello::{NodeIdentity, PeerValidator};
use crate::policy::{BandwidthMeter, wire_bytes};
use crate::search::{FrameQueryOutcome, FrameSearch, FrameSearchStep, MissingFramesByNode};
use crate::session::{Dialer, LinkSession, open_link_session};
use crate::session_pool::{DialFuture, SessionPool};
use crate::sources::{KnownNodes, SourceNode};
use crate::{is_compacted_checkpoint, split_frames};

/// The flow-control credit granted to each node that is asked for missing frames. A node may still send a single frame
/// that is larger than the credit.
const GAP_FILL_CREDIT_BYTES: u64 = 8 << 20;
/// A node that sends nothing for this long counts as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to remember that a node lacks certain frames. After this time the node is asked again, because it may have
/// obtained the frames from another node.
const MISSING_FRAMES_CACHE_TTL: Duration = Duration::from_secs(10);

/// Decides what this region does about frames that a link's source deleted before this region mirrored them.
pub trait DroppedFramesHandler: Send + Sync + 'static {
    /// Whether these deleted frames hold only history that this region, which was added later, does not want. The
    /// mirror skips such frames without a search or a report.
    fn is_unwanted_history(&self, shard: ShardId, dropped_run: &DroppedFrameRun) -> bool;

    /// Whether any events in this range of deleted frames are worth requesting from other nodes.
    fn are_frames_needed(&self, shard: ShardId, dropped_run: DroppedFrameRun) -> BoxFuture<'_, bool>;

    /// Reports the frames that skip offsets, before the mirror appends them.
    fn report_gap_frames(&self, frames: Vec<Frame>) -> BoxFuture<'_, ()>;

    /// Reports that the mirror has skipped a range of deleted frames. `unreachable_regions` could not be asked for
    /// them.
    fn report_skipped_frames(
        &self,
        shard: ShardId,
        dropped_run: DroppedFrameRun,
        unreachable_regions: Vec<RegionName>,
    ) -> BoxFuture<'_, ()>;
}

/// Fills a mirror's gaps: when a link's source has already deleted frames, fetches those frames from other nodes that
/// may still have them.
pub(crate) struct GapFiller {
    pub identity: NodeIdentity,
    pub dialer: Arc<dyn Dialer>,
    pub peer_validator: PeerValidator,
    pub known_nodes: KnownNodes,
    pub dropped_frames_handler: Arc<dyn DroppedFramesHandler>,
    pub bandwidth_meter: BandwidthMeter,
    /// The lock ensures that one node is queried at a time, across all shards.
    pub session_pool: Mutex<SessionPool>,
}

/// The gap-filling tasks of a link, at most one per shard.
pub(crate) struct GapFillWorkers {
    filler: Option<Arc<GapFiller>>,
    workers: HashMap<ShardId, GapFillWorker>,
}

struct GapFillWorker {
    queue: mpsc::UnboundedSender<QueuedFrames>,
    /// Cloned into each batch that has not been appended yet, so that the reference count shows whether the worker is
    /// busy.
    in_flight_token: Arc<()>,
    /// When the worker received its last batch. An idle worker is kept for a while, so that its cache of the nodes that
    /// lack frames is not lost.
    last_used_at: Instant,
    task: AbortHandle,
}

impl Drop for GapFillWorker {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Frames queued for a worker. The link's credit bounds the total queued bytes.
struct QueuedFrames {
    epoch: LeaderEpoch,
    frames: Vec<Frame>,
    _in_flight: Arc<()>,
}

impl GapFillWorkers {
    /// Creates a set with no workers. If `filler` is `None`, frames go straight to the mirror without gap filling.
    pub fn new(filler: Option<Arc<GapFiller>>) -> Self {
        Self { filler, workers: HashMap::new() }
    }

    /// Returns the shards whose frames wait for a search.
    pub fn busy_shards(&self) -> Vec<ShardId> {
        let busy = self.workers.iter().filter(|(_, worker)| Arc::strong_count(&worker.in_flight_token) > 1);
        busy.map(|(shard, _)| *shard).collect()
    }

    /// Stops filling a shard's gaps.
    pub fn remove(&mut self, shard: ShardId) {
        self.workers.remove(&shard);
    }

    /// Passes frames to the mirror for appending under leader epoch `epoch`. Returns false once the node is stopping.
    pub async fn append(&mut self, mirror: &ShardHandle, epoch: LeaderEpoch, frames: Vec<Frame>) -> bool {
        if let Some(filler) = &self.filler {
            filler.report_gap_frames(&frames).await;
        }
        let is_busy = |worker: &GapFillWorker| Arc::strong_count(&worker.in_flight_token) > 1;
        let has_backlog = self.workers.get(&mirror.id).is_some_and(is_busy);
        let Some(filler) = self.filler.as_ref().filter(|_| has_backlog || frames.iter().any(may_leave_gap))
        else {
            self.workers.retain(|_, worker| {
                is_busy(worker) || worker.last_used_at.elapsed() < MISSING_FRAMES_CACHE_TTL
            });
            return mirror.append_mirrored(epoch, frames).await;
        };
        let worker = self
            .workers
            .entry(mirror.id)
            .or_insert_with(|| GapFillWorker::spawn(filler.clone(), mirror.clone()));
        worker.last_used_at = Instant::now();
        let batch = QueuedFrames { epoch, frames, _in_flight: worker.in_flight_token.clone() };
        worker.queue.send(batch).is_ok()
    }
}

impl GapFillWorker {
    fn spawn(filler: Arc<GapFiller>, mirror: ShardHandle) -> Self {
        let (queue, mut receiver) = mpsc::unbounded_channel::<QueuedFrames>();
        let worker_loop = async move {
            let mut cache = MissingFramesCache {
                missing_frames: MissingFramesByNode::default(),
                expires_at: Instant::now(),
            };
            loop {
                let batch = tokio::select! {
                    batch = receiver.recv() => batch,
                    () = sleep_until(cache.expires_at), if !cache.missing_frames.is_empty() => {
                        cache.missing_frames = MissingFramesByNode::default();
                        continue;
                    }
                };
                let Some(QueuedFrames { epoch, frames, _in_flight }) = batch else { return };
                filler.append_in_order(&mirror, epoch, frames, &mut cache).await;
            }
        };
        let task = tokio::spawn(worker_loop).abort_handle();
        Self { queue, in_flight_token: Arc::default(), last_used_at: Instant::now(), task }
    }
}

/// The frames that nodes have reported missing, and when that information expires.
struct MissingFramesCache {
    missing_frames: MissingFramesByNode,
    expires_at: Instant,
}

impl MissingFramesCache {
    fn take(&mut self) -> MissingFramesByNode {
        let (missing, now) = (std::mem::take(&mut self.missing_frames), Instant::now());
        if now < self.expires_at {
            return missing;
        }
        self.expires_at = now + MISSING_FRAMES_CACHE_TTL;
        MissingFramesByNode::default()
    }
}

impl GapFiller {
    async fn report_gap_frames(&self, frames: &[Frame]) {
        let skips_offsets = |frame: &&Frame| frame.header.is_gap() || frame.header.extension.hole_len > 0;
        let frames: Vec<Frame> = frames.iter().filter(skips_offsets).cloned().collect();
        if !frames.is_empty() {
            self.dropped_frames_handler.report_gap_frames(frames).await;
        }
    }

    /// Appends frames in order. If this node stops leading the mirror, the remaining frames are discarded and the link
    /// fetches them again.
    async fn append_in_order(
        &self,
        mirror: &ShardHandle,
        epoch: LeaderEpoch,
        frames: Vec<Frame>,
        cache: &mut MissingFramesCache,
    ) {
        let mut consecutive_frames = Vec::new();
        for frame in frames {
            let is_unwanted = |run| self.dropped_frames_handler.is_unwanted_history(mirror.id, &run);
            if !may_leave_gap(&frame) || DroppedFrameRun::from_checkpoint(&frame).is_ok_and(is_unwanted) {
                consecutive_frames.push(frame);
                continue;
            }
            let previous_seq = frame.header.seq.prev();
            let is_filled = mirror.append_mirrored(epoch, std::mem::take(&mut consecutive_frames)).await
                && wait_until_frame_appended(&mut mirror.watch_progress(), epoch, previous_seq).await
                && self.fill_gap(mirror, epoch, frame, cache).await.is_some();
            if !is_filled {
                return;
            }
        }
        if !consecutive_frames.is_empty() {
            mirror.append_mirrored(epoch, consecutive_frames).await;
        }
    }

    /// Appends as many of the deleted frames that `checkpoint` replaces as any node still has, and skips the others.
    /// Returns `None` if this node no longer leads the mirror.
    async fn fill_gap(
        &self,
        mirror: &ShardHandle,
        epoch: LeaderEpoch,
        checkpoint: Frame,
        cache: &mut MissingFramesCache,
    ) -> Option<()> {
        let shard = mirror.id;
        let Ok(dropped_run) = DroppedFrameRun::from_checkpoint(&checkpoint) else {
            // Append the checkpoint although it is invalid, so that the shard detects and reports the error.
            mirror.append_mirrored(epoch, vec![checkpoint]).await;
            return None;
        };
        let sources = if self.dropped_frames_handler.are_frames_needed(shard, dropped_run).await {
            (self.known_nodes)()
        } else {
            Vec::new()
        };
        let mut search = FrameSearch::new(checkpoint, sources, cache.take());
        loop {
            let progress = mirror.progress();
            progress
                .leader_epoch
                .filter(|leader_epoch| *leader_epoch == epoch && progress.fault.is_none())?;
            match search.next_step(progress.appended_seq.next()) {
                None => {
                    // Cache which frames each node lacks only once the search has completed. If this node loses
                    // leadership, a response may be cut short, and frames would wrongly appear to be missing.
                    cache.missing_frames = search.into_missing_frames();
                    return Some(());
                }
                Some(FrameSearchStep::Query(source)) => {
                    let outcome = self.fetch_missing_frames(&source, &search, mirror, epoch, &progress).await;
                    search.record_outcome(source, outcome);
                }
                Some(FrameSearchStep::SkipWithCheckpoint(checkpoint, unreachable_regions)) => {
                    // Wait until the frames received so far are applied, because an unapplied frame would be counted
                    // as missing.
                    let previous_seq = progress.appended_seq;
                    wait_for_mirror_progress(&mut mirror.watch_progress(), epoch, |progress| {
                        progress.applied_seq >= previous_seq
                    })
                    .await
                    .then_some(())?;
                    let (last_seq, dropped_run) =
                        (checkpoint.header.last_seq(), DroppedFrameRun::from_checkpoint(&checkpoint).ok()?);
                    self.dropped_frames_handler
                        .report_skipped_frames(shard, dropped_run, unreachable_regions)
                        .await;
                    let is_appended = mirror.append_mirrored(epoch, vec![checkpoint]).await
                        && wait_until_frame_appended(&mut mirror.watch_progress(), epoch, last_seq).await;
                    is_appended.then_some(())?;
                }
            }
        }
    }

    /// Asks `source` for the missing frames, unless that node was recently unreachable.
    async fn fetch_missing_frames(
        &self,
        source: &SourceNode,
        search: &FrameSearch,
        mirror: &ShardHandle,
        epoch: LeaderEpoch,
        progress: &ReplicaProgress,
    ) -> FrameQueryOutcome {
        let mut pool = self.session_pool.lock().await;
        // Start no query while the link is paused or over its limit.
        self.bandwidth_meter.charge(0, true).await;
        let session =
            pool.take_or_dial(source, search.unqueried_sources(), |source| self.open_session(source)).await;
        let Some(mut session) = session else { return FrameQueryOutcome::Unreachable };
        let outcome = fetch_and_append_missing_frames(
            &mut session,
            self,
            mirror,
            epoch,
            progress,
            search.last_searched_seq(),
        )
        .await;
        match outcome {
            FrameQueryOutcome::Unreachable => pool.mark_unreachable(source.node),
            _ => pool.put_back(source.node, session),
        }
        outcome
    }

    fn open_session(&self, source: &SourceNode) -> DialFuture {
        let dial = open_link_session(
            self.dialer.clone(),
            self.identity.clone(),
            self.peer_validator.clone(),
            source.clone(),
        );
        let bytes = self.bandwidth_meter.initial_credit_bytes(GAP_FILL_CREDIT_BYTES);
        let dial_and_grant_credit = async move {
            let session = dial.await?;
            session.send(Out::Credit(v1::LinkCredit { bytes }));
            Ok(session)
        };
        dial_and_grant_credit.boxed()
    }
}

/// Fetches the frames after the mirror's end, up to `last_seq`, from one node and appends them.
async fn fetch_and_append_missing_frames(
    session: &mut LinkSession,
    filler: &GapFiller,
    mirror: &ShardHandle,
    epoch: LeaderEpoch,
    progress: &ReplicaProgress,
    last_seq: Seq,
) -> FrameQueryOutcome {
    let first_seq = progress.appended_seq.next();
    session.send(Out::Fetch(v1::FetchShard {
        shard: Some(mirror.id.into()),
        from_seq: first_seq.0,
        chain_before: progress.chain_hash.0.to_vec().into(),
        through_seq: last_seq.0,
        ..Default::default()
    }));
    let (mut next_seq, mut end_seq) = (first_seq, last_seq);
    let outcome = loop {
        let delivered_or = |fallback: FrameQueryOutcome| {
            if next_seq > first_seq { FrameQueryOutcome::Delivered } else { fallback }
        };
        if next_seq > end_seq {
            break delivered_or(FrameQueryOutcome::NotFound);
        }
        let message = tokio::time::timeout(RESPONSE_TIMEOUT, session.responses.message()).await;
        let Ok(Ok(Some(v1::LinkResponse { response: Some(response) }))) = message else {
            return delivered_or(FrameQueryOutcome::Unreachable);
        };
        match response {
            In::Frames(message) => {
                let received_bytes = message.frames.len() as u64;
                filler.bandwidth_meter.charge(wire_bytes(&message), true).await;
                let Ok(mut frames) = split_frames(message.frames, message.count) else {
                    return delivered_or(FrameQueryOutcome::Unreachable);
                };
                // Discard frames that were still in flight from an earlier fetch.
                frames.retain(|frame| {
                    frame.header.shard_id() == mirror.id && frame.header.last_seq() >= next_seq
                });
                let mut consecutive_frames = Vec::new();
                let mut dropped_checkpoint = None;
                for frame in frames {
                    if is_checkpoint(&frame) && frame.header.seq <= next_seq {
                        dropped_checkpoint = Some(frame);
                        break;
                    }
                    if frame.header.seq == next_seq {
                        next_seq = next_seq.next();
                        consecutive_frames.push(frame);
                    }
                }
                filler.report_gap_frames(&consecutive_frames).await;
                let is_appended = consecutive_frames.is_empty()
                    || mirror.append_mirrored(epoch, consecutive_frames).await
                        && wait_until_frame_appended(&mut mirror.watch_progress(), epoch, next_seq.prev())
                            .await;
                session.send(Out::Credit(v1::LinkCredit { bytes: received_bytes }));
                match dropped_checkpoint {
                    // This node no longer leads the mirror, so stop. The new leader fetches the whole range again.
                    _ if !is_appended => break FrameQueryOutcome::NotFound,
                    Some(_) if next_seq > first_seq => break FrameQueryOutcome::Delivered,
                    Some(checkpoint) if DroppedFrameRun::from_checkpoint(&checkpoint).is_ok() => {
                        break FrameQueryOutcome::FramesDeleted(checkpoint);
                    }
                    Some(_) => break FrameQueryOutcome::NotFound,
                    None => {}
                }
            }
            In::Mark(mark) if refers_to_shard(mark.shard.as_ref(), mirror.id) => {
                end_seq = last_seq.min(Seq(mark.committed_seq))
            }
            In::Refused(rejection) if refers_to_shard(rejection.shard.as_ref(), mirror.id) => {
                break delivered_or(FrameQueryOutcome::NotFound);
            }
            _ => {}
        }
    };
    session.send(Out::Stop(v1::StopShard { shard: Some(mirror.id.into()) }));
    outcome
}

/// Waits until the mirror has appended `seq`. Returns `false` if, before then, this node stops leading in `epoch` or
/// the mirror reports a fault.
async fn wait_until_frame_appended(
    progress_rx: &mut watch::Receiver<ReplicaProgress>,
    epoch: LeaderEpoch,
    seq: Seq,
) -> bool {
    wait_for_mirror_progress(progress_rx, epoch, |progress| progress.appended_seq >= seq).await
}

/// Waits until the mirror's progress satisfies `is_reached`. Returns `false` if this node stops leading in `epoch`, or
/// the mirror faults, before then.
async fn wait_for_mirror_progress(
    progress_rx: &mut watch::Receiver<ReplicaProgress>,
    epoch: LeaderEpoch,
    is_reached: impl Fn(&ReplicaProgress) -> bool,
) -> bool {
    let has_stopped =
        |progress: &ReplicaProgress| progress.leader_epoch != Some(epoch) || progress.fault.is_some();
    let result = progress_rx.wait_for(|progress| has_stopped(progress) || is_reached(progress)).await;
    result.is_ok_and(|progress| !has_stopped(&progress))
}

fn may_leave_gap(frame: &Frame) -> bool {
    is_checkpoint(frame) && !is_compacted_checkpoint(frame)
}

fn is_checkpoint(frame: &Frame) -> bool {
    frame.header.kind == FrameKind::Checkpoint
}

fn refers_to_shard(shard: Option<&v1::ShardRef>, expected: ShardId) -> bool {
    shard.and_then(|shard| ShardId::try_from(shard).ok()) == Some(expected)
}
