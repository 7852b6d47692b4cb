//! Reads a queue's stream for as long as workers request events. The reader uses an ordinary subscription, which
//! already handles new lanes, remote nodes, gaps and repairs.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use meridian_coordination::group::CurrentTime;
use meridian_coordination::queue::jobs::EventPosition;
use meridian_coordination::queue::{BlockingTransaction, StreamReaderAction, copy_out_of_batch_buffer};
use meridian_reads::known_barriers::{KnownBarriers, uses_barriers};
use meridian_reads::recovered_logs::RecoveredLogs;
use meridian_reads::withheld_events::is_origin_unreachable;
use meridian_types::merge::Rank;
use meridian_types::{Cursor, Hlc, Lane, Offset};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;
use v1::subscribe_response::Response as ResponseKind;
use v1::subscribe_start::{Format, From};

use super::event_filter::FilteredEvents;
use super::handle::QueueHandle;
use crate::runtime::coordinator::QueueState;
use meridian_gateway::subscribe::next_event::hlc_at;
use meridian_gateway::subscribe::response_decoder::decode_messages;
use meridian_gateway::subscribe::subscription::{DeliveryOrder, GAP_REASON_REMOVED, open_queue_subscription};

/// The queue's stream reader stops after this long without a worker request. This timeout exceeds the longest time that
/// a worker may wait for an event.
const READER_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The queue's subscription is closed once the prefetch buffer has been full for this long, because it would otherwise
/// be disconnected as a slow consumer.
const BUFFER_FULL_TIMEOUT: Duration = Duration::from_secs(5);
const READER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The reader of a queue without workers pauses for this long after a request for a handover, which needs unchanged rows.
const HANDOVER_PAUSE: Duration = Duration::from_secs(10);
/// The shortest time between two checks whether open transactions have ended. An abort delivers no event.
const TRANSACTION_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Flow-control credit of the subscription.
const SUBSCRIPTION_CREDIT_BYTES: u64 = 256 * 1024;
/// The minimum flow-control credit per lane in a key-ordered queue. Such a queue needs the next events of every lane,
/// so it divides its credit among the lanes.
const MIN_CREDIT_BYTES_PER_LANE: u64 = 8 * 1024;

/// The last two snapshots of the lanes' end offsets. A snapshot reads the lanes one after another, so it can miss an
/// event that is older than one that it includes. `latest_end_offsets` is complete only up to the newest event in
/// `previous_end_offsets`.
struct LaneEndSnapshots {
    previous_end_offsets: Cursor,
    latest_end_offsets: Cursor,
    barriers: KnownBarriers,
    recovered_logs: RecoveredLogs,
    /// When the next snapshot is due even without new events. Set while transactions are open.
    refresh_at: Option<Instant>,
}

/// Lowers `lane_ends` to each origin's first partition barrier that its `mirrored` lanes have not reached. The
/// subscription withholds the later events, so waiting for them would stop the whole queue while that origin is down.
fn exclude_withheld_events(
    lane_ends: &mut Cursor,
    mirrored: &BTreeMap<Lane, Offset>,
    barriers: &KnownBarriers,
) {
    let mut unreached = BTreeMap::new();
    for &lane in mirrored.keys() {
        let Lane { origin, partition, .. } = lane;
        let end_of = |partition| mirrored.get(&Lane { partition, ..lane }).copied().unwrap_or_default();
        if let Some(barrier) =
            *unreached.entry(origin).or_insert_with(|| barriers.first_unreached(origin, end_of))
        {
            let end = lane_ends.next(origin, partition).min(barrier.end(partition));
            lane_ends.set(origin, partition, end);
        }
    }
}

fn events_of(responses: &[v1::SubscribeResponse]) -> impl Iterator<Item = (Lane, &v1::StoredEvent)> + Send {
    let batches = responses.iter().filter_map(|response| match &response.response {
        Some(ResponseKind::Events(v1::Events { lane: Some(lane), events, .. })) => {
            Some((Lane::try_from(lane).ok()?, events))
        }
        _ => None,
    });
    batches.flat_map(|(lane, events)| events.iter().map(move |event| (lane, event)))
}

