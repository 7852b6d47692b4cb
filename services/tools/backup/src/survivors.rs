//! Compares a backup with the events that have survived log compaction in the cluster.
//!
//! Compaction rewrites batches, so their digests differ. Replicas compact at their own pace, so either side can have
//! events that the other lacks. Only the events that both have are compared.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use meridian_sdk::{Client, ConsumerOptions, StartFrom, StoredItem};
use meridian_types::Offset;
use tokio::time::{Instant, timeout_at};

use crate::BackupError;
use crate::compaction::Horizon;
use crate::manifest::StreamEntry;
use crate::merge::{decode_records, has_late_event_header};
use crate::pack::{LaneKey, PackedBatch};

#[derive(Default)]
pub(crate) struct SurvivorComparison {
    is_home_stream: bool,
    hasher: RandomState,
    /// The hashes of the cluster's events, in offset order.
    survivors: BTreeMap<LaneKey, Vec<(Offset, u64)>>,
    pub matched_event_count: u64,
    pub first_differences: BTreeMap<LaneKey, Offset>,
}

impl SurvivorComparison {
    /// Reads the events of stream `name` that precede both the horizon and the end of the backup.
    pub async fn read(
        client: &Client,
        name: &str,
        entry: &StreamEntry,
        horizon: &Horizon,
        idle_timeout: Duration,
    ) -> Result<Self, BackupError> {
        let mut comparison = Self { is_home_stream: entry.is_home_stream(), ..Self::default() };
        let mut pending_ends: BTreeMap<LaneKey, Offset> = entry
            .lanes
            .iter()
            .map(|saved| (saved.lane, saved.end_position.next_offset.min(horizon.compact_before(saved.lane))))
            .filter(|(_, end)| *end > Offset::ZERO)
            .collect();
        if pending_ends.is_empty() {
            return Ok(comparison);
        }
        let options =
            ConsumerOptions { from: StartFrom::Start, timeout: idle_timeout, ..ConsumerOptions::default() };
        let mut consumer = client.consumer(name, options)?;
        let mut last_batch_at = Instant::now();
        while !pending_ends.is_empty() {
            let Ok(item) = timeout_at(last_batch_at + idle_timeout, consumer.next_batch()).await else {
                return Err(BackupError::Stalled(format!(
                    "cannot compare {}: reading its compacted events timed out; run `meridian check`, and try again",
                    entry.qualified_name()
                )));
            };
            match item? {
                StoredItem::Batch(batch) => {
                    last_batch_at = Instant::now();
                    let lane = LaneKey::from(batch.lane);
                    if pending_ends.get(&lane).is_some_and(|end| batch.base < *end) {
                        comparison.add_survivors(&PackedBatch {
                            lane,
                            hlc: batch.hlc,
                            base_offset: batch.base,
                            event_count: batch.events,
                            bytes: batch.bytes,
                        })?;
                    } else {
                        pending_ends.remove(&lane);
                    }
                }
                StoredItem::Mark(mark) if mark.caught_up => break,
                StoredItem::Mark(mark) => {
                    pending_ends.retain(|lane, end| mark.cursor.next(lane.origin(), lane.partition) < *end)
                }
                StoredItem::Gap(_) => {}
            }
        }
        Ok(comparison)
    }

    fn add_survivors(&mut self, batch: &PackedBatch) -> Result<(), BackupError> {
        let hashes = self.hash_events(batch)?;
        self.survivors.entry(batch.lane).or_default().extend(hashes);
        Ok(())
    }

    pub fn compare(&mut self, saved: &PackedBatch) -> Result<(), BackupError> {
        let Some(survivors) = self.survivors.get(&saved.lane) else { return Ok(()) };
        let position = |offset: Offset| survivors.partition_point(|survivor| survivor.0 < offset);
        let survivors = &survivors[position(saved.base_offset)..position(saved.end_offset())];
        if survivors.is_empty() {
            return Ok(());
        }
        for (offset, hash) in self.hash_events(saved)? {
            let Ok(index) = survivors.binary_search_by_key(&offset, |survivor| survivor.0) else { continue };
            if survivors[index].1 == hash {
                self.matched_event_count += 1;
            } else {
                self.first_differences.entry(saved.lane).or_insert(offset);
            }
        }
        Ok(())
    }

    /// Omits late events, because they get a header only once they are known to be late.
    fn hash_events(&self, batch: &PackedBatch) -> Result<Vec<(Offset, u64)>, BackupError> {
        if self.is_home_stream && has_late_event_header(batch) {
            return Ok(Vec::new());
        }
        let records = decode_records(batch.clone())?;
        Ok(records.map(|record| (record.offset, self.hasher.hash_one((batch.hlc.0, record.event)))).collect())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_batch::{BatchBuilder, Codec, Event, with_offset_and_epoch};
    use meridian_types::{Hlc, Lane, LogEpoch};

    use super::*;

    /// A batch with one event for each character.
    fn batch(base: u64, values: &str) -> PackedBatch {
        let mut builder = BatchBuilder::new(Codec::None);
        for value in values.bytes() {
            builder.push(&Event { value: Some(Bytes::from(vec![value])), ..Event::default() }).unwrap();
        }
        let (base_offset, event_count) = (Offset(base), builder.event_count());
        let bytes = with_offset_and_epoch(builder.build().unwrap(), base_offset, LogEpoch(0));
        PackedBatch { lane: Lane::default().into(), hlc: Hlc(1), base_offset, event_count, bytes }
    }

    #[test]
    fn compares_only_the_events_that_both_sides_have() {
        for (base, values, expected) in
            [(0, "abcdef", (3, None)), (4, "ef", (1, None)), (0, "abcXef", (2, Some(3)))]
        {
            let mut comparison = SurvivorComparison::default();
            comparison.add_survivors(&batch(1, "b")).unwrap();
            comparison.add_survivors(&batch(3, "de")).unwrap();
            comparison.compare(&batch(base, values)).unwrap();
            let difference = comparison.first_differences.values().next().map(|offset| offset.0);
            assert_eq!((comparison.matched_event_count, difference), expected, "{values}");
        }
    }
}
