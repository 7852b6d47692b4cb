//! Handles a stream that was deleted and recreated under the same name.
//!
//! Events that no attempt can have stored continue in order in the new stream. If one of a partition's batches may be
//! in the deleted stream, all its pending events fail.

use std::sync::Arc;
use std::time::Instant;

use meridian_types::StreamId;
use meridian_types::limits::PARTITIONS;
use meridian_wire::{ApiError, Reason};

use super::super::error::{PublishError, Stored};
use super::super::partition::{Dropped, Partition, stored_after};
use super::super::receipt::Waiters;
use super::Core;

/// The new stream that has taken over the name.
#[derive(Debug)]
pub(super) struct Recreated {
    pub(super) partitions: u32,
    /// The error with which a node reported the recreation.
    error: ApiError,
}

impl<W: Waiters> Core<W> {
    /// The stream that events are published to.
    pub(crate) fn stream(&self) -> StreamId {
        self.settings.stream_id
    }

    /// Handles the reported ID and partition count of the stream. Older values are ignored, since the node may lag.
    pub(crate) fn on_stream(&mut self, now: Instant, id: StreamId, partitions: u32) {
        if id == self.settings.stream_id {
            self.on_partitions(now, partitions);
        } else if id > self.settings.stream_id && (1..=PARTITIONS).contains(&partitions) {
            let error = ApiError::new(Reason::StreamRecreated, "the stream was deleted and created again");
            self.turn_to(now, id, Recreated { partitions, error });
            self.regroup(now);
        }
    }

    /// Handles a node's report that the name belongs to a different stream.
    pub(super) fn on_recreated(&mut self, now: Instant, index: usize, error: ApiError) {
        let told = |fact: &str| error.metadata.get(fact).and_then(|text| text.parse::<u64>().ok());
        let partitions = told("partitions").and_then(|count| u32::try_from(count).ok());
        let partitions = partitions.filter(|count| (1..=PARTITIONS).contains(count));
        let (Some(id), Some(partitions)) = (told("stream_id"), partitions) else {
            return self.fail_all(
                now,
                PublishError::Protocol(format!(
                    "{error} (the new stream's id or partition count is missing)"
                )),
            );
        };
        if id > self.settings.stream_id.0 {
            self.turn_to(now, StreamId(id), Recreated { partitions, error });
        } else if !self.partitions[index].is_leaving() {
            // The node lags and reports an older stream.
            self.try_again(now, index, error.retry_after, error.to_string());
        }
    }

    fn turn_to(&mut self, now: Instant, id: StreamId, recreated: Recreated) {
        if self.failed.is_some() {
            return;
        }
        (self.settings.stream_id, self.gone_since) = (id, None);
        self.add_partitions(now, recreated.partitions);
        self.partitions.iter_mut().for_each(Partition::leave);
        self.recreated = Some(recreated);
        // The new stream's shards may have other leaders.
        self.news = true;
    }

    /// Fails the batches that may be in the deleted stream, and the later ones of their partitions.
    pub(super) fn leave_old_stream(&mut self, now: Instant, recreated: &Recreated) {
        for index in 0..self.partitions.len() {
            if self.partitions[index].return_all() {
                continue;
            }
            let refused = |stored| PublishError::Refused { error: recreated.error.clone(), stored };
            let earlier = Arc::new(refused(Stored::Unknown));
            let dropped = self.partitions[index].drop_all(now);
            for (place, Dropped { waiters, events, tries }) in dropped.into_iter().enumerate() {
                let stored = stored_after(tries);
                let error = match place {
                    0 => refused(stored),
                    _ => PublishError::Abandoned { earlier: Arc::clone(&earlier), stored },
                };
                self.resolve(waiters, events, Err(error));
            }
        }
    }

    /// Fails all pending events because the stream does not exist. Later events may still succeed.
    pub(super) fn fail_open(&mut self, now: Instant, error: &ApiError) {
        for index in 0..self.partitions.len() {
            for Dropped { waiters, events, tries } in self.partitions[index].drop_all(now) {
                let error = PublishError::Refused { error: error.clone(), stored: stored_after(tries) };
                self.resolve(waiters, events, Err(error));
            }
        }
    }

    /// Fails an event whose partition the new stream lacks.
    pub(super) fn fail_one(&mut self, one: W::One, recreated: Option<&Recreated>) -> W::Ticket {
        let mut waiters = W::default();
        let ticket = waiters.add(one);
        let error = recreated.map_or(PublishError::Closed, |recreated| PublishError::Refused {
            error: recreated.error.clone(),
            stored: Stored::No,
        });
        self.resolve(waiters, 1, Err(error));
        ticket
    }
}
