//! A fake server for the publisher's tests. It checks sequences as Kafka does, and all its nodes see a new partition
//! count immediately.

use std::collections::{HashMap, VecDeque};

use meridian_wire::Reason;
use meridian_wire::v1::PublishBatchesRequest;

use super::content;

/// The next expected sequence, and the last five batches as (sequence, event count, offset).
type Sequences = (i32, VecDeque<(i32, i32, u64)>);

pub(super) struct Server {
    pub(super) partitions: u32,
    /// The stored events as (partition, event), in append order.
    pub(super) log: Vec<(u32, u64)>,
    ends: HashMap<u32, u64>,
    /// Sequence state by (producer, partition), as in Kafka's `ProducerStateManager`.
    producers: HashMap<(i64, u32), Sequences>,
}

impl Server {
    pub(super) fn new(partitions: u32) -> Self {
        Self { partitions, log: vec![], ends: HashMap::new(), producers: HashMap::new() }
    }

    /// Returns the events of a partition, in order.
    pub(super) fn events(&self, partition: u32) -> Vec<u64> {
        self.log.iter().filter(|(of, _)| *of == partition).map(|(_, event)| *event).collect()
    }

    /// Appends a batch. Returns the offset of its first event, and whether the batch was a duplicate.
    pub(super) fn append(&mut self, request: &PublishBatchesRequest) -> Result<(u64, bool), Reason> {
        let (producer, sequence, numbers) = content(request);
        let (partition, events) = (request.partition, numbers.len() as i32);
        assert!(partition < self.partitions && request.partitions <= self.partitions);
        let known = self.producers.get(&(producer, partition));
        let original =
            known.and_then(|(_, last)| last.iter().find(|(s, e, _)| (*s, *e) == (sequence, events)));
        if let Some((.., offset)) = original {
            return Ok((*offset, true));
        }
        if request.partitions > 0 && request.partitions < self.partitions {
            return Err(Reason::PartitionsChanged);
        }
        if sequence != 0 && known.is_none() {
            return Err(Reason::ProducerExpired);
        }
        let (next, last) = self.producers.entry((producer, partition)).or_default();
        if sequence != *next {
            return Err(Reason::OutOfSequence);
        }
        let end = self.ends.entry(partition).or_default();
        let offset = *end;
        *end += events as u64;
        *next += events;
        last.push_back((sequence, events, offset));
        if last.len() > 5 {
            last.pop_front();
        }
        self.log.extend(numbers.into_iter().map(|number| (partition, number)));
        Ok((offset, false))
    }
}
