//! Checks retention: no replica lacks an event that every region still retains, and checkpoints describe deleted frames
//! correctly.

use std::collections::BTreeMap;

use meridian_shard::LaneRetention;
use meridian_storage::{DroppedRun, Frame, FrameKind};
use meridian_types::{Lane, Offset, Partition, ShardId, StreamId, Timestamp};

use super::reference::ReferenceLog;

/// A committed batch.
#[derive(Debug)]
struct Batch {
    base: Offset,
    next: Offset,
    bytes: u64,
    appended_at: Timestamp,
}

/// Tracks which events of each lane may have been deleted.
#[derive(Debug, Default)]
pub struct RetentionChecker {
    lanes: BTreeMap<Lane, Vec<Batch>>,
    /// First offset of each lane that every region still retains. Any replica may lack earlier events, because it may
    /// have copied the lane from a region that deleted them.
    retained_from: BTreeMap<Lane, Offset>,
}

impl RetentionChecker {
    /// Records the next committed frame.
    pub fn record_commit(&mut self, frame: &Frame) {
        let header = &frame.header;
        if header.kind == FrameKind::Events {
            self.lanes.entry(header.lane()).or_default().push(Batch {
                base: header.base_offset,
                next: header.next_offset(),
                bytes: u64::from(header.payload_len),
                appended_at: header.hlc.time(),
            });
        }
    }

    /// Advances the lane's `retained_from` past the events that `policy` lets a node delete. `end` is the lane's end
    /// offset and `now` is the node's clock.
    pub fn apply_policy(&mut self, lane: Lane, policy: &LaneRetention, end: Offset, now: Timestamp) {
        let (mut start, mut newer_bytes) = (end, 0);
        let batches = self.lanes.get(&lane).map(Vec::as_slice).unwrap_or_default();
        for batch in batches.iter().rev().filter(|batch| batch.next <= end) {
            let within_age = policy
                .max_age
                .is_none_or(|age| u128::from(batch.appended_at.0) + age.as_millis() > u128::from(now.0));
            let within_size = policy.retained_bytes.is_none_or(|max_bytes| newer_bytes < max_bytes);
            let trimmed = policy.trimmed_to.as_ref().map(|cursor| cursor.next(lane.origin, lane.partition));
            if !within_age || !within_size || trimmed.is_some_and(|trimmed| batch.next <= trimmed) {
                break;
            }
            (start, newer_bytes) = (batch.base, newer_bytes + batch.bytes);
        }
        let from = self.retained_from.entry(lane).or_default();
        *from = start.max(*from);
    }

    /// Returns the offset from which every replica must have the lane's events.
    pub fn retained_from(&self, lane: Lane) -> Offset {
        self.retained_from.get(&lane).copied().unwrap_or_default()
    }

    /// Returns each non-empty lane with its end offset.
    pub fn lanes(&self) -> impl Iterator<Item = (Lane, Offset)> {
        self.lanes.iter().filter_map(|(lane, batches)| Some((*lane, batches.last()?.next)))
    }

    /// Checks that the missing events in `first..next` are ones that retention may have deleted.
    pub fn check_gap(&self, holder: &str, lane: Lane, first: Offset, next: Offset) -> Result<(), String> {
        let from = self.retained_from(lane);
        if next <= from {
            return Ok(());
        }
        Err(format!("{holder} has no offsets {first} to {next} of {lane}, which is kept from {from} on"))
    }

    /// Checks a checkpoint that replaces deleted frames against the committed log.
    pub fn check_checkpoint(
        &self,
        reference: &ReferenceLog,
        node: &str,
        shard: ShardId,
        dropped: &DroppedRun,
    ) -> Result<(), String> {
        let context = format!(
            "{node} has a checkpoint for frames {} to {} of shard {shard}",
            dropped.first(),
            dropped.last()
        );
        let Some(last) = reference.frame(shard, dropped.last()).map(|frame| frame.header) else {
            return Err(format!("{context}, which are not committed"));
        };
        let end = dropped.end();
        if (end.log_epoch, end.hlc, end.chain) != (last.log_epoch, last.hlc, last.chain) {
            return Err(format!("{context}, and the last of them was another"));
        }
        let mut ends: BTreeMap<(StreamId, Partition), Offset> = BTreeMap::new();
        for header in
            reference.between(shard, dropped.first(), dropped.last()).iter().map(|frame| frame.header)
        {
            if header.kind == FrameKind::Events {
                ends.insert((header.stream, header.partition), header.next_offset());
            }
        }
        let checkpoint_ends: BTreeMap<_, _> =
            dropped.lanes().map(|(stream, partition, lane)| ((stream, partition), lane.end)).collect();
        for ((stream, partition), end) in ends {
            let lane = Lane { stream, partition, origin: shard.origin };
            if checkpoint_ends.get(&(stream, partition)) != Some(&end) {
                return Err(format!(
                    "{context}, after which {lane} ends at {end}, and not at {checkpoint_ends:?}"
                ));
            }
            self.check_gap(&context, lane, Offset::ZERO, end)?;
        }
        Ok(())
    }
}
