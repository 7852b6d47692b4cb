//! Applies the response to a publish request: acknowledges its batch, schedules a retry or fails the batch.

use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_types::{Hlc, Lane, Offset};
use meridian_wire::backoff::{apply_jitter, exponential_delay};
use meridian_wire::fault::{self, CallFailure};
use meridian_wire::v1::publish_batches_response::Result as BatchOutcome;
use meridian_wire::v1::{PublishBatchesResponse, PublishedBatch};
use meridian_wire::{ApiError, Reason};

use super::{BatchPosition, InFlightRequest, PublisherCore, failover, repartition};
use crate::publisher::error::{PublishError, Stored};
use crate::publisher::partition::{BatchState, DiscardedBatch, stored_status_after_attempts};
use crate::publisher::receipt::BatchWaiters;

/// The minimum time and number of attempts for retrying a batch after a sequence number error. A deposed leader may
/// reject correct sequence numbers.
const SEQUENCE_ERROR_RETRY_TIME_AND_COUNT: (Duration, u32) = (Duration::from_secs(5), 4);

/// How long to wait for a deleted stream to be recreated.
pub(super) const STREAM_RECREATION_TIMEOUT: Duration = Duration::from_secs(5);

impl<W: BatchWaiters> PublisherCore<W> {
    pub(crate) fn on_response(&mut self, now: Instant, response: PublishBatchesResponse) {
        // Ignore the partition count in the response to an abandoned request, because it may describe a deleted
        // stream.
        if self.in_flight_requests.get(&response.request_id).is_some_and(|attempt| !attempt.is_abandoned) {
            self.on_partition_count(now, repartition::reported_partition_count(&response));
        }
        let error = match &response.result {
            Some(BatchOutcome::Error(error)) => Some(error),
            _ => None,
        };
        self.region_health.on_result(now, error);
        self.apply_response(now, response);
        self.requeue_events_if_drained(now);
    }

