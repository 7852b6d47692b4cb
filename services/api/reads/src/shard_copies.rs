//! Describes which events of a shard this region stores, so that another region can find its sole copies.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use meridian_region::diverged_shards;
use meridian_region::tier_coverage::{subtract_ranges, tiered_ranges};
use meridian_shard::{ReadError, ShardHandle};
use meridian_storage::index::LaneState;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, NodeId, Offset, Seq, ShardId};
use meridian_wire::v1;

use crate::reads::ReadRouter;

/// Shorter than the timeout of the node that asks for a report.
const LEADERSHIP_CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// A lane of an existing stream on this node.
pub(crate) struct StoredLane {
    pub lane: Lane,
    pub state: LaneState,
    /// The offsets that were deleted or skipped, and are not in the region's bucket.
    pub missing: Vec<Range<Offset>>,
}

/// Whether this node leads `shard` and hears from a majority. It may just have been deposed.
pub(crate) fn is_current_leader(reads: &ReadRouter, shard: &ShardHandle) -> bool {
    let replicas = reads.region().readable_replicas(shard.id);
    shard.progress().has_majority_caught_up
        && replicas.is_locally_readable
        && replicas.leader.is_none()
        && 2 * (replicas.live_peers.len() + 1) > replicas.replica_set_members.len()
}

/// Whether a majority confirms that this node leads the shard, and it has applied everything acknowledged before the
/// call. Unlike `ReadRouter::confirm_leadership`, this also succeeds while the shard's publishes are paused.
pub(crate) async fn is_confirmed_leader(reads: &ReadRouter, id: ShardId) -> bool {
    let Some(shard) = reads.shard_host().get(id) else { return false };
    if !is_current_leader(reads, &shard) {
        return false;
    }
    let confirmation = async {
        let committed_seq = shard.read_committed_seq().await.ok()?;
        shard.watch_progress().wait_for(|progress| progress.applied_seq >= committed_seq).await.ok()?;
        Some(())
    };
    matches!(tokio::time::timeout(LEADERSHIP_CONFIRM_TIMEOUT, confirmation).await, Ok(Some(())))
}

/// Returns those of `all_lanes` that are in each of `shards`. Blocks.
pub(crate) fn stored_lanes(
    reads: &ReadRouter,
    all_lanes: Vec<(Lane, LaneState)>,
    shards: impl Iterator<Item = ShardId>,
) -> Result<BTreeMap<ShardId, Vec<StoredLane>>, ReadError> {
    let mut lanes: BTreeMap<ShardId, Vec<StoredLane>> = shards.map(|shard| (shard, Vec::new())).collect();
    let (catalog, reader) = (reads.catalog().state(), reads.shard_host().reader());
    let mut gaps: BTreeMap<Lane, Vec<Range<Offset>>> = BTreeMap::new();
    for gap in reads.region().gaps().all_gaps() {
        gaps.entry(gap.lane).or_default().push(gap.start_offset..gap.end_offset);
    }
    for (lane, state) in all_lanes {
        let Some(shard_lanes) = lanes.get_mut(&state.shard) else { continue };
        if lane.partition != ORDER_PARTITION && !catalog.is_stream_deleted(lane.stream) {
            let mut missing = gaps.remove(&lane).unwrap_or_default();
            let first = reader.first_stored_offset(lane, &state)?;
            missing.extend((first > Offset::ZERO).then_some(Offset::ZERO..first));
            let tiered = tiered_ranges(&catalog, lane, reads.shard_host().local_origin().region);
            let missing = subtract_ranges(missing, &tiered);
            shard_lanes.push(StoredLane { lane, state, missing });
        }
    }
    Ok(lanes)
}

/// Answers a `ReadCopies` call of node `caller`. Blocks.
pub fn local_shard_copies(
    reads: &ReadRouter,
    caller: NodeId,
    requested: Vec<v1::ShardCopy>,
) -> Result<Vec<v1::ShardCopy>, ReadError> {
    let (catalog, host) = (reads.catalog().state(), reads.shard_host());
    let Some(caller) = catalog.node(caller) else { return Ok(Vec::new()) };
    // The caller cannot detect a divergence if a checkpoint has replaced the compared frame in either region.
    let diverged = diverged_shards(reads.region());
    let mut copies = BTreeMap::new();
    for request in requested {
        let Some(Ok(id)) = request.shard.as_ref().map(ShardId::try_from) else { continue };
        let Some(shard) = host.get(id) else { continue };
        if catalog.event_storing_regions().any(|region| region.id == caller.region)
            && catalog.may_store_shard(caller.region, id.no)
            && catalog.may_store_shard(host.local_origin().region, id.no)
            && is_current_leader(reads, &shard)
            && !diverged.contains(&id)
            && shard.damaged_and_repaired_counts().0 == 0
        {
            let seq = shard.progress().applied_seq.min(Seq(request.seq));
            let chain_hash = host.reader().chain_hash_at(id, seq)?;
            let chain_hash = chain_hash.map(|hash| Bytes::copy_from_slice(&hash.0)).unwrap_or_default();
            copies.insert(
                id,
                v1::ShardCopy { shard: request.shard, seq: seq.0, chain_hash, missing: Vec::new() },
            );
        }
    }
    if copies.is_empty() {
        return Ok(Vec::new());
    }
    // The lanes are read after the seqs, so that they show everything that was skipped up to those seqs.
    let lanes = stored_lanes(reads, host.reader().all_lanes()?, copies.keys().copied())?;
    for (copy, lanes) in copies.values_mut().zip(lanes.into_values()) {
        for StoredLane { lane, missing, .. } in lanes {
            copy.missing.extend(missing.into_iter().map(|offsets| v1::MissingOffsets {
                stream_id: lane.stream.0,
                partition: host.reader().stored_lane(lane).partition.0,
                start: offsets.start.0,
                end: offsets.end.0,
            }));
        }
    }
    Ok(copies.into_values().collect())
}
