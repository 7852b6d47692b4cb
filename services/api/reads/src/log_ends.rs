//! Finds out how far regions and nodes have stored the logs of some shards, and reads from a node that is far enough.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use meridian_storage::StateRow;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Cursor, NodeId, RegionId, Seq, ShardId, StreamId};
use meridian_wire::{ApiError, v1};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::extents::{StoredLaneExtent, extents_from_wire};
use crate::generations::ReadGeneration;
use crate::local_replicas::run_blocking;
use crate::reads::ReadRouter;
use crate::state_rows::{ReplicaRows, StateRowQuery};

/// The usual wait for a node that does not respond.
pub const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Small enough that a full page of a work queue's rows fits into one message.
const ROWS_PER_PAGE: usize = 100;
/// A response takes 16 bytes for each partition and origin.
const MAX_PARTITIONS_PER_QUERY: u32 = 4096;

#[derive(Clone, Debug, Default)]
pub struct RegionLogEnds {
    /// The highest seq that a node of the region reported.
    pub ends: BTreeMap<ShardId, Seq>,
    /// The shards whose leader responded, so that `ends` covers everything that the region has acknowledged.
    pub confirmed: BTreeSet<ShardId>,
    /// The leaders of the shards in `confirmed`.
    pub leaders: BTreeMap<ShardId, NodeId>,
}

/// Waits until a leader has applied what it appended before the fence. When a failover domain returns to this region,
/// such a frame would otherwise lie past the quarantined range, and be delivered as well as its retry.
async fn wait_for_appended_frames(reads: &ReadRouter, shard: ShardId) -> Option<()> {
    if shard.origin != reads.shard_host().local_origin() || !reads.catalog().state().homes().has_domains() {
        return Some(());
    }
    let leader = reads.shard_host().get(shard).filter(|shard| shard.progress().leader_epoch.is_some())?;
    let applied = async {
        let appended = leader.appended_seq().await?;
        leader.watch_progress().wait_for(|progress| progress.applied_seq >= appended).await.ok().map(drop)
    };
    timeout(SURVEY_TIMEOUT, applied).await.ok()?
}

/// Reports how far this node has applied those of `shards` that it serves. If a report is confirmed, the region's
/// receipts for all later frames have at least `domain_revision`.
pub async fn local_applied_ends(
    reads: &ReadRouter,
    shards: &BTreeSet<ShardId>,
    domain_revision: u64,
) -> Vec<v1::ShardLogEnd> {
    let mut applied = reads.catalog().watch_applied_entry_count();
    let fence = applied.wait_for(|_| reads.catalog().state().homes().domain_revision() >= domain_revision);
    let is_fenced = timeout(SURVEY_TIMEOUT / 2, fence).await.is_ok_and(|result| result.is_ok());
    let mut reports = Vec::new();
    for &shard in shards.iter().filter(|shard| reads.region().serves_reads(**shard)) {
        reports.push(async move {
            let confirmed = is_fenced
                && wait_for_appended_frames(reads, shard).await.is_some()
                && reads.confirm_leadership(shard).await;
            let end = reads.shard_host().get(shard)?.progress().applied_seq.0;
            Some(v1::ShardLogEnd { shard: Some(shard.into()), end, confirmed, ..Default::default() })
        });
    }
    join_all(reports).await.into_iter().flatten().collect()
}

/// Returns each shard's end on a node, and whether the node is its confirmed leader. Empty if the node fails.
pub async fn applied_ends_on(
    reads: &ReadRouter,
    node: NodeId,
    shards: &BTreeSet<ShardId>,
) -> Vec<(ShardId, Seq, bool)> {
    let reports = if node == reads.local_node().node {
        local_applied_ends(reads, shards, 0).await
    } else {
        reads.peers().log_end_positions(node, None, shards).await.unwrap_or_default().shards
    };
    let parse = |report: v1::ShardLogEnd| {
        let shard = ShardId::try_from(&report.shard?).ok().filter(|shard| shards.contains(shard))?;
        Some((shard, Seq(report.end), report.confirmed))
    };
    reports.into_iter().filter_map(parse).collect()
}

