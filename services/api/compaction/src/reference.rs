//! Finds the *references* of stale lanes: the nodes whose holes show which values have lost their tombstones.
//!
//! A rolled-back origin can reuse offsets, so another node's holes count only if it has the same history.

use std::collections::BTreeMap;

use futures::future::join_all;
use meridian_batch::{BatchError, TransactionMarker};
use meridian_gateway::Gateway;
use meridian_metadata::catalog::CompactionHorizon;
use meridian_reads::compaction_progress::LaneProgress;
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::reads::ReadRouter;
use meridian_reads::residency::other_nodes_of_stream;
use meridian_reads::routed_read::read_lane_in_region;
use meridian_shard::LaneCompaction;
use meridian_storage::index::TransactionStatus;
use meridian_types::{Cursor, Lane, NodeId, Offset, ShardId};

use crate::horizon::decision::NodeReport;
use crate::horizon::peers::read_remote_reports;
use crate::lane_scan::{BYTES_PER_READ, decode};
use crate::pass_error::{PassError, with_read_timeout};
use crate::selection::LaneHorizon;

/// A lane on this node's disk, at the start of a pass.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalLane {
    pub horizon: LaneHorizon,
    pub shard: ShardId,
    /// The horizon's offset, or the lane's end if that is lower. Frames that arrive later need another pass.
    pub end: Offset,
    /// Like `end`, but includes a quarantined tail.
    pub tail_end: Offset,
    /// False if everything before `end` is evicted or deleted.
    pub has_frames: bool,
    pub is_finished: bool,
    /// Whether the lane may have values whose tombstones other nodes have already purged.
    pub is_stale: bool,
}

async fn reports_of_other_nodes(gateway: &Gateway, cursor: &Cursor) -> Vec<(NodeId, Option<NodeReport>)> {
    let nodes = other_nodes_of_stream(gateway.reads(), cursor.stream).into_iter();
    join_all(nodes.map(|(_, node)| async move {
        let reports = read_remote_reports(gateway, node, &[cursor]).await;
        (node, reports.ok().and_then(|mut reports| reports.remove(&cursor.stream)))
    }))
    .await
}

/// Lowers a horizon in the lanes whose last events were lost with their origin, for which a pass would wait forever.
pub(crate) async fn without_lost_events(
    gateway: &Gateway,
    horizon: &CompactionHorizon,
) -> Result<CompactionHorizon, PassError> {
    let (mut lowered, mut ended_lanes) = (horizon.clone(), Vec::from_iter(horizon.compact_before.lanes()));
    ended_lanes.retain(|(lane, _)| !gateway.reads().has_live_origin(*lane));
    if ended_lanes.is_empty() {
        return Ok(lowered);
    }
    let reports = reports_of_other_nodes(gateway, &horizon.compact_before).await;
    let reports: Option<Vec<NodeReport>> = reports.into_iter().map(|(_, report)| report).collect();
    let Some(reports) = reports else { return Ok(lowered) };
    for (lane, _) in ended_lanes {
        let reader = gateway.shard_host().reader();
        let local_end = run_blocking(move || reader.lane_state(lane)).await?.map(|state| state.end_offset);
        let remote_ends = reports.iter().filter_map(|report| Some(Offset(report.lanes.get(&lane)?.end)));
        let end = remote_ends.chain(local_end).max().unwrap_or_default();
        for cursor in [&mut lowered.compact_before, &mut lowered.purge_before] {
            cursor.set(lane.origin, lane.partition, cursor.next(lane.origin, lane.partition).min(end));
        }
    }
    Ok(lowered)
}

/// Returns the reference of each stale lane. A lane has none only if every node has responded, and none is up to date.
/// Its reads then show the holes of all replicas, which must therefore have the same history.
pub(crate) async fn find_references(
    gateway: &Gateway,
    horizon: &CompactionHorizon,
    lanes: &[LocalLane],
) -> Result<BTreeMap<Lane, NodeId>, PassError> {
    let (reads, mut references) = (gateway.reads(), BTreeMap::new());
    let reports = reports_of_other_nodes(gateway, &horizon.compact_before).await;
    'lanes: for local in lanes {
        let (lane, mut result) = (local.horizon.lane, Ok(()));
        for (node, report) in &reports {
            let Some(report) = report else {
                result = Err(PassError::NodeNeeded(*node, lane));
                continue;
            };
            let is_up_to_date = report.lanes.get(&lane).is_some_and(|remote| {
                LaneProgress {
                    generation: remote.generation,
                    compacted_before: Offset(remote.compacted_before),
                    is_skipped: false,
                }
                .has_reached(horizon.purge_generation, local.horizon.purge_before)
            });
            if !report.replicas.get(&local.shard).is_some_and(|replica| is_up_to_date || replica.serves_reads)
            {
                continue;
            }
            match is_usable_reference(reads, *node, local).await {
                Ok(true) if is_up_to_date => {
                    references.insert(lane, *node);
                    continue 'lanes;
                }
                Ok(_) => {}
                Err(error) => result = Err(error),
            }
        }
        result?;
    }
    Ok(references)
}

