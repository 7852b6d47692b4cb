//! Recovers the frames of past incarnations that a region's restore could not reach or prove
//! (docs/internals/placement.md#late-frames).
//!
//! A saved tail is appended only when no node has or can still append a frame that contradicts it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::catalog::FeatureLevel;
use meridian_shard::{RefillError, ShardHandle};
use meridian_storage::{Frame, SavedTail};
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId, listed};
use tokio::time::Instant;

use crate::auto_restore::query_node_shards;
use crate::inputs::ClusterAccess;
use crate::log_copies::{Survey, survey_logs};
use crate::refill::{Refill, RefillFailure};
use crate::region::Region;
use crate::saved_tails::{NodeTails, SURVEY_TIMEOUT, list_remote_tails, read_remote_tail};
use crate::tier_recovery::{
    TieredHlcLookup, build_recovery_markers, count_uncontradicted, lanes_behind_buckets,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A complete shard is checked again after this time, because `meridian disk salvage` may have added a tail.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Time without progress towards the frames that the restore entry lists, before each search for a former replica.
const LINK_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The response of each node of this region, if any.
type TailsByNode = BTreeMap<NodeId, Option<NodeTails>>;

#[derive(Debug, thiserror::Error)]
enum LateFramesError {
    #[error("waiting for these nodes: {0}. Start or remove them")]
    Awaited(String),
    #[error("the links have yet to fetch all writes that the restore lists; see `meridian link list`")]
    ListedFramesMissing,
    #[error(
        "node {0} cannot supply its file volume/{1}; if this persists, delete the file to abandon its events"
    )]
    UnreadableTail(NodeId, String),
    #[error("cannot compare saved writes with the bucket: {0}")]
    Bucket(String),
    #[error(transparent)]
    Copy(#[from] RefillFailure),
    #[error(transparent)]
    Replica(#[from] RefillError),
}

/// Completes the past shards that this node leads. Never returns.
pub async fn run_late_frame_recovery(region: Region, find_tiered_hlc: TieredHlcLookup) {
    let mut completed_at: BTreeMap<ShardId, Instant> = BTreeMap::new();
    let mut last_progress: BTreeMap<ShardId, (Seq, Instant)> = BTreeMap::new();
    let mut logged_errors: BTreeSet<String> = BTreeSet::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        completed_at.retain(|_, at| at.elapsed() < RECHECK_INTERVAL);
        let mut replicas = led_past_shards(&region);
        replicas.retain(|(replica, _)| {
            let current = (replica.progress().applied_seq, Instant::now());
            let last = last_progress.entry(replica.id).or_insert(current);
            let is_stalled = last.0 == current.0 && last.1.elapsed() >= LINK_STALL_TIMEOUT;
            if last.0 != current.0 || is_stalled {
                *last = current;
            }
            !completed_at.contains_key(&replica.id) && (is_stalled || has_listed_frames(&region, replica))
        });
        let Some(cluster) = region.0.cluster.get().filter(|_| !replicas.is_empty()) else { continue };
        if !cluster.catalog.state().has_feature_level(FeatureLevel::V0_4) {
            continue;
        }
        let shards: Vec<_> = replicas.iter().map(|(replica, _)| (replica.id, LeaderEpoch(0))).collect();
        let (tails, survey) = Box::pin(survey_cluster(&region, cluster, &shards)).await;
        for (replica, epoch) in &replicas {
            let refill = Refill { region: &region, cluster, replica, epoch: *epoch };
            match Box::pin(complete_shard(&refill, &tails, &survey, &find_tiered_hlc)).await {
                Ok(()) => _ = completed_at.insert(replica.id, Instant::now()),
                Err(error) if logged_errors.insert(error.to_string()) => {
                    tracing::info!(shard = %replica.id, %error, "cannot finish the search for events from before the region's restore; retrying");
                }
                Err(_) => {}
            }
        }
    }
}

/// Whether this node leads a past incarnation's shard, and no node or bucket can extend its log any more. Until
/// then, a move of the shard's streams would leave acknowledged events behind. Asks every node.
pub async fn is_past_shard_complete(region: &Region, shard: ShardId) -> bool {
    let replica = led_past_shards(region).into_iter().find(|(replica, _)| replica.id == shard);
    let replica = replica.filter(|(replica, _)| has_listed_frames(region, replica));
    let Some(((replica, _), cluster)) = replica.zip(region.0.cluster.get()) else { return false };
    let (tails, survey) = Box::pin(survey_cluster(region, cluster, &[(shard, LeaderEpoch(0))])).await;
    let (catalog, progress) = (cluster.catalog.state(), replica.progress());
    let may_store =
        |node: NodeId| catalog.node(node).is_none_or(|row| catalog.may_store_shard(row.region, shard.no));
    let last_seq = survey.copies.get(&shard).into_iter().flatten().map(|(_, copy)| copy.committed_seq).max();
    order_tails(shard, region.0.identity.node, &tails, &survey, may_store).is_ok_and(|tails| tails.is_empty())
        && progress.majority_durable_seq >= last_seq.unwrap_or_default().max(progress.appended_seq)
        && lanes_behind_buckets(region, &catalog, shard).await.is_ok_and(|lanes| lanes.is_empty())
}

