//! Queries a lane's index for the offset of a timestamp and for the lane's producers.
//!
//! A node of this region that stores the lane responds, without reading any events.

use std::collections::BTreeMap;

use meridian_types::{Lane, Offset, ProducerId, Timestamp};
use meridian_wire::{ApiError, v1};

use crate::own_replicas::blocking;
use crate::reads::Reads;

/// Maximum number of producers listed for a lane, excluding those with an open transaction.
const PRODUCERS_LISTED: usize = 1000;

/// Queries the index of this node's replica.
pub async fn lane_index_here(
    reads: &Reads,
    lane: Lane,
    request: &v1::ReadLaneIndexRequest,
) -> Result<v1::ReadLaneIndexResponse, ApiError> {
    let (reader, time, with_producers) = (reads.host().reader(), request.time_ms, request.with_producers);
    blocking(move || {
        let Some(state) = reader.lane(lane)? else { return Ok(v1::ReadLaneIndexResponse::default()) };
        let at = reader.offset_at(lane, time.map_or(state.max_timestamp, Timestamp))?;
        let mut producers = Vec::new();
        if with_producers {
            let open = reader.open_transactions()?.into_iter().filter(|(of, _)| *of == lane);
            let open: BTreeMap<ProducerId, Offset> =
                open.map(|(_, open)| (open.producer, open.first)).collect();
            let mut states: BTreeMap<_, _> =
                reader.producers(lane, ProducerId(0), PRODUCERS_LISTED)?.into_iter().collect();
            for id in open.keys() {
                states.extend(reader.producers(lane, *id, 1)?);
            }
            producers.extend(states.into_iter().map(|(id, state)| v1::LaneProducer {
                id: id.0,
                epoch: state.epoch.0.into(),
                last_sequence: state.batches.last().map(|batch| batch.last_sequence),
                last_stored_ms: state.batches.last().map(|batch| batch.hlc.time().0),
                transaction_start: open.get(&id).map(|first| first.0),
            }));
        }
        Ok(v1::ReadLaneIndexResponse { at: at.map(|at| at.0), producers })
    })
    .await
}
