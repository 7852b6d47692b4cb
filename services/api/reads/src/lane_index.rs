//! Looks up what the index knows about one lane: where a timestamp begins, and which producers wrote to it.
//!
//! In: a lane. Out: the answer of a node of this region that holds it. Must never read events.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{Lane, Offset, ProducerId, Timestamp};
use meridian_wire::{ApiError, v1};

use super::guest::Guest;
use crate::gateway::Gateway;
use crate::region::own_replicas::blocking;

/// Most producers listed for a lane, besides those with an open transaction.
const PRODUCERS_LISTED: usize = 1000;

impl Guest {
    /// A lower bound for the first batch with a timestamp of at least `time`, or without `time` for the batch with the highest
    /// timestamp. It is exact unless such a batch was dropped. None: there never was one.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND, PERMISSION_DENIED, NOT_READY, SHARD_UNREACHABLE, DAMAGED.
    pub async fn offset_at(&self, lane: Lane, time: Option<Timestamp>) -> Result<Option<Offset>, ApiError> {
        let request = v1::ReadLaneIndexRequest { time_ms: time.map(|time| time.0), ..Default::default() };
        Ok(self.lane_index(lane, request).await?.at.map(Offset))
    }

    /// The idempotent and transactional producers of a lane, for a guest that may publish to it or read it.
    ///
    /// # Errors
    /// As [`Guest::offset_at`].
    pub async fn producers(&self, lane: Lane) -> Result<Vec<v1::LaneProducer>, ApiError> {
        if !self.may_publish(lane.stream) {
            self.0.reads.stream(lane.stream).map_err(|error| self.0.reads.refused(error))?;
        }
        let request = v1::ReadLaneIndexRequest { with_producers: true, ..Default::default() };
        Ok(self.lane_index(lane, request).await?.producers)
    }

    async fn lane_index(
        &self,
        lane: Lane,
        request: v1::ReadLaneIndexRequest,
    ) -> Result<v1::ReadLaneIndexResponse, ApiError> {
        let request = &request;
        let found = async {
            let gateway = self.0.looks.begin()?;
            self.0.looks.stream(lane.stream)?;
            gateway.check_ready()?;
            let shard = gateway.shard_of(lane).ok_or_else(|| gateway.not_ready())?;
            let here = |_| gateway.lane_index_here(lane, request);
            let there = |node, _| async move {
                Ok((gateway.peers().lane_index(node, lane, request).await?, BTreeSet::new()))
            };
            gateway
                .gather_all([shard], here, there)
                .await?
                .pop()
                .ok_or_else(|| gateway.shard_unreachable(shard))
        };
        found.await.map_err(|error| self.0.looks.refused(error))
    }
}

impl Gateway {
    /// Answers from this node's replica.
    pub(crate) async fn lane_index_here(
        &self,
        lane: Lane,
        request: &v1::ReadLaneIndexRequest,
    ) -> Result<v1::ReadLaneIndexResponse, ApiError> {
        let (reader, time, with_producers) = (self.host().reader(), request.time_ms, request.with_producers);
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
}
