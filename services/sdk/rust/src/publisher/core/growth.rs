//! What a publisher does when its stream grows, or is created again: keys belong to other partitions then.
//!
//! Law: nothing goes where its key belongs now before all that was sent has its answer. So a key's events keep their order over the
//! change. What the region did not store, and what was never sent, is taken apart and goes, in its order, where it belongs now.

use std::time::Instant;

use meridian_batch::{Limits, Record, decode};
use meridian_types::limits::PARTITIONS;
use meridian_types::partition_for_key;
use meridian_wire::Reason;
use meridian_wire::v1::PublishBatchesResponse;
use meridian_wire::v1::publish_batches_response::Result as Answer;

use super::Core;
use crate::publisher::partition::{Partition, TakenBack};
use crate::publisher::receipt::Waiters;

impl<W: Waiters> Core<W> {
    /// How many partitions there are to send to.
    pub(crate) fn partitions(&self) -> u32 {
        self.partitions.len() as u32
    }

    /// The largest event that each of them takes.
    pub(crate) fn event_bytes(&self) -> usize {
        self.settings.event_bytes
    }

    /// The stream has so many partitions, or had: a node may be behind.
    pub(crate) fn on_partitions(&mut self, now: Instant, count: u32) {
        if count <= self.partitions()
            || count > PARTITIONS
            || self.failed.is_some()
            || self.recreated.is_some()
        {
            return;
        }
        self.add_partitions(now, count);
        self.partitions.iter_mut().for_each(Partition::hold);
        self.grows = true;
        // Somebody has to say where the new ones lead.
        self.news = true;
        self.regroup(now);
    }

    pub(super) fn add_partitions(&mut self, now: Instant, count: u32) {
        let settings = &self.settings;
        let new = || Partition::new(settings.codec, settings.batch_bytes, settings.event_bytes, now);
        let count = self.partitions.len().max(count as usize);
        self.partitions.resize_with(count, new);
    }

    /// Puts everything where it belongs now, once nothing is under way.
    pub(super) fn regroup(&mut self, now: Instant) {
        let is_over = match &self.recreated {
            Some(_) => self.partitions.iter().all(Partition::has_left),
            None => self.grows && self.partitions.iter().all(Partition::is_drained),
        };
        if !is_over || self.failed.is_some() {
            return;
        }
        self.grows = false;
        let recreated = self.recreated.take();
        if let Some(recreated) = &recreated {
            self.leave_old_stream(now, recreated);
        }
        self.settings.partitions = recreated.as_ref().map_or(self.partitions(), |new| new.partitions);
        let count = self.settings.partitions as usize;
        let take_back = |(index, partition): (usize, &mut Partition<W>)| {
            partition.take_back().into_iter().map(move |batch| (index, batch)).collect::<Vec<_>>()
        };
        let all: Vec<_> = self.partitions.iter_mut().enumerate().flat_map(take_back).collect();
        self.partitions.truncate(count);
        self.sticky %= count;
        for (index, TakenBack { batch, keyed, waiters }) in all {
            let events = match decode(batch, &Limits::STORED) {
                Ok(events) => events,
                // It was built here within these limits.
                Err(error) => unreachable!("valid a moment ago: {error}"),
            };
            let mut tickets = Vec::with_capacity(events.len());
            for (place, (Record { event, .. }, one)) in (0..).zip(events.zip(waiters.ones(now))) {
                let by_key = keyed.has(place);
                let to = match &event.key {
                    Some(key) if by_key => partition_for_key(key, self.settings.partitions).0 as usize,
                    _ => index,
                };
                let Some(partition) = self.partitions.get_mut(to) else {
                    tickets.push(self.fail_one(one, recreated.as_ref()));
                    continue;
                };
                match partition.push(&event, by_key, one, &mut self.spare) {
                    Ok(ticket) => tickets.push(ticket),
                    Err(error) => unreachable!("it was in a batch a moment ago: {error}"),
                }
            }
            waiters.moved(tickets);
        }
        self.news = true;
    }
}

/// How many partitions a node says that the stream has; 0: it does not say.
pub(super) fn partitions_of(response: &PublishBatchesResponse) -> u32 {
    let refused = match &response.result {
        // Who leads the partition may know of more than the node that answers.
        Some(Answer::Error(error)) if error.reason == Reason::PartitionsChanged.as_str() => {
            error.metadata.get("partitions").and_then(|count| count.parse().ok())
        }
        _ => None,
    };
    response.partitions.max(refused.unwrap_or(0))
}
