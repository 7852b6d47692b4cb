//! Queues replicated frames that arrive with or after a checkpoint.
//!
//! A leader or a link's source sends a checkpoint in place of frames that it has dropped. The queue yields runs of
//! ordinary frames, and one checkpoint at a time. A checkpoint is installed only after everything before it is applied,
//! and no frame may overtake it.

use std::collections::VecDeque;

use meridian_storage::{Frame, FrameKind};
use meridian_types::{LeaderEpoch, NodeId, Seq};

/// The sender of replicated frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// A link, which feeds the leader of a mirror.
    Link,
    /// The shard's leader, with its committed mark.
    Leader(NodeId, Seq),
}

/// Incoming frames in arrival order, starting at the first checkpoint that is not yet installed.
#[derive(Debug, Default)]
pub struct Behind(VecDeque<(LeaderEpoch, Sender, Frame)>);

/// The next item of a [`CheckpointQueue`].
#[derive(Debug)]
pub enum Next {
    /// A run of ordinary frames.
    Frames(LeaderEpoch, Sender, Vec<Frame>),
    /// A checkpoint that replaces dropped frames.
    Checkpoint(LeaderEpoch, Frame),
}

impl Behind {
    /// Returns whether `frames` must go through the queue: it is not empty, or they contain a checkpoint.
    pub fn must_take(&self, frames: &[Frame]) -> bool {
        !self.0.is_empty() || frames.iter().any(is_checkpoint)
    }

    pub fn take(&mut self, epoch: LeaderEpoch, sender: Sender, frames: Vec<Frame>) {
        self.0.extend(frames.into_iter().map(|frame| (epoch, sender, frame)));
    }

    /// Returns the next item. A checkpoint stays in the queue until [`CheckpointQueue::pop_checkpoint`] is called.
    pub fn take_next(&mut self) -> Option<Next> {
        let (epoch, sender, first) = self.0.front()?;
        let (epoch, sender) = (*epoch, *sender);
        if is_checkpoint(first) {
            return Some(Next::Checkpoint(epoch, first.clone()));
        }
        let mut frames = Vec::new();
        while let Some((_, _, frame)) =
            self.0.pop_front_if(|(of, by, frame)| (*of, *by) == (epoch, sender) && !is_checkpoint(frame))
        {
            frames.push(frame);
        }
        Some(Next::Frames(epoch, sender, frames))
    }

    /// Removes the checkpoint at the front, once it is installed or no longer needed.
    pub fn is_taken(&mut self) {
        self.0.pop_front();
    }

    /// Discards all queued frames. The replica requests them again.
    pub fn forget(&mut self) {
        self.0.clear();
    }
}

fn is_checkpoint(frame: &Frame) -> bool {
    frame.header.kind == FrameKind::Checkpoint
}