    fn apply_response(&mut self, now: Instant, response: PublishBatchesResponse) {
        let Some(attempt) = self.in_flight_requests.remove(&response.request_id) else {
            return self.fail_all(
                now,
                PublishError::Protocol(format!(
                    "received a response to request {}, which was never sent",
                    response.request_id
                )),
            );
        };
        let InFlightRequest { node, partition_index: index, sequence, is_abandoned } = attempt;
        if let Some(connection) = self.connections.get_mut(&node) {
            connection.last_response_at = now;
            connection.pending_request_count = connection.pending_request_count.saturating_sub(1);
        }
        // Ignore the response to an abandoned request, whose partition may no longer exist.
        if is_abandoned {
            return;
        }
        let partition = &mut self.partitions[index];
        // Count the response even if its batch has already failed, so that the partition stops waiting for it.
        partition.on_response();
        self.should_wake_tasks |= partition.target_node() != node;
        let Some(batch) = partition.sequenced_batches.iter_mut().find(|batch| batch.sequence == sequence)
        else {
            return;
        };
        let BatchState::Sent { was_oldest_unacked } = batch.state else { return };
        let (events, attempt_count, has_delivery_times) =
            (batch.event_count, batch.send_attempts, batch.has_delivery_times);
        let error = match response.result {
            Some(BatchOutcome::Published(published)) => match parse_ack(&published, index, events) {
                Ok(position) => {
                    let waiters = partition.acknowledge(sequence, &mut self.buffer_pool);
                    self.last_progress_at = now;
                    self.node_errors.clear();
                    self.stream_missing_since = None;
                    if let Some(waiters) = waiters {
                        self.record_outcome(waiters, events, Ok(position));
                    }
                    return self.fail_batches_if_rejected(now, index);
                }
                Err(description) => return self.fail_all(now, PublishError::Protocol(description)),
            },
            Some(BatchOutcome::Error(error)) => error,
            None => {
                return self.fail_all(now, PublishError::Protocol("a response has no result".to_owned()));
            }
        };
        batch.state = BatchState::Unsent;
        if failover::is_region_removal_error(&error) {
            // The shard's leader has confirmed that no attempt stored the batch. Pause all partitions together, so that
            // no request is in flight when the publisher fails over.
            batch.send_attempts = 0;
            let resend_at = now + Duration::from_millis(error.retry_after_ms);
            self.partitions.iter_mut().for_each(|partition| partition.schedule_resend(resend_at));
            self.should_wake_tasks = true;
            return self.node_errors.record_rejection(node, error.message);
        }
        let error = match fault::classify_embedded_error(&error) {
            CallFailure::Retryable { retry_after, reason, description } => {
                if matches!(reason, Some(Reason::NotLeader | Reason::NotReady)) {
                    (self.needs_leader_refresh, self.should_wake_tasks) = (true, true);
                }
                partition.clear_sequence_errors();
                return self.schedule_retry(now, index, retry_after, description);
            }
            CallFailure::Rejected(error) if error.reason == Reason::StreamRecreated => {
                // Do not count this attempt, because it cannot have stored the batch.
                batch.send_attempts -= 1;
                return self.on_stream_recreated(now, index, error);
            }
            // This region no longer stores the stream. Keep the batch, to send it to another region after failover.
            CallFailure::Rejected(error)
                if self.settings.can_fail_over && error.allowed_regions().is_some() =>
            {
                batch.send_attempts -= 1;
                self.should_wake_tasks = true;
                return self.schedule_retry(now, index, Some(self.settings.max_backoff), error.to_string());
            }
            CallFailure::Rejected(error) if error.reason == Reason::StreamNotFound => {
                batch.send_attempts -= 1;
                if now < *self.stream_missing_since.get_or_insert(now) + STREAM_RECREATION_TIMEOUT {
                    return self.schedule_retry(now, index, error.retry_after, error.to_string());
                }
                return self.fail_pending_events(now, &error);
            }
            // This sequence error occurred because an earlier batch was rejected, so resend both batches in order. If
            // the earlier batch was the first of the producer session, the error's reason is `ProducerExpired`.
            CallFailure::Rejected(error) if !was_oldest_unacked && is_sequence_error(error.reason) => {
                return partition.schedule_resend(now);
            }
            CallFailure::Rejected(error)
                if self.has_several_nodes && is_sequence_error(error.reason) && {
                    let (elapsed, count) = partition.record_sequence_error(now);
                    elapsed < SEQUENCE_ERROR_RETRY_TIME_AND_COUNT.0
                        || count < SEQUENCE_ERROR_RETRY_TIME_AND_COUNT.1
                } =>
            {
                (self.needs_leader_refresh, self.should_wake_tasks) = (true, true);
                return self.schedule_retry(now, index, error.retry_after, error.to_string());
            }
            CallFailure::Rejected(error)
                if error.reason == Reason::PartitionsChanged
                    && (self.is_repartitioning || self.recreated_stream.is_some()) =>
            {
                let abandon_term = error.metadata.get("abandon_term").and_then(|term| term.parse().ok());
                self.should_wake_tasks = true;
                return partition.on_partitions_changed(sequence, abandon_term);
            }
            // An older node does not read `batch_with_delivery_times`, and so finds an empty batch.
            CallFailure::Rejected(mut error)
                if has_delivery_times && error.reason == Reason::BadBatch && error.metadata.is_empty() =>
            {
                error.message += "; the node may run a release older than 0.4.0, which has no delivery times";
                error
            }
            CallFailure::Rejected(error) => error,
            CallFailure::NonMeridianResponse { code, message } => {
                ApiError::new(Reason::Internal, format!("{code:?}: {message}"))
            }
        };
        if error.reason == Reason::ProducerFenced {
            return self.fail_all(now, PublishError::ProducerFenced { message: error.message });
        }
        partition.reject_batch(sequence, rejection_error(index, attempt_count, error));
        self.fail_batches_if_rejected(now, index);
    }

