//! Looks up the extents of a stream's lanes: the offset ranges that the region stores, on any of its nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use meridian_metadata::catalog::StreamRow;
use meridian_types::{Lane, Offset, Seq, ShardId, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason, v1};

use crate::bucket::errors::is_tier_error;
use crate::gather::{SHARD_QUERY_TIMEOUT, ShardQueryResponses, parse_unserved_shards};
use crate::generations::{MoveRetry, ReadGeneration, moved_row};
use crate::lane_read::is_complete;
use crate::open_transactions::awaits_domain;
use crate::peers::PeerError;
use crate::reads::ReadRouter;
use crate::visibility::{LaneVisibility, started_domain};

/// The offset range of a lane that the region stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredLaneExtent {
    pub lane: Lane,
    pub start_offset: Offset,
    pub end_offset: Offset,
    pub retained_bytes: u64,
    /// Like `start_offset` and `retained_bytes`, without the events that only the bucket has.
    pub local_start: Offset,
    pub local_bytes: u64,
    /// The first offset at or after the requested time, or `end_offset` if there is none.
    pub offset_at_time: Offset,
    /// Offset at which readers wait for an open transaction, or the lane's end if there is none.
    pub last_stable_offset: Offset,
    /// Set for the home streams of a failover domain.
    pub visibility: Option<LaneVisibility>,
    /// The home's revision in the shard's last move fence for the stream, or 0.
    pub fenced_revision: u32,
}

impl StoredLaneExtent {
    /// Returns the extent of a lane that was never written.
    pub const fn empty(lane: Lane) -> Self {
        Self {
            lane,
            start_offset: Offset::ZERO,
            end_offset: Offset::ZERO,
            retained_bytes: 0,
            local_start: Offset::ZERO,
            local_bytes: 0,
            offset_at_time: Offset::ZERO,
            last_stable_offset: Offset::ZERO,
            visibility: None,
            fenced_revision: 0,
        }
    }

    /// Returns the part that readers may receive.
    #[must_use]
    pub fn visible(self) -> Self {
        self.visibility.map_or(self, |visibility| self.with_end(visibility.end_offset))
    }

    pub(crate) fn with_end(self, end_offset: Offset) -> Self {
        Self {
            start_offset: self.start_offset.min(end_offset),
            end_offset,
            local_start: self.local_start.min(end_offset),
            offset_at_time: self.offset_at_time.min(end_offset),
            last_stable_offset: self.last_stable_offset.min(end_offset),
            ..self
        }
    }
}

impl ReadRouter {
    /// Offset at which an open transaction blocks the readers of a lane, if any.
    pub fn transaction_blocking_offset(&self, extent: &StoredLaneExtent) -> Option<Offset> {
        Some(self.last_stable_offset(extent.lane, extent.last_stable_offset, extent.end_offset))
            .filter(|stable| *stable < extent.end_offset)
    }

    /// Returns the offset at which a reader of committed events must stop, like Kafka's last stable offset.
    /// `first_open` is the first offset of the lane's oldest open transaction, and `end` is the lane's end offset.
    pub fn last_stable_offset(&self, lane: Lane, first_open: Offset, end: Offset) -> Offset {
        if first_open >= end {
            first_open
        } else {
            let decided_end = self.catalog().state().homes().decided_end(lane, end);
            self.skipped_transactions_end_offset(lane).max(decided_end).clamp(first_open, end)
        }
    }

    /// Returns the offset before which readers ignore a lane's open transactions, because those transactions were
    /// skipped. If the lane's origin no longer exists, returns the maximum offset.
    pub fn skipped_transactions_end_offset(&self, lane: Lane) -> Offset {
        let catalog = self.catalog().state();
        let awaits_cut = catalog.homes().has_journal(lane.stream)
            && catalog.homes().get(lane.stream).is_some_and(|home| home.origin == lane.origin);
        if awaits_cut || self.has_live_origin(lane) || awaits_domain(&catalog, lane) {
            self.region().placement().skipped_transactions_end_offset(lane)
        } else {
            Offset(u64::MAX)
        }
    }

    /// Returns whether a lane's origin can still write to it: its region was neither restored nor removed.
    pub fn has_live_origin(&self, lane: Lane) -> bool {
        let state = self.catalog().state();
        state.region(lane.origin.region).is_some_and(|region| region.origin() == lane.origin)
            && state.nodes().any(|node| node.region == lane.origin.region)
    }

    /// Returns the visible extents of a stream's lanes in the given shards, sorted by lane.
    ///
    /// # Errors
    /// SHARD_UNREACHABLE, DAMAGED.
    pub async fn lane_extents(
        &self,
        stream: StreamId,
        shards: impl IntoIterator<Item = ShardId>,
        time: Option<Timestamp>,
    ) -> Result<Vec<StoredLaneExtent>, ApiError> {
        let extents = Box::pin(self.stored_lane_extents(stream, shards, time)).await?;
        Ok(extents.into_iter().map(StoredLaneExtent::visible).collect())
    }