/// Reads the stream into the queue until no worker has requested events for `READER_IDLE_TIMEOUT`.
pub(super) async fn run_stream_reader(queue: QueueHandle) {
    let mut lane_ends = LaneEndSnapshots {
        previous_end_offsets: Cursor::start(queue.id.stream),
        latest_end_offsets: Cursor::start(queue.id.stream),
        barriers: KnownBarriers::default(),
        recovered_logs: RecoveredLogs::default(),
        // The queue may still have the transactions that an earlier reader found.
        refresh_at: Some(Instant::now()),
    };
    while let Some(from) = queue.wait_until_events_needed().await {
        if let Err(error) = Box::pin(queue.run_subscription(from, &mut lane_ends)).await {
            tracing::debug!(queue = %queue.id.name, %error, "failed to read a queue's stream; restarting the read");
            tokio::time::sleep(READER_POLL_INTERVAL).await;
        }
    }
    // Wake waiting workers so that they notice if the queue has moved to another node or was reset.
    queue.group_cell.waiting_workers.notify_waiters();
}

impl QueueHandle {
    /// Waits until the queue needs more events, and returns the cursor to read from. `None` if the reader should stop.
    async fn wait_until_events_needed(&self) -> Option<Cursor> {
        loop {
            let next_read = self.update(|queue_state, now| {
                let idle_time = now.instant.saturating_duration_since(queue_state.last_request_at);
                queue_state.has_reader_task = idle_time < READER_IDLE_TIMEOUT;
                if !queue_state.has_reader_task {
                    queue_state.queue.clear_buffers();
                    return None;
                }
                Some(
                    (self.next_read_action(queue_state, now) != StreamReaderAction::Pause)
                        .then(|| queue_state.queue.read_cursor()),
                )
            });
            match next_read.ok()?.0? {
                _ if self.coordinator.is_deposed_or_failed() => return None,
                Some(from) => return Some(from),
                None => self.wait_until_prefetch_consumed(READER_POLL_INTERVAL).await,
            }
        }
    }

    /// Returns what the queue's reader should do next. The reader pauses while the node's memory budget is exhausted.
    fn next_read_action(&self, queue_state: &mut QueueState, now: CurrentTime) -> StreamReaderAction {
        let polled_at = queue_state.queue.last_worker_poll().map(|(_, polled_at)| polled_at);
        let is_handing_over = queue_state.offered_at.is_some_and(|offered_at| {
            polled_at < Some(offered_at) && now.instant < offered_at + HANDOVER_PAUSE
        });
        if is_handing_over || self.coordinator.memory_budget.is_full() {
            StreamReaderAction::Pause
        } else {
            queue_state.queue.schedule_buffered_events(now);
            queue_state.queue.next_read_action(now)
        }
    }

    async fn wait_until_prefetch_consumed(&self, timeout: Duration) {
        let _ = tokio::time::timeout(timeout, self.group_cell.prefetch_consumed.notified()).await;
    }

    /// Runs one subscription. Returns `Ok` if it is no longer needed or must be reopened at another position.
    async fn run_subscription(&self, from: Cursor, lane_ends: &mut LaneEndSnapshots) -> Result<(), ApiError> {
        let (is_ordered, _) = self.update(|queue_state, _| queue_state.queue.settings.ordered_by_key)?;
        let partitions = self.source_stream().filter(|_| is_ordered).map_or(1, |row| row.settings.partitions);
        let subscribe_start = v1::SubscribeStart {
            stream: self.stream_ref(),
            stream_id: self.id.stream.0,
            from: Some(From::Cursor(from.to_bytes().into())),
            credit_bytes: (SUBSCRIPTION_CREDIT_BYTES / u64::from(partitions.max(1)))
                .max(MIN_CREDIT_BYTES_PER_LANE),
            format: Format::Events.into(),
            ..v1::SubscribeStart::default()
        };
        let order = if is_ordered { DeliveryOrder::MirroredByKey } else { DeliveryOrder::ByLane };
        let (mut responses, mut final_status) =
            open_queue_subscription(self.manager.gateway().clone(), subscribe_start, order).await?;
        let mut buffer_full_since = None;
        loop {
            let ((demand, is_ordered), _) = self.update(|queue_state, now| {
                let idle_time = now.instant.saturating_duration_since(queue_state.last_request_at);
                let demand =
                    (idle_time < READER_IDLE_TIMEOUT).then(|| self.next_read_action(queue_state, now));
                (demand, queue_state.queue.settings.ordered_by_key)
            })?;
            match demand {
                _ if self.coordinator.is_deposed_or_failed() => return Ok(()),
                None | Some(StreamReaderAction::Restart) => return Ok(()),
                Some(StreamReaderAction::Pause) => {
                    if buffer_full_since.get_or_insert_with(Instant::now).elapsed() >= BUFFER_FULL_TIMEOUT {
                        return Ok(());
                    }
                    self.wait_until_prefetch_consumed(READER_POLL_INTERVAL).await;
                    continue;
                }
                Some(StreamReaderAction::Continue) => buffer_full_since = None,
            }
            if is_ordered && lane_ends.refresh_at.is_some_and(|at| at <= Instant::now()) {
                Box::pin(self.load_lane_ends(lane_ends)).await?;
                self.group_cell.waiting_workers.notify_one();
                continue;
            }
            let response = tokio::select! {
                biased;
                response = responses.next() => response,
                // Check again which lanes must be read: a key-ordered queue may now need events from a paused lane, or
                // the workers may have left.
                () = self.wait_until_prefetch_consumed(READER_POLL_INTERVAL) => continue,
            };
            let Some((framed, _permit)) = response else {
                let status = final_status.next().await;
                let subscription_ended_error =
                    || ApiError::new(Reason::NotReady, "the subscription has ended");
                return Err(status
                    .and_then(|status| ApiError::from_status(&status))
                    .unwrap_or_else(subscription_ended_error));
            };
            let messages = decode_messages(framed)?;
            let mut ranks = Vec::new();
            if is_ordered {
                self.refresh_lane_ends(&messages, lane_ends).await?;
                ranks = self.rank_responses(&messages).await?;
            }
            let filtered = self.apply_filter(events_of(&messages)).await?;
            let honours_delivery_times = self.honours_delivery_times(events_of(&messages)).await?;
            self.buffer_responses(messages, ranks, &filtered, honours_delivery_times)?;
        }
    }

