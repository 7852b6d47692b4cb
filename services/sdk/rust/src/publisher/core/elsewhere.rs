//! Fails a publisher over to another region, which cannot tell what the first one has stored.
//!
//! Events that no attempt can have stored continue in order in the new region. Events that may be stored are resent
//! only if the caller accepts duplicates, and otherwise fail with an unknown outcome.

use std::time::Instant;

use meridian_wire::Reason;
use meridian_wire::v1::PublishBatchesResponse;
use meridian_wire::v1::publish_batches_response::Result as Answer;

use super::super::error::{PublishError, Stored};
use super::super::partition::{Dropped, Partition};
use super::super::receipt::Waiters;
use super::Core;

/// The errors of a region that has no majority or no leader yet.
const OUT_OF_SERVICE: [Reason; 4] =
    [Reason::NotLeader, Reason::NotReady, Reason::ShardUnreachable, Reason::DeadlineExceeded];

/// Tracks whether the current region is processing batches.
#[derive(Clone, Copy, Debug)]
pub(super) struct Service {
    /// When the region last processed a batch, or an event was queued while none was pending.
    at: Instant,
    /// Whether the region has since reported that it cannot process batches.
    is_out: bool,
}

impl Service {
    pub(super) fn since(at: Instant) -> Self {
        Self { at, is_out: false }
    }

    /// Updates the health from a response.
    pub(super) fn heard(&mut self, now: Instant, response: &PublishBatchesResponse) {
        let is_out = match &response.result {
            Some(Answer::Error(error)) => OUT_OF_SERVICE.iter().any(|reason| error.reason == reason.as_str()),
            _ => false,
        };
        if is_out {
            self.is_out = true;
        } else {
            *self = Self::since(now);
        }
    }
}

impl<W: Waiters> Core<W> {
    /// Returns since when the region has processed nothing, if events are pending.
    pub(crate) fn unserved_since(&self) -> Option<Instant> {
        (self.open > 0 && self.failed.is_none()).then_some(self.service.at)
    }

    /// Whether the region reports that it cannot process batches. One that is merely quiet may be waiting for other
    /// regions to store an event.
    pub(crate) fn is_out_of_service(&self) -> bool {
        self.service.is_out
    }

    /// Restarts the failover timer, because the region has proved to be up.
    pub(crate) fn wait_anew(&mut self, now: Instant) {
        self.service = Service::since(now);
    }

    /// Continues in another region, without connections. With `allow_duplicates`, batches that may be stored in the old
    /// region are resent too.
    pub(crate) fn turn_to_region(&mut self, now: Instant, repeats: bool) {
        self.links.clear();
        self.attempts.clear();
        self.partitions.iter_mut().for_each(Partition::disconnected);
        // Finish any pending switch to a recreated stream, whose awaited responses will never come.
        self.regroup(now);
        if self.failed.is_some() {
            return;
        }
        let leave = |partition: &mut Partition<W>| partition.leave_region(repeats);
        let doubtful: Vec<Dropped<W>> = self.partitions.iter_mut().flat_map(leave).collect();
        let error = PublishError::Stalled {
            waited: now.saturating_duration_since(self.service.at),
            events: self.open,
            sent: doubtful.iter().map(|batch| u64::from(batch.events)).sum(),
            last: self.troubles.text().unwrap_or("no response").to_owned(),
            stored: Stored::Unknown,
        };
        for Dropped { waiters, events, .. } in doubtful {
            self.resolve(waiters, events, Err(error.clone()));
        }
        // Rebatch all other events under a new session, as after a partition increase.
        (self.session, self.grows, self.gone_since) = (None, true, None);
        self.regroup(now);
        self.troubles.clear();
        self.wait_anew(now);
    }
}
