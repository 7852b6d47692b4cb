//! Advances compaction horizons, unless the state from which the coordinator chose them has changed.

use std::sync::Arc;

use meridian_types::{RegionId, ShardNo, StreamId, Timestamp};
use meridian_wire::v1;

use super::compaction::{CompactionHorizon, HorizonPosition};
use super::error::malformed_error;
use super::fields::parse_cursor;
use super::reply::{CommandOutcome, Reply};
use super::state::Catalog;

/// Returns the state on which a stream's next horizon depends. `None` if the stream is not compacted, or during a move,
/// a restore or an order reset.
pub fn horizon_precondition(catalog: &Catalog, stream: StreamId) -> Option<v1::CatalogHorizonPrecondition> {
    catalog.compaction_policy(stream)?;
    let (row, home) = (catalog.stream(stream)?, catalog.homes.home_of_any_stream(stream));
    if home.is_some_and(|home| home.pending_move.is_some())
        || catalog.domain_of(stream).is_some_and(|domain| domain.pending_move.is_some())
        || catalog.is_restoring(stream)
        || catalog.moves.is_copying(stream)
        || catalog.restores.order_resets(stream).iter().any(|reset| reset.is_pending)
    {
        return None;
    }
    let first_shard = ShardNo(row.shard_set_shards.map_or(0, |shards| shards.first));
    let stores_stream = |region: RegionId| catalog.may_store_shard(region, first_shard);
    let regions = catalog.event_storing_regions().filter(|region| stores_stream(region.id));
    Some(v1::CatalogHorizonPrecondition {
        generation: catalog.compaction_horizon(stream).map_or(0, |horizon| horizon.generation),
        stream_version: row.version,
        home_term: home.map_or(0, |home| home.term.into()),
        home_revision: home.map_or(0, |home| home.revision),
        regions: regions.map(|region| region.origin().into()).collect(),
        nodes: catalog.nodes().filter(|node| stores_stream(node.region)).map(|node| node.id.0).collect(),
        restore_revision: catalog.restores.of_stream(stream).map_or(0, |restore| restore.revision),
        last_shard_restore: catalog.restores.last_shard_restore(),
        order_reset_revision: catalog.restores.order_reset_revision(stream),
    })
}

pub(super) fn advance_horizons(
    catalog: &mut Catalog,
    command: v1::CatalogAdvanceHorizons,
    at: Timestamp,
) -> Reply {
    let (mut horizons, mut tiers) = (catalog.compaction_horizons.clone(), catalog.tiers.clone());
    for advance in command.streams {
        let cursor = parse_cursor(&advance.compact_before)?;
        let is_current = advance.precondition.is_some()
            && advance.precondition == horizon_precondition(catalog, cursor.stream);
        let Some(row) = catalog.stream(cursor.stream).filter(|_| is_current) else { continue };
        for (lane, _) in cursor.lanes() {
            if lane.partition.0 >= row.settings.partitions || catalog.shard_of(lane).is_none() {
                return Err(malformed_error(format!("stream {} has no lane {lane}", row.name)));
            }
        }
        let mut horizon =
            catalog.compaction_horizon(row.id).cloned().unwrap_or_else(|| CompactionHorizon::start(row.id));
        if advance.fences_tiers {
            if catalog.tiers.region_blocking_purge(row.id, horizon.generation).is_some() {
                continue;
            }
            for tier in catalog.tiers.of_stream(row.id).filter(|tier| !tier.is_erasing) {
                if let Some(tier) =
                    tiers.regions.get_mut(&tier.region).and_then(|region| region.streams.get_mut(&row.id))
                {
                    Arc::make_mut(tier).version += 1;
                }
            }
        }
        let newest_event_time = Timestamp(advance.newest_event_ms);
        let position =
            HorizonPosition { generation: horizon.generation + 1, cursor, reached_at: at, newest_event_time };
        let is_blocked = horizon
            .pending_purge
            .as_ref()
            .is_some_and(|purge| catalog.tiers.region_blocking_purge(row.id, purge.generation).is_some());
        if horizon.advance(&position, advance.purges && !is_blocked) {
            horizons.insert_mut(row.id, horizon);
        }
    }
    (catalog.compaction_horizons, catalog.tiers) = (horizons, tiers);
    Ok(CommandOutcome::HorizonsAdvanced)
}
