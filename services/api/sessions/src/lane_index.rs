//! Looks up offsets and producers for a protocol session, such as a Kafka client's. A lookup covers one lane, or a
//! partition's lanes combined into one (a *view*). Any node in the region that stores the lane can answer.

use std::collections::{BTreeMap, BTreeSet};

use meridian_reads::lane_index::query_local_lane_index;
use meridian_sequencer::StreamOrder;
use meridian_types::{Cursor, Lane, Offset, Timestamp};
use meridian_wire::{ApiError, Reason, v1};

use crate::home_view::{earliest_stream_offset, stored_lanes};
use crate::ordered_reads::earliest_ordered_offset;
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
        if let Some(order) = self.order_if_ordered_stream(lane) {
            let (decided, mut events) = (order.decided_order().await?, BTreeMap::new());
            for (origin, _) in decided.end_cut.offsets_by_origin() {
                let response = self.query_lane_index(Lane { origin, ..lane }, request.clone()).await?;
                events.extend(response.at.map(|offset| (origin, Offset(offset))));
            }
            return earliest_ordered_offset(&order, lane.partition, &events).await;
        }
        let Some(home) = self.home_if_home_stream(lane)? else {
            return Ok(self.query_lane_index(lane, request).await?.at.map(Offset));
        };
        let mut positions = Vec::new();
        for stored in stored_lanes(&home, lane) {
            positions.push((stored, self.query_lane_index(stored, request.clone()).await?.at.map(Offset)));
        }
        Ok(earliest_stream_offset(&home, positions))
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
        if let Some(order) = self.order_if_ordered_stream(lane) {
            let own_lane = Lane { origin: self.0.read_call.gateway().shard_host().local_origin(), ..lane };
            let mut producers = self.query_lane_index(own_lane, request).await?.producers;
            // Report each open transaction as starting at the end of the decided order, because its events will be
            // ordered after that point.
            let end = order.decided_order().await?.end_cut.stream_offset(lane.partition);
            producers
                .iter_mut()
                .filter_map(|producer| producer.transaction_start.as_mut())
                .for_each(|offset| *offset = end.0);
            return Ok(producers);
        }
        let Some(home) = self.home_if_home_stream(lane)? else {
            return Ok(self.query_lane_index(lane, request).await?.producers);
        };
        let mut producers =
            self.query_lane_index(Lane { origin: home.origin, ..lane }, request).await?.producers;
        for offset in producers.iter_mut().filter_map(|producer| producer.transaction_start.as_mut()) {
            *offset = home.stream_offset(lane.partition, home.origin, Offset(*offset)).unwrap_or_default().0;
        }
        Ok(producers)
    }

    /// Converts `offset` in an ordered stream's combined lane `view` to a position in the stored lanes.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND, NOT_READY.
    pub async fn ordered_stream_cursor(&self, view: Lane, offset: Offset) -> Result<Cursor, ApiError> {
        let (positions, mut cursor) = (
            self.require_stream_order(view)?.lane_offsets_at(view.partition, offset).await?,
            Cursor::start(view.stream),
        );
        positions
            .lane_offsets()
            .for_each(|(origin, partition, position)| cursor.set(origin, partition, position));
        Ok(cursor)
    }

    /// Converts `cursor`, a position in an ordered stream's stored lanes, to the next offset to read in the combined
    /// lane `view`.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND, NOT_READY.
    pub async fn first_unread_offset(&self, view: Lane, cursor: &Cursor) -> Result<Offset, ApiError> {
        self.require_stream_order(view)?
            .first_unread_offset(view.partition, |origin| cursor.next(origin, view.partition))
            .await
    }

    /// Returns the stream offset of an ordered stream's event, or `None` if this node does not know it now.
    pub async fn offset_in_ordered_stream(&self, lane: Lane, offset: Offset) -> Option<Offset> {
        earliest_ordered_offset(
            &self.require_stream_order(lane).ok()?,
            lane.partition,
            &[(lane.origin, offset)].into(),
        )
        .await
        .ok()?
    }

    fn require_stream_order(&self, lane: Lane) -> Result<StreamOrder, ApiError> {
        let order = self.0.read_call.gateway().sequencer().order_of(lane.stream);
        order.ok_or_else(|| {
            ApiError::new(Reason::StreamNotFound, format!("stream {} was deleted", lane.stream))
        })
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
            let query_local = |_| query_local_lane_index(reads, lane, request);
            let query_remote = |node, _| async move {
                Ok((reads.peers().query_lane_index(node, lane, request).await?, BTreeSet::new()))
            };
            reads
                .gather_from_all_shards([shard], query_local, query_remote)
                .await?
                .pop()
                .ok_or_else(|| reads.shard_unreachable_error(shard))
        };
        index_lookup.await.map_err(|error| self.0.describe_call.record_rejection(error))
    }
}
