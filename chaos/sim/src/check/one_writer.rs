//! Checks invariant 2: only a lane's origin appends to it, and only one process does so in each epoch.

use std::collections::BTreeMap;

use meridian_storage::Frame;
use meridian_types::{Boot, LeaderEpoch, LogEpoch, NodeId, ShardId};

/// Tracks the writer of each epoch of each shard.
#[derive(Debug, Default)]
pub struct SingleWriterChecker {
    writer_by_epoch: BTreeMap<(ShardId, LogEpoch), (NodeId, Boot)>,
}

impl SingleWriterChecker {
    /// Checks that a new frame was written in its origin region, by the only leader of its epoch.
    pub fn check_write(
        &mut self,
        (node, boot): (NodeId, Boot),
        is_origin: bool,
        leader_epoch: Option<LeaderEpoch>,
        frame: &Frame,
    ) -> Result<(), String> {
        let header = &frame.header;
        let (shard, epoch) = (header.shard_id(), header.log_epoch);
        if !is_origin {
            return Err(format!(
                "node {node} writes frame {} of shard {shard}, which is at home elsewhere",
                header.seq
            ));
        }
        if leader_epoch.map(LeaderEpoch::in_origin) != Some(epoch) {
            return Err(format!(
                "node {node} writes frame {} in epoch {epoch} and leads {leader_epoch:?}",
                header.seq
            ));
        }
        let writer = *self.writer_by_epoch.entry((shard, epoch)).or_insert((node, boot));
        if writer != (node, boot) {
            return Err(format!(
                "epoch {epoch} of shard {shard} has two writers: node {} in its life {}, node {node} in its life {boot}",
                writer.0, writer.1
            ));
        }
        Ok(())
    }
}