fn led_past_shards(region: &Region) -> Vec<(ShardHandle, LeaderEpoch)> {
    let Some(host) = region.0.shard_host.get() else { return Vec::new() };
    let origin = host.local_origin();
    let replicas = host.all_shards().into_iter().filter(|replica| replica.id.origin.is_past(origin));
    replicas
        .filter_map(|replica| {
            let progress = replica.progress();
            let epoch = progress
                .leader_epoch
                .filter(|_| progress.has_majority_caught_up && progress.fault.is_none())?;
            Some((replica, epoch))
        })
        .collect()
}

/// Whether a past shard's replica has applied all frames that the restore entry lists.
fn has_listed_frames(region: &Region, replica: &ShardHandle) -> bool {
    region.0.local_origin().is_some_and(|origin| {
        let targets = region.0.shard_catalog.recovery_target_seqs(ShardId { origin, ..replica.id });
        targets.iter().all(|(shard, seq)| *shard != replica.id || replica.progress().applied_seq >= *seq)
    })
}

/// Asks for the logs last, so that they include all frames of the nodes that report that they no longer lead.
async fn survey_cluster(
    region: &Region,
    cluster: &ClusterAccess,
    shards: &[(ShardId, LeaderEpoch)],
) -> (TailsByNode, Survey) {
    let catalog = cluster.catalog.state();
    let own_region = region.0.local_origin().map(|origin| origin.region);
    let own_nodes: Vec<NodeId> =
        catalog.nodes().filter(|row| Some(row.region) == own_region).map(|row| row.id).collect();
    let requests: Vec<_> = own_nodes.iter().map(|node| list_remote_tails(region, *node, None)).collect();
    let responses = join_all(requests).await;
    let nodes: Vec<NodeId> = catalog
        .nodes()
        .filter(|node| catalog.event_storing_regions().any(|row| row.id == node.region))
        .map(|node| node.id)
        .collect();
    let survey = survey_logs(region, cluster, nodes, shards, catalog.revision(), SURVEY_TIMEOUT).await;
    (own_nodes.into_iter().zip(responses).collect(), survey)
}

async fn complete_shard(
    refill: &Refill<'_>,
    tails: &TailsByNode,
    survey: &Survey,
    find_tiered_hlc: &TieredHlcLookup,
) -> Result<(), LateFramesError> {
    let (shard, catalog) = (refill.replica.id, refill.cluster.catalog.state());
    let may_store =
        |node: NodeId| catalog.node(node).is_none_or(|row| catalog.may_store_shard(row.region, shard.no));
    if !has_listed_frames(refill.region, refill.replica) {
        Box::pin(check_only_former_replicas_are_ahead(refill, survey, may_store)).await?;
    }
    if let Some(copies) = survey.copies.get(&shard) {
        Box::pin(refill.extend_past_shard(copies)).await?;
    }
    if !has_listed_frames(refill.region, refill.replica) {
        return Err(LateFramesError::ListedFramesMissing);
    }
    let tails = order_tails(shard, refill.region.0.identity.node, tails, survey, may_store)
        .map_err(|nodes| LateFramesError::Awaited(listed(nodes)))?;
    for (node, tail) in &tails {
        append_tail(refill, *node, *tail, find_tiered_hlc).await?;
    }
    let markers =
        build_recovery_markers(refill.region, &catalog, refill.replica, refill.cluster.clock.now()).await?;
    if !markers.is_empty() {
        tracing::warn!(%shard, lanes = markers.len(), "recovering events that only a bucket has");
        refill.append(markers).await?;
    }
    let progress = refill.replica.progress();
    if progress.leader_epoch != Some(refill.epoch) || progress.majority_durable_seq < progress.appended_seq {
        return Err(RefillError::Interrupted.into());
    }
    for (node, tail) in tails {
        let response = list_remote_tails(refill.region, node, Some(tail)).await;
        response.ok_or_else(|| LateFramesError::Awaited(node.to_string()))?;
    }
    Ok(())
}