    /// Like [`Self::lane_extents`], but includes the events that a failover domain's home is still confirming. A reader
    /// has not caught up before these ends, because a node with more receipts may have acknowledged those events.
    ///
    /// # Errors
    /// SHARD_UNREACHABLE, DAMAGED.
    pub async fn expected_lane_extents(
        &self,
        stream: StreamId,
        shards: impl IntoIterator<Item = ShardId>,
    ) -> Result<Vec<StoredLaneExtent>, ApiError> {
        let extents = Box::pin(self.stored_lane_extents(stream, shards, None)).await?;
        let home = started_domain(&self.catalog().state(), stream).map(|domain| domain.home);
        let expected = |extent: StoredLaneExtent| {
            if Some(extent.lane.origin) == home { extent } else { extent.visible() }
        };
        Ok(extents.into_iter().map(expected).collect())
    }

    /// Like [`Self::lane_extents`], but includes all events that readers may not receive.
    ///
    /// # Errors
    /// SHARD_UNREACHABLE, DAMAGED.
    pub async fn stored_lane_extents(
        &self,
        stream: StreamId,
        shards: impl IntoIterator<Item = ShardId>,
        time: Option<Timestamp>,
    ) -> Result<Vec<StoredLaneExtent>, ApiError> {
        let ShardQueryResponses { responses, unreachable_shards } =
            self.gather_stored_extents(stream, shards, time, SHARD_QUERY_TIMEOUT).await?;
        if let Some(&shard) = unreachable_shards.first() {
            return Err(self.shard_unreachable_error(shard));
        }
        let mut extents = responses.concat();
        extents.sort_unstable_by_key(|extent| extent.lane);
        Ok(extents)
    }

    /// Returns the visible extents of the stream's lanes, unsorted, from each of `shards` that some node serves within
    /// `timeout`.
    ///
    /// # Errors
    /// DAMAGED if a shard's data is damaged.
    pub async fn reachable_lane_extents(
        &self,
        stream: StreamId,
        shards: impl IntoIterator<Item = ShardId>,
        time: Option<Timestamp>,
        timeout: Duration,
    ) -> Result<ShardQueryResponses<Vec<StoredLaneExtent>>, ApiError> {
        let mut gathered = Box::pin(self.gather_stored_extents(stream, shards, time, timeout)).await?;
        gathered.responses.iter_mut().flatten().for_each(|extent| *extent = extent.visible());
        Ok(gathered)
    }

    async fn gather_stored_extents(
        &self,
        stream: StreamId,
        shards: impl IntoIterator<Item = ShardId>,
        time: Option<Timestamp>,
        timeout: Duration,
    ) -> Result<ShardQueryResponses<Vec<StoredLaneExtent>>, ApiError> {
        let (requested, row) = (Vec::from_iter(shards), self.catalog().state().stream(stream).cloned());
        ReadGeneration::in_region(self, stream, &requested)?;
        let (mut moved, mut retry) = (None::<Arc<StreamRow>>, MoveRetry::default());
        let mut gathered = loop {
            let shards = match &moved {
                Some(moved) => Vec::from_iter(self.shards_of_stream(moved)),
                None => requested.clone(),
            };
            match Box::pin(self.gather_extents_of_generation(stream, shards, time, timeout)).await {
                Ok(gathered) => break gathered,
                Err(error) => retry.wait(error).await?,
            }
            moved = row.as_deref().and_then(|row| moved_row(self, row));
        };
        if let Some(row) = moved.and(row) {
            // Return the lanes that the requested shards had before the move.
            let catalog = self.catalog().state();
            for extents in &mut gathered.responses {
                extents.retain(|StoredLaneExtent { lane, .. }| {
                    catalog
                        .shard_of_row(&row, lane.origin, lane.partition)
                        .is_none_or(|shard| requested.contains(&shard))
                });
            }
        }
        Ok(gathered)
    }

    async fn gather_extents_of_generation(
        &self,
        stream: StreamId,
        shards: Vec<ShardId>,
        time: Option<Timestamp>,
        timeout: Duration,
    ) -> Result<ShardQueryResponses<Vec<StoredLaneExtent>>, ApiError> {
        let gathered = self.gather_extents_in_region(stream, shards.clone(), time, timeout).await;
        let Some(time) = time.filter(|_| gathered.as_ref().is_err_and(is_tier_error)) else {
            return gathered;
        };
        let untimed = self.gather_extents_in_region(stream, shards, None, timeout).await?;
        let mut extents = untimed.responses.concat();
        if look_up_time_in_other_copies(self, stream, &mut extents, time).boxed().await {
            return Ok(ShardQueryResponses { responses: vec![extents], ..untimed });
        }
        gathered
    }

