//! Reads a work queue's events individually by offset, to redeliver or dead-letter them.

use std::collections::{BTreeMap, BTreeSet};

use meridian_batch::{BatchLimits, clear_transactional_flag, decode_batch};
use meridian_coordination::queue::jobs::EventPosition;
use meridian_coordination::queue::{EventContent, copy_out_of_batch_buffer};
use meridian_gateway::late_events::resolve_late_batches;
use meridian_types::limits::BATCH_BYTES;
use meridian_types::{Hlc, Lane, NodeId, Offset};
use meridian_wire::{ApiError, Reason, v1};

use super::dead_letter_batch::event_from_dead_letter;
use super::handle::QueueHandle;
use crate::manager::GroupManager;
use meridian_reads::lane_read::{LaneBatch, LaneRead, damaged_batch_error, read_with_permit};
use meridian_reads::peers::PeerError;
use meridian_reads::tier::errors::is_tier_error;
use meridian_reads::tier_fallback::read_lane_with_fallback;

/// Size of one read. A larger batch is returned whole.
const BYTES_PER_LANE_READ: usize = 128 * 1024;

/// Events that were found in a lane. `None` for one that is hidden from readers.
type EventsByOffset = BTreeMap<Offset, Option<EventContent>>;

/// The result of fetching events. A requested event that appears in none of the fields no longer exists.
#[derive(Debug, Default)]
pub(super) struct FetchedEvents {
    pub contents: BTreeMap<EventPosition, EventContent>,
    /// Events that a forced move has since hidden from readers, for example as duplicates.
    pub hidden_positions: BTreeSet<EventPosition>,
    /// Lanes that cannot be read now.
    pub unavailable_lanes: BTreeSet<Lane>,
    /// Events that were not read because the byte limit was reached.
    pub positions_over_byte_limit: BTreeSet<EventPosition>,
}

impl QueueHandle {
    /// Reads events of the queue's stream, up to about `max_bytes` but at least one. A redriven event that the stream
    /// no longer retains is read from its dead letter.
    pub(super) async fn fetch_events(
        &self,
        mut positions: Vec<EventPosition>,
        max_bytes: usize,
    ) -> FetchedEvents {
        let mut fetched = self.read_positions(&positions, max_bytes).await;
        positions.retain(|position| {
            !fetched.contents.contains_key(position) && !fetched.positions_over_byte_limit.contains(position)
        });
        if positions.is_empty() {
            return fetched;
        }
        let letter_by_event = self.update(|queue_state, _| {
            positions
                .iter()
                .filter_map(|position| {
                    Some((*position, queue_state.queue.dead_letter_position_of(*position)?))
                })
                .collect()
        });
        let mut letter_by_event: BTreeMap<EventPosition, EventPosition> =
            letter_by_event.map(|(letters, _)| letters).unwrap_or_default();
        letter_by_event
            .retain(|_, letter| self.manager.catalog().state().stream(letter.lane.stream).is_some());
        let letter_positions: Vec<EventPosition> = letter_by_event.values().copied().collect();
        let mut fetched_letters = self.read_positions(&letter_positions, max_bytes).await;
        for (position, letter) in letter_by_event {
            if let Some(content) = fetched_letters
                .contents
                .remove(&letter)
                .and_then(|dead_letter| event_from_dead_letter(dead_letter, position, &self.id.name))
            {
                fetched.contents.insert(position, content);
            } else if fetched_letters.positions_over_byte_limit.contains(&letter) {
                fetched.positions_over_byte_limit.insert(position);
            } else if fetched_letters.unavailable_lanes.contains(&letter.lane) {
                fetched.unavailable_lanes.insert(position.lane);
            }
        }
        fetched
    }

