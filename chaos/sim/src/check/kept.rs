//! Checks retention: no replica lacks an event that every region still retains, and checkpoints describe deleted frames
//! correctly.

use std::collections::BTreeMap;

use meridian_shard::Keeping;
use meridian_storage::{Dropped, Frame, FrameKind};
use meridian_types::{Lane, Offset, Partition, ShardId, StreamId, Timestamp};

use super::truth::Truth;

/// A committed batch.
#[derive(Debug)]
struct Batch {
    base: Offset,
    next: Offset,
    bytes: u64,
    came: Timestamp,
}

/// Tracks which events of each lane may have been deleted.
#[derive(Debug, Default)]
pub struct Kept {
    lanes: BTreeMap<Lane, Vec<Batch>>,
    /// Highest retention start of each lane in any region. Earlier events may be missing anywhere, because a replica
    /// may have copied from that region since.
    from: BTreeMap<Lane, Offset>,
}

impl Kept {
    /// Records the next committed frame.
    pub fn committed(&mut self, frame: &Frame) {
        let header = &frame.header;
        if header.kind == FrameKind::Events {
            self.lanes.entry(header.lane()).or_default().push(Batch {
                base: header.base_offset,
                next: header.next_offset(),
                bytes: u64::from(header.payload_len),
                came: header.hlc.time(),
            });
        }
    }

    /// Computes what a node may delete when it applies retention to a lane that ends at `end`. `now` is the node's
    /// clock.
    pub fn looked_at(&mut self, lane: Lane, keeping: &Keeping, end: Offset, now: Timestamp) {
        let (mut start, mut newer) = (end, 0);
        let batches = self.lanes.get(&lane).map(Vec::as_slice).unwrap_or_default();
        for batch in batches.iter().rev().filter(|batch| batch.next <= end) {
            let is_young =
                keeping.age.is_none_or(|age| u128::from(batch.came.0) + age.as_millis() > u128::from(now.0));
            let is_within = keeping.bytes.is_none_or(|most| newer < most);
            let trimmed = keeping.trimmed.as_ref().map(|cursor| cursor.next(lane.origin, lane.partition));
            if !is_young || !is_within || trimmed.is_some_and(|trimmed| batch.next <= trimmed) {
                break;
            }
            (start, newer) = (batch.base, newer + batch.bytes);
        }
        let from = self.from.entry(lane).or_default();
        *from = start.max(*from);
    }

    /// Returns the offset from which every replica must have the lane's events.
    pub fn from(&self, lane: Lane) -> Offset {
        self.from.get(&lane).copied().unwrap_or_default()
    }

    /// Returns each non-empty lane with its end offset.
    pub fn lanes(&self) -> impl Iterator<Item = (Lane, Offset)> {
        self.lanes.iter().filter_map(|(lane, batches)| Some((*lane, batches.last()?.next)))
    }

    /// Checks that retention allows `holder` to lack the events in `first..next`.
    pub fn lacks(&self, who: &str, lane: Lane, first: Offset, next: Offset) -> Result<(), String> {
        let from = self.from(lane);
        if next <= from {
            return Ok(());
        }
        Err(format!("{who} has no offsets {first} to {next} of {lane}, which is kept from {from} on"))
    }

    /// Checks a checkpoint that replaces deleted frames against the committed log.
    pub fn stands_for(&self, truth: &Truth, node: &str, shard: ShardId, run: &Dropped) -> Result<(), String> {
        let what =
            format!("{node} has a checkpoint for frames {} to {} of shard {shard}", run.first(), run.last());
        let Some(last) = truth.frame(shard, run.last()).map(|frame| frame.header) else {
            return Err(format!("{what}, which are not committed"));
        };
        let end = run.end();
        if (end.log_epoch, end.hlc, end.chain) != (last.log_epoch, last.hlc, last.chain) {
            return Err(format!("{what}, and the last of them was another"));
        }
        let mut ends: BTreeMap<(StreamId, Partition), Offset> = BTreeMap::new();
        for header in truth.between(shard, run.first(), run.last()).iter().map(|frame| frame.header) {
            if header.kind == FrameKind::Events {
                ends.insert((header.stream, header.partition), header.next_offset());
            }
        }
        let told: BTreeMap<_, _> =
            run.lanes().map(|(stream, partition, lane)| ((stream, partition), lane.end)).collect();
        for ((stream, partition), end) in ends {
            let lane = Lane { stream, partition, origin: shard.origin };
            if told.get(&(stream, partition)) != Some(&end) {
                return Err(format!("{what}, after which {lane} ends at {end}, and not at {told:?}"));
            }
            self.lacks(&what, lane, Offset::ZERO, end)?;
        }
        Ok(())
    }
}