    async fn gather_extents_in_region(
        &self,
        stream: StreamId,
        shards: Vec<ShardId>,
        time: Option<Timestamp>,
        timeout: Duration,
    ) -> Result<ShardQueryResponses<Vec<StoredLaneExtent>>, ApiError> {
        let generation = ReadGeneration::in_region(self, stream, &shards)?;
        let query_local = |shards| self.local_lane_extents(stream, shards, time);
        let query_remote = |node, shards: Vec<ShardId>| async move {
            generation.check(self).map_err(PeerError::Rejected)?;
            let response = self.peers().lane_extents(node, stream, &shards, time.map(|time| time.0)).await?;
            Ok((
                extents_from_wire(&response).map_err(PeerError::Rejected)?,
                parse_unserved_shards(&response.not_here),
            ))
        };
        let gathered = self.gather_from_shards(shards, timeout, query_local, query_remote).await;
        generation.check(self).and(gathered)
    }
}

/// Sets each extent's offset for `time` to that of a region that has the events before it. Returns whether all extents
/// have one.
async fn look_up_time_in_other_copies(
    reads: &ReadRouter,
    stream: StreamId,
    extents: &mut [StoredLaneExtent],
    time: Timestamp,
) -> bool {
    let shards: BTreeSet<ShardId> = extents.iter().filter_map(|extent| reads.shard_of(extent.lane)).collect();
    let (shards, region) = (Vec::from_iter(shards), reads.shard_host().local_origin().region);
    let mut nodes = reads.nodes_in(|other| other != region);
    nodes.retain(|node| !reads.unreachable_nodes().is_skipped(*node));
    let mut pending: Vec<&mut StoredLaneExtent> = extents.iter_mut().collect();
    while !pending.is_empty() {
        let Some(node) = nodes.pop() else { return false };
        let Ok(response) = Box::pin(reads.peers().lane_extents(node, stream, &shards, Some(time.0))).await
        else {
            continue;
        };
        for remote in extents_from_wire(&response).unwrap_or_default() {
            let (lane, offset) = (remote.lane, remote.offset_at_time);
            let Some(index) = pending.iter().position(|extent| extent.lane == lane) else { continue };
            let StoredLaneExtent { start_offset, end_offset, .. } = *pending[index];
            if offset > start_offset {
                // The offset is too late if it is the end of a gap in that region.
                let previous = Offset(offset.0 - 1);
                let read = Box::pin(reads.peers().read_lane(node, lane, previous, 1)).await;
                if !read.is_ok_and(|(batches, _)| is_complete(&batches, previous)) {
                    continue;
                }
            }
            pending.swap_remove(index).offset_at_time = offset.clamp(start_offset, end_offset);
        }
    }
    true
}

pub fn extents_from_wire(response: &v1::ReadExtentsResponse) -> Result<Vec<StoredLaneExtent>, ApiError> {
    response.lanes.iter().map(extent_from_wire).collect()
}

pub(crate) fn extent_from_wire(extent: &v1::ReadExtent) -> Result<StoredLaneExtent, ApiError> {
    let lane = extent.lane.as_ref().ok_or_else(|| {
        ApiError::new(
            Reason::Internal,
            "invalid response from another node: an offset range does not specify a lane",
        )
    })?;
    let end_offset = Offset(extent.end);
    Ok(StoredLaneExtent {
        lane: Lane::try_from(lane)?,
        start_offset: Offset(extent.start),
        end_offset,
        retained_bytes: extent.bytes,
        local_start: Offset(extent.local_start.unwrap_or(extent.start)),
        local_bytes: extent.local_bytes.unwrap_or(extent.bytes),
        fenced_revision: extent.fenced_revision,
        offset_at_time: extent.at.map_or(end_offset, Offset),
        last_stable_offset: extent.stable.map_or(end_offset, Offset),
        visibility: extent.visibility.map(|visibility| LaneVisibility {
            end_offset: Offset(visibility.end),
            last_seq: Seq(visibility.last_seq),
            is_uncertain: visibility.uncertain,
        }),
    })
}

pub fn extents_to_wire(extents: Vec<StoredLaneExtent>) -> Vec<v1::ReadExtent> {
    let lanes = extents.into_iter().map(|extent| v1::ReadExtent {
        lane: Some(extent.lane.into()),
        start: extent.start_offset.0,
        end: extent.end_offset.0,
        bytes: extent.retained_bytes,
        local_start: (extent.local_start != extent.start_offset).then_some(extent.local_start.0),
        local_bytes: (extent.local_bytes != extent.retained_bytes).then_some(extent.local_bytes),
        fenced_revision: extent.fenced_revision,
        at: Some(extent.offset_at_time.0),
        stable: (extent.last_stable_offset < extent.end_offset).then_some(extent.last_stable_offset.0),
        visibility: extent.visibility.map(|visibility| v1::ReadVisibility {
            end: visibility.end_offset.0,
            last_seq: visibility.last_seq.0,
            uncertain: visibility.is_uncertain,
        }),
    });
    lanes.collect()
}
