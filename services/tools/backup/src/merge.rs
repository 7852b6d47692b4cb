//! Merges the lanes of a backed-up stream into the order in which their events were stored.
//!
//! A backup's packs hold batches in the order in which they were read, so one lane can be far ahead of another. A
//! merging restore gives every event a new HLC, so it must publish the events in the order that latest-by-key uses:
//! by original HLC, then origin, then partition. The packs of a [home stream](crate::homes) are already in order.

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
        let events = entry.lanes.iter().map(|lane| (lane.lane, lane.end_position.event_count));
        let lanes = LaneQueues::new(events, is_restored_in_pack_order(entry), MAX_QUEUED_BYTES);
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
    /// The number of the lane's events that have not been read from the packs yet.
    unread_event_count: u64,
}

impl LaneQueue {
    fn head(&self) -> Option<Head> {
        let queued = self.batches.front().map(|first| Head { rank: first.batch.hlc.into(), is_read: true });
        queued.or((self.unread_event_count > 0).then(Head::default))
    }
}

/// A lane, or `None` for the single queue of a stream whose packs are already in order.
type QueueKey = Option<(Origin, Partition)>;

/// Per-lane queues that merge batches into HLC order, although the batches of different lanes arrive interleaved.
#[derive(Default)]
struct LaneQueues {
    lanes: HashMap<QueueKey, LaneQueue>,
    merge: LaneMerge<QueueKey>,
    keeps_pack_order: bool,
    free_memory_bytes: usize,
    spill_file: Option<File>,
}

impl LaneQueues {
    /// Creates the queues, given the number of events in each lane.
    fn new(
        events: impl Iterator<Item = (LaneKey, u64)>,
        keeps_pack_order: bool,
        free_memory_bytes: usize,
    ) -> Self {
        let mut queues = Self { keeps_pack_order, free_memory_bytes, ..Self::default() };
        for (lane, event_count) in events {
            let key = queues.key_of(lane);
            let queue = queues.lanes.entry(key).or_default();
            queue.unread_event_count += event_count;
            queues.merge.set_head(key, queue.head());
        }
        queues
    }

    fn key_of(&self, lane: LaneKey) -> QueueKey {
        (!self.keeps_pack_order).then_some((lane.origin(), lane.partition))
    }

    fn needs_input(&self) -> bool {
        self.merge.lanes().next().is_some_and(|(_, head)| !head.is_read)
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
        let key = self.key_of(batch.lane);
        let queue = self.lanes.entry(key).or_default();
        queue.unread_event_count = queue.unread_event_count.saturating_sub(batch.event_count.into());
        queue.batches.push_back(QueuedBatch { batch, spill_location });
        self.merge.set_head(key, queue.head());
        Ok(())
    }

    /// Removes and returns the oldest queued batch. [`Self::needs_input`] must be false.
    fn pop(&mut self) -> io::Result<Option<PackedBatch>> {
        let Some((key, _)) = self.merge.lanes().next() else { return Ok(None) };
        let queue = self.lanes.entry(key).or_default();
        let QueuedBatch { mut batch, spill_location } =
            queue.batches.pop_front().expect("a head is a queued batch");
        self.merge.set_head(key, queue.head());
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
            keeps_pack_order in any::<bool>(),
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
            let mut queues = LaneQueues::new(events.into_iter(), keeps_pack_order, memory);
            let (mut input, mut merged) = (batches.iter().cloned(), Vec::new());
            loop {
                while queues.needs_input() {
                    queues.push(input.next().unwrap()).unwrap();
                }
                let Some(batch) = queues.pop().unwrap() else { break };
                merged.push(batch);
            }
            if !keeps_pack_order {
                batches.sort_by_key(|batch| (batch.hlc, batch.lane.origin(), batch.lane.partition));
            }
            prop_assert_eq!(merged, batches);
            prop_assert_eq!(queues.free_memory_bytes, memory);
        }
    }
}
