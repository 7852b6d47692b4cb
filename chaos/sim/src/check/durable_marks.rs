//! Checks that a link's source reports a mirror's progress correctly. The progress is the durable mark: how far the
//! mirror has durably stored a shard. The mark must come from the mirror's newest leader epoch, and must not decrease
//! within that epoch (docs/internals/mirroring.md).

use std::collections::BTreeMap;

use meridian_mirror::DurableMark;
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

/// Identifies a `DurableMark` by the source's node and process, the shard, and the region that mirrors the shard.
type SourceShardAndMirrorKey = (NodeId, u64, ShardId, usize);

/// For each source node of a link, tracks the newest durable mark: a report of how far another region has durably
/// stored a shard.
#[derive(Debug, Default)]
pub struct MirrorDurableSeqChecker {
    newest_durable_seqs: BTreeMap<SourceShardAndMirrorKey, ((u32, LeaderEpoch), Seq)>,
}

impl MirrorDurableSeqChecker {
    /// Records that a source node received `mark` from a mirror. Checks that `reported_mark`, which the source now
    /// reports, is the newest mark that it has received.
    pub fn check_newest_seq_reported(
        &mut self,
        key: SourceShardAndMirrorKey,
        mark: DurableMark,
        reported_mark: DurableMark,
    ) -> Result<(), String> {
        let newest_mark = self.newest_durable_seqs.entry(key).or_default();
        *newest_mark = (*newest_mark).max((mark.incarnation_and_epoch, mark.seq));
        if (reported_mark.incarnation_and_epoch, reported_mark.seq) == *newest_mark {
            return Ok(());
        }
        Err(format!(
            "node {} shows shard {} as durable in region {} up to {} under {:?}, but received {} under {:?}",
            key.0,
            key.2,
            key.3,
            reported_mark.seq,
            reported_mark.incarnation_and_epoch,
            newest_mark.1,
            newest_mark.0
        ))
    }
}