    async fn read_positions(&self, positions: &[EventPosition], max_bytes: usize) -> FetchedEvents {
        let mut lanes: BTreeMap<Lane, BTreeSet<Offset>> = BTreeMap::new();
        for &EventPosition { lane, offset } in positions {
            lanes.entry(lane).or_default().insert(offset);
        }
        for (lane, offsets) in &mut lanes {
            *offsets = offsets.split_off(&self.manager.reads().first_untrimmed_offset(*lane));
        }
        let (mut fetched, mut remaining_bytes) = (FetchedEvents::default(), max_bytes);
        for (lane, offsets) in lanes {
            match self.manager.read_offsets(lane, offsets, remaining_bytes).await {
                Ok((read_events, deferred)) => {
                    remaining_bytes = remaining_bytes
                        .saturating_sub(read_events.values().flatten().map(EventContent::memory_bytes).sum());
                    fetched
                        .positions_over_byte_limit
                        .extend(deferred.into_iter().map(|offset| EventPosition { lane, offset }));
                    for (offset, content) in read_events {
                        let position = EventPosition { lane, offset };
                        if let Some(content) = content {
                            fetched.contents.insert(position, content);
                        } else {
                            fetched.hidden_positions.insert(position);
                        }
                    }
                }
                Err(error) => {
                    tracing::debug!(%lane, %error, "failed to read a queue's events");
                    fetched.unavailable_lanes.insert(lane);
                }
            }
        }
        fetched
    }
}

impl GroupManager {
    /// Reads batches of a lane from any node of the region that serves it. Also returns the lane's end.
    pub(super) async fn read_batches(&self, lane: Lane, from: Offset) -> Result<LaneRead, ApiError> {
        let read_lane = || read_lane_with_fallback(self.reads(), lane, from, BYTES_PER_LANE_READ);
        read_with_permit(&self.gateway().memory_budgets().delivery_memory, BYTES_PER_LANE_READ, read_lane)
            .await
    }

    /// Converts the batches of a read that started at `from` to those that a subscription would deliver.
    async fn resolve_batches(
        &self,
        lane: Lane,
        from: Offset,
        batches: Vec<LaneBatch>,
    ) -> Result<Vec<LaneBatch>, ApiError> {
        let home = self.catalog().state().homes().get(lane.stream).cloned();
        let Some(home) = home else { return Ok(batches) };
        let resolved = resolve_late_batches(self.gateway(), &home, lane, from, batches).await?;
        resolved.ok_or_else(|| {
            ApiError::new(Reason::NotReady, format!("the late events of lane {lane} are not readable yet"))
        })
    }

    /// Reads the events at `offsets` until they total `max_bytes`. Returns those events and the offsets still unread.
    /// Events that no region retains are omitted from both.
    async fn read_offsets(
        &self,
        lane: Lane,
        mut offsets: BTreeSet<Offset>,
        max_bytes: usize,
    ) -> Result<(EventsByOffset, BTreeSet<Offset>), ApiError> {
        let mut pending_offsets = offsets.clone();
        let (mut events_by_offset, mut bytes) = (BTreeMap::new(), 0);
        while let Some(from) = pending_offsets.first().copied().filter(|_| bytes < max_bytes) {
            let (batches, _, _permit) = self.read_batches(lane, from).await?;
            let batches = self.resolve_batches(lane, from, batches).await?;
            let next_offset = batches.last().map_or(from, LaneBatch::next_offset);
            if next_offset <= from && !self.reads().has_live_origin(lane) {
                // The lane ended when its origin was restored or removed, so no more events will arrive here. Only
                // another region can have the remaining offsets.
                pending_offsets.clear();
                break;
            }
            if next_offset <= from {
                let message = format!("this region does not have offset {from} of lane {lane} yet");
                return Err(ApiError::new(Reason::NotReady, message));
            }
            // Other regions remove compacted events too, so the queue must not wait for one that is unreachable.
            let compacted_before = self.reads().compacted_before(lane);
            for batch in &batches {
                for offset in pending_offsets.range(batch.hole()).filter(|offset| **offset < compacted_before)
                {
                    offsets.remove(offset);
                }
            }
            let later_offsets = pending_offsets.split_off(&next_offset);
            let decoded_events = self
                .decode_batches(lane, batches, std::mem::replace(&mut pending_offsets, later_offsets))
                .await?;
            bytes += decoded_events.values().flatten().map(EventContent::memory_bytes).sum::<usize>();
            events_by_offset.extend(decoded_events);
        }
        let is_missing =
            |offset: &Offset| !events_by_offset.contains_key(offset) && !pending_offsets.contains(offset);
        let missing_offsets = offsets.into_iter().filter(is_missing).collect::<BTreeSet<_>>();
        if !missing_offsets.is_empty() {
            events_by_offset.extend(self.read_remote_offsets(lane, missing_offsets).await?);
        }
        Ok((events_by_offset, pending_offsets))
    }

