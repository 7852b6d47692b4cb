//! Repairs the diverged mirrors of this region's shards (docs/internals/mirroring.md#diverged-mirrors).
//!
//! The caller holds the progress. No frame is discarded before all events are published again, so a repair can be
//! started afresh at any point. The catalog holds the order resets, which a later repair must finish.

mod effects;
mod evicted;
mod selection;
mod spanning;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all, try_join_all};
use meridian_batch::rewrite_batch_producer;
use meridian_metadata::catalog::{Catalog, CatalogChange, Command, FeatureLevel, HomeChange, TrimTimes};
use meridian_metadata::placement::PlacementChange;
use meridian_mirror::split_frames;
use meridian_shard::{LogCopy, PublishAck, RequestId, ShardPublishRequest};
use meridian_storage::{Frame, FrameHeader, FrameKind};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Cursor, Lane, LeaderEpoch, NodeId, Offset, Origin, Seq, ShardId, StreamId, listed};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Response, Status};
use v1::mirror_repair::Phase;

use self::effects::describe_effects;
use self::evicted::EvictedEvents;
pub use self::evicted::{RemoteBatch, RemoteLaneReader};
use self::selection::{is_committed_in_one_history, repaired_lane, select_batches};
use crate::batch_outcome::BatchOutcome;
use crate::divergence::compare_logs;
use crate::inputs::ClusterAccess;
use crate::log_copies::{client, survey_logs};
use crate::region::Region;

const RESTORE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// A call reads no further frames after this time.
const STEP_DURATION: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_COMPARISONS: usize = 16;

type Copies = BTreeMap<NodeId, LogCopy>;

/// Publishes batches in order in their streams' homes, and waits until a second region stores them.
pub type HomePublisher =
    dyn Fn(Vec<ShardPublishRequest>) -> BoxFuture<'static, Result<(), ApiError>> + Send + Sync;

/// Returns the stream's last cut before those that an order lane has from an offset on. `None` if it has only votes there.
pub type PrecedingCutLookup =
    dyn Fn(Lane, Offset) -> BoxFuture<'static, Result<Option<Cursor>, ApiError>> + Send + Sync;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Inspection {
    OneFrame,
    Frames,
    Transactions,
}

fn unavailable(problem: &str) -> ApiError {
    ApiError::new(Reason::NotReady, format!("cannot repair mirrors now: {problem}"))
        .retry_after(Duration::from_secs(1))
}

fn node_error(node: NodeId, problem: &str) -> ApiError {
    unavailable(&format!("node {node}: {problem}; start or replace the node"))
}

