//! Asks an origin region for the end offsets of a stream's lanes. Readers need these offsets to keep each key's events
//! in order after partitions are added: the offsets show whether a lane is idle or its mirror is lagging.
//!
//! The origin returns confirmed end offsets: if a batch has already been read in this region, the end offsets cover
//! every event that was acknowledged before that batch. A third region forwards the call if the origin is not directly
//! reachable. Readers never wait indefinitely for a response.
//!
//! This check protects the events that no partition barrier separates: those stored below feature level 14, and those
//! of publishers that keep the old partition count.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_types::{Cursor, Hlc, NodeId, Origin, ShardId, ShardRange, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::extents::extents_to_wire;
use crate::known_barriers::uses_barriers;
use crate::origin_ends_cache::{OriginLaneEnds, SharedOriginEnds};
use crate::reads::ReadRouter;
use crate::seals::collect_seals;

/// How long readers wait for an origin that does not answer. This exceeds the 10 s that a link needs to switch to a
/// relay.
const ORIGIN_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The shortest time between two lookups of one stream in one origin.
const MIN_LOOKUP_INTERVAL: Duration = Duration::from_millis(50);
const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long batches are delivered without being checked against the origin's lane end offsets, after a node of release
/// 0.2.0 responds. That release cannot report end offsets.
const LEGACY_NODE_LOOKUP_PAUSE_MS: u64 = 60 * 1000;

/// A node's response. `None` if the node runs release 0.2.0 or forwarded the call to one that does.
type OriginEndsReply = Option<v1::ReadOriginEndsResponse>;

impl ReadRouter {
    /// Starts the task that asks `origin` for the end offsets of the stream's lanes. The task repeats the lookup for as
    /// long as readers keep requesting it.
    pub fn spawn_origin_lookups(&self, stream: StreamId, origin: Origin, shared_ends: Arc<SharedOriginEnds>) {
        let reads = self.clone();
        tokio::spawn(async move {
            let lookup_loop = Box::pin(async {
                let mut preferred_node = None;
                loop {
                    let origin_lane_ends =
                        reads.look_up_origin_ends(stream, origin, &shared_ends, &mut preferred_node).await;
                    shared_ends.replace_and_notify(origin_lane_ends, Instant::now());
                    tokio::time::sleep(MIN_LOOKUP_INTERVAL).await;
                    if !shared_ends.should_look_up_again() {
                        return;
                    }
                }
            });
            tokio::select! {
                () = lookup_loop => {}
                () = reads.wait_until_draining() => {}
            }
        });
    }

    /// Asks other regions for the end offsets of `origin`'s lanes, retrying until a node responds or `ORIGIN_RESPONSE_TIMEOUT`
    /// expires. `preferred_node`, the node that responded last, is asked first.
    async fn look_up_origin_ends(
        &self,
        stream: StreamId,
        origin: Origin,
        shared_ends: &SharedOriginEnds,
        preferred_node: &mut Option<NodeId>,
    ) -> OriginLaneEnds {
        let (started, local_region) = (Instant::now(), self.shard_host().local_origin().region);
        let request = v1::ReadOriginEndsRequest {
            call: None,
            stream_id: stream.0,
            origin: Some(origin.into()),
            forwarded: false,
            outdated_partitions: 0,
        };
        loop {
            let required_hlc = shared_ends.begin_lookup();
            let nodes = match preferred_node.take() {
                Some(node) => vec![node],
                None => self.nodes_in(|region| region != local_region),
            };
            let reply = if origin == self.shard_host().local_origin() {
                let request = v1::ReadOriginEndsRequest { call: None, ..request };
                Box::pin(self.handle_origin_ends(request))
                    .await
                    .ok()
                    .map(|reply| (self.local_node().node, reply))
            } else {
                self.query_origin_ends_from_any(nodes, &request).await
            };
            match reply {
                Some((node, Some(response))) => {
                    if let Ok(end_offsets) = Cursor::from_bytes(&response.ends) {
                        *preferred_node = Some(node);
                        return OriginLaneEnds {
                            end_offsets,
                            deliverable_up_to_hlc: required_hlc.max(Hlc::at(Timestamp(response.time_ms))),
                        };
                    }
                }
                Some((_, None)) => {
                    let now = required_hlc.time().max(self.clock().now());
                    return OriginLaneEnds::with_unknown_offsets(
                        stream,
                        Hlc::at(Timestamp(now.0 + LEGACY_NODE_LOOKUP_PAUSE_MS)),
                    );
                }
                None => {}
            }
            let overview_state = self.overview_state();
            let outage_duration =
                overview_state.stall_tracker.lock().unreachable_for(origin.region, overview_state.now());
            if let Some(covered_hlc) = deliverable_hlc_after_timeout(
                required_hlc,
                self.clock().now(),
                started.elapsed(),
                outage_duration,
            ) {
                return self.fallback_origin_ends(stream, origin, covered_hlc, shared_ends);
            }
            tokio::time::sleep(LOOKUP_RETRY_INTERVAL).await;
        }
    }

