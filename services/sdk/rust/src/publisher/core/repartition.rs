//! Remaps keys to partitions after a stream gains partitions or is recreated.
//!
//! Nothing is sent to a key's new partition until all earlier requests are answered, which preserves per-key order.
//! Events that were not stored or never sent are then rebatched in order.

use std::time::Instant;

use meridian_batch::{Limits, Record, decode};
use meridian_types::limits::PARTITIONS;
use meridian_types::partition_for_key;
use meridian_wire::Reason;
use meridian_wire::v1::PublishBatchesResponse;
use meridian_wire::v1::publish_batches_response::Result as BatchOutcome;

use super::PublisherCore;
use crate::publisher::partition::{Partition, ReclaimedBatch};
use crate::publisher::receipt::Waiters;

impl<W: Waiters> PublisherCore<W> {
    /// Returns the number of partitions that events can be sent to.
    pub(crate) fn partitions(&self) -> u32 {
        self.partitions.len() as u32
    }

    /// Returns the maximum event size.
    pub(crate) fn event_bytes(&self) -> usize {
        self.settings.max_event_bytes
    }

    /// Handles a partition count that a node reported. Only an increase is applied, because the node may be out of
    /// date.
    pub(crate) fn on_partition_count(&mut self, now: Instant, count: u32) {
        if count <= self.partitions()
            || count > PARTITIONS
            || self.fatal_error.is_some()
            || self.recreated_stream.is_some()
        {
            return;
        }
        self.add_partitions(now, count);
        self.partitions.iter_mut().for_each(Partition::start_draining);
        self.is_repartitioning = true;
        // Wake the background tasks, so that they assign a node to each new partition.
        self.needs_wake = true;
        self.rebatch(now);
    }

    pub(super) fn add_partitions(&mut self, now: Instant, partition_count: u32) {
        let settings = &self.settings;
        let create_partition =
            || Partition::new(settings.codec, settings.max_batch_bytes, settings.max_event_bytes, now);
        let partition_count = self.partitions.len().max(partition_count as usize);
        self.partitions.resize_with(partition_count, create_partition);
    }

    /// Moves all unsent events to their new partitions, once no request is in flight.
    pub(super) fn rebatch(&mut self, now: Instant) {
        let is_drained = match &self.recreated_stream {
            Some(_) => self.partitions.iter().all(Partition::is_old_stream_drained),
            None => self.is_repartitioning && self.partitions.iter().all(Partition::is_drained),
        };
        if !is_drained || self.fatal_error.is_some() {
            return;
        }
        self.is_repartitioning = false;
        let recreated_stream = self.recreated_stream.take();
        if let Some(recreated_stream) = &recreated_stream {
            self.fail_possibly_stored(now, recreated_stream);
        }
        self.settings.partitions = recreated_stream.as_ref().map_or(self.partitions(), |new| new.partitions);
        let partition_count = self.settings.partitions as usize;
        let reclaim_batches = |(index, partition): (usize, &mut Partition<W>)| {
            partition.reclaim().into_iter().map(move |batch| (index, batch)).collect::<Vec<_>>()
        };
        let batches: Vec<_> = self.partitions.iter_mut().enumerate().flat_map(reclaim_batches).collect();
        self.partitions.truncate(partition_count);
        self.sticky_partition %= partition_count;
        for (index, ReclaimedBatch { batch, keyed_event_ranges, waiters }) in batches {
            let events = match decode(batch, &Limits::FOR_STORED_BATCHES) {
                Ok(events) => events,
                // Decoding cannot fail, because this publisher built the batch within the same limits that the decoder
                // applies.
                Err(error) => unreachable!("a locally built batch must decode: {error}"),
            };
            let mut tickets = Vec::with_capacity(events.len());
            for (position, (Record { event, .. }, waiter)) in (0..).zip(events.zip(waiters.to_entries(now))) {
                let is_partitioned_by_key = keyed_event_ranges.contains(position);
                let target_partition = match &event.key {
                    Some(key) if is_partitioned_by_key => {
                        partition_for_key(key, self.settings.partitions).0 as usize
                    }
                    _ => index,
                };
                let Some(partition) = self.partitions.get_mut(target_partition) else {
                    tickets.push(self.fail_event(waiter, recreated_stream.as_ref()));
                    continue;
                };
                match partition.push(&event, is_partitioned_by_key, waiter, &mut self.buffer_pool) {
                    Ok(ticket) => tickets.push(ticket),
                    Err(error) => unreachable!("an event from a valid batch must fit a new one: {error}"),
                }
            }
            waiters.redirect(tickets);
        }
        self.needs_wake = true;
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
