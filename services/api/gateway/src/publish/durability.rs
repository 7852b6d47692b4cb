//! Determines how many regions must store an event before it is acknowledged, and waits for them.
//!
//! A stored event is never rolled back. After the deadline, the response reports how many regions are missing,
//! except in a failover domain or with [`OnRegionsTimeout::Fail`], where the request fails.

use meridian_metadata::catalog::{ShardSetMembership, StreamRow};
use meridian_mirror::{DurabilityWaiter, HistoryLimit};
use meridian_shard::PublishAck;
use meridian_types::settings::{OnRegionsTimeout, Setting as _};
use meridian_types::{Hlc, Lane, Offset, RegionId, Seq, ShardId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::publish::batch::deadline_from_timeout;
use crate::publish::evicted_durability::await_evicted_event;
use meridian_reads::confirmation::{Unconfirmed, confirm_batch, needs_confirmation};
use meridian_reads::generations::{ReadGeneration, moved_error};
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::residency::first_shard_in_range;
use meridian_reads::routed_read::query_lane_replica;

/// The position of a frame in a shard that this region writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FramePosition {
    pub shard: ShardId,
    pub seq: Seq,
    /// The shard's era at the acknowledgement, if known. In a later era, `seq` may be another frame's.
    pub shard_era: Option<u32>,
    /// The frame's tenant and HLC, which determine whether a region that was added with `--from` skips the frame. With
    /// `None`, no region skips it.
    pub tenant_and_hlc: Option<(TenantId, Hlc)>,
}

struct OneshotDurabilityWaiter(oneshot::Sender<()>);

impl DurabilityWaiter for OneshotDurabilityWaiter {
    fn is_waiting(&self) -> bool {
        !self.0.is_closed()
    }

    fn notify(self: Box<Self>) {
        // Ignore a send error, because the waiter may just have timed out.
        let _ = self.0.send(());
    }
}

fn api_error(reason: Reason, message: impl Into<String>) -> ApiError {
    ApiError::new(reason, message)
}

impl Gateway {
    /// Returns how many regions, including the local region, must store a publish to this stream.
    ///
    /// # Errors
    /// INVALID_ARGUMENT if `durability` is malformed. DURABILITY_UNAVAILABLE if the stream has too few regions. An
    /// unsupported durability is never ignored.
    pub fn required_regions(
        &self,
        durability: Option<&v1::Durability>,
        row: &StreamRow,
    ) -> Result<u32, ApiError> {
        let requested_region_count = durability.map_or(Ok(1), requested_region_count)?;
        self.check_region_count(requested_region_count, row)?;
        // The setting can count regions that only the target of a move has.
        if row.settings.min_regions > 1
            && self.catalog().state().moves().get(row.id).is_some()
            && let Err(error) = self.check_region_count(row.settings.min_regions, row)
            && error.reason == Reason::NotLeader
        {
            return Err(error);
        }
        Ok(requested_region_count.max(row.settings.min_regions))
    }

    /// Checks that this region and the other active regions of the stream number at least `requested_count`.
    fn check_region_count(&self, requested_count: u32, row: &StreamRow) -> Result<(), ApiError> {
        if requested_count <= 1 {
            return Ok(());
        }
        let (state, local_region) = (self.catalog().state(), self.shard_host().local_origin().region);
        let other_regions = state.active_regions().filter(|region| {
            region.id != local_region
                && state.shard_set_membership(region.id, first_shard_in_range(row.shard_set_shards))
                    == Some(ShardSetMembership::Active)
                && state.nodes().any(|node| node.region == region.id)
        });
        let region_count = 1 + other_regions.count();
        if requested_count as usize > region_count {
            let joining = state.active_regions().filter(|region| state.is_joining_stream(row.id, region.id));
            if requested_count as usize <= region_count + joining.count() {
                return Err(moved_error(row.id));
            }
            let problem = match state.shard_set_of(row).is_some_and(|set| set.regions.is_some()) {
                true => format!("stream {} is restricted to too few active regions", row.name),
                false => "too few regions have nodes and are active".to_owned(),
            };
            let message = format!(
                "cannot store events in {requested_count} regions: {problem}; request at most {region_count}"
            );
            return Err(api_error(Reason::DurabilityUnavailable, message).with("limit", region_count));
        }
        Ok(())
    }

