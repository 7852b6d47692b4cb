//! Applies one stream's horizon to the lanes on this node, and records the progress.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_gateway::Gateway;
use meridian_metadata::catalog::{Catalog, CompactionHorizon};
use meridian_reads::compaction_progress::LaneProgress;
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::reads::ReadRouter;
use meridian_shard::{LaneCompaction, LogReader, ReadError};
use meridian_types::Offset;
use meridian_types::home::ORDER_PARTITION;
use meridian_wire::ApiError;

use crate::key_table::KeyTableBudget;
use crate::lane_scan::select_survivors;
use crate::pass_error::PassError;
use crate::quarantined_tail::plan_tail_erasure;
use crate::reference::{
    LocalLane, find_references, has_history_of_region, keep_local_tombstones, remove_diverged_events,
    without_lost_events,
};
use crate::selection::LaneHorizon;

/// Each lane ends before its quarantined tail. `catalog` must be at least as new as `horizon`.
pub(crate) fn lane_horizons(
    catalog: &Catalog,
    horizon: &CompactionHorizon,
) -> impl Iterator<Item = LaneHorizon> {
    let lanes = horizon
        .compact_before
        .lanes()
        .filter(|(lane, offset)| *offset > Offset::ZERO && lane.partition != ORDER_PARTITION);
    lanes.map(|(lane, offset)| {
        let compact_before =
            catalog.homes().quarantined_tail_start(lane).map_or(offset, |start| start.min(offset));
        let purge_before = horizon.purge_before.next(lane.origin, lane.partition).min(compact_before);
        LaneHorizon { lane, compact_before, purge_before, is_local: false }
    })
}

/// Returns the local lanes, sorted. Gives each a progress row, so that the pass notices if a repair clears it.
fn prepare_local_lanes(
    reader: &LogReader,
    catalog: &Catalog,
    stream: &CompactionHorizon,
) -> Result<Vec<LocalLane>, ReadError> {
    let mut lanes = Vec::new();
    for horizon in lane_horizons(catalog, stream) {
        let Some(state) = reader.lane_state(horizon.lane)? else { continue };
        let progress = LaneProgress::load(reader, horizon.lane)?;
        if progress == LaneProgress::default() {
            progress.store(reader, horizon.lane)?;
        }
        let end = horizon.compact_before.min(state.end_offset);
        let tail_end =
            stream.compact_before.next(horizon.lane.origin, horizon.lane.partition).min(state.end_offset);
        let purge_end = horizon.purge_before.min(end);
        lanes.push(LocalLane {
            horizon,
            shard: state.shard,
            end,
            tail_end,
            has_frames: state.start_offset < end,
            is_finished: progress.has_reached(stream.generation, tail_end),
            is_stale: !progress.has_reached(stream.purge_generation, purge_end)
                && reader.first_stored_offset(horizon.lane, &state)? < purge_end,
        });
    }
    lanes.sort_unstable_by_key(|local| local.horizon.lane);
    Ok(lanes)
}

/// Compacts the local lanes that have not reached the horizon, if there are any.
pub(crate) async fn compact_stream(
    gateway: &Gateway,
    key_table: &KeyTableBudget,
    horizon: &CompactionHorizon,
) -> Result<(), PassError> {
    let catalog = gateway.catalog().state();
    if lanes_of_next_pass(gateway, catalog.clone(), horizon).await?.is_empty() {
        return Ok(());
    }
    let horizon = Box::pin(without_lost_events(gateway, horizon)).await?;
    // The first pass may only bring stale lanes up to date.
    for _ in 0..2 {
        let lanes = lanes_of_next_pass(gateway, catalog.clone(), &horizon).await?;
        if !lanes.is_empty() {
            Box::pin(run_pass(gateway, key_table, &catalog, &horizon, lanes)).await?;
        }
    }
    Ok(())
}

/// Returns the stale lanes, or else the unfinished ones.
async fn lanes_of_next_pass(
    gateway: &Gateway,
    catalog: Arc<Catalog>,
    horizon: &CompactionHorizon,
) -> Result<Vec<LocalLane>, ApiError> {
    let (reader, horizon) = (gateway.shard_host().reader(), horizon.clone());
    let mut lanes = run_blocking(move || prepare_local_lanes(&reader, &catalog, &horizon)).await?;
    let has_stale_lanes = lanes.iter().any(|local| local.is_stale);
    lanes.retain(|local| if has_stale_lanes { local.is_stale } else { !local.is_finished });
    Ok(lanes)
}

