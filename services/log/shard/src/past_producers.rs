//! Looks up producer state in a region's earlier incarnations.

use meridian_storage::index::{Index, IndexError, ProducerState};
use meridian_types::{Incarnation, Lane, Origin, ProducerId};

/// Looks up a producer's state from before a region restore, searching the newest earlier incarnation first.
///
/// Only this node's index is searched. A partition keeps its shard number across incarnations, so the index has the
/// state if the earlier shard and the current shard have the same replica set.
///
/// # Errors
/// Fails if the index cannot be read.
pub fn find_past_producer(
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