    /// Returns the position of an acknowledged batch's frame. The stream may have left `routed_shard` since.
    pub fn frame_position(&self, ack: &PublishAck, routed_shard: ShardId) -> FramePosition {
        // Use the origin in the ack, because a retried batch may have been stored in the log of an earlier incarnation
        // of the region.
        let catalog = self.catalog().state();
        let row = catalog.stream(ack.lane.stream);
        let adopting_row = row.filter(|_| ack.lane.origin != routed_shard.origin);
        let origin = adopting_row.map_or(ack.lane.origin, |row| row.custodian(ack.lane.origin));
        let shard = ShardId { origin, ..routed_shard };
        FramePosition {
            shard,
            seq: ack.seq,
            shard_era: Some(catalog.shard_era(shard)),
            tenant_and_hlc: row.map(|row| (row.tenant, ack.hlc)),
        }
    }

    /// Whether the frame's shard has been restored since the frame was acknowledged.
    pub fn may_have_lost_frame(&self, frame: FramePosition) -> bool {
        frame.shard_era.is_some_and(|era| era != self.catalog().state().shard_era(frame.shard))
    }

    /// Returns the names of the regions that durably store `frame`: this region, followed by each region that has
    /// reported the frame as durable.
    pub fn regions_storing_frame(&self, frame: FramePosition) -> Vec<String> {
        let mut regions = self.mirrored_positions().regions_with_frame(frame.shard, frame.seq);
        if !regions.is_empty() {
            let skipping_regions = self.regions_without_history_for(frame);
            regions.retain(|region| !skipping_regions.contains(region));
        }
        regions.insert(0, self.local_node().region.to_string());
        if !self.is_written_by_local_region(frame) {
            let state = self.catalog().state();
            regions.extend(state.region(frame.shard.origin.region).map(|origin| origin.name.to_string()));
        }
        regions
    }

    /// Like [`Self::regions_storing_frame`], but also counts `others`, which are known to have the frame's log up to it.
    pub(crate) fn regions_storing_frame_with(
        &self,
        frame: FramePosition,
        others: &[RegionId],
    ) -> Vec<String> {
        let (mut regions, skipping_regions) =
            (self.regions_storing_frame(frame), self.regions_without_history_for(frame));
        let state = self.catalog().state();
        for name in others.iter().filter_map(|id| state.region(*id)).map(|region| region.name.to_string()) {
            if !regions.contains(&name) && !skipping_regions.contains(&name) {
                regions.push(name);
            }
        }
        regions
    }

    /// Returns the regions whose current incarnation has issued a receipt for `frame`.
    pub(crate) fn regions_with_receipt(&self, frame: FramePosition) -> Vec<RegionId> {
        let (state, issuers) =
            (self.catalog().state(), self.reads().receipts().issuers_with(frame.shard, frame.seq));
        issuers
            .into_iter()
            .filter(|issuer| !state.origin_has_ended(*issuer))
            .map(|issuer| issuer.region)
            .collect()
    }

    /// Whether this region is the origin of `frame`. It may not be: after a stream's home has moved, a retried batch
    /// can be found in a mirror of the old home.
    fn is_written_by_local_region(&self, frame: FramePosition) -> bool {
        frame.shard.origin.region == self.shard_host().local_origin().region
    }

    /// Waits until `min_regions` regions, including this one, store a frame, or until the deadline passes.
    pub async fn wait_for_regions(&self, frame: FramePosition, min_regions: u32, deadline: Instant) {
        if min_regions > 1 {
            let (sender, durable_rx) = oneshot::channel();
            self.notify_when_durable(frame, min_regions, Box::new(OneshotDurabilityWaiter(sender)));
            let _ = tokio::time::timeout_at(deadline, durable_rx).await;
        }
    }

    /// Notifies `waiter` once `min_regions` regions, including this one, store a frame.
    pub(crate) fn notify_when_durable(
        &self,
        frame: FramePosition,
        min_regions: u32,
        waiter: Box<dyn DurabilityWaiter>,
    ) {
        if !self.is_written_by_local_region(frame) {
            // Do not wait, because only the frame's origin learns which other regions have the frame.
            return waiter.notify();
        }
        let (other_regions, ignored) = (min_regions as usize - 1, self.regions_without_history_for(frame));
        self.mirrored_positions().notify_when_durable(frame.shard, frame.seq, other_regions, ignored, waiter);
    }

