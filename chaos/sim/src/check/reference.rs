//! The reference log, against which the simulation's checkers compare replicas. It records every frame that an origin's
//! leaders have committed, and never removes one.

use std::collections::BTreeMap;

use meridian_storage::{ChainHash, Frame};
use meridian_types::{LeaderEpoch, Seq, ShardId};

/// The committed log of each shard. Frame n is at index n − 1.
#[derive(Debug, Default)]
pub struct ReferenceLog {
    logs: BTreeMap<ShardId, Vec<Frame>>,
    /// Leader epoch in which each frame was committed.
    commit_epochs: BTreeMap<ShardId, Vec<LeaderEpoch>>,
}

impl ReferenceLog {
    pub fn log(&self, shard: ShardId) -> &[Frame] {
        self.logs.get(&shard).map(Vec::as_slice).unwrap_or_default()
    }

    pub fn last_seq(&self, shard: ShardId) -> Seq {
        Seq(self.log(shard).len() as u64)
    }

    pub fn frame(&self, shard: ShardId, seq: Seq) -> Option<&Frame> {
        self.log(shard).get(usize::try_from(seq.0.checked_sub(1)?).ok()?)
    }

    pub fn chain_hash(&self, shard: ShardId, seq: Seq) -> Option<ChainHash> {
        self.frame(shard, seq).map(|frame| frame.header.chain_hash)
    }

    /// Returns the committed frames in `first..=last`.
    pub fn frames_between(&self, shard: ShardId, first: Seq, last: Seq) -> &[Frame] {
        let log = self.log(shard);
        let end_index = log.len().min(usize::try_from(last.0).unwrap_or(usize::MAX));
        let start_index = usize::try_from(first.prev().0).unwrap_or(usize::MAX);
        log.get(start_index..end_index).unwrap_or_default()
    }

    /// Returns the epoch in which a frame was committed, or `None` if it is not committed.
    pub fn commit_epoch(&self, shard: ShardId, seq: Seq) -> Option<LeaderEpoch> {
        let index = usize::try_from(seq.0.checked_sub(1)?).ok()?;
        self.commit_epochs.get(&shard)?.get(index).copied()
    }

    /// Appends the next committed frame.
    pub fn push(&mut self, shard: ShardId, frame: Frame, epoch: LeaderEpoch) {
        self.commit_epochs.entry(shard).or_default().push(epoch);
        self.logs.entry(shard).or_default().push(frame);
    }
}