    /// Returns the rank of each `Events` response.
    async fn rank_responses(&self, responses: &[v1::SubscribeResponse]) -> Result<Vec<Rank>, ApiError> {
        let mut ranker = self.manager.gateway().sequencer().ranker(self.id.stream).await?;
        let mut ranks = Vec::new();
        for response in responses {
            if let Some(ResponseKind::Events(v1::Events { lane: Some(lane), hlc, events, .. })) =
                &response.response
            {
                let (lane, offset) = (Lane::try_from(lane)?, events.first().map_or(0, |event| event.offset));
                ranks.push(ranker.rank(lane, Offset(offset), Hlc(*hlc)).await?);
            }
        }
        Ok(ranks)
    }

    /// Refreshes a key-ordered queue's snapshot of the lanes' end offsets. Does nothing if the known end offsets
    /// already cover every event that was stored before the events in `received`.
    async fn refresh_lane_ends(
        &self,
        received: &[v1::SubscribeResponse],
        known_ends: &mut LaneEndSnapshots,
    ) -> Result<(), ApiError> {
        let has_newer_events = |response: &v1::SubscribeResponse| {
            let Some(ResponseKind::Events(v1::Events { lane: Some(lane), events, .. })) = &response.response
            else {
                return false;
            };
            let known_end_offset = Lane::try_from(lane)
                .map_or(0, |lane| known_ends.previous_end_offsets.next(lane.origin, lane.partition).0);
            events.last().is_some_and(|last| last.offset >= known_end_offset)
        };
        if !received.iter().any(has_newer_events) {
            return Ok(());
        }
        Box::pin(self.load_lane_ends(known_ends)).await
    }

    /// Ranks the open transactions that start at `offsets`.
    async fn rank_transactions(
        &self,
        offsets: Vec<(Lane, Offset)>,
        is_ordinary_stream: bool,
    ) -> Result<Vec<BlockingTransaction>, ApiError> {
        let (gateway, mut transactions) = (self.manager.gateway(), Vec::new());
        if offsets.is_empty() {
            return Ok(transactions);
        }
        let (known, _) = self.update(|queue_state, _| queue_state.queue.blocking_transactions().to_vec())?;
        let mut ranker = gateway.sequencer().ranker(self.id.stream).await?;
        for (lane, first_offset) in offsets {
            let previous = known.iter().find(|open| (open.lane, open.first_offset) == (lane, first_offset));
            let hlc = match previous.filter(|open| open.rank.hlc > Hlc::ZERO) {
                Some(open) => open.rank.hlc,
                // A lagging replica lacks the frame. Assume the earliest time until the next check.
                None => hlc_at(gateway, lane, first_offset).await?.unwrap_or(Hlc::ZERO),
            };
            let rank = ranker.rank(lane, first_offset, hlc).await?;
            let blocks_only_own_origin =
                is_ordinary_stream && is_origin_unreachable(gateway.reads(), lane.origin);
            transactions.push(BlockingTransaction { lane, first_offset, rank, blocks_only_own_origin });
        }
        Ok(transactions)
    }

