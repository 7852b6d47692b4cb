//! A fake server for the publisher's tests. It checks sequences as Kafka does, and all its nodes see a new partition
//! count immediately.

use std::collections::{HashMap, VecDeque};

use meridian_wire::Reason;
use meridian_wire::v1::PublishBatchesRequest;

use super::decode_request;

/// The next expected sequence, and the last five batches as (sequence, event count, offset).
type ProducerState = (i32, VecDeque<(i32, i32, u64)>);

pub(super) struct FakeServer {
    pub(super) partitions: u32,
    /// The stored events as (partition, event), in append order.
    pub(super) stored_events: Vec<(u32, u64)>,
    end_offsets: HashMap<u32, u64>,
    /// Sequence state by (producer, partition), as in Kafka's `ProducerStateManager`.
    producers: HashMap<(i64, u32), ProducerState>,
}

impl FakeServer {
    pub(super) fn new(partitions: u32) -> Self {
        Self { partitions, stored_events: vec![], end_offsets: HashMap::new(), producers: HashMap::new() }
    }

    /// Returns the events of a partition, in order.
    pub(super) fn events(&self, partition: u32) -> Vec<u64> {
        self.stored_events
            .iter()
            .filter(|(event_partition, _)| *event_partition == partition)
            .map(|(_, event)| *event)
            .collect()
    }

    /// Appends a batch. Returns the offset of its first event, and whether the batch was a duplicate.
    pub(super) fn append(&mut self, request: &PublishBatchesRequest) -> Result<(u64, bool), Reason> {
        let (producer, sequence, event_numbers) = decode_request(request);
        let (partition, events) = (request.partition, event_numbers.len() as i32);
        assert!(partition < self.partitions && request.partitions <= self.partitions);
        let producer_state = self.producers.get(&(producer, partition));
        let original_batch = producer_state.and_then(|(_, recent_batches)| {
            recent_batches.iter().find(|(s, e, _)| (*s, *e) == (sequence, events))
        });
        if let Some((.., offset)) = original_batch {
            return Ok((*offset, true));
        }
        if request.partitions > 0 && request.partitions < self.partitions {
            return Err(Reason::PartitionsChanged);
        }
        if sequence != 0 && producer_state.is_none() {
            return Err(Reason::ProducerExpired);
        }
        let (next_sequence, recent_batches) = self.producers.entry((producer, partition)).or_default();
        if sequence != *next_sequence {
            return Err(Reason::OutOfSequence);
        }
        let end_offset = self.end_offsets.entry(partition).or_default();
        let offset = *end_offset;
        *end_offset += events as u64;
        *next_sequence += events;
        recent_batches.push_back((sequence, events, offset));
        if recent_batches.len() > 5 {
            recent_batches.pop_front();
        }
        self.stored_events.extend(event_numbers.into_iter().map(|number| (partition, number)));
        Ok((offset, false))
    }
}
