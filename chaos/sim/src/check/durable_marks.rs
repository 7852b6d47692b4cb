//! Checks the durable mark that a source reports for another region. The mark must come from the mirror's newest
//! leadership and must not decrease within that leadership (docs/internals/mirroring.md).

use std::collections::BTreeMap;

use meridian_mirror::DurableMark;
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

/// Identifies a mark by source node, process, shard and mirror region.
type To = (NodeId, u64, ShardId, usize);

/// Tracks the newest durable mark that each source process has received.
#[derive(Debug, Default)]
pub struct DurableMarks {
    newest: BTreeMap<To, ((u32, LeaderEpoch), Seq)>,
}

impl DurableMarks {
    /// Records that a source received `mark`, and checks that `reported` is the newest mark so far.
    pub fn told(&mut self, to: To, mark: DurableMark, shown: DurableMark) -> Result<(), String> {
        let newest = self.newest.entry(to).or_default();
        *newest = (*newest).max((mark.hosting, mark.seq));
        if (shown.hosting, shown.seq) == *newest {
            return Ok(());
        }
        Err(format!(
            "node {} shows shard {} as durable in region {} up to {} under {:?}, and was told {} under {:?}",
            to.0, to.2, to.3, shown.seq, shown.hosting, newest.1, newest.0
        ))
    }
}
