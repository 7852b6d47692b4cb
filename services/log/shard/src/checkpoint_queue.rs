//! Keeps replicated frames in order while a replica installs a checkpoint. The checkpoint and the frames after it wait
//! in a queue.
//!
//! A checkpoint is a frame that the sender (a leader or another region) sends in place of frames that it has deleted.
//! The queue yields either consecutive ordinary frames or a single checkpoint. A checkpoint is installed only after all
//! earlier frames are applied, and later frames wait until it is installed.

use std::collections::VecDeque;

use meridian_storage::{Frame, FrameKind};
use meridian_types::{LeaderEpoch, NodeId, Seq};

/// Limits on the number and size of the frames that are installed together with a checkpoint. The size limit also
/// ensures that the frames have no more lanes than one checkpoint can summarise.
const MAX_CHECKPOINT_BATCH_FRAMES: usize = 1024;
const MAX_CHECKPOINT_BATCH_BYTES: usize = 4 << 20;

/// The source of the frames that a replica receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameSource {
    /// A cross-region link, which sends the origin's frames to the leader of a mirror.
    Link,
    /// The shard's leader, and the seq of the leader's last committed frame.
    Leader(NodeId, Seq),
}

/// Incoming frames in arrival order, starting at the first checkpoint that is not yet installed.
#[derive(Debug, Default)]
pub struct CheckpointQueue(VecDeque<(LeaderEpoch, FrameSource, Frame)>);

/// The next item of a [`CheckpointQueue`].
#[derive(Debug)]
pub enum CheckpointQueueItem {
    /// Consecutive frames from one sender and epoch, none of which is a checkpoint.
    Frames(LeaderEpoch, FrameSource, Vec<Frame>),
    /// A checkpoint that replaces dropped frames.
    Checkpoint(LeaderEpoch, Frame),
}

impl CheckpointQueue {
    /// Returns whether `frames` must be queued, because they contain a checkpoint or earlier frames are still queued.
    pub fn must_queue_frames(&self, frames: &[Frame]) -> bool {
        !self.0.is_empty() || frames.iter().any(is_checkpoint)
    }

    pub fn enqueue(&mut self, epoch: LeaderEpoch, source: FrameSource, frames: Vec<Frame>) {
        self.0.extend(frames.into_iter().map(|frame| (epoch, source, frame)));
    }

    /// Returns the next item. A checkpoint stays in the queue until [`CheckpointQueue::pop_checkpoint`] is called.
    pub fn next_item(&mut self) -> Option<CheckpointQueueItem> {
        let (epoch, source, first_frame) = self.0.front()?;
        let (epoch, source) = (*epoch, *source);
        if is_checkpoint(first_frame) {
            return Some(CheckpointQueueItem::Checkpoint(epoch, first_frame.clone()));
        }
        let mut frames = Vec::new();
        while let Some((_, _, frame)) = self.0.pop_front_if(|(frame_epoch, frame_source, frame)| {
            (*frame_epoch, *frame_source) == (epoch, source) && !is_checkpoint(frame)
        }) {
            frames.push(frame);
        }
        Some(CheckpointQueueItem::Frames(epoch, source, frames))
    }

    /// Returns the checkpoint at the front, and the later frames of the same epoch that may be installed with it.
    pub(crate) fn batch_candidates(&self) -> impl Iterator<Item = &Frame> {
        let first_epoch = self.0.front().map(|(epoch, ..)| *epoch);
        let mut batch_bytes = 0;
        let frames = self.0.iter().take(MAX_CHECKPOINT_BATCH_FRAMES).take_while(move |(epoch, _, frame)| {
            let is_first = batch_bytes == 0;
            batch_bytes += frame.encoded_len();
            is_first || Some(*epoch) == first_epoch && batch_bytes <= MAX_CHECKPOINT_BATCH_BYTES
        });
        frames.map(|(.., frame)| frame)
    }

    /// Removes the first `count` frames, once they are installed.
    pub(crate) fn pop_batch(&mut self, count: usize) {
        self.0.drain(..count);
    }

    /// Removes the checkpoint at the front, once it is installed or no longer needed.
    pub fn pop_checkpoint(&mut self) {
        self.0.pop_front();
    }

    /// Discards all queued frames. The replica requests them again.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

fn is_checkpoint(frame: &Frame) -> bool {
    frame.header.kind == FrameKind::Checkpoint
}
