//! Saves the frames of past incarnations that are not known to be committed, before their shards discard them.

use std::io;

use meridian_storage::{
    Frame, FrameKind, FrameLocation, Index, RecoveredShard, RecoveredVolume, SavedTailStore, VolumeReader,
};
use meridian_types::{Origin, Seq, ShardNo};

use crate::open_plan::ShardOpenPlan;

/// Saves the frames that opening the shards as `local_origin` will truncate.
///
/// # Errors
/// The index cannot be read, or a file cannot be written. The shards must then not be opened.
pub fn save_unproven_frames(
    store: &SavedTailStore,
    recovered: &RecoveredVolume,
    index: &Index,
    volume: &VolumeReader,
    local_origin: Origin,
    is_erased: impl Fn(ShardNo) -> bool,
) -> io::Result<()> {
    for (&shard, log) in &recovered.shards {
        let epoch = recovered.epoch_promises.get(&shard).map(|promise| promise.epoch).unwrap_or_default();
        if ShardOpenPlan::is_past_incarnation(shard, local_origin, epoch) && !is_erased(shard.no) {
            let indexed = index.last_applied_frame(shard).map_err(io::Error::other)?;
            let applied_seq = log.applied_seq.max(indexed.map_or(Seq::ZERO, |frame| frame.seq));
            if let Some(tail) =
                store.save(intact_frames_after(log, applied_seq, |at| volume.read(at).ok()))?
            {
                tracing::info!(%shard, file = tail.file_name(), "saved the shard's last writes from before the restore");
            }
        }
    }
    Ok(())
}

/// Returns a log's frames after `seq`, up to the first one that is missing, deleted, unreadable or in doubt.
fn intact_frames_after(
    log: &RecoveredShard,
    seq: Seq,
    read: impl Fn(FrameLocation) -> Option<Frame>,
) -> impl Iterator<Item = Frame> {
    let doubt_start_seq = ShardOpenPlan::new(Some(log), seq, false, false).doubt_start_seq;
    let later_frames = log.unapplied_frames.iter().filter(move |(frame_seq, _)| *frame_seq > seq);
    later_frames.zip(seq.next().0..).map_while(move |((_, location), expected_seq)| {
        read(*location).filter(|frame| {
            frame.header.seq.0 == expected_seq
                && frame.header.kind != FrameKind::Checkpoint
                && doubt_start_seq.is_none_or(|from| frame.header.seq < from)
        })
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_storage::SimDisk;

    use super::*;
    use crate::tests_support::log_with_epochs;

    #[test]
    fn saved_tail_has_the_intact_frames_in_a_stable_format() {
        let frames = log_with_epochs(&[1, 1, 1, 2, 2]);
        let locate =
            |index: u64| (Seq(index + 1), FrameLocation { file_number: index, byte_offset: 0, len: 0 });
        let log = RecoveredShard {
            end_seq: Seq(5),
            unapplied_frames: (0..5).map(locate).collect(),
            first_in_doubt_seq: Some(Seq(5)),
            ..RecoveredShard::default()
        };
        let store = SavedTailStore(Arc::new(SimDisk::new(1)));
        let read = |at: FrameLocation| frames.get(at.file_number as usize).cloned();
        assert_eq!(store.save(intact_frames_after(&log, Seq(4), read)).unwrap(), None);
        let tail = store.save(intact_frames_after(&log, Seq(2), read)).unwrap().unwrap();
        assert_eq!(tail.file_name(), "tail-1-65537-3-3-4-2");
        assert_eq!(store.retain(|_| true).unwrap(), [tail]);
        assert_eq!(store.read(tail, 0, 1).unwrap(), &frames[2..3]);
        assert_eq!(store.read(tail, frames[2].encoded_len() as u64, u64::MAX).unwrap(), &frames[3..4]);
        store.retain(|_| false).unwrap();
        assert!(store.retain(|_| true).unwrap().is_empty());
    }
}