    /// Passes the lanes' current ends and open transactions to a key-ordered queue.
    async fn load_lane_ends(&self, known_ends: &mut LaneEndSnapshots) -> Result<(), ApiError> {
        let (mut lane_ends, mut blocked_offsets) = (Cursor::start(self.id.stream), Vec::new());
        let order = self.manager.gateway().sequencer().order_of(self.id.stream).await?;
        let finished = order.as_ref().map(|order| order.finished_ends()).unwrap_or_default();
        finished.lane_offsets().for_each(|(origin, partition, end)| lane_ends.set(origin, partition, end));
        let reads = self.manager.reads();
        let extents = match self.source_stream().filter(|row| !row.past_partition_counts.is_empty()) {
            // A moved key's earlier event may be acknowledged, although this node lacks its receipts.
            Some(row) => reads.expected_lane_extents(row.id, reads.shards_of_stream(&row)).await?,
            None => self.manager.stream_extents(self.id.stream).await?,
        };
        for extent in &extents {
            let Lane { origin, partition, .. } = extent.lane;
            let end = extent.end_offset.max(finished.get(origin, partition));
            // Only ordered events are delivered, so the queue must not wait for later ones.
            let ordered_end = order.as_ref().map_or(end, |order| order.ordered_end(origin, partition));
            let blocked = reads.transaction_blocking_offset(extent);
            lane_ends.set(origin, partition, blocked.unwrap_or(end).min(ordered_end));
            if let Some(offset) = blocked.map(|offset| offset.max(extent.start_offset))
                && offset < extent.end_offset.min(ordered_end)
            {
                blocked_offsets.push((extent.lane, offset));
            }
        }
        if order.is_none()
            && let Some(row) = self.source_stream()
            && uses_barriers(reads, &row)
        {
            let mut mirrored: BTreeMap<Lane, Offset> =
                extents.iter().map(|extent| (extent.lane, extent.end_offset)).collect();
            mirrored.retain(|lane, _| lane.origin != self.manager.shard_host().local_origin());
            Box::pin(known_ends.barriers.load_up_to(reads, &row, Vec::from_iter(mirrored.clone()))).await?;
            exclude_withheld_events(&mut lane_ends, &mirrored, &known_ends.barriers);
            known_ends.barriers.stop_at_unknown_increases(&mut lane_ends, row.settings.partitions);
        }
        if order.as_ref().is_none_or(|order| order.home().is_some())
            && let Some(row) = self.source_stream()
        {
            let lanes: Vec<Lane> = extents.iter().map(|extent| extent.lane).collect();
            let check = Box::pin(known_ends.recovered_logs.check(reads, &row, lanes)).await;
            for (Lane { origin, partition, .. }, end) in check.recovered_ends {
                lane_ends.set(origin, partition, end.max(lane_ends.next(origin, partition)));
            }
            // The subscription withholds these lanes, which must not stop the jobs of other regions.
            for lane in check.waiting_lanes {
                lane_ends.set(lane.origin, lane.partition, finished.get(lane.origin, lane.partition));
            }
        }
        let has_added_partitions = self
            .source_stream()
            .is_some_and(|row| !row.past_partition_counts.is_empty() || uses_barriers(reads, &row));
        // Without added partitions, only lanes of different origins share keys.
        if !has_added_partitions && extents.windows(2).all(|pair| pair[0].lane.origin == pair[1].lane.origin)
        {
            blocked_offsets.clear();
        }
        let transactions = Box::pin(self.rank_transactions(blocked_offsets, order.is_none())).await?;
        known_ends.refresh_at =
            (!transactions.is_empty()).then(|| Instant::now() + TRANSACTION_CHECK_INTERVAL);
        self.update(|queue_state, _| {
            queue_state.queue.set_end_offsets(lane_ends.lanes(), has_added_partitions);
            queue_state.queue.set_blocking_transactions(transactions);
        })?;
        known_ends.previous_end_offsets = std::mem::replace(&mut known_ends.latest_end_offsets, lane_ends);
        Ok(())
    }

    /// Returns the names of the stream and its tenant, or `None` if either was deleted.
    fn stream_ref(&self) -> Option<v1::StreamRef> {
        let state = self.manager.catalog().state();
        let row = state.stream(self.id.stream)?;
        let tenant = state.tenant(row.tenant)?.name.to_string();
        Some(v1::StreamRef { tenant, stream: row.name.to_string() })
    }

