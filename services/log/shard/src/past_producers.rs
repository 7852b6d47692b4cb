//! Loads an idempotent producer's recent batches from the index, so that a shard's leader can detect retries. The
//! search covers the current lane, and the lanes written before a region was restored or a stream's home was moved.
//!
//! Only this node's index is searched. A partition keeps its shard number across incarnations, so the index has an
//! earlier incarnation's state if the two shards have the same replica set. For an earlier home's lane that this node
//! lacks, the caller fetches the state from another node.

use meridian_storage::index::{Index, IndexError, ProducerState};
use meridian_types::home::StreamHome;
use meridian_types::{Incarnation, Lane, Offset, Origin, ProducerId};

use crate::Replica;
use crate::producer_lookups::LaneProducerState;
use crate::producers::{EarlierHomeProducerState, has_later_batch};

/// Gives a leader the state that it needs to check a producer's next batch, unless it has that state already.
///
/// If `fetched` is `None`, returns the earlier homes' lanes that this node does not have up to their cuts. The caller must
/// look the producer up in those lanes, and call again with the results before it checks the batch.
///
/// # Errors
/// Fails if the index cannot be read.
pub(crate) fn load_producer_state(
    replica: &mut Replica,
    index: &Index,
    lane: Lane,
    id: ProducerId,
    home: Option<&StreamHome>,
    fetched: Option<&[LaneProducerState]>,
) -> Result<Vec<(Lane, Offset)>, IndexError> {
    let key @ (stream, partition, _) = (lane.stream, lane.partition, id);
    if replica.must_load_producer(stream, partition, id) {
        replica.load_producer(
            stream,
            partition,
            id,
            index.producer_state(lane, id)?,
            find_producer_in_past_incarnations(index, lane, id)?,
        );
    }
    if let Some(home) = home.filter(|home| home.term > 1)
        && let Some(producers) =
            replica.producers_mut().filter(|producers| producers.home_term(key) != home.term)
    {
        let mut newest: Option<(Origin, ProducerState)> = None;
        let mut missing = Vec::new();
        for origin in home.origins().into_iter().filter(|origin| *origin != lane.origin) {
            let (lane, cut) = (Lane { origin, ..lane }, home.ordered_end(partition, origin));
            let (is_complete, state) =
                match fetched.into_iter().flatten().find(|found| found.origin == origin) {
                    Some(found) => (found.is_complete, found.state.clone()),
                    None => {
                        // Read the end first, so that the state is at least as new.
                        let end = index.lane_state(lane)?.map_or(Offset::ZERO, |state| state.end_offset);
                        (end >= cut, index.producer_state(lane, id)?)
                    }
                };
            if !is_complete {
                missing.push((lane, cut));
            }
            if let Some(state) =
                state.filter(|state| newest.as_ref().is_none_or(|(_, other)| has_later_batch(state, other)))
            {
                newest = Some((origin, state));
            }
        }
        if fetched.is_none() && !missing.is_empty() {
            return Ok(missing);
        }
        let may_have_unseen_batches = newest.is_none() || !missing.is_empty() || home.was_moved_by_force();
        producers.load_earlier_home_state(
            key,
            EarlierHomeProducerState { term: home.term, state: newest, may_have_unseen_batches },
        );
    }
    Ok(Vec::new())
}

/// Looks up a producer's state from before a region restore, searching the newest earlier incarnation first.
///
/// # Errors
/// Fails if the index cannot be read.
pub fn find_producer_in_past_incarnations(
    index: &Index,
    lane: Lane,
    id: ProducerId,
) -> Result<Option<(Origin, ProducerState)>, IndexError> {
    for incarnation in (1..lane.origin.incarnation.0).rev().map(Incarnation) {
        let origin = Origin { incarnation, ..lane.origin };
        if let Some(state) = index.producer_state(Lane { origin, ..lane }, id)? {
            return Ok(Some((origin, state)));
        }
    }
    Ok(None)
}
