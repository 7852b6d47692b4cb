//! Starts a new era of offsets in a shard that may have lost events.

use meridian_types::{Offset, Origin, ShardId, StreamId};

use super::error::{CatalogError, malformed_error};
use super::state::Catalog;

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
