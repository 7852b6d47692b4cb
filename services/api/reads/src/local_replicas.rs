//! Reads this node's local replicas on behalf of clients and other nodes.

use std::collections::BTreeMap;

use futures::FutureExt as _;
use meridian_batch::TransactionMarker;
use meridian_metadata::catalog::CutOutcome;
use meridian_region::start_after_expired_gaps;
use meridian_shard::LaneFrames;
use meridian_storage::FrameKind;
use meridian_storage::index::TransactionStatus;
use meridian_storage::partition_barrier::{BarrierRowKind, parse_barrier_key};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, LogEpoch, Offset, ShardId, StreamId, Timestamp};
use meridian_wire::ApiError;

pub use crate::blocking::run_blocking;
use crate::compaction_progress::LanePurge;
use crate::extents::StoredLaneExtent;
use crate::generations::ReadGeneration;
use crate::lane_read::{LaneBatch, damaged_batch_error, is_complete, is_gap_marker};
use crate::local_batches::{
    abort_quarantined_batches, clip_before, expand_batches, stored_batch, transactional_producer_id,
};
use crate::lost_tails::{final_segment_end, is_tail_lost, lost_events_batch};
use crate::reads::ReadRouter;
use crate::stale_values::{check_no_missed_purge, read_without_stale_values};
use crate::tier::extents::extend_extents;
use crate::tier::read::{complete_read, has_bucket, is_tiered};
use crate::visibility::{ReadLimit, lane_visibility};

impl ReadRouter {
    /// Returns the stored extents of a stream's lanes in the local replicas of `shards` and in the bucket. The offsets
    /// exclude trimmed batches even before the cleaner has deleted them, and an expired gap at a lane's start.
    pub async fn local_lane_extents(
        &self,
        stream: StreamId,
        shards: Vec<ShardId>,
        time: Option<Timestamp>,
    ) -> Result<Vec<StoredLaneExtent>, ApiError> {
        let generation = ReadGeneration::of_local_shards(self, stream, &shards)?;
        let (reads, reader) = (self.clone(), self.shard_host().reader());
        let extents = run_blocking(move || {
            let (lanes, catalog, mut extents) =
                (reader.lanes_of(stream)?, reads.catalog().state(), Vec::new());
            // Read the fences after the lanes, so that no end is past an unreported fence.
            let mut fenced_revisions = BTreeMap::new();
            if catalog.homes().get(stream).is_some() || catalog.homes().pending_conversion(stream).is_some() {
                let prefix = BarrierRowKind::MoveFence.stream_prefix(stream);
                for &shard in &shards {
                    let rows = reader.state_rows(shard, &prefix, None, usize::MAX)?;
                    if let Some((_, revision)) = rows.last().and_then(|row| parse_barrier_key(&row.key)) {
                        fenced_revisions.insert(shard, revision);
                    }
                }
            }
            let (gaps, now) = (reads.region().gaps().all_gaps(), reads.clock().now());
            let region = reads.shard_host().local_origin().region;
            for (lane, state) in lanes {
                if !shards.contains(&state.shard) || lane.partition == ORDER_PARTITION {
                    continue;
                }
                let trim_offset = catalog.trimmed_before_offset(lane).min(state.end_offset);
                let mut start_offset = if trim_offset > state.start_offset {
                    // A trim deletes only whole batches.
                    reader.batch_start_offset(lane, trim_offset)?
                } else {
                    state.start_offset
                };
                let gaps_end = start_after_expired_gaps(&gaps, (lane, &state), &catalog, region, now);
                if gaps_end > start_offset {
                    // This replica may have events of the region's gap.
                    let first_stored = reader.first_stored_offset(lane, &state)?.min(state.end_offset);
                    start_offset = start_offset.max(gaps_end.min(first_stored));
                }
                let offset_at_time = match time {
                    Some(time) => reader.offset_at_time(lane, time)?,
                    None => None,
                };
                let offset_at_time = offset_at_time.unwrap_or(state.end_offset).max(start_offset);
                let retained_bytes = state.total_bytes.saturating_sub(state.dropped_bytes);
                let last_stable_offset = reads.last_stable_offset(
                    lane,
                    reader.last_stable_offset(lane, &state)?.max(start_offset),
                    state.end_offset,
                );
                extents.push(StoredLaneExtent {
                    lane,
                    start_offset,
                    end_offset: state.end_offset,
                    retained_bytes,
                    local_start: start_offset,
                    local_bytes: retained_bytes,
                    offset_at_time,
                    last_stable_offset,
                    visibility: lane_visibility(&reads, &catalog, lane, state.end_offset)?,
                    fenced_revision: fenced_revisions.get(&state.shard).copied().unwrap_or(0),
                });
            }
            Ok(extents)
        })
        .await;
        let extents = match extents {
            Ok(extents) if has_bucket(self) => extend_extents(self, stream, extents, time).boxed().await,
            extents => extents,
        };
        generation.check(self).and(extents)
    }