    fn buffer_responses(
        &self,
        mut responses: Vec<v1::SubscribeResponse>,
        ranks: Vec<Rank>,
        filtered: &FilteredEvents,
        honours_delivery_times: bool,
    ) -> Result<(), ApiError> {
        for response in &mut responses {
            match &mut response.response {
                Some(ResponseKind::Events(events)) => {
                    events.events.iter_mut().for_each(copy_out_of_batch_buffer)
                }
                Some(ResponseKind::Gap(v1::Gap { lane: Some(lane), first, next, reason }))
                    if reason == GAP_REASON_REMOVED =>
                {
                    let lane = Lane::try_from(&*lane)?;
                    if !self.manager.is_compacted_hole_lost(&self.group_cell, lane, Offset(*next)) {
                        // The queue skips the offsets before an empty gap.
                        *first = *next;
                    }
                }
                _ => {}
            }
        }
        let (mut excluded_count, mut needs_maintenance) = (0, false);
        let (has_caught_up, _) = self.update(|queue_state, now| {
            queue_state.queue.ignores_delivery_times = !honours_delivery_times;
            let (mut has_caught_up, mut ranks) = (false, ranks.into_iter());
            for response in responses {
                match response.response {
                    Some(ResponseKind::Events(v1::Events { lane: Some(lane), hlc, events, .. })) => {
                        let rank = ranks.next().unwrap_or(Hlc(hlc).into());
                        let lane = Lane::try_from(&lane)?;
                        let offsets = events.iter().map(|event| Offset(event.offset));
                        let excluded = offsets
                            .filter(|&offset| filtered.get(&EventPosition { lane, offset }) == Some(&None));
                        excluded_count += queue_state.queue.exclude_events(lane, excluded);
                        queue_state.queue.on_events(lane, rank, events, now);
                    }
                    Some(ResponseKind::Gap(v1::Gap { lane: Some(lane), first, next, .. })) => {
                        let lane = Lane::try_from(&lane)?;
                        queue_state.queue.advance_read_offset(lane, Offset(first));
                        queue_state.queue.on_gap(lane, Offset(next));
                    }
                    Some(ResponseKind::Mark(mark)) => {
                        // Skip to the subscription's cursor, so that transaction markers at the end of a lane do not
                        // count as lost events once retention deletes them.
                        if let Ok(cursor) = Cursor::from_bytes(&mark.cursor) {
                            cursor
                                .lanes()
                                .for_each(|(lane, next)| queue_state.queue.advance_read_offset(lane, next));
                        }
                        has_caught_up |= mark.caught_up;
                        queue_state.stalled_transactions = mark.stalled;
                    }
                    _ => {}
                }
            }
            queue_state.has_caught_up |= has_caught_up;
            queue_state.queue.schedule_buffered_events(now);
            needs_maintenance = queue_state.queue.has_scheduled_events() && !queue_state.has_maintenance_task;
            Ok::<bool, ApiError>(has_caught_up)
        })?;
        self.manager.gateway().metrics().filtered_out_events.inc_by(excluded_count);
        if needs_maintenance {
            self.start_background_tasks(false)?;
        }
        if has_caught_up? {
            // Wake workers that did not ask to wait, so that they get an empty response.
            self.group_cell.waiting_workers.notify_waiters();
        }
        self.group_cell.waiting_workers.notify_one();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use meridian_storage::partition_barrier::PartitionBarrier;
    use meridian_types::Partition;

    use super::*;

    #[test]
    fn queue_does_not_wait_for_events_past_an_unreached_barrier() {
        let lanes = [0, 1].map(|no| Lane { partition: Partition(no), ..Lane::default() });
        let mut barriers = KnownBarriers::default();
        barriers.insert(lanes[0].origin, PartitionBarrier { hlc: Hlc(1), ends: vec![Offset(4), Offset(0)] });
        for (stored, awaited) in [([3, 5], [3, 0]), ([4, 5], [4, 5])] {
            let mirrored: BTreeMap<Lane, Offset> = lanes.into_iter().zip(stored.map(Offset)).collect();
            let mut ends = Cursor::start(lanes[0].stream);
            for (lane, end) in &mirrored {
                ends.set(lane.origin, lane.partition, *end);
            }
            exclude_withheld_events(&mut ends, &mirrored, &barriers);
            assert_eq!(lanes.map(|lane| ends.next(lane.origin, lane.partition)), awaited.map(Offset));
        }
    }
}
