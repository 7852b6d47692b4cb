//! Handles a stream that was deleted and recreated under the same name.
//!
//! Pending events that are certainly not stored in the deleted stream are published to the new stream, in order. If any
//! of a partition's batches may be stored in the deleted stream, all pending events of that partition fail.

use std::sync::Arc;
use std::time::Instant;

use meridian_types::StreamId;
use meridian_types::limits::PARTITIONS;
use meridian_wire::{ApiError, Reason};

use super::super::error::{PublishError, Stored};
use super::super::partition::{DiscardedBatch, PartitionSendQueue, stored_status_after_attempts};
use super::super::receipt::BatchWaiters;
use super::PublisherCore;

/// A new stream that has the same name as the deleted stream to which the publisher was writing.
#[derive(Debug)]
pub(super) struct RecreatedStream {
    pub(super) partition_count: u32,
    /// The error with which a node reported the recreation.
    pub(super) error: ApiError,
}

impl<W: BatchWaiters> PublisherCore<W> {
    /// Returns the ID of the stream that events are published to.
    pub(crate) fn stream_id(&self) -> StreamId {
        self.settings.stream_id
    }

    /// Handles the stream ID and partition count that a node reported. Values older than those already known are
    /// ignored, because the node's metadata may be stale.
    pub(crate) fn on_stream_metadata(&mut self, now: Instant, id: StreamId, partition_count: u32) {
        if id == self.settings.stream_id {
            self.on_partition_count(now, partition_count);
        } else if id > self.settings.stream_id && (1..=PARTITIONS).contains(&partition_count) {
            let error = ApiError::new(Reason::StreamRecreated, "the stream was deleted and created again");
            self.switch_stream(now, id, RecreatedStream { partition_count, error });
            self.requeue_events_if_drained(now);
        }
    }

    /// Handles a node's report that the stream was deleted and recreated under the same name.
    pub(super) fn on_stream_recreated(&mut self, now: Instant, index: usize, error: ApiError) {
        let parse_metadata_number =
            |key: &str| error.metadata.get(key).and_then(|text| text.parse::<u64>().ok());
        let partitions = parse_metadata_number("partitions").and_then(|count| u32::try_from(count).ok());
        let partitions = partitions.filter(|count| (1..=PARTITIONS).contains(count));
        let (Some(id), Some(partitions)) = (parse_metadata_number("stream_id"), partitions) else {
            return self.fail_all(
                now,
                PublishError::Protocol(format!(
                    "the stream was deleted and created again, but the node did not report the new \
                     stream's id or partition count ({error})"
                )),
            );
        };
        if id > self.settings.stream_id.0 {
            self.switch_stream(now, StreamId(id), RecreatedStream { partition_count: partitions, error });
        } else if !self.partitions[index].is_stream_gone() {
            // Retry, because the node's catalog is out of date and names an older stream.
            self.schedule_retry(now, index, error.retry_after, error.to_string());
        }
    }

    fn switch_stream(&mut self, now: Instant, id: StreamId, recreated: RecreatedStream) {
        if self.fatal_error.is_some() {
            return;
        }
        (self.settings.stream_id, self.stream_missing_since) = (id, None);
        self.add_partitions(now, recreated.partition_count);
        self.partitions.iter_mut().for_each(PartitionSendQueue::mark_stream_gone);
        self.recreated_stream = Some(recreated);
        // Wake the background tasks, because the new stream's shards may have other leaders.
        self.should_wake_tasks = true;
    }

    /// Fails each batch that may be stored in the deleted stream, and all later batches of the same partition.
    pub(super) fn fail_possibly_stored_batches(&mut self, now: Instant, recreated: &RecreatedStream) {
        for index in 0..self.partitions.len() {
            if self.partitions[index].mark_all_not_stored() {
                continue;
            }
            let rejection_error = |stored| PublishError::Refused { error: recreated.error.clone(), stored };
            let earlier_error = Arc::new(rejection_error(Stored::Unknown));
            let dropped_batches = self.partitions[index].drop_all(now);
            for (position, DiscardedBatch { waiters, event_count, send_attempts }) in
                dropped_batches.into_iter().enumerate()
            {
                let stored_status = stored_status_after_attempts(send_attempts);
                let error = match position {
                    0 => rejection_error(stored_status),
                    _ => {
                        PublishError::Abandoned { earlier: Arc::clone(&earlier_error), stored: stored_status }
                    }
                };
                self.record_outcome(waiters, event_count, Err(error));
            }
        }
    }

    /// Fails all pending events because the stream does not exist. Later events may still succeed.
    pub(super) fn fail_pending_events(&mut self, now: Instant, error: &ApiError) {
        for index in 0..self.partitions.len() {
            for DiscardedBatch { waiters, event_count, send_attempts } in self.partitions[index].drop_all(now)
            {
                let error = PublishError::Refused {
                    error: error.clone(),
                    stored: stored_status_after_attempts(send_attempts),
                };
                self.record_outcome(waiters, event_count, Err(error));
            }
        }
    }
}
