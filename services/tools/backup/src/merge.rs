//! Merges the lanes of a backed-up stream into the order in which their events were stored.
//!
//! A backup's packs hold batches in the order in which they were read, so one lane can be far ahead of another. A
//! merging restore gives every event a new HLC, so it must publish the events in the order that latest-by-key uses:
//! by original HLC, then origin, then partition. The packs of a [home stream](crate::homes) are already in order,
//! except for the events that it received as an ordinary stream.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use meridian_batch::{BatchLimits, Record, decode_batch};
use meridian_types::home::LATE_HEADER;
use meridian_types::merge::{Head, LaneMerge};
use meridian_types::{Origin, Partition};

use crate::BackupError;
use crate::archive::Archive;
use crate::homes::is_restored_in_pack_order;
use crate::manifest::StreamEntry;
use crate::pack::{LaneKey, Pack, PackedBatch};

/// The memory limit for batches that wait for another lane. Further batches go to a temporary file.
const MAX_QUEUED_BYTES: usize = 256 << 20;

/// The batches of a stream in storage order. Each pack is read once.
pub(crate) struct MergedBatches<'a> {
    entry: &'a StreamEntry,
    packs: BoxStream<'a, Result<Result<Pack, String>, BackupError>>,
    lanes: LaneQueues,
}

impl<'a> MergedBatches<'a> {
    pub fn new(archive: &'a Archive, entry: &'a StreamEntry) -> Self {
        let keeps_pack_order = is_restored_in_pack_order(entry);
        let lanes = entry.lanes.iter().map(|lane| {
            let merged_end = if keeps_pack_order { regional_end(entry, lane.lane) } else { u64::MAX };
            (lane.lane, lane.end_position.event_count, merged_end)
        });
        let lanes = LaneQueues::new(lanes, MAX_QUEUED_BYTES);
        Self { entry, packs: archive.read_packs(entry).boxed(), lanes }
    }

    /// Returns the next batch of the backup's cut, or `None` at the end.
    ///
    /// # Errors
    /// [`BackupError::Damaged`] at the first damaged pack. The batches returned until then are a prefix of the whole order.
    pub async fn next(&mut self) -> Result<Option<PackedBatch>, BackupError> {
        loop {
            let batch = self.next_packed().await?;
            if batch.as_ref().is_none_or(|batch| self.entry.is_in_cut(batch.lane, &batch.bytes)) {
                return Ok(batch);
            }
        }
    }

    async fn next_packed(&mut self) -> Result<Option<PackedBatch>, BackupError> {
        while self.lanes.needs_input() {
            let Some(pack) = self.packs.next().await else {
                return Err(BackupError::Damaged(
                    "the backup is damaged: the stream's backup files contain fewer events than expected"
                        .into(),
                ));
            };
            for batch in pack?.map_err(BackupError::Damaged)?.batches() {
                self.lanes.push(batch.map_err(BackupError::Damaged)?).map_err(spill_file_error)?;
            }
        }
        self.lanes.pop().map_err(spill_file_error)
    }
}

/// Returns the end of the events that a lane received while its stream was ordinary, or 0 if it was not converted.
fn regional_end(entry: &StreamEntry, lane: LaneKey) -> u64 {
    let segments = entry.order.iter().flat_map(|order| &order.0.regional_segments);
    let own = segments.filter(|segment| segment.origin == Some(lane.origin().into()));
    own.filter_map(|segment| segment.ends.get(lane.partition.0 as usize).copied()).max().unwrap_or(0)
}

/// Decodes the events of a batch.
pub(crate) fn decode_records(batch: PackedBatch) -> Result<impl Iterator<Item = Record>, BackupError> {
    decode_batch(batch.bytes, &BatchLimits::FOR_STORED_BATCHES)
        .map_err(|error| BackupError::Damaged(error.to_string()))
}

/// Returns whether a batch has the header that marks late events. That header is added on delivery, and is not stored
/// in the cluster.
pub(crate) fn has_late_event_header(batch: &PackedBatch) -> bool {
    let first_record = decode_records(batch.clone()).ok().and_then(|mut records| records.next());
    first_record.is_some_and(|record| record.event.headers.last().is_some_and(|last| last.key == LATE_HEADER))
}

fn spill_file_error(error: io::Error) -> BackupError {
    let dir = std::env::temp_dir();
    BackupError::InvalidInput(format!(
        "cannot use a temporary file in {} to sort events: {error}. Set TMPDIR to a directory with free \
         space, and run the command again",
        dir.display()
    ))
}

/// A batch that waits in a lane's queue.
struct QueuedBatch {
    batch: PackedBatch,
    /// The position and length of the batch in the temporary file, if it is not in memory.
    spill_location: Option<(u64, usize)>,
}

#[derive(Default)]
struct LaneQueue {
    batches: VecDeque<QueuedBatch>,
    /// The number of the lane's events that have not been read from the packs yet, or 0 once `merged_end` is reached.
    unread_event_count: u64,
    /// The offset from which the lane's batches keep the order of the packs.
    merged_end: u64,
}

impl LaneQueue {
    fn head(&self) -> Option<Head> {
        let queued = self.batches.front().map(|first| Head { rank: first.batch.hlc.into(), is_read: true });
        queued.or((self.unread_event_count > 0).then(Head::default))
    }
}

/// Merges the start of each lane into HLC order, although the batches of different lanes arrive interleaved. The other
/// batches follow in the order of the packs.
#[derive(Default)]
struct LaneQueues {
    lanes: HashMap<(Origin, Partition), LaneQueue>,
    merge: LaneMerge<(Origin, Partition)>,
    in_pack_order: VecDeque<QueuedBatch>,
    /// The number of events in all lanes that have not been read from the packs yet.
    unread_event_count: u64,
    free_memory_bytes: usize,
    spill_file: Option<File>,
}

