//! Moves a publisher to another region when its current region fails.
//!
//! Unless the stream has its tenant's home, the new region cannot deduplicate against the old one. Events that are
//! certainly not stored are sent to the new region in order. Events that may be stored are resent only if the caller
//! accepts duplicates, and otherwise fail with an unknown outcome.

use std::time::Instant;

use meridian_wire::{ALLOWED_REGIONS_DETAIL_KEY, Reason, v1};

use super::super::error::{PublishError, Stored};
use super::super::partition::{DiscardedBatch, PartitionSendQueue};
use super::super::receipt::BatchWaiters;
use super::PublisherCore;

/// The error reasons that show that a region has no majority, or no leader yet.
const REGION_UNAVAILABLE_REASONS: [Reason; 4] =
    [Reason::NotLeader, Reason::NotReady, Reason::ShardUnreachable, Reason::DeadlineExceeded];

/// Whether the error comes from a region that is being removed from the cluster or from the stream.
pub(super) fn is_region_removal_error(error: &v1::Error) -> bool {
    error.metadata.contains_key("closed")
}

/// Tracks whether the current region is processing batches.
#[derive(Clone, Copy, Debug)]
pub(super) struct RegionHealth {
    /// The start of the current wait for the region: when the region last processed a batch, or when an event was
    /// queued in an idle publisher.
    last_served_at: Instant,
    /// Whether the region has reported, after `last_served_at`, that it cannot process batches.
    is_out_of_service: bool,
    /// Whether the region has reported, after `last_served_at`, that it is being removed.
    is_being_removed: bool,
}

impl RegionHealth {
    pub(super) fn healthy_at(last_served_at: Instant) -> Self {
        Self { last_served_at, is_out_of_service: false, is_being_removed: false }
    }

    /// Records that a node has rejected a whole call, as it does if it starts without a quorum.
    pub(super) fn on_node_not_ready(&mut self) {
        self.is_out_of_service = true;
    }

    /// Updates the health from a response, given its error.
    pub(super) fn on_result(&mut self, now: Instant, error: Option<&v1::Error>) {
        let is_out_of_service = match error {
            Some(error) => {
                let has_left_stream = error.metadata.contains_key(ALLOWED_REGIONS_DETAIL_KEY);
                self.is_being_removed |= has_left_stream || is_region_removal_error(error);
                has_left_stream
                    || REGION_UNAVAILABLE_REASONS.iter().any(|reason| error.reason == reason.as_str())
            }
            None => false,
        };
        if is_out_of_service {
            self.is_out_of_service = true;
        } else {
            *self = Self::healthy_at(now);
        }
    }
}

impl<W: BatchWaiters> PublisherCore<W> {
    /// Returns since when pending events have been waiting for the current region to process a batch. `None` if no
    /// events are pending.
    pub(crate) fn waiting_for_region_since(&self) -> Option<Instant> {
        (self.pending_event_count > 0 && self.fatal_error.is_none())
            .then_some(self.region_health.last_served_at)
    }

    /// Whether the region has reported that it cannot process batches. A missing response does not count, because the
    /// region may be waiting for other regions to store an event.
    pub(crate) fn is_region_unavailable(&self) -> bool {
        self.region_health.is_out_of_service
    }

    /// Whether the region is being removed and the outcome of every batch is known, so that an immediate failover
    /// neither fails nor duplicates an event.
    pub(crate) fn can_fail_over_immediately(&self) -> bool {
        self.region_health.is_being_removed
            && self.partitions.iter().all(PartitionSendQueue::are_all_outcomes_known)
            && self.backlog.possibly_stored_count() == 0
    }

    /// Restarts the failover timer, because the region has proved to be up.
    pub(crate) fn reset_failover_timer(&mut self, now: Instant) {
        self.region_health = RegionHealth::healthy_at(now);
    }

    fn drop_connections(&mut self, now: Instant) {
        self.connections.clear();
        self.backlog.abandon_call();
        self.in_flight_requests.clear();
        self.partitions.iter_mut().for_each(PartitionSendQueue::on_disconnected);
        // If the stream was recreated, finish switching to the new stream now. The switch waits for outstanding
        // responses, which will never arrive from the region that the publisher is leaving.
        self.requeue_events_if_drained(now);
    }

    /// Drops all connections, and prepares to resend the unacknowledged batches unchanged through another region.
    pub(crate) fn switch_region_keeping_sessions(&mut self, now: Instant) {
        self.drop_connections(now);
        self.node_errors.clear();
        self.reset_failover_timer(now);
    }

    /// Drops all connections and prepares to publish to another region. With `allow_duplicates`, batches that the old
    /// region may have stored are resent too.
    pub(crate) fn switch_region(&mut self, now: Instant, allow_duplicates: bool) {
        self.drop_connections(now);
        if self.fatal_error.is_some() {
            return;
        }
        let leave_region = |partition: &mut PartitionSendQueue<W>| partition.leave_region(allow_duplicates);
        let mut possibly_stored_batches: Vec<DiscardedBatch<W>> =
            self.partitions.iter_mut().flat_map(leave_region).collect();
        if !allow_duplicates {
            possibly_stored_batches.extend(self.backlog.discard(true));
        }
        let error = PublishError::Stalled {
            waited: now.saturating_duration_since(self.region_health.last_served_at),
            events: self.pending_event_count,
            sent: possibly_stored_batches.iter().map(|batch| u64::from(batch.event_count)).sum(),
            last: self.node_errors.most_informative_message().unwrap_or("no response").to_owned(),
            stored: Stored::Unknown,
        };
        for DiscardedBatch { waiters, event_count, .. } in possibly_stored_batches {
            self.record_outcome(waiters, event_count, Err(error.clone()));
        }
        // Put the events that have not failed into new batches, to be sent under a new producer session.
        (self.producer_session, self.is_repartitioning, self.stream_missing_since) = (None, true, None);
        self.requeue_events_if_drained(now);
        self.release_ordinary_events(now);
        self.node_errors.clear();
        self.reset_failover_timer(now);
    }
}