    /// Resends a partition's batches after a backoff.
    pub(super) fn schedule_retry(
        &mut self,
        now: Instant,
        index: usize,
        retry_after: Option<Duration>,
        text: String,
    ) {
        let partition = &mut self.partitions[index];
        let resend_delay = exponential_delay(
            self.settings.min_backoff,
            self.settings.max_backoff,
            partition.consecutive_rejections,
        );
        partition.consecutive_rejections = partition.consecutive_rejections.saturating_add(1);
        let resend_delay = apply_jitter(resend_delay, &mut self.rng).max(retry_after.unwrap_or_default());
        partition.schedule_resend(now + resend_delay);
        self.node_errors.record_rejection(partition.target_node(), text);
    }

    /// If the server rejected the partition's oldest pending batch, fails that batch and all later ones.
    fn fail_batches_if_rejected(&mut self, now: Instant, index: usize) {
        let oldest_batch = self.partitions[index].sequenced_batches.front_mut();
        let Some(error) = oldest_batch.and_then(|batch| batch.rejection.take()) else { return };
        if self.fail_invalid_event(now, index, &error) {
            return;
        }
        let earlier_error = Arc::new(error.clone());
        let mut oldest_batch_error = Some(error);
        for DiscardedBatch { waiters, event_count, send_attempts } in self.partitions[index].drop_all(now) {
            let error = oldest_batch_error.take().unwrap_or_else(|| PublishError::Abandoned {
                earlier: Arc::clone(&earlier_error),
                // If the earlier batch was not stored, neither was this batch, because the server accepts no gap in
                // the sequence.
                stored: if earlier_error.stored() == Stored::No {
                    Stored::No
                } else {
                    stored_status_after_attempts(send_attempts)
                },
            });
            self.record_outcome(waiters, event_count, Err(error));
        }
    }
}

/// Whether `reason` may be only a consequence of the previous batch's rejection.
const fn is_sequence_error(reason: Reason) -> bool {
    matches!(reason, Reason::OutOfSequence | Reason::ProducerExpired)
}

/// Converts the server's rejection of a batch that was sent `attempt_count` times into a `PublishError`.
fn rejection_error(index: usize, attempt_count: u32, error: ApiError) -> PublishError {
    let partition = meridian_types::Partition(index as u32);
    // With a single attempt, the rejection proves that the batch is not stored.
    let stored = if attempt_count <= 1 { Stored::No } else { Stored::Unknown };
    let message = error.message.clone();
    match error.reason {
        Reason::ProducerExpired => PublishError::ProducerExpired { partition, message, stored },
        Reason::OutOfSequence => PublishError::OutOfSequence { partition, message, stored },
        Reason::Internal | Reason::Damaged => PublishError::Refused { error, stored: Stored::Unknown },
        _ => PublishError::Refused { error, stored },
    }
}

/// Validates an acknowledgement and returns the batch's position.
fn parse_ack(published: &PublishedBatch, partition: usize, events: u32) -> Result<BatchPosition, String> {
    let first_position = published.first.as_ref().ok_or("an acknowledgement has no position")?;
    let lane = first_position.lane.as_ref().ok_or("an acknowledgement has no lane")?;
    let lane = Lane::try_from(lane).map_err(|error| error.to_string())?;
    if lane.partition.0 as usize != partition {
        return Err(format!(
            "a batch for partition {partition} was acknowledged in partition {}",
            lane.partition
        ));
    }
    if published.events != events {
        return Err(format!(
            "sent a batch of {events} events, but the node acknowledged {} events",
            published.events
        ));
    }
    Ok(BatchPosition {
        lane,
        first_offset: Offset(first_position.offset),
        hlc: Hlc(first_position.hlc),
        confirmed_regions: first_position.regions.clone().into(),
        unconfirmed_region_count: first_position.missing_regions,
        is_duplicate: published.duplicate,
    })
}
