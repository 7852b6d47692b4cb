//! Starts a new era of offsets in a shard that may have lost events.

use meridian_types::{Offset, ShardId, StreamId};

use super::error::{CatalogError, malformed_error};
use super::state::Catalog;

/// Raises by one the era of the shard's lanes, for all streams that exist now.
pub(super) fn raise_shard_era(catalog: &mut Catalog, shard: ShardId) -> Result<(), CatalogError> {
    if let Some(stream) = catalog.streams().find(|stream| catalog.highest_era_of(stream) >= Offset::MAX_ERA) {
        return Err(malformed_error(format!(
            "stream {} has used up its offsets in {} restores; copy it to a new stream, and delete it",
            stream.name,
            Offset::MAX_ERA
        )));
    }
    catalog.restores.record_shard_era(shard, StreamId(catalog.next_stream_id));
    Ok(())
}
