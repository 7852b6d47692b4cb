//! Checks the durable mark that a source reports for another region. The mark must come from the mirror's newest
//! leadership and must not decrease within that leadership (docs/internals/mirroring.md).

use std::collections::BTreeMap;

use meridian_mirror::DurableMark;
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

/// Identifies a mark by source node, process, shard and mirror region.
type MarkKey = (NodeId, u64, ShardId, usize);

/// Tracks, for each mirror source, the newest report of how far another region has durably stored a shard.
#[derive(Debug, Default)]
pub struct DurableMarks {
    newest: BTreeMap<MarkKey, ((u32, LeaderEpoch), Seq)>,
}

impl DurableMarks {
    /// Records that a source received `mark`, and checks that `reported_mark` is the newest mark so far.
    pub fn check_mark(
        &mut self,
        key: MarkKey,
        mark: DurableMark,
        reported: DurableMark,
    ) -> Result<(), String> {
        let newest = self.newest.entry(key).or_default();
        *newest = (*newest).max((mark.hosting, mark.seq));
        if (reported.hosting, reported.seq) == *newest {
            return Ok(());
        }
        Err(format!(
            "node {} shows shard {} as durable in region {} up to {} under {:?}, but received {} under {:?}",
            key.0, key.2, key.3, reported.seq, reported.hosting, newest.1, newest.0
        ))
    }
}