    /// Fills in `position` with the regions that have durably stored `frame`, and the number of further regions needed
    /// to reach `min_regions`.
    pub(crate) fn set_durable_regions(
        &self,
        position: &mut v1::Position,
        frame: FramePosition,
        min_regions: u32,
    ) {
        position.regions = self.regions_storing_frame(frame);
        if self.may_have_lost_frame(frame) {
            position.regions.truncate(1);
        }
        let stored_region_count = u32::try_from(position.regions.len()).unwrap_or(u32::MAX);
        position.missing_regions = min_regions.saturating_sub(stored_region_count);
    }

    /// Applies the stream's [`OnRegionsTimeout`] to a stored batch whose wait for other regions is over.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED, which clients retry with the same sequence number.
    pub(crate) fn check_missing_regions(
        &self,
        stream: StreamId,
        published: v1::PublishedBatch,
    ) -> Result<v1::PublishedBatch, ApiError> {
        if published.first.as_ref().is_none_or(|first| first.missing_regions == 0) {
            return Ok(published);
        }
        let catalog = self.catalog().state();
        match catalog.stream(stream).and_then(|row| OnRegionsTimeout::get(&row.settings.labels)) {
            Some(OnRegionsTimeout::Fail) => Err(Unconfirmed::TimedOut.into()),
            Some(OnRegionsTimeout::Acknowledge) | None => Ok(published),
        }
    }

    /// Implements AwaitDurable: waits until an event is stored in the requested number of regions.
    pub(crate) async fn await_durable(
        &self,
        request: v1::AwaitDurableRequest,
    ) -> Result<v1::AwaitDurableResponse, ApiError> {
        self.check_ready()?;
        let deadline = deadline_from_timeout(request.deadline_ms);
        let row = self.resolve_locally_stored_stream(request.stream.as_ref(), 0).await?;
        let invalid_argument = |message: String| api_error(Reason::InvalidArgument, message);
        let position = request
            .position
            .ok_or_else(|| invalid_argument("the request does not specify a position".to_owned()))?;
        let lane = position
            .lane
            .as_ref()
            .ok_or_else(|| invalid_argument("the position does not specify a lane".to_owned()))?;
        let (lane, offset) = (Lane::try_from(lane)?, Offset(position.offset));
        if lane.stream != row.id {
            let message = format!(
                "the position belongs to the stream with id {}, but the request is for the stream with id {}",
                lane.stream, row.id
            );
            return Err(invalid_argument(message));
        }
        if lane.origin.region != self.shard_host().local_origin().region {
            let message = format!(
                "the event was published in region {}: send the request to that region",
                self.catalog().state().origin_name(lane.origin)
            );
            return Err(invalid_argument(message));
        }
        if request.regions == 0 {
            return Err(invalid_argument("invalid value 0 for regions: expected the number of regions that must store the event, at least 1".to_owned()));
        }
        self.check_region_count(request.regions, &row)?;
        let mut found = self.find_frame(lane, offset).await?;
        // The last frame before the horizon stands in for compacted ones. Offsets of an earlier era may be lost instead.
        let horizon = self.reads().compacted_before(lane);
        if found.is_none() && offset < horizon && offset.era() == horizon.era() {
            found = self.find_frame(lane, Offset(horizon.0 - 1)).await?;
        }
        if found.is_none()
            && let position @ Some(_) =
                Box::pin(await_evicted_event(self.reads(), (lane, offset), request.regions, deadline)).await?
        {
            return Ok(v1::AwaitDurableResponse { position });
        }
        let (frame, hlc) = found.ok_or_else(|| {
            invalid_argument(format!(
                "lane {lane} has no event at offset {offset}: the event was never written, or has been deleted"
            ))
        })?;
        let shard_era = Some(self.catalog().state().shard_era(frame.shard));
        let frame = FramePosition { shard_era, tenant_and_hlc: Some((row.tenant, hlc)), ..frame };
        let mut position =
            v1::Position { lane: Some(lane.into()), offset: offset.0, hlc: hlc.0, ..v1::Position::default() };
        self.wait_for_regions(frame, request.regions, deadline).await;
        self.set_durable_regions(&mut position, frame, request.regions);
        if needs_confirmation(&self.catalog().state(), lane, offset) {
            Box::pin(confirm_batch(self.reads(), lane, offset, (frame.shard, frame.seq, hlc), deadline))
                .await?;
            if position.missing_regions > 0 {
                return Err(Unconfirmed::TimedOut.into());
            }
            position.regions = self.regions_storing_frame_with(frame, &self.regions_with_receipt(frame));
        }
        Ok(v1::AwaitDurableResponse { position: Some(position) })
    }

