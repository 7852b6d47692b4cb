//! Speeds up replication of an old log by installing several checkpoints, and the frames between them, with one write
//! to the volume.
//!
//! A checkpoint replaces only committed frames, so every frame before it is committed too. Those frames can therefore be
//! applied as soon as they are on this node's disk, as recovery does. An old log has a checkpoint every few frames, and a
//! replica would otherwise wait for two fsyncs and a majority at each of them.

use std::collections::BTreeMap;

use meridian_storage::index::{FrameIndexUpdate, Index, IndexError};
use meridian_storage::{DroppedFrameRun, Frame, FrameKind, FrameLocation, VolumeEntry};
use meridian_types::{Lane, Offset, Partition, Seq, ShardId, StreamId, Timestamp};

use crate::{ShardTotals, frame_index_update};

enum CheckpointBatchItem {
    Checkpoint(DroppedFrameRun),
    Frame(Frame),
}

/// Consecutive frames of a shard that start and end with a checkpoint.
pub(crate) struct CheckpointBatch {
    shard: ShardId,
    items: Vec<CheckpointBatchItem>,
    /// A summary of the batch's frames and checkpoints, from which the replica learns where the log and its lanes now
    /// end.
    pub combined_summary: DroppedFrameRun,
}

impl CheckpointBatch {
    /// Prepares validated `frames` for a log whose next frame is `next_seq`. Returns `None` unless they start with a
    /// readable checkpoint.
    pub fn new<'a>(
        shard: ShardId,
        frames: impl Iterator<Item = &'a Frame>,
        next_seq: Seq,
        index: &Index,
    ) -> Option<Self> {
        let (mut items, mut summary) = (Vec::new(), None::<DroppedFrameRun>);
        let mut first_offsets: BTreeMap<(StreamId, Partition), Offset> = BTreeMap::new();
        for frame in frames {
            let header = &frame.header;
            if header.kind != FrameKind::Checkpoint {
                if header.kind == FrameKind::Events {
                    first_offsets.entry((header.stream, header.partition)).or_insert(header.base_offset);
                }
                summary.as_mut()?.add(header, Timestamp(0));
                items.push(CheckpointBatchItem::Frame(frame.clone()));
                continue;
            }
            // The checkpoint must not discard events that this replica already stores, even if the sender deleted later
            // events of the same lane.
            let retained_start = |stream, partition| {
                let lane = index.lane_state(Lane { stream, partition, origin: shard.origin }).ok().flatten();
                let stored_start = lane.filter(|lane| !lane.is_empty()).map(|lane| lane.start_offset);
                stored_start.or_else(|| first_offsets.get(&(stream, partition)).copied())
            };
            let first_seq = summary.as_ref().map_or(next_seq, |summary| summary.last_seq().next());
            let run = DroppedFrameRun::from_checkpoint(frame)
                .ok()?
                .narrow_to_missing_frames(first_seq, retained_start);
            match &mut summary {
                Some(summary) => summary.try_append(&run).then_some(())?,
                None => summary = Some(run.clone()),
            }
            items.push(CheckpointBatchItem::Checkpoint(run));
        }
        Some(Self { shard, items, combined_summary: summary? })
    }

    /// Returns the entries to write to the volume.
    pub fn entries(&self) -> Vec<VolumeEntry> {
        let frames = self.items.iter().map(|item| match item {
            CheckpointBatchItem::Checkpoint(run) => run.to_checkpoint(),
            CheckpointBatchItem::Frame(frame) => frame.clone(),
        });
        frames.map(VolumeEntry::Frame).collect()
    }

    /// Applies the entries, which are synced at `locations`, to the index, and adds their events to `totals`.
    pub fn apply(
        &self,
        locations: &[FrameLocation],
        index: &Index,
        totals: &mut ShardTotals,
    ) -> Result<(), IndexError> {
        let mut frames: Vec<FrameIndexUpdate> = Vec::new();
        for (item, &location) in self.items.iter().zip(locations) {
            let (events, payload_bytes) = match item {
                CheckpointBatchItem::Frame(frame) => {
                    frames.push(frame_index_update(frame, location));
                    if frame.header.kind != FrameKind::Events {
                        continue;
                    }
                    (u64::from(frame.header.event_count), u64::from(frame.header.original().payload_bytes()))
                }
                CheckpointBatchItem::Checkpoint(run) => {
                    index.apply(self.shard, &std::mem::take(&mut frames))?;
                    let skipped = index.skip_dropped_frames(self.shard, run, location)?;
                    (skipped.skipped_events, skipped.skipped_bytes)
                }
            };
            totals.event_count += events;
            totals.payload_bytes += payload_bytes;
        }
        Ok(())
    }
}