    /// Reads consecutive visible batches of a lane from the local replica, or else from the bucket. Also returns the
    /// lane's visible end. Quarantined batches count as aborted.
    pub async fn read_local(
        &self,
        lane: Lane,
        from: Offset,
        limit: usize,
    ) -> Result<(Vec<LaneBatch>, Offset), ApiError> {
        if self.peer_purges().borrow().as_ref().is_none_or(|purges| purges.contains_key(&lane.stream)) {
            check_no_missed_purge(self, lane).boxed().await?;
        }
        let purge = LanePurge::covering(&self.catalog().state(), lane, from);
        let (batches, end) = match purge {
            Some(purge) => read_without_stale_values(self, purge, lane, from, limit).boxed().await,
            None => self.read_stored(lane, from, limit).await,
        }?;
        if batches.is_empty() && end <= from {
            // An ended lane cannot store a marker for its lost events.
            let final_end = final_segment_end(&self.catalog().state(), lane);
            if from < final_end && is_tail_lost(self, lane, from).await {
                return Ok((vec![lost_events_batch(from..final_end)], final_end));
            }
        }
        Ok((batches, end))
    }

    /// Like [`Self::read_local`], but includes [stale values](crate::stale_values).
    pub async fn read_stored(
        &self,
        lane: Lane,
        from: Offset,
        limit: usize,
    ) -> Result<(Vec<LaneBatch>, Offset), ApiError> {
        let (batches, end) = self.read_volume(lane, from, limit).await?;
        if is_complete(&batches, from) || !has_bucket(self) {
            return Ok((batches, end));
        }
        Ok((complete_read(self, lane, from, limit, (batches, end)).boxed().await?, end))
    }

    /// Like [`Self::read_stored`], but evicted batches are a gap.
    pub async fn read_volume(
        &self,
        lane: Lane,
        from: Offset,
        limit: usize,
    ) -> Result<(Vec<LaneBatch>, Offset), ApiError> {
        let generation = ReadGeneration::of_local_lane(self, lane)?;
        let read = self.read_active_generation(lane, from, limit).await;
        generation.check(self).and(read)
    }