impl LaneQueues {
    /// Creates the queues, given each lane's number of events and its [`LaneQueue::merged_end`].
    fn new(lanes: impl Iterator<Item = (LaneKey, u64, u64)>, free_memory_bytes: usize) -> Self {
        let mut queues = Self { free_memory_bytes, ..Self::default() };
        for (lane, unread_event_count, merged_end) in lanes {
            queues.unread_event_count += unread_event_count;
            if merged_end > 0 {
                let queue = LaneQueue { batches: VecDeque::new(), unread_event_count, merged_end };
                queues.merge.set_head((lane.origin(), lane.partition), queue.head());
                queues.lanes.insert((lane.origin(), lane.partition), queue);
            }
        }
        queues
    }

    fn needs_input(&self) -> bool {
        match self.merge.lanes().next() {
            Some((_, head)) => !head.is_read,
            None => self.in_pack_order.is_empty() && self.unread_event_count > 0,
        }
    }

    fn push(&mut self, mut batch: PackedBatch) -> io::Result<()> {
        let bytes = std::mem::take(&mut batch.bytes);
        let spill_location = if let Some(free_bytes) = self.free_memory_bytes.checked_sub(bytes.len()) {
            // Copy the bytes, because a slice would keep its whole pack in memory.
            (self.free_memory_bytes, batch.bytes) = (free_bytes, Bytes::copy_from_slice(&bytes));
            None
        } else {
            let file = self.spill_file()?;
            let spill_file_offset = file.seek(SeekFrom::End(0))?;
            file.write_all(&bytes)?;
            Some((spill_file_offset, bytes.len()))
        };
        let (key, offset, event_count) =
            ((batch.lane.origin(), batch.lane.partition), batch.base_offset.0, u64::from(batch.event_count));
        self.unread_event_count = self.unread_event_count.saturating_sub(event_count);
        let queue = self.lanes.entry(key).or_default();
        let has_more = offset + event_count < queue.merged_end;
        queue.unread_event_count =
            if has_more { queue.unread_event_count.saturating_sub(event_count) } else { 0 };
        let batches = if offset < queue.merged_end { &mut queue.batches } else { &mut self.in_pack_order };
        batches.push_back(QueuedBatch { batch, spill_location });
        self.merge.set_head(key, queue.head());
        Ok(())
    }

    /// Removes and returns the next batch. [`Self::needs_input`] must be false.
    fn pop(&mut self) -> io::Result<Option<PackedBatch>> {
        let oldest = self.merge.lanes().next();
        let next = if let Some((key, _)) = oldest {
            let queue = self.lanes.entry(key).or_default();
            let first = queue.batches.pop_front().expect("a head is a queued batch");
            self.merge.set_head(key, queue.head());
            Some(first)
        } else {
            self.in_pack_order.pop_front()
        };
        let Some(QueuedBatch { mut batch, spill_location }) = next else { return Ok(None) };
        self.free_memory_bytes += batch.bytes.len();
        if let Some((position, length)) = spill_location {
            let (file, mut bytes) = (self.spill_file()?, vec![0; length]);
            file.seek(SeekFrom::Start(position))?;
            file.read_exact(&mut bytes)?;
            batch.bytes = bytes.into();
        }
        Ok(Some(batch))
    }

    fn spill_file(&mut self) -> io::Result<&mut File> {
        let file = self.spill_file.take().map_or_else(tempfile::tempfile, Ok)?;
        Ok(self.spill_file.insert(file))
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Hlc, Incarnation, Offset, RegionId};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn merges_any_interleaving_into_storage_order(
            steps in prop::collection::vec((0u32..2, 1u16..3, 1u16..3, 0u64..50), 0..60),
            memory in 0usize..100,
            regional_end in prop_oneof![Just(0), 1u64..30, Just(u64::MAX)],
        ) {
            let (mut clocks, mut events) = (HashMap::<LaneKey, u64>::new(), HashMap::<LaneKey, u64>::new());
            let mut batches = Vec::new();
            for (number, (partition, region, incarnation, elapsed)) in (0u64..).zip(steps) {
                let (region, incarnation) = (RegionId(region), Incarnation(incarnation));
                let lane = LaneKey { partition: Partition(partition), region, incarnation };
                *clocks.entry(lane).or_default() += elapsed;
                *events.entry(lane).or_default() += 1;
                let bytes = Bytes::copy_from_slice(&number.to_be_bytes());
                batches.push(PackedBatch { lane, hlc: Hlc(clocks[&lane]), base_offset: Offset(number), event_count: 1, bytes });
            }
            let merged_end = |lane: LaneKey| regional_end.saturating_mul(lane.region.0.into());
            let lanes = events.into_iter().map(|(lane, count)| (lane, count, merged_end(lane)));
            let mut queues = LaneQueues::new(lanes, memory);
            let (mut input, mut merged) = (batches.iter().cloned(), Vec::new());
            loop {
                while queues.needs_input() {
                    queues.push(input.next().unwrap()).unwrap();
                }
                let Some(batch) = queues.pop().unwrap() else { break };
                merged.push(batch);
            }
            batches.sort_by_key(|batch| {
                let is_merged = batch.base_offset.0 < merged_end(batch.lane);
                (!is_merged, is_merged.then_some((batch.hlc, batch.lane.origin(), batch.lane.partition)))
            });
            prop_assert_eq!(merged, batches);
            prop_assert_eq!(queues.free_memory_bytes, memory);
        }
    }
}
