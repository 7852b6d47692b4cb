//! Stores the deletions that a leader sends ahead of deleted frames.
//!
//! An adopted deletion must not cover events that this replica already has. A deletion names only offsets and a time, so
//! on a diverged mirror it could match the events of another history, which a repair would then leave out.

use std::collections::BTreeSet;

use meridian_shard::{ReadError, ShardHost};
use meridian_storage::index::LaneDeletion;
use meridian_storage::{FrameHeader, FrameKind};
use meridian_types::{Lane, ShardId};

const MAX_BYTES_PER_READ: usize = 2 << 20;

/// Checks the unapplied frames of mirrors, and then lets the index check the applied ones. Blocks.
pub(crate) fn adopt_deletions(
    host: &ShardHost,
    mut deletions: Vec<LaneDeletion>,
    shard_of: impl Fn(Lane) -> Option<ShardId>,
) -> Result<(), ReadError> {
    let reader = host.reader();
    let shards: BTreeSet<ShardId> = deletions.iter().filter_map(|deletion| shard_of(deletion.lane)).collect();
    for shard in shards.into_iter().filter(|shard| shard.origin != host.local_origin()) {
        let Some(progress) = host.get(shard).map(|mirror| mirror.progress()) else { continue };
        let mut checked_seq = progress.applied_seq;
        while checked_seq < progress.appended_seq {
            let frames =
                reader.read_log_frames(shard, checked_seq.next(), MAX_BYTES_PER_READ).unwrap_or_default();
            // An unreadable frame has no events to protect, and must not stop replication.
            checked_seq = frames.last().map_or(checked_seq.next(), |last| last.header.last_seq());
            for frame in frames.iter().filter(|frame| reader.deletion_of(&frame.header).is_none()) {
                deletions.retain(|deletion| !overlaps_events(deletion, &frame.header));
            }
        }
    }
    reader.adopt_deletions(&deletions)
}

fn overlaps_events(deletion: &LaneDeletion, header: &FrameHeader) -> bool {
    header.kind == FrameKind::Events
        && header.stored_lane() == deletion.lane
        && header.base_offset < deletion.before_offset
}

#[cfg(test)]
mod tests {
    use meridian_types::StreamId;

    use super::*;
    use crate::divergence::tests::{checkpoint, history};

    #[test]
    fn deletion_of_another_history_overlaps_only_the_earlier_events_of_its_lane() {
        let (ours, theirs) = (history(12), history(3)[5].header);
        let deletion =
            LaneDeletion { lane: theirs.lane(), before_offset: theirs.next_offset(), shard_hlc: theirs.hlc };
        let other_lane = FrameHeader { stream: StreamId(2), ..ours[5].header };
        let headers = [ours[5].header, ours[6].header, other_lane, checkpoint(&ours[..2]).header];
        assert_eq!(headers.map(|header| overlaps_events(&deletion, &header)), [true, false, false, false]);
    }
}
