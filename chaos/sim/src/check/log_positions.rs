//! Checks that a replica's log positions keep the order defined in docs/internals/invariants.md:
//!
//! ```text
//! trimmed ≤ checkpointed ≤ applied ≤ min(committed, flushed)        max(committed, flushed) ≤ appended (leader)
//! ```

use meridian_shard::LogPositions;
use meridian_types::{NodeId, Seq, ShardId};

/// Checks that a replica's log positions (applied, committed, flushed and appended) are correctly ordered, given their
/// values before and after one input. `stored_seq` is how far the disk has synced the log, and `indexed_seq` is how far
/// the index has applied the log.
pub fn check_log_positions_after_step(
    node: NodeId,
    shard: ShardId,
    marks_before: LogPositions,
    marks_after: LogPositions,
    stored_seq: Seq,
    indexed_seq: Seq,
) -> Result<(), String> {
    let rule_violation_error = |rule: &str| {
        Err(format!(
            "node {node}, shard {shard}: {rule}: {marks_before:?} then {marks_after:?}, stored {stored_seq}, indexed {indexed_seq}"
        ))
    };
    if marks_after.applied_seq > marks_after.committed_seq.min(marks_after.flushed_seq) {
        return rule_violation_error("applied ≤ min(committed, flushed)");
    }
    if marks_after.committed_seq.max(marks_after.flushed_seq) > marks_after.appended_seq {
        return rule_violation_error("max(committed, flushed) ≤ appended");
    }
    if marks_after.committed_seq < marks_before.committed_seq
        || marks_after.applied_seq < marks_before.applied_seq
    {
        return rule_violation_error("committed and applied never go back");
    }
    if marks_after.flushed_seq > stored_seq {
        return rule_violation_error("flushed is what the disk has synced");
    }
    if marks_after.applied_seq != indexed_seq {
        return rule_violation_error("applied is what the index holds");
    }
    Ok(())
}