    async fn read_active_generation(
        &self,
        lane: Lane,
        from: Offset,
        limit: usize,
    ) -> Result<(Vec<LaneBatch>, Offset), ApiError> {
        let reader = self.shard_host().reader();
        // Skip trimmed batches that the cleaner has not deleted yet.
        let start = from.max(self.catalog().state().trimmed_before_offset(lane));
        // Caught-up readers are served from the cache without a blocking thread.
        let cached_read =
            self.shard_of(lane).and_then(|shard| reader.cached_lane_frames(shard, lane, start, limit));
        let (mut lane_read, evicted_before) = match cached_read {
            Some(lane_read) => (lane_read, None),
            None => {
                let (lane_reader, may_be_evicted) = (reader.clone(), is_tiered(self, lane, start));
                let lane_read = run_blocking(move || {
                    // The frames after an evicted prefix would be read only to be replaced by the bucket's batches.
                    if may_be_evicted
                        && let Some(state) = lane_reader.lane_state(lane)?
                        && start < state.start_offset
                    {
                        let empty = LaneFrames { lane_end_offset: state.end_offset, ..LaneFrames::default() };
                        return Ok((empty, Some(state.start_offset)));
                    }
                    Ok((lane_reader.lane_frames(lane, start, limit)?, None))
                })
                .await?;
                if reader.has_pending_read_ahead() {
                    // Read ahead: read and verify the next frames while the current ones are being delivered.
                    drop(tokio::task::spawn_blocking(move || reader.read_ahead()));
                }
                lane_read
            }
        };
        let (catalog, mut end) = (self.catalog().state(), lane_read.lane_end_offset);
        if let Some(read_limit) = ReadLimit::for_lane(self, &catalog, lane, end) {
            let reader = self.shard_host().reader();
            end = match read_limit.cached_visible_end(&reader) {
                Some(end) => end,
                None => Box::pin(run_blocking(move || read_limit.visible_end(&reader))).await?,
            };
            if let Some(frame) =
                lane_read.frames.first().filter(|first| from < end && end <= first.header.base_offset)
            {
                return Ok((vec![clip_before(&stored_batch(frame.clone()), end)], end));
            }
            lane_read.frames.retain(|frame| frame.header.base_offset < end);
        }
        if lane_read.frames.is_empty() && from < end {
            if let Some(evicted_before) = evicted_before {
                return Ok((vec![LaneBatch::gap_before(evicted_before.min(end))], end));
            }
            // No events are retained between `from` and the end offset observed before the read.
            let stored_end = lane_read.lane_end_offset;
            let hole = Offset(stored_end.0.saturating_sub(lane_read.trailing_hole_len))..end;
            if hole.is_empty() {
                return Ok((vec![LaneBatch::gap_before(end)], end));
            }
            // If the lane has grown since the read, its HLC is not the hole's, and the caller must read again.
            let reader = self.shard_host().reader();
            let state = Box::pin(run_blocking(move || reader.lane_state(lane))).await?;
            let filler = state
                .filter(|state| state.end_offset == stored_end)
                .map(|state| LaneBatch::filler(hole, state.last_hlc.0, LogEpoch(0)));
            return Ok((Vec::from_iter(filler), end));
        }
        let last_base_offset = lane_read.frames.last().map(|frame| frame.header.base_offset);
        lane_read.frames.retain(|frame| !frame.header.is_restored() || !is_gap_marker(&frame.payload));
        if let Some(marker_offset) = last_base_offset.filter(|_| lane_read.frames.is_empty()) {
            return Ok((vec![LaneBatch::gap_before(marker_offset.plus(1))], end));
        }
        let has_compacted_frames = lane_read.frames.iter().any(|frame| frame.header.is_compacted());
        let events = lane_read.frames.into_iter().filter(|frame| frame.header.kind == FrameKind::Events);
        let mut batches: Vec<LaneBatch> = if has_compacted_frames {
            let stored = events.map(|frame| {
                let is_compacted = frame.header.is_compacted();
                (stored_batch(frame), is_compacted)
            });
            let stored = stored.collect();
            let expanded = Box::pin(run_blocking(move || Ok(expand_batches(stored, from, limit)))).await?;
            expanded.map_err(|(offset, error)| damaged_batch_error(lane, offset, &error))?
        } else {
            events.map(stored_batch).collect()
        };
        if batches.iter().any(|batch| transactional_producer_id(batch).is_some()) {
            Box::pin(self.resolve_transaction_outcomes(lane, &mut batches, lane_read.lane_end_offset))
                .await?;
        }
        if catalog.restores().last_shard_restore() > 0
            || catalog.origin_has_ended(lane.origin)
            || catalog.inherited_era_count(lane.stream) > 0
        {
            mark_lost_events(&mut batches);
        }
        abort_quarantined_batches(&catalog, lane, &mut batches);
        Ok((batches, end))
    }

