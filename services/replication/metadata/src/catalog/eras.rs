//! Starts a new era of offsets in a shard that may have lost events.

use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, Offset, Origin, Partition, ShardId, StreamId};

use super::error::{CatalogError, malformed_error};
use super::rows::StreamRow;
use super::state::Catalog;

/// Whether one of the stream's partitions has a lane in `shard`.
pub fn has_lane_in_shard(catalog: &Catalog, stream: &StreamRow, shard: ShardId) -> bool {
    catalog.shard_range(shard.origin, stream.shard_set_shards).is_some_and(|range| {
        (0..stream.settings.partitions).any(|no| range.shard_of(stream.id, Partition(no)) == shard.no)
    })
}

/// Describes data that prevents the shard from continuing in a new era. Segments, cuts and barriers can refer to lost
/// offsets, and readers stop waiting for those only when their origin ends.
pub fn obstacle_to_new_era(catalog: &Catalog, shard: ShardId) -> Option<String> {
    let homes = catalog.homes();
    if homes.domains().any(|domain| catalog.shards_of_domain(domain.tenant, shard.origin).contains(&shard)) {
        return Some("a tenant with `--survive region`".to_owned());
    }
    catalog.streams().find_map(|stream| {
        let has_events = has_lane_in_shard(catalog, stream, shard);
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

/// Raises by one the era of the shard's lanes, for all streams that exist now.
pub(super) fn raise_shard_era(catalog: &mut Catalog, shard: ShardId) -> Result<(), CatalogError> {
    check_next_era_exists(catalog)?;
    catalog.restores.record_shard_era(shard, StreamId(catalog.next_stream_id));
    Ok(())
}

/// Starts each lane of `next` one era above the same lane of `ended`, for all streams that exist now.
pub(super) fn continue_eras(catalog: &mut Catalog, ended: Origin, next: Origin) -> Result<(), CatalogError> {
    check_next_era_exists(catalog)?;
    let shards: Vec<ShardId> = catalog.shards_of(ended).collect();
    for shard in shards {
        let mut eras = catalog.restores.shard_eras.get(&shard).cloned().unwrap_or_default();
        eras.push(StreamId(catalog.next_stream_id));
        catalog.restores.shard_eras.insert_mut(ShardId { origin: next, ..shard }, eras);
    }
    Ok(())
}

fn check_next_era_exists(catalog: &Catalog) -> Result<(), CatalogError> {
    if let Some(stream) = catalog.streams().find(|stream| catalog.highest_era_of(stream) >= Offset::MAX_ERA) {
        return Err(malformed_error(format!(
            "stream {} has used up its offsets in {} restores; copy it to a new stream, and delete it",
            stream.name,
            Offset::MAX_ERA
        )));
    }
    Ok(())
}
