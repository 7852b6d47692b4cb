//! Repairs the diverged mirrors of this region's shards (docs/internals/mirroring.md#diverged-mirrors).
//!
//! The caller holds the progress. No frame is discarded before all events are published again, so a repair can be
//! abandoned or started afresh at any point.

mod selection;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_batch::{BatchView, rewrite_batch_producer};
use meridian_metadata::catalog::{Catalog, CatalogChange, Command, FeatureLevel, lanes_in_shard};
use meridian_mirror::split_frames;
use meridian_shard::{LogCopy, PublishAck, RequestId, ShardPublishRequest};
use meridian_storage::Frame;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, LeaderEpoch, NodeId, Origin, Seq, ShardId, listed};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, timeout};
use tonic::{Response, Status};
use v1::mirror_repair::Phase;

use self::selection::select_batches;
use crate::divergence::compare_logs;
use crate::inputs::ClusterAccess;
use crate::log_copies::{client, survey_logs};
use crate::mirror_rewind::is_published_end;
use crate::region::Region;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// A call reads no further frames after this time.
const STEP_DURATION: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_COMPARISONS: usize = 16;

type Copies = BTreeMap<NodeId, LogCopy>;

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
    let repairer = MirrorRepairer { region, cluster, origin, is_dry_run: request.dry_run };
    let (mut shards, mut is_done) = (request.shards, false);
    let is_copying = |repair: &v1::MirrorRepair| matches!(repair.phase(), Phase::Mirrors | Phase::Origin);
    if shards.is_empty() {
        shards = Box::pin(repairer.plan()).await?;
        is_done = shards.is_empty();
    } else if shards.iter().any(is_copying) {
        let deadline = Instant::now() + STEP_DURATION;
        for repair in &mut shards {
            repair.is_simulated = repairer.is_dry_run;
            while is_copying(repair) && Instant::now() < deadline {
                Box::pin(repairer.advance(repair)).await?;
            }
        }
    } else {
        for repair in &shards {
            Box::pin(repairer.check_origin(repair)).await?;
        }
        if repairer.is_dry_run {
            Box::pin(repairer.check_mirrored(&shards)).await?;
        } else {
            Box::pin(repairer.rewind(&shards)).await?;
        }
        is_done = true;
    }
    Ok(v1::RepairMirrorsResponse { shards, is_done })
}