    /// Returns the lane end offsets to assume while the origin region is unreachable. With these offsets, readers can
    /// deliver every batch that this node has from that region, even if the region's clock is ahead.
    fn fallback_origin_ends(
        &self,
        stream: StreamId,
        origin: Origin,
        covered_hlc: Hlc,
        shared_ends: &SharedOriginEnds,
    ) -> OriginLaneEnds {
        let state = self.catalog().state();
        let Some(region) = state.region(origin.region) else {
            return OriginLaneEnds::with_unknown_offsets(stream, covered_hlc);
        };
        let shards = state.shard_range(origin, state.stream(stream).and_then(|row| row.shard_set_shards));
        let shard_numbers = shards.into_iter().flat_map(|shards| shards.iter());
        let replicas = shard_numbers.filter_map(|no| self.shard_host().get(ShardId { origin, no }));
        let covered_hlc = replicas.map(|replica| replica.progress().applied_hlc).fold(covered_hlc, Hlc::max);
        let previous_ends = shared_ends.latest();
        if previous_ends.deliverable_up_to_hlc == Hlc::ZERO
            || previous_ends.end_offsets.lanes().next().is_some()
        {
            tracing::warn!(
                %stream,
                origin = %region.name,
                "a region is unreachable, so consumers no longer ask it for its remaining events. If \
                 partitions were added below feature level 14, or a Kafka producer kept the old partition \
                 count, a moved key's events may be delivered out of order"
            );
        }
        OriginLaneEnds::with_unknown_offsets(stream, covered_hlc)
    }

    /// Queries all nodes concurrently, so that dead nodes add no delay. Returns `None` if every call fails.
    pub(crate) async fn query_origin_ends_from_any(
        &self,
        nodes: Vec<NodeId>,
        request: &v1::ReadOriginEndsRequest,
    ) -> Option<(NodeId, OriginEndsReply)> {
        let mut pending_calls = FuturesUnordered::new();
        for node in nodes {
            pending_calls.push(async move { (node, self.peers().origin_ends(node, request).await) });
        }
        while let Some((node, response)) = pending_calls.next().await {
            match response {
                Ok(response) => return Some((node, response)),
                Err(error) => {
                    tracing::debug!(%node, ?error, "failed to get an origin region's end offsets from one of its nodes")
                }
            }
        }
        None
    }

