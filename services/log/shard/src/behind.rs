//! Frames of a log that goes on behind dropped ones: where a leader, or a link's source, has a checkpoint in their place, a copy takes that over.
//!
//! In: frames as they come, from the first checkpoint on. Out: runs of ordinary frames, and one checkpoint at a time, which is taken once all
//! that came before it is applied. Must never let a frame pass the checkpoint before it.

use std::collections::VecDeque;

use meridian_storage::{Frame, FrameKind};
use meridian_types::{LeaderEpoch, NodeId, Seq};

/// Who sent frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// A link, to the leader of a copy.
    Link,
    /// The leader, which says how far its log is committed.
    Leader(NodeId, Seq),
}

/// See the module.
#[derive(Debug, Default)]
pub struct Behind(VecDeque<(LeaderEpoch, Sender, Frame)>);

/// What comes next.
#[derive(Debug)]
pub enum Next {
    /// These are taken as ever.
    Frames(LeaderEpoch, Sender, Vec<Frame>),
    /// This one stands for those that were dropped.
    Checkpoint(LeaderEpoch, Frame),
}

impl Behind {
    /// Whether frames have to wait here.
    pub fn must_take(&self, frames: &[Frame]) -> bool {
        !self.0.is_empty() || frames.iter().any(is_checkpoint)
    }

    /// Takes frames.
    pub fn take(&mut self, epoch: LeaderEpoch, sender: Sender, frames: Vec<Frame>) {
        self.0.extend(frames.into_iter().map(|frame| (epoch, sender, frame)));
    }

    /// What is next; a checkpoint stays until [`Behind::is_taken`].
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

    /// The checkpoint that is next is taken, or not needed.
    pub fn is_taken(&mut self) {
        self.0.pop_front();
    }

    /// What waits is of no use any more: it is asked for anew.
    pub fn forget(&mut self) {
        self.0.clear();
    }
}

fn is_checkpoint(frame: &Frame) -> bool {
    frame.header.kind == FrameKind::Checkpoint
}