async fn peer_response<T>(
    node: NodeId,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, ApiError> {
    let result = timeout(RESPONSE_TIMEOUT, call).await.map_err(|_| node_error(node, "no response"))?;
    result.map(Response::into_inner).map_err(|status| node_error(node, status.message()))
}

/// Takes one step of `RepairMirrors`.
///
/// # Errors
/// NOT_READY if the call should be repeated.
pub async fn repair_mirrors(
    region: &Region,
    request: v1::RepairMirrorsRequest,
    home_publisher: &HomePublisher,
    find_preceding_cut: &PrecedingCutLookup,
    read_lane: &RemoteLaneReader,
) -> Result<v1::RepairMirrorsResponse, ApiError> {
    if request.region != region.0.identity.region.as_str() {
        let message = format!(
            "this node is in region {}; send the request to a node of region {:?}",
            region.0.identity.region, request.region
        );
        return Err(ApiError::new(Reason::InvalidArgument, message));
    }
    let (cluster, origin) = region
        .0
        .cluster
        .get()
        .zip(region.0.local_origin())
        .ok_or_else(|| unavailable("this node is starting"))?;
    cluster.catalog.read_barrier(RESPONSE_TIMEOUT).await?;
    if !cluster.catalog.state().has_feature_level(FeatureLevel::V0_4) {
        let message = "repairing mirrors needs feature level 14; run `meridian upgrade finalize`";
        return Err(ApiError::new(Reason::PlacementRefused, message));
    }
    if !request.dry_run && request.shards.iter().any(|repair| repair.is_simulated) {
        let message =
            "a repair cannot continue a dry run, which has published nothing; start without `shards`";
        return Err(ApiError::new(Reason::InvalidArgument, message));
    }
    let repairer =
        MirrorRepairer { region, cluster, home_publisher, read_lane, origin, is_dry_run: request.dry_run };
    let mut shards = request.shards;
    let is_copying = |repair: &v1::MirrorRepair| matches!(repair.phase(), Phase::Mirrors | Phase::Origin);
    if shards.is_empty() {
        shards = Box::pin(repairer.plan()).await?;
    } else if let Some(repair) = shards.iter_mut().find(|repair| is_copying(repair)) {
        let (deadline, had_started_era) = (Instant::now() + STEP_DURATION, repair.starts_era);
        repair.is_simulated = repairer.is_dry_run;
        // Return as soon as a restore has begun, so that a retry after a later error does not repeat it.
        while is_copying(repair) && repair.starts_era == had_started_era && Instant::now() < deadline {
            Box::pin(repairer.advance(repair)).await?;
        }
    } else if repairer.is_dry_run {
        shards.iter_mut().for_each(|repair| repair.set_phase(Phase::Done));
    } else if shards.iter().all(|repair| repair.phase() == Phase::Published) {
        for repair in &shards {
            repairer.check_homes(repair)?;
            Box::pin(repairer.begin_order_resets(repair, find_preceding_cut)).await?;
        }
        Box::pin(repairer.rewind(&shards)).await?;
        shards.iter_mut().for_each(|repair| repair.set_phase(Phase::Rewound));
    } else if let Some(repair) = shards.iter_mut().find(|repair| repair.phase() != Phase::Done) {
        Box::pin(repairer.finish(repair)).await?;
    }
    let is_done = shards.iter().all(|repair| repair.phase() == Phase::Done);
    if is_done && !repairer.is_dry_run {
        Box::pin(repairer.remove_trim_anchors()).await?;
    }
    Ok(v1::RepairMirrorsResponse { shards, is_done })
}

struct MirrorRepairer<'a> {
    region: &'a Region,
    cluster: &'a ClusterAccess,
    home_publisher: &'a HomePublisher,
    read_lane: &'a RemoteLaneReader,
    origin: Origin,
    is_dry_run: bool,
}

