//! Determines how many regions must store an event before it is acknowledged, and waits for them.
//!
//! A stored event is never rolled back. After the deadline, the response reports how many regions are missing.

use std::collections::BTreeSet;

use meridian_metadata::catalog::StreamRow;
use meridian_mirror::AwaitsRegions;
use meridian_shard::Ack;
use meridian_types::{Hlc, Lane, Offset, Seq, ShardId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::publish::batch::deadline;
use meridian_reads::own_replicas::blocking;

/// The position of a frame in a shard that this region writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FramePlace {
    pub shard: ShardId,
    pub seq: Seq,
}

struct Told(oneshot::Sender<()>);

impl AwaitsRegions for Told {
    fn is_waiting(&self) -> bool {
        !self.0.is_closed()
    }

    fn tell(self: Box<Self>) {
        // The waiter may just have timed out.
        let _ = self.0.send(());
    }
}

fn refused(reason: Reason, message: impl Into<String>) -> ApiError {
    ApiError::new(reason, message)
}

impl Gateway {
    /// Returns how many regions must store a publish to this stream, including this one.
    ///
    /// # Errors
    /// INVALID_ARGUMENT, or DURABILITY_UNAVAILABLE if the cluster has too few regions. An unsupported durability is
    /// never ignored.
    pub fn regions_wanted(
        &self,
        durability: Option<&v1::Durability>,
        row: &StreamRow,
    ) -> Result<u32, ApiError> {
        let asked = durability.map_or(Ok(1), asked_for)?;
        self.check_regions(asked)?;
        Ok(asked.max(row.settings.min_regions))
    }

    fn check_regions(&self, asked: u32) -> Result<(), ApiError> {
        let state = self.catalog().state();
        let regions: BTreeSet<_> = state.nodes().map(|node| node.region).collect();
        // A node that has just started may know of no regions.
        let count = regions.len().max(1);
        if asked as usize > count {
            let message = format!(
                "cannot store events in {asked} regions: too few regions have nodes; request at most {count}"
            );
            return Err(refused(Reason::DurabilityUnavailable, message).with("limit", count));
        }
        Ok(())
    }

    /// Returns the position of an acknowledged batch's frame.
    pub fn frame_of(&self, ack: &Ack) -> FramePlace {
        // A retry may find its original in a past incarnation's log, which has its own seqs.
        let home = self.host().home_shard_id(ack.lane.stream, ack.lane.partition);
        FramePlace { shard: ShardId { origin: ack.lane.origin, ..home }, seq: ack.seq }
    }

    /// Returns the names of this region and of those that have reported a frame as durable.
    pub fn durable_in(&self, frame: FramePlace) -> Vec<String> {
        let mut regions = self.board().that_have(frame.shard, frame.seq);
        regions.insert(0, self.me().region.to_string());
        regions
    }

    /// Waits until `min_regions` regions, including this one, store a frame, or until the deadline passes.
    pub async fn until_in_regions(&self, frame: FramePlace, wanted: u32, deadline: Instant) {
        if wanted > 1 {
            let (told, reached) = oneshot::channel();
            self.board().when_in(frame.shard, frame.seq, wanted as usize - 1, Box::new(Told(told)));
            let _ = tokio::time::timeout_at(deadline, reached).await;
        }
    }

    /// Sets in `position` the regions that store its event, and how many of `min_regions` are missing.
    pub(crate) fn place_regions(&self, position: &mut v1::Position, frame: FramePlace, wanted: u32) {
        position.regions = self.durable_in(frame);
        let there = u32::try_from(position.regions.len()).unwrap_or(u32::MAX);
        position.missing_regions = wanted.saturating_sub(there);
    }

