//! Producers that a region's earlier incarnations knew.

use meridian_storage::index::{Index, IndexError, ProducerState};
use meridian_types::{Incarnation, Lane, Origin, ProducerId};

/// What the newest of the region's earlier incarnations that knows a producer has of it. A partition keeps its shard's
/// number, so that replica is here where the sets of the two shards are alike.
///
/// # Errors
/// The index cannot be read.
pub fn past_producer(
    index: &Index,
    lane: Lane,
    id: ProducerId,
) -> Result<Option<(Origin, ProducerState)>, IndexError> {
    for incarnation in (1..lane.origin.incarnation.0).rev().map(Incarnation) {
        let origin = Origin { incarnation, ..lane.origin };
        if let Some(state) = index.producer(Lane { origin, ..lane }, id)? {
            return Ok(Some((origin, state)));
        }
    }
    Ok(None)
}