    /// Reads from other regions the events that this region no longer has, or never had.
    async fn read_remote_offsets(
        &self,
        lane: Lane,
        offsets: BTreeSet<Offset>,
    ) -> Result<EventsByOffset, ApiError> {
        let Some(shard) = self.reads().shard_of(lane) else { return Ok(BTreeMap::new()) };
        let mut events_by_offset = BTreeMap::new();
        let remote_ranges =
            self.reads().remote_offset_ranges(lane.stream, &BTreeSet::from([shard]), None).await;
        for offset in offsets {
            if events_by_offset.contains_key(&offset) {
                continue;
            }
            let ranges = remote_ranges.get(&lane).into_iter().flatten();
            let mut bucket_error = None;
            for range in ranges.filter(|range| range.start_offset <= offset && offset < range.end_offset) {
                match self.read_remote_batches(range.node, lane, offset).await {
                    Ok(batches) => {
                        let batches = self.resolve_batches(lane, offset, batches).await?;
                        events_by_offset
                            .extend(self.decode_batches(lane, batches, BTreeSet::from([offset])).await?);
                        // That region may have the same gap, and then returns later events.
                        if events_by_offset.contains_key(&offset) {
                            break;
                        }
                    }
                    Err(PeerError::Rejected(error)) if is_tier_error(&error) => bucket_error = Some(error),
                    Err(error) => tracing::debug!(%lane, ?error, "failed to read events from another region"),
                }
            }
            if let Some(error) = bucket_error.filter(|_| !events_by_offset.contains_key(&offset)) {
                return Err(error);
            }
            if !events_by_offset.contains_key(&offset) && self.is_any_region_unreachable() {
                let message = "cannot fetch the event: this region does not have it, and the event may be in a region \
                 that is unreachable";
                return Err(ApiError::new(Reason::NotReady, message));
            }
        }
        Ok(events_by_offset)
    }

    async fn read_remote_batches(
        &self,
        node: NodeId,
        lane: Lane,
        from: Offset,
    ) -> Result<Vec<LaneBatch>, PeerError> {
        let read_lane = || self.reads().peers().read_lane(node, lane, from, BYTES_PER_LANE_READ as u64);
        Ok(read_with_permit(&self.gateway().memory_budgets().delivery_memory, BYTES_PER_LANE_READ, read_lane)
            .await?
            .0)
    }

    fn is_any_region_unreachable(&self) -> bool {
        let catalog_state = self.catalog().state();
        catalog_state.nodes().any(|node| {
            self.reads().is_node_in_other_region(node.id)
                && self.reads().unreachable_nodes().contains(node.id)
        })
    }

    /// Extracts the events at the given offsets, decompressing one batch at a time.
    async fn decode_batches(
        &self,
        lane: Lane,
        batches: Vec<LaneBatch>,
        offsets: BTreeSet<Offset>,
    ) -> Result<EventsByOffset, ApiError> {
        let _permit =
            self.gateway().memory_budgets().batch_unpacking_memory.acquire(BATCH_BYTES as u64).await;
        let extracted_events =
            tokio::task::spawn_blocking(move || extract_events(lane, batches, &offsets)).await;
        extracted_events.map_err(|_| self.not_ready_error())?
    }
}