    /// Implements AwaitDurable: waits until an event is stored in the requested number of regions.
    pub(crate) async fn await_durable(
        &self,
        request: v1::AwaitDurableRequest,
    ) -> Result<v1::AwaitDurableResponse, ApiError> {
        self.check_ready()?;
        let until = deadline(request.deadline_ms);
        let (_, row) = self.stream(request.stream.as_ref()).await?;
        let invalid = |message: String| refused(Reason::InvalidArgument, message);
        let position =
            request.position.ok_or_else(|| invalid("the request does not specify a position".to_owned()))?;
        let lane = position
            .lane
            .as_ref()
            .ok_or_else(|| invalid("the position does not specify a lane".to_owned()))?;
        let (lane, offset) = (Lane::try_from(lane)?, Offset(position.offset));
        if lane.stream != row.id {
            let message = format!("the position belongs to stream {}, not to stream {}", lane.stream, row.id);
            return Err(invalid(message));
        }
        if lane.origin.region != self.host().home().region {
            let message = format!(
                "the event was published in region {}: send the request to that region",
                self.catalog().state().origin_name(lane.origin)
            );
            return Err(invalid(message));
        }
        if request.regions == 0 {
            return Err(invalid("invalid value 0 for regions: expected the number of regions that must store the event, at least 1".to_owned()));
        }
        self.check_regions(request.regions)?;
        let (frame, hlc) = self.find_frame(lane, offset).await?.ok_or_else(|| {
            invalid(format!(
                "lane {lane} has no event at offset {offset}: the event was never written, or has been deleted"
            ))
        })?;
        self.until_in_regions(frame, request.regions, until).await;
        let mut position =
            v1::Position { lane: Some(lane.into()), offset: offset.0, hlc: hlc.0, ..v1::Position::default() };
        self.place_regions(&mut position, frame, request.regions);
        Ok(v1::AwaitDurableResponse { position: Some(position) })
    }

    /// Returns the frame that contains an event, from any node that stores the lane.
    pub async fn find_frame(
        &self,
        lane: Lane,
        offset: Offset,
    ) -> Result<Option<(FramePlace, Hlc)>, ApiError> {
        let Some(shard) = self.reads().shard_of(lane) else { return Ok(None) };
        let here = |_| self.find_frame_here(lane, offset);
        let there = |node, _| async move {
            Ok((self.reads().peers().find_frame(node, lane, offset).await?, BTreeSet::new()))
        };
        let found = self.reads().gather_all([shard], here, there).await?;
        Ok(found.into_iter().flatten().next().map(|(seq, hlc)| (FramePlace { shard, seq }, hlc)))
    }

    /// Returns the frame that contains an event in this node's replica.
    pub async fn find_frame_here(&self, lane: Lane, offset: Offset) -> Result<Option<(Seq, Hlc)>, ApiError> {
        let reader = self.host().reader();
        blocking(move || Ok(reader.frame_with(lane, offset)?.map(|header| (header.seq, header.hlc)))).await
    }
}

/// Returns the number of regions that a publish requests.
fn asked_for(durability: &v1::Durability) -> Result<u32, ApiError> {
    use v1::durability::Level;
    // An unknown level must not be taken for the default.
    match Level::try_from(durability.level) {
        Ok(Level::Unspecified | Level::Region) if durability.regions == 0 => Ok(1),
        Ok(Level::Regions) if durability.regions > 0 => Ok(durability.regions),
        Ok(Level::Regions) => {
            let message = "LEVEL_REGIONS requires `regions`: the number of regions that must store the event, \
             including this one";
            Err(refused(Reason::InvalidArgument, message))
        }
        Ok(_) => Err(refused(Reason::InvalidArgument, "durability.regions is valid only with LEVEL_REGIONS")),
        Err(_) => Err(refused(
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
    fn what_is_asked_for_is_understood_or_refused() {
        let asked = |level, regions| asked_for(&v1::Durability { level, regions }).map_err(|e| e.reason);
        assert_eq!([asked(0, 0), asked(1, 0), asked(2, 1), asked(2, 3)], [Ok(1), Ok(1), Ok(1), Ok(3)]);
        assert_eq!([asked(2, 0), asked(0, 2), asked(1, 2)], [Err(Reason::InvalidArgument); 3]);
        assert_eq!(asked(9, 2), Err(Reason::DurabilityUnavailable));
    }
}