impl MirrorRepairer<'_> {
    fn shard_of(&self, repair: &v1::MirrorRepair) -> Result<ShardId, ApiError> {
        let catalog = self.cluster.catalog.state();
        let shard = catalog.shards_of(self.origin).find(|shard| u32::from(shard.no.0) == repair.number);
        shard.filter(|_| repair.origin == Some(v1::Origin::from(self.origin))).ok_or_else(|| {
            let message =
                format!("this region does not write shard {:?}; start the repair again", repair.name);
            ApiError::new(Reason::InvalidArgument, message)
        })
    }

    fn leader_of(&self, shard: ShardId) -> Result<NodeId, ApiError> {
        let leader = self.region.placement().shard(shard).and_then(|row| row.leader());
        Ok(leader
            .ok_or_else(|| unavailable(&format!("shard {shard} has no leader; see `meridian shard list`")))?
            .node)
    }

    /// Describes all copies of `shards`. Afterwards, their nodes know every era that this node knows.
    async fn survey(&self, shards: &[ShardId]) -> Result<BTreeMap<ShardId, Copies>, ApiError> {
        let catalog = self.cluster.catalog.state();
        let nodes: Vec<NodeId> = catalog
            .nodes()
            .filter(|node| shards.iter().any(|shard| catalog.may_store_shard(node.region, shard.no)))
            .map(|node| node.id)
            .collect();
        let unfenced: Vec<_> = shards.iter().map(|shard| (*shard, LeaderEpoch(0))).collect();
        let survey =
            survey_logs(self.region, self.cluster, nodes, &unfenced, catalog.revision(), RESPONSE_TIMEOUT)
                .await;
        if survey.unreachable_nodes.is_empty() {
            return Ok(survey.copies);
        }
        let nodes = listed(survey.unreachable_nodes);
        Err(unavailable(&format!("these nodes did not respond: {nodes}; start or remove them")))
    }

    /// Returns the frames that the node has from `from` on, and its whole response.
    async fn inspect(
        &self,
        node: NodeId,
        shard: ShardId,
        from: Seq,
        inspection: Inspection,
    ) -> Result<(Vec<Frame>, v1::InspectLogResponse), ApiError> {
        let request = v1::InspectLogRequest {
            hello: Some(self.region.0.identity.to_hello()),
            shard: Some(shard.into()),
            from_seq: from.0,
            is_single_frame: inspection != Inspection::Frames,
            finds_transactions: inspection == Inspection::Transactions,
        };
        let mut client = client(self.cluster, node).ok_or_else(|| node_error(node, "no address"))?;
        let response = peer_response(node, Box::pin(client.inspect_log(request))).await?;
        let frames = split_frames(response.frames.clone(), response.count)
            .map_err(|_| node_error(node, "damaged response"))?;
        Ok((frames, response))
    }

    async fn header_at(&self, node: NodeId, shard: ShardId, seq: Seq) -> Result<FrameHeader, ApiError> {
        Ok(self.read(node, shard, seq, Inspection::OneFrame).await?.0[0].header)
    }

    /// Like [`Self::inspect`], but returns at least the frame that covers `from`.
    async fn read(
        &self,
        node: NodeId,
        shard: ShardId,
        from: Seq,
        inspection: Inspection,
    ) -> Result<(Vec<Frame>, v1::InspectLogResponse), ApiError> {
        let (frames, response) = self.inspect(node, shard, from, inspection).await?;
        if frames.first().is_some_and(|first| (first.header.seq..=first.header.last_seq()).contains(&from)) {
            return Ok((frames, response));
        }
        Err(unavailable(&format!(
            "node {node} no longer has frame {from} of shard {shard}; start the repair again"
        )))
    }

    async fn plan(&self) -> Result<Vec<v1::MirrorRepair>, ApiError> {
        let catalog = self.cluster.catalog.state();
        let shards: Vec<ShardId> =
            catalog.shards_of(self.origin).filter(|shard| !catalog.shard_has_ended(*shard)).collect();
        let (mut copies, mut repairs) = (self.survey(&shards).await?, Vec::new());
        for shards in shards.chunks(MAX_CONCURRENT_COMPARISONS) {
            let plans: Vec<_> = shards
                .iter()
                .map(|shard| self.plan_shard(*shard, copies.remove(shard).unwrap_or_default()))
                .collect();
            repairs.extend(try_join_all(plans).await?);
        }
        repairs.retain(|repair: &v1::MirrorRepair| {
            !repair.copies.is_empty()
                || self.shard_of(repair).is_ok_and(|shard| !self.pending_order_resets(shard).is_empty())
        });
        Ok(repairs)
    }

    async fn plan_shard(&self, shard: ShardId, mut copies: Copies) -> Result<v1::MirrorRepair, ApiError> {
        let (leader, catalog) = (self.leader_of(shard)?, self.cluster.catalog.state());
        let committed_seq =
            copies.get(&leader).ok_or_else(|| node_error(leader, "no replica"))?.committed_seq;
        copies.retain(|node, copy| {
            copy.end.seq > Seq::ZERO
                && catalog.node(*node).is_some_and(|row| row.region != self.origin.region)
        });
        let (mut diverged, mut undecided) = (Vec::new(), Vec::new());
        for (node, LogCopy { end, .. }) in copies {
            let (last_frames, log) = self.read(node, shard, end.seq, Inspection::OneFrame).await?;
            let read_both = move |seq: Seq| async move {
                let ours = self.header_at(leader, shard, seq).await?;
                Ok::<_, ApiError>([ours, self.header_at(node, shard, seq).await?])
            };
            let comparison = compare_logs(end.seq.min(committed_seq), read_both).await?;
            let copy = v1::DivergedCopy {
                node: node.0,
                common_seq: comparison.common_seq.0,
                end_seq: end.seq.0,
                end_chain: last_frames[0].header.chain_hash.0.to_vec().into(),
                applied_seq: log.applied_seq,
            };
            if comparison.has_difference || log.is_faulted {
                diverged.push(copy);
            } else if comparison.common_seq < end.seq {
                undecided.push(copy);
            }
        }
        // Checkpoints can hide the difference, and only a mirror's leader has a link that reports it.
        undecided.retain(|copy| diverged.iter().any(|other| other.end_chain == copy.end_chain));
        diverged.append(&mut undecided);
        // A transaction that began before the divergence can have committed in only one history.
        let mut copied_seq = last_common_seq(&diverged);
        for copy in &diverged {
            for node in [leader, NodeId(copy.node)] {
                let (_, log) =
                    self.inspect(node, shard, Seq(copy.common_seq + 1), Inspection::Transactions).await?;
                copied_seq = copied_seq.min(log.first_uncommitted_seq.saturating_sub(1));
            }
        }
        Ok(v1::MirrorRepair {
            origin: Some(shard.origin.into()),
            number: shard.no.0.into(),
            name: catalog.shard_name(shard),
            phase: Phase::Mirrors.into(),
            copied_seq,
            copies: diverged,
            ..Default::default()
        })
    }

    /// Publishes the events of the next frames, or starts the next phase.
    async fn advance(&self, repair: &mut v1::MirrorRepair) -> Result<(), ApiError> {
        let shard = self.shard_of(repair)?;
        if repair.starts_era && repair.published_end.is_none() && !self.is_dry_run {
            repair.published_end = Some(self.wait_for_restore(shard).await?);
        }
        let (leader, catalog) = (self.leader_of(shard)?, self.cluster.catalog.state());
        let mut sources = if repair.phase() == Phase::Mirrors {
            repair.copies.clone()
        } else {
            vec![v1::DivergedCopy { node: leader.0, end_seq: repair.origin_end_seq, ..Default::default() }]
        };
        sources.retain(|source| source.end_seq > repair.copied_seq.max(source.common_seq));
        if sources.is_empty() {
            if repair.phase() == Phase::Origin || repair.lanes.is_empty() {
                repair.effects = describe_effects(&catalog, shard, repair);
                repair.set_phase(Phase::Published);
                return Ok(());
            }
            // Events of the old era can follow the plan, but not this survey.
            let copies = self.survey(&[shard]).await?.remove(&shard).unwrap_or_default();
            repair.origin_end_seq =
                copies.get(&leader).ok_or_else(|| node_error(leader, "no replica"))?.end.seq.0;
            repair.copied_seq = last_common_seq(&repair.copies);
            repair.lanes.iter_mut().for_each(|row| row.copied_offset = None);
            repair.set_phase(Phase::Origin);
            return Ok(());
        }
        let (mut frames, last_seq) = self.read_sources(shard, &sources, repair.copied_seq).await?;
        if !repair.starts_era
            && frames
                .iter()
                .any(|(frame, _)| !matches!(frame.header.kind, FrameKind::Tick | FrameKind::EpochStart))
        {
            repair.starts_era = true;
            return if self.is_dry_run { Ok(()) } else { self.begin_restore(shard).await };
        }
        frames.retain(|(Frame { header, .. }, _)| {
            header.kind != FrameKind::Events || repaired_lane(&catalog, header.stored_lane()).is_some()
        });
        let new_row = |id| {
            let (stream, home_region) =
                (catalog.stream(id)?.name.to_string(), self.remote_home(&catalog, id).unwrap_or_default());
            Some(v1::RepairedLane { stream, home_region, ..Default::default() })
        };
        // Evicted events go first, because they precede their lane's stored frames.
        let evicted = EvictedEvents { catalog: &catalog, read_lane: self.read_lane, leader };
        let evicted_frames = Box::pin(evicted.next_frames(repair, &frames, new_row)).await?;
        let (frames, last_seq) = match evicted_frames {
            Some(evicted_frames) => (evicted_frames, repair.copied_seq),
            None => (selection::split_compacted_frames(frames)?, last_seq),
        };
        let frames = select_batches(&catalog, repair, frames, new_row);
        if !self.is_dry_run {
            let mut used_eras = BTreeMap::new();
            for row in &repair.lanes {
                used_eras.insert(Lane::try_from(&row.lane.unwrap_or_default())?, row.era);
            }
            let last_ack = timeout(RESPONSE_TIMEOUT, self.publish(shard, leader, frames, &used_eras))
                .await
                .map_err(|_| {
                    unavailable(&format!(
                        "the events of shard {shard} were not stored in time; see `meridian check`"
                    ))
                })??;
            if let Some(ack) = last_ack {
                let header = self.header_at(leader, shard, ack.seq).await?;
                if header.hlc != ack.hlc {
                    return Err(origin_loss_error(repair));
                }
                // The new end stands for the earlier steps only if the log still has them.
                self.check_origin(repair).await?;
                repair.published_end = Some(frame_identity(&header));
            }
        }
        repair.copied_seq = last_seq;
        Ok(())
    }

    /// Returns the next diverged frames after `copied_seq`, and the seq up to which all sources were read.
    async fn read_sources(
        &self,
        shard: ShardId,
        sources: &[v1::DivergedCopy],
        copied_seq: u64,
    ) -> Result<(Vec<(Frame, BatchOutcome)>, u64), ApiError> {
        let (from, mut last_seq) = (Seq(copied_seq + 1), u64::MAX);
        let mut origin_outcomes: BTreeMap<Seq, BatchOutcome> = BTreeMap::new();
        if sources.iter().any(|source| copied_seq < source.common_seq) {
            let (read, log) = self.read(self.leader_of(shard)?, shard, from, Inspection::Frames).await?;
            last_seq = read[read.len() - 1].header.last_seq().0;
            for frame in read.iter().filter(|frame| frame.header.kind == FrameKind::Events) {
                origin_outcomes.insert(frame.header.seq, outcome_at(&log, frame.header.seq));
            }
        }
        // The copies can have deleted different frames, and can even have different histories.
        let mut frames: BTreeMap<_, (Frame, BatchOutcome)> = BTreeMap::new();
        for source in sources {
            let (read, log) = self.read(NodeId(source.node), shard, from, Inspection::Frames).await?;
            last_seq = last_seq.min(read[read.len() - 1].header.last_seq().0);
            for frame in read {
                let (header, mut outcome) = (frame.header, outcome_at(&log, frame.header.seq));
                if header.last_seq().0 <= source.common_seq {
                    let in_origin =
                        origin_outcomes.get(&header.seq).filter(|_| header.kind == FrameKind::Events);
                    if !in_origin.is_some_and(|in_origin| is_committed_in_one_history(outcome, *in_origin)) {
                        continue;
                    }
                    outcome = BatchOutcome::Committed;
                }
                let known =
                    frames.entry((header.seq, header.kind, header.chain_hash.0)).or_insert((frame, outcome));
                known.1 = known.1.max(outcome);
            }
        }
        Ok((frames.into_values().filter(|(frame, _)| frame.header.seq.0 <= last_seq).collect(), last_seq))
    }

    /// Returns the name of the stream's home region, unless this origin accepts the stream's events.
    fn remote_home(&self, catalog: &Catalog, stream: StreamId) -> Option<String> {
        let home = catalog.homes().get(stream).filter(|home| home.origin != self.origin)?;
        Some(catalog.region(home.origin.region)?.name.to_string())
    }

    /// Restores the shard on its present replicas. To the origin, the mirrors' frames are lost frames like any others.
    async fn begin_restore(&self, shard: ShardId) -> Result<(), ApiError> {
        let (restorer, placement) = (self.leader_of(shard)?, self.region.placement());
        let row = placement.shard(shard).ok_or_else(|| node_error(restorer, "no replica"))?;
        let (latest_epoch, members) = (row.latest_epoch, row.members.clone());
        let change = PlacementChange::RestoreShard { shard, latest_epoch, members, restorer };
        self.region
            .request_placement_changes(vec![change])
            .await
            .map_err(|error| unavailable(&error.to_string()))
    }

    /// Returns the last committed frame of the restored shard.
    async fn wait_for_restore(&self, shard: ShardId) -> Result<v1::FrameIdentity, ApiError> {
        self.region.0.placement.read_barrier(RESPONSE_TIMEOUT).await?;
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            let restorer = self.region.placement().shard(shard).and_then(|row| row.restorer);
            let Some(node) = restorer else { break };
            if Instant::now() >= deadline {
                return Err(unavailable(&format!(
                    "node {node} is still restoring shard {shard}; see its log"
                )));
            }
            sleep(RESTORE_POLL_INTERVAL).await;
        }
        let leader = self.leader_of(shard)?;
        let copies = self.survey(&[shard]).await?.remove(&shard).unwrap_or_default();
        let seq = copies.get(&leader).ok_or_else(|| node_error(leader, "no replica"))?.committed_seq;
        Ok(frame_identity(&self.header_at(leader, shard, seq).await?))
    }

    /// Takes the next step after the rewind.
    async fn finish(&self, repair: &mut v1::MirrorRepair) -> Result<(), ApiError> {
        let streams = self.pending_order_resets(self.shard_of(repair)?);
        if repair.phase() == Phase::Rewound {
            self.check_origin(repair).await?;
            self.check_mirrored(repair).await?;
        } else if let Some(stream) = streams.first() {
            self.reset_order(v1::CatalogOrderReset { stream_id: stream.0, ..Default::default() }).await?;
        }
        repair.set_phase(if streams.is_empty() { Phase::Done } else { Phase::OrderReset });
        Ok(())
    }

    /// Makes every replica erase the trimmed offsets of this origin's shards, unless a shard still has two histories.
    async fn remove_trim_anchors(&self) -> Result<(), ApiError> {
        let (catalog, mut removals) = (self.cluster.catalog.state(), Vec::new());
        for stream in catalog.streams() {
            let mut anchors = catalog.trim_anchors(stream.id);
            anchors.retain(|lane, _| lane.origin == self.origin);
            anchors.values_mut().for_each(|(_, hlc)| *hlc = TrimTimes::REMOVED_ANCHOR_HLC);
            removals.extend(TrimTimes { stream: stream.id, anchors, ..TrimTimes::default() }.into_parts());
        }
        if removals.is_empty() {
            return Ok(());
        }
        let mut diverged = Vec::new();
        for repair in self.plan().await? {
            diverged.push(self.shard_of(&repair)?);
        }
        for mut removal in removals {
            removal
                .anchors
                .retain(|lane, _| catalog.shard_of(*lane).is_none_or(|shard| !diverged.contains(&shard)));
            self.propose(CatalogChange::RecordTrimTimes(removal)).await?;
        }
        Ok(())
    }

    fn order_lane(&self, stream: StreamId) -> Lane {
        Lane { stream, partition: ORDER_PARTITION, origin: self.origin }
    }

    fn pending_order_resets(&self, shard: ShardId) -> Vec<StreamId> {
        let catalog = self.cluster.catalog.state();
        let streams = catalog.restores().streams_awaiting_repair(self.origin);
        streams
            .into_iter()
            .filter(|stream| catalog.shard_of(self.order_lane(*stream)) == Some(shard))
            .collect()
    }

    /// Records the diverged order lanes before the rewind erases the evidence, and waits until all nodes know them.
    async fn begin_order_resets(
        &self,
        repair: &v1::MirrorRepair,
        find_preceding_cut: &PrecedingCutLookup,
    ) -> Result<(), ApiError> {
        if repair.reordered_streams.is_empty() {
            return Ok(());
        }
        for (&stream_id, &offset) in repair.reordered_streams.iter().zip(&repair.reordered_offsets) {
            let (catalog, lane) = (self.cluster.catalog.state(), self.order_lane(StreamId(stream_id)));
            let is_compacted_or_tiered = catalog.compaction_horizon(lane.stream).is_some()
                || catalog.tiers().of_stream(lane.stream).next().is_some();
            let mut offset = Offset(offset);
            if offset == Offset::ZERO && is_compacted_or_tiered {
                // A checkpoint hides the divergence. The events before it must keep their stream offsets.
                let leader = self.leader_of(self.shard_of(repair)?)?;
                let evicted = EvictedEvents { catalog: &catalog, read_lane: self.read_lane, leader };
                offset = evicted.end_common_to_all(&evicted.nodes_by_region(&repair.copies), lane).await?;
            }
            let cut = find_preceding_cut(lane, offset).await?;
            let common_cut = cut.map(|cut| cut.to_bytes()).unwrap_or_default().into();
            self.reset_order(v1::CatalogOrderReset {
                stream_id,
                is_pending: true,
                common_cut,
                ..Default::default()
            })
            .await?;
        }
        self.cluster.catalog.read_barrier(RESPONSE_TIMEOUT).await?;
        self.survey(&[self.shard_of(repair)?]).await.map(drop)
    }

    async fn reset_order(&self, reset: v1::CatalogOrderReset) -> Result<(), ApiError> {
        let reset = v1::CatalogOrderReset { origin: Some(self.origin.into()), ..reset };
        self.propose(CatalogChange::from_home_change(HomeChange::ResetOrder(reset))).await
    }

    async fn propose(&self, change: CatalogChange) -> Result<(), ApiError> {
        let reply = self
            .cluster
            .catalog
            .propose(Command::new(self.cluster.clock.now(), change), RESPONSE_TIMEOUT)
            .await?;
        reply.map(drop).map_err(|error| unavailable(&error.to_string()))
    }

    /// Fails if the origin has lost any frame that the repair has published.
    async fn check_origin(&self, repair: &v1::MirrorRepair) -> Result<(), ApiError> {
        let Some(end) = &repair.published_end else { return Ok(()) };
        let shard = self.shard_of(repair)?;
        let (frames, _) =
            self.inspect(self.leader_of(shard)?, shard, Seq(end.seq), Inspection::OneFrame).await?;
        if frames.first().is_some_and(|frame| frame_identity(&frame.header) == *end) {
            Ok(())
        } else {
            Err(origin_loss_error(repair))
        }
    }

    /// Fails if a home has left this region during the repair, because its cut can hide the published events.
    fn check_homes(&self, repair: &v1::MirrorRepair) -> Result<(), ApiError> {
        let catalog = self.cluster.catalog.state();
        for row in repair.lanes.iter().filter(|row| row.home_region.is_empty()) {
            if let Some(home) =
                self.remote_home(&catalog, Lane::try_from(&row.lane.unwrap_or_default())?.stream)
            {
                let message =
                    format!("stream {} has moved to region {home}; run the repair again", row.stream);
                return Err(ApiError::new(Reason::PlacementRefused, message));
            }
        }
        Ok(())
    }

    /// Fails if a mirror still differs, and with NOT_READY until the rewound replicas have the published frames.
    async fn check_mirrored(&self, repair: &v1::MirrorRepair) -> Result<(), ApiError> {
        let shard = self.shard_of(repair)?;
        let copies = self.survey(&[shard]).await?.remove(&shard).unwrap_or_default();
        if let Some(copy) = self.plan_shard(shard, copies.clone()).await?.copies.first() {
            let message = format!(
                "shard {} still differs on node {}; check that node's log for errors, and run the repair again",
                repair.name, copy.node
            );
            return Err(ApiError::new(Reason::PlacementRefused, message));
        }
        let end_seq = repair.published_end.as_ref().map_or(0, |end| end.seq);
        for (node, log) in copies {
            if log.committed_seq.0 < end_seq && repair.copies.iter().any(|copy| copy.node == node.0) {
                return Err(unavailable(&format!(
                    "node {node} is still mirroring shard {}; see `meridian lag`",
                    repair.name
                )));
            }
        }
        Ok(())
    }

    /// Returns the shard's acknowledgement with the highest seq.
    async fn publish(
        &self,
        shard: ShardId,
        leader: NodeId,
        frames: Vec<Frame>,
        used_eras: &BTreeMap<Lane, u32>,
    ) -> Result<Option<PublishAck>, ApiError> {
        let (catalog, mut forwarded) = (self.cluster.catalog.state(), Vec::new());
        let failure =
            |problem: String| unavailable(&format!("publishing to shard {shard} failed: {problem}"));
        let host = self.region.0.shard_host.get().filter(|_| leader == self.region.0.identity.node);
        let (local_leader, mut responses) = (host.and_then(|host| host.get(shard)), Vec::new());
        for Frame { header, payload } in frames {
            let publish = ShardPublishRequest {
                request_id: RequestId(0),
                tenant: header.tenant,
                stream: header.stream,
                partition: header.lane().partition,
                batch: rewrite_batch_producer(&payload, None).map_err(|error| {
                    ApiError::new(Reason::Damaged, format!("frame {} of shard {shard}: {error}", header.seq))
                })?,
                event_count: header.event_count,
                producer: None,
                partitioning: None,
                position: None,
                keys: None,
            };
            if self.remote_home(&catalog, header.stream).is_some() {
                forwarded.push(publish);
                continue;
            }
            let response = match &local_leader {
                Some(replica) => replica.begin_publish(publish).await,
                None => self.region.forward_publish(leader, shard, publish).await,
            };
            responses.push(response.map_err(|error| failure(error.to_string()))?);
        }
        let mut acks = Vec::new();
        for response in responses {
            let result = response.await.map_err(|_| failure("its leader has changed".to_owned()))?;
            let ack = result.map_err(|rejection| failure(rejection.to_string()))?;
            if used_eras.get(&ack.lane).is_some_and(|era| ack.base_offset.era() <= *era) {
                return Err(failure("its leader has not started the new era".to_owned()));
            }
            acks.push(ack);
        }
        (self.home_publisher)(forwarded).await.map_err(|error| unavailable(&error.message))?;
        Ok(acks.into_iter().max_by_key(|ack| ack.seq))
    }

    /// Calls all nodes at once, because a rewound replica would copy the frames back from one that still runs.
    async fn rewind(&self, repairs: &[v1::MirrorRepair]) -> Result<(), ApiError> {
        let mut by_node: BTreeMap<NodeId, Vec<v1::MirrorRewind>> = BTreeMap::new();
        for repair in repairs {
            self.check_origin(repair).await?;
            self.check_homes(repair)?;
            for copy in &repair.copies {
                by_node.entry(NodeId(copy.node)).or_default().push(v1::MirrorRewind {
                    shard: Some(self.shard_of(repair)?.into()),
                    copy: Some(copy.clone()),
                    published_end: repair.published_end.clone(),
                });
            }
        }
        let calls: Vec<_> =
            by_node.into_iter().map(|(node, rewinds)| self.rewind_node(node, rewinds)).collect();
        join_all(calls).await.into_iter().collect()
    }

    async fn rewind_node(&self, node: NodeId, rewinds: Vec<v1::MirrorRewind>) -> Result<(), ApiError> {
        let request = v1::RewindMirrorsRequest { hello: Some(self.region.0.identity.to_hello()), rewinds };
        let mut client = client(self.cluster, node).ok_or_else(|| node_error(node, "no address"))?;
        peer_response(node, Box::pin(client.rewind_mirrors(request))).await?;
        Ok(())
    }
}

fn frame_identity(header: &FrameHeader) -> v1::FrameIdentity {
    v1::FrameIdentity { seq: header.last_seq().0, chain_hash: header.chain_hash.0.to_vec().into() }
}

fn outcome_at(log: &v1::InspectLogResponse, seq: Seq) -> BatchOutcome {
    if log.withheld_seqs.binary_search(&seq.0).is_ok() {
        BatchOutcome::Withheld
    } else if log.aborted_seqs.binary_search(&seq.0).is_ok() {
        BatchOutcome::Aborted
    } else {
        BatchOutcome::Committed
    }
}

fn origin_loss_error(repair: &v1::MirrorRepair) -> ApiError {
    let message = format!(
        "shard {} no longer has the events that the repair published; run the repair again, and then publish any \
         files volume/discarded-*.jsonl that remain on the mirrors' nodes \
         (docs/operate/disks.md#recover-discarded-events)",
        repair.name
    );
    ApiError::new(Reason::PlacementRefused, message)
}

fn last_common_seq(copies: &[v1::DivergedCopy]) -> u64 {
    copies.iter().filter(|copy| copy.common_seq < copy.end_seq).map(|copy| copy.common_seq).min().unwrap_or(0)
}