    /// Answers another region's request for the end offsets of a stream's lanes, or forwards the request to the origin.
    ///
    /// # Errors
    /// NOT_READY: the origin is unreachable, or does not know the stream yet. NOT_LEADER: a shard has no confirmed
    /// leader.
    pub async fn handle_origin_ends(
        &self,
        mut request: v1::ReadOriginEndsRequest,
    ) -> Result<OriginEndsReply, ApiError> {
        let origin = meridian_wire::parse_origin(request.origin.as_ref())?;
        let stream = StreamId(request.stream_id);
        let not_ready_error = || {
            let message = format!(
                "this node cannot get the end offsets of stream {stream} from the origin region; use another node"
            );
            ApiError::new(Reason::NotReady, message)
        };
        if origin != self.shard_host().local_origin() {
            if request.forwarded || origin.region == self.shard_host().local_origin().region {
                return Err(not_ready_error());
            }
            request.forwarded = true;
            let nodes = self.nodes_in(|region| region == origin.region);
            return self
                .query_origin_ends_from_any(nodes, &request)
                .await
                .map(|(_, response)| response)
                .ok_or_else(not_ready_error);
        }
        let time_ms = self.clock().now().0;
        let stream_row = self.catalog().state().stream(stream).cloned().ok_or_else(not_ready_error)?;
        if request.outdated_partitions > 0 {
            // A seal for a count that this region does not know would stop its publishers.
            let partitions = stream_row.settings.partitions;
            if partitions <= request.outdated_partitions || !uses_barriers(self, &stream_row) {
                return Err(not_ready_error());
            }
            Box::pin(collect_seals(self, stream, partitions)).await.ok_or_else(not_ready_error)?;
        }
        let mut origin_shards = self.shards_of_stream(&stream_row);
        origin_shards.retain(|shard| shard.origin == origin);
        let catalog = self.catalog().state();
        let is_home_stream = catalog.homes().get(stream).is_some();
        if catalog.domain_of(stream).is_some() {
            // The stream may have partitions that this node does not know yet.
            let numbers = catalog
                .shard_range(origin, stream_row.shard_set_shards)
                .into_iter()
                .flat_map(ShardRange::iter);
            origin_shards.extend(numbers.map(|no| ShardId { origin, no }));
        }
        let mut extents = self.leader_confirmed_extents(stream, origin_shards).await?;
        // The shards can also store adopted lanes.
        extents.retain(|extent| extent.lane.origin == origin);
        let mut lane_ends = Cursor::start(stream);
        for extent in &extents {
            // If an open transaction blocks the lane, report an end offset just after the transaction's first event. A
            // reader then sees the transaction and can decide whether to wait.
            let lane_end_offset = self
                .transaction_blocking_offset(extent)
                .map_or(extent.end_offset, |first_open_offset| first_open_offset.plus(1));
            lane_ends.set(origin, extent.lane.partition, lane_end_offset);
        }
        let lanes = if is_home_stream { extents_to_wire(extents) } else { Vec::new() };
        Ok(Some(v1::ReadOriginEndsResponse { ends: lane_ends.to_bytes().into(), time_ms, lanes }))
    }
}

/// Returns the HLC up to which batches may be delivered although the lookup at the origin failed, or `None` if readers
/// must keep waiting. `wait_duration` is how long readers have waited, and `outage_duration` is how long the link has
/// been down.
///
/// Batches stored after the wait or the outage began are still delayed, because their arrival shows that the origin is
/// reachable again.
fn deliverable_hlc_after_timeout(
    required_hlc: Hlc,
    now: Timestamp,
    wait_duration: Duration,
    outage_duration: Duration,
) -> Option<Hlc> {
    let hlc_at_age = |time: Duration| {
        Hlc::at(Timestamp(now.0.saturating_sub(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))))
    };
    if outage_duration >= ORIGIN_RESPONSE_TIMEOUT && required_hlc <= hlc_at_age(outage_duration) {
        return Some(hlc_at_age(outage_duration));
    }
    (wait_duration >= ORIGIN_RESPONSE_TIMEOUT).then(|| required_hlc.max(hlc_at_age(wait_duration)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_wait_for_unreachable_origin_until_timeout() {
        let hlc_at = |seconds: u64| Hlc::at(Timestamp(seconds * 1000));
        let releasable_hlc = |required_hlc, wait_duration, outage_duration| {
            deliverable_hlc_after_timeout(
                hlc_at(required_hlc),
                Timestamp(100_000),
                Duration::from_secs(wait_duration),
                Duration::from_secs(outage_duration),
            )
        };
        assert_eq!(releasable_hlc(10, 29, 29), None);
        assert_eq!(releasable_hlc(10, 30, 0), Some(hlc_at(70)));
        assert_eq!(releasable_hlc(200, 30, 0), Some(hlc_at(200)), "the origin's clock is ahead");
        assert_eq!(releasable_hlc(10, 0, 60), Some(hlc_at(40)), "a new reader does not wait again");
        assert_eq!(releasable_hlc(50, 0, 60), None, "the origin has stored this batch during the outage");
    }
}
