//! Checks invariant 1: a frame is on stable storage at a majority of its shard's replicas before it is committed or
//! acknowledged, and every later leader has it.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_shard::{PublishAck, ReplicaSet};
use meridian_storage::{ChainHash, Frame};
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

use super::reference::ReferenceLog;
use super::stored::StoredLog;

/// Checks that acknowledged publishes are durable, and tracks each shard's highest acknowledged seq.
#[derive(Debug, Default)]
pub struct DurableAckChecker {
    /// Highest acknowledged seq of each shard.
    highest_acked_seqs: BTreeMap<ShardId, Seq>,
    pub ack_count: u64,
}

impl DurableAckChecker {
    /// Checks that the frame with this chain hash, and therefore every earlier frame, is synced at a majority of
    /// `replica_set`.
    pub fn check_synced_on_majority<'a>(
        status: &str,
        shard: ShardId,
        (seq, chain_hash): (Seq, ChainHash),
        replica_set: &ReplicaSet,
        stored_log: impl Fn(NodeId) -> Option<&'a StoredLog>,
    ) -> Result<(), String> {
        let synced_replicas: Vec<NodeId> = replica_set
            .members
            .iter()
            .copied()
            .filter(|node| stored_log(*node).is_some_and(|log| log.ever_had_frame(seq, chain_hash)))
            .collect();
        if 2 * synced_replicas.len() > replica_set.members.len() {
            return Ok(());
        }
        Err(format!(
            "frame {seq} of shard {shard} is {status}, and of {:?} only {synced_replicas:?} have it on stable storage",
            replica_set.members
        ))
    }

    /// Checks that a frame which the leader counts as flushed at `node` is on that node's disk. This catches a frame of
    /// an old epoch being counted as the new epoch's frame at the same seq. A node that has since promised a later
    /// epoch is exempt, because it may have truncated the frame.
    pub fn check_flushed_frame_on_disk(
        leader: NodeId,
        (shard, epoch): (ShardId, LeaderEpoch),
        node: NodeId,
        (seq, chain_hash): (Seq, ChainHash),
        stored_log: Option<&StoredLog>,
    ) -> Result<(), String> {
        let justifies_ack =
            |log: &StoredLog| log.promised_epoch > epoch || log.ever_had_frame(seq, chain_hash);
        if stored_log.is_some_and(justifies_ack) {
            return Ok(());
        }
        Err(format!(
            "node {leader} leads shard {shard} in epoch {epoch} and counts frame {seq} as flushed at node {node}, whose disk has {}",
            stored_log.map(StoredLog::end).unwrap_or_default()
        ))
    }

    /// Checks that a leader commits only up to a frame of its own epoch, because a later leader may lack frames of
    /// earlier epochs even if a majority flushed them (Ongaro and Ousterhout 2014, figure 8).
    pub fn check_commit_epoch(node: NodeId, epoch: LeaderEpoch, last_frame: &Frame) -> Result<(), String> {
        let header = &last_frame.header;
        if header.log_epoch == epoch.in_origin() {
            return Ok(());
        }
        Err(format!(
            "node {node} leads shard {} in epoch {epoch} and commits up to frame {} of epoch {}, which a later leader may lack",
            header.shard_id(),
            header.seq,
            header.log_epoch
        ))
    }

    /// Checks that a leader does not append at a seq that an earlier leader committed, which would mean that it lacks
    /// committed frames.
    pub fn check_append(reference: &ReferenceLog, node: NodeId, frame: &Frame) -> Result<(), String> {
        let header = &frame.header;
        let shard = header.shard_id();
        // A deposed leader may keep appending until it learns of its successor. That is allowed, because those frames
        // never commit.
        let commit_epoch = reference.commit_epoch(shard, header.seq);
        if commit_epoch.is_none_or(|epoch| epoch.in_origin() >= header.log_epoch) {
            return Ok(());
        }
        Err(format!(
            "node {node} leads shard {shard} in epoch {} and writes frame {}, where another is committed up to {}",
            header.log_epoch,
            header.seq,
            reference.last_seq(shard)
        ))
    }

    /// Checks that an acknowledgement matches the committed frame and the published batch.
    pub fn check_ack(
        &mut self,
        reference: &ReferenceLog,
        shard: ShardId,
        ack: &PublishAck,
        batch: &Bytes,
    ) -> Result<(), String> {
        self.ack_count += 1;
        let highest_seq = self.highest_acked_seqs.entry(shard).or_default();
        *highest_seq = (*highest_seq).max(ack.seq);
        let Some(frame) = reference.frame(shard, ack.seq) else {
            return Err(format!("frame {} of shard {shard} is acknowledged and not committed", ack.seq));
        };
        let header = &frame.header;
        if (header.lane(), header.base_offset, header.hlc) != (ack.lane, ack.base_offset, ack.hlc) {
            return Err(format!("{ack:?} is acknowledged, and the log has {header:?} there"));
        }
        let expected_payload = meridian_batch::with_offset_and_epoch(
            Bytes::copy_from_slice(batch),
            header.base_offset,
            header.log_epoch,
        );
        if expected_payload != frame.payload {
            return Err(format!("{ack:?} is acknowledged, and another batch is there"));
        }
        Ok(())
    }

    /// Returns the highest acknowledged seq of `shard`.
    pub fn highest_acked_seq(&self, shard: ShardId) -> Seq {
        self.highest_acked_seqs.get(&shard).copied().unwrap_or_default()
    }
}
