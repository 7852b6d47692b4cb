//! Removes shards from a node's volume and index for good. The functions block on the disk.
//!
//! A shard is erased by truncating its whole log, after which compaction drops its frames without leaving checkpoints.
//! Every step can be repeated, so nothing records how far an interrupted erasure got.

use std::collections::BTreeSet;
use std::io;

use meridian_storage::index::IndexError;
use meridian_storage::{
    EpochPromise, RecoveredShard, ReplayPoint, ScannedEntry, VolumeEntry, VolumeReader, lower_thread_priority,
};
use meridian_types::{Boot, LeaderEpoch, Seq, ShardId, Timestamp};

use crate::LogReader;

/// Whether recovery found anything of a shard that erasing it would remove.
pub(crate) fn has_data_to_erase(shard: &RecoveredShard) -> bool {
    shard.end_seq > Seq::ZERO || shard.epoch_promise_maybe_lost || shard.recorded_doubt_start_seq.is_some()
}

/// Returns the volume records that end a shard's log. The promise ensures that the replica takes part in no election,
/// even if it is opened again by a node whose catalog lags.
pub(crate) fn entries_to_close_log(shard: ShardId, boot_count: Boot, is_in_doubt: bool) -> Vec<VolumeEntry> {
    let promise = EpochPromise { shard, epoch: LeaderEpoch(u32::MAX), boot_count };
    let entries = [
        VolumeEntry::EpochPromise(promise),
        VolumeEntry::Truncation { shard, first_dropped_seq: Seq::ZERO.next() },
    ];
    entries
        .into_iter()
        .chain(is_in_doubt.then_some(VolumeEntry::InDoubtStateChange { shard, doubt_start_seq: None }))
        .collect()
}

/// Removes shards from the index and from the reader's memory. Their logs must be truncated already.
pub(crate) fn erase_from_index(
    reader: &LogReader,
    shards: &BTreeSet<ShardId>,
    now: Timestamp,
) -> Result<(), IndexError> {
    let index = reader.index();
    let mut lanes = index.all_lanes()?;
    for &shard in shards {
        reader.remove_tail(shard);
        reader.quarantine().mark_intact(shard, Seq::ZERO..=Seq(u64::MAX));
        ReplayPoint::record_erased_shard(index, shard)?;
        let shard_lanes: Vec<_> = lanes.extract_if(.., |(_, state)| state.shard == shard).collect();
        index.erase_shard(shard, &shard_lanes, now)?;
    }
    Ok(())
}

/// The volume files that may hold a frame of some shards.
#[derive(Default)]
pub(crate) struct FilesToPurge {
    pub files: Vec<u64>,
    /// A sealed file whose headers or records are corrupt. Its entries cannot all be listed, so compaction can neither
    /// rule out frames of the shards, nor tell what else it would delete.
    pub corrupt_file: Option<u64>,
    /// The file that was being written, if it seemed corrupt. The scan may only have overlapped with a write.
    pub possibly_corrupt_file: Option<u64>,
}

/// Returns the volume files that may hold a frame of `shards`. Reads the whole volume at low priority, because the
/// index does not know the frames that were truncated or never applied.
pub(crate) fn find_files_to_purge(
    volume: &VolumeReader,
    shards: &BTreeSet<ShardId>,
) -> io::Result<FilesToPurge> {
    let is_of_shard = |entry: &ScannedEntry| matches!(entry, ScannedEntry::Frame { header, .. } if shards.contains(&header.shard_id()));
    let scan_all = || -> io::Result<FilesToPurge> {
        lower_thread_priority();
        let (active_file, _) = volume.write_position();
        let mut found = FilesToPurge::default();
        // The number and first round of the file that was scanned last, which shows whether this one lacks its end.
        let mut later_file: Option<(u64, u64)> = None;
        for (file, _) in volume.file_numbers_and_lengths().into_iter().rev() {
            let Some(scanned) = volume.scan(file)? else { continue };
            let is_complete = scanned.next_round_number().is_some_and(|next_round| {
                later_file.is_none_or(|(later, first_round)| later != file + 1 || first_round == next_round)
            });
            later_file = scanned.header.as_ref().ok().map(|header| (file, header.first_round_number));
            if !is_complete || scanned.rounds.iter().flat_map(|round| &round.entries).any(is_of_shard) {
                found.files.push(file);
            }
            if !is_complete && file >= active_file {
                found.possibly_corrupt_file = Some(file);
            } else if !is_complete && volume_file_exists(volume, file) {
                found.corrupt_file = Some(file);
            }
        }
        Ok(found)
    };
    // Use a new thread, because its priority cannot be raised again.
    std::thread::scope(|scope| scope.spawn(scan_all).join())
        .unwrap_or_else(|_| Err(io::Error::other("the scan of the volume panicked")))
}

/// Whether a file is still in the volume. One that was recycled during its scan only seems corrupt.
pub(crate) fn volume_file_exists(volume: &VolumeReader, file: u64) -> bool {
    volume.file_numbers_and_lengths().iter().any(|(number, _)| *number == file)
}