/// Fails if a link may be able to extend the log. Links read only from the members of a replica set, and those are the
/// better source: a former replica may have deleted frames, or belong to a diverged history.
async fn check_only_former_replicas_are_ahead(
    refill: &Refill<'_>,
    survey: &Survey,
    may_store: impl Fn(NodeId) -> bool,
) -> Result<(), LateFramesError> {
    let awaited: Vec<NodeId> =
        survey.unreachable_nodes.iter().copied().filter(|node| may_store(*node)).collect();
    if !awaited.is_empty() {
        return Err(LateFramesError::Awaited(listed(awaited)));
    }
    let (shard, catalog) = (refill.replica.id, refill.cluster.catalog.state());
    let applied_seq = refill.replica.progress().applied_seq;
    for (node, copy) in survey.copies.get(&shard).into_iter().flatten() {
        let Some(row) = catalog.node(*node).filter(|_| copy.committed_seq > applied_seq) else { continue };
        let report = query_node_shards(catalog.cluster(), row, &*refill.cluster.peers, SURVEY_TIMEOUT).await;
        let report = report.ok_or_else(|| LateFramesError::Awaited(node.to_string()))?;
        let is_former_replica = report.shards.iter().any(|placed| {
            (placed.origin, placed.number) == (Some(shard.origin.into()), u32::from(shard.no.0))
                && !placed.members.is_empty()
                && !placed.members.contains(&node.0)
        });
        if !is_former_replica {
            return Err(LateFramesError::ListedFramesMissing);
        }
    }
    Ok(())
}

/// Returns the shard's tails, newest first, or else the nodes that could still contradict them. As in an election,
/// the newest tail has all committed frames of the others.
fn order_tails(
    shard: ShardId,
    leader: NodeId,
    tails_by_node: &TailsByNode,
    survey: &Survey,
    may_store: impl Fn(NodeId) -> bool,
) -> Result<Vec<(NodeId, SavedTail)>, BTreeSet<NodeId>> {
    let mut awaited: BTreeSet<NodeId> =
        survey.unreachable_nodes.iter().copied().filter(|node| may_store(*node)).collect();
    let copies = survey.copies.get(&shard).into_iter().flatten();
    awaited.extend(copies.filter(|(_, copy)| copy.has_queued_frames).map(|(node, _)| *node));
    let mut tails: Vec<(NodeId, SavedTail)> = Vec::new();
    for (&node, response) in tails_by_node {
        match response {
            Some(response) if node == leader || !response.led_shards.contains(&shard) => {
                tails.extend(
                    response.tails.iter().filter(|tail| tail.shard == shard).map(|tail| (node, *tail)),
                );
            }
            _ => _ = awaited.insert(node),
        }
    }
    tails.sort_by_key(|(_, tail)| Reverse(tail.end));
    if awaited.is_empty() { Ok(tails) } else { Err(awaited) }
}

async fn append_tail(
    refill: &Refill<'_>,
    node: NodeId,
    tail: SavedTail,
    find_tiered_hlc: &TieredHlcLookup,
) -> Result<(), LateFramesError> {
    let mut position = 0;
    while refill.replica.progress().appended_seq < tail.end.seq {
        let frames = read_remote_tail(refill.region, node, tail, position).await;
        let mut frames = frames.ok_or_else(|| LateFramesError::UnreadableTail(node, tail.file_name()))?;
        position += frames.iter().map(Frame::encoded_len).sum::<usize>() as u64;
        let count = count_uncontradicted(&frames, find_tiered_hlc).await;
        let replaced = frames.split_off(count.map_err(|error| LateFramesError::Bucket(error.to_string()))?);
        let result = if frames.is_empty() { Ok(()) } else { refill.append(frames).await };
        match result.and(replaced.is_empty().then_some(()).ok_or(RefillError::Diverged)) {
            Err(RefillError::Diverged) => {
                tracing::warn!(shard = %tail.shard, %node, "discarding saved writes that do not continue the shard's log");
                break;
            }
            result => result?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use meridian_types::{LogEnd, LogEpoch, Seq};

    use super::*;

    #[test]
    fn newest_tail_goes_first_once_no_node_can_contradict_it() {
        let shard = ShardId::default();
        let response = |epoch: u32, seq: u64, is_leader: bool| {
            let end = LogEnd { epoch: LogEpoch(epoch), seq: Seq(seq) };
            let led_shards = Vec::from_iter(is_leader.then_some(shard));
            Some(NodeTails { tails: vec![SavedTail { shard, end, first_seq: Seq(1) }], led_shards })
        };
        let first_node = |second: Option<NodeTails>, mirror_may_store: bool| {
            let tails = TailsByNode::from([(NodeId(1), response(1, 9, true)), (NodeId(2), second)]);
            let survey = Survey { unreachable_nodes: vec![NodeId(7)], ..Survey::default() };
            order_tails(shard, NodeId(1), &tails, &survey, |_| mirror_may_store).map(|tails| tails[0].0)
        };
        assert_eq!(first_node(response(2, 5, false), false), Ok(NodeId(2)));
        assert_eq!(first_node(response(2, 5, false), true), Err(BTreeSet::from([NodeId(7)])));
        assert_eq!(first_node(response(2, 5, true), false), Err(BTreeSet::from([NodeId(2)])));
        assert_eq!(first_node(None, false), Err(BTreeSet::from([NodeId(2)])));
    }
}
