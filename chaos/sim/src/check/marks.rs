//! Checks the order of a replica's marks, as defined in docs/internals/invariants.md:
//!
//! ```text
//! trimmed ≤ checkpointed ≤ applied ≤ min(committed, flushed)        max(committed, flushed) ≤ appended (leader)
//! ```

use meridian_shard::Marks;
use meridian_types::{NodeId, Seq, ShardId};

/// Checks the order of a replica's marks before and after it handles one input. `stored_seq` is how far the disk has
/// synced the log, and `indexed_seq` is how far the index has applied it.
pub fn check_step(
    node: NodeId,
    shard: ShardId,
    before: Marks,
    after: Marks,
    stored_seq: Seq,
    indexed_seq: Seq,
) -> Result<(), String> {
    let fail = |rule: &str| {
        Err(format!(
            "node {node}, shard {shard}: {rule}: {before:?} then {after:?}, stored {stored_seq}, indexed {indexed_seq}"
        ))
    };
    if after.applied > after.committed.min(after.flushed) {
        return fail("applied ≤ min(committed, flushed)");
    }
    if after.committed.max(after.flushed) > after.appended {
        return fail("max(committed, flushed) ≤ appended");
    }
    if after.committed < before.committed || after.applied < before.applied {
        return fail("committed and applied never go back");
    }
    if after.flushed > stored_seq {
        return fail("flushed is what the disk has synced");
    }
    if after.applied != indexed_seq {
        return fail("applied is what the index holds");
    }
    Ok(())
}