    async fn resolve_transaction_outcomes(
        &self,
        lane: Lane,
        batches: &mut [LaneBatch],
        lane_end: Offset,
    ) -> Result<(), ApiError> {
        let (Some(first_batch), Some(last_batch)) = (batches.first(), batches.last()) else { return Ok(()) };
        let (reader, from, end_offset) =
            (self.shard_host().reader(), first_batch.base_offset, last_batch.next_offset());
        // Read the lane's start offset after the transaction outcomes. Deleting events also deletes their outcomes, so
        // a later start offset shows which outcomes may be missing.
        let look_up_outcomes = move || {
            Ok((
                reader.transaction_outcomes(lane, from, end_offset)?,
                reader.lane_state(lane)?.map_or(end_offset, |state| state.start_offset),
            ))
        };
        let (outcomes, start) = run_blocking(look_up_outcomes).await?;
        for batch in &mut *batches {
            let Some(producer) = transactional_producer_id(batch) else { continue };
            batch.transaction_status = match batch.next_offset() <= start {
                true => TransactionStatus::Unknown,
                false => outcomes.status(producer, batch.base_offset),
            };
        }
        self.apply_transaction_cuts(lane, batches, lane_end);
        let skipped_before = self.skipped_transactions_end_offset(lane);
        // A replica that is short of a cut has yet to receive the markers that precede it.
        let skipped = self.catalog().state().homes().decided_end(lane, Offset(u64::MAX))..skipped_before;
        for batch in batches {
            if batch.transaction_status == TransactionStatus::Open && skipped.contains(&batch.base_offset) {
                batch.transaction_status = TransactionStatus::Unknown;
            }
        }
        Ok(())
    }

    /// Applies the decisions of moves. The node that stores the batches and the node that requested them both do
    /// this, because either may know of a move first.
    pub(crate) fn apply_transaction_cuts(&self, lane: Lane, batches: &mut [LaneBatch], lane_end: Offset) {
        let catalog = self.catalog().state();
        for batch in batches {
            let Some(producer) = transactional_producer_id(batch) else { continue };
            let outcome = catalog.homes().cut_outcome(lane, producer, batch.base_offset, lane_end);
            batch.transaction_status = match (outcome, batch.transaction_status) {
                (CutOutcome::Excluded, _) => TransactionStatus::Aborted,
                (CutOutcome::CommittedIfOpen, TransactionStatus::Open) => TransactionStatus::Committed,
                (CutOutcome::AbortedIfOpen, TransactionStatus::Open) => TransactionStatus::Aborted,
                (_, status) => status,
            };
        }
    }
}

/// Unlike a gap of deleted events, an unknown outcome does not make Kafka consumers reset their offsets.
fn mark_lost_events(batches: &mut [LaneBatch]) {
    for batch in batches {
        if batch.marker() == Some(TransactionMarker::LOST_EVENTS) {
            batch.transaction_status = TransactionStatus::Unknown;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hole_of_lost_events_is_a_gap() {
        for (marker, gap_end) in [(TransactionMarker::FILLER, 5), (TransactionMarker::LOST_EVENTS, 9)] {
            let batch = marker.to_batch(Timestamp(1)).unwrap();
            let mut batches =
                vec![LaneBatch { batch, hole_len: 3, event_count: 1, ..LaneBatch::gap_before(Offset(8)) }];
            mark_lost_events(&mut batches);
            let (visible, _) = crate::lane_read::to_read_committed_view((batches, Offset(9)));
            assert_eq!(visible[0].previous_end(), Offset(gap_end));
        }
    }

    #[test]
    fn visible_end_inside_a_hole_is_no_gap() {
        let next = LaneBatch { hole_len: 5, event_count: 1, ..LaneBatch::gap_before(Offset(8)) };
        assert_eq!(clip_before(&next, Offset(6)).hole(), Offset(3)..Offset(6));
        assert_eq!(clip_before(&next, Offset(3)), LaneBatch::gap_before(Offset(3)));
        let lost =
            LaneBatch { batch: TransactionMarker::LOST_EVENTS.to_batch(Timestamp(1)).unwrap(), ..next };
        assert_eq!(clip_before(&lost, Offset(6)), LaneBatch::gap_before(Offset(6)));
    }
}