struct MirrorRepairer<'a> {
    region: &'a Region,
    cluster: &'a ClusterAccess,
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

    /// Returns the frames that the node has from `from` on, and whether its link reports a divergence.
    async fn inspect(
        &self,
        node: NodeId,
        shard: ShardId,
        from: Seq,
        is_single_frame: bool,
    ) -> Result<(Vec<Frame>, bool), ApiError> {
        let hello = Some(self.region.0.identity.to_hello());
        let request =
            v1::InspectLogRequest { hello, shard: Some(shard.into()), from_seq: from.0, is_single_frame };
        let mut client = client(self.cluster, node).ok_or_else(|| node_error(node, "no address"))?;
        let response = peer_response(node, Box::pin(client.inspect_log(request))).await?;
        let frames = split_frames(response.frames, response.count)
            .map_err(|_| node_error(node, "damaged response"))?;
        Ok((frames, response.is_faulted))
    }

    /// Like [`Self::inspect`], but returns at least the frame that covers `from`.
    async fn read(
        &self,
        node: NodeId,
        shard: ShardId,
        from: Seq,
        is_single_frame: bool,
    ) -> Result<(Vec<Frame>, bool), ApiError> {
        let (frames, is_faulted) = self.inspect(node, shard, from, is_single_frame).await?;
        if frames.first().is_some_and(|first| (first.header.seq..=first.header.last_seq()).contains(&from)) {
            return Ok((frames, is_faulted));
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
        repairs.retain(|repair: &v1::MirrorRepair| !repair.copies.is_empty());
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
            let (last_frames, is_faulted) = self.read(node, shard, end.seq, true).await?;
            let read_both = move |seq: Seq| async move {
                let ours = self.read(leader, shard, seq, true).await?.0[0].header;
                Ok::<_, ApiError>([ours, self.read(node, shard, seq, true).await?.0[0].header])
            };
            let comparison = compare_logs(end.seq.min(committed_seq), read_both).await?;
            let copy = v1::DivergedCopy {
                node: node.0,
                common_seq: comparison.common_seq.0,
                end_seq: end.seq.0,
                end_chain: last_frames[0].header.chain_hash.0.to_vec().into(),
            };
            if comparison.has_difference || is_faulted {
                diverged.push(copy);
            } else if comparison.common_seq < end.seq {
                undecided.push(copy);
            }
        }
        // Checkpoints can hide the difference, and only a mirror's leader has a link that reports it.
        undecided.retain(|copy| diverged.iter().any(|other| other.end_chain == copy.end_chain));
        diverged.append(&mut undecided);
        Ok(v1::MirrorRepair {
            origin: Some(shard.origin.into()),
            number: shard.no.0.into(),
            name: catalog.shard_name(shard),
            phase: Phase::Mirrors.into(),
            copied_seq: last_common_seq(&diverged),
            copies: diverged,
            ..Default::default()
        })
    }

    /// Publishes the events of the next frames, or starts the next phase.
    async fn advance(&self, repair: &mut v1::MirrorRepair) -> Result<(), ApiError> {
        let shard = self.shard_of(repair)?;
        let leader = self.leader_of(shard)?;
        let mut sources = if repair.phase() == Phase::Mirrors {
            repair.copies.clone()
        } else {
            vec![v1::DivergedCopy { node: leader.0, end_seq: repair.origin_end_seq, ..Default::default() }]
        };
        sources.retain(|source| source.end_seq > repair.copied_seq.max(source.common_seq));
        if sources.is_empty() {
            if repair.phase() == Phase::Origin || repair.lanes.is_empty() {
                repair.set_phase(Phase::Published);
                return Ok(());
            }
            // Events of the old era can follow the plan, but not this survey.
            let copies = self.survey(&[shard]).await?.remove(&shard).unwrap_or_default();
            repair.origin_end_seq =
                copies.get(&leader).ok_or_else(|| node_error(leader, "no replica"))?.end.seq.0;
            repair.copied_seq = last_common_seq(&repair.copies);
            repair.set_phase(Phase::Origin);
            return Ok(());
        }
        // The copies can have deleted different frames, and can even have different histories.
        let (mut frames, mut last_seq) = (BTreeMap::new(), u64::MAX);
        for source in sources {
            let from = Seq(repair.copied_seq.max(source.common_seq) + 1);
            let (read, _) = self.read(NodeId(source.node), shard, from, false).await?;
            last_seq = last_seq.min(read[read.len() - 1].header.last_seq().0);
            for frame in read {
                frames.insert((frame.header.seq, frame.header.kind, frame.header.chain_hash.0), frame);
            }
        }
        let frames: Vec<Frame> =
            frames.into_values().filter(|frame| frame.header.seq.0 <= last_seq).collect();
        let (catalog, previous_lane_count) = (self.cluster.catalog.state(), repair.lanes.len());
        let frames = select_batches(repair, frames, |id| catalog.stream(id).map(|row| row.name.to_string()));
        let mut used_eras = BTreeMap::new();
        for row in &repair.lanes {
            used_eras.insert(Lane::try_from(&row.lane.unwrap_or_default())?, row.era);
        }
        if let Some(obstacle) = find_obstacle(&catalog, shard, &used_eras, &frames) {
            repair.obstacle = obstacle;
            repair.set_phase(Phase::Refused);
            return Ok(());
        }
        if !self.is_dry_run {
            used_eras.retain(|lane, _| catalog.stream(lane.stream).is_some());
            let needs_new_era = used_eras.iter().any(|(lane, era)| catalog.era_of(*lane) <= *era);
            if needs_new_era {
                let command = Command::new(self.cluster.clock.now(), CatalogChange::RaiseShardEra(shard));
                let reply = self.cluster.catalog.propose(command, RESPONSE_TIMEOUT).await?;
                reply.map_err(|error| ApiError::new(Reason::PlacementRefused, error.to_string()))?;
                self.cluster.catalog.read_barrier(RESPONSE_TIMEOUT).await?;
            }
            // An interrupted call may have raised the era without waiting for the other nodes.
            if needs_new_era || repair.lanes.len() > previous_lane_count {
                self.survey(&[shard]).await?;
            }
            let last_ack =
                timeout(RESPONSE_TIMEOUT, self.publish(shard, leader, frames, &used_eras)).await.map_err(
                    |_| unavailable(&format!("shard {shard} does not commit; see `meridian check`")),
                )??;
            if let Some(ack) = last_ack {
                let header = self.read(leader, shard, ack.seq, true).await?.0[0].header;
                if header.hlc != ack.hlc {
                    return Err(origin_loss_error(repair));
                }
                // The new end stands for the earlier steps only if the log still has them.
                self.check_origin(repair).await?;
                repair.copies.retain(|copy| !is_published_end(copy));
                let (end_seq, end_chain) = (ack.seq.0, header.chain_hash.0.to_vec().into());
                repair.copies.push(v1::DivergedCopy { node: 0, common_seq: end_seq, end_seq, end_chain });
            }
        }
        repair.copied_seq = last_seq;
        Ok(())
    }

    /// Fails if the origin has lost any frame that the repair has published.
    async fn check_origin(&self, repair: &v1::MirrorRepair) -> Result<(), ApiError> {
        let Some(end) = published_end(repair) else { return Ok(()) };
        let shard = self.shard_of(repair)?;
        let (frames, _) = self.inspect(self.leader_of(shard)?, shard, Seq(end.end_seq), true).await?;
        if frames.first().is_some_and(|frame| frame.header.chain_hash.0[..] == end.end_chain[..]) {
            Ok(())
        } else {
            Err(origin_loss_error(repair))
        }
    }

    /// Fails with NOT_READY until the rewound replicas have the frames that the repairs have published.
    async fn check_mirrored(&self, repairs: &[v1::MirrorRepair]) -> Result<(), ApiError> {
        for repair in repairs.iter().filter(|repair| repair.phase() == Phase::Published) {
            let Some(end) = published_end(repair) else { continue };
            let shard = self.shard_of(repair)?;
            for (node, log) in self.survey(&[shard]).await?.remove(&shard).unwrap_or_default() {
                if log.committed_seq.0 < end.end_seq && repair.copies.iter().any(|copy| copy.node == node.0) {
                    return Err(unavailable(&format!(
                        "node {node} is still mirroring shard {}; see `meridian lag`",
                        repair.name
                    )));
                }
            }
        }
        Ok(())
    }

    /// Returns the acknowledgement with the highest seq.
    async fn publish(
        &self,
        shard: ShardId,
        leader: NodeId,
        frames: Vec<Frame>,
        used_eras: &BTreeMap<Lane, u32>,
    ) -> Result<Option<PublishAck>, ApiError> {
        let failure =
            |problem: String| unavailable(&format!("publishing to shard {shard} failed: {problem}"));
        let host = self.region.0.shard_host.get().filter(|_| leader == self.region.0.identity.node);
        let (local_leader, mut responses) = (host.and_then(|host| host.get(shard)), Vec::new());
        for Frame { header, payload } in frames {
            let publish = ShardPublishRequest {
                request_id: RequestId(0),
                tenant: header.tenant,
                stream: header.stream,
                partition: header.partition,
                batch: rewrite_batch_producer(&payload, None).map_err(|error| {
                    ApiError::new(Reason::Damaged, format!("frame {} of shard {shard}: {error}", header.seq))
                })?,
                event_count: header.event_count,
                producer: None,
                partitioning: None,
                position: None,
            };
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
        Ok(acks.into_iter().max_by_key(|ack| ack.seq))
    }

    /// Calls all nodes at once, because a rewound replica would copy the frames back from one that still runs.
    async fn rewind(&self, repairs: &[v1::MirrorRepair]) -> Result<(), ApiError> {
        let mut by_node: BTreeMap<NodeId, Vec<v1::MirrorRewind>> = BTreeMap::new();
        for repair in repairs.iter().filter(|repair| repair.phase() == Phase::Published) {
            let shard = self.shard_of(repair)?;
            for copy in repair.copies.iter().filter(|copy| !is_published_end(copy)) {
                let entries = published_end(repair).into_iter().chain([copy]);
                let rewinds = entries
                    .map(|entry| v1::MirrorRewind { shard: Some(shard.into()), copy: Some(entry.clone()) });
                by_node.entry(NodeId(copy.node)).or_default().extend(rewinds);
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

fn published_end(repair: &v1::MirrorRepair) -> Option<&v1::DivergedCopy> {
    repair.copies.iter().find(|copy| is_published_end(copy))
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

/// Describes data whose guarantees a second publish or a new era would break.
fn find_obstacle(
    catalog: &Catalog,
    shard: ShardId,
    used_eras: &BTreeMap<Lane, u32>,
    frames: &[Frame],
) -> Option<String> {
    if used_eras.is_empty() {
        return None;
    }
    let is_transactional = |frame: &&Frame| {
        BatchView::new(&frame.payload).is_ok_and(|batch| batch.is_transactional() || batch.is_control())
    };
    let transactional_stream = frames.iter().find(is_transactional).map(|frame| frame.header.stream);
    let obstacle = used_eras.keys().filter_map(|lane| catalog.stream(lane.stream)).find_map(|stream| {
        let reason = if transactional_stream == Some(stream.id) {
            "has transactions after the divergence"
        } else if catalog.homes().get(stream.id).is_some()
            || catalog.homes().home_of_cuts(stream.id).is_some()
        {
            "has a home or is ordered"
        } else if catalog.is_restoring(stream.id) {
            "is being restored"
        } else {
            return None;
        };
        Some(format!("stream {}, which {reason}", stream.name))
    });
    obstacle.or_else(|| obstacle_to_new_era(catalog, shard))
}

/// Describes data whose segments, cuts or barriers can refer to the offsets of either history.
fn obstacle_to_new_era(catalog: &Catalog, shard: ShardId) -> Option<String> {
    let homes = catalog.homes();
    if homes.domains().any(|domain| catalog.shards_of_domain(domain.tenant, shard.origin).contains(&shard)) {
        return Some("a tenant with `--survive region`".to_owned());
    }
    catalog.streams().find_map(|stream| {
        let has_events = !lanes_in_shard(catalog, stream, shard).is_empty();
        let order_lane = Lane { stream: stream.id, partition: ORDER_PARTITION, origin: shard.origin };
        let reason = if homes.home_of_cuts(stream.id).is_some()
            && (has_events || catalog.shard_of(order_lane) == Some(shard))
        {
            "is ordered"
        } else if has_events
            && homes.get(stream.id).is_some_and(|home| home.origins().contains(&shard.origin))
        {
            "has or had its home in this region"
        } else if has_events && !stream.past_partition_counts.is_empty() {
            "has added partitions"
        } else {
            return None;
        };
        Some(format!("stream {}, which {reason}", stream.name))
    })
}