/// Asks the nodes of a region for the ends of those of `shards` that it stores, until their leaders have responded.
pub async fn log_ends_in(
    reads: &ReadRouter,
    region: RegionId,
    shards: &BTreeSet<ShardId>,
    timeout: Duration,
) -> RegionLogEnds {
    let (catalog, deadline, mut result) =
        (reads.catalog().state(), Instant::now() + timeout, RegionLogEnds::default());
    let shards: BTreeSet<_> =
        shards.iter().copied().filter(|shard| catalog.may_store_shard(region, shard.no)).collect();
    let nodes = reads.nodes_in(|other| other == region);
    let mut responses: FuturesUnordered<_> = nodes
        .into_iter()
        .map(|node| applied_ends_on(reads, node, &shards).map(move |ends| (node, ends)))
        .collect();
    while result.confirmed != shards
        && let Ok(Some((node, reports))) = timeout_at(deadline, responses.next()).await
    {
        for (shard, seq, is_confirmed) in reports {
            let end = result.ends.entry(shard).or_default();
            *end = seq.max(*end);
            result.confirmed.extend(is_confirmed.then_some(shard));
            result.leaders.extend(is_confirmed.then_some((shard, node)));
        }
    }
    result
}

/// Calls [`log_ends_in`] for several regions at once.
pub async fn log_ends_by_region(
    reads: &ReadRouter,
    shards: &BTreeSet<ShardId>,
    is_asked: impl Fn(RegionId) -> bool,
    timeout: Duration,
) -> BTreeMap<RegionId, RegionLogEnds> {
    let regions: BTreeSet<RegionId> =
        reads.catalog().state().nodes().map(|node| node.region).filter(|region| is_asked(*region)).collect();
    let query = |region| async move { (region, log_ends_in(reads, region, shards, timeout).await) };
    join_all(regions.into_iter().map(query)).await.into_iter().collect()
}

/// Returns, for each shard, a node of this region that has applied it up to the seq, or `None` if one is behind.
pub async fn replicas_at(
    reads: &ReadRouter,
    wanted: &BTreeMap<ShardId, Seq>,
) -> Option<BTreeMap<ShardId, NodeId>> {
    let mut shards_by_node: BTreeMap<NodeId, BTreeSet<ShardId>> = BTreeMap::new();
    let mut nodes = BTreeMap::new();
    for (&shard, &seq) in wanted {
        let replicas = reads.region().readable_replicas(shard);
        if replicas.is_locally_readable && reads.shard_host().get(shard)?.progress().applied_seq >= seq {
            nodes.insert(shard, reads.local_node().node);
        } else {
            shards_by_node.entry(replicas.leader?).or_default().insert(shard);
        }
    }
    for (node, shards) in shards_by_node {
        let ends = Box::pin(applied_ends_on(reads, node, &shards)).await.into_iter();
        nodes.extend(ends.filter(|(shard, seq, _)| *seq >= wanted[shard]).map(|(shard, ..)| (shard, node)));
    }
    (nodes.len() == wanted.len()).then_some(nodes)
}

/// Repeats [`replicas_at`] until it succeeds. Waits without a timeout.
pub async fn wait_for_replicas(
    reads: &ReadRouter,
    wanted: &BTreeMap<ShardId, Seq>,
) -> BTreeMap<ShardId, NodeId> {
    let mut interval = INITIAL_POLL_INTERVAL;
    loop {
        if let Some(replicas) = Box::pin(replicas_at(reads, wanted)).await {
            return replicas;
        }
        sleep(interval).await;
        interval = (interval * 2).min(MAX_POLL_INTERVAL);
    }
}

/// Returns the extents of a stream's lanes in one shard, from exactly this node of the region.
///
/// # Errors
/// SHARD_UNREACHABLE if the node does not serve the shard.
pub async fn extents_on(
    reads: &ReadRouter,
    node: NodeId,
    shard: ShardId,
    stream: StreamId,
) -> Result<Vec<StoredLaneExtent>, ApiError> {
    if node == reads.local_node().node {
        return reads.local_lane_extents(stream, vec![shard], None).await;
    }
    match reads.peers().lane_extents(node, stream, &[shard], None).await {
        Ok(response) if response.not_here.is_empty() => extents_from_wire(&response),
        _ => Err(reads.shard_unreachable_error(shard)),
    }
}

