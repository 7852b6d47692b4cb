//! Looks up offsets and producers for a protocol session, such as a Kafka client's. A lookup covers one lane, or a
//! partition's lanes combined into one (a *view*). Any node in the region that stores the lane can answer.

use std::collections::{BTreeMap, BTreeSet};

use meridian_reads::lane_index::query_lane_index;
use meridian_types::home::StreamHome;
use meridian_types::{Lane, Offset, Timestamp};
use meridian_wire::{ApiError, v1};

use crate::session::ProtocolSession;

impl ProtocolSession {
    /// Returns the offset of the first batch with a timestamp of at least `time`. If `time` is `None`, finds the batch
    /// with the highest timestamp instead.
    ///
    /// If that batch was deleted, the result is only a lower bound. `None` if the lane never had such a batch.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND, PERMISSION_DENIED, NOT_READY, SHARD_UNREACHABLE, DAMAGED.
    pub async fn offset_for_time(
        &self,
        lane: Lane,
        time: Option<Timestamp>,
    ) -> Result<Option<Offset>, ApiError> {
        let request = v1::ReadLaneIndexRequest { time_ms: time.map(|time| time.0), ..Default::default() };
        if !StreamHome::is_view_origin(lane.origin) {
            return Ok(self.query_lane_index(lane, request).await?.at.map(Offset));
        }
        let (order, mut events) = (self.view_order(lane).await?, BTreeMap::new());
        for origin in order.origins() {
            let response = self.query_lane_index(Lane { origin, ..lane }, request.clone()).await?;
            events.extend(response.at.map(|offset| (origin, Offset(offset))));
        }
        order.earliest_offset(lane.partition, &events).await
    }

    /// Returns the idempotent and transactional producers of a lane. Requires permission to publish to the lane or read
    /// it.
    ///
    /// # Errors
    /// As [`ProtocolSession::offset_for_time`].
    pub async fn producers(&self, lane: Lane) -> Result<Vec<v1::LaneProducer>, ApiError> {
        if !self.can_publish(lane.stream) {
            self.0
                .read_call
                .authorized_stream(lane.stream)
                .map_err(|error| self.0.read_call.record_rejection(error))?;
        }
        let request = v1::ReadLaneIndexRequest { with_producers: true, ..Default::default() };
        if !StreamHome::is_view_origin(lane.origin) {
            return Ok(self.query_lane_index(lane, request).await?.producers);
        }
        let order = self.view_order(lane).await?;
        let (origin, end) = (order.writer(), order.bounds(lane.partition, &BTreeMap::new()).end);
        let mut producers = self.query_lane_index(Lane { origin, ..lane }, request).await?.producers;
        for producer in &mut producers {
            if let Some(start) = &mut producer.transaction_start {
                // An ordered stream's open transactions will be ordered after its current end.
                let event = BTreeMap::from([(origin, Offset(*start))]);
                *start = order.earliest_offset(lane.partition, &event).await?.unwrap_or(end).0;
            }
        }
        Ok(producers)
    }

    async fn query_lane_index(
        &self,
        lane: Lane,
        request: v1::ReadLaneIndexRequest,
    ) -> Result<v1::ReadLaneIndexResponse, ApiError> {
        let request = &request;
        let index_lookup = async {
            let gateway = self.0.describe_call.authenticated_gateway()?;
            let reads = gateway.reads();
            self.0.describe_call.authorized_stream(lane.stream)?;
            reads.check_ready()?;
            let shard = reads.shard_of(lane).ok_or_else(|| reads.not_ready_error())?;
            if request.with_producers && lane.origin == reads.shard_host().local_origin() {
                // A batch is acknowledged before it is indexed, so wait for the leader's index.
                reads.leader_confirmed_extents(lane.stream, BTreeSet::from([shard])).await?;
            }
            Box::pin(query_lane_index(reads, lane, request)).await
        };
        index_lookup.await.map_err(|error| self.0.describe_call.record_rejection(error))
    }
}
