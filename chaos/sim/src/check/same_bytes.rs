//! Checks invariant 3: any two replicas, in any region, agree on every offset that both have committed.

use meridian_storage::{DroppedFrameRun, Frame, FrameKind};
use meridian_types::{NodeId, Seq, ShardId};

use super::reference::ReferenceLog;
use super::retention::RetentionChecker;

/// Checks that a replica's last committed frame, `frame` at `seq`, exists and matches the reference log.
pub fn check_commit_matches_reference(
    reference: &ReferenceLog,
    node: NodeId,
    shard: ShardId,
    seq: Seq,
    frame: Option<&Frame>,
) -> Result<(), String> {
    let Some(frame) = frame else {
        return Err(format!(
            "node {node} takes frame {seq} of shard {shard} for committed and does not have it"
        ));
    };
    match reference.chain_hash(shard, seq) {
        None => Err(format!(
            "node {node} takes frame {seq} of shard {shard} for committed, which its leaders do only up to {}",
            reference.last_seq(shard)
        )),
        Some(chain_hash) if chain_hash != frame.header.chain_hash => Err(format!(
            "node {node} has another frame {seq} of shard {shard} than is committed: of epoch {}, not {}",
            frame.header.log_epoch,
            reference.frame(shard, seq).map_or(0, |frame| frame.header.log_epoch.0)
        )),
        Some(_) => Ok(()),
    }
}

/// Checks that a replica's final log equals the committed log byte for byte up to `end_seq`, except for deleted frames.
pub fn check_log_matches_reference(
    (reference, retention): (&ReferenceLog, &RetentionChecker),
    node: NodeId,
    shard: ShardId,
    end_seq: Seq,
    frames: &[Frame],
) -> Result<(), String> {
    let end_seq = reference.last_seq(shard).min(end_seq);
    let mut expected_seq = Seq(1);
    for frame in frames {
        let seq = frame.header.seq;
        if seq != expected_seq {
            return Err(format!(
                "node {node} holds frame {seq} of shard {shard} where frame {expected_seq} is to be"
            ));
        }
        if frame.header.kind == FrameKind::Checkpoint {
            let dropped_run = DroppedFrameRun::from_checkpoint(frame).map_err(str::to_owned)?;
            retention.check_checkpoint(reference, &format!("node {node}"), shard, &dropped_run)?;
        } else if reference
            .frame(shard, seq)
            .is_none_or(|committed_frame| committed_frame.to_bytes() != frame.to_bytes())
        {
            return Err(format!("node {node} holds other bytes in frame {seq} of shard {shard}"));
        }
        expected_seq = frame.header.last_seq().next();
    }
    if expected_seq.prev() == end_seq {
        return Ok(());
    }
    Err(format!(
        "node {node} holds shard {shard} up to {}, and it is committed up to {end_seq}",
        expected_seq.prev()
    ))
}
