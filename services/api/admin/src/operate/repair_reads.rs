//! Gives a mirror repair what the region lacks: the diverged events in buckets, the mirrors' holes, and group state.

use meridian_groups::compaction::request_rewrite;
use meridian_reads::excluded_commits::excluded_producer;
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::peers::PeerError;
use meridian_reads::stale_values::remove_stale_values_in_region;
use meridian_region::{BatchOutcome, RemoteBatch, RemoteLaneReader};
use meridian_storage::index::TransactionStatus;
use meridian_types::{Hlc, Lane, NodeId, Offset};
use meridian_wire::{ApiError, Reason, v1};

use crate::admin::Admin;

pub(super) fn remote_lane_reader(admin: Admin) -> Box<RemoteLaneReader> {
    Box::new(move |node, lane, from, max_bytes| {
        Box::pin(read_batches(admin.clone(), node, lane, from, max_bytes))
    })
}

/// A rewind discards holes that may be the last trace of purged tombstones, so the origin must copy them first. It also
/// discards group state for which a mirror has deleted the older rows, so the origin must send its rows again.
pub(super) async fn prepare_rewind(
    admin: &Admin,
    request: &v1::RepairMirrorsRequest,
) -> Result<(), ApiError> {
    let is_published = |repair: &v1::MirrorRepair| {
        repair.phase() == v1::mirror_repair::Phase::Published && !repair.is_simulated
    };
    if request.dry_run || !request.shards.iter().all(is_published) {
        return Ok(());
    }
    for repair in &request.shards {
        Box::pin(request_rewrite(admin.groups(), repair.number)).await?;
        for row in &repair.lanes {
            let lane = Lane::try_from(&row.lane.unwrap_or_default())?;
            if lane.origin == admin.reads().shard_host().local_origin() {
                Box::pin(remove_stale_values_in_region(admin.reads(), lane)).await?;
            }
        }
    }
    Ok(())
}

async fn read_batches(
    admin: Admin,
    node: NodeId,
    lane: Lane,
    mut from: Offset,
    max_bytes: u64,
) -> Result<Vec<RemoteBatch>, ApiError> {
    loop {
        let (mut batches, _) = if node == admin.local_node().node {
            Box::pin(admin.reads().read_local(lane, from, max_bytes as usize)).await?
        } else {
            let result = Box::pin(admin.reads().peers().read_lane(node, lane, from, max_bytes)).await;
            result.map_err(|error| match error {
                PeerError::Rejected(error) => error,
                PeerError::Unreachable(problem) => ApiError::new(
                    Reason::NotReady,
                    format!("node {node} cannot read lane {lane}: {problem}; check the node and its bucket"),
                ),
            })?
        };
        let Some(end) = batches.last().map(LaneBatch::next_offset).filter(|end| *end > from) else {
            return Ok(Vec::new());
        };
        batches.retain(|batch| batch.event_count > 0);
        if !batches.is_empty() {
            return Ok(batches.into_iter().map(|batch| to_remote_batch(&admin, lane, batch)).collect());
        }
        from = end;
    }
}

/// Withholds the same batches as [`meridian_region::batch_outcome`].
fn to_remote_batch(admin: &Admin, lane: Lane, batch: LaneBatch) -> RemoteBatch {
    let (catalog, base_offset) = (admin.catalog().state(), batch.base_offset);
    let is_excluded = catalog.is_restoring(lane.stream)
        || catalog.homes().quarantined_ranges(lane).any(|range| range.contains(&base_offset))
        || excluded_producer(&catalog, lane, &batch).is_some();
    let outcome = match batch.transaction_status {
        _ if is_excluded => BatchOutcome::Withheld,
        _ if batch.is_marker_or_aborted() => BatchOutcome::Aborted,
        TransactionStatus::Committed => BatchOutcome::Committed,
        _ => BatchOutcome::Withheld,
    };
    let (previous_end, event_count, hlc) = (batch.previous_end(), batch.event_count, Hlc(batch.hlc));
    RemoteBatch { previous_end, base_offset, event_count, hlc, payload: batch.batch, outcome }
}
