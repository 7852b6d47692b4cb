//! Queries a lane's index for the offset that corresponds to a timestamp, and for the lane's producers.
//!
//! A node of this region that stores the lane answers the query from its index, without reading any events.

use std::collections::BTreeMap;

use meridian_types::{Lane, Offset, ProducerId, Timestamp};
use meridian_wire::{ApiError, v1};

use crate::local_replicas::run_blocking;
use crate::reads::ReadRouter;

/// Maximum number of producers listed for a lane, excluding those with an open transaction.
const MAX_LISTED_PRODUCERS: usize = 1000;

/// Queries the index of this node's replica.
pub async fn query_local_lane_index(
    reads: &ReadRouter,
    lane: Lane,
    request: &v1::ReadLaneIndexRequest,
) -> Result<v1::ReadLaneIndexResponse, ApiError> {
    let (reader, time, with_producers) =
        (reads.shard_host().reader(), request.time_ms, request.with_producers);
    run_blocking(move || {
        let Some(state) = reader.lane_state(lane)? else { return Ok(v1::ReadLaneIndexResponse::default()) };
        let offset = reader.offset_at_time(lane, time.map_or(state.max_timestamp, Timestamp))?;
        let mut producers = Vec::new();
        if with_producers {
            let open_transactions =
                reader.open_transactions()?.into_iter().filter(|(open_lane, _)| *open_lane == lane);
            let open_transactions: BTreeMap<ProducerId, Offset> = open_transactions
                .map(|(_, transaction)| (transaction.producer, transaction.first_offset))
                .collect();
            let mut producer_states: BTreeMap<_, _> =
                reader.list_producers(lane, ProducerId(0), MAX_LISTED_PRODUCERS)?.into_iter().collect();
            for id in open_transactions.keys() {
                producer_states.extend(reader.list_producers(lane, *id, 1)?);
            }
            producers.extend(producer_states.into_iter().map(|(id, state)| v1::LaneProducer {
                id: id.0,
                epoch: state.epoch.0.into(),
                last_sequence: state.batches.last().map(|batch| batch.last_sequence),
                last_stored_ms: state.batches.last().map(|batch| batch.hlc.time().0),
                transaction_start: open_transactions.get(&id).map(|first_offset| first_offset.0),
            }));
        }
        Ok(v1::ReadLaneIndexResponse { at: offset.map(|offset| offset.0), producers })
    })
    .await
}
