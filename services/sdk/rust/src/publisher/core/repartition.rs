//! Rebatches events after a stream gains partitions or is recreated, or after an event violates its contract.
//!
//! Nothing is sent to a key's new partition until all earlier requests are answered, which preserves per-key order.
//! Events that were not stored or never sent are then rebatched in order.

use std::time::Instant;

use meridian_batch::{BatchLimits, Record, decode_batch};
use meridian_types::limits::PARTITIONS;
use meridian_types::partition_for_key;
use meridian_wire::Reason;
use meridian_wire::v1::PublishBatchesResponse;
use meridian_wire::v1::publish_batches_response::Result as BatchOutcome;

use super::PublisherCore;
use crate::publisher::error::{PublishError, Stored};
use crate::publisher::partition::{BatchState, BatchToRequeue, PartitionSendQueue};
use crate::publisher::receipt::BatchWaiters;

/// Maximum number of consecutive contract violations that fail only the invalid event. Each costs a round trip, so a
/// further violation fails all of the partition's pending events.
pub(super) const MAX_CONSECUTIVE_CONTRACT_VIOLATIONS: u32 = 100;

impl<W: BatchWaiters> PublisherCore<W> {
    /// Returns the number of partitions that events can be sent to.
    pub(crate) fn partition_count(&self) -> u32 {
        self.partitions.len() as u32
    }

    /// Returns the maximum event size.
    pub(crate) fn max_event_bytes(&self) -> usize {
        self.settings.max_event_bytes
    }

    /// Handles a partition count that a node reported. Only an increase is applied, because the node may be out of
    /// date.
    pub(crate) fn on_partition_count(&mut self, now: Instant, count: u32) {
        if count <= self.partition_count()
            || count > PARTITIONS
            || self.fatal_error.is_some()
            || self.recreated_stream.is_some()
        {
            return;
        }
        self.add_partitions(now, count);
        self.partitions.iter_mut().for_each(PartitionSendQueue::start_draining);
        self.is_repartitioning = true;
        // Wake the background tasks, so that they assign a node to each new partition.
        self.should_wake_tasks = true;
        self.requeue_events_if_drained(now);
    }

    pub(super) fn add_partitions(&mut self, now: Instant, partition_count: u32) {
        let settings = &self.settings;
        let create_partition = || {
            PartitionSendQueue::new(settings.codec, settings.max_batch_bytes, settings.max_event_bytes, now)
        };
        let partition_count = self.partitions.len().max(partition_count as usize);
        self.partitions.resize_with(partition_count, create_partition);
    }

    /// Moves all unsent events to their new partitions, once no request is in flight.
    pub(super) fn requeue_events_if_drained(&mut self, now: Instant) {
        let is_drained = match &self.recreated_stream {
            Some(_) => self.partitions.iter().all(PartitionSendQueue::is_old_stream_drained),
            None => self.is_repartitioning && self.partitions.iter().all(PartitionSendQueue::is_drained),
        };
        if !is_drained || self.fatal_error.is_some() {
            return;
        }
        self.is_repartitioning = false;
        let recreated_stream = self.recreated_stream.take();
        if let Some(recreated_stream) = &recreated_stream {
            self.fail_possibly_stored_batches(now, recreated_stream);
        }
        self.settings.partition_count =
            recreated_stream.as_ref().map_or(self.partition_count(), |new| new.partition_count);
        let partition_count = self.settings.partition_count as usize;
        let reclaim_batches = |(index, partition): (usize, &mut PartitionSendQueue<W>)| {
            (partition.is_stream_gone, partition.is_draining) = (false, false);
            partition.take_unstored_batches().into_iter().map(move |batch| (index, batch)).collect::<Vec<_>>()
        };
        let batches: Vec<_> = self.partitions.iter_mut().enumerate().flat_map(reclaim_batches).collect();
        self.partitions.truncate(partition_count);
        self.sticky_partition %= partition_count;
        let error =
            recreated_stream.map(|new| PublishError::Refused { error: new.error, stored: Stored::No });
        for (index, batch) in batches {
            self.requeue(now, index, batch, None, error.as_ref().unwrap_or(&PublishError::Closed));
        }
        self.should_wake_tasks = true;
    }