fn extract_events(
    lane: Lane,
    batches: Vec<LaneBatch>,
    offsets: &BTreeSet<Offset>,
) -> Result<EventsByOffset, ApiError> {
    let mut extracted_events = EventsByOffset::new();
    // A filler can take the offset of a compacted event, which is deleted and not hidden.
    for batch in batches.into_iter().filter(|batch| !batch.is_filler()) {
        let (base, hlc) = (batch.base_offset, Hlc(batch.hlc));
        let mut requested_offsets = offsets.range(base..batch.next_offset()).peekable();
        if requested_offsets.peek().is_none() || batch.is_marker_or_aborted() {
            extracted_events.extend(requested_offsets.map(|offset| (*offset, None)));
            continue;
        }
        let records = decode_batch(clear_transactional_flag(batch.batch), &BatchLimits::FOR_STORED_BATCHES)
            .map_err(|error| damaged_batch_error(lane, base, &error))?;
        for (index, record) in (0..).zip(records) {
            let offset = base.plus(index);
            if offsets.contains(&offset) {
                let mut event = to_stored_event(offset, record.event);
                copy_out_of_batch_buffer(&mut event);
                extracted_events.insert(offset, Some(EventContent { hlc, stage: 0, event }));
            }
        }
    }
    Ok(extracted_events)
}

fn to_stored_event(offset: Offset, event: meridian_batch::Event) -> v1::StoredEvent {
    let to_wire_header = |header: meridian_batch::Header| v1::Header { key: header.key, value: header.value };
    v1::StoredEvent {
        offset: offset.0,
        timestamp_ms: event.timestamp.0,
        key: event.key,
        value: event.value,
        headers: event.headers.into_iter().map(to_wire_header).collect(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_batch::{BatchBuilder, Codec, Event};
    use meridian_storage::index::TransactionStatus;

    use super::*;

    #[test]
    fn hidden_event_differs_from_a_deleted_one() {
        let gap = || LaneBatch::gap_before(Offset(10));
        let hidden = LaneBatch { event_count: 2, transaction_status: TransactionStatus::Aborted, ..gap() };
        let offsets = BTreeSet::from([9, 11, 12].map(Offset));
        let events = extract_events(Lane::default(), vec![gap(), hidden], &offsets).unwrap();
        assert_eq!(events, EventsByOffset::from([(Offset(11), None)]));
    }

    #[test]
    fn extracts_events_from_middle_of_batches() {
        let batch = |base: u64, values: &[&'static str]| {
            let mut builder = BatchBuilder::new(Codec::Lz4);
            for value in values {
                builder.push(&Event { value: Some(Bytes::from(*value)), ..Event::default() }).unwrap();
            }
            let event_count = values.len() as u32;
            LaneBatch {
                hole_len: 0,
                base_offset: Offset(base),
                event_count,
                hlc: base,
                batch: builder.build().unwrap(),
                transaction_status: Default::default(),
            }
        };
        let batches = vec![batch(10, &["a", "b", "c"]), LaneBatch::gap_before(Offset(20)), batch(20, &["d"])];
        let offsets = BTreeSet::from([11, 12, 15, 20, 21].map(Offset));
        let extracted_events = extract_events(Lane::default(), batches, &offsets).unwrap();
        let actual: Vec<_> = extracted_events
            .iter()
            .map(|(offset, content)| (offset, content.as_ref().unwrap()))
            .map(|(offset, content)| (offset.0, content.hlc.0, content.event.value.as_deref().unwrap()))
            .collect();
        assert_eq!(actual, [(11, 10, &b"b"[..]), (12, 10, &b"c"[..]), (20, 20, &b"d"[..])]);
    }

    #[test]
    fn compacted_event_is_not_hidden() {
        let filler = LaneBatch::filler(Offset(3)..Offset(6), 0, meridian_types::LogEpoch(0));
        let events = extract_events(Lane::default(), vec![filler], &BTreeSet::from([4, 5].map(Offset)));
        assert!(events.unwrap().is_empty());
    }
}
