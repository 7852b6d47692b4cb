//! Removes shards from a node's volume and index for good. The functions block on the disk.
//!
//! A shard is erased by truncating its whole log, after which compaction drops its frames without leaving checkpoints.
//! Every step can be repeated, so nothing records how far an interrupted erasure got.

use std::collections::BTreeSet;
use std::io;

use meridian_storage::index::IndexError;
use meridian_storage::{
    Entry, Promise, RecoveredShard, ReplayPoint, ScannedEntry, ScannedRound, VolumeReader,
    lower_thread_priority,
};
use meridian_types::{Boot, LeaderEpoch, Seq, ShardId, Timestamp};

use crate::Reader;

/// Whether recovery found anything of a shard that erasing it would remove.
pub(crate) fn has_remains(shard: &RecoveredShard) -> bool {
    shard.end_seq > Seq::ZERO || shard.promise_maybe_lost || shard.doubt_from.is_some()
}

/// Returns the volume records that end a shard's log. The promise ensures that the replica takes part in no election,
/// even if it is opened again by a node whose catalog lags.
pub(crate) fn closing_entries(shard: ShardId, boot: Boot, is_in_doubt: bool) -> Vec<Entry> {
    let promise = Promise { shard, epoch: LeaderEpoch(u32::MAX), boot };
    let entries = [Entry::Promise(promise), Entry::Truncation { shard, from: Seq::ZERO.next() }];
    entries.into_iter().chain(is_in_doubt.then_some(Entry::Doubt { shard, from: None })).collect()
}

/// Removes shards from the index and from the reader's memory. Their logs must be truncated already.
pub(crate) fn erase_from_index(
    reader: &Reader,
    shards: &BTreeSet<ShardId>,
    now: Timestamp,
) -> Result<(), IndexError> {
    let index = reader.index();
    let mut lanes = index.all_lanes()?;
    for &shard in shards {
        reader.remove_tail(shard);
        reader.quarantine().mark_intact(shard, Seq::ZERO..=Seq(u64::MAX));
        ReplayPoint::clear_log(index, shard)?;
        let shard_lanes: Vec<_> = lanes.extract_if(.., |(_, state)| state.shard == shard).collect();
        index.erase_shard(shard, &shard_lanes, now)?;
    }
    Ok(())
}

/// Returns the volume files that may hold a frame of `shards`. Reads the whole volume at low priority, because the
/// index does not know the frames that were truncated or never applied.
pub(crate) fn files_with_frames(volume: &VolumeReader, shards: &BTreeSet<ShardId>) -> io::Result<Vec<u64>> {
    let is_of_shard = |entry: &ScannedEntry| matches!(entry, ScannedEntry::Frame { header, .. } if shards.contains(&header.shard_id()));
    let may_have_frame =
        |round: &ScannedRound| round.unreadable_entries() > 0 || round.entries.iter().any(is_of_shard);
    let scan_all = || -> io::Result<Vec<u64>> {
        lower_thread_priority();
        let mut files = Vec::new();
        for (file, _) in volume.file_numbers_and_lengths() {
            if volume.scan(file)?.is_some_and(|scanned| scanned.rounds.iter().any(may_have_frame)) {
                files.push(file);
            }
        }
        Ok(files)
    };
    // Use a new thread, because its priority cannot be raised again.
    std::thread::scope(|scope| scope.spawn(scan_all).join())
        .unwrap_or_else(|_| Err(io::Error::other("the scan of the volume panicked")))
}
