//! Enforces data residency for dead letters: a restricted stream's events must not reach other regions through its
//! dead-letter stream.

use meridian_metadata::catalog::{ShardSetMembership, StreamRow};
use meridian_reads::context::NodeContext;
use meridian_reads::residency::stores_stream;
use meridian_types::listed;
use meridian_wire::{ApiError, Reason};

/// Checks that this region may copy events of `source` to `dead_letters`.
///
/// # Errors
/// PLACEMENT_REFUSED if this region does not store `dead_letters`, or if `dead_letters` can reach a region that does
/// not store `source`.
pub(crate) fn check_dead_letter_regions(
    node: &NodeContext,
    source: &StreamRow,
    dead_letters: &StreamRow,
) -> Result<(), ApiError> {
    node.check_stores_stream(dead_letters)?;
    let catalog = node.catalog().state();
    let members_of = |stream| catalog.shard_set_of(stream).and_then(|set| set.regions.as_ref());
    // An unrestricted dead-letter stream never counts as contained in the source's regions, because it also reaches
    // regions that are added later.
    let is_contained = members_of(dead_letters).is_some_and(|members| {
        catalog.event_storing_regions().all(|region| {
            !members.get(&region.id).copied().is_some_and(ShardSetMembership::may_store_events)
                || stores_stream(&catalog, region.id, source)
        })
    });
    if members_of(source).is_none() || is_contained {
        return Ok(());
    }
    let message = format!(
        "cannot use {0} as the dead-letter stream: stream {1} is restricted to {2}, but {0} is not. Restrict {0} to \
         those regions, or name a stream that does not exist yet",
        dead_letters.name,
        source.name,
        listed(catalog.regions_of(source))
    );
    Err(ApiError::new(Reason::PlacementRefused, message))
}