/// Compares the last frame before the horizon, which log compaction always keeps, with the one that this node reads. The
/// same frame implies the same history before it. Returns `false` if either side has deleted that frame.
async fn is_usable_reference(reads: &ReadRouter, node: NodeId, local: &LocalLane) -> Result<bool, PassError> {
    let (lane, offset) = (local.horizon.lane, Offset(local.horizon.compact_before.0 - 1));
    let (local, _) = match reads.region().serves_reads(local.shard) {
        true => with_read_timeout(reads.read_stored(lane, offset, 1)).await?,
        false => with_read_timeout(read_lane_in_region(reads, lane, offset, 1)).await?,
    };
    let (remote, _) = with_read_timeout(reads.peers().read_stored_lane(node, lane, offset, 1)).await?;
    match (local.first(), remote.first()) {
        (None, _) => Err(PassError::ShortLane(lane, offset)),
        (_, None) => Err(PassError::NodeNeeded(node, lane)),
        (Some(local), Some(remote)) if local.previous_end().max(remote.previous_end()) > offset => Ok(false),
        (Some(local), Some(remote)) if local.hlc == remote.hlc => Ok(true),
        _ => Err(PassError::OtherHistory(node, lane)),
    }
}

/// Whether the last frame of a former replica fits the lane that its region serves.
pub(crate) async fn has_history_of_region(reads: &ReadRouter, local: &LocalLane) -> Result<bool, PassError> {
    let (lane, offset, reader) =
        (local.horizon.lane, Offset(local.end.0.saturating_sub(1)), reads.shard_host().reader());
    let header = run_blocking(move || reader.header_at_offset(lane, offset)).await?;
    let Some(header) = header.filter(|_| offset < local.end) else {
        return Ok(true);
    };
    fits_region(reads, lane, offset, header.event_hlc().0).await
}

/// Whether an event fits the lane that the region serves. If the region has removed it, only the order of their HLCs can
/// be checked.
pub(crate) async fn fits_region(
    reads: &ReadRouter,
    lane: Lane,
    offset: Offset,
    hlc: u64,
) -> Result<bool, PassError> {
    let (batches, _) = with_read_timeout(read_lane_in_region(reads, lane, offset, 1)).await?;
    let served = batches.first().ok_or(PassError::ShortLane(lane, offset))?;
    let is_removed = served.base_offset > offset || served.is_filler();
    Ok(served.event_count == 0 || served.hlc == hlc || (is_removed && served.hlc > hlc))
}

/// Makes `compaction` also remove a former replica's events that differ from its region's, or that a restore declared lost.
pub(crate) async fn remove_diverged_events(
    reads: &ReadRouter,
    local: &LocalLane,
    compaction: &mut LaneCompaction,
) -> Result<(), PassError> {
    let (lane, mut next) = (compaction.lane, Offset::ZERO);
    while next < local.end && local.end.era() < compaction.before.era() {
        let (served, _) = with_read_timeout(read_lane_in_region(reads, lane, next, BYTES_PER_READ)).await?;
        next = served
            .last()
            .map(LaneBatch::next_offset)
            .filter(|end| *end > next)
            .ok_or(PassError::ShortLane(lane, next))?;
        let (reader, end) = (reads.shard_host().reader(), local.end);
        let find_divergence = move || {
            for batch in served.iter().filter(|batch| batch.event_count > 0 && !batch.is_filler()) {
                let is_lost =
                    batch.base_offset >= end && batch.marker() == Some(TransactionMarker::LOST_EVENTS);
                if is_lost
                    || reader
                        .header_at_offset(lane, batch.base_offset)?
                        .is_some_and(|header| header.event_hlc().0 != batch.hlc)
                {
                    return Ok(Some(batch.previous_end()));
                }
            }
            Ok(None)
        };
        if let Some(offset) = run_blocking(find_divergence).await? {
            compaction.survivors.remove_range(offset.0..);
            for range in &mut compaction.untouched {
                range.end = range.end.min(offset);
            }
            break;
        }
    }
    Ok(())
}

/// Adds the tombstones and markers on this node's disk to the survivors. Returns whether the disk also has committed events
/// that `compaction` leaves untouched, and that those tombstones may still have to delete.
pub(crate) async fn keep_local_tombstones(
    reads: &ReadRouter,
    compaction: &mut LaneCompaction,
) -> Result<bool, PassError> {
    let (lane, mut next, mut has_untouched_events) = (compaction.lane, Offset::ZERO, false);
    while next < compaction.before {
        let (mut batches, _) = with_read_timeout(reads.read_volume(lane, next, BYTES_PER_READ)).await?;
        let Some(end) = batches.last().map(LaneBatch::next_offset).filter(|end| *end > next) else { break };
        batches.retain(|batch| {
            batch.event_count > 0
                && batch.transaction_status == TransactionStatus::Committed
                && !batch.is_filler()
        });
        has_untouched_events |= batches.iter().filter(|batch| !batch.is_marker_or_aborted()).any(|batch| {
            compaction
                .untouched
                .iter()
                .any(|range| range.start < batch.next_offset() && batch.base_offset < range.end)
        });
        let offsets = run_blocking(move || Ok(tombstone_and_marker_offsets(batches))).await?;
        compaction.survivors.extend(offsets.map_err(|error| damaged_batch_error(lane, next, &error))?);
        next = end;
    }
    Ok(has_untouched_events)
}

fn tombstone_and_marker_offsets(batches: Vec<LaneBatch>) -> Result<Vec<u64>, BatchError> {
    let mut offsets = Vec::new();
    for batch in batches {
        if batch.is_marker_or_aborted() {
            offsets.push(batch.base_offset.0);
        } else {
            offsets.extend(
                decode(batch)?.filter(|record| record.event.value.is_none()).map(|record| record.offset.0),
            );
        }
    }
    Ok(offsets)
}