    /// Handles the rejection of a partition's oldest batch for one invalid event. Fails that event, and queues the
    /// other sent events for a new producer session. Returns `false` if the whole batch must fail instead.
    pub(super) fn fail_invalid_event(&mut self, now: Instant, index: usize, error: &PublishError) -> bool {
        let PublishError::Refused { error: rejection, stored: Stored::No } = error else { return false };
        let mut invalid = rejection.metadata.get("event_index").and_then(|text| text.parse::<u32>().ok());
        let partition = &mut self.partitions[index];
        if invalid.is_none() || partition.consecutive_rejections >= MAX_CONSECUTIVE_CONTRACT_VIOLATIONS {
            partition.consecutive_rejections = 0;
            return false;
        }
        partition.consecutive_rejections += 1;
        partition.sequenced_batches.iter_mut().for_each(|batch| batch.state = BatchState::NotStored);
        partition.schedule_resend(now);
        partition.close_open_batch();
        let unsent_batches = std::mem::take(&mut partition.closed_batches);
        for batch in partition.take_unstored_batches() {
            self.requeue(now, index, batch, invalid.take(), error);
        }
        self.partitions[index].close_open_batch();
        self.partitions[index].closed_batches.extend(unsent_batches);
        true
    }

    /// Queues the events of a batch from partition `index` again. The event at position `invalid`, and events whose
    /// partition no longer exists, fail with `error`.
    fn requeue(
        &mut self,
        now: Instant,
        index: usize,
        BatchToRequeue { batch, keyed_event_ranges, waiters }: BatchToRequeue<W>,
        invalid: Option<u32>,
        error: &PublishError,
    ) {
        let events = decode_batch(batch, &BatchLimits::FOR_STORED_BATCHES)
            .unwrap_or_else(|error| unreachable!("a locally built batch must decode: {error}"));
        let mut tickets = Vec::with_capacity(events.len());
        for (position, (Record { event, .. }, waiter)) in (0..).zip(events.zip(waiters.to_entries(now))) {
            let by_key = keyed_event_ranges.contains(position);
            let key = event.key.as_ref().filter(|_| by_key);
            let target =
                key.map_or(index, |key| partition_for_key(key, self.settings.partition_count).0 as usize);
            if let Some(partition) = self.partitions.get_mut(target).filter(|_| invalid != Some(position)) {
                let ticket = partition.push(&event, by_key, waiter, &mut self.buffer_pool);
                tickets.push(ticket.unwrap_or_else(|error| unreachable!("a valid event must fit: {error}")));
                continue;
            }
            // Close the batch of the events before the invalid one, so that a later contract violation does not delay
            // them again.
            self.partitions.get_mut(target).into_iter().for_each(PartitionSendQueue::close_open_batch);
            let mut failed = W::default();
            tickets.push(failed.add(waiter));
            self.record_outcome(failed, 1, Err(error.clone()));
        }
        waiters.redirect_to_new_batches(tickets);
        self.should_wake_tasks = true;
    }
}

/// Returns the partition count that a response reports, or 0 if it reports none.
pub(super) fn reported_partition_count(response: &PublishBatchesResponse) -> u32 {
    let partition_count_in_error = match &response.result {
        // A PARTITIONS_CHANGED error also carries a partition count. Use that count too, because the partition's
        // leader may know of more partitions than the responding node.
        Some(BatchOutcome::Error(error)) if error.reason == Reason::PartitionsChanged.as_str() => {
            error.metadata.get("partitions").and_then(|count| count.parse().ok())
        }
        _ => None,
    };
    response.partitions.max(partition_count_in_error.unwrap_or(0))
}