async fn run_pass(
    gateway: &Gateway,
    key_table: &KeyTableBudget,
    catalog: &Catalog,
    horizon: &CompactionHorizon,
    lanes: Vec<LocalLane>,
) -> Result<(), PassError> {
    let (reads, is_stale) = (gateway.reads(), lanes.iter().any(|local| local.is_stale));
    let (mut targets, mut skipped, mut tails) = (Vec::new(), Vec::new(), Vec::new());
    for local in &lanes {
        let (lane, tail) = (local.horizon.lane, local.end..local.tail_end);
        if !can_compact(reads, local).await? {
            skipped.push(lane);
            continue;
        }
        if local.has_frames {
            targets.push(*local);
        }
        if !tail.is_empty() {
            let (reader, newest) = (reads.shard_host().reader(), horizon.newest_event_time);
            tails.extend(run_blocking(move || plan_tail_erasure(&reader, lane, tail, newest)).await?);
        }
    }
    let references =
        if is_stale { find_references(gateway, horizon, &targets).await? } else { BTreeMap::new() };
    let horizons = lane_horizons(catalog, horizon).map(|lane| LaneHorizon {
        // A stale lane's transactions may still need their markers.
        purge_before: if is_stale { Offset::ZERO } else { lane.purge_before },
        is_local: targets.binary_search_by_key(&lane.lane, |local| local.horizon.lane).is_ok(),
        ..lane
    });
    let horizons: Vec<_> = horizons.collect();
    let mut selection = select_survivors(gateway, key_table, horizon, horizons, &references).await?;
    for local in targets.iter().filter(|local| is_former_replica(reads, local)) {
        if let Some(compaction) = selection.lanes.iter_mut().find(|other| other.lane == local.horizon.lane) {
            Box::pin(remove_diverged_events(reads, local, compaction)).await?;
        }
    }
    if !references.is_empty() {
        // A reference has purged tombstones that this node needs until the values before them are gone.
        let (mut first_step, mut has_untouched_events) = (selection.lanes.clone(), false);
        for compaction in &mut first_step {
            if references.contains_key(&compaction.lane) {
                has_untouched_events |= keep_local_tombstones(reads, compaction).await?;
            }
        }
        remove_events(reads, first_step).await?;
        if has_untouched_events {
            selection.lanes.clear();
        }
    }
    remove_events(reads, selection.lanes).await?;
    if !tails.is_empty() {
        remove_events(reads, tails).await?;
    }
    let has_purged = !is_stale && !selection.has_deferred_tombstones;
    let generation = if has_purged { horizon.generation } else { horizon.purge_generation };
    // If the stream has moved meanwhile, its new copy still needs a pass.
    let (reader, copy) =
        (reads.shard_host().reader().stored(), catalog.active_generation(horizon.compact_before.stream));
    run_blocking(move || {
        for LocalLane { horizon, tail_end, .. } in lanes {
            let stored = copy.stored_lane(horizon.lane);
            if reader.compaction_progress(stored)?.is_some() {
                let is_skipped = skipped.contains(&horizon.lane);
                LaneProgress { generation, compacted_before: tail_end, is_skipped }.store(&reader, stored)?;
            }
        }
        Ok(())
    })
    .await?;
    reads.metrics().log_compaction_runs.inc();
    if selection.has_deferred_tombstones { Err(PassError::DeferredTombstones) } else { Ok(()) }
}

fn is_former_replica(reads: &ReadRouter, local: &LocalLane) -> bool {
    let node = reads.local_node().node;
    reads
        .region()
        .placement()
        .shard(local.shard)
        .is_some_and(|row| !row.members.contains(&node) && row.learner != Some(node))
}

/// Returns whether the region's reads decide a local lane's survivors. Fails while a current replica is not ready.
async fn can_compact(reads: &ReadRouter, local: &LocalLane) -> Result<bool, PassError> {
    let lane = local.horizon.lane;
    if is_former_replica(reads, local) {
        // A new era follows a repair or a restore, which has published the diverged events again or given them up.
        if local.end.era() < local.horizon.compact_before.era() || has_history_of_region(reads, local).await?
        {
            return Ok(true);
        }
        tracing::warn!(%lane, "log compaction skips a former replica that may have the only copy of diverged events; replace the node to erase them");
        Ok(false)
    } else if !reads.region().serves_reads(local.shard) {
        Err(PassError::NotServing(lane))
    } else if local.end < local.horizon.compact_before {
        Err(PassError::ShortLane(lane, local.end))
    } else {
        Ok(true)
    }
}

async fn remove_events(reads: &ReadRouter, lanes: Vec<LaneCompaction>) -> Result<(), PassError> {
    let report = reads.shard_host().compact_lanes(lanes).await?;
    reads.metrics().log_compaction_removed_bytes.inc_by(report.removed_bytes);
    Ok(())
}