    /// Returns the names of the regions whose history starts after a frame. They report the frame as durable, but store
    /// only a checkpoint in its place.
    fn regions_without_history_for(&self, frame: FramePosition) -> Vec<String> {
        let Some((tenant, hlc)) = frame.tenant_and_hlc else { return Vec::new() };
        let state = self.catalog().state();
        let skipping_regions = state.regions_and_witnesses().filter(|region| {
            let limit = region
                .history_start()
                .map(|copy_history_from| HistoryLimit::new(region.id, copy_history_from));
            limit.is_some_and(|limit| limit.excludes(frame.shard.origin, tenant, hlc))
        });
        skipping_regions.map(|region| region.name.to_string()).collect()
    }

    /// Returns the frame that contains an event, from any node that stores the lane.
    pub async fn find_frame(
        &self,
        lane: Lane,
        offset: Offset,
    ) -> Result<Option<(FramePosition, Hlc)>, ApiError> {
        if self.reads().shard_of(lane).is_none() {
            return Ok(None);
        }
        let find_locally = || self.find_local_frame(lane, offset);
        let find_remotely = |node| self.reads().peers().find_frame(node, lane, offset);
        let (shard, frame) = query_lane_replica(self.reads(), lane, find_locally, find_remotely).await?;
        Ok(frame.map(|(seq, hlc)| (FramePosition { shard, seq, shard_era: None, tenant_and_hlc: None }, hlc)))
    }

    /// Returns the frame that contains an event in this node's replica.
    pub async fn find_local_frame(&self, lane: Lane, offset: Offset) -> Result<Option<(Seq, Hlc)>, ApiError> {
        ReadGeneration::of_local_lane(self.reads(), lane)?;
        let reader = self.shard_host().reader();
        run_blocking(move || {
            Ok(reader.header_at_offset(lane, offset)?.map(|header| (header.seq, header.received_hlc())))
        })
        .await
    }
}

/// Returns the number of regions that a publish requests.
fn requested_region_count(durability: &v1::Durability) -> Result<u32, ApiError> {
    use v1::durability::Level;
    // Use `try_from`, so that an unknown durability level is rejected instead of being treated as the default level.
    match Level::try_from(durability.level) {
        Ok(Level::Unspecified | Level::Region) if durability.regions == 0 => Ok(1),
        Ok(Level::Regions) if durability.regions > 0 => Ok(durability.regions),
        Ok(Level::Regions) => {
            let message = "LEVEL_REGIONS requires `regions`: the number of regions that must store the event, \
             including this one";
            Err(api_error(Reason::InvalidArgument, message))
        }
        Ok(_) => {
            Err(api_error(Reason::InvalidArgument, "durability.regions is valid only with LEVEL_REGIONS"))
        }
        Err(_) => Err(api_error(
            Reason::DurabilityUnavailable,
            format!(
                "this node does not support durability level {}; publish with LEVEL_REGION",
                durability.level
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durability_and_rejects_invalid_combinations() {
        let parse_region_count =
            |level, regions| requested_region_count(&v1::Durability { level, regions }).map_err(|e| e.reason);
        assert_eq!(
            [
                parse_region_count(0, 0),
                parse_region_count(1, 0),
                parse_region_count(2, 1),
                parse_region_count(2, 3)
            ],
            [Ok(1), Ok(1), Ok(1), Ok(3)]
        );
        assert_eq!(
            [parse_region_count(2, 0), parse_region_count(0, 2), parse_region_count(1, 2)],
            [Err(Reason::InvalidArgument); 3]
        );
        assert_eq!(parse_region_count(9, 2), Err(Reason::DurabilityUnavailable));
    }
}