/// Returns, for each of `streams`, the stored ends of its lanes in this node's replicas of `shards`.
///
/// # Errors
/// SHARD_UNREACHABLE if this node does not serve one of the shards.
pub async fn local_stored_ends(
    reads: &ReadRouter,
    streams: Vec<StreamId>,
    shards: &[ShardId],
) -> Result<Vec<Cursor>, ApiError> {
    let (reader, wanted) = (reads.shard_host().reader(), BTreeSet::from_iter(shards.iter().copied()));
    let check_served = || match shards.iter().find(|shard| !reads.region().serves_reads(**shard)) {
        Some(shard) => Err(reads.shard_unreachable_error(*shard)),
        None => Ok(()),
    };
    check_served()?;
    let (catalog, mut generations) = (reads.catalog().state(), Vec::new());
    for &stream in &streams {
        let copies: Vec<ShardId> = match catalog.stream(stream).filter(|row| row.generation() > 0) {
            Some(row) => reads.shards_of_stream(row).intersection(&wanted).copied().collect(),
            None => Vec::new(),
        };
        generations.push(ReadGeneration::of_local_shards(reads, stream, &copies)?);
    }
    let cursors = run_blocking(move || {
        let mut cursors = Vec::new();
        for stream in streams {
            let mut ends = Cursor::start(stream);
            for (lane, state) in reader.lanes_of(stream)? {
                if wanted.contains(&state.shard) && lane.partition != ORDER_PARTITION {
                    ends.set(lane.origin, lane.partition, state.end_offset);
                }
            }
            cursors.push(ends);
        }
        Ok(cursors)
    })
    .await?;
    // A replica that was removed during the scan would look empty.
    check_served()?;
    generations.into_iter().try_for_each(|generation| generation.check(reads))?;
    Ok(cursors)
}

/// Groups streams, each given with its partition count, so that one query can read a group.
pub fn split_into_pages(streams: impl Iterator<Item = (StreamId, u32)>) -> Vec<Vec<StreamId>> {
    let (mut pages, mut page, mut partitions_in_page) = (Vec::new(), Vec::new(), 0);
    for (stream, partitions) in streams {
        if partitions_in_page + partitions > MAX_PARTITIONS_PER_QUERY {
            pages.push(std::mem::take(&mut page));
            partitions_in_page = 0;
        }
        page.push(stream);
        partitions_in_page += partitions;
    }
    pages.push(page);
    pages
}

/// Calls [`local_stored_ends`] on exactly this node.
///
/// # Errors
/// SHARD_UNREACHABLE if the node does not serve one of the shards.
pub async fn stored_ends_on(
    reads: &ReadRouter,
    node: NodeId,
    streams: &[StreamId],
    shards: &[ShardId],
) -> Result<Vec<Cursor>, ApiError> {
    if node == reads.local_node().node || shards.is_empty() {
        return local_stored_ends(reads, streams.to_vec(), shards).await;
    }
    let response = reads.peers().stored_ends(node, streams, shards).await.ok();
    let cursors: Option<Vec<Cursor>> = response
        .and_then(|response| response.cursors.iter().map(|bytes| Cursor::from_bytes(bytes).ok()).collect());
    cursors.ok_or_else(|| reads.shard_unreachable_error(shards[0]))
}

/// Returns a shard's rows whose keys start with `prefix`, from exactly this node.
///
/// # Errors
/// SHARD_UNREACHABLE if the node does not serve the shard. NOT_READY if its rows are [incomplete](ReplicaRows::into_complete).
pub async fn scan_rows_on(
    reads: &ReadRouter,
    node: NodeId,
    shard: ShardId,
    prefix: Vec<u8>,
) -> Result<Vec<StateRow>, ApiError> {
    scan_rows(reads, Some(node), shard, prefix).await?.into_complete(reads)
}

/// Like [`scan_rows_on`], but accepts incomplete rows, and reads each page from any replica if `node` is `None`.
///
/// # Errors
/// SHARD_UNREACHABLE if the shard does not respond, which must not be mistaken for an empty result.
pub async fn scan_rows(
    reads: &ReadRouter,
    node: Option<NodeId>,
    shard: ShardId,
    prefix: Vec<u8>,
) -> Result<ReplicaRows, ApiError> {
    let mut query = StateRowQuery { key_prefix: prefix, after_key: None, max_rows_per_shard: ROWS_PER_PAGE };
    let mut all = ReplicaRows { shard, rows: Vec::new(), is_complete: true };
    loop {
        let page = reads.read_replica(node, shard, &query).await?;
        query.after_key = page.rows.get(ROWS_PER_PAGE - 1).map(|row| row.key.to_vec());
        all.rows.extend(page.rows);
        all.is_complete &= page.is_complete;
        if query.after_key.is_none() {
            return Ok(all);
        }
    }
}
